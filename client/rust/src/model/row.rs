//! Read results: rows and cells, and their decoding from the packed wire format.

use crate::error::ClientError;
use crate::model::family_view::FamilyView;
use crate::model::timestamp::Timestamp;
use crate::model::value::cell_value;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::cells::for_each_cell;
use tidemark_base::codec::same_name;
use tidemark_base::value::{Value, ValueType};
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;

/// A row returned by a read or scan, with the cells that matched the filter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row {
    /// The row key.
    pub key: Bytes,
    /// The cells, ordered by family name, then qualifier, then descending timestamp.
    pub cells: Vec<Cell>,
}

/// One version of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cell {
    /// The family name.
    pub family: Arc<str>,
    /// The column qualifier.
    pub qualifier: Bytes,
    /// The timestamp.
    pub timestamp: Timestamp,
    /// The value in its stored form; see [`Cell::typed`].
    pub value: Bytes,
    /// The type of the column, unless the value has another and cannot be converted.
    pub value_type: ValueType,
    /// See [`Cell::into_stored`]. Boxed, because few cells have it.
    pub(crate) encoded: Option<Box<Bytes>>,
}

impl Cell {
    /// A cell as a read would return it, for tests of code that processes rows.
    pub fn new(
        family: impl Into<Arc<str>>,
        qualifier: impl Into<Bytes>,
        timestamp: Timestamp,
        value: impl Into<Value>,
    ) -> Cell {
        let value = value.into();
        Cell {
            family: family.into(),
            qualifier: qualifier.into(),
            timestamp,
            value_type: value.value_type(),
            encoded: None,
            value: match value {
                Value::Bytes(bytes) => bytes,
                other => other.with_stored(Bytes::copy_from_slice),
            },
        }
    }

    /// Returns the value's bytes like [`Cell::value`]. In an untyped column that has been given a type, this method
    /// returns the bytes that were written: 4 for an `int32`, for example.
    pub fn into_stored(self) -> Bytes {
        self.encoded.map_or(self.value, |bytes| *bytes)
    }

    /// True if [`Cell::into_stored`] differs from [`Cell::value`] or may do so, because the column is encoded.
    pub fn is_decoded(&self) -> bool {
        self.encoded.is_some()
    }

    pub(crate) fn from_wire(family: Arc<str>, cell: v1::Cell) -> Cell {
        Cell::new(
            family,
            cell.qualifier,
            Timestamp::from_micros(cell.timestamp),
            cell_value(cell.data),
        )
    }

    /// The value in its column's type. A number or bool that was [stripped](crate::Filter::strip_values) is empty
    /// bytes.
    pub fn typed(&self) -> Value {
        let typed = self.value_type.decode(&self.value);
        typed.unwrap_or_else(|| Value::Bytes(self.value.clone()))
    }

    /// The value as a counter: an `int64`, or a decimal integer in an untyped column. `None` for anything else.
    pub fn counter(&self) -> Option<i64> {
        match self.typed() {
            Value::Int64(count) => Some(count),
            Value::Bytes(text) => std::str::from_utf8(&text).ok()?.parse().ok(),
            _ => None,
        }
    }
}

impl Row {
    /// A row with these cells, which must be [in order](Row::cells).
    pub fn new(key: impl Into<Bytes>, cells: Vec<Cell>) -> Row {
        Row { key: key.into(), cells }
    }

    /// The newest value of a column among this row's cells, in its stored form.
    pub fn value(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<&Bytes> {
        self.cell(family, qualifier).map(|cell| &cell.value)
    }

    /// The newest value of a `float64` column. `None` if there is none, or the column has another type.
    pub fn float64(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<f64> {
        match self.cell(family, qualifier)?.typed() {
            Value::Float64(number) => Some(number),
            _ => None,
        }
    }

    /// The newest value of an `int64` column. `None` if there is none, or the column has another type.
    pub fn int64(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<i64> {
        match self.cell(family, qualifier)?.typed() {
            Value::Int64(number) => Some(number),
            _ => None,
        }
    }

    /// The newest value of a `bool` column. `None` if there is none, or the column has another type.
    pub fn bool(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<bool> {
        match self.cell(family, qualifier)?.typed() {
            Value::Bool(flag) => Some(flag),
            _ => None,
        }
    }

    /// The newest value of a `string` column, or of an untyped one if it is UTF-8.
    pub fn string(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<&str> {
        let cell = self
            .cell(family, qualifier)
            .filter(|cell| cell.value_type.is_bytewise())?;
        std::str::from_utf8(&cell.value).ok()
    }

    /// The newest cell of a column among this row's cells.
    pub fn cell(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<&Cell> {
        let qualifier = qualifier.as_ref();
        let cells = self
            .cells
            .iter()
            .filter(|c| *c.family == *family && c.qualifier == qualifier);
        cells.max_by_key(|c| c.timestamp)
    }
}

impl From<v1::Row> for Row {
    fn from(row: v1::Row) -> Row {
        let mut last: Arc<str> = "".into();
        let cell = |cell: v1::Cell| {
            // Consecutive cells of a family share one allocation for its name.
            if *last != *cell.family {
                last = cell.family.as_str().into();
            }
            Cell::from_wire(last.clone(), cell)
        };
        Row {
            key: row.key,
            cells: row.cells.into_iter().map(cell).collect(),
        }
    }
}

/// Decodes packed cells, grouping consecutive cells with the same key into rows. The results share the message's
/// buffer.
///
/// An unknown family ID means that the routing view is stale. It is reported as [`ErrorKind::Unavailable`], so that the
/// caller refreshes the view and retries.
pub(crate) fn unpack(packed: &Bytes, families: &[FamilyView]) -> Result<Vec<Row>, ClientError> {
    let mut rows: Vec<Row> = Vec::new();
    let mut unknown = None;
    // Consecutive cells almost always belong to the same family.
    let mut last: Option<&FamilyView> = None;
    let walked = for_each_cell(packed, |cell| {
        if last.is_none_or(|family| family.id != cell.family) {
            last = families.iter().find(|family| family.id == cell.family);
        }
        let Some(family) = last else {
            unknown.get_or_insert(cell.family);
            return;
        };
        if rows.last().is_none_or(|row| !same_name(&row.key, cell.row)) {
            // Rows of one response tend to have similar sizes.
            let cells = rows.last().map_or(0, |row| row.cells.len());
            rows.push(Row {
                key: packed.slice_ref(cell.row),
                cells: Vec::with_capacity(cells),
            });
        }
        if let Some(row) = rows.last_mut() {
            let mut buffer = Vec::new();
            let column = family.types.column(cell.qualifier);
            let (value_type, value) = column.read(cell.value, &mut buffer);
            let is_converted = !cell.value.as_ptr_range().contains(&value.as_ptr());
            row.cells.push(Cell {
                family: family.name.clone(),
                qualifier: packed.slice_ref(cell.qualifier),
                timestamp: Timestamp::from_micros(cell.timestamp),
                value: if is_converted {
                    Bytes::copy_from_slice(value)
                } else {
                    packed.slice_ref(value)
                },
                value_type,
                encoded: (column.is_encoded() && !std::ptr::eq(value, cell.value))
                    .then(|| Box::new(packed.slice_ref(cell.value))),
            });
        }
    });
    walked.map_err(|e| ClientError::new(ErrorKind::Corruption, Reason::MessageMalformed, e.to_string()))?;
    match unknown {
        Some(family) => Err(ClientError::new(
            ErrorKind::Unavailable,
            Reason::RoutingOutdated,
            format!("the response contains family {family}, which is not in the cached routing"),
        )),
        None => Ok(rows),
    }
}
