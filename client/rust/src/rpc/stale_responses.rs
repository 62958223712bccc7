//! Counts the responses that the nodes have marked as coming from a stale or incomplete copy (INV-175).

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_proto::STALE_HEADER;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

/// The least time between two warnings in the log about one table.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How many responses to a client's reads of one table came from a copy that may lack writes. The counts only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StaleResponses {
    /// The region had not caught up with a peer, so recent writes may have been missing.
    pub behind: u64,
    /// The copy was incomplete, so rows of any age may have been missing.
    pub incomplete: u64,
}

#[derive(Debug, Default)]
struct Entry {
    counts: StaleResponses,
    warned_at: Option<Instant>,
}

/// The counts of all tables that have had such a response.
#[derive(Debug, Default)]
pub(crate) struct StaleCounts(Mutex<BTreeMap<String, Entry>>);

impl StaleCounts {
    /// Counts the response to a read of `table`, if its headers mark it.
    pub(crate) fn record(&self, table: &str, headers: &MetadataMap) {
        let Some(stale) = headers.get(STALE_HEADER) else {
            return;
        };
        let mut tables = self.0.lock();
        let entry = tables.entry(table.to_owned()).or_default();
        // A value of a later release counts as the more serious kind.
        if stale == "behind" {
            entry.counts.behind += 1;
        } else {
            entry.counts.incomplete += 1;
        }
        let now = Instant::now();
        if entry.warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL) {
            entry.warned_at = Some(now);
            drop(tables);
            tracing::warn!(table, copy = ?stale, "a read may lack writes, because the region's copy is not current");
        }
    }

    pub(crate) fn of(&self, table: &str) -> StaleResponses {
        self.0.lock().get(table).map(|entry| entry.counts).unwrap_or_default()
    }

    pub(crate) fn all(&self) -> BTreeMap<String, StaleResponses> {
        let tables = self.0.lock();
        tables
            .iter()
            .map(|(name, entry)| (name.clone(), entry.counts))
            .collect()
    }
}
