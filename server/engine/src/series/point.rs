//! Raw points. A point is the cells that one row mutation writes to one family at one timestamp.
//!
//! ```text
//! points := header | point+
//! header := 0x01 | width of a point varint | shape slice
//! shape  := (qualifier slice | value length varint)+
//! point  := timestamp i64 | commit_ts (14) | values
//! ```
//! A device nearly always sends the same columns, with values of a fixed length. Its points then share one header, a
//! further one is added by appending it, and a column is at the same offset in each. Points never leave a tablet, so
//! they rely on RocksDB's checksums.

use super::limits::{QUALIFIER_BYTES_MAX, VALUE_BYTES_MAX};
use std::ops::Range;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::commit_ts::COMMIT_TS_BYTES;

/// First byte of raw points.
pub(super) const POINT: u8 = 1;
/// The bytes of a point before its values.
const TIMES_BYTES: usize = 8 + COMMIT_TS_BYTES;

/// The times of a point: one row of the point table that columns index into.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The cell timestamp in microseconds.
    pub timestamp: i64,
    /// The commit timestamp.
    pub commit_ts: CommitTs,
}

/// Encodes one point.
#[derive(Debug, Default)]
pub struct PointBuilder {
    shape: Vec<u8>,
    point: Vec<u8>,
}

impl PointBuilder {
    /// Starts an empty point.
    pub fn new(timestamp: i64, commit_ts: CommitTs) -> PointBuilder {
        let mut builder = PointBuilder::default();
        builder.restart(timestamp, commit_ts);
        builder
    }

    /// Starts a new point like [`PointBuilder::new`], but keeps the allocations.
    pub(super) fn restart(&mut self, timestamp: i64, commit_ts: CommitTs) {
        self.shape.clear();
        self.point.clear();
        self.point.extend_from_slice(&timestamp.to_le_bytes());
        self.point.extend_from_slice(&commit_ts.encode());
    }

    /// Adds a cell. Qualifiers should be unique: a normalised row mutation has at most one put per coordinate.
    #[inline]
    pub fn push(&mut self, qualifier: &[u8], value: &[u8]) {
        put_slice(&mut self.shape, qualifier);
        put_varint(&mut self.shape, value.len() as u64);
        match <&[u8; 8]>::try_from(value) {
            // A copy of constant length needs no call.
            Ok(number) => self.point.extend_from_slice(number),
            Err(_) => self.point.extend_from_slice(value),
        }
    }

    /// Replaces the point by one with the same columns, all of whose values have eight bytes. Returns it.
    pub(super) fn refill<'v>(&mut self, point: Point, values: impl Iterator<Item = &'v [u8; 8]>) -> &[u8] {
        let (times, stored) = self.point.split_at_mut(TIMES_BYTES);
        times[..8].copy_from_slice(&point.timestamp.to_le_bytes());
        times[8..].copy_from_slice(&point.commit_ts.encode());
        stored
            .as_chunks_mut()
            .0
            .iter_mut()
            .zip(values)
            .for_each(|(to, from)| *to = *from);
        &self.point
    }

    /// Replaces `header` with that of the point, and returns the point.
    pub(super) fn encode(&self, header: &mut Vec<u8>) -> &[u8] {
        header.clear();
        header.push(POINT);
        put_varint(header, self.point.len() as u64);
        put_slice(header, &self.shape);
        &self.point
    }

    /// The qualifier and value of each cell so far.
    pub(super) fn cells(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let columns = columns(&self.shape, self.point.len()).map_while(Result::ok);
        columns.map(|(qualifier, value)| (qualifier, &self.point[value]))
    }

    /// The point with its header.
    pub fn finish(self) -> Vec<u8> {
        let mut out = Vec::new();
        let point = self.encode(&mut out);
        out.extend_from_slice(point);
        out
    }
}

/// Points with a common header.
#[derive(Clone, Copy, Debug)]
pub struct Points<'a> {
    pub(super) header: &'a [u8],
    pub(super) shape: &'a [u8],
    width: usize,
    pub(super) body: &'a [u8],
}

