//! The archive's schema: one record for each change. Other programs depend on it, so only add columns.
//!
//! Every column is nullable, because Delta needs a writer feature for the others.

use bytes::Bytes;
use delta_kernel::arrow::array::{
    ArrayRef, AsArray, BinaryArray, BooleanArray, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray,
    TimestampMicrosecondArray, new_null_array,
};
use delta_kernel::arrow::datatypes::{self, Float64Type, Int32Type, Int64Type, TimestampMicrosecondType};
use delta_kernel::engine::arrow_conversion::TryIntoArrow;
use delta_kernel::schema::{DataType, SchemaRef, StructField, StructType};
use std::sync::{Arc, LazyLock};
use tidemark_client::{Cell, Change, CommitTs, Hlc, Operation, RegionId, Timestamp, TimestampRange, Value};

pub const PUT: &str = "put";
pub const DELETE: &str = "delete";
pub const DELETE_RANGE: &str = "delete_range";
pub const SNAPSHOT_END: &str = "snapshot_end";
/// Cancels the delete whose other columns it repeats.
pub const UNDO: &str = "undo";
pub const DAY_MICROS: i64 = 86_400_000_000;

/// The columns of a Parquet file, apart from `row_hex`.
pub static FILE_SCHEMA: LazyLock<SchemaRef> = LazyLock::new(|| schema_of(file_columns()));
static ARROW_SCHEMA: LazyLock<datatypes::SchemaRef> =
    LazyLock::new(|| Arc::new(FILE_SCHEMA.as_ref().try_into_arrow().expect("Arrow has these types")));

/// A change that borrows its keys, so that the records of a column can share them.
#[derive(Clone, Copy, Default)]
pub struct Record<'a> {
    pub operation: &'static str,
    pub row: &'a [u8],
    pub family: Option<&'a str>,
    pub qualifier: Option<&'a [u8]>,
    pub timestamp: Option<i64>,
    pub value: ValueRef<'a>,
    pub end_row: Option<&'a [u8]>,
    pub since: Option<i64>,
    pub until: Option<i64>,
    pub commit: CommitTs,
    pub snapshot: u64,
}

#[derive(Clone, Copy, Default)]
pub enum ValueRef<'a> {
    #[default]
    None,
    Float64(f64),
    Int64(i64),
    Bool(bool),
    String(&'a str),
    Bytes(&'a [u8]),
}

impl Record<'_> {
    /// The bytes of its keys and its value.
    pub fn variable_bytes(&self) -> usize {
        let value = match self.value {
            ValueRef::String(text) => text.len(),
            ValueRef::Bytes(bytes) => bytes.len(),
            _ => 0,
        };
        self.row.len() + self.qualifier.map_or(0, <[u8]>::len) + self.end_row.map_or(0, <[u8]>::len) + value
    }

    /// `None` if a column that the operation needs is null. The change owns its bytes.
    pub fn to_change(self) -> Option<Change> {
        let end = self.end_row.map(Bytes::copy_from_slice);
        let qualifier = self.qualifier.map(Bytes::copy_from_slice);
        let family = self.family.map(Arc::from);
        let timestamps = TimestampRange {
            start: self.since.map(Timestamp::from_micros),
            end: self.until.map(Timestamp::from_micros),
        };
        let operation = match self.operation {
            PUT => {
                let timestamp = Timestamp::from_micros(self.timestamp?);
                Operation::Put(Cell::new(family?, qualifier?, timestamp, self.value.to_value()?))
            }
            DELETE => Operation::Delete {
                family,
                qualifier,
                timestamps,
            },
            DELETE_RANGE => Operation::DeleteRange { end, timestamps },
            _ => Operation::SnapshotEnd {
                end,
                family: family?,
                timestamps,
            },
        };
        Some(Change {
            row: Bytes::copy_from_slice(self.row),
            commit: self.commit,
            snapshot: self.snapshot,
            operation,
        })
    }
}

impl ValueRef<'_> {
    fn to_value(self) -> Option<Value> {
        Some(match self {
            ValueRef::None => return None,
            ValueRef::Float64(number) => Value::Float64(number),
            ValueRef::Int64(number) => Value::Int64(number),
            ValueRef::Bool(flag) => Value::Bool(flag),
            ValueRef::String(text) => Value::String(text.to_owned()),
            ValueRef::Bytes(bytes) => Value::Bytes(Bytes::copy_from_slice(bytes)),
        })
    }
}

