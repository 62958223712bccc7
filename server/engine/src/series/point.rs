//! Point encoding: the cells that one row mutation writes to one family at one timestamp.
//!
//! ```text
//! point := 0x01 | timestamp i64 | commit_ts (14) | cell+ | crc32c u32 over all preceding bytes
//! cell  := qualifier slice | value slice
//! ```
//! Every row mutation writes a point, which lives only until a flush or compaction packs it into a block. The format
//! therefore favours write speed and repeats the qualifiers.

use super::limits::{QUALIFIER_BYTES_MAX, VALUE_BYTES_MAX};
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::commit_ts::COMMIT_TS_BYTES;

/// First byte of a point.
pub(super) const POINT: u8 = 1;
pub(super) const CHECKSUM_BYTES: usize = 4;

/// Encodes one point.
#[derive(Debug)]
pub struct PointBuilder {
    out: Vec<u8>,
}

impl PointBuilder {
    /// Starts an empty point, reusing the allocation of `out`.
    pub fn new(mut out: Vec<u8>, timestamp: i64, commit_ts: CommitTs) -> PointBuilder {
        out.clear();
        out.push(POINT);
        out.extend_from_slice(&timestamp.to_le_bytes());
        out.extend_from_slice(&commit_ts.encode());
        PointBuilder { out }
    }

    /// Adds a cell. Qualifiers must be unique: a normalised row mutation has at most one put per coordinate.
    #[inline]
    pub fn push(&mut self, qualifier: &[u8], value: &[u8]) {
        put_slice(&mut self.out, qualifier);
        put_slice(&mut self.out, value);
    }

    /// Appends the checksum and returns the encoded point.
    pub fn finish(mut self) -> Vec<u8> {
        append_checksum(&mut self.out, 0);
        self.out
    }
}

/// Appends the checksum of `out[from..]`.
pub(super) fn append_checksum(out: &mut Vec<u8>, from: usize) {
    let sum = crc32c::crc32c(&out[from..]);
    out.extend_from_slice(&sum.to_le_bytes());
}

/// Verifies the trailing checksum and returns the bytes before it.
pub(super) fn verify_checksum(bytes: &[u8]) -> Result<&[u8], Malformed> {
    let (content, sum) = bytes
        .len()
        .checked_sub(CHECKSUM_BYTES)
        .map(|at| bytes.split_at(at))
        .ok_or(Malformed("series record is shorter than its checksum"))?;
    if crc32c::crc32c(content).to_le_bytes() != sum {
        return Err(Malformed("series record checksum mismatch"));
    }
    Ok(content)
}

/// A parsed point whose cells are still encoded.
#[derive(Clone, Copy, Debug)]
pub struct PointRef<'a> {
    /// The timestamp of all its cells.
    pub timestamp: i64,
    /// The commit timestamp of all its cells.
    pub commit_ts: CommitTs,
    cells: Reader<'a>,
}

impl<'a> PointRef<'a> {
    /// Verifies the checksum and parses the header written by [`PointBuilder`].
    pub fn parse(bytes: &'a [u8]) -> Result<PointRef<'a>, Malformed> {
        let mut r = Reader::new(verify_checksum(bytes)?);
        if r.u8()? != POINT {
            return Err(Malformed("not a point of format 1"));
        }
        Ok(PointRef {
            timestamp: r.i64()?,
            commit_ts: CommitTs::decode(&r.array::<COMMIT_TS_BYTES>()?),
            cells: r,
        })
    }

    /// Calls `each` with every cell's qualifier and value.
    #[inline]
    pub fn for_each(mut self, mut each: impl FnMut(&'a [u8], &'a [u8])) -> Result<(), Malformed> {
        while !self.cells.is_empty() {
            let qualifier = self.cells.slice(QUALIFIER_BYTES_MAX, "qualifier too long")?;
            each(qualifier, self.cells.slice(VALUE_BYTES_MAX, "value too long")?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::RegionId;

    #[test]
    fn golden() {
        let commit_ts = CommitTs {
            epoch: 0,
            hlc: 2 << 16 | 3,
            region: RegionId(1),
        };
        let mut point = PointBuilder::new(Vec::new(), 5, commit_ts);
        point.push(b"t", b"20.5");
        let bytes = point.finish();
        let expected: &[u8] = &[
            1, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 3, 0, 1, 1, b't', 4, b'2', b'0', b'.', b'5',
        ];
        assert_eq!(&bytes[..bytes.len() - CHECKSUM_BYTES], expected);
        let mut cells = Vec::new();
        let point = PointRef::parse(&bytes).unwrap();
        point.for_each(|q, v| cells.push((q.to_vec(), v.to_vec()))).unwrap();
        assert_eq!((point.timestamp, point.commit_ts), (5, commit_ts));
        assert_eq!(cells, [(b"t".to_vec(), b"20.5".to_vec())]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let _ = PointRef::parse(&bytes);
            bytes.insert(0, POINT);
            append_checksum(&mut bytes, 0);
            let _ = PointRef::parse(&bytes).and_then(|point| point.for_each(|_, _| {}));
        }
    }
}
