//! Transposes unpacked points (those not yet merged into a block by a flush) into numeric columns for aggregation.
//!
//! ```text
//! point 10:00:00 t 20.5 h 40.1      timestamps  10:00:00 10:00:10 …
//! point 10:00:10 t 20.6 h 40.0  ->  t           20.5     20.6     …      h  40.1 40.0 …
//! ```
//! This fast path handles what devices nearly always send: the same columns in every point, 8-byte values and
//! increasing timestamps. Anything else needs a [`super::ColumnSet`], which tracks commit timestamps and costs several
//! times as much.

use super::limits::QUALIFIER_BYTES_MAX;
use super::point::PointRef;
use tidemark_base::codec::{Malformed, same_name};

/// Regular unpacked points in columnar form. Allocations are reused across [`UnpackedColumns::clear`].
#[derive(Debug, Default)]
pub(crate) struct UnpackedColumns {
    timestamps: Vec<i64>,
    columns: Vec<UnpackedColumn>,
    /// How many of `columns` are in use.
    width: usize,
    irregular: bool,
}

/// One column, with one value per point.
#[derive(Debug, Default)]
pub(crate) struct UnpackedColumn {
    pub(crate) qualifier: Vec<u8>,
    /// The 8-byte values, read as big endian.
    pub(crate) words: Vec<u64>,
}

impl UnpackedColumns {
    /// Removes all points.
    pub(crate) fn clear(&mut self) {
        self.timestamps.clear();
        self.width = 0;
        self.irregular = false;
    }

    /// Adds a point. Once a point is irregular, all further points are ignored.
    pub(crate) fn add(&mut self, point: &[u8]) -> Result<(), Malformed> {
        if self.irregular {
            return Ok(());
        }
        let point = PointRef::parse(point)?;
        let first = self.timestamps.is_empty();
        let mut fits = self.timestamps.last().is_none_or(|last| *last < point.timestamp);
        self.timestamps.push(point.timestamp);
        let mut at = 0;
        point.for_each(|qualifier, value| {
            if first {
                self.begin_column(at, qualifier);
            }
            let column = self.columns[..self.width].get_mut(at);
            match (column, <[u8; 8]>::try_from(value)) {
                (Some(column), Ok(value)) if same_name(&column.qualifier, qualifier) => {
                    column.words.push(u64::from_be_bytes(value));
                }
                _ => fits = false,
            }
            at += 1;
        })?;
        self.irregular = !fits || at != self.width;
        Ok(())
    }

    fn begin_column(&mut self, at: usize, qualifier: &[u8]) {
        debug_assert!(qualifier.len() <= QUALIFIER_BYTES_MAX);
        if at == self.columns.len() {
            self.columns.push(UnpackedColumn::default());
        }
        let column = &mut self.columns[at];
        column.qualifier.clear();
        column.qualifier.extend_from_slice(qualifier);
        column.words.clear();
        self.width = at + 1;
    }

    /// Returns the strictly increasing timestamps and the columns; `None` if any point was irregular.
    pub(crate) fn get(&self) -> Option<(&[i64], &[UnpackedColumn])> {
        (!self.irregular).then(|| (&self.timestamps[..], &self.columns[..self.width]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::PointBuilder;
    use tidemark_base::CommitTs;

    fn point(timestamp: i64, cells: &[(&str, &[u8])]) -> Vec<u8> {
        let mut point = PointBuilder::new(Vec::new(), timestamp, CommitTs::MIN);
        cells
            .iter()
            .for_each(|(qualifier, value)| point.push(qualifier.as_bytes(), value));
        point.finish()
    }

    fn shape(columns: &mut UnpackedColumns, points: &[Vec<u8>]) -> Option<(usize, usize)> {
        columns.clear();
        points.iter().for_each(|point| columns.add(point).unwrap());
        columns.get().map(|(timestamps, columns)| {
            assert!(columns.iter().all(|column| column.words.len() == timestamps.len()));
            (timestamps.len(), columns.len())
        })
    }

    #[test]
    fn only_regular_points_become_columns() {
        let (a, b) = (7u64.to_be_bytes(), 9u64.to_be_bytes());
        let mut columns = UnpackedColumns::default();
        let regular = [point(1, &[("t", &a), ("h", &b)]), point(2, &[("t", &b), ("h", &a)])];
        assert_eq!(shape(&mut columns, &regular), Some((2, 2)));
        let (timestamps, found) = columns.get().unwrap();
        assert_eq!(
            (timestamps, &found[0].words[..], &found[1].words[..]),
            (&[1, 2][..], &[7, 9][..], &[9, 7][..])
        );
        for other in [
            point(2, &[("t", &a), ("h", &b)]),
            point(3, &[("t", &a)]),
            point(3, &[("t", &a), ("h", &b), ("x", &b)]),
            point(3, &[("h", &a), ("t", &b)]),
            point(3, &[("t", &a), ("h", b"short")]),
            point(3, &[]),
        ] {
            let points = [&regular[..], &[other], &[point(4, &[("t", &a), ("h", &b)])]].concat();
            assert_eq!(shape(&mut columns, &points), None);
        }
        assert_eq!(shape(&mut columns, &[point(5, &[("x", &a)])]), Some((1, 1)));
        assert!(columns.add(b"damaged").is_err());
    }
}
