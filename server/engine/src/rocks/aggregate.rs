//! Aggregation pushdown: computes aggregates directly from the columns of series records.
//!
//! ```text
//! for each row and family:
//!   fast path   a series family without version limits, tombstones or cell records in this row:
//!               hand each time block to `series::aggregate`, which builds no entry per cell
//!   cells       a family with the cells layout: read cell by cell, through one scanner for all rows
//!   otherwise   read cell by cell, through a new scanner over both layouts
//! ```
//! The conformance suite checks that the paths agree (INV-71). The first two share one snapshot. The last takes a new
//! one for each row.
//!
//! On the fast path a version is visible unless it has expired, and the greatest commit timestamp wins at each
//! coordinate.

use super::db::RocksEngine;
use super::iterator::CellIterator;
use super::read::{ReadMode, ReadView};
use super::series::RocksGroups;
use crate::api::{CancelCheck, EngineError};
use crate::key::{self, Level};
use crate::range_entry::RangeEntries;
use crate::read::digest::aggregate_cursor;
use crate::read::iterator::{Cancellable, EntryIterator, SeekHeuristic, skip_to};
use crate::read::plan::Plan;
use crate::read::scanner::Scanner;
use crate::series::aggregate::{BlockAggregator, BlockError, Target};
use crate::series::cursor::{GroupCursor, Tier};
use crate::series::record_key::{group_prefix, time_block};
use std::ops::Range;
use std::sync::Arc;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::read::{ReadFilter, ReadSpec};
use tidemark_base::{FamilyId, FamilySettings, RowRange, TimestampRange};

/// The most rows that an in-memory aggregation may name.
const MEMORY_ROWS_MAX: usize = 16;
/// The most stored bytes that it may visit.
const MEMORY_BYTES_MAX: usize = 256 << 10;
/// It gives up once it has decoded this many cells.
const MEMORY_CELLS_MAX: usize = 32 << 10;

/// True if the read decides about each cell independently of the others.
fn supports_pushdown(spec: &ReadSpec) -> bool {
    let filter = &spec.filter;
    let counts = filter.latest.is_some() || filter.cells_per_row.is_some() || spec.rows_limit.is_some();
    !counts && !filter.strip_values
}

fn is_one_row(range: &RowRange) -> bool {
    range.end.as_ref().and_then(|end| end.strip_suffix(&[0])) == Some(&range.start[..])
}

fn names_few_rows(spec: &ReadSpec) -> bool {
    (1..=MEMORY_ROWS_MAX).contains(&spec.ranges.len()) && spec.ranges.iter().all(is_one_row)
}

fn is_series(family: &FamilySettings) -> bool {
    family.layout.block_micros().is_some()
}

/// The part of a read that selects families with the cells layout, if there is one.
fn cell_families(spec: &ReadSpec, plan: &Plan) -> Option<ReadSpec> {
    let families: Vec<FamilyId> = plan.families.iter().filter(|f| !is_series(f)).map(|f| f.id).collect();
    (!families.is_empty()).then(|| ReadSpec {
        filter: ReadFilter {
            families: Some(families),
            ..spec.filter.clone()
        },
        ..ReadSpec::default()
    })
}

/// Dashboards repeat queries of a few rows or a window of time. A full pass would evict their data.
fn read_mode(spec: &ReadSpec, in_memory: bool) -> ReadMode {
    let is_narrow = names_few_rows(spec) || spec.filter.timestamps.from > i64::MIN;
    match (in_memory, is_narrow) {
        (true, _) => ReadMode::MemoryOnly,
        (false, true) => ReadMode::Normal,
        (false, false) => ReadMode::Bulk,
    }
}

fn not_in_memory() -> EngineError {
    EngineError::NotInMemory("the aggregation is not a small read of series data".to_owned())
}

