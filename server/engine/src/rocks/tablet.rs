//! The [`RocksEngine`] struct: a tablet's database, its series store, and the state of its garbage collection.

use super::db::Database;
use super::series::SeriesStore;
use crate::gc::trigger::LastGc;
use crate::row_cache::RowCache;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// One tablet stored in its own RocksDB instance.
pub struct RocksEngine {
    pub(super) db: Arc<Database>,
    pub(super) series: SeriesStore,
    pub(super) extent: Mutex<super::narrow::Extent>,
    pub(super) row_cache: RowCache,
    /// The number of entries committed since opening. It is incremented after the write, so a thread that loads it
    /// before scanning sees at least the entries that it counts.
    pub(super) entries_written: AtomicU64,
    /// Serialises GC runs and holds the outcome of the last full one.
    pub(super) last_gc: Mutex<LastGc>,
    /// See [`crate::Maintenance::expect_garbage`].
    pub(super) expects_garbage: AtomicBool,
    /// See [`crate::Maintenance::has_large_cells`].
    pub(super) has_large_cells: AtomicBool,
    /// Serialises sweeps, and counts the attempts to settle. Taken after `last_gc`.
    pub(super) sweeping: Mutex<u64>,
    /// The greatest ID that was settled since opening. The lock is held only to copy it.
    pub(super) settled: Mutex<Option<u64>>,
}

impl RocksEngine {
    /// The tablet's directory.
    pub fn dir(&self) -> &Path {
        &self.db.dir
    }

    /// Makes the `step`-th step from now fail with [`crate::EngineError::Cancelled`], so that a test can crash there.
    /// A step is a write to RocksDB, or the end of a flush. 0 chooses none.
    #[cfg(any(test, feature = "testing"))]
    pub fn interrupt_at(&self, step: u64) {
        self.db.steps_left.store(step, std::sync::atomic::Ordering::Relaxed);
    }

    /// Bytes of the open cycle that should have been sealed by now.
    pub fn sealing_backlog_bytes(&self) -> u64 {
        self.series.sealing_backlog_bytes()
    }

    /// Approximate bytes in the head, before packing and compression.
    pub fn head_bytes(&self) -> u64 {
        self.series.head_bytes()
    }
}

#[cfg(any(test, feature = "testing"))]
impl RocksEngine {
    /// Seals the whole head now, including unfinished time blocks. Blocks the caller; reads and writes continue.
    pub fn seal_all(&self) -> Result<(), crate::EngineError> {
        self.series.seal_all()
    }

    /// Starts or continues a seal, but stops after copying at most one record. For tests of interrupted seals.
    pub fn seal_partly(&self) -> Result<(), crate::EngineError> {
        self.series.seal_partly()
    }

    /// Updates the summary of the head now, as if the writes of every family were at `timestamp`.
    pub fn summarize_head_at(&self, timestamp: i64) -> Result<(), crate::EngineError> {
        let schema = self.db.schema.load_full();
        let families = schema.iter().flat_map(|schema| &schema.families);
        let current = families.map(|family| (family.id, timestamp)).collect();
        self.series.update_head_summary(&self.series.exclude_spills(), &current)
    }

    /// Moves all heads in memory to disk, where the next flush makes them durable.
    pub fn spill_all(&self) -> Result<(), crate::EngineError> {
        self.series.spill(true)
    }
}
