//! Turns the cells of a scan into record batches.

use crate::error::{ParquetError, Result};
use arrow_array::builder::{BinaryBuilder, BooleanBuilder, Float64Builder, Int64Builder, StringBuilder};
use arrow_array::types::TimestampMicrosecondType;
use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::SchemaRef;
use std::sync::Arc;
use tidemark_arrow::layout::{self, Column, RowType, TIME_ZONE, VALUE_FIELDS};
use tidemark_client::{Cell, Value, ValueType};

/// A batch is full at this size, counting 8 bytes for each field, null or not.
const BATCH_BYTES: usize = 4 << 20;

/// The fields of an export.
#[derive(Clone, Debug)]
pub enum Shape {
    /// One record per cell.
    Long,
    /// One record per row and timestamp, with these columns, which are sorted by family and qualifier.
    Wide(Vec<Column>),
}

/// The values of one field.
enum Builder {
    Float64(Float64Builder),
    Int64(Int64Builder),
    Bool(BooleanBuilder),
    String(StringBuilder),
    Bytes(BinaryBuilder),
}

impl Builder {
    fn new(value_type: ValueType) -> Builder {
        match value_type {
            ValueType::Float64 => Builder::Float64(Float64Builder::new()),
            ValueType::Int64 => Builder::Int64(Int64Builder::new()),
            ValueType::Bool => Builder::Bool(BooleanBuilder::new()),
            ValueType::String => Builder::String(StringBuilder::new()),
            ValueType::Bytes => Builder::Bytes(BinaryBuilder::new()),
        }
    }

    fn push(&mut self, cell: Option<&Cell>) -> Result<()> {
        match (self, cell.map(Cell::typed)) {
            (Builder::Float64(values), Some(Value::Float64(value))) => values.append_value(value),
            (Builder::Int64(values), Some(Value::Int64(value))) => values.append_value(value),
            (Builder::Bool(values), Some(Value::Bool(value))) => values.append_value(value),
            (Builder::String(values), Some(Value::String(value))) => values.append_value(value),
            (Builder::Bytes(values), Some(Value::Bytes(value))) => values.append_value(value),
            (Builder::Float64(values), None) => values.append_null(),
            (Builder::Int64(values), None) => values.append_null(),
            (Builder::Bool(values), None) => values.append_null(),
            (Builder::String(values), None) => values.append_null(),
            (Builder::Bytes(values), None) => values.append_null(),
            (_, Some(value)) => {
                let name = cell.map(|cell| format!("{}:{}", cell.family, cell.qualifier.escape_ascii()));
                let (name, own) = (name.unwrap_or_default(), value.value_type());
                let message = format!("column {name} has a value of type {own}, which its schema does not list");
                let action = "omit --wide, or select other columns; see docs/concepts/data-model.md#new-columns";
                return Err(ParquetError::rejected(message, action));
            }
        }
        Ok(())
    }

    fn push_name(&mut self, name: &[u8]) -> Result<()> {
        let not_text = |_| {
            let message = format!("the row key {} is not UTF-8", layout::escape(name));
            ParquetError::rejected(message, "export the keys as bytes with --row-type binary")
        };
        match self {
            Builder::String(values) => values.append_value(std::str::from_utf8(name).map_err(not_text)?),
            Builder::Bytes(values) => values.append_value(name),
            _ => return Err(ParquetError::encoding("a name in a field of numbers")),
        }
        Ok(())
    }

    fn finish(&mut self) -> ArrayRef {
        match self {
            Builder::Float64(values) => Arc::new(values.finish()),
            Builder::Int64(values) => Arc::new(values.finish()),
            Builder::Bool(values) => Arc::new(values.finish()),
            Builder::String(values) => Arc::new(values.finish()),
            Builder::Bytes(values) => Arc::new(values.finish()),
        }
    }
}

/// Collects records.
pub(crate) struct BatchBuilder {
    pub(crate) schema: SchemaRef,
    shape: Shape,
    rows: Builder,
    families: StringBuilder,
    qualifiers: StringBuilder,
    timestamps: Int64Builder,
    values: Vec<Builder>,
    bytes: usize,
}

