//! The scanner: turns stored entries into visible cells, as if garbage collection had already run (O15).
//!
//! ```text
//! next_row           by range, forward or backward; row regex and sample; collects row and range tombstones
//!   next_family      by name, only those in both the schema and the filter; collects family tombstones
//!     enter_column   qualifier filter, seeking where it is selective; collects column tombstones
//!       coordinate   all entries of one (row, family, qualifier, timestamp). The first wins, and the others only
//!                    matter for version limits. Two with the same commit timestamp are corruption (R5).
//!         -> deleted (R4) or evicted (R11) -> expired (R10) -> time range -> latest N -> value -> cells per row
//!       run          fast path without key decoding, for cells known to be alone at their coordinate
//! ```
//! The iterator is always positioned after the last coordinate read, so the current cell is a copy.

mod coordinate;
mod position;

pub(crate) use coordinate::conflict_message;

use crate::api::cursor::CellCursor;
use crate::api::error::EngineError;
use crate::key::{self, EntryKind, Level, QUALIFIER_AT, Tail};
use crate::range_entry::RangeEntries;
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use crate::read::plan::{Column, Plan};
use crate::read::selection::Selection;
use crate::read::undo::Undone;
use crate::read::visibility::Visibility;
use position::{FamilyWalk, Resume};
use std::sync::Arc;
use tidemark_base::read::ReadSpec;
use tidemark_base::{CellRef, CommitTs, FamilyId, RowRange, TableSchema, TimestampRange};
use tidemark_runtime::ByteBudget;

/// After this many consecutive rows without a cell in its time range, a scan asks the iterator to skip such rows. A
/// scan that finds cells in most rows then never pays for asking.
const IDLE_ROWS_MAX: u32 = 8;

/// A cursor over visible cells.
pub(crate) struct Scanner<S> {
    iter: S,
    plan: Plan,
    visibility: Visibility,
    now_micros: i64,
    /// The row ranges to read, in scan order. `range` indexes the current one.
    ranges: Vec<RowRange>,
    range: usize,
    reverse: bool,
    rows_left: u64,
    /// The rows entered since the last cell in the time range, or since the last skip.
    idle_rows: u32,
    resume: Option<Resume>,
    phase: Phase,
    row: RowState,
    column: ColumnState,
    cell: CurrentCell,
    run: Run,
    visited: u64,
    /// The most bytes that the scan may visit, as set by [`Scanner::with_visit_limit`].
    visited_max: u64,
    tombstone_memory: Option<ByteBudget>,
    seek_heuristic: SeekHeuristic,
    scratch: Vec<u8>,
}

/// Progress through a run of cells; see [`EntryIterator::run`].
#[derive(Default)]
struct Run {
    /// Length of the run; 0 outside a run.
    cells: usize,
    /// Cells consumed so far.
    consumed: usize,
    /// Key length of the first entry, used to account for visited bytes.
    key_bytes: usize,
}

enum Phase {
    /// Position at the start of the range.
    Start,
    /// Leave the current row.
    NextRow,
    InRow,
    Done,
}

#[derive(Default)]
struct RowState {
    prefix: Vec<u8>,
    row: Vec<u8>,
    cells_returned: u32,
    /// See [`Scanner::row_is_cacheable`].
    cacheable: bool,
    /// Index of the current family in the plan; `None` before the first.
    family: Option<usize>,
    walk: FamilyWalk,
}

#[derive(Default)]
struct ColumnState {
    /// The escaped qualifier; empty before the first column of a family.
    escaped: Vec<u8>,
    qualifier: Vec<u8>,
    latest: u32,
    /// The rest of this column can be skipped.
    done: bool,
}

#[derive(Default)]
struct CurrentCell {
    /// The last advance returned true.
    is_valid: bool,
    timestamp: i64,
    commit_ts: CommitTs,
    value: Vec<u8>,
    row_start: bool,
    /// The cell is hidden from ordinary reads. Only an undo returns such a cell.
    is_hidden: bool,
    /// The key of the current coordinate, up to and including its timestamp.
    coordinate: Vec<u8>,
}

/// The result of one step within a row.
enum Step {
    Cell,
    Continue,
    RowEnd,
}

