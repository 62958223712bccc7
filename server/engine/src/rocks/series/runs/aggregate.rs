//! Aggregates the rows of a series family by their [`RunPlan`], and leaves the rest to a walk (INV-71).
//!
//! ```text
//! the head      one pass over the records that no summary covers: each adds the cells that are new
//! the runs      each adds its summary, less its excluded rows
//! the bounds    a run whose bound could still be an extreme of the result reads its rows until that is settled
//! ```
//! A record that overwrites a summarized cell excludes its row. The time blocks that the summary of the head has runs
//! for are read from those, and all others from the runs of their sealed blocks.

use super::cursor::RunCursor;
use super::late::LateRecords;
use super::plan::{Method, Part, Period, RunPlan};
use super::run::{Run, block_times};
use super::source::{OpenRuns, RunSource, SealedRuns};
use crate::api::{CancelCheck, EngineError};
use crate::key;
use crate::read::iterator::EntryIterator;
use crate::read::plan::Plan;
use crate::read::walk::Source;
use crate::rocks::db::Database;
use crate::rocks::series::head::{Head, first_key, take_record};
use crate::rocks::series::head_summary::covered::Covered;
use crate::rocks::series::head_summary::state::HeadSummary;
use crate::rocks::series::row_families::RocksRowFamilies;
use crate::rocks::series::store::SeriesReader;
use crate::rocks::view::ReadView;
use crate::series::additions::Change;
use crate::series::aggregate::{BlockAggregator, BlockError, Target};
use crate::series::parts::Parts;
use crate::series::record_key::{RecordKey, row_family_len};
use crate::series::row_family::TimeWindow;
use crate::series::run_summary::{Cells, Fit, Groups, Level, Steps, SummaryBuilder};
use std::sync::Arc;
use tidemark_base::aggregate::Aggregates;
use tidemark_base::{RowRange, TableSchema, TimestampRange};
use tidemark_runtime::{CoverageMark, mark};

/// A run that settles its bounds looks at the result after this many rows.
const SETTLING_ROWS: usize = 16;

/// The rows and times that an aggregate must still walk.
type Walks = Vec<(RowRange, TimestampRange)>;

/// What is aggregated: the only family of `plan`, within `rows` and `window`.
#[derive(Clone, Copy)]
pub(in crate::rocks) struct RunScope<'s> {
    pub(in crate::rocks) schema: &'s TableSchema,
    pub(in crate::rocks) plan: &'s Plan,
    pub(in crate::rocks) rows: &'s RowRange,
    pub(in crate::rocks) window: TimeWindow,
}

impl RunScope<'_> {
    fn within(mut self, times: TimestampRange) -> Self {
        self.window.timestamps = times;
        self
    }
}

/// The summaries of one snapshot.
pub(in crate::rocks) struct Summaries<'a> {
    sealed: RunCursor<'a>,
    head: Option<HeadReader<'a>>,
}

/// The summary of the head, and cursors over the writes on both sides of its position.
struct HeadReader<'a> {
    summary: Arc<HeadSummary>,
    covered: Covered<'a>,
    recent: Vec<Head<'a>>,
}

impl<'a> SeriesReader<'a, '_> {
    pub(in crate::rocks) fn summaries(&self, view: &ReadView<'_>) -> Summaries<'a> {
        let head = self.version.summary.clone().map(|summary| HeadReader {
            covered: self.covered(&summary, view),
            recent: self.memory_cursors(view, summary.position..self.version.end()),
            summary,
        });
        let sealed = self.run_cursor();
        Summaries { sealed, head }
    }
}

