//! Reads a Parquet file record by record, with its values as text, which is the form that `import` converts and checks.

use crate::dataset::ParquetFile;
use crate::error::{ParquetError, Result};
use crate::footer;
use crate::location::wait;
use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int64Type};
use arrow_array::{Array, ArrayRef, Float64Array, RecordBatch};
use arrow_cast::{CastOptions, cast, cast_with_options};
use arrow_schema::{DataType, Schema, TimeUnit};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use jiff::SignedDuration;
use jiff::civil::DateTime;
use object_store::ObjectStoreExt;
use parquet::arrow::arrow_reader::{
    ArrowReaderBuilder, ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder,
};
use parquet::arrow::async_reader::AsyncFileReader;
use parquet::arrow::{ParquetRecordBatchStreamBuilder, ProjectionMask};
use parquet::basic::{Encoding, Type as PhysicalType};
use parquet::errors::{ParquetError as FormatError, Result as FormatResult};
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData};
use parquet::schema::types::Type;
use std::fmt::Write;
use std::ops::Range;
use std::sync::Arc;
use tidemark_arrow::layout::{self, FAMILY_KEY, QUALIFIER_KEY};
use tidemark_client::ValueType;

/// The limits of a decoded batch. The size is estimated from the file's metadata.
const BATCH_BYTES: i64 = 8 << 20;
const BATCH_RECORDS_MAX: i64 = 4_096;
/// The limit if values share prefixes (`DELTA_BYTE_ARRAY`). pyarrow's size statistics omit the shared bytes.
const BATCH_RECORDS_MAX_PREFIXED: i64 = 32;

/// What a field holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Values of a type that columns have. The text of bytes is [escaped](layout::escape).
    Value(ValueType),
    /// Decimal numbers.
    Decimal,
    /// Timestamps with a zone, in units of this many nanoseconds. Their text is RFC 3339.
    Instant(i64),
    /// Timestamps without a zone. Their text is ISO 8601, as is that of dates and times of day, which are strings.
    LocalTime,
}

/// A field that can be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The name in the file.
    pub name: String,
    /// What it holds.
    pub kind: Kind,
    /// The family and qualifier, in a wide export.
    pub column: Option<(String, Vec<u8>)>,
}

type Batches = Box<dyn Iterator<Item = Result<RecordBatch>>>;

/// An open file. It holds a page of each field of a local file, and a compressed row group of a remote one.
pub struct Reader {
    fields: Vec<Field>,
    /// The type of each field in the file.
    types: Vec<DataType>,
    /// For each field, the values that stand for a marker, with the marker's text.
    markers: Vec<Vec<(f64, String)>>,
    unsupported: Vec<String>,
    /// The records that the footer counts, and those read so far.
    records: u64,
    read: u64,
    batches: Batches,
    /// The current batch, in the types of [`Kind::data_type`].
    arrays: Vec<ArrayRef>,
}

impl Kind {
    fn of(data_type: &DataType) -> Option<Kind> {
        use DataType::*;
        Some(match data_type {
            Float16 | Float32 | Float64 => Kind::Value(ValueType::Float64),
            Int8 | Int16 | Int32 | Int64 | UInt8 | UInt16 | UInt32 | UInt64 => Kind::Value(ValueType::Int64),
            Boolean => Kind::Value(ValueType::Bool),
            Utf8 | Date32 | Time32(_) | Time64(_) => Kind::Value(ValueType::String),
            Binary | FixedSizeBinary(_) => Kind::Value(ValueType::Bytes),
            Decimal32(..) | Decimal64(..) | Decimal128(..) | Decimal256(..) => Kind::Decimal,
            Timestamp(_, None) => Kind::LocalTime,
            Timestamp(TimeUnit::Second, _) => Kind::Instant(1_000_000_000),
            Timestamp(TimeUnit::Millisecond, _) => Kind::Instant(1_000_000),
            Timestamp(TimeUnit::Microsecond, _) => Kind::Instant(1_000),
            Timestamp(TimeUnit::Nanosecond, _) => Kind::Instant(1),
            _ => return None,
        })
    }