impl<S: EntryIterator> Scanner<S> {
    /// Creates a cursor positioned before the first cell.
    pub(crate) fn new(
        mut iter: S,
        spec: &ReadSpec,
        schema: Option<&TableSchema>,
        range_entries: Arc<RangeEntries>,
        now_micros: i64,
    ) -> Result<Scanner<S>, EngineError> {
        debug_assert!(spec.is_normalized(), "the ranges overlap or do not ascend");
        let plan = Plan::new(&spec.filter, schema)?;
        let mut ranges = spec.ranges.clone();
        if ranges.is_empty() {
            ranges.push(RowRange::all());
        }
        iter.restrict(&|| Selection::new(&plan, &ranges, now_micros));
        if spec.reverse {
            ranges.reverse();
        }
        let rows_left = spec.rows_limit.unwrap_or(u64::MAX);
        let idle = plan.matches_nothing() || rows_left == 0;
        let mut visibility = Visibility::new(range_entries, CommitTs::MAX);
        visibility.as_of = plan.as_of;
        Ok(Scanner {
            iter,
            plan,
            visibility,
            now_micros,
            ranges,
            range: 0,
            reverse: spec.reverse,
            rows_left,
            idle_rows: 0,
            resume: spec.resume_after.clone().map(|(row, cell)| Resume {
                row,
                cell,
                timestamp_max: spec.filter.timestamps.to,
            }),
            phase: if idle { Phase::Done } else { Phase::Start },
            row: RowState::default(),
            column: ColumnState::default(),
            cell: CurrentCell::default(),
            run: Run::default(),
            visited: 0,
            visited_max: u64::MAX,
            tombstone_memory: None,
            seek_heuristic: SeekHeuristic::default(),
            scratch: Vec::new(),
        })
    }

    /// Makes the scan fail with [`EngineError::NotInMemory`] after `visited_max` bytes. The limit also applies while no
    /// cell is returned, because a row may hold many deleted cells.
    pub(crate) fn with_visit_limit(self, visited_max: u64) -> Scanner<S> {
        Scanner { visited_max, ..self }
    }

    /// Makes the scan reserve memory for the tombstones of its current row.
    pub(crate) fn with_tombstone_memory(mut self, budget: &ByteBudget) -> Scanner<S> {
        self.tombstone_memory = Some(budget.clone());
        self
    }

    /// Makes the scan ignore all entries committed after `cut`.
    pub(crate) fn with_cut(mut self, cut: CommitTs) -> Scanner<S> {
        self.visibility.set_cut(cut);
        self
    }

    /// Implements [`crate::Access::Undo`].
    pub(crate) fn with_undone(mut self, undone: Undone) -> Scanner<S> {
        self.visibility.undone = Some(undone);
        self
    }

    /// Starts again with one row and other timestamps, keeping the snapshot and the compiled filter. The iterator must
    /// cover them. A row limit no longer applies.
    pub(crate) fn restart(&mut self, row: &[u8], timestamps: TimestampRange) {
        debug_assert!(!self.reverse, "a reverse read cannot restart");
        self.rows_left = u64::MAX;
        self.end_row();
        self.ranges.clear();
        self.ranges.push(RowRange::row(row));
        self.range = 0;
        self.plan.timestamps = timestamps;
        self.phase = Phase::Start;
    }

    /// True if the last row has no tombstones of its own. Above [`Scanner::row_deleted_through`], the latest version of
    /// each column then depends only on puts and expiry.
    pub(crate) fn row_is_cacheable(&self) -> bool {
        self.row.cacheable
    }

    /// The greatest timestamp that a range tombstone covers in the row.
    pub(crate) fn row_deleted_through(&self, row: &[u8]) -> Option<i64> {
        self.visibility.ranges().deleted_through(row)
    }

    /// Moves to the next row that may match. Returns false at the end.
    fn next_row(&mut self) -> Result<bool, EngineError> {
        match self.phase {
            Phase::Start => self.enter_range(),
            _ => self.leave_row(),
        }
        // If the iterator is exhausted in this direction, the remaining ranges are empty too.
        while self.load_row_key()? {
            let range = &self.ranges[self.range];
            let row = &self.row.row[..];
            let before = row < &range.start[..];
            let after = range.end.as_ref().is_some_and(|end| row >= &end[..]);
            let (not_yet, passed) = if self.reverse { (after, before) } else { (before, after) };
            if passed {
                self.range += 1;
                if self.range == self.ranges.len() {
                    return Ok(false);
                }
            } else if not_yet {
                self.enter_range();
            } else if self.plan.matches_row(&self.row.row)? {
                self.begin_row();
                return Ok(true);
            } else {
                self.leave_row();
            }
        }
        Ok(false)
    }

