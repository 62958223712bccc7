//! A simulated node's persistent storage: the Raft log's disk and the tablets' engines.

use crate::disk::SimulatedDisk;
use anyhow::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tidemark_base::TabletId;
use tidemark_consensus::{FileLogOptions, LogDisk, LogWriter};
use tidemark_engine::{Engine, EngineError, Maintenance, MemoryEngine, OnVerified, RocksSettings, RocksShared};
use tidemark_node::env::{Space, Storage};
use tidemark_node::identity::DataDir;
use tidemark_node::settings::Settings;
use tidemark_runtime::SharedClock;
use tidemark_tablet::{EngineFactory, MemoryFactory, Note, RocksFactory};

/// About one record, so that a spill or a seal has many steps between which a node can crash.
const BATCH_BYTES: usize = 64;

/// A node's storage. Clones share it.
#[derive(Clone)]
pub struct SimulatedStorage {
    /// The files of the Raft log.
    pub disk: SimulatedDisk,
    /// The tablets' engines. A reopened engine returns to its last flush.
    pub engines: SimulatedEngines,
    /// Set if the node uses RocksDB instead. It holds the factory of the node's last start.
    pub rocks: Option<Arc<Mutex<Option<Arc<RocksFactory>>>>>,
    /// The log segment size, far below a real server's so that segments are constantly sealed, rewritten and removed.
    pub segment_bytes: u64,
}

impl SimulatedStorage {
    /// The factory of a node that uses RocksDB and has started.
    pub fn rocks(&self) -> Option<Arc<RocksFactory>> {
        self.rocks.as_ref()?.lock().clone()
    }

    /// The tablets that have files.
    pub fn tablets(&self) -> Result<BTreeSet<TabletId>> {
        match self.rocks() {
            Some(factory) => Ok(factory.stored()?),
            None => Ok(self.engines.inner.lock().open.clone()),
        }
    }
}

impl Storage for SimulatedStorage {
    fn log_disk(&self) -> Arc<dyn LogDisk> {
        Arc::new(self.disk.clone())
    }

    fn log_options(&self, _settings: &Settings) -> FileLogOptions {
        FileLogOptions {
            segment_bytes: self.segment_bytes,
            rewrite_above_bytes: self.segment_bytes * 2,
            // A small cache makes lagging followers read from the disk.
            cache_bytes: self.segment_bytes as usize,
            disk: self.log_disk(),
            writer: LogWriter::Task,
            ..FileLogOptions::default()
        }
    }

    fn engines(&self, _settings: &Settings, data: &DataDir, clock: &SharedClock) -> Result<Arc<dyn EngineFactory>> {
        let Some(rocks) = &self.rocks else {
            return Ok(Arc::new(self.engines.clone()));
        };
        // No memtable fills up, so RocksDB's threads work only while the simulation waits for them.
        let shared = RocksShared::new(RocksSettings {
            compacts_automatically: false,
            batch_bytes: BATCH_BYTES,
            run_rows: 2,
            file_bytes_min: 0,
            ..RocksSettings::default()
        })?;
        let factory = Arc::new(RocksFactory::new(data.join("tablets"), shared, clock.clone())?);
        *rocks.lock() = Some(factory.clone());
        Ok(factory)
    }

    fn space(&self, _path: &Path) -> Option<Space> {
        let (free_bytes, used_bytes) = self.disk.space();
        Some(Space { free_bytes, used_bytes })
    }
}

/// In-memory engines whose disk can fill up or fail. Clones share them.
#[derive(Clone, Default)]
pub struct SimulatedEngines {
    memory: MemoryFactory,
    inner: Arc<Mutex<Engines>>,
}

#[derive(Default)]
struct Engines {
    open: BTreeSet<TabletId>,
    full: bool,
    /// Commits rejected for lack of space by engines that are no longer full.
    rejected: u64,
    /// Tablets that were opened again after a failed write.
    reopened: u64,
}

/// The rejection budget of a full engine, which counts it down.
const ALL: u64 = u64::MAX;

impl SimulatedEngines {
    /// Replaces the tablets with the flushed state of those of `other`. Neither node may be running.
    pub fn copy_from(&self, other: &SimulatedEngines) -> Result<()> {
        let old = self.inner.lock().open.clone();
        old.into_iter().try_for_each(|tablet| self.destroy(tablet))?;
        let tablets = other.inner.lock().open.clone();
        let checkpoints = tempfile::tempdir_in(".")?;
        for tablet in &tablets {
            let checkpoint = checkpoints.path().join(tablet.0.to_string());
            other.memory.open(*tablet)?.checkpoint(&checkpoint)?;
            self.memory.install(*tablet, &checkpoint)?;
        }
        self.inner.lock().open = tablets;
        Ok(())
    }

    /// Fills the disk, or frees it.
    pub fn set_full(&self, full: bool) {
        let mut inner = self.inner.lock();
        inner.full = full;
        let open = inner.open.clone();
        for engine in open.iter().filter_map(|tablet| self.memory.engine(*tablet)) {
            inner.rejected += rejections(&engine);
            engine.reject_commits(0, if full { ALL } else { 0 });
        }
    }

