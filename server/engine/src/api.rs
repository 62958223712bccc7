//! The [`Engine`] trait: the storage interface of one tablet.
//!
//! The interface uses rows, families, cells and tombstones instead of physical keys and values, so that a family can
//! have more than one on-disk layout. The RocksDB engine and the in-memory engine (for simulation and tests) pass the
//! same conformance suite.
//!
//! ```text
//!   apply:  write_batch() -> put_cell, put_tombstone, put_feed, put_state … -> commit     one atomic write
//!   read:   read(spec, now) -> cursor of visible cells, computed as if garbage collection had already run (O15)
//!   copy:   export(spec, cursor) -> Chunk -> import in a write batch of another tablet    set union
//!   later:  flush() makes commits durable;  checkpoint(dir);  collect_garbage(safe_point)
//! ```
//! State records (applied index, membership, schema, replication cursors, idempotency tokens, quarantine) become
//! durable atomically with the row entries.

use crate::chunk::{Chunk, ExportSpec, Exported};
use crate::read::blocks::{BlockCursor, BlockRead};
use crate::read::digest::digest_cursor;
use crate::row_cache::read::{read_latest, read_latest_cached};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::{
    CellRef, CommitTs, FamilyId, PointRef, ReadSpec, RowRange, TableSchema, TimestampRange, TombstoneRef, VersionLimit,
};

/// Why an engine call failed.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum EngineError {
    /// The request can never succeed, for example because a limit is exceeded.
    #[error("{0}")]
    Invalid(String),
    /// A regular expression does not compile, or is too complex for the cells.
    #[error("{0}")]
    Pattern(String),
    /// A numeric filter met a value of an untyped column that is not decimal text. Not a fault: every replica fails at
    /// the same cell.
    #[error("{0}")]
    NotANumber(String),
    /// A row has more tombstones than this number, which is all that the node's reads may hold in memory.
    #[error("a row has over {0} tombstones, more than a read may hold in this node's memory")]
    TooManyTombstones(usize),
    /// The same memory is taken by other reads.
    #[error("other reads of rows with many tombstones hold this node's memory for them")]
    TombstoneMemoryBusy,
    /// A file fails its checksum, is missing or cannot be read. Other replicas are not affected. The message names the
    /// tablet's directory and, if known, the file.
    #[error("corruption: {0}")]
    Corruption(String),
    /// Data with a valid checksum is malformed or violates R5. Every replica may hold the same data.
    #[error("invalid stored data: {0}")]
    Inconsistent(String),
    /// The disk is full; nothing was written.
    #[error("no space left: {0}")]
    NoSpace(String),
    /// The outcome of this or an earlier write is unknown. The engine must be closed and reopened.
    #[error("poisoned: {0}")]
    Poisoned(String),
    /// Any other I/O failure while reading or opening.
    #[error("I/O: {0}")]
    Io(String),
    /// [`Engine::read_in_memory`] would have to block or do too much work. Not a fault: retry with [`Engine::read`].
    #[error("not in memory: {0}")]
    NotInMemory(String),
    /// The operation was cancelled by its [`CancelCheck`] or by [`Engine::cancel_background_work`].
    #[error("operation cancelled")]
    Cancelled,
}

/// One feed record (R13). The state machine numbers records from 1, without gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedRecord {
    /// Position in this tablet's feed.
    pub seq: u64,
    /// Opaque to the engine.
    pub bytes: Bytes,
}

/// The size of a write batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteSize {
    /// Number of cells, tombstones and limit entries.
    pub entries: usize,
    /// Bytes, as encoded for storage.
    pub bytes: usize,
}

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

/// An order-independent digest of the visible cells in a range (R25). Digests of disjoint ranges add up to the digest
/// of their union.
///
/// `content_hash` covers (row, family ID, qualifier, timestamp, value). It omits the commit timestamp so that an oracle
/// that knows only values can compute it; `commit_ts_hash` includes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDigest {
    /// Rows with at least one visible cell.
    pub rows: u64,
    /// Visible cells.
    pub cells: u64,
    /// Wrapping sum of XXH3-128 over each visible cell without its commit timestamp.
    pub content_hash: u128,
    /// Wrapping sum of XXH3-128 over each visible cell with its commit timestamp.
    pub commit_ts_hash: u128,
}

