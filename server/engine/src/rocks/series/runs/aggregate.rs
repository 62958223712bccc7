//! Aggregates the rows of a series family by their [`RunPlan`], and leaves the rest to a walk (INV-71).
//!
//! ```text
//! the head      one pass over its records: each adds the cells that its sealed time block lacks
//! the runs      each adds its summary
//! ```
//! A record that overwrites a sealed cell divides its run. The rows before it have had their records added, and add
//! their sealed blocks. The others are walked.

use super::cursor::{RunCursor, for_each_sealed};
use super::late::LateRecords;
use super::plan::{Method, Part, RunPlan};
use super::run::{Run, block_times};
use crate::api::EngineError;
use crate::key;
use crate::read::iterator::EntryIterator;
use crate::read::plan::Plan;
use crate::read::walk::Source;
use crate::rocks::db::Database;
use crate::rocks::series::blocks::Place;
use crate::rocks::series::head::{Head, first_key, take_record};
use crate::rocks::series::row_families::RocksRowFamilies;
use crate::series::additions::Change;
use crate::series::aggregate::{BlockAggregator, BlockError, Target};
use crate::series::parts::Parts;
use crate::series::record_key::{RecordKey, partition_micros, partition_start, row_family_len};
use crate::series::row_family::TimeWindow;
use crate::series::run_summary::{self, Use};
use bytes::Bytes;
use tidemark_base::aggregate::Aggregates;
use tidemark_base::{FamilySettings, RowRange, TimestampRange};
use tidemark_runtime::{CoverageMark, mark};

/// The aggregation of one family and range of rows.
struct Pass<'p, 'a> {
    db: &'a Database,
    runs: &'p mut RunCursor<'a>,
    row_families: &'p mut RocksRowFamilies<'a>,
    should_continue: &'p dyn Fn() -> bool,
    family: &'p FamilySettings,
    block_micros: i64,
    plan: &'p Plan,
    out: &'p mut Aggregates,
    blocks: BlockAggregator,
}

impl<'a> RunCursor<'a> {
    /// Adds what it can of the only family of `plan`, within `rows` and `window`. Returns the rest.
    pub(in crate::rocks) fn aggregate(
        &mut self,
        source: &mut Source<'a, impl EntryIterator, RocksRowFamilies<'a>>,
        (plan, rows, window): (&Plan, &RowRange, TimeWindow),
        out: &mut Aggregates,
    ) -> Result<Vec<(RowRange, TimestampRange)>, EngineError> {
        let mut run_plan = RunPlan::new(self, (window, out.spec()), rows)?;
        let records = (&mut source.cells.0, &*source.ranges);
        run_plan.walk_exceptions(records, (rows, window.family), source.should_continue)?;
        let mut heads = std::mem::take(&mut source.row_families.heads);
        let mut pass = Pass {
            db: &self.store.db,
            runs: self,
            row_families: &mut source.row_families,
            should_continue: source.should_continue,
            family: &plan.families[0],
            block_micros: window.length,
            plan,
            out,
            blocks: BlockAggregator::default(),
        };
        let added = pass.add_head(&mut heads, &mut run_plan, rows);
        pass.row_families.heads = heads;
        added?;
        for period in &run_plan.periods {
            (period.parts.iter()).try_for_each(|part| pass.add_sealed(part, period.times))?;
        }
        Ok(run_plan.walks())
    }
}

impl Pass<'_, '_> {
    fn check_cancelled(&self) -> Result<(), EngineError> {
        if (self.should_continue)() {
            Ok(())
        } else {
            Err(EngineError::Cancelled)
        }
    }

