//! Sorts changes into the contents of files: by kind and day, and in a file by row, column and timestamp.
//!
//! It copies every key and value, because a slice would keep the stream's whole message in memory. A fleet sends
//! only a point or two per device into one buffer, so nothing is allocated for each row:
//!
//! ```text
//! keys      d7  d2  d7
//! runs      d7, commit 1, 0..2    d2, commit 2, 2..3    d7, commit 3, 3..5      sorted by key for the file
//! samples   a@1  b@1              a@1                   a@2  b@2                sorted within each row
//! ```

use crate::deletes::Delete;
use crate::delta::Format;
use crate::record::{DAY_MICROS, PUT, Record, ValueRef};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use tidemark_client::{Cell, Change, CommitTs, Value};

/// The last day of the year 9999, in days since 1970. Delta's dates and statistics end there.
pub const DAY_MAX: i32 = 2_932_896;
/// About what a map's entry and its allocations take besides the key.
const ENTRY_BYTES: usize = 160;

/// The changes since the last files were written.
pub struct Buffer {
    format: Format,
    files: BTreeMap<FileKey, FileContents>,
    bytes: usize,
}

/// The records with the same key share a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileKey {
    /// The day of the puts' timestamps, in days since 1970 and at most [`DAY_MAX`]. `None` for deletes.
    pub day: Option<i32>,
    /// The day of the commit timestamps, in [`Format::ByCommitDay`].
    pub commit_day: Option<i32>,
}

impl fmt::Display for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(day) = self.day else {
            return f.write_str("the deletes");
        };
        let date = jiff::civil::date(1970, 1, 1).saturating_add(jiff::SignedDuration::from_hours(24 * i64::from(day)));
        write!(f, "day {date}")
    }
}

#[derive(Default)]
pub struct FileContents {
    /// The row keys of the runs.
    keys: Vec<u8>,
    runs: Vec<Run>,
    samples: Vec<Sample>,
    columns: Vec<Column>,
    /// The index of each in `columns`.
    column_indexes: HashMap<Column, usize>,
    /// The strings and bytes that the samples refer to.
    values: Vec<Value>,
    deletes: Vec<Delete>,
    /// An estimate of its memory.
    bytes: usize,
}

/// A family and a qualifier.
type Column = (Arc<str>, Bytes);

/// Consecutive puts of one row and commit.
struct Run {
    key: Range<usize>,
    samples: Range<usize>,
    commit: CommitTs,
    snapshot: u64,
}

struct Sample {
    column: usize,
    timestamp: i64,
    value: SampleValue,
}

#[derive(Clone, Copy)]
enum SampleValue {
    Float64(f64),
    Int64(i64),
    Bool(bool),
    /// An index into [`FileContents::values`].
    Other(usize),
}

impl Buffer {
    pub fn new(format: Format) -> Buffer {
        Buffer {
            format,
            files: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push_put(&mut self, change: &Change, cell: &Cell) {
        let file = self.file_of(change, Some(day_of(cell.timestamp.as_micros())));
        let bytes = file.push_put(change, cell);
        file.bytes += bytes;
        self.bytes += bytes;
    }

    pub fn push_delete(&mut self, mut delete: Delete) {
        let Some(record) = delete.record() else { return };
        let bytes = size_of::<Delete>() + ENTRY_BYTES + record.variable_bytes();
        delete.detach();
        let file = self.file_of(&delete.change, None);
        file.deletes.push(delete);
        file.bytes += bytes;
        self.bytes += bytes;
    }

    fn file_of(&mut self, change: &Change, day: Option<i32>) -> &mut FileContents {
        let commit_day = match self.format {
            Format::ByCommitDay => Some(day_of((change.commit.hlc.ms() as i64).saturating_mul(1_000))),
            Format::ByDay => None,
        };
        self.files.entry(FileKey { day, commit_day }).or_default()
    }

    /// Removes the largest file. The few late readings of each earlier day can then wait for the commit, instead of
    /// becoming a small file whenever the buffer is full.
    pub fn pop_largest(&mut self) -> Option<(FileKey, FileContents)> {
        let (&key, _) = self.files.iter().max_by_key(|(_, contents)| contents.bytes)?;
        let mut contents = self.files.remove(&key)?;
        self.bytes -= contents.bytes;
        contents.sort();
        Some((key, contents))
    }
}

impl FileContents {
    pub fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let rows = self.runs.chunk_by(|one, other| self.key(one) == self.key(other));
        let mut names = Vec::from_iter(0..self.columns.len());
        names.sort_unstable_by_key(|column| &self.columns[*column]);
        let mut ranks = vec![0; names.len()];
        for (rank, column) in names.into_iter().enumerate() {
            ranks[column] = rank;
        }
        let puts = rows.flat_map(move |runs| self.sorted(runs, &ranks));
        let puts = puts.map(|(run, sample)| {
            let (family, qualifier) = &self.columns[sample.column];
            Record {
                operation: PUT,
                row: self.key(run),
                family: Some(family),
                qualifier: Some(qualifier),
                timestamp: Some(sample.timestamp),
                value: self.value_of(sample),
                commit: run.commit,
                snapshot: run.snapshot,
                ..Record::default()
            }
        });
        puts.chain(self.deletes.iter().filter_map(Delete::record))
    }

    /// The samples of one row, without those that the stream has repeated.
    fn sorted<'a>(&'a self, runs: &'a [Run], ranks: &[usize]) -> Vec<(&'a Run, &'a Sample)> {
        let mut all = Vec::with_capacity(runs.iter().map(|run| run.samples.len()).sum());
        for run in runs {
            all.extend(self.samples[run.samples.clone()].iter().map(|sample| (run, sample)));
        }
        let identity = |(run, it): &(&Run, &Sample)| (ranks[it.column], it.timestamp, run.commit, run.snapshot);
        all.sort_by_key(identity);
        all.dedup_by_key(|each| identity(each));
        all
    }

