//! Engine factories: RocksDB in production, in-memory in tests and simulation.

#[cfg(any(test, feature = "testing"))]
mod memory;
mod rocks;
mod slots;

#[cfg(any(test, feature = "testing"))]
pub use memory::MemoryFactory;
pub use rocks::RocksFactory;

use bytes::Bytes;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tidemark_base::TabletId;
use tidemark_engine::{Engine, EngineError, OnVerified, RocksStats};

/// A short text that a node keeps about one of its replicas, outside the engine. It is not replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Note {
    /// Why the replica is marked as damaged.
    Damage,
    /// The progress of its scrub.
    Scrub,
}

/// Opens, replaces and destroys the engines of one node's tablets. All calls block.
pub trait EngineFactory: Send + Sync + 'static {
    /// Opens or creates a tablet's engine, cleaning up after any interrupted snapshot install.
    fn open(&self, tablet: TabletId) -> Result<Arc<dyn Engine>, EngineError>;

    /// Verifies every checksum of a checkpoint. Fails with [`EngineError::Corruption`] if it is damaged.
    fn verify_checkpoint(&self, dir: &Path, on_verified: OnVerified<'_>) -> Result<(), EngineError>;

    /// Reads a state record of a checkpoint, without changing its files.
    fn checkpoint_state(&self, dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Replaces a tablet's engine with a checkpoint, which may be moved. After a crash, either the old or the new state
    /// opens. Open cursors can keep reading the old engine. After [`EngineError::NoSpace`], nothing has changed and the
    /// call can be retried with the same checkpoint.
    fn install(&self, tablet: TabletId, checkpoint: &Path) -> Result<Arc<dyn Engine>, EngineError>;

    /// True if the tablet has been opened or cloned here, and not destroyed since.
    fn has_engine(&self, tablet: TabletId) -> bool;

    /// The tablets that have any files here, including those that an interrupted clone or removal has left.
    fn stored(&self) -> Result<BTreeSet<TabletId>, EngineError>;

    /// Gives `child`, which has no engine, one with at least the flushed state of the open engine of `parent`. They
    /// share their files. After a crash or an error, `child` has the whole clone or no engine.
    fn clone_engine(&self, parent: TabletId, child: TabletId) -> Result<(), EngineError>;

    /// Probes whether the tablet's disk has free space. Called while its engine reports a full disk.
    fn has_free_space(&self, _tablet: TabletId) -> bool {
        true
    }

    /// Destroys a tablet's engine and its data. Succeeds if there is none.
    fn destroy(&self, tablet: TabletId) -> Result<(), EngineError>;

    /// Reads a note. It does not depend on whether the engine opens.
    fn read_note(&self, tablet: TabletId, note: Note) -> Result<Option<String>, EngineError>;

    /// Durably replaces a note, or removes it.
    fn write_note(&self, tablet: TabletId, note: Note, text: Option<&str>) -> Result<(), EngineError>;

    /// Atomically takes a tablet's files and notes out of use, so that it next opens empty. They replace any that were
    /// set aside before, and stay until [`EngineFactory::delete_set_aside`] or [`EngineFactory::destroy`].
    fn set_aside(&self, tablet: TabletId) -> Result<(), EngineError> {
        self.destroy(tablet)
    }

    /// Deletes the files that were set aside. Succeeds if there are none.
    fn delete_set_aside(&self, _tablet: TabletId) -> Result<(), EngineError> {
        Ok(())
    }

    /// True if the tablet has data here besides its live engine: set aside, replaced, or partly cloned or removed.
    fn has_other_copy(&self, _tablet: TabletId) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Memtable memory of all tablets in bytes, as (used, limit). `(0, 0)` if the factory does not track it.
    fn write_memory(&self) -> (u64, u64) {
        (0, 0)
    }

    /// The resources that the engines share. `None` if the factory does not use RocksDB.
    fn rocks(&self) -> Option<Arc<tidemark_engine::RocksShared>> {
        None
    }

    /// Measures RocksDB over all tablets. `None` if the factory does not use RocksDB.
    fn stats(&self) -> Option<RocksStats> {
        None
    }

    /// Advances a tablet's [`crate::LogClock`] to the log time of its last flush, in microseconds since the Unix epoch.
    /// Compaction may purge only cells that had expired by then.
    fn advance_log_clock(&self, _tablet: TabletId, _micros: i64) {}
}

/// The calls of an [`EngineFactory`] that the layers above make. They only log its errors, so they get those as text
/// and do not depend on the engine's types (ADR 87).
pub struct ReplicaFiles<'a>(pub &'a dyn EngineFactory);

impl ReplicaFiles<'_> {
    /// See [`EngineFactory::stored`].
    pub fn stored(&self) -> Result<BTreeSet<TabletId>, String> {
        self.0.stored().map_err(|error| error.to_string())
    }

    /// See [`EngineFactory::has_other_copy`].
    pub fn has_other_copy(&self, tablet: TabletId) -> Result<bool, String> {
        self.0.has_other_copy(tablet).map_err(|error| error.to_string())
    }

    /// See [`EngineFactory::destroy`].
    pub fn destroy(&self, tablet: TabletId) -> Result<(), String> {
        self.0.destroy(tablet).map_err(|error| error.to_string())
    }

    /// See [`EngineFactory::read_note`].
    pub fn read_note(&self, tablet: TabletId, note: Note) -> Result<Option<String>, String> {
        self.0.read_note(tablet, note).map_err(|error| error.to_string())
    }

    /// See [`EngineFactory::write_note`].
    pub fn write_note(&self, tablet: TabletId, note: Note, text: Option<&str>) -> Result<(), String> {
        self.0.write_note(tablet, note, text).map_err(|error| error.to_string())
    }

    /// See [`EngineFactory::set_aside`].
    pub fn set_aside(&self, tablet: TabletId) -> Result<(), String> {
        self.0.set_aside(tablet).map_err(|error| error.to_string())
    }

    /// See [`EngineFactory::delete_set_aside`].
    pub fn delete_set_aside(&self, tablet: TabletId) -> Result<(), String> {
        self.0.delete_set_aside(tablet).map_err(|error| error.to_string())
    }
}
