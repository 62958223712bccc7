//! The RocksDB engine factory, with one directory per tablet (`slots.rs`).
//!
//! **INV-158** No engine's files are created at the path of an engine that has not finished closing. RocksDB addresses
//! its files by path. When it closes and misses its manifest, it writes a new one, over the files of its successor.

use super::slots::{self, Slots};
use super::{EngineFactory, Note};
use crate::apply::log_clock::LogClock;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tidemark_base::TabletId;
use tidemark_engine::{Engine, EngineError, OnVerified, RocksEngine, RocksShared, RocksStats};
use tidemark_runtime::SharedClock;

/// Manages the RocksDB engines of one node under a root directory.
pub struct RocksFactory {
    root: PathBuf,
    shared: Arc<RocksShared>,
    clock: SharedClock,
    engines: Mutex<Engines>,
}

#[derive(Default)]
struct Engines {
    log_clocks: BTreeMap<TabletId, Arc<LogClock>>,
    /// Replaced slots that cursors may still be reading. Each is deleted once its engine has closed.
    retired: Vec<PathBuf>,
    /// The current engine of each tablet.
    live: BTreeMap<TabletId, (Weak<RocksEngine>, PathBuf)>,
}

impl RocksFactory {
    /// Creates a factory, and `root` if necessary. All engines use the caches and threads in `shared`.
    pub fn new(root: PathBuf, shared: Arc<RocksShared>, clock: SharedClock) -> Result<RocksFactory, EngineError> {
        slots::make_dir(&root)?;
        Ok(RocksFactory {
            root,
            shared,
            clock,
            engines: Mutex::default(),
        })
    }

    /// The tablet's engine, if it is open.
    pub fn engine(&self, tablet: TabletId) -> Option<Arc<RocksEngine>> {
        self.engines.lock().live.get(&tablet)?.0.upgrade()
    }

    fn slots(&self, tablet: TabletId) -> Slots {
        Slots::of(self.root.join(tablet.to_string()))
    }

    /// INV-158: waits for the engine of a replica whose directory was deleted or set aside.
    fn await_former_replica(&self, tablet: TabletId) -> Result<(), EngineError> {
        if self.engines.lock().live.contains_key(&tablet) {
            return Ok(());
        }
        self.shared.await_no_engine_in(self.slots(tablet).dir())
    }

    fn open_dir(&self, tablet: TabletId, dir: &Path) -> Result<Arc<RocksEngine>, EngineError> {
        let log_clock = {
            let mut engines = self.engines.lock();
            let clock = self.clock.clone();
            engines
                .log_clocks
                .entry(tablet)
                .or_insert_with(|| Arc::new(LogClock::new(clock)))
                .clone()
        };
        Ok(Arc::new(RocksEngine::open(dir, &self.shared, log_clock)?))
    }
}

impl Engines {
    fn sweep(&mut self, shared: &RocksShared) {
        self.retired.retain(|path| {
            let read = shared.has_engine_in(path);
            if !read {
                slots::remove(path);
            }
            read
        });
    }

    fn is_read(&self, path: &Path) -> bool {
        self.retired.iter().any(|retired| retired == path)
    }
}

impl EngineFactory for RocksFactory {
    fn open(&self, tablet: TabletId) -> Result<Arc<dyn Engine>, EngineError> {
        self.await_former_replica(tablet)?;
        let dir = {
            let mut engines = self.engines.lock();
            engines.sweep(&self.shared);
            self.slots(tablet).open(|path| engines.is_read(path))?
        };
        let engine = self.open_dir(tablet, &dir)?;
        self.engines.lock().live.insert(tablet, (Arc::downgrade(&engine), dir));
        Ok(engine)
    }

    fn verify_checkpoint(&self, dir: &Path, on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        RocksEngine::verify_checkpoint(dir, on_verified)
    }

    fn checkpoint_state(&self, dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        RocksEngine::checkpoint_state(dir, key)
    }