    fn key(&self, run: &Run) -> &[u8] {
        &self.keys[run.key.clone()]
    }

    /// Returns the bytes that it has added.
    fn push_put(&mut self, change: &Change, cell: &Cell) -> usize {
        let mut bytes = size_of::<Sample>();
        let value = match cell.typed() {
            Value::Float64(number) => SampleValue::Float64(number),
            Value::Int64(number) => SampleValue::Int64(number),
            Value::Bool(flag) => SampleValue::Bool(flag),
            other => {
                bytes += 2 * size_of::<Value>() + cell.value.len();
                self.values.push(match other {
                    Value::Bytes(slice) => Value::Bytes(Bytes::copy_from_slice(&slice)),
                    text => text,
                });
                SampleValue::Other(self.values.len() - 1)
            }
        };
        let column = self.column_of(cell, &mut bytes);
        let index = self.samples.len();
        self.samples.push(Sample {
            column,
            timestamp: cell.timestamp.as_micros(),
            value,
        });
        if let Some(run) = self.runs.last_mut()
            && (run.commit, run.snapshot) == (change.commit, change.snapshot)
            && self.keys[run.key.clone()] == change.row
        {
            run.samples.end += 1;
            return bytes;
        }
        let key = self.keys.len()..self.keys.len() + change.row.len();
        self.keys.extend_from_slice(&change.row);
        self.runs.push(Run {
            key,
            samples: index..index + 1,
            commit: change.commit,
            snapshot: change.snapshot,
        });
        bytes + size_of::<Run>() + change.row.len()
    }

    /// Adds the size of a new column to `bytes`.
    fn column_of(&mut self, cell: &Cell, bytes: &mut usize) -> usize {
        // Most devices send the same columns in the same order.
        let next = self.samples.last().map_or(0, |sample| sample.column + 1);
        let is_it = |(family, qualifier): &Column| *qualifier == cell.qualifier && *family == cell.family;
        if self.columns.get(next).is_some_and(is_it) {
            return next;
        }
        if let Some(index) = self.column_indexes.get(&(cell.family.clone(), cell.qualifier.clone())) {
            return *index;
        }
        *bytes += 2 * ENTRY_BYTES + cell.qualifier.len();
        let column = (cell.family.clone(), Bytes::copy_from_slice(&cell.qualifier));
        self.column_indexes.insert(column.clone(), self.columns.len());
        self.columns.push(column);
        self.columns.len() - 1
    }

    fn sort(&mut self) {
        let keys = &self.keys;
        self.runs.sort_by_key(|run| &keys[run.key.clone()]);
        self.deletes.sort_by(|one, other| one.change.row.cmp(&other.change.row));
    }

    fn value_of(&self, sample: &Sample) -> ValueRef<'_> {
        match sample.value {
            SampleValue::Float64(number) => ValueRef::Float64(number),
            SampleValue::Int64(number) => ValueRef::Int64(number),
            SampleValue::Bool(flag) => ValueRef::Bool(flag),
            SampleValue::Other(at) => match &self.values[at] {
                Value::String(text) => ValueRef::String(text),
                Value::Bytes(bytes) => ValueRef::Bytes(bytes),
                _ => unreachable!("numbers and bools are stored in the sample"),
            },
        }
    }
}

fn day_of(micros: i64) -> i32 {
    (micros / DAY_MICROS).clamp(0, DAY_MAX.into()) as i32
}