    /// Moves to the start of the current range, never backwards over entries already read.
    fn enter_range(&mut self) {
        let range = &self.ranges[self.range];
        if self.reverse {
            match &range.end {
                Some(end) => self.iter.seek_before(&key::row_prefix(end)),
                None => self.iter.seek_last(),
            }
        } else if matches!(self.phase, Phase::Start) {
            self.iter.seek(&key::row_prefix(&range.start));
        } else {
            skip_to(
                &mut self.iter,
                &key::row_prefix(&range.start),
                &mut self.visited,
                &mut self.seek_heuristic,
            );
        }
        self.phase = Phase::NextRow;
    }

    fn leave_row(&mut self) {
        if self.reverse {
            self.iter.seek_before(&self.row.prefix);
        } else {
            key::after_prefix(&self.row.prefix, &mut self.scratch);
            if self.idle_rows >= IDLE_ROWS_MAX {
                self.idle_rows = 0;
                if self.iter.skip_rows(&self.scratch) {
                    return;
                }
            }
            skip_to(
                &mut self.iter,
                &self.scratch,
                &mut self.visited,
                &mut self.seek_heuristic,
            );
        }
    }

    /// Loads the row key of the current entry. Returns false at the end.
    fn load_row_key(&mut self) -> Result<bool, EngineError> {
        let Some((key, value)) = self.iter.entry() else {
            return self.iter.status().map(|()| false);
        };
        self.visited += (key.len() + value.len()) as u64;
        let length = key::escaped_len(key).map_err(|e| self.iter.corruption(format!("{e}: {key:02x?}")))?;
        self.row.prefix.clear();
        self.row.prefix.extend_from_slice(&key[..length]);
        key::unescape(&self.row.prefix, &mut self.row.row);
        Ok(true)
    }

    fn begin_row(&mut self) {
        if self.reverse {
            self.iter.seek(&self.row.prefix);
        }
        self.visibility.enter_row(&self.row.row);
        self.idle_rows = self.idle_rows.saturating_add(1);
        self.row.cacheable = true;
        self.row.cells_returned = 0;
        self.begin_families();
        self.phase = Phase::InRow;
    }

    /// Processes the current entry, which may belong to the next row.
    fn step(&mut self) -> Result<Step, EngineError> {
        if self.run.cells > 0 {
            return self.next_in_run();
        }
        if self.column.done {
            self.skip_column();
        }
        let Some((key, value)) = self.iter.entry() else {
            return self.iter.status().map(|()| self.next_family(None));
        };
        if !key.starts_with(&self.row.prefix) {
            return Ok(self.next_family(None));
        }
        self.visited += (key.len() + value.len()) as u64;
        let tail_at = self.row.prefix.len();
        let tail = key::parse_tail(&key[tail_at..]).map_err(|e| self.iter.corruption(format!("{e}: {key:02x?}")))?;
        if tail.level != Level::Row && !self.is_current_family(tail.family) {
            return Ok(self.next_family(Some(tail.family)));
        }
        if tail.level == Level::Column
            && key[tail_at + QUALIFIER_AT..tail_at + tail.qualifier_end] != self.column.escaped
        {
            return self.enter_column(tail);
        }
        match tail.kind {
            EntryKind::Tombstone { timestamps, commit_ts } => {
                self.row.cacheable = false;
                self.add_tombstone(tail.level, timestamps, commit_ts)?;
                self.iter.next();
                Ok(Step::Continue)
            }
            EntryKind::Cell { commit_ts, .. } if self.visibility.ignores_cell(commit_ts) => {
                self.iter.next();
                Ok(Step::Continue)
            }
            EntryKind::Cell { timestamp, commit_ts } => self.coordinate(timestamp, commit_ts),
        }
    }

    fn add_tombstone(&mut self, level: Level, covered: TimestampRange, commit_ts: CommitTs) -> Result<(), EngineError> {
        // Under a version limit, the cells above the read's time range evict those inside it.
        let wanted = self.plan.timestamps;
        let is_outside = covered.to < wanted.from || (covered.from > wanted.to && !self.visibility.is_limited());
        if level == Level::Column && is_outside {
            return Ok(());
        }
        if let Some(budget) = &self.tombstone_memory {
            self.visibility.reserve_tombstone(level, budget)?;
        }
        self.visibility.add_tombstone(level, covered, commit_ts);
        Ok(())
    }

    fn is_current_family(&self, family: FamilyId) -> bool {
        self.row.family.is_some_and(|at| self.plan.families[at].id == family)
    }