/// One of them.
#[derive(Clone, Copy)]
pub(super) struct RawPoint<'a> {
    pub(super) shape: &'a [u8],
    pub(super) bytes: &'a [u8],
}

impl<'a> Points<'a> {
    /// Parses the header, except its shape.
    pub fn parse(bytes: &'a [u8]) -> Result<Points<'a>, Malformed> {
        let mut r = Reader::new(bytes);
        if r.u8()? != POINT {
            return Err(Malformed("value is neither points nor a block"));
        }
        let width = r.length(bytes.len(), "point too long")?;
        let shape = r.slice(bytes.len(), "shape too long")?;
        let (header, body) = bytes.split_at(r.position());
        if width < TIMES_BYTES || body.is_empty() || body.len() % width != 0 {
            return Err(Malformed("points do not have their stated width"));
        }
        Ok(Points {
            header,
            shape,
            width,
            body,
        })
    }

    pub(super) fn len(self) -> usize {
        self.body.len() / self.width
    }

    pub(super) fn iter(self) -> impl ExactSizeIterator<Item = RawPoint<'a>> {
        let shape = self.shape;
        let points = self.body.chunks_exact(self.width);
        points.map(move |bytes| RawPoint { shape, bytes })
    }

    /// Each qualifier, with the offsets of its value in a point.
    pub fn columns(self) -> impl Iterator<Item = Result<(&'a [u8], Range<usize>), Malformed>> {
        columns(self.shape, self.width)
    }
}

impl<'a> RawPoint<'a> {
    #[inline]
    pub(super) fn timestamp(self) -> i64 {
        i64::from_le_bytes(self.bytes.first_chunk().copied().unwrap_or_default())
    }

    #[inline]
    pub(super) fn point(self) -> Point {
        let commit_ts = self.bytes[8..].first_chunk().copied().unwrap_or_default();
        Point {
            timestamp: self.timestamp(),
            commit_ts: CommitTs::decode(&commit_ts),
        }
    }

    /// See [`Points::columns`].
    pub(super) fn columns(self) -> impl Iterator<Item = Result<(&'a [u8], Range<usize>), Malformed>> {
        columns(self.shape, self.bytes.len())
    }
}

fn columns(shape: &[u8], width: usize) -> impl Iterator<Item = Result<(&[u8], Range<usize>), Malformed>> {
    let (mut r, mut at) = (Reader::new(shape), TIMES_BYTES);
    let mut next = move || {
        if r.is_empty() {
            return (at == width).then_some(None).ok_or(Malformed("a point is too long"));
        }
        let qualifier = r.slice(QUALIFIER_BYTES_MAX, "qualifier too long")?;
        let from = at;
        at += r.length(VALUE_BYTES_MAX.min(width - at), "value too long")?;
        Ok(Some((qualifier, from..at)))
    };
    std::iter::from_fn(move || next().transpose())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::{Hlc, RegionId};

    #[test]
    fn golden() {
        let commit_ts = CommitTs {
            epoch: 0,
            hlc: Hlc(2 << 16 | 3),
            region: RegionId(1),
        };
        let mut point = PointBuilder::new(5, commit_ts);
        point.push(b"t", b"20.5");
        let mut bytes = point.finish();
        let times = [5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 3, 0, 1];
        assert_eq!(bytes, [&[1, 26, 3, 1, b't', 4][..], &times, b"20.5"].concat());
        bytes.extend_from_within(6..);
        let points = Points::parse(&bytes).unwrap();
        assert_eq!(Vec::from_iter(points.columns()), [Ok((&b"t"[..], 22..26))]);
        let timestamp = 5;
        let found = Vec::from_iter(points.iter().map(RawPoint::point));
        assert_eq!(found, [Point { timestamp, commit_ts }; 2]);
        assert!(Points::parse(&bytes[..bytes.len() - 1]).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(shape in proptest::collection::vec(0..4u8, 0..8), width in 20..26u8) {
            let bytes = [&[POINT, width, shape.len() as u8][..], &shape, &vec![0; width.into()]].concat();
            let _ = super::super::Merger::new().union([&bytes[..]]);
        }
    }
}