impl<'a> Summaries<'a> {
    /// Adds what it can to `out`, and returns the rest.
    pub(in crate::rocks) fn aggregate(
        &mut self,
        source: &mut Source<'a, impl EntryIterator, RocksRowFamilies<'a>>,
        scope: RunScope<'_>,
        out: &mut Aggregates,
    ) -> Result<Walks, EngineError> {
        let mut walks = Vec::new();
        let mut rest = Some(scope.window.timestamps);
        if let Some(head) = &mut self.head
            && let Some(open) = head.summary.families.get(&scope.window.family)
        {
            let length = scope.window.length;
            for (start, runs) in &open.runs {
                let times = scope.window.of_block(*start);
                let (Some(whole), Some(unread)) = (Steps::head(length).whole_within(times, out.spec()), rest) else {
                    continue;
                };
                if let Some(earlier) = before(unread, times) {
                    walks.extend(self.sealed.aggregate(source, scope.within(earlier), out)?);
                }
                rest = after(unread, times);
                for piece in [before(times, whole), Some(whole), after(times, whole)]
                    .into_iter()
                    .flatten()
                {
                    let scope = scope.within(piece);
                    let mut plan = RunPlan::open(runs, scope.window, piece == whole, scope.rows);
                    exclude_exceptions(&mut plan, source, scope)?;
                    let db = &*self.sealed.store.db;
                    let mut runs = OpenRuns {
                        db,
                        runs,
                        covered: &mut head.covered,
                        block_micros: length,
                    };
                    Pass::new(db, &mut runs, source.should_continue, scope, out).run(&mut plan, &mut head.recent)?;
                    walks.extend(plan.walks());
                }
            }
        }
        if let Some(later) = rest {
            walks.extend(self.sealed.aggregate(source, scope.within(later), out)?);
        }
        Ok(walks)
    }
}

/// The part of `all` that precedes `inner`.
fn before(all: TimestampRange, inner: TimestampRange) -> Option<TimestampRange> {
    (all.from < inner.from).then(|| TimestampRange {
        from: all.from,
        to: inner.from - 1,
    })
}

/// The part of `all` that follows `inner`.
fn after(all: TimestampRange, inner: TimestampRange) -> Option<TimestampRange> {
    (inner.to < all.to).then(|| TimestampRange {
        from: inner.to + 1,
        to: all.to,
    })
}

fn exclude_exceptions(
    plan: &mut RunPlan,
    source: &mut Source<'_, impl EntryIterator, RocksRowFamilies<'_>>,
    scope: RunScope<'_>,
) -> Result<(), EngineError> {
    let cells = &mut source.cells.0;
    let family = scope.window.family;
    plan.walk_exceptions(cells, &source.ranges, scope.rows, family, source.should_continue)
}

impl<'a> RunCursor<'a> {
    fn aggregate(
        &mut self,
        source: &mut Source<'a, impl EntryIterator, RocksRowFamilies<'a>>,
        scope: RunScope<'_>,
        out: &mut Aggregates,
    ) -> Result<Walks, EngineError> {
        let mut plan = RunPlan::sealed(self, scope.window, out.spec(), scope.rows)?;
        exclude_exceptions(&mut plan, source, scope)?;
        let mut heads = std::mem::take(&mut source.row_families.heads);
        let db = &*self.store.db;
        let mut runs = SealedRuns {
            runs: self,
            row_families: &mut source.row_families,
            block_micros: scope.window.length,
            late: LateRecords::default(),
        };
        let added = Pass::new(db, &mut runs, source.should_continue, scope, out).run(&mut plan, &mut heads);
        source.row_families.heads = heads;
        added.map(|()| plan.walks())
    }
}

/// The execution of one plan.
struct Pass<'p> {
    db: &'p Database,
    runs: &'p mut dyn RunSource,
    should_continue: CancelCheck<'p>,
    scope: RunScope<'p>,
    out: &'p mut Aggregates,
    blocks: BlockAggregator,
}

/// The groups of a run that have bounds.
struct Unsettled<'r> {
    part: &'r Part,
    run: &'r Run,
    groups: Groups,
}

