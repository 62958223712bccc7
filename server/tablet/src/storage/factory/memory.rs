//! An in-memory engine factory for tests and simulation. Engines live as long as the factory, so tablets can restart.

use super::{EngineFactory, Note};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use tidemark_base::TabletId;
use tidemark_engine::{Engine, EngineError, MemoryEngine, OnVerified};

/// Keeps one [`MemoryEngine`] per tablet. Clones share the same engines.
#[derive(Clone, Default)]
pub struct MemoryFactory {
    engines: Arc<Mutex<BTreeMap<TabletId, MemoryEngine>>>,
    notes: Arc<Mutex<BTreeMap<(TabletId, Note), String>>>,
}

impl MemoryFactory {
    /// Creates a factory with no engines.
    pub fn new() -> MemoryFactory {
        MemoryFactory::default()
    }

    /// A tablet's engine, if it has been opened. Tests use it to inspect the engine or inject faults.
    pub fn engine(&self, tablet: TabletId) -> Option<MemoryEngine> {
        self.engines.lock().get(&tablet).cloned()
    }
}

impl EngineFactory for MemoryFactory {
    /// Reopening an engine simulates a crash: it reverts to its last flush.
    fn open(&self, tablet: TabletId) -> Result<Arc<dyn Engine>, EngineError> {
        let mut engines = self.engines.lock();
        let engine = engines.entry(tablet).or_default();
        engine.crash();
        Ok(Arc::new(engine.clone()))
    }

    fn verify_checkpoint(&self, dir: &Path, _: OnVerified<'_>) -> Result<(), EngineError> {
        MemoryEngine::open_checkpoint(dir).map(drop)
    }

    fn checkpoint_state(&self, dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        MemoryEngine::open_checkpoint(dir)?.state(key)
    }

    fn install(&self, tablet: TabletId, checkpoint: &Path) -> Result<Arc<dyn Engine>, EngineError> {
        let engine = MemoryEngine::open_checkpoint(checkpoint)?;
        engine.flush()?;
        self.engines.lock().insert(tablet, engine.clone());
        Ok(Arc::new(engine))
    }

    fn read_note(&self, tablet: TabletId, note: Note) -> Result<Option<String>, EngineError> {
        Ok(self.notes.lock().get(&(tablet, note)).cloned())
    }

    fn write_note(&self, tablet: TabletId, note: Note, text: Option<&str>) -> Result<(), EngineError> {
        match text {
            Some(text) => self.notes.lock().insert((tablet, note), text.to_owned()),
            None => self.notes.lock().remove(&(tablet, note)),
        };
        Ok(())
    }

    fn has_engine(&self, tablet: TabletId) -> bool {
        self.engines.lock().contains_key(&tablet)
    }

    fn stored(&self) -> Result<BTreeSet<TabletId>, EngineError> {
        Ok(self.engines.lock().keys().copied().collect())
    }

    fn clone_engine(&self, parent: TabletId, child: TabletId) -> Result<(), EngineError> {
        let source = self.engine(parent);
        let source = source.ok_or_else(|| EngineError::Io(format!("{parent} is not open")))?;
        self.engines.lock().entry(child).or_insert_with(|| source.fork());
        Ok(())
    }

    fn destroy(&self, tablet: TabletId) -> Result<(), EngineError> {
        self.engines.lock().remove(&tablet);
        self.notes.lock().retain(|(of, _), _| *of != tablet);
        Ok(())
    }
}