impl RangeDigest {
    /// Adds the digest of a disjoint range.
    pub fn add(&mut self, other: RangeDigest) {
        self.rows += other.rows;
        self.cells += other.cells;
        self.content_hash = self.content_hash.wrapping_add(other.content_hash);
        self.commit_ts_hash = self.commit_ts_hash.wrapping_add(other.commit_ts_hash);
    }
}

/// One atomic write. Dropping it without [`WriteBatch::commit`] writes nothing.
pub trait WriteBatch: Send {
    /// Adds a cell. This is a blind write, and idempotent.
    fn put_cell(&mut self, cell: CellRef<'_>);
    /// Adds each cell of a point.
    fn put_point(&mut self, row: &[u8], commit_ts: CommitTs, point: PointRef<'_>) {
        point.cells(row, commit_ts).for_each(|cell| self.put_cell(cell));
    }
    /// Adds a tombstone.
    fn put_tombstone(&mut self, tombstone: TombstoneRef<'_>);
    /// Adds a limit entry (R11). Idempotent. It is kept even if its family is unknown. A limit is at least 1.
    fn put_limit(&mut self, limit: &VersionLimit);
    /// Adds the entries of a chunk, except those of dropped families. Idempotent. The chunk must have passed
    /// [`Chunk::validate`] on some node; a block that is found to be invalid fails the commit.
    fn import(&mut self, chunk: &Chunk);
    /// Appends a feed record. The caller assigns sequence numbers without gaps.
    fn put_feed(&mut self, seq: u64, bytes: &[u8]);
    /// Deletes the feed records below `below_seq`.
    fn trim_feed(&mut self, below_seq: u64);
    /// Writes a state record.
    fn put_state(&mut self, key: &[u8], value: &[u8]);
    /// Removes a state record.
    fn delete_state(&mut self, key: &[u8]);
    /// The size of the batch so far.
    fn size(&self) -> WriteSize;
    /// Makes the batch visible atomically. It is durable only after a later flush: the Raft log is the WAL.
    fn commit(self: Box<Self>) -> Result<(), EngineError>;
}

/// A lending iterator over visible cells: the result of [`CellCursor::cell`] is valid until the next advance.
pub trait CellCursor: Send {
    /// Moves to the next visible cell that passes the filter. Returns false at the end or at the row limit.
    fn advance(&mut self) -> Result<bool, EngineError>;
    /// The current cell. Call this only after `advance` returned true.
    fn cell(&self) -> CellRef<'_>;
    /// True if the current cell is the first one returned for its row.
    fn is_row_start(&self) -> bool;
    /// The versions of the current column that have counted towards `latest`, including the current cell.
    fn column_versions(&self) -> u32;
    /// Approximate bytes of storage visited so far. Callers use it to bound scans that match few cells.
    fn visited_bytes(&self) -> u64;
}

/// A request for the latest cells of one row.
#[derive(Clone, Copy, Debug)]
pub struct RowRequest<'a> {
    /// The row key.
    pub row: &'a [u8],
    /// The families to read, sorted and deduplicated; `None` for all.
    pub families: Option<&'a [FamilyId]>,
    /// The time at which TTLs are evaluated.
    pub now_micros: i64,
}

/// The longest state record key that [`Engine::durable_state`] supports.
///
/// The engine keeps the old value of such a record in memory until the next flush. Use short keys for the few small
/// records that track progress. Numerous or large records need longer keys, so that overwriting or deleting them costs
/// no memory.
pub const DURABLE_KEY_BYTES_MAX: usize = 8;

pub(crate) fn is_durable_key(key: &[u8]) -> bool {
    key.len() <= DURABLE_KEY_BYTES_MAX
}

/// Receives each cell and the bytes visited so far. Returns false to stop the read.
pub type CellVisitor<'a> = &'a mut dyn FnMut(&CellRef<'_>, u64) -> bool;

/// Polled at every step of a long scan; returns true to continue. Once it returns false, the scan fails with
/// [`EngineError::Cancelled`]. It should cost about a hundredth of a step.
pub type CancelCheck<'a> = &'a (dyn Fn() -> bool + Sync);

/// The progress of [`Engine::verify_files`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The number of the file being read. All files with lower numbers are intact.
    pub file: u64,
    /// Bytes read since the previous call, at most 1 MiB.
    pub bytes: u64,
}

/// Called after each read of a verification. It may sleep to throttle it, and returns false to cancel it.
pub type OnVerified<'a> = &'a mut dyn FnMut(Verified) -> bool;

/// One tablet's storage. Calls are synchronous. Reads may run concurrently with a single writer.
pub trait Engine: Send + Sync {
    /// Starts an atomic write.
    fn write_batch(&self) -> Box<dyn WriteBatch + '_>;
    /// True if a commit would hit a write stall now. Such a commit may block for many seconds and must not run on an
    /// async worker thread. The check takes about a microsecond. A false result holds for the next commit unless
    /// another write comes first. The in-memory engine never stalls.
    fn is_write_stalled(&self) -> bool {
        false
    }

