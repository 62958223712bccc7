//! Presents series records as ordinary cell entries (see [`crate::key`]), so that one scanner and one GC policy serve
//! both layouts.
//!
//! ```text
//! records, in key order                                         entries
//! esc(row) | family be32 | 0x02 | !start (8) [| number be32]    a  !t9 !c, !t8 !c, …     each column's cells, newest
//!     -> the points and blocks of one time block                b  !t9 !c, …             time block first
//! ```
//! A *group* is the records of one row and family. On entering a group, the iterator collects its qualifiers from the
//! block directories. Each time block is then decoded whole while memory allows, otherwise one column at a time.
//! Unpacked points have no directory, so they are decoded immediately. Encoded records are buffered up to a limit and
//! re-read beyond it, so a row with years of data costs time but not memory.

use super::block::is_block;
use super::columns::{Column, ColumnSet, Qualifiers, digest};
use super::encoding::values::DecodeScratch;
use super::group::{BufferLimits, Group, OpenColumn, TimeBlock, TimeWindow, key_order};
use super::record_key::{
    FAMILY_BYTES, KIND_AFTER_SERIES, KIND_COLUMN, RecordKey, group_len, push_column, push_coordinate, push_start,
    record_start, records_from,
};
use crate::api::EngineError;
use crate::key::{self, DIGEST_BYTES, VALUE_LIVE};
use crate::read::iterator::{EntryIterator, Placement};
use tidemark_base::CommitTs;
use tidemark_base::codec::Malformed;
use tidemark_base::commit_ts::COMMIT_TS_BYTES;

/// An [`EntryIterator`] over the cells in the series records that `B` yields.
pub(crate) struct SeriesIterator<B> {
    records: B,
    limits: BufferLimits,
    /// Families without a window are read in full.
    windows: Vec<TimeWindow>,
    /// `records` is positioned just after the current group.
    past_group: bool,
    group: Group,
    open: OpenColumn,
    at: Option<Position>,
    key: Vec<u8>,
    /// The column whose prefix is in `key`, and the length of that prefix.
    key_column: Option<(usize, usize)>,
    value: Vec<u8>,
    scratch: DecodeScratch,
    /// A previous time block's set, kept to reuse its allocations.
    spare: ColumnSet,
    failed: Option<EngineError>,
}

/// The position of an entry: its column, its time block and its index there in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    column: usize,
    block: usize,
    cell: usize,
}

impl<B: EntryIterator> SeriesIterator<B> {
    /// Iterates over all records.
    #[cfg(test)]
    pub(crate) fn new(records: B, limits: BufferLimits) -> SeriesIterator<B> {
        SeriesIterator::within(records, limits, Vec::new())
    }

    /// Iterates over the time blocks within `windows`.
    pub(crate) fn within(records: B, limits: BufferLimits, windows: Vec<TimeWindow>) -> SeriesIterator<B> {
        SeriesIterator {
            records,
            limits,
            windows,
            past_group: false,
            group: Group::default(),
            open: OpenColumn::default(),
            at: None,
            key: Vec::new(),
            key_column: None,
            value: Vec::new(),
            scratch: DecodeScratch::default(),
            spare: ColumnSet::new(),
            failed: None,
        }
    }