/// The record of a delete, a range delete or a snapshot end. `None` for a put.
pub fn delete_record(change: &Change) -> Option<Record<'_>> {
    let (operation, family, qualifier, end_row, timestamps) = match &change.operation {
        Operation::Put(_) => return None,
        Operation::Delete {
            family,
            qualifier,
            timestamps,
        } => (DELETE, family.as_deref(), qualifier.as_deref(), None, timestamps),
        Operation::DeleteRange { end, timestamps } => (DELETE_RANGE, None, None, end.as_deref(), timestamps),
        Operation::SnapshotEnd {
            end,
            family,
            timestamps,
        } => (SNAPSHOT_END, Some(&**family), None, end.as_deref(), timestamps),
    };
    // Query engines cannot display the extreme values, which mean the same as no bound.
    let since = timestamps.start.map(Timestamp::as_micros);
    let until = timestamps.end.map(Timestamp::as_micros);
    Some(Record {
        operation,
        row: &change.row,
        family,
        qualifier,
        end_row,
        since: since.filter(|micros| *micros > i64::MIN),
        until: until.filter(|micros| *micros < i64::MAX),
        commit: change.commit,
        snapshot: change.snapshot,
        ..Record::default()
    })
}

/// Delta has no unsigned integers. A clock reaches the sign bit in the year 6429.
pub fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub fn to_batch(records: &[Record]) -> RecordBatch {
    // Most columns of a batch are null, and are not worth a builder.
    macro_rules! column {
        ($array:ty, $record:ident => $field:expr) => {
            if records.iter().any(|$record| $field.is_some()) {
                Some(records.iter().map(|$record| $field).collect::<$array>())
            } else {
                None
            }
        };
    }
    macro_rules! value {
        ($array:ty, $variant:ident) => {
            column!($array, it => if let ValueRef::$variant(value) = it.value { Some(value) } else { None })
        };
    }
    let in_utc = |times: Option<TimestampMicrosecondArray>| shared(times.map(|times| times.with_timezone("UTC")));
    let columns = [
        shared(column!(StringArray, it => Some(it.operation))),
        shared(column!(BinaryArray, it => Some(it.row))),
        shared(column!(StringArray, it => it.family)),
        shared(column!(BinaryArray, it => it.qualifier)),
        in_utc(column!(TimestampMicrosecondArray, it => it.timestamp)),
        shared(value!(Float64Array, Float64)),
        shared(value!(Int64Array, Int64)),
        shared(value!(BooleanArray, Bool)),
        shared(value!(StringArray, String)),
        shared(value!(BinaryArray, Bytes)),
        shared(column!(BinaryArray, it => it.end_row)),
        in_utc(column!(TimestampMicrosecondArray, it => it.since)),
        in_utc(column!(TimestampMicrosecondArray, it => it.until)),
        shared(column!(Int64Array, it => Some(i64::from(it.commit.epoch)))),
        shared(column!(Int64Array, it => Some(signed(it.commit.hlc.0)))),
        shared(column!(Int32Array, it => Some(i32::from(it.commit.region.0)))),
        shared(column!(Int64Array, it => Some(signed(it.snapshot)))),
    ];
    let columns = columns.into_iter().zip(ARROW_SCHEMA.fields());
    let columns = columns.map(|(column, it)| column.unwrap_or_else(|| new_null_array(it.data_type(), records.len())));
    RecordBatch::try_new(ARROW_SCHEMA.clone(), columns.collect()).expect("the columns follow the schema")
}

