//! [`RunSource`]: the summaries of runs, and the cells that they stand for.

use super::cursor::{RunCursor, for_each_sealed};
use super::late::{LateRecords, SummarizedBlock};
use super::run::Run;
use crate::api::EngineError;
use crate::key;
use crate::rocks::db::Database;
use crate::rocks::series::blocks::Place;
use crate::rocks::series::head_summary::covered::{Covered, RowBlock};
use crate::rocks::series::head_summary::state::HeadRun;
use crate::rocks::series::row_families::RocksRowFamilies;
use crate::series::additions::Change;
use crate::series::parts::Parts;
use crate::series::record_key::{family_of, partition_micros, partition_start, row_family_len};
use crate::series::run_summary::{Level, Steps};
use tidemark_base::{RowRange, TimestampRange};

/// Takes a row and its parts. Returns false to stop.
pub(super) type RowVisitor<'v> = &'v mut dyn FnMut(&[u8], &Parts) -> Result<bool, EngineError>;

/// The runs of one family in one snapshot.
pub(super) trait RunSource {
    fn steps(&self) -> Steps;
    /// The packed groups of a run; `None` if they are missing.
    fn summary(&mut self, run: &Run, level: Level) -> Result<Option<&[u8]>, EngineError>;
    /// Visits some rows of a run. Their parts include all cells within `times` that the summary stands for.
    fn for_each_row(
        &mut self,
        run: &Run,
        rows: &RowRange,
        times: TimestampRange,
        each: RowVisitor<'_>,
    ) -> Result<(), EngineError>;
    /// Reduces a record that the summary does not cover to the cells that it adds.
    fn reduce(&mut self, run: &Run, row: &[u8], row_family: &[u8], parts: &mut Parts) -> Result<Change, EngineError>;
    /// Notes that the type of a column has changed since the run was summarized.
    fn report_outdated(&self, run: &Run);
}

/// The stored runs, which stand for sealed blocks.
pub(super) struct SealedRuns<'s, 'a> {
    pub(super) runs: &'s mut RunCursor<'a>,
    pub(super) row_families: &'s mut RocksRowFamilies<'a>,
    pub(super) block_micros: i64,
    pub(super) late: LateRecords,
}

impl RunSource for SealedRuns<'_, '_> {
    fn steps(&self) -> Steps {
        Steps::sealed(self.block_micros)
    }

    fn summary(&mut self, run: &Run, level: Level) -> Result<Option<&[u8]>, EngineError> {
        self.runs.get(run, level as u8)
    }

    fn for_each_row(
        &mut self,
        run: &Run,
        rows: &RowRange,
        _times: TimestampRange,
        each: RowVisitor<'_>,
    ) -> Result<(), EngineError> {
        let partition = partition_start(run.start, partition_micros(self.block_micros));
        let blocks = self.row_families.blocks_of(run.family, partition);
        let some = Run {
            rows: rows.clone(),
            ..run.clone()
        };
        for_each_sealed(&self.runs.store.db, blocks, &some, self.block_micros, each)
    }

    fn reduce(&mut self, run: &Run, row: &[u8], row_family: &[u8], parts: &mut Parts) -> Result<Change, EngineError> {
        let place = Place::of_sealed(row_family, run.start, partition_micros(self.block_micros));
        let blocks = self.row_families.blocks_of(run.family, place.partition());
        let target = SummarizedBlock {
            run,
            row,
            place: &place,
            block_micros: self.block_micros,
        };
        self.late.reduce(&target, parts, self.runs, blocks)
    }

    fn report_outdated(&self, run: &Run) {
        self.runs.store.report_outdated(run);
    }
}

/// The runs of one time block in the summary of the head, which stand for its covered writes.
pub(super) struct OpenRuns<'s, 'a> {
    pub(super) db: &'a Database,
    pub(super) runs: &'s [HeadRun],
    pub(super) covered: &'s mut Covered<'a>,
    pub(super) block_micros: i64,
}

impl RunSource for OpenRuns<'_, '_> {
    fn steps(&self) -> Steps {
        Steps::head(self.block_micros)
    }

    fn summary(&mut self, run: &Run, _level: Level) -> Result<Option<&[u8]>, EngineError> {
        let at = self.runs.partition_point(|known| known.rows.start < run.rows.start);
        Ok(self.runs.get(at).and_then(|known| known.summary.as_deref()))
    }

    fn for_each_row(
        &mut self,
        run: &Run,
        rows: &RowRange,
        times: TimestampRange,
        each: RowVisitor<'_>,
    ) -> Result<(), EngineError> {
        let (mut next, upper) = key::bounds(rows);
        let mut row = Vec::new();
        let mut parts = Parts::default();
        self.covered.newest.seek(&next)?;
        while let Some(key) = self.covered.newest.key().filter(|key| **key < upper[..]) {
            let length = row_family_len(key).map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            key[..length].clone_into(&mut next);
            if family_of(&next) == run.family {
                let block = RowBlock {
                    row_family: &next,
                    start: run.start,
                };
                self.covered.read(block, times, &mut parts)?;
                key::unescape(&next[..length - size_of::<u32>()], &mut row);
                if !each(&row, &parts)? {
                    break;
                }
            }
            next.push(u8::MAX);
            self.covered.newest.seek(&next)?;
        }
        Ok(())
    }

    fn reduce(&mut self, run: &Run, _row: &[u8], row_family: &[u8], parts: &mut Parts) -> Result<Change, EngineError> {
        let start = run.start;
        self.covered.reduce(RowBlock { row_family, start }, parts)
    }

    /// Aggregates read the cells of the changed column until the time block ends.
    fn report_outdated(&self, _run: &Run) {}
}
