//! Turns record batches of the wide or the long form into cells.
//!
//! Fields may be in any order. A null is no cell. A value is converted only if it stays the same: narrower numbers,
//! integers that a float holds exactly and the reverse, and any encoding of text or bytes. A timestamp may have any
//! unit and time zone; without a zone it is UTC.

#[cfg(test)]
mod tests;
mod values;

use crate::layout::{self, Column, FAMILY, FAMILY_KEY, Families, QUALIFIER, ROW, TIMESTAMP, VALUE_FIELDS};
use arrow_array::RecordBatch;
use arrow_schema::{DataType, Field, Schema, TimeUnit};
use std::borrow::Cow;
use std::collections::BTreeSet;
use tidemark_base::column_types::ColumnType;
use tidemark_base::limits::ROW_MUTATION_BYTES_MAX;
use tidemark_base::value::{column_name, excerpt};
use tidemark_base::{Error, Reason, Result, Value, ValueType};
use values::{Scalar, Values};

/// Decodes the batches of one schema for one table.
#[derive(Clone, Debug)]
pub struct Decoder {
    families: Families,
    data_types: Vec<DataType>,
    row: usize,
    timestamp: usize,
    unit: TimeUnit,
    /// The fields of text or bytes.
    texts: Vec<usize>,
    fields: CellFields,
}

/// The fields that hold cells, by their index in the schema.
#[derive(Clone, Debug)]
enum CellFields {
    Wide(Vec<(usize, Column, ColumnType)>),
    Long {
        family: usize,
        qualifier: usize,
        values: Vec<usize>,
    },
}

impl Decoder {
    /// Matches a schema with a table's families. It is of the long form if it has `family`, `qualifier`, at least one
    /// of the [value fields](VALUE_FIELDS) and nothing else besides `row` and `timestamp`.
    ///
    /// A wide field's name decides its column. A bare qualifier belongs to `family`, else to the table's default
    /// family, else to the family in the field's metadata.
    ///
    /// Fails with `FAMILY_NOT_FOUND`, with `TYPE_MISMATCH` for a field of an unusable type, and with `REQUEST_INVALID`
    /// if a field is missing or repeated.
    pub fn new(schema: &Schema, families: &Families, family: Option<&str>) -> Result<Decoder> {
        let mut names = BTreeSet::new();
        if let Some(field) = schema.fields().iter().find(|field| !names.insert(field.name())) {
            return Err(repeated(field.name()));
        }
        let (row, timestamp) = (required(schema, ROW)?, required(schema, TIMESTAMP)?);
        check_text(schema.field(row))?;
        let DataType::Timestamp(unit, _) = schema.field(timestamp).data_type() else {
            return Err(unusable(schema.field(timestamp), "a timestamp type"));
        };
        if let Some(family) = family {
            families.types(family)?;
        }
        let others: Vec<usize> = (0..schema.fields().len())
            .filter(|index| ![row, timestamp].contains(index))
            .collect();
        for field in others.iter().map(|index| schema.field(*index)) {
            if value_type(field.data_type()).is_none() && !field.data_type().is_null() {
                return Err(unusable(field, "a float, an integer, a boolean, a string or binary"));
            }
        }
        let fields = match long_fields(schema, &others)? {
            Some(fields) => fields,
            None => wide_fields(schema, &others, families, family)?,
        };
        Ok(Decoder {
            families: families.clone(),
            data_types: schema.fields().iter().map(|field| field.data_type().clone()).collect(),
            row,
            timestamp,
            unit: *unit,
            texts: (0..schema.fields().len())
                .filter(|index| is_text(schema.field(*index)))
                .collect(),
            fields,
        })
    }

    /// Prepares a batch for reading. Fails with `REQUEST_INVALID` unless its types are those of the schema.
    pub fn records(&self, batch: &RecordBatch) -> Result<Records<'_>> {
        if !batch
            .columns()
            .iter()
            .map(|array| array.data_type())
            .eq(&self.data_types)
        {
            let message = "a record batch does not have the schema of the first one";
            return Err(Error::invalid(Reason::RequestInvalid, message).action("write each schema separately"));
        }
        Ok(Records {
            decoder: self,
            arrays: batch
                .columns()
                .iter()
                .map(|array| Values::new(array.as_ref()))
                .collect(),
            len: batch.num_rows(),
        })
    }
}

/// The column type that holds values of an Arrow type, if there is one.
pub fn value_type(data_type: &DataType) -> Option<ValueType> {
    Some(match data_type {
        DataType::Dictionary(_, values) if !matches!(**values, DataType::Dictionary(..)) => return value_type(values),
        DataType::Boolean => ValueType::Bool,
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => ValueType::String,
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView => ValueType::Bytes,
        DataType::FixedSizeBinary(1..) => ValueType::Bytes,
        _ if data_type.is_floating() => ValueType::Float64,
        _ if data_type.is_integer() => ValueType::Int64,
        _ => return None,
    })
}

