//! The GC trigger: decides whether a tablet has enough garbage to justify a full GC.
//!
//! A GC rewrites the whole tablet. Without a trigger, every tablet would be rewritten every interval, even if idle.
//!
//! ```text
//! due if, since the last GC,    many cells were written            each may supersede or displace another
//!                               the horizon reached many cells     the same
//!                               the schema changed                 TTLs, dropped families
//!                               enough retained cells expired      R10
//! due after one day if          a tombstone or limit was written   it may cover any number of cells
//!                               the horizon passed a retained tombstone or limit entry                    R12
//!                               the last GC dropped tombstones or edited many entries: they occupy space until
//!                               the files are rewritten
//!                               the tablet was reopened: only the last GC's time and schema revision are known
//! ```
//! [`GcStats`] defines "many" and "enough". In a small tablet one write is enough and nothing is deferred by a day.
//! Nothing is deferred either when range tombstones approach their limit. Without the deferral, one delete per hour
//! would keep a large tablet rewriting continuously, and a node restart would rewrite all its tablets.
//!
//! The policy depends only on entries, schema, time and purge horizon, so a GC that is not due would drop little, and
//! background compaction drops most of that anyway. Reads cannot observe the difference (O15).

use crate::api::GcSafePoint;
use crate::gc::stats::GcStats;
use std::sync::Arc;
use tidemark_base::{CommitTs, TableSchema, limits};

/// How long a large tablet defers the triggers that are not urgent.
const DEFERRAL_MICROS: i64 = 24 * 3_600 * 1_000_000;
/// A tablet without GC statistics counts as small below this size.
const SMALL_BYTES: u64 = 16 << 20;

/// The outcome of the last GC.
#[derive(Debug, Default)]
pub(crate) enum LastGc {
    /// No GC has run since the engine was opened.
    #[default]
    Unknown,
    /// The last GC did not finish.
    Failed,
    /// The last GC finished.
    Done(Box<CompletedGc>),
}

/// The record of the last GC that survives a restart.
///
/// ```text
/// now_micros i64 | schema revision u64         little endian
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PersistedGc {
    pub(crate) now_micros: i64,
    pub(crate) revision: u64,
}

impl PersistedGc {
    pub(crate) fn encode(self) -> [u8; 16] {
        let both = u128::from(self.now_micros.cast_unsigned()) | u128::from(self.revision) << 64;
        both.to_le_bytes()
    }

    /// Returns `None` if the length is wrong.
    pub(crate) fn decode(bytes: &[u8]) -> Option<PersistedGc> {
        let (now, revision) = bytes.split_at_checked(8)?;
        Some(PersistedGc {
            now_micros: i64::from_le_bytes(now.try_into().ok()?),
            revision: u64::from_le_bytes(revision.try_into().ok()?),
        })
    }
}

/// The current state of the tablet, as input to [`LastGc::is_due`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct TriggerInput<'a> {
    pub(crate) safe_point: GcSafePoint,
    pub(crate) schema: Option<&'a Arc<TableSchema>>,
    /// The total [`weight`] of the entries committed since the engine was opened.
    pub(crate) entries_written: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) range_tombstones: usize,
    pub(crate) persisted: Option<PersistedGc>,
}

#[derive(Debug)]
pub(crate) struct CompletedGc {
    entries_written: u64,
    schema: Option<Arc<TableSchema>>,
    now_micros: i64,
    stats: GcStats,
    changed: bool,
}

impl LastGc {
    /// True if a GC up to the given safe point may drop enough.
    pub(crate) fn is_due(&self, input: TriggerInput<'_>) -> bool {
        let safe_point = input.safe_point;
        let urgent = input.range_tombstones > limits::RANGE_TOMBSTONES_GC_THRESHOLD;
        let waited = |since: i64| safe_point.now_micros.saturating_sub(since) >= DEFERRAL_MICROS;
        let last = match self {
            LastGc::Unknown => {
                let revision = input.schema.map_or(0, |schema| schema.revision);
                let is_recent = |last: PersistedGc| !waited(last.now_micros) && last.revision == revision;
                return urgent || input.disk_bytes < SMALL_BYTES || !input.persisted.is_some_and(is_recent);
            }
            LastGc::Failed => return true,
            LastGc::Done(last) => last,
        };
        let written = input.entries_written.wrapping_sub(last.entries_written);
        let is_passed = |first: Option<CommitTs>| first.is_some_and(|first| first <= safe_point.purge_horizon);
        let deleted = last.changed || written >= TOMBSTONE_WEIGHT || is_passed(last.stats.first_tombstone);
        let passed = if is_passed(last.stats.first_recent_cell) {
            last.stats.recent_cells
        } else {
            0
        };
        deleted && (urgent || last.stats.is_small() || waited(last.now_micros))
            || last.stats.is_significant(written % TOMBSTONE_WEIGHT + passed)
            || last.schema.as_ref() != input.schema
            || last.stats.has_expired(last.now_micros, safe_point.now_micros)
    }

    /// Records a finished GC. `entries_written` is the counter from before it read the first entry. `changed` is true
    /// if its own edits justify another GC.
    pub(crate) fn record(
        &mut self,
        safe_point: GcSafePoint,
        schema: Option<Arc<TableSchema>>,
        entries_written: u64,
        stats: GcStats,
        changed: bool,
    ) {
        *self = LastGc::Done(Box::new(CompletedGc {
            entries_written,
            schema,
            now_micros: safe_point.now_micros,
            stats,
            changed,
        }));
    }

    /// Marks the last GC as unfinished, so that the next one is due.
    pub(crate) fn mark_failed(&mut self) {
        *self = LastGc::Failed;
    }
}

/// A cell turns at most one other cell into garbage, but a tombstone any number. It therefore outweighs all the entries
/// of a tablet.
const TOMBSTONE_WEIGHT: u64 = 1 << 32;

/// The amount that a commit adds to the counter of written entries.
pub(crate) fn weight(entries: usize, tombstones: u64) -> u64 {
    entries as u64 + tombstones * TOMBSTONE_WEIGHT
}

#[cfg(test)]
#[path = "trigger_tests.rs"]
mod tests;
