//! Cell blocks in the format of `KeyValueCodec` and `KeyValueCodecWithTags`. Numbers are big-endian.
//!
//! ```text
//! block := (length:u32 cell)*
//! cell  := key_length:u32 value_length:u32 key value (tags_length:u16 tags)?
//! key   := row_length:u16 row family_length:u8 family qualifier timestamp:i64 kind:u8
//!
//! r/f:q at 7 = "v":  00000018 0000000f 00000001  0001 72 01 66 71 0000000000000007 04  76
//! ```

use crate::cell::{Cell, CellKind};
use crate::exception::{Exception, Result};
use bytes::{Buf, Bytes};

/// The size of a cell whose byte strings are all empty.
pub(crate) const CELL_BYTES_MIN: usize = 24;
/// The two lengths, the timestamp and the kind in a key.
const KEY_BYTES_MIN: usize = 12;

/// The cells of a frame.
#[derive(Debug)]
pub(crate) enum CellBlock {
    /// Cells that are encoded with the frame, once their size has been checked.
    Cells(Vec<Cell>),
    /// For the many cells of a scan, which are bounded already.
    Encoded(Vec<u8>),
}

/// A cell without its value.
pub(crate) struct Key<'a> {
    pub(crate) row: &'a [u8],
    pub(crate) family: &'a [u8],
    pub(crate) qualifier: &'a [u8],
    pub(crate) timestamp_ms: i64,
    pub(crate) kind: CellKind,
}

impl Default for CellBlock {
    fn default() -> CellBlock {
        CellBlock::Cells(Vec::new())
    }
}

impl CellBlock {
    pub(crate) fn encoded_len(&self) -> usize {
        match self {
            CellBlock::Cells(cells) => cells.iter().map(Cell::encoded_len).sum(),
            CellBlock::Encoded(bytes) => bytes.len(),
        }
    }

    pub(crate) fn extend(&mut self, more: impl Iterator<Item = Cell>) {
        match self {
            CellBlock::Cells(cells) => cells.extend(more),
            CellBlock::Encoded(bytes) => more.for_each(|cell| encode(&[cell], bytes)),
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            CellBlock::Cells(cells) => encode(cells, out),
            CellBlock::Encoded(bytes) => out.extend_from_slice(bytes),
        }
    }

    pub(crate) fn into_cells(self) -> Result<Vec<Cell>> {
        match self {
            CellBlock::Cells(cells) => Ok(cells),
            CellBlock::Encoded(bytes) => decode(bytes.into(), false),
        }
    }
}

impl Key<'_> {
    /// Appends the cell with this value. HBase's and Tidemark's limits keep the lengths within their fields.
    #[inline]
    pub(crate) fn encode(&self, value: &[u8], out: &mut Vec<u8>) {
        let key_length = KEY_BYTES_MIN + self.row.len() + self.family.len() + self.qualifier.len();
        for length in [8 + key_length + value.len(), key_length, value.len()] {
            out.extend_from_slice(&(length as u32).to_be_bytes());
        }
        out.extend_from_slice(&(self.row.len() as u16).to_be_bytes());
        out.extend_from_slice(self.row);
        out.push(self.family.len() as u8);
        out.extend_from_slice(self.family);
        out.extend_from_slice(self.qualifier);
        out.extend_from_slice(&self.timestamp_ms.to_be_bytes());
        out.push(self.kind as u8);
        out.extend_from_slice(value);
    }
}

/// Decodes a block. The cells share its memory.
pub(crate) fn decode(block: Bytes, with_tags: bool) -> Result<Vec<Cell>> {
    let (mut cells, mut rest) = (Vec::new(), &block[..]);
    while !rest.is_empty() {
        let cell = next_cell(&block, &mut rest).filter(|cell| with_tags || cell.tags.is_empty());
        let malformed = || Exception::invalid(format!("cell {} of the cell block is malformed", cells.len()));
        cells.push(cell.ok_or_else(malformed)?);
    }
    Ok(cells)
}

/// Appends a block, without tags.
pub(crate) fn encode(cells: &[Cell], out: &mut Vec<u8>) {
    for cell in cells {
        let key = Key {
            row: &cell.row,
            family: &cell.family,
            qualifier: &cell.qualifier,
            timestamp_ms: cell.timestamp_ms,
            kind: cell.kind,
        };
        key.encode(&cell.value, out);
    }
}

/// Takes a cell from `rest`, which is a part of `block`.
fn next_cell(block: &Bytes, rest: &mut &[u8]) -> Option<Cell> {
    let length = rest.try_get_u32().ok()?;
    let mut cell = rest.split_off(..length as usize)?;
    let (key_length, value_length) = (cell.try_get_u32().ok()?, cell.try_get_u32().ok()?);
    let mut key = cell.split_off(..key_length as usize)?;
    let value = cell.split_off(..value_length as usize)?;
    if !cell.is_empty() && usize::from(cell.try_get_u16().ok()?) != cell.len() {
        return None;
    }
    let row_length = key.try_get_u16().ok()?;
    let row = key.split_off(..usize::from(row_length))?;
    let family_length = key.try_get_u8().ok()?;
    let family = key.split_off(..usize::from(family_length))?;
    let (kind, key) = key.split_last()?;
    let (qualifier, timestamp) = key.split_last_chunk()?;
    Some(Cell {
        row: block.slice_ref(row),
        family: block.slice_ref(family),
        qualifier: block.slice_ref(qualifier),
        timestamp_ms: i64::from_be_bytes(*timestamp),
        kind: CellKind::from_code(*kind)?,
        value: block.slice_ref(value),
        tags: block.slice_ref(cell),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "000000180000000f0000000100017201667100000000000000070476";

    #[test]
    fn the_example_is_encoded_as_drawn() {
        let cells = vec![Cell::put("r".into(), "f".into(), "q".into(), 7, "v".into())];
        let mut block = Vec::new();
        encode(&cells, &mut block);
        assert_eq!(hex::encode(&block), EXAMPLE);
        assert_eq!(block.len(), cells[0].encoded_len());
        assert_eq!(decode(block.into(), false), Ok(cells));
    }

    #[test]
    fn tags_are_read_only_if_the_codec_has_them() {
        let tagged = format!("0000001d{}0003616263", &EXAMPLE[8..]);
        let block = Bytes::from(hex::decode(tagged).unwrap());
        assert_eq!(decode(block.clone(), true).unwrap()[0].tags, "abc");
        assert!(decode(block, false).is_err());
    }

    #[test]
    fn a_truncated_block_or_an_unknown_kind_is_rejected() {
        let mut block = hex::decode(EXAMPLE).unwrap();
        for length in 1..block.len() {
            assert!(decode(Bytes::copy_from_slice(&block[..length]), true).is_err());
        }
        block[26] = 0xff;
        assert!(decode(block.into(), true).is_err());
    }
}
