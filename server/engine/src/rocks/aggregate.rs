//! Opens walks on RocksDB, and computes aggregates directly from the columns of the time blocks that they visit.
//!
//! An aggregate that does not tell rows apart first takes what it can from the summaries of runs of rows.
//! The conformance suite checks that the results are those of a scan (INV-71).

use super::iterator::CellIterator;
use super::read::{Versions, listed_times, needed_times, windows};
use super::series::SeriesReader;
use super::series::{RocksRowFamilies, RunScope, Summaries};
use super::tablet::RocksEngine;
use super::view::{ReadMode, ReadView};
use crate::api::{CancelCheck, CellCursor, EngineError};
use crate::key;
use crate::read::digest::aggregate_cursor;
use crate::read::plan::Plan;
use crate::read::walk::{Needs, Next, Source, TimeBlock, Visitor, Walk, is_one_row, is_series};
use crate::series::aggregate::{BlockAggregator, BlockError, Target};
use crate::series::row_family::TimeWindow;
use std::borrow::Cow;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::read::ReadSpec;
use tidemark_base::{CommitTs, FamilyId, Hlc, RowRange, TimestampRange};

/// The most rows that an in-memory aggregation may name.
const MEMORY_ROWS_MAX: usize = 16;
/// The most stored bytes that it may visit. Raw points take many, and little time.
const MEMORY_BYTES_MAX: usize = 1 << 20;
/// An in-memory aggregation gives up once it has decoded `MEMORY_CELLS_MAX` cells, or at a row with
/// `MEMORY_RECORDS_MAX` tombstones.
const MEMORY_CELLS_MAX: usize = 32 << 10;
const MEMORY_RECORDS_MAX: usize = 64;

/// A read of more ranges than this selects few rows in each, so it does not look for summaries.
const SUMMARIZED_RANGES_MAX: usize = 16;

/// True if the read decides about each cell independently of the others.
fn supports_pushdown(spec: &ReadSpec) -> bool {
    let filter = &spec.filter;
    let counts = filter.latest.is_some() || filter.cells_per_row.is_some() || spec.rows_limit.is_some();
    !counts && !filter.strip_values && filter.as_of.is_none()
}

fn names_few_rows(spec: &ReadSpec) -> bool {
    (1..=MEMORY_ROWS_MAX).contains(&spec.ranges.len()) && spec.ranges.iter().all(is_one_row)
}

/// Dashboards repeat queries of a few rows or a window of time. A full pass would evict their data.
fn read_mode(spec: &ReadSpec, in_memory: bool) -> ReadMode {
    let is_narrow = names_few_rows(spec) || spec.filter.timestamps.from > i64::MIN;
    if in_memory {
        ReadMode::MemoryOnly
    } else if is_narrow {
        ReadMode::Normal
    } else {
        ReadMode::Bulk
    }
}

fn not_in_memory() -> EngineError {
    EngineError::NotInMemory("the aggregation is not a small read of series data".to_owned())
}

type RocksSource<'a> = Source<'a, CellIterator<'a>, RocksRowFamilies<'a>>;

/// What a walk reads.
pub(super) struct WalkScope<'r> {
    /// The row ranges to read, sorted. An empty list selects all rows.
    pub(super) rows: &'r [RowRange],
    pub(super) timestamps: TimestampRange,
    pub(super) mode: ReadMode,
    /// Whether it reads families with the cells layout.
    pub(super) reads_cells: bool,
    pub(super) cut: CommitTs,
    pub(super) now_micros: i64,
}

impl RocksEngine {
    /// Takes the snapshot for a walk.
    pub(super) fn walk_source<'a>(
        &'a self,
        scope: &WalkScope<'_>,
        should_continue: CancelCheck<'a>,
    ) -> RocksSource<'a> {
        self.walk_source_with(scope, should_continue, |_, _| ()).0
    }

    /// Opens the source of a walk, and calls `open` to create a further cursor of the same snapshot.
    fn walk_source_with<'a, T>(
        &'a self,
        scope: &WalkScope<'_>,
        should_continue: CancelCheck<'a>,
        open: impl FnOnce(&SeriesReader<'a, '_>, &ReadView<'_>) -> T,
    ) -> (RocksSource<'a>, T) {
        let lower = scope.rows.first().map(|range| key::row_prefix(&range.start));
        let upper = scope.rows.last().and_then(|range| range.end.as_deref());
        let upper = upper.map(key::row_prefix);
        let view = ReadView {
            mode: scope.mode,
            lower: lower.as_deref(),
            upper: upper.as_deref(),
        };
        let schema = self.db.schema.load_full();
        let snapshot_guard = self.db.ranges.read();
        let needed = needed_times(&windows(schema.as_deref(), &snapshot_guard, scope.timestamps));
        let cells = || self.cell_iterator(&view);
        let series = self.series.reader(&snapshot_guard);
        let mut row_families = series.row_families(&view, needed);
        let mut tombstones = cells();
        row_families.skip_rows_outside(listed_times(needed, scope.timestamps, &mut tombstones));
        let source = Source {
            cells: (tombstones, scope.reads_cells.then(cells)),
            row_families,
            ranges: snapshot_guard.clone(),
            schema,
            cut: scope.cut,
            now_micros: scope.now_micros,
            tombstone_memory: Some(&self.db.shared.result_memory),
            records_max: match scope.mode {
                ReadMode::MemoryOnly => MEMORY_RECORDS_MAX,
                ReadMode::Normal | ReadMode::Bulk => usize::MAX,
            },
            should_continue,
        };
        (source, open(&series, &view))
    }

    /// Implements `Engine::aggregate` and `Engine::aggregate_in_memory`.
    pub(super) fn aggregate_read(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        in_memory: bool,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        debug_assert!(spec.is_normalized(), "the ranges overlap or do not ascend");
        let reads_attributes = !spec.filter.selector.selects_all() || out.by_attribute().is_some();
        if in_memory && (reads_attributes || !names_few_rows(spec) || self.db.ranges.is_locked_exclusive()) {
            return Err(not_in_memory());
        }
        let plan = Plan::new(&spec.filter, self.db.schema.load().as_deref())?;
        if !plan.families.iter().any(is_series) || !supports_pushdown(spec) {
            return if in_memory {
                Err(not_in_memory())
            } else {
                let mut cells = self.bulk_scanner(spec, Versions::wanted_by(spec), now_micros, should_continue)?;
                aggregate_cursor(&mut cells, out)
            };
        }
        let scope = WalkScope {
            rows: &spec.ranges,
            timestamps: spec.filter.timestamps,
            mode: read_mode(spec, in_memory),
            reads_cells: !plan.families.iter().all(is_series),
            cut: CommitTs::MAX,
            now_micros,
        };
        let mut aggregation = Aggregation {
            out,
            in_memory,
            timestamps: TimestampRange::ALL,
            visited_bytes: 0,
            blocks: BlockAggregator::default(),
        };
        let has_many_rows = spec.ranges.len() <= SUMMARIZED_RANGES_MAX && !names_few_rows(spec);
        if has_many_rows && plan.ignores_rows_and_values() && aggregation.out.across_rows().is_some() {
            let (source, runs) = self.walk_source_with(&scope, should_continue, |series, view| series.summaries(view));
            return aggregation.run_by_family(spec, source, runs);
        }
        let source = self.walk_source(&scope, should_continue);
        let mut walk = Walk::new(source, Cow::Borrowed(spec), plan, None)?;
        walk.run(&mut aggregation).map(drop)
    }
}