    /// The number of commits rejected for lack of space.
    pub fn rejected(&self) -> u64 {
        let inner = self.inner.lock();
        let open = inner.open.iter().filter_map(|tablet| self.memory.engine(*tablet));
        inner.rejected + open.map(|engine| rejections(&engine)).sum::<u64>()
    }

    /// Fails a write of one tablet with an unknown outcome, which poisons its engine.
    pub fn fail_a_write(&self) {
        let first = self.inner.lock().open.first().copied();
        if let Some(engine) = first.and_then(|tablet| self.memory.engine(tablet)) {
            engine.poison("the disk failed a write");
        }
    }

    /// Makes all reads of a replica's cells fail, as a damaged file does.
    pub fn damage(&self, tablet: TabletId) {
        if let Some(engine) = self.memory.engine(tablet) {
            engine.fail_reads(u64::MAX);
        }
    }

    /// Whether the replica has such damage. The node does not learn it from this call.
    pub fn is_damaged(&self, tablet: TabletId) -> bool {
        let engine = self.memory.engine(tablet);
        engine.is_some_and(|engine| engine.verify_files(0, &mut |_| true).is_err())
    }

    /// Tablets that were opened again after a failed write.
    pub fn reopened(&self) -> u64 {
        self.inner.lock().reopened
    }
}

/// The number of commits that an engine has rejected since its disk filled up.
fn rejections(engine: &MemoryEngine) -> u64 {
    match engine.rejections_left() {
        0 => 0,
        left => ALL - left,
    }
}

impl EngineFactory for SimulatedEngines {
    fn open(&self, tablet: TabletId) -> Result<Arc<dyn Engine>, EngineError> {
        let mut inner = self.inner.lock();
        let before = self.memory.engine(tablet);
        inner.reopened += u64::from(before.is_some_and(|engine| engine.poisoned().is_some()));
        let opened = self.memory.open(tablet)?;
        if inner.open.insert(tablet)
            && inner.full
            && let Some(engine) = self.memory.engine(tablet)
        {
            engine.reject_commits(0, ALL);
        }
        Ok(opened)
    }

    fn verify_checkpoint(&self, dir: &Path, on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        self.memory.verify_checkpoint(dir, on_verified)
    }

    fn checkpoint_state(&self, dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.memory.checkpoint_state(dir, key)
    }

    fn install(&self, tablet: TabletId, checkpoint: &Path) -> Result<Arc<dyn Engine>, EngineError> {
        if self.inner.lock().full {
            return Err(EngineError::NoSpace("the disk is full".to_owned()));
        }
        self.memory.install(tablet, checkpoint)
    }

    fn has_engine(&self, tablet: TabletId) -> bool {
        self.memory.has_engine(tablet)
    }

    fn stored(&self) -> Result<BTreeSet<TabletId>, EngineError> {
        self.memory.stored()
    }

    fn clone_engine(&self, parent: TabletId, child: TabletId) -> Result<(), EngineError> {
        let mut inner = self.inner.lock();
        if inner.full {
            return Err(EngineError::NoSpace("the disk is full".to_owned()));
        }
        self.memory.clone_engine(parent, child)?;
        inner.open.insert(child);
        Ok(())
    }

    fn has_free_space(&self, _tablet: TabletId) -> bool {
        !self.inner.lock().full
    }

    fn read_note(&self, tablet: TabletId, note: Note) -> Result<Option<String>, EngineError> {
        self.memory.read_note(tablet, note)
    }

    fn write_note(&self, tablet: TabletId, note: Note, text: Option<&str>) -> Result<(), EngineError> {
        self.memory.write_note(tablet, note, text)
    }

    fn destroy(&self, tablet: TabletId) -> Result<(), EngineError> {
        let mut inner = self.inner.lock();
        inner.open.remove(&tablet);
        inner.rejected += self.memory.engine(tablet).map_or(0, |engine| rejections(&engine));
        self.memory.destroy(tablet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(engine: &dyn Engine) -> Result<(), EngineError> {
        let mut batch = engine.write_batch();
        batch.put_state(b"k", b"v");
        batch.commit()
    }

    #[test]
    fn a_full_disk_rejects_commits_until_space_is_freed() {
        let engines = SimulatedEngines::default();
        let old = engines.open(TabletId(1)).unwrap();
        engines.set_full(true);
        let new = engines.open(TabletId(2)).unwrap();
        assert!(!engines.has_free_space(TabletId(1)));
        for engine in [&old, &new] {
            assert!(matches!(commit(&**engine), Err(EngineError::NoSpace(_))));
        }
        let installed = engines.install(TabletId(1), Path::new("nowhere"));
        assert!(matches!(installed, Err(EngineError::NoSpace(_))));
        assert_eq!(engines.rejected(), 2);
        engines.set_full(false);
        for engine in [&old, &new] {
            commit(&**engine).unwrap();
        }
        assert_eq!(engines.rejected(), 2);
    }

    #[test]
    fn a_failed_write_ends_with_the_tablet_being_opened_again() {
        let engines = SimulatedEngines::default();
        let engine = engines.open(TabletId(1)).unwrap();
        engines.fail_a_write();
        commit(&*engine).unwrap_err();
        assert_eq!(engines.reopened(), 0);
        commit(&*engines.open(TabletId(1)).unwrap()).unwrap();
        assert_eq!(engines.reopened(), 1);
    }
}
