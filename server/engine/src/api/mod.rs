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
//!           or build_files on its leader -> ingest on each replica                                 series blocks
//!   later:  flush() makes commits durable;  checkpoint(dir);  collect_garbage(safe_point)
//! ```
//! State records (applied index, membership, schema, replication cursors, request IDs, quarantine) become
//! durable atomically with the row entries.

pub(crate) mod cursor;
mod erase;
pub(crate) mod error;
mod feed;
mod files;
mod maintenance;
mod rows;
pub(crate) mod write_batch;

pub use cursor::{CancelCheck, CellCursor, CellVisitor, RangeDigest};
pub use erase::{OldFiles, RowSet};
pub use error::EngineError;
pub use feed::{Changes, DiskRatio, Feed, FeedRecord};
pub use files::{BlockFiles, BuiltFile, InlineCheck, Origins};
pub use maintenance::{GcReport, GcSafePoint, Maintenance, OnVerified, Verified};
pub use rows::{Access, RowReader};
pub use write_batch::{WriteBatch, WriteSize};

use crate::entry_batch::EntryBatch;
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::{CommitTs, FamilyId, RowRange, TableSchema, VersionLimit};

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

/// One tablet's storage: its writes, state records and durability. Calls are synchronous, and there is one writer.
pub trait Engine: RowReader + Feed + Changes + Maintenance + Send + Sync {
    /// Starts an atomic write.
    fn write_batch(&self) -> Box<dyn WriteBatch + '_>;

    /// Writes the series blocks of a validated entry batch into files, and returns the other entries with them. Leaves
    /// out the cells of blocks that this engine has sealed already. Blocks. The in-memory engine builds no files.
    fn build_files(
        &self,
        entry_batch: &EntryBatch,
        _stays_inline: InlineCheck<'_>,
        _should_continue: CancelCheck<'_>,
    ) -> Result<(EntryBatch, Vec<BlockFiles>), EngineError> {
        Ok((entry_batch.clone(), Vec::new()))
    }

    /// Adds the files that some replica has built, in their order. Each may come with a path that has the same bytes,
    /// which is then linked. It is idempotent, and blocks. Their families must be live.
    ///
    /// Unlike a commit, the blocks survive a crash at once, so they can be present without earlier commits (INV-133).
    fn ingest(&self, _files: &[(Bytes, Option<PathBuf>)]) -> Result<(), EngineError> {
        Err(EngineError::Invalid("this engine has no files".to_owned()))
    }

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

    /// Writes a self-contained, fsynced copy into `dir`, with hard links where possible. Fails if `dir` exists. Writes
    /// may continue meanwhile: the copy ends at a batch boundary, at or after the last commit before the call.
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
