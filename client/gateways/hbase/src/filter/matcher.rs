//! [`Matcher`]: applies a Get or a Scan to cells in HBase's order, one at a time.
//!
//! ```text
//! cell -> family selected, and not skipping -> first of its row: the filter sees the key
//!      -> time range -> columns -> filter -> versions -> transform -> offset and limit of the family -> result
//! ```
//! A region server reads each family with its own cursor, and all of them share one filter. A filter's request to skip
//! therefore moves only the cursor of the cell's family, and the filter sees a row only if some cursor stops in it.

use super::budget::{Budget, memory_of};
use super::build::{Size, build};
use super::code::{Code, Hint, cmp_rows};
use super::pushdown::{Pushdown, must_see_all_rows};
use super::query::Query;
use super::tree::Filter;
use crate::cell::Cell;
use crate::exception::Result;
use crate::limits::READ_DROPPED_BYTES_MAX;
use crate::pb;
use bytes::Bytes;
use std::collections::VecDeque;
use std::mem;
use std::ops::Range;

/// The work of moving a cell, and of showing it to one filter.
const CELL_WORK: usize = 128;
const NODE_WORK: usize = 16;

/// The state of one Get or scanner.
pub(crate) struct Matcher {
    query: Query,
    filter: Filter,
    size: Size,
    judges_rows: bool,
    must_see_all_rows: bool,
    budget: Budget,
    /// One for each family that has been met.
    cursors: Vec<Cursor>,
    /// The last row that the filter has asked to seek to.
    row_hint: Option<Bytes>,
    row: RowState,
    is_done: bool,
    /// The size of the cells that have been pushed and not returned.
    dropped_bytes: usize,
    /// The rows that the filter has seen, and those of them that were not returned.
    pub(crate) rows_scanned: u64,
    pub(crate) rows_filtered: u64,
}

/// Cells that need not be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Skip {
    RestOfRow,
    /// Everything before this row.
    To(Bytes),
}

/// The position of one family across rows.
struct Cursor {
    family: Bytes,
    time: Range<i64>,
    has_columns: bool,
    /// Whether the filter needs the family to judge a row.
    is_essential: bool,
    /// The query does not select the family, or the filter was done while the cursor was reading.
    is_closed: bool,
    skips_to: Option<Bytes>,
}

#[derive(Default)]
struct RowState {
    /// Whether the filter has rejected the row's key, once it has seen it.
    is_rejected: Option<bool>,
    has_result: bool,
    family: FamilyState,
    /// The included cells, while the filter may take them back.
    held: Vec<Cell>,
    /// The cells of families that are not essential, with their cursors.
    deferred: Vec<(usize, Cell)>,
}

/// The position in the current family of the current row.
#[derive(Default)]
struct FamilyState {
    cursor: Option<usize>,
    is_finished: bool,
    skips_to: Option<Hint>,
    cells: u64,
    /// The last column that the filter has seen.
    qualifier: Option<Bytes>,
    versions: u32,
    is_column_finished: bool,
}

impl Matcher {
    pub(crate) fn for_get(get: &pb::Get) -> Result<Matcher> {
        Matcher::new(Query::of_get(get)?, get.filter.as_ref())
    }

    pub(crate) fn for_scan(scan: &pb::Scan) -> Result<Matcher> {
        Matcher::new(Query::of_scan(scan)?, scan.filter.as_ref())
    }

    fn new(query: Query, filter: Option<&pb::Filter>) -> Result<Matcher> {
        let (filter, size) = match filter {
            Some(filter) => build(filter, query.reversed)?,
            None => (Filter::Everything, Size::default()),
        };
        Ok(Matcher {
            judges_rows: filter.judges_rows(),
            must_see_all_rows: must_see_all_rows(&filter),
            is_done: filter.is_done(),
            query,
            filter,
            size,
            budget: Budget::default(),
            cursors: Vec::new(),
            row_hint: None,
            row: RowState::default(),
            dropped_bytes: 0,
            rows_scanned: 0,
            rows_filtered: 0,
        })
    }

    pub(crate) fn pushdown(&self) -> Pushdown {
        Pushdown::new(&self.query, &self.filter)
    }

    /// Whether [`Matcher::push`] holds the cells of a row back until [`Matcher::end_row`].
    pub(crate) fn needs_whole_row(&self) -> bool {
        self.judges_rows
    }

    /// Whether the filter accepts no further row.
    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// An estimate of the memory that it holds.
    pub(crate) fn memory(&self) -> usize {
        self.size.memory() + self.budget.row_bytes()
    }

