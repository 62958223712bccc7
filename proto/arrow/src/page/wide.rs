//! The wide form: aligns the columns of a row by timestamp.

use super::output::{ArrayBuilder, Output, Words};
use super::{Collector, Position, Selection, Stride, unexpected_decoding};
use crate::layout::Form;
use std::sync::Arc;
use tidemark_base::aggregate::Values;
use tidemark_base::{FamilySettings, Result, ValueType};

/// A timestamp and a value in [`Words`].
type Sample = (i64, u64);

/// What a buffered cell takes, without the bytes of a value that is not a number.
pub(super) const CELL_BYTES: usize = size_of::<Sample>();
/// The most that a field takes per record: a word and a validity bit.
const FIELD_BYTES: usize = 9;
/// The fields before the columns: row and timestamp.
const KEY_FIELDS: usize = 2;
/// The timestamp of all cells of a state. A scan that resumes at this timestamp reads the whole row.
const STATE_TIMESTAMP: i64 = i64::MIN;

pub(super) struct Wide {
    selection: Arc<Selection>,
    /// A row is cut once its records take this much. Those of a sparse row take far more than its cells.
    row_bytes: usize,
    /// The cells of each source.
    columns: Vec<Vec<Sample>>,
    /// The timestamps of the cells that make a record but are not read.
    unread: Vec<i64>,
    words: Words,
    /// The first source of the selected column. Those for its other types follow.
    current: usize,
    /// The timestamps and sizes of the row's records.
    records: Vec<i64>,
    sizes: Vec<usize>,
    /// In [`Form::State`], the time of the row's newest reading.
    newest_reading: Option<i64>,
}

impl Wide {
    pub(super) fn new(selection: Arc<Selection>, row_bytes: usize) -> Wide {
        Wide {
            columns: vec![Vec::new(); selection.sources.len()],
            selection,
            row_bytes,
            unread: Vec::new(),
            words: Words::default(),
            current: 0,
            records: Vec::new(),
            sizes: Vec::new(),
            newest_reading: None,
        }
    }

    /// Finds the timestamps at which a returned column has a cell and all conditions hold.
    fn find_records(&mut self) -> Result<()> {
        self.records.clone_from(&self.unread);
        let mut previous: &[Sample] = &[];
        for (source, cells) in self.selection.sources.iter().zip(&self.columns) {
            // The columns of a row usually have the same timestamps.
            let is_repeat = cells.len() == previous.len() && cells.iter().zip(previous).all(|(a, b)| a.0 == b.0);
            let counts = source.field.is_some() || self.selection.recorded.contains(&source.family);
            if counts && !cells.is_empty() && !is_repeat {
                self.records.extend(cells.iter().map(|cell| cell.0));
                previous = cells;
            }
        }
        self.records.sort();
        self.records.dedup();
        for (source, condition) in &self.selection.conditions {
            let Some(source) = *source else { continue };
            let value_type = self.selection.sources[source].value_type;
            let mut matching = Vec::new();
            for (at, word) in matches(&self.records, &self.columns[source]) {
                let holds = |stored: &[u8]| condition.holds(value_type, stored);
                if self.words.with_stored(value_type, word, holds)? {
                    matching.push(self.records[at]);
                }
            }
            self.records = matching;
        }
        Ok(())
    }

    /// Gives the row's cells one timestamp, so that they make one record. Returns the time of the newest reading.
    fn align_state(&mut self) -> Option<i64> {
        let Selection { families, sources, .. } = &*self.selection;
        let is_series = |family: &FamilySettings| family.layout.block_micros().is_some();
        let mut newest = None;
        for (source, cells) in sources.iter().zip(&mut self.columns) {
            for cell in cells {
                if is_series(&families[source.family]) {
                    newest = newest.max(Some(cell.0));
                }
                cell.0 = STATE_TIMESTAMP;
            }
        }
        newest
    }

    fn measure_records(&mut self, row: &[u8], fields: usize) {
        self.sizes.clear();
        self.sizes.resize(self.records.len(), row.len() + fields * FIELD_BYTES);
        for (source, cells) in self.selection.sources.iter().zip(&self.columns) {
            if source.field.is_some() && source.value_type.is_bytewise() {
                for (at, word) in matches(&self.records, cells) {
                    self.sizes[at] += self.words.bytes(word).len();
                }
            }
        }
    }