impl BatchBuilder {
    pub(crate) fn new(shape: Shape, row_type: RowType) -> Result<BatchBuilder> {
        let (schema, values) = match &shape {
            Shape::Long => (
                layout::long_schema(row_type),
                VALUE_FIELDS.iter().map(|field| Builder::new(field.1)).collect(),
            ),
            Shape::Wide(columns) => (
                layout::wide_schema(row_type, columns)
                    .map_err(|error| ParquetError::rejected(error.message(), "omit --wide, or select fewer columns"))?,
                columns.iter().map(|column| Builder::new(column.value_type)).collect(),
            ),
        };
        Ok(BatchBuilder {
            schema,
            shape,
            rows: Builder::new(match row_type {
                RowType::String => ValueType::String,
                RowType::Binary => ValueType::Bytes,
            }),
            families: StringBuilder::new(),
            qualifiers: StringBuilder::new(),
            timestamps: Int64Builder::new(),
            values,
            bytes: 0,
        })
    }

    pub(crate) fn is_wide(&self) -> bool {
        matches!(self.shape, Shape::Wide(_))
    }

    /// Adds a record: one cell, or in the wide form the cells of one timestamp in column order. Returns the number of
    /// cells that have a field. If that is 0, nothing is added.
    pub(crate) fn push(&mut self, row: &[u8], cells: &[Cell]) -> Result<usize> {
        let Some(first) = cells.first() else { return Ok(0) };
        let mut found = 0;
        match &self.shape {
            Shape::Long => {
                self.families.append_value(&first.family);
                self.qualifiers.append_value(layout::escape(&first.qualifier));
                for (values, (_, value_type)) in self.values.iter_mut().zip(VALUE_FIELDS) {
                    values.push((value_type == first.value_type).then_some(first))?;
                }
                self.bytes += first.qualifier.len();
                found = 1;
            }
            Shape::Wide(columns) => {
                let order = |column: &Column, cell: &Cell| {
                    (&column.family[..], &column.qualifier).cmp(&(&cell.family[..], &cell.qualifier))
                };
                let has_field = |cell: &Cell| columns.binary_search_by(|column| order(column, cell)).is_ok();
                if !cells.iter().any(has_field) {
                    return Ok(0);
                }
                let (mut rest, mut values) = (cells.iter().peekable(), self.values.iter_mut());
                for fields in columns.chunk_by(|a, b| (&a.family, &a.qualifier) == (&b.family, &b.qualifier)) {
                    while rest.next_if(|cell| order(&fields[0], cell).is_gt()).is_some() {}
                    let cell = rest.next_if(|cell| order(&fields[0], cell).is_eq());
                    found += usize::from(cell.is_some());
                    // Without a field of its type, the first one rejects the value.
                    let own = |cell: &Cell| fields.iter().position(|field| field.value_type == cell.value_type);
                    let chosen = cell.and_then(own).unwrap_or(0);
                    for (at, values) in values.by_ref().take(fields.len()).enumerate() {
                        values.push(if at == chosen { cell } else { None })?;
                    }
                }
            }
        }
        self.rows.push_name(row)?;
        self.timestamps.append_value(first.timestamp.as_micros());
        let values: usize = cells.iter().map(|cell| cell.value.len()).sum();
        self.bytes += row.len() + values + 8 * self.schema.fields().len();
        Ok(found)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Removes the records.
    pub(crate) fn take(&mut self) -> Result<RecordBatch> {
        self.bytes = 0;
        let mut arrays = vec![self.rows.finish()];
        if !self.is_wide() {
            arrays.push(Arc::new(self.families.finish()));
            arrays.push(Arc::new(self.qualifiers.finish()));
        }
        let timestamps = self.timestamps.finish().reinterpret_cast::<TimestampMicrosecondType>();
        arrays.push(Arc::new(timestamps.with_timezone(TIME_ZONE)));
        arrays.extend(self.values.iter_mut().map(Builder::finish));
        RecordBatch::try_new(self.schema.clone(), arrays).map_err(ParquetError::encoding)
    }
}
