//! [`PointRef`]: the row mutation that devices usually send, whose values are at fixed offsets.
//!
//! ```text
//! 0x05 | column | timestamp (8) | 0x08 | value (8) | 0x80 + column | 0x08 | value (8) | …
//! ```
//! Consecutive rows nearly always have the same columns. With a [`PointShape`], whatever depends only on those is done
//! once, and a cell is not decoded at all.

use super::{Dictionary, Mutations, OP_PUT_INDEXED, OP_PUT_SAME_TIMESTAMP};
use crate::{CellRef, CommitTs, FamilyId};
use bytes::Bytes;

/// A byte, the length of the value, and the value.
const CELL_BYTES: usize = 10;
/// The first cell starts at the last byte of the timestamp.
const FIRST_CELL_AT: usize = 9;

/// Puts of eight-byte values into dictionary columns, with one explicit timestamp.
#[derive(Clone, Copy, Debug)]
pub struct PointRef<'a> {
    /// The timestamp of the puts, in microseconds.
    pub timestamp: i64,
    first_column: u8,
    cells: &'a [[u8; CELL_BYTES]],
    dictionary: &'a Dictionary,
}

impl<'a> Mutations<'a> {
    /// The remaining mutations as a point, if they are one.
    #[inline]
    pub fn as_point(&self) -> Option<PointRef<'a>> {
        let body = { self.reader }.take(self.reader.remaining()).ok()?;
        let (&[OP_PUT_INDEXED, first_column], rest) = body.split_first_chunk()? else {
            return None;
        };
        let timestamp = i64::from_le_bytes(*rest.first_chunk()?);
        let (cells @ [first, others @ ..], []) = body[FIRST_CELL_AT..].as_chunks::<CELL_BYTES>() else {
            return None;
        };
        let is_point = cells.len() == self.remaining
            && timestamp >= 0
            && first_column < OP_PUT_SAME_TIMESTAMP
            && first[1] == 8
            && others
                .iter()
                .all(|cell| cell[0] >= OP_PUT_SAME_TIMESTAMP && cell[1] == 8);
        is_point.then_some(PointRef {
            timestamp,
            first_column,
            cells,
            dictionary: self.dictionary,
        })
    }
}

impl<'a> PointRef<'a> {
    #[inline]
    fn indexes(&self) -> impl Iterator<Item = u8> + use<'a> {
        let others = self.cells[1..].iter().map(|cell| cell[0] - OP_PUT_SAME_TIMESTAMP);
        std::iter::once(self.first_column).chain(others)
    }

    /// The family and qualifier of each cell.
    pub fn columns(&self) -> impl Iterator<Item = (FamilyId, &'a [u8])> + use<'a> {
        let columns = &self.dictionary.columns;
        let found = self.indexes().map_while(|index| columns.get(usize::from(index)));
        found.map(|(family, qualifier)| (*family, &qualifier[..]))
    }

    /// The cells that it writes to `row`.
    pub fn cells(&self, row: &'a [u8], commit_ts: CommitTs) -> impl Iterator<Item = CellRef<'a>> + use<'a> {
        let timestamp = self.timestamp;
        let cell = move |((family, qualifier), value): (_, &'a [u8; 8])| CellRef {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            value,
        };
        self.columns().zip(self.values()).map(cell)
    }

    /// The value of each cell.
    #[inline]
    pub fn values(&self) -> impl ExactSizeIterator<Item = &'a [u8; 8]> + use<'a> {
        self.cells.iter().map(|[_, _, value @ ..]| value)
    }
}

/// Remembers the columns of a point.
#[derive(Debug, Default)]
pub struct PointShape {
    /// Holding it keeps another dictionary from getting its address.
    dictionary: Bytes,
    indexes: Vec<u8>,
}

impl PointShape {
    /// Takes the columns of `point`. Returns false only if they are those that it had.
    #[inline]
    pub fn change_to(&mut self, point: &PointRef<'_>) -> bool {
        let dictionary = &point.dictionary.encoded;
        let is_same = std::ptr::eq::<[u8]>(&*self.dictionary, &**dictionary)
            && self.indexes.len() == point.cells.len()
            && point.indexes().eq(self.indexes.iter().copied());
        if !is_same {
            self.dictionary = dictionary.clone();
            self.indexes.clear();
            self.indexes.extend(point.indexes());
        }
        !is_same
    }
}