    /// Appends some of the row's records to the current batch.
    fn append(&self, row: &[u8], records: &[i64], out: &mut Output) {
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return;
        };
        records.iter().for_each(|_| out.arrays[0].push(row));
        match (self.selection.form, self.newest_reading) {
            (Form::State, Some(timestamp)) => out.arrays[1].extend([timestamp as u64].into_iter()),
            (Form::State, None) => out.arrays[1].push_nulls(1),
            _ => out.arrays[1].extend(records.iter().map(|timestamp| *timestamp as u64)),
        }
        for (source, cells) in self.selection.sources.iter().zip(&self.columns) {
            let Some(field) = source.field else { continue };
            let cells = &cells[cells.partition_point(|cell| cell.0 < *first)..];
            let cells = &cells[..cells.partition_point(|cell| cell.0 <= *last)];
            self.append_column(source.value_type, cells, records, &mut out.arrays[KEY_FIELDS + field]);
        }
    }

    fn append_column(&self, value_type: ValueType, cells: &[Sample], records: &[i64], array: &mut ArrayBuilder) {
        let is_full = cells.len() == records.len() && cells.iter().zip(records).all(|(cell, at)| cell.0 == *at);
        if is_full && value_type.is_numeric() {
            return array.extend(cells.iter().map(|cell| cell.1));
        }
        let mut written = 0;
        for (at, word) in matches(records, cells) {
            array.push_nulls(at - written);
            self.words.with_stored(value_type, word, |stored| array.push(stored));
            written = at + 1;
        }
        array.push_nulls(records.len() - written);
    }
}

/// The index of each record that has a cell, with the cell's word. Both lists ascend.
fn matches(records: &[i64], cells: &[Sample]) -> impl Iterator<Item = (usize, u64)> {
    let mut at = 0;
    cells.iter().filter_map(move |(timestamp, word)| {
        if records.get(at)? < timestamp {
            at += records[at..].partition_point(|record| record < timestamp);
        }
        let is_match = records.get(at)? == timestamp;
        at += usize::from(is_match);
        is_match.then(|| (at - 1, *word))
    })
}

impl Collector for Wide {
    fn select(&mut self, family: usize, qualifier: &[u8]) -> Option<ValueType> {
        let (sources, key) = (&self.selection.sources, (family, qualifier));
        // Blocks list their columns in order, and the cells layout repeats a column for each cell.
        let is_wanted = |at: &usize| sources.get(*at).is_some_and(|source| source.key() == key);
        let nearby = [self.current, self.current + 1].into_iter().find(is_wanted);
        self.current =
            nearby.or_else(|| Some(sources.partition_point(|source| source.key() < key)).filter(is_wanted))?;
        Some(sources[self.current].value_type)
    }

    fn add(&mut self, timestamp: i64, value_type: ValueType, stored: &[u8]) -> Result<bool> {
        let (first, rest) = (
            &self.selection.sources[self.current],
            &self.selection.sources[self.current..],
        );
        let mut of_column = rest
            .iter()
            .take_while(|source| std::ptr::eq(*source, first) || source.key() == first.key());
        let Some(offset) = of_column.position(|source| source.value_type == value_type) else {
            if self.selection.recorded.contains(&first.family) {
                self.unread.push(timestamp);
            }
            return Ok(false);
        };
        let word = self.words.pack(value_type, stored);
        self.columns[self.current + offset].push((timestamp, word));
        Ok(true)
    }

    fn add_numbers(&mut self, timestamps: &[i64], values: Values<'_>) -> Result<()> {
        // The newest block comes first. With each block reversed, a column descends, and sorting it takes one pass.
        let (cells, timestamps) = (&mut self.columns[self.current], timestamps.iter().copied());
        match values {
            Values::Floats(values) => cells.extend(timestamps.zip(values.iter().map(|v| v.to_bits())).rev()),
            Values::Integers(values) => cells.extend(timestamps.zip(values.iter().map(|v| *v as u64)).rev()),
            Values::Decimals(_) | Values::Skipped => return Err(unexpected_decoding()),
        }
        Ok(())
    }

    fn add_unread(&mut self, timestamps: &[i64]) {
        // The columns of a block usually have the same timestamps.
        if !self.unread.ends_with(timestamps) {
            self.unread.extend_from_slice(timestamps);
        }
    }

    fn write(&mut self, row: &[u8], out: &mut Output) -> Result<Option<Position>> {
        for cells in &mut self.columns {
            cells.sort_by_key(|cell| cell.0);
        }
        if self.selection.form == Form::State {
            self.newest_reading = self.align_state();
        }
        self.find_records()?;
        let (Some(&first), Some(&last)) = (self.records.first(), self.records.last()) else {
            return Ok(None);
        };
        self.selection.check_row(row)?;
        self.measure_records(row, out.arrays.len());
        let (mut written, bytes_before) = (0, out.total_bytes());
        loop {
            let fitting = self.sizes[written..].iter().take_while(|size| out.reserve(**size));
            let end = written + fitting.count();
            self.append(row, &self.records[written..end], out);
            written = end;
            let Some(&timestamp) = self.records.get(written) else {
                return Ok(None);
            };
            let next = Position::at(row, timestamp);
            if out.total_bytes() - bytes_before > self.row_bytes {
                let span = timestamp.abs_diff(first);
                let stride = Some(Stride { span, last });
                return Ok(Some(Position { stride, ..next }));
            }
            out.end_batch(next)?;
        }
    }

    fn clear(&mut self) {
        self.columns.iter_mut().for_each(Vec::clear);
        self.unread.clear();
        self.words.clear();
    }
}