    /// Whether the caller should yield now. A matcher fails if it works for too long without this being asked.
    pub(crate) fn end_turn(&mut self) -> bool {
        self.budget.end_turn()
    }

    /// The result for one complete row.
    pub(crate) fn match_row(&mut self, cells: Vec<Cell>) -> Result<Vec<Cell>> {
        let mut out = VecDeque::new();
        for cell in cells {
            self.push(cell, true, &mut out)?;
        }
        self.end_row(&mut out)?;
        Ok(out.into())
    }

    /// Takes the next cell of the current row. If the caller `keeps_row` until it ends, its size is bounded.
    pub(crate) fn push(&mut self, cell: Cell, keeps_row: bool, out: &mut VecDeque<Cell>) -> Result<()> {
        self.budget.spend(CELL_WORK)?;
        self.dropped_bytes += cell.encoded_len();
        let at = self.cursor_of(&cell.family);
        let cursor = &self.cursors[at];
        if cursor.is_essential {
            if let Some(cell) = self.examine(at, cell)? {
                let cell = self.keep(cell, keeps_row || self.judges_rows)?;
                if self.judges_rows {
                    self.row.held.push(cell);
                } else {
                    self.row.has_result = true;
                    out.push_back(cell);
                }
            }
        } else if self.judges_rows && !cursor.is_closed {
            // Any other filter that does not need a family consists of ColumnValueFilters, which exclude that family.
            let cell = self.keep(cell, true)?;
            self.row.deferred.push((at, cell));
        }
        Ok(())
    }

    pub(crate) fn end_row(&mut self, out: &mut VecDeque<Cell>) -> Result<()> {
        if !self.row.held.is_empty() {
            let cells = self.judge_row()?;
            self.row.has_result = !cells.is_empty();
            out.extend(cells);
        }
        let row = mem::take(&mut self.row);
        self.budget.end_row();
        if row.is_rejected.is_some() {
            self.rows_scanned += 1;
            self.rows_filtered += u64::from(!row.has_result);
            self.filter.reset();
            self.is_done = self.filter.is_done();
        }
        Ok(())
    }

    /// What the source may leave out after the cells of `row` that it has delivered.
    pub(crate) fn skippable(&self, row: &[u8], last_family: &[u8]) -> Option<Skip> {
        let is_ahead = |hint: &&Bytes| cmp_rows(hint, row, self.query.reversed).is_gt();
        if let Some(hint) = self.row_hint.as_ref().filter(is_ahead) {
            return Some(Skip::To(hint.clone()));
        }
        let cursor = self.row.family.cursor.map(|at| &self.cursors[at]);
        let has_ended = |cursor: &Cursor| cursor.is_closed || self.row.family.is_finished;
        let is_finished = cursor.is_some_and(|cursor| cursor.family == last_family && has_ended(cursor));
        let is_rejected = self.row.is_rejected == Some(true) && !self.must_see_all_rows;
        (is_finished || is_rejected).then_some(Skip::RestOfRow)
    }

    fn cursor_of(&mut self, family: &Bytes) -> usize {
        let is_current = |at: &usize| self.cursors[*at].family == *family;
        let current = self.row.family.cursor.filter(is_current);
        if let Some(at) = current.or_else(|| (0..self.cursors.len()).find(is_current)) {
            return at;
        }
        let qualifiers = self.query.columns.get(family);
        self.cursors.push(Cursor {
            family: family.clone(),
            time: self.query.time_of(family).clone(),
            has_columns: qualifiers.is_some_and(|qualifiers| !qualifiers.is_empty()),
            is_essential: !self.query.loads_on_demand || self.filter.needs_family(family),
            is_closed: qualifiers.is_none() && !self.query.columns.is_empty(),
            skips_to: None,
        });
        self.cursors.len() - 1
    }