/// The state of one aggregation.
struct Aggregation<'a> {
    engine: &'a RocksEngine,
    spec: &'a ReadSpec,
    now_micros: i64,
    plan: &'a Plan,
    mode: ReadMode,
    should_continue: CancelCheck<'a>,
    /// Finds the rows and families that have cell records.
    cells: CellIterator<'a>,
    seek_heuristic: SeekHeuristic,
    /// Reads the families with the cells layout. Opening a scanner costs far more than reading a short row.
    cell_scanner: Option<Scanner<Cancellable<'a, CellIterator<'a>>>>,
    groups: RocksGroups<'a>,
    ranges: Arc<RangeEntries>,
    out: &'a mut dyn Accumulator,
    row: Vec<u8>,
    /// `esc(row)`.
    prefix: Vec<u8>,
    /// The parts of the current time block, as offsets in `bytes`.
    parts: Vec<Range<usize>>,
    bytes: Vec<u8>,
    visited_bytes: usize,
    blocks: BlockAggregator,
}

impl RocksEngine {
    /// Implements `Engine::aggregate` and `Engine::aggregate_in_memory`, using the columnar fast path where possible.
    pub(super) fn aggregate_read(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        in_memory: bool,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        if in_memory && (!names_few_rows(spec) || self.ranges.is_locked_exclusive()) {
            return Err(not_in_memory());
        }
        let schema = self.schema.load_full();
        let plan = Plan::new(&spec.filter, schema.as_deref())?;
        if !plan.families.iter().any(is_series) || !supports_pushdown(spec) {
            return match in_memory {
                true => Err(not_in_memory()),
                false => aggregate_cursor(&mut self.bulk_scanner(spec, now_micros, should_continue)?, out),
            };
        }
        let mode = read_mode(spec, in_memory);
        let lower = spec.ranges.first().map(|range| key::row_prefix(&range.start));
        let upper = spec.ranges.last().and_then(|range| range.end.as_deref());
        let upper = upper.map(key::row_prefix);
        let view = ReadView {
            mode,
            lower: lower.as_deref(),
            upper: upper.as_deref(),
        };
        let cell_spec = cell_families(spec, &plan);
        let snapshot_guard = self.ranges.read();
        let (cells, groups, ranges) = (self.cell_iterator(&view), self.groups(&view), snapshot_guard.clone());
        let cell_read = cell_spec.map(|spec| (spec, Cancellable::new(self.cell_iterator(&view), should_continue)));
        drop(snapshot_guard);
        let cell_scanner = cell_read
            .map(|(spec, iter)| Scanner::new(iter, &spec, schema.as_deref(), ranges.clone(), now_micros))
            .transpose()?
            .map(|scanner| scanner.with_tombstone_memory(&self.shared.tombstone_memory));
        let mut aggregation = Aggregation {
            engine: self,
            spec,
            now_micros,
            plan: &plan,
            mode,
            should_continue,
            cells,
            seek_heuristic: SeekHeuristic::default(),
            cell_scanner,
            groups,
            ranges,
            out,
            row: Vec::new(),
            prefix: Vec::new(),
            parts: Vec::new(),
            bytes: Vec::new(),
            visited_bytes: 0,
            blocks: BlockAggregator::default(),
        };
        match spec.ranges.is_empty() {
            true => aggregation.range(&RowRange::all()),
            false => spec.ranges.iter().try_for_each(|range| aggregation.range(range)),
        }
    }
}