    /// True if a commit may block now: on a write stall, or behind background work that reads from disk.
    fn commit_may_wait(&self) -> bool {
        self.is_write_stalled()
    }

    /// True if the memtables of all tablets are far beyond their budget. Never blocks.
    fn is_memory_short(&self) -> bool {
        false
    }

    /// Sets the schema that reads and garbage collection use. The caller persists it as a state record and sets it
    /// again after opening. Call this after all earlier writes are committed and before any later write is.
    ///
    /// Entries of families that the schema does not list are invisible and never expire. Entries of families that it
    /// lists as dropped are invisible and garbage. `max_versions` is ignored: only limit entries count.
    fn set_schema(&self, schema: Arc<TableSchema>);

    /// Tells compaction that no entry at or below `horizon` can still arrive (R12). Call this after the commit that
    /// persists the value, and after opening. It takes effect with the next flush, or at once if nothing is unflushed.
    /// A lower value always takes effect at once, and also limits every sweep that has not yet taken its snapshot.
    fn set_purge_horizon(&self, horizon: CommitTs);
    /// The stored limit entries, in commit order.
    fn limits(&self) -> Vec<VersionLimit>;

    /// Reads a state record.
    fn state(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
    /// Returns up to `limit` state records with `prefix` in key order, starting at `from` (a full key, or empty).
    fn state_scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, EngineError>;

    /// Returns feed records from `from_seq` on, up to `bytes_max` but at least one if any exists.
    fn feed(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError>;
    /// The first and last sequence number in the feed; `None` if it is empty.
    fn feed_bounds(&self) -> Result<Option<(u64, u64)>, EngineError>;
    /// The size of the feed before compression: its records, and 8 bytes for each.
    fn feed_bytes(&self) -> u64;

    /// Like [`Engine::feed_bytes`], for the records from `seq` on. May read from disk.
    fn feed_bytes_from(&self, seq: u64) -> u64;

    /// The disk space of the feed's files. Does not block.
    fn feed_disk_bytes(&self) -> u64 {
        0
    }

    /// The approximate part of it that trimmed records still take. May read from disk.
    fn trimmed_feed_bytes(&self) -> u64 {
        0
    }

    /// Flushes, and releases that space. Blocks the caller; reads and writes continue.
    fn compact_feed(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Opens a cursor over a consistent snapshot. `spec` must be normalised. TTLs are evaluated at `now_micros`.
    fn read(&self, spec: &ReadSpec, now_micros: i64) -> Result<Box<dyn CellCursor + '_>, EngineError>;
    /// A cancellable [`Engine::read`]. With a selective filter, a single advance may scan the whole tablet.
    fn read_cancellable<'a>(
        &'a self,
        spec: &ReadSpec,
        now_micros: i64,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn CellCursor + 'a>, EngineError>;
    /// [`Engine::read`] for threads that must not block on disk I/O. The call or a later advance fails with
    /// [`EngineError::NotInMemory`] if memtables and caches do not suffice. The cells returned until then are a correct
    /// prefix of the result.
    fn read_in_memory(&self, spec: &ReadSpec, now_micros: i64) -> Result<Box<dyn CellCursor + '_>, EngineError>;
    /// Runs a [cacheable read](crate::row_cache::is_cacheable_read) through the row cache, filling it on a miss where
    /// possible. Each row is read from its own snapshot, taken during this call. `in_memory` restricts misses as in
    /// [`Engine::read_in_memory`]. Returns false if `each` stopped the read.
    fn read_latest(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        in_memory: bool,
        each: CellVisitor<'_>,
    ) -> Result<bool, EngineError> {
        read_latest(self, spec, now_micros, in_memory, each)
    }
    /// Like [`Engine::read_latest`], but from the row cache alone. Returns false on the first miss or if `each` stopped
    /// the read. The cells visited until then are a correct prefix of the result.
    fn read_latest_cached(&self, spec: &ReadSpec, now_micros: i64, each: CellVisitor<'_>) -> bool {
        read_latest_cached(self, spec, now_micros, each)
    }
    /// Visits the latest visible cell of each column of a cached row, in order, until `each` returns false. On a row
    /// cache miss in any requested family, visits nothing and returns false.
    fn read_cached_row(&self, row: &RowRequest<'_>, each: CellVisitor<'_>) -> bool;
    /// Like [`Engine::read_cached_row`], but reads from storage and caches the row if it is cacheable. `in_memory`
    /// restricts the read as in [`Engine::read_in_memory`].
    fn read_latest_row(&self, row: &RowRequest<'_>, in_memory: bool, each: CellVisitor<'_>) -> Result<(), EngineError>;
    /// Evicts part of the row cache if its budget is exhausted. Call this about once a second.
    fn evict_row_cache(&self);
    /// Adds the cells that [`Engine::read`] would return to `out`; see [`tidemark_base::aggregate`]. Row order and
    /// limits apply as in a read. Cells that `out` does not need may be skipped.
    fn aggregate(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError>;
    /// Like [`Engine::aggregate`], for a thread that must not block. Fails with [`EngineError::NotInMemory`] unless the
    /// aggregation is small and needs no disk; `out` must then be discarded.
    fn aggregate_in_memory(&self, _spec: &ReadSpec, _now: i64, _out: &mut dyn Accumulator) -> Result<(), EngineError> {
        Err(EngineError::NotInMemory("this engine has no columnar path".to_owned()))
    }
    /// A bulk read that ignores all entries committed after `cut` and bypasses the caches. The result is the tablet's
    /// state at `cut` only if no purge horizon has exceeded it.
    fn read_as_of<'a>(
        &'a self,
        spec: &ReadSpec,
        cut: CommitTs,
        now_micros: i64,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn CellCursor + 'a>, EngineError>;
    /// Like [`Engine::read_as_of`] for whole rows, but leaves series data in its blocks.
    fn read_blocks<'a>(
        &'a self,
        read: &BlockRead,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn BlockCursor + 'a>, EngineError>;
    /// The digest of the cells that [`Engine::read_as_of`] returns for these rows and timestamps.
    fn digest(
        &self,
        rows: &RowRange,
        times: TimestampRange,
        cut: CommitTs,
        now_micros: i64,
        should_continue: CancelCheck<'_>,
    ) -> Result<RangeDigest, EngineError> {
        let mut spec = ReadSpec {
            ranges: vec![rows.clone()],
            ..ReadSpec::default()
        };
        spec.filter.timestamps = times;
        digest_cursor(&mut *self.read_as_of(&spec, cut, now_micros, should_continue)?)
    }
    /// Returns the stored entries, visible or not, from `cursor` on (empty for the start). Omits dropped families.
    ///
    /// Each call reads its own snapshot and does a bounded amount of work. Range entries come first, and a tombstone
    /// never follows a cell that it covers. A cursor is valid on every replica that holds the same entries.
    fn export(
        &self,
        spec: &ExportSpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<Exported, EngineError>;
    /// The timestamp and commit timestamp of each of a column's stored cells within `times`, visible or not, ascending.
    fn stored_timestamps(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        times: TimestampRange,
    ) -> Result<Vec<(i64, CommitTs)>, EngineError>;
    /// The timestamps and commit timestamp of every stored tombstone that applies to a column.
    fn column_tombstones(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
    ) -> Result<Vec<(TimestampRange, CommitTs)>, EngineError>;
    /// True if the tablet holds neither cells nor tombstones. Limit entries do not count.
    fn is_empty(&self) -> Result<bool, EngineError>;
    /// Number of row-range tombstones held.
    fn range_tombstones(&self) -> usize;
    /// Returns all row entries in unspecified order, for oracles, tools and tests. Use it on small tablets only.
    fn entries(&self) -> Result<Vec<tidemark_base::row_entry::RowEntry>, EngineError>;

    /// Makes all commits so far durable, atomically across row entries, feed and state. If the node needs the memory,
    /// it first spills the head. Blocks.
    fn flush(&self) -> Result<(), EngineError>;
    /// The value that a state record would have after a crash now. Cheap. Always `None` for keys longer than
    /// [`DURABLE_KEY_BYTES_MAX`].
    ///
    /// The caller stores its applied index in such a record and purges the Raft log up to the durable value.
    fn durable_state(&self, key: &[u8]) -> Option<Bytes>;
    /// Bytes committed but not yet flushed.
    fn unflushed_bytes(&self) -> u64;
    /// The memory of the memtables and the head that accept writes, and that plus what is being written out. May block.
    fn memtable_bytes(&self) -> (u64, u64) {
        (self.unflushed_bytes(), self.unflushed_bytes())
    }

    /// True if [`Engine::seal_head`] has work to do at the monotonic time `now`. Does not block.
    fn needs_sealing(&self, _now: Duration) -> bool {
        false
    }

    /// Encodes recent series writes into blocks, if that is due, and returns true if it was. Blocks the caller; reads
    /// and writes continue, and no result changes. The in-memory engine has no head.
    fn seal_head(&self, _now: Duration) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Merges neighbouring small files of blocks, and returns their number. Blocks the caller; reads and writes
    /// continue, and no result changes. Some are left to the first call that finds the files unchanged since the last.
    fn merge_small_files(&self) -> Result<usize, EngineError> {
        Ok(0)
    }

    /// Reads the files numbered `from` or higher from the disk, in ascending order, and compares each with its
    /// checksum. Fails with [`EngineError::Corruption`] at the first damaged file. Files that are written after the
    /// call began are left out. The in-memory engine has no files.
    fn verify_files(&self, _from: u64, _on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        Ok(())
    }
    /// Writes a self-contained, fsynced copy into `dir`, which must not exist; hard links where possible. Writes may
    /// continue meanwhile: the copy ends at a batch boundary, at or after the last commit before the call.
    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError>;
    /// Flushes and drops data that is invisible and that no later write can make visible.
    /// Blocks the caller; reads and writes continue. Does not change the result of any read or later merge (R6).
    ///
    /// A small tablet is compacted and swept as a whole. A large one is collected only where enough garbage may have
    /// accumulated, and leaves expired series cells to [`Engine::drop_expired`]. Reports `skipped` if nothing was due.
    fn collect_garbage(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError>;

    /// False if [`Engine::collect_garbage`] would skip. The safe point need not be durable. May read from disk,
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

    /// The time from which [`Engine::drop_expired`] has work; `None` if only calling it can tell. Never blocks.
    fn next_expiry_micros(&self) -> Option<i64> {
        Some(i64::MAX)
    }
    /// Durably drops exactly what a sweep up to `horizon` drops, apart from expired cells and dropped
    /// families. Replicas with any GC history then hold the same entries, and entries below `horizon` may be written
    /// again (INV-48). Lower the purge horizon first.
    ///
    /// Blocks, also for a sweep that is running, but not for a compaction. Does nothing if [`Engine::is_settled`].
    fn settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError>;
    /// True if [`Engine::settle`] has finished for `id` or a greater one since the engine was opened. Never blocks.
    fn is_settled(&self, id: u64) -> bool;
    /// Removes all other rows, and clips range tombstones and limit entries to `rows`. It is cheap, and leaves the work
    /// to compaction. Other rows must not be written afterwards. After a crash before the next flush, call it again.
    fn narrow(&self, rows: &RowRange) -> Result<(), EngineError>;
    /// The approximate size of the flushed entries of these rows. May read from disk.
    fn row_bytes(&self, rows: &RowRange) -> u64;
    /// Bytes on disk, without rows that [`Engine::narrow`] has removed.
    fn disk_bytes(&self) -> u64;
    /// The reason why the engine rejects all writes, if it is poisoned.
    fn poisoned(&self) -> Option<String>;
    /// The first [`EngineError::Corruption`] that any read, write, flush or compaction has met since the last call.
    fn take_corruption(&self) -> Option<String>;
    /// Makes running flushes and GC fail soon with [`EngineError::Cancelled`]. Call this when the engine is replaced or
    /// closed, because reopening the directory waits for them. Open cursors keep working. The in-memory engine has no
    /// background work.
    fn cancel_background_work(&self) {}
    /// The approximate median row key, for splitting; `None` if there are too few rows.
    fn middle_row(&self) -> Result<Option<Bytes>, EngineError>;
    /// True if any row stores an entry of the family. Used to check that dropped families are purged.
    fn has_family_entries(&self, family: FamilyId) -> Result<bool, EngineError>;
}
