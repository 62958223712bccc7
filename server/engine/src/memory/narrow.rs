//! The in-memory engine's part in a split: cloning, narrowing and sizes of row ranges.

use super::MemoryEngine;
use crate::api::EngineError;
use crate::key;
use crate::row_cache::RowCacheBatch;
use std::sync::Arc;
use tidemark_base::RowRange;

impl MemoryEngine {
    /// An independent engine with the flushed state of this one.
    pub fn fork(&self) -> MemoryEngine {
        let fork = MemoryEngine::new();
        fork.inner.lock().durable = self.inner.lock().durable.clone();
        fork.crash();
        fork
    }

    /// Implements [`crate::Engine::narrow`].
    pub(super) fn narrow_to(&self, rows: &RowRange) -> Result<(), EngineError> {
        let (from, to) = key::bounds(rows);
        let mut row_cache = RowCacheBatch::begin(&self.row_cache);
        row_cache.delete_range();
        let mut inner = self.inner.lock();
        inner.check()?;
        Arc::make_mut(&mut inner.now.entries).retain(|key, _| (&from[..]..&to[..]).contains(&&key[..]));
        inner.now.ranges = Arc::new(inner.now.ranges.clip(rows));
        inner.unflushed_bytes += 1;
        row_cache.finish();
        Ok(())
    }

    /// Implements [`crate::Maintenance::row_bytes`].
    pub(super) fn measure_rows(&self, rows: &RowRange) -> u64 {
        let (from, to) = key::bounds(rows);
        let entries = self.inner.lock().durable.entries.clone();
        let within = entries
            .iter()
            .filter(|(key, _)| (&from[..]..&to[..]).contains(&&key[..]));
        within.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }
}
