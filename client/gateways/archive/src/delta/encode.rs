//! Encodes a Parquet file in memory, and collects its statistics for the Delta log.

use crate::buffer::{DAY_MAX, FileKey};
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, ROW_GROUP_BYTES};
use crate::record::{FILE_SCHEMA, Record, to_batch};
use delta_kernel::arrow::array::{Array, ArrayRef, AsArray, BinaryArray, Int64Array, RecordBatch};
use delta_kernel::arrow::array::{StringArray, StringBuilder, StructArray};
use delta_kernel::arrow::compute::{max_string, min_string};
use delta_kernel::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use delta_kernel::expressions::ColumnName;
use delta_kernel::parquet::arrow::ArrowWriter;
use delta_kernel::parquet::basic::{Compression, ZstdLevel};
use delta_kernel::parquet::file::properties::WriterProperties;
use delta_kernel::{KernelError, KernelResult};
use delta_kernel_default_engine::stats::FileStatsAccumulator;
use std::sync::Arc;

/// A Parquet file that is being written.
pub(super) struct Encoder {
    pub(super) key: FileKey,
    pub(super) records: u64,
    writer: ArrowWriter<Vec<u8>>,
    statistics: FileStatsAccumulator,
    /// The name of `row_hex` in the file.
    row_hex: String,
    /// The bounds of that column. The kernel would cut them after 16 bytes of the key, which a whole site may share.
    first_row: String,
    last_row: String,
}

/// A complete Parquet file.
pub(super) struct Encoded {
    pub(super) parquet: Vec<u8>,
    pub(super) statistics: StructArray,
}

impl Encoder {
    pub(super) fn new(key: FileKey, schema: SchemaRef, row_hex: &str) -> KernelResult<Encoder> {
        let mut columns = vec![ColumnName::new(["operation"]), ColumnName::new(["hlc"])];
        // Statistics cannot express the timestamps after the last day.
        if key.day != Some(DAY_MAX) {
            columns.push(ColumnName::new(["timestamp"]));
        }
        Ok(Encoder {
            key,
            records: 0,
            writer: ArrowWriter::try_new(Vec::new(), schema, Some(writer_properties()))?,
            statistics: FileStatsAccumulator::new(&columns, &FILE_SCHEMA),
            row_hex: row_hex.to_owned(),
            first_row: String::new(),
            last_row: String::new(),
        })
    }

    /// A file of these records, which must be sorted by row.
    pub(super) fn of_records<'a>(
        key: FileKey,
        records: impl Iterator<Item = Record<'a>>,
        row_hex: &str,
    ) -> KernelResult<Encoder> {
        let end = FILE_SCHEMA.fields().len();
        let mut encoder = Encoder::new(key, with_row_hex(&to_batch(&[]), row_hex, end)?.schema(), row_hex)?;
        let mut records = records.peekable();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some(record) = records.next() {
            batch_bytes += record.variable_bytes() + 2 * record.row.len();
            batch.push(record);
            if batch.len() == BATCH_RECORDS_MAX || batch_bytes >= BATCH_BYTES_MAX || records.peek().is_none() {
                encoder.add(&with_row_hex(&to_batch(&batch), row_hex, end)?)?;
                batch.clear();
                batch_bytes = 0;
            }
        }
        Ok(encoder)
    }

    pub(super) fn add(&mut self, batch: &RecordBatch) -> KernelResult<()> {
        let rows = batch.column_by_name(&self.row_hex);
        let rows = rows.and_then(|rows| rows.as_string_opt::<i32>());
        let rows = rows.ok_or_else(|| KernelError::generic("a batch lacks the column row_hex"))?;
        if let Some(first) = min_string(rows)
            && (self.records == 0 || first < self.first_row.as_str())
        {
            self.first_row = first.to_owned();
        }
        if let Some(last) = max_string(rows)
            && last > self.last_row.as_str()
        {
            self.last_row = last.to_owned();
        }
        self.statistics.merge(batch)?;
        self.writer.write(batch)?;
        self.records += batch.num_rows() as u64;
        Ok(())
    }

    /// The size so far. It is too high by what compression will save in the open pages.
    pub(super) fn estimated_bytes(&self) -> usize {
        self.writer.bytes_written() + self.writer.in_progress_size()
    }

    /// Ends the row group, and returns the exact size so far.
    pub(super) fn flush(&mut self) -> KernelResult<usize> {
        self.writer.flush()?;
        Ok(self.writer.bytes_written())
    }

    pub(super) fn finish(self) -> KernelResult<Encoded> {
        let statistics = self.statistics.finish()?.expect("no caller encodes an empty file");
        let mut sections = Vec::new();
        for (field, section) in statistics.fields().iter().zip(statistics.columns()) {
            let value: Option<ArrayRef> = match field.name().as_str() {
                "nullCount" => Some(Arc::new(Int64Array::from(vec![0]))),
                "minValues" => Some(Arc::new(StringArray::from(vec![self.first_row.as_str()]))),
                "maxValues" => Some(Arc::new(StringArray::from(vec![self.last_row.as_str()]))),
                _ => None,
            };
            let section = match value {
                Some(value) => with_field(section.as_struct(), &self.row_hex, value),
                None => section.clone(),
            };
            sections.push(named(field.name(), section));
        }
        Ok(Encoded {
            parquet: self.writer.into_inner()?,
            statistics: StructArray::from(sections),
        })
    }
}

