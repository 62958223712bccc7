//! Where a scanner's rows come from, and which rows a request names.

use super::pages::{Pages, Piece};
use super::results::Results;
use crate::catalog::{Catalog, Region};
use crate::cell::Cell;
use crate::exception::{Class, Exception, Result};
use crate::filter::{Pushdown, memory_of, successor};
use crate::limits::META_PAGE_ROWS_MAX;
use crate::pb;
use bytes::Bytes;
use std::collections::VecDeque;
use tidemark_client::RowRange;

const META_FAMILIES: [&[u8]; 3] = [b"info", b"rep_barrier", b"table"];

pub(super) enum Source {
    Meta(Meta),
    Table(Box<Pages>),
}

/// The rows from `start` to `stop`, in the direction of the scan. An empty key is no bound.
pub(super) struct Span {
    start: Bytes,
    includes_start: bool,
    stop: Bytes,
    includes_stop: bool,
    pub(super) reversed: bool,
}

/// The rows of hbase:meta, whose order is not that of their bytes.
pub(super) struct Meta {
    /// The rows after those in `page`.
    rest: Span,
    page: VecDeque<Vec<Cell>>,
}

impl Span {
    pub(super) fn of_scan(scan: &pb::Scan) -> Span {
        let [start, stop] = [&scan.start_row, &scan.stop_row].map(|key| key.clone().unwrap_or_default());
        Span {
            includes_start: scan.include_start_row(),
            // Clients without the flag ask for one row by giving it as both bounds.
            includes_stop: scan.include_stop_row.unwrap_or(start == stop),
            start,
            stop,
            reversed: scan.reversed(),
        }
    }

    /// Returns the rows that a Get reads.
    pub(super) fn of_get(get: &pb::Get) -> Span {
        debug_assert!(
            !get.row.is_empty(),
            "`Batch::prepare` rejects an empty row, which would mean no bound"
        );
        let reversed = get.closest_row_before();
        Span {
            start: get.row.clone(),
            includes_start: true,
            stop: if reversed { Bytes::new() } else { get.row.clone() },
            includes_stop: true,
            reversed,
        }
    }

    /// Returns the part of the span that lies in `region`. The bounds are those in the region's name, whatever tablets
    /// there are by now.
    pub(super) fn within(&self, region: &Region) -> RowRange {
        let end = (!region.end.is_empty()).then(|| region.end.clone());
        let start = region.start.clone();
        self.to_range().intersect(&RowRange { start, end })
    }

    fn to_range(&self) -> RowRange {
        let mut bounds = [(&self.start, self.includes_start), (&self.stop, self.includes_stop)];
        if self.reversed {
            bounds.reverse();
        }
        let [(low, includes_low), (high, includes_high)] = bounds;
        RowRange {
            start: if includes_low || low.is_empty() {
                low.clone()
            } else {
                successor(low)
            },
            end: (!high.is_empty()).then(|| if includes_high { successor(high) } else { high.clone() }),
        }
    }
}

impl Source {
    pub(super) fn meta(rest: Span, pushdown: &Pushdown) -> Result<Source> {
        let mut families = pushdown.columns.keys();
        if let Some(family) = families.find(|family| !META_FAMILIES.contains(&&family[..])) {
            let family = tidemark_base::value::excerpt(family);
            let message = format!("Column family {family} does not exist in table hbase:meta");
            return Err(Exception::new(Class::NoSuchColumnFamily, message));
        }
        let page = VecDeque::new();
        Ok(Source::Meta(Meta { rest, page }))
    }

    /// May be cancelled without losing a piece.
    pub(super) async fn next(&mut self, catalog: &Catalog, results: &mut Results) -> Result<Option<Piece>> {
        match self {
            Source::Meta(meta) => meta.next(catalog, results.rows_wanted()).await,
            Source::Table(pages) => pages.next(catalog, results).await,
        }
    }

    /// Whether a response that has results should end here. Old clients scan hbase:meta without a stop row, and the
    /// next page would load another table for nothing.
    pub(super) fn prefers_pause(&self) -> bool {
        matches!(self, Source::Meta(meta) if meta.page.is_empty())
    }

    pub(super) fn memory(&self) -> usize {
        match self {
            Source::Meta(meta) => meta.page.iter().flatten().map(memory_of).sum(),
            Source::Table(pages) => pages.memory(),
        }
    }
}

impl Meta {
    async fn next(&mut self, catalog: &Catalog, rows_wanted: usize) -> Result<Option<Piece>> {
        if self.page.is_empty() {
            let (rest, rows_max) = (&self.rest, rows_wanted.clamp(1, META_PAGE_ROWS_MAX));
            let (start, stop) = (&rest.start, &rest.stop);
            let rows = catalog.meta_rows(
                start,
                rest.includes_start,
                stop,
                rest.includes_stop,
                rest.reversed,
                rows_max,
            );
            self.page = rows.await?.into();
        }
        let cells = self.page.pop_front().unwrap_or_default();
        let Some(row) = cells.first().map(|cell| cell.row.clone()) else {
            return Ok(None);
        };
        (self.rest.start, self.rest.includes_start) = (row.clone(), false);
        let ends_row = true;
        Ok(Some(Piece { row, cells, ends_row }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_follow_the_direction_and_the_flags() {
        let cases = [
            (("b", None), ("d", None), false, "b", Some("d")),
            (("b", Some(false)), ("d", Some(true)), false, "b\0", Some("d\0")),
            (("d", None), ("b", None), true, "b\0", Some("d\0")),
            (("d", Some(false)), ("b", Some(true)), true, "b", Some("d")),
            (("b", None), ("b", None), false, "b", Some("b\0")),
            (("b", None), ("b", Some(false)), false, "b", Some("b")),
            (("", Some(false)), ("", None), true, "", None),
        ];
        for ((start_row, include_start_row), (stop_row, include_stop_row), reversed, start, end) in cases {
            let scan = pb::Scan {
                start_row: Some(start_row.into()),
                stop_row: Some(stop_row.into()),
                include_start_row,
                include_stop_row,
                reversed: Some(reversed),
                ..pb::Scan::default()
            };
            let (start, end) = (start.into(), end.map(Bytes::from));
            assert_eq!(Span::of_scan(&scan).to_range(), RowRange { start, end });
        }
    }
}