fn long_fields(schema: &Schema, others: &[usize]) -> Result<Option<CellFields>> {
    let (Some((family, _)), Some((qualifier, _))) = (schema.fields().find(FAMILY), schema.fields().find(QUALIFIER))
    else {
        return Ok(None);
    };
    let is_value = |index: &usize| VALUE_FIELDS.iter().any(|(name, _)| name == schema.field(*index).name());
    let values: Vec<usize> = others.iter().copied().filter(is_value).collect();
    if values.is_empty() {
        return Ok(None);
    }
    let is_extra = |index: &&usize| ![family, qualifier].contains(index) && !values.contains(index);
    if let Some(extra) = others.iter().find(is_extra) {
        let name = excerpt(schema.field(*extra).name().as_bytes());
        let error = Error::invalid(Reason::RequestInvalid, format!("the long form has no field {name:?}"));
        return Err(error.action("remove it; for the wide form, name the fields FAMILY:QUALIFIER"));
    }
    check_text(schema.field(family))?;
    check_text(schema.field(qualifier))?;
    Ok(Some(CellFields::Long {
        family,
        qualifier,
        values,
    }))
}

fn wide_fields(schema: &Schema, others: &[usize], families: &Families, family: Option<&str>) -> Result<CellFields> {
    if others.is_empty() {
        let error = Error::invalid(Reason::RequestInvalid, "the records have only a row and a timestamp");
        return Err(error.action("add a field for each column"));
    }
    let (mut columns, mut seen) = (Vec::new(), BTreeSet::new());
    for index in others {
        let field = schema.field(*index);
        // Metadata survives the renaming of a field, so it must not override the name.
        let recorded = field.metadata().get(FAMILY_KEY).map(String::as_str);
        let column = families.resolve(field.name(), family.or(families.default_family()).or(recorded))?;
        let other = column.is_other().then_some(column.value_type as u8);
        if !seen.insert((column.family.clone(), column.qualifier.clone(), other)) {
            return Err(repeated(&column.full_name()));
        }
        // A field of the null type occupies no bytes, so it must not cost time per record either.
        if !field.data_type().is_null() {
            let column_type = families.types(&column.family)?.column(&column.qualifier);
            columns.push((*index, column, column_type));
        }
    }
    Ok(CellFields::Wide(columns))
}

fn required(schema: &Schema, name: &str) -> Result<usize> {
    schema.fields().find(name).map(|(index, _)| index).ok_or_else(|| {
        Error::invalid(Reason::RequestInvalid, format!("the records have no field {name:?}"))
            .action("name the field with the row key \"row\" and the field with the time \"timestamp\"")
    })
}

fn is_text(field: &Field) -> bool {
    matches!(
        value_type(field.data_type()),
        Some(ValueType::String | ValueType::Bytes)
    )
}

fn check_text(field: &Field) -> Result<()> {
    if is_text(field) {
        Ok(())
    } else {
        Err(unusable(field, "a string or binary"))
    }
}

fn unusable(field: &Field, expected: &str) -> Error {
    let (name, data_type) = (excerpt(field.name().as_bytes()), field.data_type().to_string());
    Error::invalid(
        Reason::TypeMismatch,
        format!("field {name:?} has type {data_type:.200}"),
    )
    .action(format!("convert it to {expected}"))
}

fn repeated(name: &str) -> Error {
    let message = format!("the records have two fields for {:?}", excerpt(name.as_bytes()));
    Error::invalid(Reason::RequestInvalid, message).action("remove or rename one of them")
}

/// The records of one batch.
#[derive(Debug)]
pub struct Records<'a> {
    decoder: &'a Decoder,
    arrays: Vec<Values>,
    len: usize,
}

/// The row and the time of a record's cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The row key. Its length has not been checked.
    pub row: &'a [u8],
    /// Microseconds since 1970; never negative.
    pub timestamp: i64,
}

/// One cell of a record.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell<'a> {
    /// The name of one of the table's families.
    pub family: &'a str,
    /// The qualifier, not escaped.
    pub qualifier: Cow<'a, [u8]>,
    /// The value, which has the column's type.
    pub value: Value,
}

