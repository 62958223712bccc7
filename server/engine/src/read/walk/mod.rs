//! [`Walk`]: visits the visible data of rows by time block wherever it can, and cell by cell elsewhere (INV-71).
//!
//! ```text
//! for each row:
//!   each series family, newest first
//!     a time block that nothing affects        its stored parts, in which only overwritten cells are invisible
//!     time blocks that `exceptions` names      their visible cells, from a scanner
//!   the families with the cells layout         their visible cells, from one scanner for all rows
//! ```
//! Aggregates, backups, fingerprints and the search for garbage are its visitors. All of it reads one snapshot.

mod exceptions;
mod position;

pub(crate) use position::Inside;

use crate::api::cursor::{CancelCheck, CellCursor};
use crate::api::error::EngineError;
use crate::key;
use crate::range_entry::RangeEntries;
use crate::read::iterator::{Cancellable, EntryIterator, SeekHeuristic, skip_to};
use crate::read::plan::Plan;
use crate::read::scanner::Scanner;
use crate::series::aggregate::BlockError;
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::iterator::SeriesIterator;
use crate::series::merging_iterator::MergingIterator;
use crate::series::parts::Parts;
use crate::series::record_key::{row_family_prefix, time_block};
use crate::series::row_family::{BufferLimits, TimeWindow};
use bytes::Bytes;
use exceptions::{Exceptions, hull};
use std::borrow::Cow;
use std::sync::Arc;
use tidemark_base::read::{ReadFilter, ReadSpec};
use tidemark_base::{CommitTs, FamilyId, FamilySettings, Hlc, RowRange, TableSchema, TimestampRange};
use tidemark_runtime::ByteBudget;

/// A larger time block is scanned, which reads it in pieces (INV-126).
const TIME_BLOCK_BYTES_MAX: usize = 12 << 20;

/// What a visitor needs of a row.
#[derive(Clone, Copy)]
pub(crate) struct Needs {
    pub(crate) timestamps: TimestampRange,
    /// Time blocks whose commit timestamps are all below this HLC may be left out.
    pub(crate) least_hlc: Hlc,
}

/// The stored parts of a time block. Its cells within `timestamps` are visible unless they are overwritten, or were
/// committed after the cut.
pub(crate) struct TimeBlock<'a> {
    pub(crate) row: &'a [u8],
    pub(crate) family: &'a FamilySettings,
    pub(crate) timestamps: TimestampRange,
    pub(crate) plan: &'a Plan,
    pub(crate) parts: &'a Parts,
}

/// A visitor's answer to a time block.
pub(crate) enum Next {
    Continue,
    /// The visitor has taken nothing, and wants the cells from a scanner.
    Scan,
    /// The visitor has taken the timestamps above this one, and wants no more.
    StopAbove(i64),
}

/// Receives the data of a [`Walk`].
pub(crate) trait Visitor {
    /// `None` ends the walk before this row.
    fn row(&mut self, row: &[u8]) -> Result<Option<Needs>, EngineError>;
    fn time_block(&mut self, block: &TimeBlock<'_>) -> Result<Next, BlockError>;
    /// Reads the cells in a window of a series family, or else those of the other families. False ends the walk after
    /// the cursor's cell.
    fn cells(&mut self, cursor: &mut dyn CellCursor, window: Option<TimeWindow>) -> Result<bool, EngineError>;
}

/// One snapshot of a tablet, and how it is read.
pub(crate) struct Source<'a, C, G> {
    /// Two iterators over the cell records. The second is needed only for families with the cells layout.
    pub(crate) cells: (C, Option<C>),
    pub(crate) row_families: G,
    pub(crate) ranges: Arc<RangeEntries>,
    pub(crate) schema: Option<Arc<TableSchema>>,
    pub(crate) cut: CommitTs,
    pub(crate) now_micros: i64,
    pub(crate) tombstone_memory: Option<&'a ByteBudget>,
    /// The walk fails with [`EngineError::NotInMemory`] at a row with more cell records than this.
    pub(crate) records_max: usize,
    pub(crate) should_continue: CancelCheck<'a>,
}

/// The row at which a visitor ended a walk, and how much of it remains; `None` for all.
pub(crate) type Stopped = (Bytes, Option<Inside>);

/// A walk over the rows of a read without limits on rows, versions or cells.
pub(crate) struct Walk<'a, C, G> {
    pub(crate) source: Source<'a, C, G>,
    spec: Cow<'a, ReadSpec>,
    plan: Plan,
    /// Opening a scanner costs far more than reading a short row.
    cell_scanner: Option<Scanner<Cancellable<'a, C>>>,
    /// Where the first row of the read continues.
    inside: Option<Inside>,
    seek_heuristic: SeekHeuristic,
    row: Vec<u8>,
    /// `esc(row)`.
    prefix: Vec<u8>,
    exceptions: Exceptions,
    parts: Parts,
    /// `parts` lacks some of the time block.
    is_too_large: bool,
}

