//! Finds the rows that may have evicted or overwritten series cells, mostly without reading a block (ADR 44).

use super::aggregate::WalkScope;
use super::tablet::RocksEngine;
use super::view::ReadMode;
use crate::api::{CellCursor, EngineError};
use crate::gc::target::Target;
use crate::read::plan::Plan;
use crate::read::walk::{Needs, Next, TimeBlock, Visitor, Walk, is_series};
use crate::series::aggregate::BlockError;
use crate::series::overwrites::OverwriteDetector;
use crate::series::row_family::TimeWindow;
use bytes::Bytes;
use std::borrow::Cow;
use tidemark_base::{CommitTs, FamilyId, Hlc, ReadSpec, RowRange, TimestampRange};
use tidemark_runtime::Yielder;

impl RocksEngine {
    /// The first consecutive rows from `start` on that need a sweep, in all series families or in those with a limit.
    pub(super) fn find_garbage(&self, start: Bytes, in_all: bool) -> Result<Option<Target>, EngineError> {
        let schema = self.db.schema.load_full();
        let ranges = self.db.ranges.read().clone();
        let families = schema.iter().flat_map(|schema| &schema.families);
        let searched = families.filter(|family| is_series(family) && (in_all || ranges.is_limited(family.id)));
        let mut spec = ReadSpec {
            ranges: vec![RowRange { start, end: None }],
            ..ReadSpec::default()
        };
        spec.filter.families = Some(searched.map(|family| family.id).collect());
        let plan = Plan::new(&spec.filter, schema.as_deref())?;
        if plan.families.is_empty() {
            return Ok(None);
        }
        let scope = WalkScope {
            rows: &spec.ranges,
            timestamps: TimestampRange::ALL,
            mode: ReadMode::Bulk,
            reads_cells: false,
            cut: CommitTs::MAX,
            now_micros: i64::MIN,
        };
        let yielder = Yielder::for_background();
        let should_continue = || {
            yielder.yield_if_due();
            self.db.check_running().is_ok()
        };
        let mut source = self.walk_source(&scope, &should_continue);
        source.row_families.skip_partitions_without_repeats();
        let mut search = Search::default();
        let stopped = Walk::new(source, Cow::Borrowed(&spec), plan, None)?.run(&mut search)?;
        Ok(search.found.map(|mut target| {
            target.rows.end = stopped.map(|(row, _)| row);
            target
        }))
    }
}

/// Goes on until an unaffected row has followed an affected one. That row is swept too.
#[derive(Default)]
struct Search {
    row: Vec<u8>,
    is_affected: bool,
    found: Option<Target>,
    detector: OverwriteDetector,
}

impl Search {
    fn add(&mut self, family: FamilyId, timestamps: TimestampRange) {
        self.is_affected = true;
        let rows = || Target::new(RowRange::row(&self.row));
        self.found.get_or_insert_with(rows).add(Some(family), timestamps);
    }
}

impl Visitor for Search {
    fn row(&mut self, row: &[u8]) -> Result<Option<Needs>, EngineError> {
        let goes_on = std::mem::take(&mut self.is_affected) || self.found.is_none();
        row.clone_into(&mut self.row);
        Ok(goes_on.then_some(Needs {
            timestamps: TimestampRange::ALL,
            least_hlc: Hlc(1),
        }))
    }

    fn time_block(&mut self, block: &TimeBlock<'_>) -> Result<Next, BlockError> {
        block.parts.iter().try_for_each(|part| self.detector.add(part))?;
        if let (_, Some(repeated)) = self.detector.finish()? {
            self.add(block.family.id, repeated);
        }
        Ok(Next::Continue)
    }

    fn cells(&mut self, _cursor: &mut dyn CellCursor, window: Option<TimeWindow>) -> Result<bool, EngineError> {
        window
            .into_iter()
            .for_each(|window| self.add(window.family, window.timestamps));
        Ok(true)
    }
}
