//! The in-memory engine's part in a copy between tablets: reading entries and settling.

use super::{MapIterator, MemoryEngine};
use crate::api::{CancelCheck, EngineError, GcSafePoint};
use crate::entry_batch::read::{EntryPage, EntrySpec, Snapshot, read_entries};
use crate::gc::policy::Pass;
use crate::read::blocks::{BlockCursor, BlockRead};
use crate::read::walk::Source;
use crate::series::cursor::NoRowFamilies;
use std::ops::Bound;
use tidemark_base::CommitTs;

impl MemoryEngine {
    /// Implements [`crate::RowReader::read_entries`].
    pub(super) fn read_entry_page(
        &self,
        spec: &EntrySpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<EntryPage, EngineError> {
        let (content, schema) = {
            let inner = self.inner.lock();
            (inner.now.clone(), inner.schema.clone())
        };
        let snapshot = Snapshot {
            cells: MapIterator::new(&content.entries),
            row_families: NoRowFamilies,
            ranges: &content.ranges,
            schema: schema.as_deref(),
            pass: crate::entry_batch::pass::Pass::ONLY,
        };
        read_entries(snapshot, spec, cursor, should_continue, |from, to| {
            let entries = content
                .entries
                .range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
            entries.map(|(key, value)| (key.len() + value.len()) as u64).sum()
        })
    }

    /// Implements [`crate::RowReader::read_blocks`].
    pub(super) fn open_blocks<'a>(
        &self,
        read: &BlockRead,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn BlockCursor + 'a>, EngineError> {
        let inner = self.inner.lock();
        let cells = || MapIterator::new(&inner.now.entries);
        read.open(Source {
            cells: (cells(), Some(cells())),
            row_families: NoRowFamilies,
            ranges: inner.now.ranges.clone(),
            schema: inner.schema.clone(),
            cut: read.cut,
            now_micros: read.now_micros,
            tombstone_memory: None,
            records_max: usize::MAX,
            should_continue,
        })
    }

    /// Implements [`crate::Maintenance::settle`].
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
