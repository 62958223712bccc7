//! Resume tokens: the position of a scan, in a form that any node can continue from (ADR 27).
//!
//! ```text
//! token := 'R' 0x01 | request u64 | rows u64 | row slice | inside: flag u8, [cell] | crc32c u32 of all bytes before it
//! cell  := family name slice | qualifier slice | timestamp i64 | versions u32 | cells u32
//! ```
//! Integers are little endian. Clients treat a token as opaque, but it is not secret: a forged one reads nothing that
//! its request could not read anyway.

use crate::codec::{Malformed, Reader, put_slice};
use crate::limits;
use crate::range::RowRange;
use bytes::Bytes;

const MAGIC: [u8; 2] = [b'R', 1];

/// The last cell that was returned from an incomplete row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CellPosition {
    /// The family's name, which gives its place in the row even after it has been dropped.
    pub family: String,
    /// The qualifier.
    pub qualifier: Bytes,
    /// The timestamp.
    pub timestamp: i64,
    /// The column's versions that have counted towards `latest`, including those that the value filter rejected.
    pub versions: u32,
    /// The row's cells that have counted towards `cells_per_row`.
    pub cells: u32,
}

/// How far a scan has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumeToken {
    /// Identifies the scan; see [`ResumeToken::fingerprint`].
    pub request: u64,
    /// The number of rows returned so far, including `row`.
    pub rows: u64,
    /// The last row returned.
    pub row: Bytes,
    /// The position in `row`; `None` if the row is complete.
    pub inside: Option<CellPosition>,
}

impl ResumeToken {
    /// Hashes an encoding of everything that determines a scan's result.
    pub fn fingerprint(request: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64(request)
    }

    /// The keys that the scan has not finished.
    pub fn remaining(&self, reverse: bool) -> RowRange {
        let row = RowRange::row(&self.row);
        let after = row.end.unwrap_or_default();
        let (start, end) = match (reverse, self.inside.is_some()) {
            (false, true) => (row.start, None),
            (false, false) => (after, None),
            (true, true) => (Bytes::new(), Some(after)),
            (true, false) => (Bytes::new(), Some(row.start)),
        };
        RowRange { start, end }
    }

    /// Encodes the token in the format given in the module documentation.
    pub fn encode(&self) -> Bytes {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&self.request.to_le_bytes());
        out.extend_from_slice(&self.rows.to_le_bytes());
        put_slice(&mut out, &self.row);
        out.push(u8::from(self.inside.is_some()));
        if let Some(cell) = &self.inside {
            put_slice(&mut out, cell.family.as_bytes());
            put_slice(&mut out, &cell.qualifier);
            out.extend_from_slice(&cell.timestamp.to_le_bytes());
            out.extend_from_slice(&cell.versions.to_le_bytes());
            out.extend_from_slice(&cell.cells.to_le_bytes());
        }
        let sum = crc32c::crc32c(&out);
        out.extend_from_slice(&sum.to_le_bytes());
        out.into()
    }

    /// The inverse of [`ResumeToken::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ResumeToken, Malformed> {
        let (content, sum) = bytes.split_last_chunk().ok_or(Malformed("the token is too short"))?;
        if crc32c::crc32c(content).to_le_bytes() != *sum {
            return Err(Malformed("the token's checksum does not match"));
        }
        let mut r = Reader::new(content);
        if r.take(2)? != MAGIC {
            return Err(Malformed("not a resume token of format 1"));
        }
        let token = ResumeToken {
            request: r.u64()?,
            rows: r.u64()?,
            row: Bytes::copy_from_slice(r.slice(limits::ROW_BYTES_MAX, "row key too long")?),
            inside: match r.u8()? {
                0 => None,
                1 => Some(decode_cell(&mut r)?),
                _ => return Err(Malformed("unknown kind of position")),
            },
        };
        if token.rows == 0 {
            return Err(Malformed("the token does not count its own row"));
        }
        if !r.is_empty() {
            return Err(Malformed("bytes after the token"));
        }
        Ok(token)
    }
}

fn decode_cell(r: &mut Reader<'_>) -> Result<CellPosition, Malformed> {
    let family = std::str::from_utf8(r.slice(limits::NAME_BYTES_MAX, "family name too long")?);
    Ok(CellPosition {
        family: family.map_err(|_| Malformed("family name is not UTF-8"))?.to_owned(),
        qualifier: Bytes::copy_from_slice(r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?),
        timestamp: r.i64()?,
        versions: r.u32()?,
        cells: r.u32()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(inside: bool) -> ResumeToken {
        ResumeToken {
            request: 7,
            rows: 3,
            row: "b".into(),
            inside: inside.then(|| CellPosition {
                family: "m".into(),
                qualifier: "q".into(),
                timestamp: -5,
                versions: 2,
                cells: 9,
            }),
        }
    }

    #[test]
    fn tokens_round_trip_and_damage_is_detected() {
        for token in [token(false), token(true)] {
            let bytes = token.encode();
            assert_eq!(ResumeToken::decode(&bytes), Ok(token));
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 1;
                assert!(ResumeToken::decode(&damaged).is_err() && ResumeToken::decode(&bytes[..at]).is_err());
            }
        }
    }

    #[test]
    fn only_an_incomplete_row_remains() {
        for (reverse, inside) in [(false, false), (false, true), (true, false), (true, true)] {
            let remaining = token(inside).remaining(reverse);
            let contained = [&b"a"[..], b"b", b"b\0"].map(|row| remaining.contains(row));
            assert_eq!(contained, [reverse, inside, !reverse]);
        }
    }
}