    /// Adds the records of the head that no walk will.
    fn add_head(&mut self, heads: &mut [Head<'_>], plan: &mut RunPlan, rows: &RowRange) -> Result<(), EngineError> {
        let is_unwalked = |part: &Part| !matches!(part.method, Method::Walk);
        let periods = plan
            .periods
            .iter()
            .filter(|period| period.parts.iter().any(is_unwalked));
        let periods = Vec::from_iter(periods.map(|period| period.times));
        let is_needed = |head: &Head<'_>| match head {
            Head::Disk(_, times) => periods.iter().any(|period| times.overlaps(*period)),
            Head::Memory(_) => !periods.is_empty(),
        };
        heads.sort_by_cached_key(|head| !is_needed(head));
        let needed = heads.partition_point(is_needed);
        let heads = &mut heads[..needed];
        let (lower, upper) = key::bounds(rows);
        heads.iter_mut().try_for_each(|head| head.seek(&lower))?;
        let (mut key, mut row, mut parts) = (Vec::new(), Vec::new(), Parts::default());
        let mut late = LateRecords::default();
        while first_key(heads, &mut key) && key < upper {
            self.check_cancelled()?;
            let parsed = row_family_len(&key).and_then(|length| Ok((length, RecordKey::parse(&key)?)));
            let (length, record) = parsed.map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            let block = block_times(record.start, self.block_micros);
            let at = plan.period_from(block.from);
            let period = plan.periods.get_mut(at);
            let Some(period) = period.filter(|period| record.family == self.family.id && period.times.from <= block.to)
            else {
                take_record(heads, &mut key, None)?;
                continue;
            };
            key::unescape(&key[..length - size_of::<u32>()], &mut row);
            let at = period.part_of(&row);
            let Some(part) = period.parts.get_mut(at).filter(|part| is_unwalked(part)) else {
                take_record(heads, &mut key, None)?;
                continue;
            };
            if matches!(part.method, Method::DeletedHead) {
                part.method = Method::Walk;
                continue;
            }
            take_record(heads, &mut key, Some(&mut parts))?;
            if let Method::Summary(run, _) = &part.method
                && self.compare(&mut late, (run, &row), (&key[..length], &mut parts))? == Change::Overwrites
            {
                let mut before = run.clone();
                before.rows.end = Some(Bytes::copy_from_slice(&row));
                let end = std::mem::replace(&mut part.rows.end, before.rows.end.clone());
                part.method = Method::Blocks(before);
                let start = Bytes::copy_from_slice(&row);
                let (rows, method) = (RowRange { start, end }, Method::Walk);
                period.parts.insert(at + 1, Part { rows, method });
                continue;
            }
            let times = period.times.intersect(block);
            add_parts(
                &mut self.blocks,
                self.out,
                (self.family, self.plan),
                (&row, &parts, times),
            )
            .map_err(|e| block_error(self.db, &row, e))?;
        }
        Ok(())
    }

    fn compare(
        &mut self,
        late: &mut LateRecords,
        (run, row): (&Run, &[u8]),
        (row_family, parts): (&[u8], &mut Parts),
    ) -> Result<Change, EngineError> {
        let place = Place::of_sealed(row_family, run.start, partition_micros(self.block_micros));
        let blocks = self.row_families.blocks_of(run.family, place.partition());
        late.reduce((run, row, self.block_micros), (&place, parts), (self.runs, blocks))
    }

    /// Adds the sealed cells of a part, unless it is walked.
    fn add_sealed(&mut self, part: &Part, times: TimestampRange) -> Result<(), EngineError> {
        self.check_cancelled()?;
        let db = self.db;
        let (run, level) = match &part.method {
            Method::Head | Method::DeletedHead | Method::Walk => return Ok(()),
            Method::Blocks(run) => return self.add_blocks(run, times),
            Method::Summary(run, level) => (run, level),
        };
        let summary = self.runs.get(run, *level as u8)?;
        let summary = summary.ok_or_else(|| db.corruption(format!("the summary of {run:?} is missing")))?;
        let used = run_summary::add_to(self.out, summary, (self.family, self.plan), times);
        match used.map_err(|e| block_error(db, &run.rows.start, e))? {
            Use::Added => {
                mark(CoverageMark::SummaryRead);
                return Ok(());
            }
            Use::Outdated => self.runs.store.report_outdated(run),
            Use::OtherForm => {}
        }
        self.add_blocks(run, times)
    }

    fn add_blocks(&mut self, run: &Run, times: TimestampRange) -> Result<(), EngineError> {
        let partition = partition_start(run.start, partition_micros(self.block_micros));
        let blocks = self.row_families.blocks_of(run.family, partition);
        for_each_sealed(self.db, blocks, run, self.block_micros, |row, parts| {
            if !(self.should_continue)() {
                return Err(EngineError::Cancelled);
            }
            let added = add_parts(
                &mut self.blocks,
                self.out,
                (self.family, self.plan),
                (row, parts, times),
            );
            added.map(|()| true).map_err(|e| block_error(self.db, row, e))
        })
    }
}

fn add_parts(
    blocks: &mut BlockAggregator,
    out: &mut Aggregates,
    (family, plan): (&FamilySettings, &Plan),
    (row, parts, timestamps): (&[u8], &Parts, TimestampRange),
) -> Result<(), BlockError> {
    let mut target = Target {
        row,
        family,
        timestamps,
        plan,
        out,
    };
    blocks.add(parts.iter(), &mut target)
}

fn block_error(db: &Database, row: &[u8], error: BlockError) -> EngineError {
    match error {
        BlockError::Malformed(e) => db.corruption(format!("{e}: series records of row {}", row.escape_ascii())),
        BlockError::Conflict(message) => db.corruption(message),
        BlockError::Other(error) => error,
    }
}