    /// Loads the group of the current record. Returns false at the end.
    fn load(&mut self) -> Result<bool, Malformed> {
        let group = std::mem::take(&mut self.group);
        if let Some(column_set) = group.blocks.into_iter().find_map(|block| block.column_set) {
            self.spare = column_set;
        }
        self.open = OpenColumn::default();
        self.key_column = None;
        let Some((key, _)) = self.records.entry() else {
            self.records_failed();
            return Ok(false);
        };
        self.group.prefix.extend_from_slice(&key[..group_len(key)?]);
        let family = RecordKey::parse(key)?.family;
        let window = self.windows.iter().find(|window| window.family == family).copied();
        if let Some(window) = window {
            let from = records_from(&self.group.prefix, window.timestamps.to, window.length);
            if *key < from[..] {
                self.records.seek(&from);
            }
        }
        let mut qualifiers = Qualifiers::default();
        let (mut buffered, mut entered) = (0, 0);
        self.past_group = true;
        while let Some((key, value)) = self.records.entry() {
            let Some(tail) = key.strip_prefix(&self.group.prefix[..]) else {
                break;
            };
            let start = record_start(tail)?;
            entered += value.len();
            if entered > self.limits.entered_bytes_max {
                let why = "the row is too large for an in-memory read".to_owned();
                self.failed = Some(EngineError::NotInMemory(why));
                self.group = Group::default();
                return Ok(false);
            }
            if window.is_some_and(|window| window.is_past(start)) {
                self.past_group = false;
                break;
            }
            if self.group.blocks.last().is_none_or(|block| block.start != start) {
                self.group.finish_block(&mut qualifiers);
                let decode_now = !is_block(value) && self.group.decoded_cells < self.limits.cells_max;
                self.group.blocks.push(TimeBlock {
                    start,
                    buffered: (!decode_now).then(Vec::new),
                    column_set: decode_now.then(|| {
                        let mut column_set = std::mem::take(&mut self.spare);
                        column_set.clear();
                        column_set
                    }),
                });
            }
            let block = self.group.blocks.last_mut().expect("just pushed");
            if let Some(column_set) = &mut block.column_set {
                column_set.add(value, &mut self.scratch)?;
            } else {
                qualifiers.add(value)?;
                buffered += value.len();
                if buffered > self.limits.bytes_max {
                    block.buffered = None;
                }
                if let Some(buffered) = &mut block.buffered {
                    buffered.push(value.to_vec());
                }
            }
            self.records.next();
        }
        if self.records_failed() {
            self.group = Group::default();
            return Ok(false);
        }
        self.group.finish_block(&mut qualifiers);
        self.group.qualifiers = qualifiers.finish();
        Ok(true)
    }

    /// Returns true if `records` ended with an error, in which case the loaded data is incomplete. The error is
    /// latched, because the next seek would clear it.
    fn records_failed(&mut self) -> bool {
        if self.failed.is_none() && self.records.entry().is_none() {
            self.failed = self.records.status().err();
        }
        self.failed.is_some()
    }

    /// Opens one column of a time block and returns its cell count.
    fn open(&mut self, column: usize, block: usize) -> Result<usize, Malformed> {
        if self.open.location == Some((column, block)) {
            return Ok(self.open.cells);
        }
        self.open.location = None;
        self.open.column_set = None;
        if self.group.blocks[block].column_set.is_none() {
            self.decode_block(block, column)?;
        }
        let column_set = self.group.blocks[block]
            .column_set
            .as_ref()
            .or(self.open.column_set.as_ref());
        let column_set = column_set.expect("the time block was decoded above");
        self.open.column = column_set.find(&self.group.qualifiers[column]);
        self.open.plain = column_set.is_plain();
        self.open.cells = self
            .open
            .column
            .map_or(0, |column| column_set.columns()[column].points.len());
        self.open.order.clear();
        if let Some(column) = self.open.column.filter(|_| !self.open.plain) {
            key_order(column_set, &column_set.columns()[column], &mut self.open.order);
        }
        self.open.location = Some((column, block));
        Ok(self.open.cells)
    }

    /// The open column and the set that it belongs to.
    fn opened(&self, block: usize) -> Option<(&ColumnSet, &Column)> {
        let column_set = self
            .group
            .blocks
            .get(block)?
            .column_set
            .as_ref()
            .or(self.open.column_set.as_ref())?;
        Some((column_set, column_set.columns().get(self.open.column?)?))
    }

    /// Decodes a time block: entirely if it fits within the limit, otherwise only `column`.
    fn decode_block(&mut self, block: usize, column: usize) -> Result<(), Malformed> {
        let qualifier = &self.group.qualifiers[column][..];
        let mut column_set = std::mem::take(&mut self.spare);
        column_set.clear();
        match &self.group.blocks[block].buffered {
            Some(buffered) => {
                let whole = self.group.decoded_cells < self.limits.cells_max;
                for value in buffered {
                    column_set.add_column(value, (!whole).then_some(qualifier), &mut self.scratch)?;
                }
                column_set.normalize();
                if whole {
                    self.group.decoded_cells += column_set.len();
                    self.group.blocks[block].column_set = Some(column_set);
                    return Ok(());
                }
            }
            None => {
                let mut from = self.group.prefix.clone();
                push_start(&mut from, self.group.blocks[block].start);
                self.past_group = false;
                self.records.seek(&from);
                while let Some((_, value)) = self.records.entry().filter(|(key, _)| key.starts_with(&from)) {
                    column_set.add_column(value, Some(qualifier), &mut self.scratch)?;
                    self.records.next();
                }
                column_set.normalize();
                // After a read error the set is incomplete. Latching the error ends the iteration.
                self.records_failed();
            }
        }
        self.open.column_set = Some(column_set);
        Ok(())
    }