impl Records<'_> {
    /// The number of records.
    pub fn len(&self) -> usize {
        self.len
    }

    /// True if the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of fields.
    pub fn fields_len(&self) -> usize {
        self.arrays.len()
    }

    /// The text and bytes that [`Records::get`] would copy. Fields that share a dictionary or a buffer each count, so
    /// it can be thousands of times the size of the batch.
    pub fn text_bytes(&self, index: usize) -> usize {
        let length = |field: &usize| match self.arrays[*field].get(index) {
            Some(Scalar::Text(text)) => text.len(),
            Some(Scalar::Binary(bytes)) => bytes.len(),
            _ => 0,
        };
        self.decoder.texts.iter().map(length).sum()
    }

    /// Decodes the record at `index`, and replaces the contents of `cells` with its cells. There are none if all its
    /// values are null.
    ///
    /// Fails with `INVALID_ARGUMENT`. The error does not name the record, and does not affect other records.
    pub fn get<'a>(&'a self, index: usize, cells: &mut Vec<Cell<'a>>) -> Result<Record<'a>> {
        debug_assert!(index < self.len, "the index is past the last record");
        cells.clear();
        let (decoder, bytes) = (self.decoder, self.text_bytes(index));
        if bytes > ROW_MUTATION_BYTES_MAX {
            let message = format!("a record of {bytes} bytes is over the limit of {ROW_MUTATION_BYTES_MAX}");
            return Err(Error::invalid(Reason::RowTooLarge, message).action("write its columns in several records"));
        }
        let row = self.text(decoder.row, ROW, index)?;
        let Some(Scalar::Int(time)) = self.arrays[decoder.timestamp].get(index) else {
            return Err(null(TIMESTAMP));
        };
        let timestamp = micros(time, decoder.unit)?;
        match &decoder.fields {
            CellFields::Wide(columns) => {
                for (field, column, column_type) in columns {
                    if let Some(scalar) = self.arrays[*field].get(index) {
                        cells.push(Cell {
                            family: &column.family,
                            qualifier: Cow::Borrowed(&column.qualifier[..]),
                            value: scalar.convert(*column_type, &column.family, &column.qualifier)?,
                        });
                    }
                }
            }
            CellFields::Long {
                family,
                qualifier,
                values,
            } => cells.extend(self.long_cell(*family, *qualifier, values, index)?),
        }
        Ok(Record { row, timestamp })
    }

    fn long_cell(&self, family: usize, qualifier: usize, values: &[usize], index: usize) -> Result<Option<Cell<'_>>> {
        let family = self.text(family, FAMILY, index)?;
        let family = std::str::from_utf8(family).unwrap_or("\u{fffd}");
        let types = self.decoder.families.types(family)?;
        let qualifier = match self.arrays[qualifier].get(index) {
            Some(Scalar::Text(text)) if text.contains('\\') => Cow::Owned(layout::unescape(text)?),
            _ => Cow::Borrowed(self.text(qualifier, QUALIFIER, index)?),
        };
        let mut scalars = values.iter().filter_map(|field| self.arrays[*field].get(index));
        let Some(scalar) = scalars.next() else { return Ok(None) };
        if scalars.next().is_some() {
            let message = format!("column {} has several values", column_name(family, &qualifier));
            return Err(Error::invalid(Reason::RequestInvalid, message).action("set all value fields but one to null"));
        }
        let value = scalar.convert(types.column(&qualifier), family, &qualifier)?;
        Ok(Some(Cell {
            family,
            qualifier,
            value,
        }))
    }

    fn text(&self, field: usize, name: &str, index: usize) -> Result<&[u8]> {
        match self.arrays[field].get(index) {
            Some(Scalar::Text(text)) => Ok(text.as_bytes()),
            Some(Scalar::Binary(bytes)) => Ok(bytes),
            _ => Err(null(name)),
        }
    }
}

fn null(field: &str) -> Error {
    Error::invalid(Reason::RequestInvalid, format!("field {field:?} is null")).action("set it, or remove the record")
}

fn micros(time: i64, unit: TimeUnit) -> Result<i64> {
    let micros = match unit {
        TimeUnit::Second => time.checked_mul(1_000_000),
        TimeUnit::Millisecond => time.checked_mul(1_000),
        TimeUnit::Microsecond => Some(time),
        TimeUnit::Nanosecond if time % 1_000 == 0 => Some(time / 1_000),
        // Rounding could merge two readings into one cell.
        TimeUnit::Nanosecond => {
            let message = format!("the timestamp {time} ns is not a whole number of microseconds");
            return Err(
                Error::invalid(Reason::TimestampInvalid, message).action("round the timestamps to microseconds")
            );
        }
    };
    micros.filter(|micros| *micros >= 0).ok_or_else(|| {
        let message = format!("the timestamp {time} (unit: {unit:?}) is before 1970 or too large");
        Error::invalid(Reason::TimestampInvalid, message).action("check the unit of the timestamp field")
    })
}