impl<'p> Pass<'p> {
    fn new(
        db: &'p Database,
        runs: &'p mut dyn RunSource,
        should_continue: CancelCheck<'p>,
        scope: RunScope<'p>,
        out: &'p mut Aggregates,
    ) -> Pass<'p> {
        Pass {
            db,
            runs,
            should_continue,
            scope,
            out,
            blocks: BlockAggregator::default(),
        }
    }

    /// `heads` has the records that the summaries of the plan do not cover.
    fn run(mut self, plan: &mut RunPlan, heads: &mut [Head<'_>]) -> Result<(), EngineError> {
        self.add_head(heads, plan)?;
        plan.periods.iter().try_for_each(|period| self.add_period(period))
    }

    fn cells(&self, times: TimestampRange) -> Cells<'p> {
        let plan = self.scope.plan;
        let family = &plan.families[0];
        Cells { family, plan, times }
    }

    /// Adds the records of the head that no walk will.
    fn add_head(&mut self, heads: &mut [Head<'_>], plan: &mut RunPlan) -> Result<(), EngineError> {
        let periods = plan.periods.iter().filter(|period| !period.is_walked());
        let periods = Vec::from_iter(periods.map(|period| period.times));
        let is_needed = |head: &Head<'_>| periods.iter().any(|period| head.may_hold(*period));
        heads.sort_by_cached_key(|head| !is_needed(head));
        let needed = heads.partition_point(is_needed);
        let heads = &mut heads[..needed];
        let (lower, upper) = key::bounds(self.scope.rows);
        heads.iter_mut().try_for_each(|head| head.seek(&lower))?;
        let mut key = Vec::new();
        let mut row = Vec::new();
        let mut parts = Parts::default();
        while first_key(heads, &mut key) && key < upper {
            check(self.should_continue)?;
            let parsed = row_family_len(&key).and_then(|length| Ok((length, RecordKey::parse(&key)?)));
            let (length, record) = parsed.map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            let block = block_times(record.start, self.scope.window.length);
            let at = plan.period_from(block.from);
            let is_wanted = record.family == self.scope.window.family;
            let period = plan.periods.get_mut(at);
            let Some(period) = period.filter(|period| is_wanted && period.times.from <= block.to) else {
                take_record(heads, &key, None)?;
                continue;
            };
            key::unescape(&key[..length - size_of::<u32>()], &mut row);
            let at = period.part_of(&row);
            let Some(part) = period.parts.get_mut(at).filter(|part| part.keeps(&row)) else {
                take_record(heads, &key, None)?;
                continue;
            };
            take_record(heads, &key, Some(&mut parts))?;
            let change = match &part.method {
                Method::Summary(run, _) | Method::Blocks(run) => {
                    self.runs.reduce(run, &row, &key[..length], &mut parts)?
                }
                Method::Head => Change::Adds,
                Method::DeletedHead | Method::Walk => {
                    part.method = Method::Walk;
                    continue;
                }
            };
            if change == Change::Overwrites {
                // A period with runs is one time block, so no other record of the row has been added to it.
                part.exclude(&RowRange::row(&row), &mut plan.excluded);
                continue;
            }
            let cells = self.cells(period.times.intersect(block));
            add_parts(&mut self.blocks, self.out, &row, cells, &parts).map_err(|e| block_error(self.db, &row, e))?;
        }
        Ok(())
    }

    /// Adds the runs of a period.
    fn add_period(&mut self, period: &Period) -> Result<(), EngineError> {
        let cells = self.cells(period.times);
        let mut unsettled = Vec::new();
        for part in &period.parts {
            check(self.should_continue)?;
            let (run, groups) = match &part.method {
                Method::Head | Method::DeletedHead | Method::Walk => continue,
                Method::Blocks(run) => (run, None),
                Method::Summary(run, level) => (run, self.kept_groups(part, run, *level, cells)?),
            };
            let Some(groups) = groups else {
                self.add_blocks(part, run, cells)?;
                continue;
            };
            mark(CoverageMark::SummaryRead);
            let groups = groups.add_to(self.out, run.family);
            if !groups.is_empty() {
                unsettled.push(Unsettled { part, run, groups });
            }
        }
        // Only now, because the other runs nearly always reach the bounds.
        unsettled.into_iter().try_for_each(|run| self.settle(run, cells))
    }

    /// The summary of a run without the excluded rows; `None` if the aggregate cannot use it.
    fn kept_groups(
        &mut self,
        part: &Part,
        run: &Run,
        level: Level,
        cells: Cells<'_>,
    ) -> Result<Option<Groups>, EngineError> {
        let db = self.db;
        let failed = |e| block_error(db, &run.rows.start, e);
        let summary = self.runs.summary(run, level)?;
        let summary = summary.ok_or_else(|| db.corruption(format!("the summary of {run:?} is missing")))?;
        let groups = Groups::unpack_selected(summary, cells).map_err(|e| failed(e.into()))?;
        match groups.fit(cells, self.out.spec().form).map_err(failed)? {
            Fit::Usable if part.excluded.is_empty() => return Ok(Some(groups)),
            Fit::Usable => {}
            Fit::OtherForm => return Ok(None),
            Fit::Outdated => {
                self.runs.report_outdated(run);
                return Ok(None);
            }
        }
        let mut removed = SummaryBuilder::new(self.scope.schema, self.runs.steps()).unbounded();
        for rows in &part.excluded {
            self.runs.for_each_row(run, rows, cells.times, &mut |row, parts| {
                check(self.should_continue)?;
                let added = removed.add(parts, cells, &mut self.blocks);
                added.map(|()| true).map_err(|e| block_error(db, row, e))
            })?;
        }
        let removed = removed.finish(cells.family);
        Ok(removed.and_then(|removed| groups.replace(removed.at_level(level, run.start), Groups::default())))
    }

    /// Adds the extremes of a run's rows, until the aggregate has reached the run's bounds or the rows have ended.
    /// Values that tie with a bound are found after a few rows.
    fn settle(&mut self, unsettled: Unsettled<'_>, cells: Cells<'_>) -> Result<(), EngineError> {
        let Unsettled { part, run, mut groups } = unsettled;
        groups.retain_unreached(self.out, run.family);
        let db = self.db;
        let schema = self.scope.schema;
        let steps = self.runs.steps();
        let new_builder = || SummaryBuilder::new(schema, steps).unbounded();
        let add_extremes = |builder: SummaryBuilder, out: &mut Aggregates| {
            let malformed = || db.corruption(format!("a malformed point in {run:?}"));
            let read = builder.finish(cells.family).ok_or_else(malformed);
            read.map(|read| read.add_extremes_to(out, run.family))
        };
        for rows in part.kept() {
            if groups.is_empty() {
                break;
            }
            let mut builder = new_builder();
            let mut count = 0;
            self.runs.for_each_row(run, &rows, cells.times, &mut |row, parts| {
                check(self.should_continue)?;
                let added = builder.add(parts, cells, &mut self.blocks);
                added.map_err(|e| block_error(self.db, row, e))?;
                count += 1;
                if count % SETTLING_ROWS == 0 {
                    add_extremes(std::mem::replace(&mut builder, new_builder()), self.out)?;
                    groups.retain_unreached(self.out, run.family);
                }
                Ok(!groups.is_empty())
            })?;
            add_extremes(builder, self.out)?;
            groups.retain_unreached(self.out, run.family);
        }
        Ok(())
    }

    fn add_blocks(&mut self, part: &Part, run: &Run, cells: Cells<'_>) -> Result<(), EngineError> {
        for rows in part.kept() {
            self.runs.for_each_row(run, &rows, cells.times, &mut |row, parts| {
                check(self.should_continue)?;
                let added = add_parts(&mut self.blocks, self.out, row, cells, parts);
                added.map(|()| true).map_err(|e| block_error(self.db, row, e))
            })?;
        }
        Ok(())
    }
}

fn check(should_continue: CancelCheck<'_>) -> Result<(), EngineError> {
    if should_continue() {
        Ok(())
    } else {
        Err(EngineError::Cancelled)
    }
}

fn add_parts(
    blocks: &mut BlockAggregator,
    out: &mut Aggregates,
    row: &[u8],
    cells: Cells<'_>,
    parts: &Parts,
) -> Result<(), BlockError> {
    let mut target = Target {
        row,
        family: cells.family,
        timestamps: cells.times,
        plan: cells.plan,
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