    /// Moves to the first existing entry at or after `position`, continuing into later groups.
    fn move_to(&mut self, mut position: Position) -> Result<(), Malformed> {
        loop {
            while position.column < self.group.qualifiers.len() {
                while position.block < self.group.blocks.len() {
                    if position.cell < self.open(position.column, position.block)? {
                        return self.materialize(position);
                    }
                    (position.block, position.cell) = (position.block + 1, 0);
                }
                (position.column, position.block, position.cell) = (position.column + 1, 0, 0);
            }
            if !self.next_group()? {
                self.at = None;
                return Ok(());
            }
            position = Position {
                column: 0,
                block: 0,
                cell: 0,
            };
        }
    }

    fn next_group(&mut self) -> Result<bool, Malformed> {
        if self.group.prefix.is_empty() {
            return Ok(false);
        }
        if !self.past_group {
            self.group.prefix.push(KIND_AFTER_SERIES);
            self.records.seek(&self.group.prefix);
        }
        self.load()
    }

    /// Builds the key and value for an existing position whose column is open.
    fn materialize(&mut self, position: Position) -> Result<(), Malformed> {
        let opened = self.group.blocks[position.block]
            .column_set
            .as_ref()
            .or(self.open.column_set.as_ref());
        let (Some(column_set), Some(column)) = (opened, self.open.column) else {
            return Err(Malformed("no column is open"));
        };
        let column = &column_set.columns()[column];
        let at = self.open.index(position.cell);
        let point = column_set.points()[column.points[at] as usize];
        let inline = column.values[at];
        self.value.clear();
        self.value.push(VALUE_LIVE);
        let digest = inline.with_bytes(column_set.arena(), |bytes| {
            self.value.extend_from_slice(bytes);
            digest(bytes)
        });
        match self.key_column {
            Some((of, length)) if of == position.column => self.key.truncate(length),
            _ => {
                push_column(&mut self.key, &self.group.prefix, &column.qualifier);
                self.key_column = Some((position.column, self.key.len()));
            }
        }
        push_coordinate(&mut self.key, point, digest);
        self.at = Some(position);
        Ok(())
    }

    /// Moves to the group's first entry at or after `target`.
    fn seek_in_group(&mut self, target: &[u8]) -> Result<(), Malformed> {
        let mut column = Vec::new();
        let prefix = &self.group.prefix;
        // A column's cell keys start with the column prefix and the cell kind byte.
        let first = self.group.qualifiers.partition_point(|qualifier| {
            push_column(&mut column, prefix, qualifier);
            column.push(KIND_COLUMN);
            column[..] < *target && !target.starts_with(&column)
        });
        let mut position = Position {
            column: first,
            block: 0,
            cell: 0,
        };
        let Some(qualifier) = self.group.qualifiers.get(first) else {
            return self.move_to(position);
        };
        push_column(&mut column, prefix, qualifier);
        column.push(KIND_COLUMN);
        let inside = target
            .strip_prefix(&column[..])
            .and_then(|tail| tail.first_chunk::<8>());
        if let Some(timestamp) = inside {
            let timestamp = (!u64::from_be_bytes(*timestamp) ^ 1 << 63) as i64;
            // Time blocks that start later hold only newer cells.
            position.block = self.group.blocks.partition_point(|block| block.start > timestamp);
        }
        self.move_to(position)?;
        // The remaining distance is within one column of one time block, or `target` names only a column.
        while self.at.is_some_and(|at| at.column == first) && self.key[..] < *target {
            self.skip_towards(target)?;
        }
        Ok(())
    }

    /// Binary-searches the open column for the first entry at or after `target`, or moves to the next time block.
    fn skip_towards(&mut self, target: &[u8]) -> Result<(), Malformed> {
        let Some(at) = self.at else { return Ok(()) };
        let (mut low, mut high) = (at.cell + 1, self.open.cells);
        while low < high {
            let cell = low + (high - low) / 2;
            self.materialize(Position { cell, ..at })?;
            if self.key[..] < *target {
                low = cell + 1
            } else {
                high = cell
            }
        }
        self.move_to(Position { cell: low, ..at })
    }

