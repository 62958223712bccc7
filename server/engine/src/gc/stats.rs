//! Statistics on the entries that a sweep retains, which predict when they become garbage.

use super::policy::OFFSET_MICROS;
use tidemark_base::{CommitTs, FamilySettings};

/// Statistics on retained entries that may become garbage without further writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GcStats {
    /// Number of entries examined.
    pub(crate) entries: u64,
    /// Number of entries above the purge horizon. Each may delete, overwrite or evict another.
    pub(crate) recent: u64,
    /// The smallest commit timestamp among them.
    pub(crate) first_recent: Option<CommitTs>,
    /// The earliest time at which a retained cell has expired and the [`TTL_DIVISOR`] delay has passed.
    pub(crate) first_expiry_micros: Option<i64>,
}

/// An expired cell waits until this fraction of its TTL has passed since the last GC.
const TTL_DIVISOR: i64 = 16;

impl GcStats {
    /// Adds the statistics of other rows.
    pub(crate) fn add(&mut self, other: GcStats) {
        self.entries += other.entries;
        self.recent += other.recent;
        self.first_recent = self.first_recent.into_iter().chain(other.first_recent).min();
        self.first_expiry_micros = self
            .first_expiry_micros
            .into_iter()
            .chain(other.first_expiry_micros)
            .min();
    }

    /// Records an entry above the purge horizon.
    pub(crate) fn record_recent(&mut self, commit_ts: CommitTs) {
        self.recent += 1;
        self.first_recent = Some(self.first_recent.map_or(commit_ts, |first| first.min(commit_ts)));
    }

    /// Records a cell retained by a pass at `now_micros`.
    pub(crate) fn record_cell(&mut self, family: &FamilySettings, timestamp: i64, now_micros: i64) {
        let Some(ttl) = family.ttl_micros else { return };
        let end = timestamp
            .checked_add(ttl)
            .and_then(|end| end.checked_add(OFFSET_MICROS));
        if let Some(end) = end {
            let end = end.max(now_micros.saturating_add(ttl / TTL_DIVISOR));
            self.first_expiry_micros = Some(self.first_expiry_micros.map_or(end, |first| first.min(end)));
        }
    }
}
