//! [`Maintenance`]: the background work on a tablet's storage, and the sizes that decide when it runs.

use super::{EngineError, OldFiles, RowSet};
use std::time::Duration;
use tidemark_base::{CommitTs, RowRange};

/// The GC safe point: the bounds up to which garbage collection may remove data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcSafePoint {
    /// No entry at or below this can still arrive, so those entries may be replaced by the result of replaying them
    /// (R12). It must be durable: log entries that are replayed after a crash arrive again. `CommitTs::MIN` keeps
    /// everything but expired cells and dropped families.
    pub purge_horizon: CommitTs,
    /// The current time. Expired cells are dropped once `timestamp + ttl + max_offset <= now`.
    pub now_micros: i64,
}

impl GcSafePoint {
    /// A safe point at which no cell has expired, because timestamps are not negative.
    pub(crate) fn without_expiry(purge_horizon: CommitTs) -> GcSafePoint {
        GcSafePoint {
            purge_horizon,
            now_micros: 0,
        }
    }

    /// Limits the horizon to the engine's current one, which may have moved back since the caller read it.
    pub(crate) fn clamped(mut self, current: Option<CommitTs>) -> GcSafePoint {
        self.purge_horizon = self.purge_horizon.min(current.unwrap_or(CommitTs::MAX));
        self
    }
}

/// The result of a garbage collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcReport {
    /// Cells dropped.
    pub cells_dropped: u64,
    /// Tombstones dropped.
    pub tombstones_dropped: u64,
    /// GC did not run, because too little can have become garbage since the last run.
    pub skipped: bool,
}

impl GcReport {
    pub(crate) const SKIPPED: GcReport = GcReport {
        cells_dropped: 0,
        tombstones_dropped: 0,
        skipped: true,
    };
}

/// The progress of [`Maintenance::verify_files`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The number of the file being read. All files with lower numbers are intact.
    pub file: u64,
    /// Bytes read since the previous call, at most 1 MiB.
    pub bytes: u64,
}

/// Called after each read of a verification. It may sleep to throttle it, and returns false to cancel it.
pub type OnVerified<'a> = &'a mut dyn FnMut(Verified) -> bool;

/// Seals, collects, checks and measures. None of it changes the result of a read.
pub trait Maintenance {
    /// Evicts part of the row cache if its budget is exhausted. Call this about once a second.
    fn evict_row_cache(&self);

    /// True if the engine has written or read a value of over 256 KiB since it was opened. Any read may then load one,
    /// even a read that returns only small cells. Does not block.
    fn has_large_cells(&self) -> bool {
        false
    }

    /// The memory of the memtables and the head that accept writes, and that plus what is being written out. May block.
    fn memtable_bytes(&self) -> (u64, u64);

    /// True if [`Self::summarize_head`] has work to do at the monotonic time `now`. Does not block.
    fn needs_head_summary(&self, _now: Duration) -> bool {
        false
    }

    /// Adds the recent series writes to the summary of the head, if that is due. It changes no read, and blocks for
    /// about a second for every 200,000 rows.
    fn summarize_head(&self, _now: Duration) -> Result<(), EngineError> {
        Ok(())
    }

    /// True if [`Self::seal_head`] has work to do at the monotonic time `now`. Does not block.
    fn needs_sealing(&self, _now: Duration) -> bool {
        false
    }

    /// Encodes recent series writes into blocks, if that is due, and returns true if it was. Blocks the caller; reads
    /// and writes continue, and no result changes. The in-memory engine has no head.
    fn seal_head(&self, _now: Duration) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Merges neighbouring small files of blocks, of the journal and of the feed, and returns their number. Blocks the
    /// caller; reads and writes continue, and no result changes. Some are left to the first call that finds the files
    /// unchanged since the last.
    fn merge_small_files(&self) -> Result<usize, EngineError> {
        Ok(0)
    }

    /// Reads the files numbered `from` or higher from the disk, in ascending order, and compares each with its
    /// checksum. Fails with [`EngineError::Corruption`] at the first damaged file. Files that are written after the
    /// call began are left out. The in-memory engine has no files.
    fn verify_files(&self, _from: u64, _on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        Ok(())
    }

    /// Flushes and drops data that is invisible and that no later write can make visible.
    /// Blocks the caller; reads and writes continue. Does not change the result of any read or later merge (R6).
    ///
    /// A small tablet is compacted and swept as a whole. A large one is collected only where enough garbage may have
    /// accumulated, and leaves expired series cells to [`Self::drop_expired`]. Reports `skipped` if nothing was due.
    fn collect_garbage(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError>;

    /// False if [`Self::collect_garbage`] would skip. The safe point need not be durable. May read from disk,
    /// and notes the partitions that it finds free of garbage.
    fn is_gc_due(&self, _safe_point: GcSafePoint) -> Result<bool, EngineError> {
        Ok(true)
    }

    /// Tells the next GC that garbage has piled up, because the purge horizon was held for long.
    fn expect_garbage(&self) {}

    /// Drops the partitions of series families that were dropped or have expired entirely at `now_micros`, which must
    /// be durable like a [`GcSafePoint`]. Only flushed settings count (INV-70). Returns the number of families cut.
    fn drop_expired(&self, _now_micros: i64) -> Result<usize, EngineError> {
        Ok(0)
    }

    /// The time from which [`Self::drop_expired`] has work; `None` if only calling it can tell. Never blocks.
    fn next_expiry_micros(&self) -> Option<i64> {
        Some(i64::MAX)
    }

    /// Durably drops exactly what a sweep up to `horizon` drops, apart from expired cells and dropped
    /// families. Replicas with any GC history then hold the same entries, and entries below `horizon` may be written
    /// again (INV-48). Lower the purge horizon first.
    ///
    /// Blocks, also for a sweep that is running, but not for a compaction. Does nothing if [`Self::is_settled`].
    fn settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError>;

    /// True if [`Self::settle`] has finished for `id` or a greater one since the engine was opened. Never blocks.
    fn is_settled(&self, id: u64) -> bool;

    /// The commit timestamp of the newest stored tombstone over any of the rows. Blocks.
    fn newest_delete(&self, _rows: &RowSet) -> Result<Option<CommitTs>, EngineError> {
        Err(EngineError::Invalid("this engine has no files".to_owned()))
    }

    /// Drops the garbage of these rows, fails if any entry of theirs is left, and rewrites all files. Blocks the
    /// caller; reads and writes continue. Reopen the engine afterwards, and call [`Self::confirm_erased`].
    fn erase(&self, _rows: &RowSet, _safe_point: GcSafePoint) -> Result<OldFiles, EngineError> {
        Err(EngineError::Invalid("this engine has no files".to_owned()))
    }

    /// Succeeds only if none of the old files exists, and the rows have no entries (INV-150). It does not look at the
    /// feed or at state records. Blocks.
    fn confirm_erased(&self, _rows: &RowSet, _old: &OldFiles) -> Result<(), EngineError> {
        Err(EngineError::Invalid("this engine has no files".to_owned()))
    }

    /// The approximate size of the flushed entries of these rows. May read from disk.
    fn row_bytes(&self, rows: &RowRange) -> u64;

    /// Bytes on disk, without rows that [`crate::Engine::narrow`] has removed.
    fn disk_bytes(&self) -> u64;

    /// About how many of those are cell records, which compactions rewrite and sweeps read. Series data is not.
    fn cell_bytes(&self) -> u64 {
        self.disk_bytes()
    }
}