/// The state of one aggregation.
struct Aggregation<'a> {
    out: &'a mut dyn Accumulator,
    in_memory: bool,
    /// What the current walk reads.
    timestamps: TimestampRange,
    visited_bytes: usize,
    blocks: BlockAggregator,
}

impl Aggregation<'_> {
    /// Reads each series family from its summaries and walks what they leave. Then walks the other families.
    fn run_by_family<'a>(
        &mut self,
        spec: &ReadSpec,
        mut source: RocksSource<'a>,
        mut runs: Summaries<'a>,
    ) -> Result<(), EngineError> {
        let schema = source.schema.clone();
        let with_families = |families: Vec<FamilyId>| {
            let mut spec = spec.clone();
            spec.filter.families = Some(families);
            Plan::new(&spec.filter, schema.as_deref()).map(|plan| (Cow::Owned(spec), plan))
        };
        let all_rows = [RowRange::all()];
        let ranges = if spec.ranges.is_empty() {
            &all_rows[..]
        } else {
            &spec.ranges
        };
        let cell_records = source.cells.1.take();
        let mut others = Vec::new();
        for family in Plan::new(&spec.filter, schema.as_deref())?.families {
            // A version limit makes a cell depend on the newer ones of its row.
            let (Some(length), false) = (family.layout.block_micros(), source.ranges.is_limited(family.id)) else {
                others.push(family.id);
                continue;
            };
            let window = TimeWindow::live(&family, length, spec.filter.timestamps, source.now_micros);
            let (spec, plan) = with_families(vec![family.id])?;
            let mut rest = Vec::new();
            if let (Some(out), Some(schema)) = (self.out.across_rows(), &schema) {
                for rows in ranges {
                    let plan = &plan;
                    let scope = RunScope {
                        schema,
                        plan,
                        rows,
                        window,
                    };
                    rest.extend(runs.aggregate(&mut source, scope, out)?);
                }
            }
            let mut walk = Walk::new(source, spec, plan, None)?;
            for (rows, timestamps) in rest {
                self.timestamps = timestamps;
                walk.visit(&rows, self)?;
            }
            source = walk.source;
        }
        if others.is_empty() {
            return Ok(());
        }
        source.cells.1 = cell_records;
        self.timestamps = TimestampRange::ALL;
        let (spec, plan) = with_families(others)?;
        Walk::new(source, spec, plan, None)?.run(self).map(drop)
    }
}

impl Visitor for Aggregation<'_> {
    fn row(&mut self, row: &[u8]) -> Result<Option<Needs>, EngineError> {
        let least_hlc = Hlc::MIN;
        let timestamps = self.out.needs(row).map(|needed| needed.intersect(self.timestamps));
        Ok(timestamps.map(|timestamps| Needs { timestamps, least_hlc }))
    }

    fn time_block(&mut self, block: &TimeBlock<'_>) -> Result<Next, BlockError> {
        self.visited_bytes += block.parts.bytes();
        let is_large = self.visited_bytes > MEMORY_BYTES_MAX || self.blocks.decoded_cells() > MEMORY_CELLS_MAX;
        if self.in_memory && is_large {
            return Err(BlockError::Other(not_in_memory()));
        }
        let mut target = Target {
            row: block.row,
            family: block.family,
            timestamps: block.timestamps,
            plan: block.plan,
            out: self.out,
        };
        self.blocks.add(block.parts.iter(), &mut target)?;
        self.out.end_times();
        Ok(Next::Continue)
    }

    fn cells(&mut self, cursor: &mut dyn CellCursor, _window: Option<TimeWindow>) -> Result<bool, EngineError> {
        if self.in_memory {
            return Err(not_in_memory());
        }
        aggregate_cursor(cursor, self.out)?;
        self.out.end_times();
        Ok(true)
    }
}
