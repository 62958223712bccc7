//! Statistics on the entries that a sweep retains, from which the trigger predicts when they become garbage.

use super::policy::OFFSET_MICROS;
use tidemark_base::{CommitTs, FamilySettings};

/// Statistics on retained entries that will become garbage without further writes. The GC trigger uses them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GcStats {
    /// Number of entries examined.
    pub(crate) entries: u64,
    /// The smallest commit timestamp of a tombstone or limit entry above the purge horizon.
    pub(crate) first_tombstone: Option<CommitTs>,
    /// Number of cells above the purge horizon. Each may overwrite or evict another.
    pub(crate) recent_cells: u64,
    /// The smallest commit timestamp among them.
    pub(crate) first_recent_cell: Option<CommitTs>,
    /// The earliest time at which a retained cell has expired and its [`GARBAGE_DIVISOR`] delay has passed.
    pub(crate) first_expiry_micros: Option<i64>,
    /// Histogram of remaining TTL: bucket `n` counts retained cells that expire in 2^(n-1) to 2^n seconds.
    pub(crate) expiring: [u64; 32],
}

/// GC rewrites the whole tablet, so it waits until garbage is 1/16 of the entries. An expired cell waits until 1/16 of
/// its TTL has passed since the last GC.
const GARBAGE_DIVISOR: u32 = 16;
/// Tablets with fewer entries are collected for any amount of garbage: most are rewritten within a second.
const SMALL_TABLET_ENTRIES: u64 = 64 << 10;
/// The longest that a few expired cells in a large tablet wait for GC: 30 days.
const EXPIRED_WAIT_MAX_MICROS: i64 = 30 * 24 * 3_600 * 1_000_000;

impl GcStats {
    /// Records a tombstone or limit entry above the purge horizon.
    pub(crate) fn record_tombstone(&mut self, commit_ts: CommitTs) {
        self.first_tombstone = Some(self.first_tombstone.map_or(commit_ts, |first| first.min(commit_ts)));
    }

    /// Records a cell above the purge horizon.
    pub(crate) fn record_recent_cell(&mut self, commit_ts: CommitTs) {
        self.recent_cells += 1;
        self.first_recent_cell = Some(self.first_recent_cell.map_or(commit_ts, |first| first.min(commit_ts)));
    }

    /// Records a cell retained by a pass at `now_micros`.
    pub(crate) fn record_cell(&mut self, family: &FamilySettings, timestamp: i64, now_micros: i64) {
        let Some(ttl) = family.ttl_micros else { return };
        let end = timestamp
            .checked_add(ttl)
            .and_then(|end| end.checked_add(OFFSET_MICROS));
        if let Some(end) = end {
            let left_seconds = u64::try_from(end.saturating_sub(now_micros)).unwrap_or(0) / 1_000_000;
            let within = (u64::BITS - left_seconds.leading_zeros()) as usize;
            self.expiring[within.min(self.expiring.len() - 1)] += 1;
            let end = end.max(now_micros.saturating_add(ttl / i64::from(GARBAGE_DIVISOR)));
            self.first_expiry_micros = Some(self.first_expiry_micros.map_or(end, |first| first.min(end)));
        }
    }

    /// True if enough of the cells retained at `then_micros` have expired by `now_micros`. The shortest TTL alone is
    /// not a good trigger: a few alarms with a one-hour TTL must not cause an hourly rewrite of a month of readings.
    pub(crate) fn has_expired(&self, then_micros: i64, now_micros: i64) -> bool {
        let waited = now_micros.saturating_sub(then_micros);
        let waited_seconds = u64::try_from(waited).unwrap_or(0) / 1_000_000;
        let within = self.expiring.iter().enumerate();
        let expired: u64 = within
            .filter(|(n, _)| waited_seconds >= 1 << n)
            .map(|(_, cells)| cells)
            .sum();
        let is_significant = expired >= self.entries / u64::from(GARBAGE_DIVISOR);
        self.first_expiry_micros.is_some_and(|at| at <= now_micros)
            && (self.is_small() || is_significant || waited >= EXPIRED_WAIT_MAX_MICROS)
    }

    /// True if the tablet is small enough to collect for any amount of garbage.
    pub(crate) fn is_small(&self) -> bool {
        self.entries < SMALL_TABLET_ENTRIES
    }

    /// True if this many changes justify another GC.
    pub(crate) fn is_significant(&self, changes: u64) -> bool {
        changes > 0 && (self.is_small() || changes >= self.entries / u64::from(GARBAGE_DIVISOR))
    }
}
