//! The GC trigger of a small tablet, which is compacted and swept as a whole for any amount of garbage.
//!
//! ```text
//! due if, since the last GC,    an entry was written               it may supersede or displace another
//!                               the horizon reached an entry       the same (R12)
//!                               the schema changed                 TTLs, dropped families
//!                               a retained cell expired            R10
//! or if                         the last GC edited entries         they occupy space until the files are rewritten
//! ```
//! The policy depends only on entries, schema, time and purge horizon, so a GC that is not due would drop nothing.

use crate::api::GcSafePoint;
use crate::gc::stats::GcStats;
use std::sync::Arc;
use tidemark_base::TableSchema;

/// A small tablet has fewer entries than this, so a sweep takes milliseconds.
const SMALL_ENTRIES: u64 = 64 << 10;
/// A small tablet also has fewer bytes than this. The size bounds the cost of the sweep that counts the entries.
const SMALL_BYTES: u64 = 1 << 20;

/// The outcome of the last full GC.
#[derive(Debug, Default)]
pub(crate) enum LastGc {
    /// None has run since the engine was opened, or the last did not finish.
    #[default]
    Unknown,
    /// The last one finished.
    Done(Box<CompletedGc>),
}

/// The current state of the tablet, as input to [`LastGc::is_due`].
#[derive(Clone, Debug)]
pub(crate) struct TriggerInput {
    pub(crate) safe_point: GcSafePoint,
    pub(crate) schema: Option<Arc<TableSchema>>,
    /// The number of entries committed since the engine was opened.
    pub(crate) entries_written: u64,
}

#[derive(Debug)]
pub(crate) struct CompletedGc {
    input: TriggerInput,
    stats: GcStats,
    edited: bool,
}

impl LastGc {
    /// True if a tablet whose entries take `bytes` is small.
    pub(crate) fn is_small(&self, bytes: u64) -> bool {
        bytes < SMALL_BYTES && !matches!(self, LastGc::Done(last) if last.stats.entries >= SMALL_ENTRIES)
    }

    /// True if a GC up to the given safe point may drop something.
    pub(crate) fn is_due(&self, input: &TriggerInput) -> bool {
        let LastGc::Done(last) = self else { return true };
        let (stats, safe_point) = (last.stats, input.safe_point);
        last.edited
            || last.input.entries_written != input.entries_written
            || last.input.schema != input.schema
            || stats
                .first_recent
                .is_some_and(|first| first <= safe_point.purge_horizon)
            || stats.first_expiry_micros.is_some_and(|at| at <= safe_point.now_micros)
    }

    /// A finished GC. `input` is from before it read the first entry.
    pub(crate) fn done(input: TriggerInput, stats: GcStats, edited: bool) -> LastGc {
        LastGc::Done(Box::new(CompletedGc { input, stats, edited }))
    }
}

#[cfg(test)]
#[path = "trigger_tests.rs"]
mod tests;
