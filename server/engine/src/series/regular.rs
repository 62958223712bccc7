//! [`RegularPoints`]: reads raw points by column, without parsing their cells.
//!
//! ```text
//! point 10:00:00 t 20.5 h 40.1      timestamps  10:00:00 10:00:10 …
//! point 10:00:10 t 20.6 h 40.0  ->  t           20.5     20.6     …      h  40.1 40.0 …
//! ```
//! Devices nearly always send the same columns in the same order, with values of a fixed length. A column is then at
//! the same offset in every point. Anything else needs a [`super::ColumnSet`], which costs several times as much.

use super::columns::Point;
use super::point::{CHECKSUM_BYTES, PointRef};
use std::ops::Range;
use tidemark_base::codec::Malformed;
use tidemark_base::commit_ts::COMMIT_TS_BYTES;

/// The bytes of a point before its cells.
const HEADER_BYTES: usize = 1 + 8 + COMMIT_TS_BYTES;

/// An encoded point whose checksum has been verified.
#[derive(Clone, Copy)]
pub(super) struct RawPoint<'a> {
    pub(super) point: Point,
    pub(super) bytes: &'a [u8],
    parsed: PointRef<'a>,
}

impl<'a> RawPoint<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<RawPoint<'a>, Malformed> {
        let parsed = PointRef::parse(bytes)?;
        let point = Point {
            timestamp: parsed.timestamp,
            commit_ts: parsed.commit_ts,
        };
        Ok(RawPoint { point, bytes, parsed })
    }
}

/// Points that differ only in their timestamps and values.
pub(super) struct RegularPoints<'p, 'a> {
    pub(super) points: &'p [RawPoint<'a>],
    /// The distinct qualifiers in order, each with the offsets of its value.
    pub(super) columns: Vec<(&'a [u8], Range<usize>)>,
}

impl<'p, 'a> RegularPoints<'p, 'a> {
    /// `None` if the points are irregular, or have no cells.
    pub(super) fn new(points: &'p [RawPoint<'a>]) -> Result<Option<RegularPoints<'p, 'a>>, Malformed> {
        let Some((first, rest)) = points.split_first() else {
            return Ok(None);
        };
        if rest.iter().any(|point| point.bytes.len() != first.bytes.len()) {
            return Ok(None);
        }
        let mut columns = Vec::with_capacity(16);
        first.parsed.for_each(|qualifier, value| {
            let from = value.as_ptr().addr() - first.bytes.as_ptr().addr();
            columns.push((qualifier, from..from + value.len()));
        })?;
        // Points that agree in all lengths and qualifiers parse alike.
        let mut mask = vec![0; first.bytes.len()];
        mask[HEADER_BYTES..first.bytes.len() - CHECKSUM_BYTES].fill(0xff);
        columns.iter().for_each(|(_, value)| mask[value.clone()].fill(0));
        let agrees = |point: &RawPoint<'_>| {
            let bytes = point.bytes.iter().zip(first.bytes).zip(&mask);
            bytes.fold(0u8, |differing, ((a, b), mask)| differing | ((a ^ b) & mask)) == 0
        };
        columns.sort_unstable_by_key(|(qualifier, _)| *qualifier);
        let distinct = !columns.is_empty() && columns.is_sorted_by(|a, b| a.0 != b.0);
        Ok((distinct && rest.iter().all(agrees)).then_some(RegularPoints { points, columns }))
    }

    /// The values of a column.
    pub(super) fn values(&self, offsets: &Range<usize>) -> impl ExactSizeIterator<Item = &'a [u8]> {
        self.points.iter().map(move |point| &point.bytes[offsets.clone()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::PointBuilder;
    use tidemark_base::CommitTs;

    fn point(timestamp: i64, cells: &[(&str, &str)]) -> Vec<u8> {
        let mut point = PointBuilder::new(Vec::new(), timestamp, CommitTs::MIN);
        for (qualifier, value) in cells {
            point.push(qualifier.as_bytes(), value.as_bytes());
        }
        point.finish()
    }

    /// Each column as its qualifier followed by its values.
    fn columns(points: &[Vec<u8>]) -> Option<Vec<Vec<u8>>> {
        let points: Vec<_> = points.iter().map(|bytes| RawPoint::parse(bytes).unwrap()).collect();
        let regular = RegularPoints::new(&points).unwrap()?;
        let columns = regular.columns.iter().map(|(qualifier, offsets)| {
            let values = regular.values(offsets).flatten();
            qualifier.iter().chain(values).copied().collect()
        });
        Some(columns.collect())
    }

    #[test]
    fn only_regular_points_become_columns() {
        let first = point(1, &[("t", "12"), ("h", "3")]);
        let found = columns(&[first.clone(), point(2, &[("t", "45"), ("h", "6")])]);
        assert_eq!(found.unwrap(), [&b"h36"[..], b"t1245"]);
        for other in [
            point(2, &[("t", "45")]),
            point(2, &[("t", "4"), ("h", "56")]),
            point(2, &[("t", "45"), ("x", "6")]),
            point(2, &[("h", "6"), ("t", "45")]),
        ] {
            assert_eq!(columns(&[first.clone(), other]), None);
        }
        assert_eq!(columns(&[point(1, &[("t", "1"), ("t", "2")])]), None);
        assert_eq!(columns(&[point(1, &[])]), None);
    }
}