/// The statistics of a file of which only the number of records is known.
pub(super) fn count_statistics(records: u64) -> StructArray {
    let count = Arc::new(Int64Array::from(vec![records as i64]));
    StructArray::from(vec![named("numRecords", count)])
}

fn with_field(section: &StructArray, name: &str, value: ArrayRef) -> ArrayRef {
    let mut fields = Vec::from_iter(section.fields().iter().cloned().zip(section.columns().iter().cloned()));
    fields.push(named(name, value));
    Arc::new(StructArray::from(fields))
}

fn named(name: &str, value: ArrayRef) -> (Arc<Field>, ArrayRef) {
    (Arc::new(Field::new(name, value.data_type().clone(), true)), value)
}

pub(super) fn rows_of(batch: &RecordBatch) -> KernelResult<&BinaryArray> {
    let rows = batch.column_by_name("row").and_then(|rows| rows.as_binary_opt::<i32>());
    rows.ok_or_else(|| KernelError::generic("a batch lacks the binary column row"))
}

/// Inserts the column `row_hex` at `index`. Its digits are upper case, like those of `hex` in DuckDB and Spark.
pub(super) fn with_row_hex(batch: &RecordBatch, name: &str, index: usize) -> KernelResult<RecordBatch> {
    let rows = rows_of(batch)?;
    let mut texts = StringBuilder::with_capacity(rows.len(), 0);
    let mut previous: &[u8] = &[];
    let mut text = String::new();
    for row in rows {
        let row = row.unwrap_or_default();
        if row != previous {
            text = hex::encode_upper(row);
            previous = row;
        }
        texts.append_value(&text);
    }
    let mut fields = batch.schema().fields().to_vec();
    fields.insert(index, Arc::new(Field::new(name, DataType::Utf8, true)));
    let mut columns = batch.columns().to_vec();
    columns.insert(index, Arc::new(texts.finish()));
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}

/// The columns of a row repeat the same timestamps and clock values, which zstd finds only in the plain encoding: each
/// takes 0.5 bytes a sample instead of 2.7 with deltas.
fn writer_properties() -> WriterProperties {
    WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::try_new(3).expect("zstd has this level")))
        .set_column_dictionary_enabled("timestamp".into(), false)
        .set_column_dictionary_enabled("hlc".into(), false)
        .set_max_row_group_bytes(Some(ROW_GROUP_BYTES))
        .build()
}