pub(crate) fn is_one_row(range: &RowRange) -> bool {
    range.end.as_ref().and_then(|end| end.strip_suffix(&[0])) == Some(&range.start[..])
}

pub(crate) fn is_series(family: &FamilySettings) -> bool {
    family.layout.block_micros().is_some()
}

impl<'a, C: EntryIterator, G: RowFamilyCursor> Source<'a, C, G> {
    fn scanner<S: EntryIterator>(&self, iter: S, spec: &ReadSpec) -> Result<Scanner<Cancellable<'a, S>>, EngineError> {
        let (iter, ranges) = (Cancellable::new(iter, self.should_continue), self.ranges.clone());
        let scanner = Scanner::new(iter, spec, self.schema.as_deref(), ranges, self.now_micros)?.with_cut(self.cut);
        Ok(match self.tombstone_memory {
            Some(budget) => scanner.with_tombstone_memory(budget),
            None => scanner,
        })
    }
}

impl<'a, C: EntryIterator, G: RowFamilyCursor> Walk<'a, C, G> {
    /// `plan` is that of `spec`. With `inside`, the first range starts with the row that it belongs to.
    pub(crate) fn new(
        mut source: Source<'a, C, G>,
        spec: Cow<'a, ReadSpec>,
        plan: Plan,
        inside: Option<Inside>,
    ) -> Result<Walk<'a, C, G>, EngineError> {
        let families = Vec::from_iter(plan.families.iter().filter(|f| !is_series(f)).map(|f| f.id));
        let first_row = spec.ranges.first().map(|range| range.start.clone());
        let resumed = inside.as_ref().filter(|inside| families.contains(&inside.family));
        let cell_scanner = source.cells.1.take().filter(|_| !families.is_empty()).map(|iter| {
            let cell_spec = ReadSpec {
                resume_after: first_row.zip(resumed.and_then(|inside| inside.cell_position(&plan))),
                filter: with_families(&spec.filter, families, spec.filter.timestamps),
                ..ReadSpec::default()
            };
            source.scanner(iter, &cell_spec)
        });
        Ok(Walk {
            cell_scanner: cell_scanner.transpose()?,
            source,
            spec,
            plan,
            inside,
            seek_heuristic: SeekHeuristic::default(),
            row: Vec::new(),
            prefix: Vec::new(),
            exceptions: Exceptions::default(),
            parts: Parts::default(),
            is_too_large: false,
        })
    }

    /// Visits the rows. Returns `None` if it has reached their end.
    pub(crate) fn run(&mut self, visitor: &mut impl Visitor) -> Result<Option<Stopped>, EngineError> {
        for at in 0..self.spec.ranges.len().max(1) {
            let range = self.spec.ranges.get(at).cloned().unwrap_or_default();
            if let Some(inside) = self.range(&range, visitor)? {
                return Ok(Some((Bytes::copy_from_slice(&self.row), inside)));
            }
        }
        Ok(None)
    }

    /// Visits a range instead of those of the read.
    pub(crate) fn visit(&mut self, rows: &RowRange, visitor: &mut impl Visitor) -> Result<(), EngineError> {
        self.range(rows, visitor).map(drop)
    }

    fn range(&mut self, range: &RowRange, visitor: &mut impl Visitor) -> Result<Option<Option<Inside>>, EngineError> {
        let start = key::row_prefix(&range.start);
        self.source.cells.0.seek(&start);
        self.source.row_families.seek(&start)?;
        let end = range.end.as_deref().map(key::row_prefix);
        while self.enter_row(end.as_deref())? {
            let inside = self.inside.take().filter(|_| self.row == range.start);
            let Some(mut needs) = visitor.row(&self.row)? else {
                return Ok(Some(inside));
            };
            needs.timestamps = self.plan.timestamps.intersect(needs.timestamps);
            if needs.timestamps.from <= needs.timestamps.to
                && self.plan.matches_row(&self.row)?
                && let Some(stop) = self.visit_row(needs, inside, visitor)?
            {
                return Ok(Some(Some(stop)));
            }
            if is_one_row(range) {
                break;
            }
            if self.has_cells() {
                let mut after_row = Vec::new();
                key::after_prefix(&self.prefix, &mut after_row);
                skip_to(&mut self.source.cells.0, &after_row, &mut 0, &mut self.seek_heuristic);
            }
            let row_families = &mut self.source.row_families;
            while row_families
                .row_family()
                .is_some_and(|row_family| row_family.starts_with(&self.prefix))
            {
                row_families.next_row_family()?;
            }
        }
        Ok(None)
    }

    fn check_cancelled(&self) -> Result<(), EngineError> {
        (self.source.should_continue)()
            .then_some(())
            .ok_or(EngineError::Cancelled)
    }

    fn has_cells(&self) -> bool {
        (self.source.cells.0.entry()).is_some_and(|(key, _)| key.starts_with(&self.prefix))
    }

    /// Moves to the next row that has cell records or series data. Returns false at the end.
    fn enter_row(&mut self, end: Option<&[u8]>) -> Result<bool, EngineError> {
        self.check_cancelled()?;
        let (cells, row_families) = (&self.source.cells.0, &self.source.row_families);
        cells.status()?;
        let next = [cells.entry().map(|(key, _)| key), row_families.row_family()]
            .into_iter()
            .flatten()
            .min();
        let Some(next) = next.filter(|next| end.is_none_or(|end| *next < end)) else {
            return Ok(false);
        };
        let length = key::escaped_len(next).map_err(|e| cells.corruption(e.to_string()))?;
        next[..length].clone_into(&mut self.prefix);
        key::unescape(&self.prefix, &mut self.row);
        Ok(true)
    }

    fn visit_row(
        &mut self,
        needs: Needs,
        inside: Option<Inside>,
        visitor: &mut impl Visitor,
    ) -> Result<Option<Inside>, EngineError> {
        let has_cells = self.has_cells();
        self.find_row_tombstones()?;
        // A position in any but a series family is after all of those.
        let resumed = |inside: &Inside| {
            let is_it = |family: &FamilySettings| family.id == inside.family && is_series(family);
            self.plan.families.iter().position(is_it).unwrap_or(usize::MAX)
        };
        for at in inside.as_ref().map_or(0, resumed)..self.plan.families.len() {
            let inside = inside
                .as_ref()
                .filter(|inside| inside.family == self.plan.families[at].id);
            if let Some(stop) = self.visit_family(at, needs, inside, visitor)? {
                return Ok(Some(stop));
            }
        }
        let Some(scanner) = self.cell_scanner.as_mut().filter(|_| has_cells) else {
            return Ok(None);
        };
        scanner.restart(&self.row, needs.timestamps);
        let is_finished = visitor.cells(scanner, None)?;
        Ok((!is_finished).then(|| Inside::after(&scanner.cell(), needs.timestamps)))
    }

    /// Visits the plan's family with index `at`, if it is a series family.
    fn visit_family(
        &mut self,
        at: usize,
        needs: Needs,
        inside: Option<&Inside>,
        visitor: &mut impl Visitor,
    ) -> Result<Option<Inside>, EngineError> {
        let family = &self.plan.families[at];
        let Some(length) = family.layout.block_micros() else {
            return Ok(None);
        };
        let mut window = TimeWindow::live(family, length, needs.timestamps, self.source.now_micros);
        if let Some(inside) = inside {
            let rest = inside
                .cell
                .as_ref()
                .map_or(Some(inside.times.to), |_| inside.times.from.checked_sub(1));
            let scanned = inside.cell.is_some().then_some(inside.times);
            let stop = self.scan(window, scanned, Some(inside), visitor)?;
            match rest.filter(|_| stop.is_none()) {
                Some(through) => window.timestamps.to = window.timestamps.to.min(through),
                None => return Ok(stop),
            }
        }
        if window.timestamps.from > window.timestamps.to {
            return Ok(None);
        }
        let row_family = row_family_prefix(&self.prefix, window.family);
        if self
            .source
            .row_families
            .row_family()
            .is_some_and(|current| current < &row_family[..])
        {
            self.source.row_families.seek(&row_family)?;
        }
        let scanned = self.find_exceptions(&row_family, window)?;
        if self.source.row_families.row_family() == Some(&row_family[..]) {
            self.visit_row_family(at, window, needs.least_hlc, scanned, visitor)
        } else {
            self.scan(window, scanned, None, visitor)
        }
    }

    /// Visits the time blocks of the current row family, and scans `scanned` and those that a tombstone affects.
    fn visit_row_family(
        &mut self,
        at: usize,
        window: TimeWindow,
        least_hlc: Hlc,
        mut scanned: Option<TimestampRange>,
        visitor: &mut impl Visitor,
    ) -> Result<Option<Inside>, EngineError> {
        let first = time_block(window.timestamps.from, window.length);
        // Adjacent time blocks are scanned together.
        let mut pending = None;
        let mut last = Some(window.timestamps.to);
        while let Some(newest) = last.filter(|last| *last >= first) {
            let oldest = scanned.map_or(Some(first), |scanned| scanned.to.checked_add(1));
            self.source.row_families.skip_below(least_hlc)?;
            let found = oldest.map(|oldest| self.load_time_block(oldest, newest));
            let Some(start) = found.transpose()?.flatten() else {
                let Some(times) = scanned.take() else { break };
                pending = Some(hull(pending, times));
                last = time_block(times.from, window.length).checked_sub(1);
                continue;
            };
            last = start.checked_sub(1);
            let timestamps = window.of_block(start);
            if self.is_too_large || self.is_deleted(timestamps, window.family)? {
                pending = Some(hull(pending, timestamps));
                continue;
            }
            if let Some(stop) = self.scan(window, pending.take(), None, visitor)? {
                return Ok(Some(stop));
            }
            let block = TimeBlock {
                row: &self.row,
                family: &self.plan.families[at],
                timestamps,
                plan: &self.plan,
                parts: &self.parts,
            };
            match visitor
                .time_block(&block)
                .map_err(|e| self.block_error(window.family, e))?
            {
                Next::Continue => {}
                Next::Scan => pending = Some(timestamps),
                Next::StopAbove(through) => return Ok(Some(Inside::through(window.family, through))),
            }
        }
        self.scan(window, pending, None, visitor)
    }

    /// Copies the parts of the newest time block that starts in `first..=last`, and returns its start.
    fn load_time_block(&mut self, first: i64, last: i64) -> Result<Option<i64>, EngineError> {
        self.check_cancelled()?;
        self.parts.clear();
        self.is_too_large = false;
        (self.source.row_families).time_block(first..=last, Tier::All, &mut |part| {
            self.is_too_large |= self.parts.bytes() + part.len() > TIME_BLOCK_BYTES_MAX;
            if !self.is_too_large {
                self.parts.push(part);
            }
        })
    }

    /// Visits some timestamps of a series family cell by cell, with the walk's own iterators.
    fn scan(
        &mut self,
        window: TimeWindow,
        times: Option<TimestampRange>,
        inside: Option<&Inside>,
        visitor: &mut impl Visitor,
    ) -> Result<Option<Inside>, EngineError> {
        let Some(times) = times else { return Ok(None) };
        let mut spec = ReadSpec::row(&self.row);
        spec.filter = with_families(&self.spec.filter, vec![window.family], times);
        let resumed = inside.and_then(|inside| inside.cell_position(&self.plan));
        spec.resume_after = resumed.map(|cell| (Bytes::copy_from_slice(&self.row), cell));
        let source = &mut self.source;
        source.row_families.skip_below(Hlc::MIN)?;
        let windows = vec![TimeWindow::new(window.family, window.length, times, &source.ranges)];
        let series = SeriesIterator::within(&mut source.row_families, BufferLimits::DEFAULT, windows);
        let iter = Cancellable::new(
            MergingIterator::new(&mut source.cells.0, series),
            source.should_continue,
        );
        let scanner = Scanner::new(
            iter,
            &spec,
            source.schema.as_deref(),
            source.ranges.clone(),
            source.now_micros,
        )?;
        let mut scanner = match source.tombstone_memory {
            Some(budget) => scanner.with_cut(source.cut).with_tombstone_memory(budget),
            None => scanner.with_cut(source.cut),
        };
        if !visitor.cells(
            &mut scanner,
            Some(TimeWindow {
                timestamps: times,
                ..window
            }),
        )? {
            return Ok(Some(Inside::after(&scanner.cell(), times)));
        }
        drop(scanner);
        let row_family = row_family_prefix(&self.prefix, window.family);
        source.cells.0.seek(&row_family);
        source.row_families.seek(&row_family).map(|()| None)
    }

    fn block_error(&self, family: FamilyId, error: BlockError) -> EngineError {
        match error {
            BlockError::Malformed(malformed) => {
                let row = Bytes::copy_from_slice(&self.row);
                (self.source.row_families)
                    .corruption(format!("{malformed}: series record of row {row:?}, family {family}"))
            }
            BlockError::Conflict(message) => self.source.row_families.corruption(message),
            BlockError::Other(error) => error,
        }
    }
}

fn with_families(filter: &ReadFilter, families: Vec<FamilyId>, timestamps: TimestampRange) -> ReadFilter {
    ReadFilter {
        families: Some(families),
        timestamps,
        ..filter.clone()
    }
}