    /// The type to which an array is converted.
    fn data_type(self, from: &DataType) -> DataType {
        match self {
            // A value above the range of int64 then fails by itself, instead of its whole batch.
            _ if *from == DataType::UInt64 => DataType::Utf8,
            _ if matches!(from, DataType::Utf8View | DataType::BinaryView) => from.clone(),
            Kind::Value(value_type) => layout::data_type(value_type),
            Kind::Instant(_) => DataType::Int64,
            Kind::Decimal | Kind::LocalTime => DataType::Utf8,
        }
    }
}

impl Reader {
    /// Reads the file's footer.
    pub fn open(file: &ParquetFile) -> Result<Reader> {
        let footer = Arc::new(footer::read(file)?);
        // Without the writer's Arrow types, there are no dictionaries, views or large strings to tell apart.
        let plain = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
        let metadata = ArrowReaderMetadata::try_new(footer.clone(), plain).map_err(ParquetError::unreadable)?;
        let annotated = ArrowReaderMetadata::try_new(footer.clone(), ArrowReaderOptions::new()).ok();
        let (mut fields, mut positions, mut unsupported) = (Vec::new(), Vec::new(), Vec::new());
        let stored = metadata.parquet_schema().root_schema().get_fields();
        for (at, (field, stored)) in metadata.schema().fields().iter().zip(stored).enumerate() {
            let Some(kind) = Kind::of(field.data_type()) else {
                if !field.data_type().is_null() {
                    unsupported.push(field.name().clone());
                }
                continue;
            };
            let annotation = annotated.as_ref().and_then(|all| all.schema().fields().get(at));
            positions.push(at);
            fields.push(Field {
                name: field.name().clone(),
                kind: if is_int96(stored) { Kind::Instant(1_000) } else { kind },
                column: annotation.and_then(|field| exported_column(field)),
            });
        }
        let data_type = |at: &usize| metadata.schema().field(*at).data_type().clone();
        let types = positions.iter().map(data_type).collect();
        Ok(Reader {
            types,
            markers: vec![Vec::new(); fields.len()],
            fields,
            unsupported,
            records: u64::try_from(footer.file_metadata().num_rows()).map_err(ParquetError::unreadable)?,
            read: 0,
            batches: batches(file, with_read_types(metadata)?, positions)?,
            arrays: Vec::new(),
        })
    }

    /// Makes `marker` the text of the 32-bit and 16-bit floats that are nearest to `number`. They would otherwise not
    /// match a marker of missing readings: -99.9 is -99.9000015258789 in 32 bits.
    pub fn add_marker(&mut self, number: f64, marker: &str) {
        let exact = Float64Array::from(vec![number]);
        for (data_type, markers) in self.types.iter().zip(&mut self.markers) {
            if matches!(data_type, DataType::Float16 | DataType::Float32)
                && let Ok(rounded) = cast(&exact, data_type).and_then(|narrow| cast(&narrow, &DataType::Float64))
            {
                let rounded = rounded.as_primitive::<Float64Type>().value(0);
                // A number outside the type's range becomes zero or infinite, which are other readings.
                if rounded.is_normal() {
                    markers.push((rounded, marker.to_owned()));
                }
            }
        }
    }

    /// The fields that can be read. The other methods take positions in this list.
    pub fn fields(&self) -> &[Field] {
        &self.fields
    }

    /// The names of the other fields, such as lists and structs, except those whose type has only nulls.
    pub fn unsupported(&self) -> &[String] {
        &self.unsupported
    }

    /// The number of records in the file.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Reads the next batch, and returns its number of records: 0 at the end of the file.
    pub fn next_batch(&mut self) -> Result<usize> {
        let Some(batch) = self.batches.next().transpose()? else {
            return if self.read == self.records {
                Ok(0)
            } else {
                Err(ParquetError::unreadable(format!(
                    "it has {} of {} records",
                    self.read, self.records
                )))
            };
        };
        self.read += batch.num_rows() as u64;
        let strict = CastOptions {
            safe: false,
            ..CastOptions::default()
        };
        let convert = |(array, field): (&ArrayRef, &Field)| {
            let converted = cast_with_options(array, &field.kind.data_type(array.data_type()), &strict);
            converted.map_err(|error| ParquetError::unreadable(format!("field {}: {error}", field.name)))
        };
        let arrays = batch.columns().iter().zip(&self.fields).map(convert);
        self.arrays = arrays.collect::<Result<_>>()?;
        Ok(batch.num_rows())
    }

