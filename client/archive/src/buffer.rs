//! Sorts changes into the contents of files: by commit day and kind, and in a file by row, column and timestamp.
//!
//! It copies every key and value, because a slice would keep the stream's whole message in memory.

use crate::limits::LATE_AFTER;
use crate::record::{DAY_MICROS, PUT, Record, ValueRef, delete_record};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_client::{Cell, Change, CommitTs, Operation, Value};

/// The last day of the year 9999, in days since 1970. Delta's dates and statistics end there.
const DAY_MAX: i64 = 2_932_896;
/// About what a map's entry and its allocations take besides the key.
const ENTRY_BYTES: usize = 160;
/// A map allocates room for 11 entries at once.
const ROW_BYTES: usize = 800;

/// The changes since the last files were written.
#[derive(Default)]
pub struct Buffer {
    files: BTreeMap<FileKey, FileContents>,
    bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileKey {
    /// Days since 1970.
    pub commit_day: i32,
    pub kind: Kind,
}

/// Each kind has files of its own, so that statistics let a query skip them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Timely,
    Late,
    /// Puts with a timestamp that statistics cannot express.
    Undated,
    /// Deletes or snapshot ends, with the name of their operation.
    Deletes(&'static str),
}

#[derive(Default)]
pub struct FileContents {
    rows: BTreeMap<Box<[u8]>, Families>,
    /// The strings and bytes that the samples refer to.
    values: Vec<Value>,
    deletes: Vec<Change>,
}

type Families = BTreeMap<Arc<str>, Columns>;
type Columns = BTreeMap<Box<[u8]>, Vec<Sample>>;

struct Sample {
    timestamp: i64,
    commit: CommitTs,
    snapshot: u64,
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
    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(&mut self, change: &Change) {
        let commit_micros = (change.commit.hlc.ms() as i64).saturating_mul(1_000);
        let commit_day = (commit_micros / DAY_MICROS).min(DAY_MAX) as i32;
        if let Operation::Put(cell) = &change.operation {
            let kind = kind_of(cell.timestamp.as_micros(), commit_micros);
            let file = self.files.entry(FileKey { commit_day, kind }).or_default();
            self.bytes += file.push_put(change, cell);
        } else if let Some(record) = delete_record(change) {
            let kind = Kind::Deletes(record.operation);
            let file = self.files.entry(FileKey { commit_day, kind }).or_default();
            file.deletes.extend(record.to_change());
            self.bytes += size_of::<Change>() + ENTRY_BYTES + record.variable_bytes();
        }
    }

    /// Empties the buffer.
    pub fn take(&mut self) -> impl Iterator<Item = (FileKey, FileContents)> + use<> {
        std::mem::take(self).files.into_iter().map(|(key, mut contents)| {
            contents.sort();
            (key, contents)
        })
    }
}

impl FileContents {
    pub fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let families = self
            .rows
            .iter()
            .flat_map(|(row, it)| it.iter().map(move |family| (row, family)));
        let puts = families.flat_map(move |(row, (family, columns))| {
            columns.iter().flat_map(move |(qualifier, samples)| {
                samples.iter().map(move |sample| Record {
                    operation: PUT,
                    row,
                    family: Some(family),
                    qualifier: Some(qualifier),
                    timestamp: Some(sample.timestamp),
                    value: self.value_of(sample),
                    commit: sample.commit,
                    snapshot: sample.snapshot,
                    ..Record::default()
                })
            })
        });
        puts.chain(self.deletes.iter().filter_map(delete_record))
    }

    /// Returns the bytes that it has allocated.
    fn push_put(&mut self, change: &Change, cell: &Cell) -> usize {
        let mut bytes = 0;
        let value = match cell.typed() {
            Value::Float64(number) => SampleValue::Float64(number),
            Value::Int64(number) => SampleValue::Int64(number),
            Value::Bool(flag) => SampleValue::Bool(flag),
            other => {
                bytes += 2 * size_of::<Value>() + cell.value.len();
                self.values.push(match other {
                    Value::Bytes(slice) => Value::Bytes(bytes::Bytes::copy_from_slice(&slice)),
                    text => text,
                });
                SampleValue::Other(self.values.len() - 1)
            }
        };
        // `entry` would copy the keys for every sample.
        let families = match self.rows.get_mut(&*change.row) {
            Some(families) => families,
            None => {
                bytes += ROW_BYTES + change.row.len();
                self.rows.entry(Box::from(&*change.row)).or_default()
            }
        };
        let columns = families.entry(cell.family.clone()).or_default();
        let samples = match columns.get_mut(&*cell.qualifier) {
            Some(samples) => samples,
            None => {
                bytes += ENTRY_BYTES + cell.qualifier.len();
                columns.entry(Box::from(&*cell.qualifier)).or_default()
            }
        };
        let capacity = samples.capacity();
        if samples.len() == capacity {
            // Doubling would leave a third of the buffer unused.
            samples.reserve_exact(capacity / 4 + 1);
        }
        samples.push(Sample {
            timestamp: cell.timestamp.as_micros(),
            commit: change.commit,
            snapshot: change.snapshot,
            value,
        });
        bytes + (samples.capacity() - capacity) * size_of::<Sample>()
    }

    /// Also drops what the stream has repeated.
    fn sort(&mut self) {
        let identity = |sample: &Sample| (sample.timestamp, sample.commit, sample.snapshot);
        let columns = self.rows.values_mut().flat_map(BTreeMap::values_mut);
        for samples in columns.flat_map(BTreeMap::values_mut) {
            samples.sort_unstable_by_key(identity);
            samples.dedup_by_key(|sample| identity(sample));
        }
        self.deletes.sort_by(|one, other| one.row.cmp(&other.row));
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

fn kind_of(timestamp_micros: i64, commit_micros: i64) -> Kind {
    if !(0..DAY_MAX * DAY_MICROS).contains(&timestamp_micros) {
        Kind::Undated
    } else if u128::from(timestamp_micros.abs_diff(commit_micros)) > LATE_AFTER.as_micros() {
        Kind::Late
    } else {
        Kind::Timely
    }
}