    /// Starts reading the plan's family with index `at`. The scanner must be at the first entry of that family.
    fn enter_family(&mut self, at: usize) {
        self.row.family = Some(at);
        self.visibility.enter_family(&self.row.row, self.plan.families[at].id);
        if self.visibility.is_limited() {
            self.visibility.set_versions_max(self.iter.versions_max());
        }
        self.column.escaped.clear();
        self.column.done = false;
    }

    /// At the first entry of a new column: enters it, or skips to the next selected column.
    fn enter_column(&mut self, tail: Tail) -> Result<Step, EngineError> {
        let Some((key, _)) = self.iter.entry() else {
            return Ok(Step::RowEnd);
        };
        let tail_at = self.row.prefix.len();
        self.column.escaped.clear();
        self.column
            .escaped
            .extend_from_slice(&key[tail_at + QUALIFIER_AT..tail_at + tail.qualifier_end]);
        key::unescape(&self.column.escaped, &mut self.column.qualifier);
        self.column.latest = 0;
        let resumed_at = self.resume_column();
        let check = || self.plan.qualifiers.check(tail.family, &self.column.qualifier);
        match resumed_at.as_deref().map_or_else(check, |to| Ok(Column::SkipTo(to)))? {
            Column::Selected => self.visibility.enter_column(),
            Column::Next => self.column.done = true,
            Column::SkipTo(qualifier) => {
                key::column_start(&mut self.scratch, &self.row.prefix, tail.family, qualifier);
                skip_to(
                    &mut self.iter,
                    &self.scratch,
                    &mut self.visited,
                    &mut self.seek_heuristic,
                );
            }
            Column::Done => return Ok(self.skip_family(tail.family)),
        }
        Ok(Step::Continue)
    }

    /// Skips the rest of the column.
    fn skip_column(&mut self) {
        self.column.done = false;
        if let Some(family) = self.row.family {
            let family = self.plan.families[family].id;
            key::column_start(&mut self.scratch, &self.row.prefix, family, &self.column.qualifier);
            let column = std::mem::take(&mut self.scratch);
            key::after_prefix(&column, &mut self.scratch);
            skip_to(
                &mut self.iter,
                &self.scratch,
                &mut self.visited,
                &mut self.seek_heuristic,
            );
        }
    }
}

impl<S: EntryIterator> CellCursor for Scanner<S> {
    fn advance(&mut self) -> Result<bool, EngineError> {
        self.cell.is_valid = false;
        loop {
            if self.visited > self.visited_max {
                return Err(EngineError::NotInMemory("the read exceeded its visit limit".to_owned()));
            }
            match self.phase {
                Phase::Done => return Ok(false),
                Phase::Start | Phase::NextRow => {
                    if !self.next_row()? {
                        self.phase = Phase::Done;
                    }
                }
                Phase::InRow => match self.step()? {
                    Step::Continue => {}
                    Step::Cell => {
                        self.cell.is_valid = true;
                        self.cell.row_start = self.row.cells_returned == 0;
                        self.row.cells_returned = self.row.cells_returned.saturating_add(1);
                        if self.plan.cells_per_row.is_some_and(|n| self.row.cells_returned >= n) {
                            self.end_row();
                        }
                        return Ok(true);
                    }
                    Step::RowEnd => self.end_row(),
                },
            }
        }
    }

    fn cell(&self) -> CellRef<'_> {
        debug_assert!(self.cell.is_valid, "the cursor is not at a cell");
        CellRef {
            row: &self.row.row,
            family: self.row.family.map_or(FamilyId(0), |at| self.plan.families[at].id),
            qualifier: &self.column.qualifier,
            timestamp: self.cell.timestamp,
            commit_ts: self.cell.commit_ts,
            value: if self.plan.strip_values { &[] } else { &self.cell.value },
        }
    }

    fn is_row_start(&self) -> bool {
        self.cell.row_start
    }

    fn is_restorable(&self) -> bool {
        let undoes_writes = self.visibility.undone.is_some_and(|undone| undone.writes);
        !self.cell.is_hidden
            && (undoes_writes || self.visibility.is_undeleted(self.cell.timestamp, self.cell.commit_ts))
    }

    fn column_versions(&self) -> u32 {
        self.column.latest
    }

    fn visited_bytes(&self) -> u64 {
        self.visited
    }
}

impl<S: EntryIterator> Scanner<S> {
    fn end_row(&mut self) {
        self.restore_time_range();
        self.column.done = false;
        self.run = Run::default();
        self.phase = Phase::NextRow;
        if self.row.cells_returned > 0 {
            self.rows_left -= 1;
            if self.rows_left == 0 {
                self.phase = Phase::Done;
            }
        }
    }
}