    /// Appends a value of the current batch to `text`, or returns false if it is null. A float has the fewest digits
    /// that parse back to it.
    pub fn text(&self, field: usize, record: usize, text: &mut String) -> bool {
        let array = &self.arrays[field];
        if array.is_null(record) {
            return false;
        }
        // Writing to a string cannot fail.
        let _ = match (self.nanos(field, record).and_then(in_utc), array.data_type()) {
            (Some(time), _) => write!(text, "{time}Z"),
            (_, DataType::Float64) => {
                let value = array.as_primitive::<Float64Type>().value(record);
                match self.markers[field]
                    .iter()
                    .find(|(rounded, _)| rounded.to_bits() == value.to_bits())
                {
                    Some((_, marker)) => text.write_str(marker),
                    None => write!(text, "{value:?}"),
                }
            }
            (_, DataType::Int64) => write!(text, "{}", array.as_primitive::<Int64Type>().value(record)),
            (_, DataType::Boolean) => write!(text, "{}", array.as_boolean().value(record)),
            (_, DataType::Binary) => text.write_str(&layout::escape(array.as_binary::<i32>().value(record))),
            (_, DataType::BinaryView) => text.write_str(&layout::escape(array.as_binary_view().value(record))),
            (_, DataType::Utf8View) => text.write_str(array.as_string_view().value(record)),
            _ => text.write_str(array.as_string::<i32>().value(record)),
        };
        true
    }

    /// A value of the current batch in nanoseconds since 1970. `None` if it is null or not a [`Kind::Instant`].
    pub fn nanos(&self, field: usize, record: usize) -> Option<i128> {
        let Kind::Instant(unit) = self.fields[field].kind else {
            return None;
        };
        let array = self.arrays[field].as_primitive::<Int64Type>();
        let nanos = || i128::from(array.value(record)) * i128::from(unit);
        array.is_valid(record).then(nanos)
    }
}

/// The column in a field's metadata. Tools keep the metadata of a field that is renamed, and then the name counts.
fn exported_column(field: &arrow_schema::Field) -> Option<(String, Vec<u8>)> {
    let (family, qualifier) = (field.metadata().get(FAMILY_KEY)?, field.metadata().get(QUALIFIER_KEY)?);
    let qualifier = layout::unescape(qualifier).ok()?;
    let name = layout::split_type(field.name()).map_or(&field.name()[..], |(column, _)| column);
    let bare = layout::qualifier_name(&qualifier);
    (name == bare || name == format!("{family}:{bare}")).then(|| (family.to_owned(), qualifier))
}

/// A timestamp as a date and time. `jiff::Timestamp` ends before 9999-12-31, which marks a record as still valid.
fn in_utc(nanos: i128) -> Option<DateTime> {
    let seconds = i64::try_from(nanos / 1_000_000_000).ok()?;
    let since_1970 = SignedDuration::new(seconds, (nanos % 1_000_000_000) as i32);
    DateTime::constant(1970, 1, 1, 0, 0, 0, 0).checked_add(since_1970).ok()
}

/// Spark writes instants as INT96, which has no annotation.
fn is_int96(stored: &Type) -> bool {
    stored.is_primitive() && stored.get_physical_type() == PhysicalType::INT96
}

/// Reads text and bytes as views, so that the records of a batch share a dictionary's values instead of copying them.
/// Reads INT96 as microseconds, because nanoseconds overflow outside the years 1677 to 2262.
fn with_read_types(metadata: ArrowReaderMetadata) -> Result<ArrowReaderMetadata> {
    let stored = metadata.parquet_schema().root_schema().get_fields();
    let has_int96 = stored.iter().any(|field| is_int96(field));
    let fields = metadata.schema().fields().iter().zip(stored).map(|(field, stored)| {
        let data_type = match field.data_type() {
            DataType::Utf8 => DataType::Utf8View,
            DataType::Binary => DataType::BinaryView,
            DataType::Timestamp(..) if is_int96(stored) => DataType::Timestamp(TimeUnit::Microsecond, None),
            other => other.clone(),
        };
        field.as_ref().clone().with_data_type(data_type)
    });
    let schema = Schema::new(fields.collect::<Vec<_>>());
    let options = ArrowReaderOptions::new().with_schema(Arc::new(schema));
    match ArrowReaderMetadata::try_new(metadata.metadata().clone(), options) {
        // Views only save memory, so a file whose nested fields do not accept a given schema is read without them.
        Err(_) if !has_int96 => Ok(metadata),
        hinted => hinted.map_err(ParquetError::unreadable),
    }
}