    /// The cell as it belongs in the result, if it does.
    fn examine(&mut self, at: usize, mut cell: Cell) -> Result<Option<Cell>> {
        if !self.reaches_filter(at, &cell)? {
            return Ok(None);
        }
        let code = self.filter.code(&cell, &mut self.budget)?;
        let family = &mut self.row.family;
        let mut is_included = false;
        match code {
            Code::Include | Code::IncludeAndNextColumn => {
                // The filter has seen one version more than the query asks for.
                is_included = family.versions < self.query.versions;
                family.versions = family.versions.saturating_add(1);
                family.is_column_finished = !is_included || code == Code::IncludeAndNextColumn;
            }
            Code::Skip => {}
            Code::NextColumn => family.is_column_finished = true,
            Code::NextFamily => family.is_finished = true,
            Code::Seek => match self.filter.hint(&cell) {
                Some(hint) if !hint.is_ahead_of(&cell, self.query.reversed) => {}
                Some(Hint::Row(row)) => {
                    self.row_hint = (!self.must_see_all_rows).then(|| row.clone());
                    self.cursors[at].skips_to = Some(row);
                }
                hint => family.skips_to = hint,
            },
        }
        family.cells += u64::from(is_included);
        is_included &= family.cells > self.query.offset;
        // HBase checks the limit after it has added a cell, so a limit of 0 returns one.
        if is_included && (self.query.limit).is_some_and(|limit| family.cells >= self.query.offset + limit) {
            family.is_finished = true;
        } else if self.filter.is_done() {
            self.cursors[at].is_closed = true;
        }
        if !is_included || self.row.is_rejected == Some(true) {
            return Ok(None);
        }
        self.filter.transform(&mut cell);
        Ok(Some(cell))
    }

    /// Moves to the cell, and returns whether the filter is asked about it.
    fn reaches_filter(&mut self, at: usize, cell: &Cell) -> Result<bool> {
        let (cursor, reversed) = (&mut self.cursors[at], self.query.reversed);
        cursor
            .skips_to
            .take_if(|row| cmp_rows(row, &cell.row, reversed).is_le());
        if self.is_done || cursor.is_closed || cursor.skips_to.is_some() {
            return Ok(false);
        }
        let node_work = NODE_WORK * self.size.nodes;
        if self.row.is_rejected.is_none() {
            self.budget.spend(node_work)?;
            let is_rejected = self.filter.rejects_key(&cell.row, &mut self.budget)?;
            self.row.is_rejected = Some(is_rejected);
        }
        // A forward scan passes a rejected row by reading it and discarding the result.
        if reversed && self.row.is_rejected == Some(true) {
            return Ok(false);
        }
        let family = &mut self.row.family;
        if family.cursor != Some(at) {
            *family = FamilyState::default();
            family.cursor = Some(at);
            self.budget.spend(node_work)?;
            cursor.is_closed = self.filter.is_done();
        }
        family.skips_to.take_if(|hint| !hint.is_ahead_of(cell, reversed));
        if cursor.is_closed || family.is_finished || family.skips_to.is_some() {
            return Ok(false);
        }
        if family.qualifier.as_ref() != Some(&cell.qualifier) {
            let qualifiers = cursor.has_columns.then(|| self.query.columns.get(&cell.family));
            family.is_column_finished = (qualifiers.flatten()).is_some_and(|set| !set.contains(&cell.qualifier));
            (family.qualifier, family.versions) = (Some(cell.qualifier.clone()), 0);
        }
        if family.is_column_finished || !cursor.time.contains(&cell.timestamp_ms) {
            return Ok(false);
        }
        self.budget.spend(node_work)?;
        Ok(true)
    }

    /// What remains of the held cells, together with the families that were not needed to decide.
    fn judge_row(&mut self) -> Result<Vec<Cell>> {
        let mut cells = mem::take(&mut self.row.held);
        self.filter.retain(&mut cells, &mut self.budget)?;
        if !cells.is_empty() && self.filter.rejects_row() {
            return Ok(Vec::new());
        }
        let essential = cells.len();
        for (at, cell) in mem::take(&mut self.row.deferred) {
            cells.extend(self.examine(at, cell)?);
        }
        if cells.len() > essential {
            cells.sort_by(Cell::cmp_in_row);
        }
        Ok(cells)
    }

    /// Accounts for a cell that outlives the call, and frees it from a buffer that is mostly dropped cells.
    fn keep(&mut self, cell: Cell, is_held: bool) -> Result<Cell> {
        if is_held {
            self.budget.hold(memory_of(&cell))?;
        }
        // A filter that judges rows may still drop the cell.
        if !self.judges_rows {
            self.dropped_bytes = self.dropped_bytes.saturating_sub(cell.encoded_len());
        }
        if self.dropped_bytes <= READ_DROPPED_BYTES_MAX {
            return Ok(cell);
        }
        let mut copy = Bytes::from([&cell.row[..], &cell.qualifier, &cell.value].concat());
        Ok(Cell {
            row: copy.split_to(cell.row.len()),
            qualifier: copy.split_to(cell.qualifier.len()),
            value: copy,
            ..cell
        })
    }
}
