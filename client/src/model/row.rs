//! Read results: rows and cells, and their decoding from the packed wire format.

use crate::error::ClientError;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::Arc;
use tidemark_base::cells::for_each_cell;
use tidemark_base::codec::same_name;
use tidemark_base::{ErrorKind, FamilyId, Reason};
use tidemark_proto::v1;

/// A row returned by a read or scan, with the cells that matched the filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The row key.
    pub key: Bytes,
    /// The cells, ordered by family, then qualifier, then descending timestamp.
    pub cells: Vec<Cell>,
}

/// One version of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The family name.
    pub family: Arc<str>,
    /// The column qualifier.
    pub qualifier: Bytes,
    /// The timestamp, in microseconds since the Unix epoch.
    pub timestamp: i64,
    /// The value.
    pub value: Bytes,
}

impl Row {
    /// The newest value of a column among this row's cells.
    pub fn value(&self, family: &str, qualifier: impl AsRef<[u8]>) -> Option<&Bytes> {
        let qualifier = qualifier.as_ref();
        let cells = self
            .cells
            .iter()
            .filter(|c| *c.family == *family && c.qualifier == qualifier);
        cells.max_by_key(|c| c.timestamp).map(|c| &c.value)
    }
}

impl From<v1::Row> for Row {
    fn from(row: v1::Row) -> Row {
        let mut last: Arc<str> = "".into();
        let cell = |cell: v1::Cell| {
            // Consecutive cells of a family share one allocation for its name.
            if *last != *cell.family {
                last = cell.family.into();
            }
            Cell {
                family: last.clone(),
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                value: cell.value,
            }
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
pub(crate) fn unpack(packed: &Bytes, families: &HashMap<FamilyId, Arc<str>>) -> Result<Vec<Row>, ClientError> {
    let mut rows: Vec<Row> = Vec::new();
    let mut unknown = None;
    // Consecutive cells almost always belong to the same family.
    let mut last: Option<(FamilyId, &Arc<str>)> = None;
    let walked = for_each_cell(packed, |cell| {
        if last.is_none_or(|(id, _)| id != cell.family) {
            last = families.get(&cell.family).map(|name| (cell.family, name));
        }
        let Some((_, family)) = last else {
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
            row.cells.push(Cell {
                family: family.clone(),
                qualifier: packed.slice_ref(cell.qualifier),
                timestamp: cell.timestamp,
                value: packed.slice_ref(cell.value),
            });
        }
    });
    walked.map_err(|e| ClientError::new(ErrorKind::Corruption, Reason::PackedCellsMalformed, e.to_string()))?;
    match unknown {
        Some(family) => Err(ClientError::new(
            ErrorKind::Unavailable,
            Reason::FamilyIdNotFound,
            format!("the response contains family {family}, which is not in the cached routing"),
        )),
        None => Ok(rows),
    }
}