/// How many records of a row group fit in a batch. The encoded size alone says little about values that repeat.
fn batch_records(group: &RowGroupMetaData) -> i64 {
    let records = group.num_rows().max(1);
    let value_bytes = |chunk: &ColumnChunkMetaData| {
        let variable = chunk.unencoded_byte_array_data_bytes().unwrap_or(0);
        let fixed = i64::from(chunk.column_descr().type_length());
        (variable.max(chunk.uncompressed_size()) / records).max(fixed).max(8)
    };
    let record_bytes = group.columns().iter().map(value_bytes).fold(1, i64::saturating_add);
    let mut encodings = group.columns().iter().flat_map(ColumnChunkMetaData::encodings);
    let limit = if encodings.any(|encoding| encoding == Encoding::DELTA_BYTE_ARRAY) {
        BATCH_RECORDS_MAX_PREFIXED
    } else {
        BATCH_RECORDS_MAX
    };
    (BATCH_BYTES / record_bytes).clamp(1, limit)
}

fn batches(file: &ParquetFile, metadata: ArrowReaderMetadata, fields: Vec<usize>) -> Result<Batches> {
    fn configure<T>(builder: ArrowReaderBuilder<T>, fields: Vec<usize>) -> ArrowReaderBuilder<T> {
        let groups = builder.metadata().row_groups().iter();
        let records = groups.map(batch_records).min().unwrap_or(1);
        let projection = ProjectionMask::roots(builder.parquet_schema(), fields);
        builder.with_projection(projection).with_batch_size(records as usize)
    }
    if let Some(path) = file.path() {
        let local = std::fs::File::open(path).map_err(|error| file.location.failed(error))?;
        let builder = ParquetRecordBatchReaderBuilder::new_with_metadata(local, metadata);
        let batches = configure(builder, fields).build().map_err(ParquetError::unreadable)?;
        return Ok(Box::new(batches.map(|batch| batch.map_err(ParquetError::unreadable))));
    }
    let builder = ParquetRecordBatchStreamBuilder::new_with_metadata(Remote(file.clone()), metadata);
    let mut stream = configure(builder, fields).build().map_err(ParquetError::unreadable)?;
    let file = file.clone();
    let next = move || Some(wait(stream.next())?.map_err(|error| failure(&file, error)));
    Ok(Box::new(std::iter::from_fn(next)))
}

/// Tells an unavailable store from a damaged file.
fn failure(file: &ParquetFile, error: FormatError) -> ParquetError {
    match error {
        FormatError::External(cause) if cause.is::<object_store::Error>() => file.location.failed(&*cause),
        other => ParquetError::unreadable(other),
    }
}

/// Reads ranges of a file through its store.
struct Remote(ParquetFile);

fn external(error: object_store::Error) -> FormatError {
    FormatError::External(Box::new(error))
}

impl AsyncFileReader for Remote {
    fn get_bytes(&mut self, range: Range<u64>) -> BoxFuture<'_, FormatResult<Bytes>> {
        let location = &self.0.location;
        async move {
            location
                .objects
                .get_range(&location.path, range)
                .await
                .map_err(external)
        }
        .boxed()
    }

    fn get_byte_ranges(&mut self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, FormatResult<Vec<Bytes>>> {
        let location = &self.0.location;
        async move {
            location
                .objects
                .get_ranges(&location.path, &ranges)
                .await
                .map_err(external)
        }
        .boxed()
    }

    fn get_metadata<'a>(
        &'a mut self,
        _: Option<&'a ArrowReaderOptions>,
    ) -> BoxFuture<'a, FormatResult<Arc<ParquetMetaData>>> {
        let size = self.0.size;
        async move {
            Ok(Arc::new(
                ParquetMetaDataReader::new().load_and_finish(self, size).await?,
            ))
        }
        .boxed()
    }
}
