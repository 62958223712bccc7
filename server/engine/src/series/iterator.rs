//! Presents series data as ordinary cell entries (see [`crate::key`]), so that one scanner and one GC policy serve both
//! layouts.
//!
//! ```text
//! the time blocks of a row family                      entries
//! start 9   a b                                         a  !t9 !c, !t8 !c, …     each column's cells, newest
//! start 8   a b                                         b  !t9 !c, !t8 !c, …     time block first
//! ```
//! The iterator loads a time block only when it steps or seeks into it; see [`RowFamilyReader`].

use super::columns::digest;
use super::cursor::RowFamilyCursor;
use super::record_key::{FAMILY_BYTES, KIND_COLUMN, push_column, push_coordinate};
use super::row_family::{BufferLimits, Failure, RowFamilyReader, TimeWindow};
use crate::api::error::EngineError;
use crate::key::{self, VALUE_LIVE};
use crate::read::iterator::{Covering, EntryIterator, Placement};
use crate::read::selection::{Rows, Selection};
use crate::read::values::Comparison;
use tidemark_base::CommitTs;

/// An [`EntryIterator`] over the cells in the row families that `G` yields.
pub(crate) struct SeriesIterator<G> {
    row_family: RowFamilyReader<G>,
    /// The current position, whose column and time block are open in `row_family`.
    at: Option<Position>,
    key: Vec<u8>,
    /// The length of the column's prefix in `key`.
    column_len: usize,
    value: Vec<u8>,
    /// Latched, because the cursor's next seek would clear it.
    failed: Option<EngineError>,
}

/// The position of an entry: its column, the start of its time block and its index there in key order.
#[derive(Clone, Copy, Debug)]
struct Position {
    column: usize,
    start: i64,
    cell: usize,
}

impl<G: RowFamilyCursor> SeriesIterator<G> {
    /// Iterates over all time blocks.
    #[cfg(test)]
    pub(crate) fn new(row_families: G, limits: BufferLimits) -> SeriesIterator<G> {
        SeriesIterator::within(row_families, limits, Vec::new())
    }

    /// Iterates over the time blocks within `windows`.
    pub(crate) fn within(row_families: G, limits: BufferLimits, windows: Vec<TimeWindow>) -> SeriesIterator<G> {
        SeriesIterator {
            row_family: RowFamilyReader::new(row_families, limits, windows),
            at: None,
            key: Vec::new(),
            column_len: 0,
            value: Vec::new(),
            failed: None,
        }
    }

    /// The cursor, which the caller must not move.
    pub(crate) fn row_families_mut(&mut self) -> &mut G {
        &mut self.row_family.cursor
    }

    /// Enters the cursor's row family, or the nearest one in a selected row. Returns false at the end.
    fn enter_row_family(&mut self, forward: bool) -> Result<bool, Failure> {
        let RowFamilyReader { cursor, selection, .. } = &mut self.row_family;
        loop {
            let Some(prefix) = cursor.row_family() else {
                return Ok(false);
            };
            match selection.as_ref().map_or(Rows::Inside, |s| s.locate(prefix, forward)) {
                Rows::Inside => break,
                Rows::Gap(start) if forward => cursor.seek(start)?,
                Rows::Gap(end) => cursor.seek_before(Some(end))?,
                Rows::Past => return Ok(false),
            }
        }
        self.row_family.enter().map(|()| true)
    }

    /// Moves to the row family's first entry from `column` on, ignoring that column's time blocks that start after
    /// `through`. Returns false if there is none.
    fn move_in_row_family(&mut self, column: usize, mut through: i64) -> Result<bool, Failure> {
        self.at = None;
        for column in column..self.row_family.columns().len() {
            if let Some(start) = self.row_family.open(column, through)? {
                let qualifier = &self.row_family.columns()[column].qualifier;
                push_column(&mut self.key, &self.row_family.prefix, qualifier);
                self.column_len = self.key.len();
                self.materialize(Position { column, start, cell: 0 });
                return Ok(true);
            }
            through = i64::MAX;
        }
        Ok(false)
    }

    /// Moves like [`SeriesIterator::move_in_row_family`], but continues into later row families.
    fn move_to(&mut self, mut column: usize, mut through: i64) -> Result<(), Failure> {
        while !self.move_in_row_family(column, through)? {
            self.row_family.cursor.next_row_family()?;
            if !self.enter_row_family(true)? {
                break;
            }
            (column, through) = (0, i64::MAX);
        }
        Ok(())
    }

    /// Moves to a cell of the open column, or to the entry after its last.
    fn move_to_cell(&mut self, at: Position) -> Result<(), Failure> {
        if at.cell < self.row_family.cells() {
            self.materialize(at);
            return Ok(());
        }
        match at.start.checked_sub(1) {
            Some(through) => self.move_to(at.column, through),
            None => self.move_to(at.column + 1, i64::MAX),
        }
    }

    /// Builds the key and value of a cell of the open column.
    fn materialize(&mut self, at: Position) {
        self.value.clear();
        self.value.push(VALUE_LIVE);
        let point = self.row_family.cell(at.cell, &mut self.value);
        self.key.truncate(self.column_len);
        push_coordinate(&mut self.key, point, digest(&self.value[1..]));
        self.at = Some(at);
    }

    fn seek_or_fail(&mut self, target: &[u8]) -> Result<(), Failure> {
        self.at = None;
        // Seek to the target's row family, or to the target itself if it names no family.
        let row_family = key::escaped_len(target)
            .ok()
            .and_then(|row| target.get(..row + FAMILY_BYTES));
        let is_here = row_family.is_some_and(|row_family| row_family == self.row_family.prefix)
            && row_family == self.row_family.cursor.row_family();
        if !is_here {
            self.row_family.cursor.seek(row_family.unwrap_or(target))?;
        }
        if !self.enter_row_family(true)? {
            Ok(())
        } else if self.row_family.prefix[..] >= *target {
            self.move_to(0, i64::MAX)
        } else {
            self.seek_in_row_family(target)
        }
    }

