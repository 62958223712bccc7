//! Packed blocks: series blocks with their rows, as a backup reads and loads them.
//!
//! ```text
//! blocks := block*
//! block  := row slice, empty if it is the previous one | family u32 | first i64 | last - first varint | cells varint
//!           | data slice
//! ```
//! Only servers decode `data` (docs/internals/formats/series-block.md). It has one cell per coordinate, and no commit
//! timestamps.

use crate::codec::{Malformed, Reader, put_slice, put_varint};
use crate::{FamilyId, TimestampRange, limits};
use bytes::Bytes;

/// Some cells of one row and family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedBlock<'a> {
    /// The row key, which is not empty.
    pub row: &'a [u8],
    /// The family.
    pub family: FamilyId,
    /// The timestamps of the cells. A load leaves out the cells outside them, so narrowing them cuts the block.
    pub timestamps: TimestampRange,
    /// The number of cells in `data`.
    pub cells: u64,
    /// The encoded cells.
    pub data: &'a [u8],
}

/// Encodes blocks.
#[derive(Debug, Default)]
pub struct BlocksBuilder {
    out: Vec<u8>,
    row: Vec<u8>,
}

impl BlocksBuilder {
    /// Appends a block.
    pub fn push(&mut self, block: PackedBlock<'_>) {
        put_slice(&mut self.out, if self.row == block.row { &[] } else { block.row });
        block.row.clone_into(&mut self.row);
        let TimestampRange { from, to } = block.timestamps;
        self.out.extend_from_slice(&block.family.0.to_le_bytes());
        self.out.extend_from_slice(&from.to_le_bytes());
        put_varint(&mut self.out, to.wrapping_sub(from).cast_unsigned());
        put_varint(&mut self.out, block.cells);
        put_slice(&mut self.out, block.data);
    }

    /// The size so far.
    pub fn bytes_len(&self) -> usize {
        self.out.len()
    }

    /// Returns the encoded blocks, and starts again.
    pub fn finish(&mut self) -> Bytes {
        std::mem::take(self).out.into()
    }
}

/// Calls `each` with every block, in the order in which they were pushed.
pub fn for_each_block<'a>(bytes: &'a [u8], mut each: impl FnMut(PackedBlock<'a>)) -> Result<(), Malformed> {
    let (mut r, mut row) = (Reader::new(bytes), &[][..]);
    while !r.is_empty() {
        row = Some(r.slice(limits::ROW_BYTES_MAX, "row key too long")?)
            .filter(|new| !new.is_empty())
            .unwrap_or(row);
        let (family, from) = (FamilyId(r.u32()?), r.i64()?);
        let to = from.checked_add_unsigned(r.varint()?).filter(|_| !row.is_empty());
        let to = to.ok_or(Malformed("a block has no row, or invalid timestamps"))?;
        each(PackedBlock {
            row,
            family,
            timestamps: TimestampRange { from, to },
            cells: r.varint()?,
            data: r.slice(bytes.len(), "block too long")?,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_round_trip_and_a_repeated_row_is_stored_once() {
        let block = |row, from| PackedBlock {
            row,
            family: FamilyId(7),
            timestamps: TimestampRange { from, to: 9 },
            cells: 2,
            data: b"xy",
        };
        let blocks = [block(b"r", 5), block(b"r", 0), block(b"s", 9)];
        let mut builder = BlocksBuilder::default();
        blocks.iter().for_each(|block| builder.push(*block));
        let (bytes, mut read) = (builder.finish(), Vec::new());
        for_each_block(&bytes, |block| read.push(block)).unwrap();
        assert_eq!((read, bytes.len()), (blocks.to_vec(), 19 + 18 + 19));
        assert!(for_each_block(&bytes[19..], |_| {}).is_err());
    }
}