impl Aggregation<'_> {
    fn range(&mut self, range: &RowRange) -> Result<(), EngineError> {
        let start = key::row_prefix(&range.start);
        self.cells.seek(&start);
        self.groups.seek(&start)?;
        let end = range.end.as_deref().map(key::row_prefix);
        while self.enter_row(end.as_deref())? {
            let Some(needed) = self.out.needs(&self.row) else { break };
            let timestamps = self.plan.timestamps.intersect(needed);
            if timestamps.from <= timestamps.to && self.plan.matches_row(&self.row)? {
                self.row(timestamps)?;
            }
            if is_one_row(range) {
                break;
            }
            if self.cells.entry().is_some_and(|(key, _)| key.starts_with(&self.prefix)) {
                let mut after_row = Vec::new();
                key::after_prefix(&self.prefix, &mut after_row);
                skip_to(&mut self.cells, &after_row, &mut 0, &mut self.seek_heuristic);
            }
            while self.groups.group().is_some_and(|group| group.starts_with(&self.prefix)) {
                self.groups.next_group()?;
            }
        }
        Ok(())
    }

    fn check_cancelled(&self) -> Result<(), EngineError> {
        (self.should_continue)().then_some(()).ok_or(EngineError::Cancelled)
    }

    /// Moves to the next row that has cell records or series data. Returns false at the end.
    fn enter_row(&mut self, end: Option<&[u8]>) -> Result<bool, EngineError> {
        self.check_cancelled()?;
        self.cells.status()?;
        let keys = [self.cells.entry().map(|(key, _)| key), self.groups.group()];
        let next = keys.into_iter().flatten().min();
        let Some(next) = next.filter(|next| end.is_none_or(|end| *next < end)) else {
            return Ok(false);
        };
        let length = key::escaped_len(next).map_err(|e| self.engine.corruption(e.to_string()))?;
        self.prefix.clear();
        self.prefix.extend_from_slice(&next[..length]);
        key::unescape(&self.prefix, &mut self.row);
        Ok(true)
    }

    fn row(&mut self, timestamps: TimestampRange) -> Result<(), EngineError> {
        let has_cells = self.cells.entry().is_some_and(|(key, _)| key.starts_with(&self.prefix));
        let covered = has_cells && self.begins_with_tombstone()?;
        let mut rest = Vec::new();
        let plan = self.plan;
        for family in plan.families.iter().filter(|family| is_series(family)) {
            let fast_path = !covered && !self.ranges.is_limited(family.id);
            if fast_path && !(has_cells && self.has_cells_of(family.id)?) {
                self.series_family(family, timestamps)?;
            } else {
                rest.push(family.id);
            }
        }
        if let Some(scanner) = self.cell_scanner.as_mut().filter(|_| has_cells) {
            if self.mode == ReadMode::MemoryOnly {
                return Err(not_in_memory());
            }
            scanner.restart(&self.row, timestamps);
            aggregate_cursor(scanner, self.out)?;
        }
        self.scan(rest, timestamps)
    }

    /// Uses the fast path above the row's range tombstones. A raised TTL leaves one that covers only old timestamps.
    fn series_family(&mut self, family: &FamilySettings, needed: TimestampRange) -> Result<(), EngineError> {
        let timestamps = self.visible_timestamps(family).intersect(needed);
        let deleted_through = self
            .ranges
            .tombstones_of(&self.row, family.id)
            .map(|t| t.timestamps.to)
            .max();
        let Some(deleted_through) = deleted_through.filter(|through| *through >= timestamps.from) else {
            return self.group(family, timestamps);
        };
        if deleted_through < timestamps.to {
            self.group(
                family,
                TimestampRange {
                    from: deleted_through + 1,
                    ..timestamps
                },
            )?;
        }
        self.scan(
            vec![family.id],
            TimestampRange {
                to: timestamps.to.min(deleted_through),
                ..timestamps
            },
        )
    }

    /// Aggregates part of the current row cell by cell.
    fn scan(&mut self, families: Vec<FamilyId>, timestamps: TimestampRange) -> Result<(), EngineError> {
        if families.is_empty() || timestamps.from > timestamps.to {
            return Ok(());
        }
        if self.mode == ReadMode::MemoryOnly {
            return Err(not_in_memory());
        }
        let mut spec = ReadSpec::row(&self.row);
        spec.filter = self.spec.filter.clone();
        spec.filter.families = Some(families);
        spec.filter.timestamps = timestamps;
        aggregate_cursor(
            &mut self.engine.bulk_scanner(&spec, self.now_micros, self.should_continue)?,
            self.out,
        )
    }

    /// True if the row has a row tombstone. `cells` must be at the row's first entry.
    fn begins_with_tombstone(&self) -> Result<bool, EngineError> {
        let Some((key, _)) = self.cells.entry() else {
            return Ok(false);
        };
        let tail = key::parse_tail(&key[self.prefix.len()..]);
        let tail = tail.map_err(|e| self.engine.corruption(format!("{e}: {key:02x?}")))?;
        Ok(tail.level == Level::Row)
    }

    /// True if the row has tombstones or cell records in `family`. Ask for the families in key order.
    fn has_cells_of(&mut self, family: FamilyId) -> Result<bool, EngineError> {
        let mut start = Vec::new();
        key::family_start(&mut start, &self.prefix, family);
        skip_to(&mut self.cells, &start, &mut 0, &mut self.seek_heuristic);
        match self.cells.entry() {
            Some((key, _)) => Ok(key.starts_with(&start)),
            // Either the end or an unreadable block. Check now, because the next seek would clear the error.
            None => self.cells.status().map(|()| false),
        }
    }

    /// The requested timestamps that have not expired.
    fn visible_timestamps(&self, family: &FamilySettings) -> TimestampRange {
        let mut time_range = self.plan.timestamps;
        if let Some(ttl) = family.ttl_micros {
            time_range.from = time_range
                .from
                .max(self.now_micros.saturating_sub(ttl).saturating_add(1));
        }
        time_range
    }

    /// Aggregates one family of the current row on the fast path, newest time block first.
    fn group(&mut self, family: &FamilySettings, timestamps: TimestampRange) -> Result<(), EngineError> {
        let group = group_prefix(&self.prefix, family.id);
        if self.groups.group().is_some_and(|current| current < &group[..]) {
            self.groups.seek(&group)?;
        }
        if self.groups.group() != Some(&group[..]) || timestamps.from > timestamps.to {
            return Ok(());
        }
        let first = time_block(timestamps.from, family.layout.block_micros().unwrap_or(i64::MAX));
        let mut last = timestamps.to;
        while let Some(start) = self.load_time_block(first, last)? {
            let mut target = Target {
                row: &self.row,
                family,
                timestamps,
                plan: self.plan,
                out: self.out,
            };
            let parts = self.parts.iter().map(|part| &self.bytes[part.clone()]);
            let added = self.blocks.add(parts, &mut target);
            added.map_err(|error| self.block_error(family.id, error))?;
            if start <= first {
                break;
            }
            last = start - 1;
        }
        Ok(())
    }

    /// Copies the parts of the newest time block that starts in `first..=last`, and returns its start.
    fn load_time_block(&mut self, first: i64, last: i64) -> Result<Option<i64>, EngineError> {
        self.check_cancelled()?;
        self.parts.clear();
        self.bytes.clear();
        let start = self.groups.time_block(first..=last, Tier::All, &mut |part| {
            self.parts.push(self.bytes.len()..self.bytes.len() + part.len());
            self.bytes.extend_from_slice(part);
        })?;
        self.visited_bytes += self.bytes.len();
        let is_large = self.visited_bytes > MEMORY_BYTES_MAX || self.blocks.decoded_cells() > MEMORY_CELLS_MAX;
        match self.mode == ReadMode::MemoryOnly && start.is_some() && is_large {
            true => Err(not_in_memory()),
            false => Ok(start),
        }
    }

    fn block_error(&self, family: FamilyId, error: BlockError) -> EngineError {
        match error {
            BlockError::Malformed(malformed) => {
                let row = bytes::Bytes::copy_from_slice(&self.row);
                let message = format!("{malformed}: series record of row {row:?}, family {family}");
                self.engine.corruption(message)
            }
            BlockError::Conflict(message) => self.engine.corruption(message),
            BlockError::Filter(error) => error,
        }
    }
}
