//! [`RegularPoints`]: reads raw points of one shape by column.
//!
//! ```text
//! point 10:00:00 t 20.5 h 40.1      timestamps  10:00:00 10:00:10 …
//! point 10:00:10 t 20.6 h 40.0  ->  t           20.5     20.6     …      h  40.1 40.0 …
//! ```
//! Anything else needs a [`super::ColumnSet`] to sort the cells, which costs several times as much.

use super::point::RawPoint;
use std::ops::Range;
use tidemark_base::codec::{Malformed, compare_names, same_name};

/// Points that differ only in their timestamps and values.
pub(super) struct RegularPoints<'p, 'a> {
    pub(super) points: &'p [RawPoint<'a>],
    /// The distinct qualifiers in order, each with the offsets of its value.
    pub(super) columns: Vec<(&'a [u8], Range<usize>)>,
}

impl<'p, 'a> RegularPoints<'p, 'a> {
    /// `None` if the points are irregular, or have no cells.
    pub(super) fn new(points: &'p [RawPoint<'a>]) -> Result<Option<RegularPoints<'p, 'a>>, Malformed> {
        let agree = |a: &RawPoint<'_>, b: &RawPoint<'_>| {
            a.bytes.len() == b.bytes.len() && (std::ptr::eq(a.shape, b.shape) || a.shape == b.shape)
        };
        let Some(first) = points.first().filter(|_| points.is_sorted_by(agree)) else {
            return Ok(None);
        };
        let mut columns = Vec::with_capacity(16);
        for column in first.columns() {
            columns.push(column?);
        }
        columns.sort_unstable_by(|a, b| compare_names(a.0, b.0));
        let distinct = !columns.is_empty() && columns.is_sorted_by(|a, b| !same_name(a.0, b.0));
        Ok(distinct.then_some(RegularPoints { points, columns }))
    }

    /// The values of a column.
    pub(super) fn values(&self, offsets: &Range<usize>) -> impl ExactSizeIterator<Item = &'a [u8]> {
        self.points.iter().map(move |point| &point.bytes[offsets.clone()])
    }
}
