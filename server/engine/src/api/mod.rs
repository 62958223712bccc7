//! The [`Engine`] trait: the storage interface of one tablet.
//!
//! The interface uses rows, families, cells and tombstones instead of physical keys and values, so that a family can
//! have more than one on-disk layout. The RocksDB engine and the in-memory engine (for simulation and tests) pass the
//! same conformance suite.
//!
//! ```text
//!   apply:  write_batch() -> put_cell, put_tombstone, put_feed, put_state … -> commit     one atomic write
//!   read:   read(spec, now) -> cursor of visible cells, computed as if garbage collection had already run (O15)
//!   copy:   read_entries(spec, cursor) -> EntryBatch -> import in a write batch of another tablet  set union
//!   later:  flush() makes commits durable;  checkpoint(dir);  collect_garbage(safe_point)
//! ```
//! State records (applied index, membership, schema, replication cursors, request IDs, quarantine) become
//! durable atomically with the row entries.

mod feed;
mod maintenance;
mod rows;

pub use feed::{Feed, FeedRecord};
pub use maintenance::{GcReport, GcSafePoint, Maintenance, OnVerified, Verified};
pub use rows::{Access, RowReader};

use crate::entry_batch::EntryBatch;
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use tidemark_base::{CellRef, CommitTs, FamilyId, PointRef, RowRange, TableSchema, TombstoneRef, VersionLimit};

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
    /// [`Access::InMemory`] would have to block or do too much work. Not a fault: retry with [`Access::Blocking`].
    #[error("not in memory: {0}")]
    NotInMemory(String),
    /// The operation was cancelled by its [`CancelCheck`] or by [`Engine::cancel_background_work`].
    #[error("operation cancelled")]
    Cancelled,
}

/// The size of a write batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteSize {
    /// Number of cells, tombstones and limit entries.
    pub entries: usize,
    /// Bytes, as encoded for storage.
    pub bytes: usize,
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
    /// Adds the entries of an entry batch, except those of dropped families. Idempotent. The entry batch must have
    /// passed [`EntryBatch::validate`] on some node; a block that is found to be invalid fails the commit.
    fn import(&mut self, entry_batch: &EntryBatch);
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

/// One tablet's storage: its writes, state records and durability. Calls are synchronous, and there is one writer.
pub trait Engine: RowReader + Feed + Maintenance + Send + Sync {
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

    /// Writes a self-contained, fsynced copy into `dir`, which must not exist; hard links where possible. Writes may
    /// continue meanwhile: the copy ends at a batch boundary, at or after the last commit before the call.
    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError>;

    /// Removes all other rows, and clips range tombstones and limit entries to `rows`. It is cheap, and leaves the work
    /// to compaction. Other rows must not be written afterwards. After a crash before the next flush, call it again.
    fn narrow(&self, rows: &RowRange) -> Result<(), EngineError>;

    /// The reason why the engine rejects all writes, if it is poisoned.
    fn poisoned(&self) -> Option<String>;

    /// The first [`EngineError::Corruption`] that any read, write, flush or compaction has met since the last call.
    fn take_corruption(&self) -> Option<String>;

    /// Makes running flushes and GC fail soon with [`EngineError::Cancelled`]. Call this when the engine is replaced or
    /// closed, because reopening the directory waits for them. Open cursors keep working. The in-memory engine has no
    /// background work.
    fn cancel_background_work(&self) {}
}
