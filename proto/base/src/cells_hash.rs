//! The hash by which a conditional write recognizes the cells that its client has read (INV-110).
//!
//! ```text
//! hash := the sum of XXH3-128(cell) over the cells, modulo 2^128
//! cell := family name slice | qualifier slice | timestamp i64 | type u8 | XXH3-128(value) u128      little endian
//! ```
//! The type and the value are those that a read returns. A client that has decoded a cell of an encoded column itself
//! hashes the stored bytes instead, because different bytes can decode alike.

use crate::codec::put_slice;
use crate::value::ValueType;
use xxhash_rust::xxh3::xxh3_128;

/// A hash of the cells of one row, in any order. The default is that of no cells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CellsHash(pub u128);

impl CellsHash {
    /// Adds a cell. `value` is in the plain form of `value_type`.
    pub fn include(&mut self, family: &str, qualifier: &[u8], timestamp: i64, value_type: ValueType, value: &[u8]) {
        let mut cell = Vec::with_capacity(family.len() + qualifier.len() + 32);
        put_slice(&mut cell, family.as_bytes());
        put_slice(&mut cell, qualifier);
        cell.extend_from_slice(&timestamp.to_le_bytes());
        cell.push(value_type as u8);
        cell.extend_from_slice(&xxh3_128(value).to_le_bytes());
        self.0 = self.0.wrapping_add(xxh3_128(&cell));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_cells_has_the_documented_form() {
        let mut hash = CellsHash::default();
        hash.include("m", b"ab", 5, ValueType::String, b"on");
        hash.include("n", b"", 6, ValueType::Bytes, b"");
        let cell = |head: &[u8], value: &[u8]| xxh3_128(&[head, &xxh3_128(value).to_le_bytes()[..]].concat());
        let first = cell(b"\x01m\x02ab\x05\0\0\0\0\0\0\0\x04", b"on");
        let second = cell(b"\x01n\0\x06\0\0\0\0\0\0\0\0", b"");
        assert_eq!(hash.0, first.wrapping_add(second));
    }
}
