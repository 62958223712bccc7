//! A scan of a span that continues across regions, moves, splits and restarts.
//!
//! After a failure it opens a scanner at the last row that it has returned, and skips what it has returned of that
//! row. A row that is continued in this way is not one snapshot.

use crate::cell::{Cell, CellKind};
use crate::migrate::retry::{Permanent, Retry};
use crate::migrate::source::cluster::Source;
use crate::migrate::source::region_scan::RegionScan;
use crate::migrate::span::{Span, scan_order};
use crate::names::TableName;
use anyhow::{Result, ensure};
use bytes::Bytes;

/// Returns the visible cells of a span in order, none of them twice.
#[derive(Debug)]
pub(crate) struct SourceScan<'a> {
    source: &'a Source,
    table: &'a TableName,
    position: Position,
    since_ms: Option<i64>,
    /// The open scan of a region, with the end key of that region.
    open: Option<(RegionScan, Bytes)>,
}

#[derive(Debug)]
struct Position {
    /// Starts at the row of `last`, or at a later region. `None` at the end.
    rest: Option<Span>,
    last: Option<Cell>,
}

impl<'a> SourceScan<'a> {
    pub(crate) fn new(source: &'a Source, table: &'a TableName, span: Span) -> SourceScan<'a> {
        let (rest, last) = (Some(span), None);
        SourceScan {
            source,
            table,
            position: Position { rest, last },
            since_ms: None,
            open: None,
        }
    }

    /// Leaves out the cells with an earlier timestamp.
    pub(crate) fn since(self, since_ms: Option<i64>) -> Self {
        SourceScan { since_ms, ..self }
    }

    /// At least one cell, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Cell>>> {
        let mut retry = Retry::default();
        while let Some(rest) = self.position.rest.clone() {
            match self.step(&rest).await {
                Ok(cells) if cells.is_empty() => {}
                Ok(cells) => return Ok(Some(cells)),
                Err(error) => {
                    retry.back_off(error).await?;
                    self.source.forget(self.table);
                }
            }
        }
        Ok(None)
    }

    /// Reads one page. A failure leaves no scanner open.
    async fn step(&mut self, rest: &Span) -> Result<Vec<Cell>> {
        let (mut scan, region_end) = match self.open.take() {
            Some(open) => open,
            None => self.source.open(self.table, rest, self.since_ms).await?,
        };
        let Some(cells) = scan.next().await? else {
            self.source.release(scan);
            self.position.end_region(region_end);
            return Ok(Vec::new());
        };
        self.open = Some((scan, region_end));
        self.position.advance(cells)
    }
}

impl Position {
    /// Returns the cells of a page that have not been returned before.
    fn advance(&mut self, mut cells: Vec<Cell>) -> Result<Vec<Cell>> {
        let Some(rest) = &mut self.rest else {
            return Ok(Vec::new());
        };
        let is_expected = |cell: &Cell| cell.kind == CellKind::Put && rest.ends_after(&cell.row);
        ensure!(
            cells.is_sorted_by(|a, b| scan_order(a, b).is_lt()) && cells.iter().all(is_expected),
            Permanent("HBase returned cells out of order, outside the range, or delete markers".to_owned())
        );
        if let Some(last) = &self.last {
            cells.drain(..cells.partition_point(|cell| scan_order(cell, last).is_le()));
        }
        if let Some(last) = cells.last() {
            rest.start = last.row.clone();
            self.last = Some(last.clone());
        }
        Ok(cells)
    }

    fn end_region(&mut self, region_end: Bytes) {
        let rest = self.rest.take();
        self.rest = rest.filter(|rest| !region_end.is_empty() && rest.ends_after(&region_end));
        if let Some(rest) = &mut self.rest {
            rest.start = region_end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells(keys: &[(&'static str, i64)]) -> Vec<Cell> {
        let cell = |&(row, time): &(&'static str, i64)| Cell::put(row.into(), "f".into(), "q".into(), time, "".into());
        keys.iter().map(cell).collect()
    }

    #[test]
    fn a_new_scanner_continues_within_the_row_and_the_span_ends_with_its_last_region() {
        let (rest, last) = (Span::default().before(b"p"), None);
        let mut position = Position { rest, last };
        assert_eq!(
            position.advance(cells(&[("a", 9), ("b", 9), ("b", 8)])).unwrap().len(),
            3
        );
        assert_eq!(position.rest.as_ref().unwrap().start, "b");
        assert_eq!(position.advance(cells(&[("b", 9)])).unwrap(), []);
        let page = position.advance(cells(&[("b", 8), ("b", 7), ("c", 9)]));
        assert_eq!(page.unwrap(), cells(&[("b", 7), ("c", 9)]));
        assert!(position.advance(cells(&[("e", 1), ("d", 1)])).is_err());
        assert!(position.advance(cells(&[("p", 1)])).is_err());
        position.end_region("g".into());
        assert_eq!(position.rest.as_ref().unwrap().start, "g");
        position.end_region("p".into());
        assert_eq!(position.rest, None);
    }
}