    /// Moves to the first entry at or after `target`, which starts with the row family's prefix.
    fn seek_in_row_family(&mut self, target: &[u8]) -> Result<(), Failure> {
        let (columns, prefix) = (self.row_family.columns(), &self.row_family.prefix);
        // A column's cell keys start with the column prefix and the cell kind byte.
        let cells_prefix = |out: &mut Vec<u8>, qualifier: &[u8]| {
            push_column(out, prefix, qualifier);
            out.push(KIND_COLUMN);
        };
        let cells = &mut self.key;
        let first = columns.partition_point(|column| {
            cells_prefix(cells, &column.qualifier);
            cells[..] < *target && !target.starts_with(cells)
        });
        let timestamp = columns.get(first).and_then(|column| {
            cells_prefix(cells, &column.qualifier);
            target.strip_prefix(&cells[..])?.first_chunk::<8>()
        });
        // Time blocks that start later hold only newer cells.
        let through = timestamp.map_or(i64::MAX, |bytes| (!u64::from_be_bytes(*bytes) ^ 1 << 63) as i64);
        self.move_to(first, through)?;
        while let Some(at) = self.at.filter(|_| self.key[..] < *target) {
            self.skip_towards(at, target)?;
        }
        Ok(())
    }

    /// Binary-searches the open column for the first entry at or after `target`, or moves to the next time block.
    fn skip_towards(&mut self, at: Position, target: &[u8]) -> Result<(), Failure> {
        let (mut low, mut high) = (at.cell + 1, self.row_family.cells());
        while low < high {
            let cell = low + (high - low) / 2;
            self.materialize(Position { cell, ..at });
            if self.key[..] < *target {
                low = cell + 1
            } else {
                high = cell
            }
        }
        self.move_to_cell(Position { cell: low, ..at })
    }

    /// Moves to the first entry of the last row family before `key` that has any. Its last entry would be in the oldest
    /// time block.
    fn seek_back(&mut self, key: Option<&[u8]>) -> Result<(), Failure> {
        self.at = None;
        self.row_family.cursor.seek_before(key)?;
        while self.enter_row_family(false)? && !self.move_in_row_family(0, i64::MAX)? {
            self.row_family.cursor.seek_before(Some(&self.row_family.prefix))?;
        }
        Ok(())
    }

    /// Makes a move, unless an earlier one has failed.
    fn attempt(&mut self, step: impl FnOnce(&mut Self) -> Result<(), Failure>) {
        if self.failed.is_some() {
            return;
        }
        let Err(failure) = step(self) else { return };
        self.at = None;
        self.failed = Some(match failure {
            Failure::Engine(error) => error,
            Failure::Malformed(e) => self.corruption(format!("{e}: series records at {:02x?}", self.row_family.prefix)),
        });
    }
}

impl<G: RowFamilyCursor> EntryIterator for SeriesIterator<G> {
    fn restrict(&mut self, selection: &dyn Fn() -> Selection) {
        debug_assert!(self.at.is_none(), "the iterator has already moved");
        self.row_family.selection = Some(selection());
    }

    fn seek(&mut self, key: &[u8]) {
        self.attempt(|iter| iter.seek_or_fail(key));
    }

    fn seek_before(&mut self, key: &[u8]) {
        self.attempt(|iter| iter.seek_back(Some(key)));
    }

    fn seek_last(&mut self) {
        self.attempt(|iter| iter.seek_back(None));
    }

    fn next(&mut self) {
        self.skip_run(1);
    }

    fn run(&mut self) -> usize {
        let at = self.at.filter(|_| self.row_family.is_run());
        at.map_or(0, |at| self.row_family.cells() - at.cell)
    }

    #[inline]
    fn run_cell(&self, n: usize, value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        let at = self.at.filter(|at| at.cell + n < self.row_family.cells())?;
        let point = self.row_family.cell(at.cell + n, value);
        Some((point.timestamp, point.commit_ts))
    }

    fn skip_run(&mut self, n: usize) {
        if let Some(at) = self.at {
            let cell = at.cell + n;
            self.attempt(|iter| iter.move_to_cell(Position { cell, ..at }));
        }
    }

    fn finish_run(&mut self, n: usize, comparison: Comparison) {
        let Some(at) = self.at.filter(|at| at.cell + n == self.row_family.cells()) else {
            return self.skip_run(n);
        };
        self.attempt(
            |iter| match iter.row_family.skip_unmatched(at.column, at.start, comparison)? {
                Some(through) => iter.move_to(at.column, through),
                None => iter.move_to(at.column + 1, i64::MAX),
            },
        );
    }

    fn skip_deleted(&mut self, tombstone: Covering) {
        if let Some(at) = self.at {
            (self.row_family).skip_deleted(at.column, tombstone.from..at.start, tombstone.commit_ts);
        }
    }

    fn versions_max(&mut self) -> u64 {
        // The read fails anyway when it reaches what is malformed.
        self.row_family.versions_max().unwrap_or(u64::MAX)
    }

    fn skip_column(&mut self) {
        if let Some(at) = self.at {
            self.attempt(|iter| iter.move_to(at.column + 1, i64::MAX));
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.at.map(|_| (&self.key[..], &self.value[..]))
    }

    fn status(&self) -> Result<(), EngineError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn corruption(&self, message: String) -> EngineError {
        self.row_family.cursor.corruption(message)
    }

    fn placement(&self) -> Placement {
        Placement::SERIES
    }
}

#[cfg(test)]
#[path = "iterator_tests.rs"]
mod tests;