    /// Moves to the group's last entry.
    fn move_to_last(&mut self) -> Result<(), Malformed> {
        for column in (0..self.group.qualifiers.len()).rev() {
            for block in (0..self.group.blocks.len()).rev() {
                let cells = self.open(column, block)?;
                if let Some(cell) = cells.checked_sub(1) {
                    return self.materialize(Position { column, block, cell });
                }
            }
        }
        self.at = None;
        Ok(())
    }

    /// Loads the group whose last record is the current one, and moves to its last entry.
    fn load_last(&mut self) -> Result<(), Malformed> {
        self.at = None;
        // A group may have nothing within its window. Continue with the previous group then.
        while let Some((key, _)) = self.records.entry() {
            let prefix = key[..group_len(key)?].to_vec();
            self.records.seek(&prefix);
            self.load()?;
            self.move_to_last()?;
            if self.at.is_some() || self.failed.is_some() {
                return Ok(());
            }
            self.records.seek_before(&prefix);
        }
        // `records` is no longer positioned after the group.
        self.group = Group::default();
        Ok(())
    }

    fn seek_or_fail(&mut self, target: &[u8]) -> Result<(), Malformed> {
        self.at = None;
        // Seek to the start of the target's group, or to the target itself if it names no family.
        let group = key::escaped_len(target)
            .ok()
            .and_then(|row| target.get(..row + FAMILY_BYTES));
        let inside = group.is_some_and(|group| group == self.group.prefix);
        if !inside {
            self.records.seek(group.unwrap_or(target));
            if !self.load()? {
                return Ok(());
            }
        }
        if self.group.prefix[..] >= *target {
            return self.move_to(Position {
                column: 0,
                block: 0,
                cell: 0,
            });
        }
        self.seek_in_group(target)
    }

    fn latch_error(&mut self, result: Result<(), Malformed>) {
        if let Err(malformed) = result {
            self.at = None;
            let prefix = self.group.prefix.clone();
            self.failed = Some(
                self.records
                    .corruption(format!("{malformed}: series records at {prefix:02x?}")),
            );
        }
    }
}

impl<B: EntryIterator> EntryIterator for SeriesIterator<B> {
    fn seek(&mut self, key: &[u8]) {
        let result = self.seek_or_fail(key);
        self.latch_error(result);
    }

    fn seek_before(&mut self, key: &[u8]) {
        self.records.seek_before(key);
        let result = self.load_last();
        self.latch_error(result);
    }

    fn seek_last(&mut self) {
        self.records.seek_last();
        let result = self.load_last();
        self.latch_error(result);
    }

    fn next(&mut self) {
        if let Some(at) = self.at {
            let result = self.move_to(Position {
                cell: at.cell + 1,
                ..at
            });
            self.latch_error(result);
        }
    }

    fn run(&mut self) -> usize {
        match self.at {
            Some(at) if self.open.plain && self.failed.is_none() => self.open.cells - at.cell,
            _ => 0,
        }
    }

    #[inline]
    fn run_cell(&self, n: usize, value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        let at = self.at.filter(|at| at.cell + n < self.open.cells)?;
        let (column_set, column) = self.opened(at.block)?;
        let index = self.open.index(at.cell + n);
        let point = column_set.points()[column.points[index] as usize];
        column.values[index].with_bytes(column_set.arena(), |bytes| value.extend_from_slice(bytes));
        Some((point.timestamp, point.commit_ts))
    }

    fn skip_run(&mut self, n: usize) {
        if let Some(at) = self.at {
            let result = self.move_to(Position {
                cell: at.cell + n,
                ..at
            });
            self.latch_error(result);
        }
    }

    fn skip_column(&mut self) {
        if let Some(at) = self.at {
            let result = self.move_to(Position {
                column: at.column + 1,
                block: 0,
                cell: 0,
            });
            self.latch_error(result);
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        debug_assert!(self.at.is_none() || self.key.len() > COMMIT_TS_BYTES + DIGEST_BYTES);
        self.at
            .filter(|_| self.failed.is_none())
            .map(|_| (&self.key[..], &self.value[..]))
    }

    fn status(&self) -> Result<(), EngineError> {
        match &self.failed {
            Some(failed) => Err(failed.clone()),
            None => self.records.status(),
        }
    }

    fn corruption(&self, message: String) -> EngineError {
        self.records.corruption(message)
    }

    fn placement(&self) -> Placement {
        Placement::SERIES
    }
}

#[cfg(test)]
#[path = "iterator_tests.rs"]
mod tests;
