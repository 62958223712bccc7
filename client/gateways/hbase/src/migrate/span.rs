//! The unit of work of a migration: a range of rows, in one family or in all.

use crate::cell::Cell;
use bytes::Bytes;
use std::cmp::Ordering;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_client::RowRange;

/// The rows from `start` up to, but not including, `end`. It is stored as part of the progress.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Span {
    /// HBase's name of the family. Empty means all families.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) family: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) start: Bytes,
    /// The exclusive end key. An empty key means the end of the table.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) end: Bytes,
}

impl Span {
    /// Spans that cover the whole table in order, whatever the `cuts` are, if they ascend and none is empty.
    pub(crate) fn between(family: &Bytes, cuts: &[Bytes]) -> Vec<Span> {
        let open = [Bytes::new()];
        let bounds = open.iter().chain(cuts).zip(cuts.iter().chain(&open));
        let span = |(start, end): (&Bytes, &Bytes)| Span {
            family: family.clone(),
            start: start.clone(),
            end: end.clone(),
        };
        bounds.map(span).collect()
    }

    /// One row. The key is copied, so that it does not keep a response in memory.
    pub(crate) fn row(family: &Bytes, row: &[u8]) -> Span {
        Span {
            family: family.clone(),
            start: Bytes::copy_from_slice(row),
            end: [row, &[0]].concat().into(),
        }
    }

    /// The part before `row`, or `None` if that is empty.
    pub(crate) fn before(&self, row: &[u8]) -> Option<Span> {
        let row = if self.ends_after(row) { row } else { &self.end[..] };
        (row > &self.start[..]).then(|| Span {
            end: Bytes::copy_from_slice(row),
            ..self.clone()
        })
    }

    pub(crate) fn ends_after(&self, row: &[u8]) -> bool {
        self.end.is_empty() || row < &self.end[..]
    }

    /// Returns the span's rows as a range for Tidemark. Long bounds are shortened, because Tidemark rejects bounds that
    /// are longer than any key can be.
    pub(crate) fn to_range(&self) -> RowRange {
        let shorten = |bound: &Bytes| {
            if bound.len() > ROW_BYTES_MAX {
                [&bound[..ROW_BYTES_MAX], &[0]].concat().into()
            } else {
                bound.clone()
            }
        };
        RowRange {
            start: shorten(&self.start),
            end: (!self.end.is_empty()).then(|| shorten(&self.end)),
        }
    }
}

/// The order in which HBase scans.
pub(crate) fn scan_order(a: &Cell, b: &Cell) -> Ordering {
    a.row.cmp(&b.row).then_with(|| a.cmp_in_row(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_leave_no_gap() {
        let spans = Span::between(&Bytes::new(), &["g".into(), "p".into()]);
        let bounds: Vec<_> = spans.iter().map(|span| [&span.start[..], &span.end[..]]).collect();
        assert_eq!(bounds, [[&b""[..], b"g"], [b"g", b"p"], [b"p", b""]]);
        assert_eq!(Span::between(&Bytes::new(), &[]), [Span::default()]);
    }

    #[test]
    fn nothing_is_before_the_first_row() {
        let span = Span::row(&Bytes::new(), b"a");
        assert_eq!(span.before(b"a"), None);
        assert_eq!(span.before(b"z"), Some(span.clone()));
        assert_eq!(Span::default().before(b"a").unwrap().end, "a");
    }

    #[test]
    fn long_bounds_select_the_same_rows() {
        let (longest, too_long) = (vec![7; ROW_BYTES_MAX], vec![7; ROW_BYTES_MAX + 9]);
        let spans = Span::between(&Bytes::new(), &[too_long.clone().into()]);
        assert!(spans[0].to_range().contains(&longest) && !spans[1].to_range().contains(&longest));
        assert!(Span::row(&Bytes::new(), &too_long).to_range().is_empty());
    }
}