    fn install(&self, tablet: TabletId, checkpoint: &Path) -> Result<Arc<dyn Engine>, EngineError> {
        self.await_former_replica(tablet)?;
        let slots = self.slots(tablet);
        let (number, dir) = slots.adopt(checkpoint)?;
        // Open it before making it live, so that an unusable checkpoint never replaces a working engine.
        let opened = self.open_dir(tablet, &dir).and_then(|engine| {
            slots.switch(number)?;
            Ok(engine)
        });
        if let Err(EngineError::NoSpace(_)) = &opened {
            slots.undo_adopt(&dir, checkpoint)?;
        }
        let engine = opened?;
        let mut engines = self.engines.lock();
        if let Some((_, old)) = engines.live.insert(tablet, (Arc::downgrade(&engine), dir)) {
            engines.retired.push(old);
        }
        Ok(engine)
    }

    fn has_engine(&self, tablet: TabletId) -> bool {
        self.slots(tablet).exists()
    }

    fn stored(&self) -> Result<BTreeSet<TabletId>, EngineError> {
        slots::tablets_in(&self.root)
    }

    fn clone_engine(&self, parent: TabletId, child: TabletId) -> Result<(), EngineError> {
        let source = self.engine(parent);
        let source = source.ok_or_else(|| EngineError::Io(format!("{parent} is not open")))?;
        self.await_former_replica(child)?;
        self.slots(child).create_from(|dir| source.checkpoint(dir))
    }

    fn has_free_space(&self, tablet: TabletId) -> bool {
        self.slots(tablet).has_free_space()
    }

    fn destroy(&self, tablet: TabletId) -> Result<(), EngineError> {
        let mut engines = self.engines.lock();
        engines.log_clocks.remove(&tablet);
        // A flush or compaction may outlive the replica. It must not take its missing files for corruption.
        if let Some(engine) = engines.live.remove(&tablet).and_then(|(engine, _)| engine.upgrade()) {
            engine.cancel_background_work();
        }
        self.slots(tablet).destroy()
    }

    fn read_note(&self, tablet: TabletId, note: Note) -> Result<Option<String>, EngineError> {
        self.slots(tablet).read_note(note)
    }

    fn write_note(&self, tablet: TabletId, note: Note, text: Option<&str>) -> Result<(), EngineError> {
        self.slots(tablet).write_note(note, text)
    }

    fn set_aside(&self, tablet: TabletId) -> Result<(), EngineError> {
        let slots = self.slots(tablet);
        slots.delete_set_aside()?;
        // A read or a compaction would take its missing files for corruption.
        self.shared.await_no_engine_in(slots.dir())?;
        let mut engines = self.engines.lock();
        engines.sweep(&self.shared);
        engines.log_clocks.remove(&tablet);
        engines.live.remove(&tablet);
        slots.set_aside()
    }

    fn delete_set_aside(&self, tablet: TabletId) -> Result<(), EngineError> {
        self.slots(tablet).delete_set_aside()
    }

    fn has_other_copy(&self, tablet: TabletId) -> Result<bool, EngineError> {
        self.engines.lock().sweep(&self.shared);
        self.slots(tablet).has_other_copy()
    }

    fn write_memory(&self) -> (u64, u64) {
        (self.shared.memtables_bytes(), self.shared.memtables_bytes_max())
    }

    fn rocks(&self) -> Option<Arc<RocksShared>> {
        Some(self.shared.clone())
    }

    fn stats(&self) -> Option<RocksStats> {
        let live: Vec<Weak<RocksEngine>> = self.engines.lock().live.values().map(|live| live.0.clone()).collect();
        // One at a time, so that the measurement does not keep a stopped tablet's engine open.
        Some(self.shared.stats(live.iter().filter_map(Weak::upgrade)))
    }

    fn advance_log_clock(&self, tablet: TabletId, micros: i64) {
        let mut engines = self.engines.lock();
        engines.sweep(&self.shared);
        if let Some(log_clock) = engines.log_clocks.get(&tablet) {
            log_clock.advance(micros);
        }
    }
}
