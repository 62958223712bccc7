//! The in-memory engine's part in a copy between tablets: exporting and settling.

use super::{MapIterator, MemoryEngine};
use crate::api::{CancelCheck, EngineError, GcSafePoint};
use crate::chunk::export::{ExportSpec, Exported, Snapshot, export};
use crate::gc::policy::Pass;
use crate::series::cursor::NoGroups;
use std::ops::Bound;
use tidemark_base::CommitTs;

impl MemoryEngine {
    /// Implements [`crate::Engine::export`].
    pub(super) fn export_chunk(
        &self,
        spec: &ExportSpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<Exported, EngineError> {
        let (content, schema) = {
            let inner = self.inner.lock();
            (inner.now.clone(), inner.schema.clone())
        };
        let snapshot = Snapshot {
            cells: MapIterator::new(&content.entries),
            groups: NoGroups,
            ranges: &content.ranges,
            schema: schema.as_deref(),
        };
        export(snapshot, spec, cursor, should_continue, |from, to| {
            let entries = content
                .entries
                .range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
            entries.map(|(key, value)| (key.len() + value.len()) as u64).sum()
        })
    }

    /// Implements [`crate::Engine::settle`].
    pub(super) fn run_settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError> {
        let mut inner = self.inner.lock();
        if inner.settled < Some(id) {
            inner.check()?;
            inner.sweep(GcSafePoint::without_expiry(horizon), Pass::Sweep)?;
            inner.flush()?;
            inner.settled = Some(id);
        }
        Ok(())
    }
}