/// `None` if the batch is not what [`to_batch`] writes.
pub fn from_batch(batch: &RecordBatch) -> Option<Vec<Record<'_>>> {
    let text = |name| Some(batch.column_by_name(name)?.as_string_opt::<i32>()?.iter());
    let binary = |name| Some(batch.column_by_name(name)?.as_binary_opt::<i32>()?.iter());
    let long = |name| Some(batch.column_by_name(name)?.as_primitive_opt::<Int64Type>()?.iter());
    let time = |name| {
        Some(
            batch
                .column_by_name(name)?
                .as_primitive_opt::<TimestampMicrosecondType>()?
                .iter(),
        )
    };
    let mut records = vec![Record::default(); batch.num_rows()];
    let mut fill = Fill(&mut records);
    fill.all(text("operation")?, |it, name| {
        it.operation = [PUT, DELETE, DELETE_RANGE, SNAPSHOT_END, UNDO]
            .into_iter()
            .find(|known| *known == name)
            .unwrap_or("");
    });
    fill.all(binary("row")?, |it, row| it.row = row);
    fill.all(text("family")?, |it, family| it.family = Some(family));
    fill.all(binary("qualifier")?, |it, name| it.qualifier = Some(name));
    fill.all(time("timestamp")?, |it, time| it.timestamp = Some(time));
    let floats = batch
        .column_by_name("value_float64")?
        .as_primitive_opt::<Float64Type>()?;
    fill.all(floats.iter(), |it, value| it.value = ValueRef::Float64(value));
    fill.all(long("value_int64")?, |it, value| it.value = ValueRef::Int64(value));
    let flags = batch.column_by_name("value_bool")?.as_boolean_opt()?;
    fill.all(flags.iter(), |it, value| it.value = ValueRef::Bool(value));
    fill.all(text("value_string")?, |it, value| it.value = ValueRef::String(value));
    fill.all(binary("value_bytes")?, |it, value| it.value = ValueRef::Bytes(value));
    fill.all(binary("end_row")?, |it, row| it.end_row = Some(row));
    fill.all(time("since")?, |it, time| it.since = Some(time));
    fill.all(time("until")?, |it, time| it.until = Some(time));
    fill.all(long("epoch")?, |it, epoch| it.commit.epoch = epoch as u32);
    fill.all(long("hlc")?, |it, hlc| it.commit.hlc = Hlc(hlc as u64));
    let origins = batch.column_by_name("origin")?.as_primitive_opt::<Int32Type>()?;
    fill.all(origins.iter(), |it, id| it.commit.region = RegionId(id as u16));
    fill.all(long("snapshot")?, |it, number| it.snapshot = number as u64);
    records.iter().all(|it| !it.operation.is_empty()).then_some(records)
}

struct Fill<'r, 'a>(&'r mut [Record<'a>]);

impl<'a> Fill<'_, 'a> {
    /// Calls `set` for each value of the column that is not null.
    fn all<T>(&mut self, column: impl Iterator<Item = Option<T>>, set: impl Fn(&mut Record<'a>, T)) {
        for (record, value) in self.0.iter_mut().zip(column) {
            if let Some(value) = value {
                set(record, value);
            }
        }
    }
}

fn shared(array: Option<impl delta_kernel::arrow::array::Array + 'static>) -> Option<ArrayRef> {
    Some(Arc::new(array?))
}

/// The columns of a file, followed by these.
pub fn table_schema(added: &[(&'static str, DataType)]) -> SchemaRef {
    schema_of(file_columns().chain(added.iter().cloned()))
}

fn file_columns() -> impl Iterator<Item = (&'static str, DataType)> {
    [
        ("operation", DataType::STRING),
        ("row", DataType::BINARY),
        ("family", DataType::STRING),
        ("qualifier", DataType::BINARY),
        ("timestamp", DataType::TIMESTAMP),
        ("value_float64", DataType::DOUBLE),
        ("value_int64", DataType::LONG),
        ("value_bool", DataType::BOOLEAN),
        ("value_string", DataType::STRING),
        ("value_bytes", DataType::BINARY),
        ("end_row", DataType::BINARY),
        ("since", DataType::TIMESTAMP),
        ("until", DataType::TIMESTAMP),
        ("epoch", DataType::LONG),
        ("hlc", DataType::LONG),
        ("origin", DataType::INTEGER),
        ("snapshot", DataType::LONG),
    ]
    .into_iter()
}

fn schema_of(columns: impl Iterator<Item = (&'static str, DataType)>) -> SchemaRef {
    let fields = columns.map(|(name, data_type)| StructField::nullable(name, data_type));
    Arc::new(StructType::try_new(fields).expect("the names differ"))
}
