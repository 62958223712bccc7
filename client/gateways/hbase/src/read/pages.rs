//! [`Pages`]: the rows of a table in HBase's order, from a series of Tidemark scans with row limits.
//!
//! The limits keep a short scan from prefetching, and let the server finish a scan before the client asks for more.
//! They grow as the scanner proceeds. Splits and failures within a page are the Tidemark client's business.
//!
//! The position is the last complete row and the last cell after it, so a scan can be replaced at any time: to seek,
//! to learn a new family, or to read more versions. [`Pages::next`] may be cancelled at every `await`.

use super::page::{Page, Request, after, memory_of};
use super::results::Results;
use super::selection::{families, is_exact, is_ordered, may_lack_versions, storable, to_filter, to_probe};
use crate::catalog::{Catalog, MappedTable};
use crate::cell::Cell;
use crate::exception::{Exception, Result};
use crate::filter::{Pushdown, Skip, successor};
use crate::limits::{
    PROBE_AFTER_ROWS, SCAN_FIRST_PAGE_ROWS_MAX, SCAN_PAGE_BYTES, SCAN_SEEK_BYTES, SCAN_SORT_BYTES_MAX,
    SCAN_STREAM_BYTES_MAX,
};
use bytes::Bytes;
use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use tidemark_client::{Row, RowChunk, RowRange};

/// Consecutive cells of one row. Every row ends with a piece that says so, which may be empty.
pub(super) struct Piece {
    pub(super) row: Bytes,
    pub(super) cells: Vec<Cell>,
    pub(super) ends_row: bool,
}

pub(super) struct Pages {
    table: Arc<MappedTable>,
    pushdown: Pushdown,
    /// The selected families by their names in HBase, and whether Tidemark has them in that order.
    families: Vec<Bytes>,
    is_ordered: bool,
    /// Why the table must be loaded again before the next page.
    unknown_family: Option<Exception>,
    reversed: bool,
    rows: RowRange,
    last_row: Option<Bytes>,
    open_row: Option<OpenRow>,
    page: Option<Page>,
    pace: Pace,
    /// The rows that the matcher has rejected since it last accepted one.
    rejected_rows: u64,
    /// Whether the nodes look for the rows that can match. That is slower if most do.
    is_probing: bool,
    is_exhausted: bool,
}

/// A row of which more is expected.
#[derive(Default)]
struct OpenRow {
    key: Bytes,
    /// The last cell that was delivered.
    last: Option<Cell>,
    /// The row's cells so far, if they must be sorted.
    unsorted: Vec<tidemark_client::Cell>,
    unsorted_bytes: u64,
    /// If it is too long to sort, the families that remain to be read. Each is a separate scan.
    families: Option<VecDeque<Bytes>>,
    is_unwanted: bool,
}

/// Decides the size of pages, and when a seek is cheaper than reading on.
#[derive(Default)]
struct Pace {
    /// The number of rows since the start or the last seek.
    rows: u64,
    bytes: u64,
    has_sought: bool,
    /// The value of `bytes` when the matcher last wanted what came next.
    wanted_bytes: u64,
}

impl Pages {
    /// Fails if the table lacks a selected family.
    pub(super) fn new(table: Arc<MappedTable>, pushdown: Pushdown, rows: &RowRange, reversed: bool) -> Result<Pages> {
        let mut pages = Pages {
            rows: rows.intersect(&pushdown.rows),
            table,
            pushdown,
            families: Vec::new(),
            is_ordered: true,
            unknown_family: None,
            reversed,
            last_row: None,
            open_row: None,
            page: None,
            pace: Pace::default(),
            rejected_rows: 0,
            is_probing: false,
            is_exhausted: false,
        };
        pages.pushdown.is_complete &= is_exact(&pages.pushdown);
        pages.select_families()?;
        Ok(pages)
    }

    /// The next piece. A row that needs no matcher may be added to `results` instead.
    pub(super) async fn next(&mut self, catalog: &Catalog, results: &mut Results) -> Result<Option<Piece>> {
        debug_assert!(!results.is_full(), "the results have no room for a row");
        let rows_wanted = results.rows_wanted() as u64;
        loop {
            if self.open_row.as_ref().is_some_and(|row| row.is_unwanted) {
                return Ok(self.end_row(Vec::new()));
            }
            if self.unknown_family.is_some() {
                let table = catalog.reload(&self.table.name).await?;
                self.replace_table(table)?;
            }
            if self.page.is_none() && !self.is_exhausted {
                self.page = self.open_page(rows_wanted)?;
            }
            let chunk = match &mut self.page {
                Some(page) => page.next_chunk().await?,
                None => return Ok(self.end_row(Vec::new())),
            };
            self.prefetch(rows_wanted)?;
            let piece = match chunk {
                Some(chunk) => self.receive(chunk, results),
                None => self.end_page(),
            };
            if piece.is_some() {
                return Ok(piece);
            }
        }
    }

    /// Learns, after each row, whether the matcher has accepted it.
    pub(super) fn count_row(&mut self, is_accepted: bool) {
        self.rejected_rows = if is_accepted { 0 } else { self.rejected_rows + 1 };
        if self.rejected_rows == PROBE_AFTER_ROWS && !self.is_probing {
            self.is_probing = to_probe(&self.table, &self.pushdown).is_some();
            // The rest of this page has probably been read already.
            if let Some(page) = &mut self.page
                && self.is_probing
            {
                page.next = None;
            }
        }
    }

    pub(super) fn last_family(&self) -> &[u8] {
        self.families.last().map(|name| &name[..]).unwrap_or_default()
    }

    /// Learns, after each piece, what the caller does not need. It may be delivered all the same.
    pub(super) fn skip(&mut self, skip: Option<Skip>) {
        let Some(skip) = skip else {
            self.pace.wanted_bytes = self.pace.bytes;
            return;
        };
        // Leaving a row gives up the rows behind it in the page, which are wanted.
        let bytes_min = if skip == Skip::RestOfRow {
            SCAN_PAGE_BYTES
        } else {
            SCAN_SEEK_BYTES
        };
        if self.pace.bytes - self.pace.wanted_bytes < bytes_min {
            return;
        }
        self.drop_page();
        if let Some(row) = &mut self.open_row {
            row.is_unwanted = true;
        }
        if let Skip::To(row) = skip {
            let (start, end) = if self.reversed {
                (Bytes::new(), Some(successor(&row)))
            } else {
                (row, None)
            };
            self.rows = self.rows.intersect(&RowRange { start, end });
            self.pace = Pace::default();
            self.pace.has_sought = true;
        }
    }

    /// Gives up what has been prefetched, unless a row would have to be read again.
    pub(super) fn release(&mut self) {
        if self.open_row.is_none() {
            self.drop_page();
        }
    }

    /// An estimate of what it buffers.
    pub(super) fn memory(&self) -> usize {
        let page_bytes_max = SCAN_STREAM_BYTES_MAX + SCAN_PAGE_BYTES;
        let expected = |page: &Page| page.rows_left.saturating_mul(self.pace.row_bytes()).min(page_bytes_max);
        let bytes = match &self.open_row {
            Some(row) => page_bytes_max + row.unsorted_bytes,
            None => self.page.as_ref().map_or(0, expected),
        };
        let next = self.page.as_ref().and_then(|page| page.next.as_ref());
        (bytes + next.map_or(0, |(_, next)| expected(next))) as usize
    }

    fn select_families(&mut self) -> Result<()> {
        let selected = families(&self.table, &self.pushdown)?;
        self.is_ordered = is_ordered(&selected);
        self.families = selected.iter().map(|family| family.hbase_name.clone()).collect();
        Ok(())
    }

    fn replace_table(&mut self, table: Arc<MappedTable>) -> Result<()> {
        let known = mem::take(&mut self.families);
        self.table = table;
        self.select_families()?;
        let error = self.unknown_family.take().filter(|_| self.families == known);
        error.map_or(Ok(()), Err)
    }

    /// `None` if no rows remain.
    fn open_page(&self, rows_wanted: u64) -> Result<Option<Page>> {
        let by_family = (self.open_row.as_ref()).and_then(|row| Some((&row.key, row.families.as_ref()?.front()?)));
        let Some((key, family)) = by_family else {
            return self.page_after(self.last_row.as_ref(), rows_wanted);
        };
        let mut pushdown = self.pushdown.clone();
        let qualifiers = pushdown.columns.remove(family).unwrap_or_default();
        pushdown.columns = [(family.clone(), qualifiers)].into();
        Ok(Some(Page::open(self.request(RowRange::row(key), &pushdown)?, 1)))
    }

    fn page_after(&self, row: Option<&Bytes>, rows_wanted: u64) -> Result<Option<Page>> {
        let rows = match row {
            Some(row) => after(&self.rows, row, self.reversed),
            None => storable(self.rows.clone()),
        };
        if rows.is_empty() {
            return Ok(None);
        }
        let mut request = self.request(rows, &self.pushdown)?;
        // A row that has been begun must be finished, even if it no longer matches.
        if self.is_probing && self.open_row.is_none() {
            request.probe = to_probe(&self.table, &self.pushdown);
        }
        let limit = self.pace.page_rows(rows_wanted.min(self.pushdown.rows_max));
        Ok(Some(Page::open(request, limit)))
    }

    fn request(&self, rows: RowRange, pushdown: &Pushdown) -> Result<Request> {
        Ok(Request {
            table: self.table.table.clone(),
            rows,
            reversed: self.reversed,
            filter: to_filter(&self.table, pushdown)?,
            probe: None,
        })
    }

    /// Starts the next page if the last row of this one has just arrived, and the client is likely to read on.
    fn prefetch(&mut self, rows_wanted: u64) -> Result<()> {
        let Some(mut page) = self.page.take_if(|page| page.last_row.is_some()) else {
            return Ok(());
        };
        let rows_wanted = rows_wanted.min(self.pushdown.rows_max);
        let reads_on = rows_wanted > page.rows_left || self.pace.rows > SCAN_FIRST_PAGE_ROWS_MAX;
        let is_by_family = self.open_row.as_ref().is_some_and(|row| row.families.is_some());
        if let Some(row) = page.last_row.take()
            && (reads_on && !self.pace.has_sought && !is_by_family)
            && let Some(mut next) = self.page_after(Some(&row), rows_wanted)?
        {
            next.take_arrived();
            page.next = Some((row, Box::new(next)));
        }
        self.page = Some(page);
        Ok(())
    }

    fn drop_page(&mut self) {
        self.page = None;
        if let Some(row) = &mut self.open_row {
            (row.unsorted, row.unsorted_bytes) = (Vec::new(), 0);
        }
    }

    /// A page has ended before its limit, or has been one family of a row.
    fn end_page(&mut self) -> Option<Piece> {
        self.drop_page();
        let Some(row) = &mut self.open_row else {
            self.is_exhausted = true;
            return None;
        };
        if let Some(families) = &mut row.families {
            families.pop_front();
            return if families.is_empty() {
                self.end_row(Vec::new())
            } else {
                None
            };
        }
        self.break_off_row()
    }

    /// The rest of the open row was deleted while the scan was interrupted. Unless part of the row has been delivered,
    /// the next page reads what is left of it.
    fn break_off_row(&mut self) -> Option<Piece> {
        self.drop_page();
        self.open_row.take_if(|row| row.last.is_none());
        self.end_row(Vec::new())
    }

    fn receive(&mut self, mut chunk: RowChunk, results: &mut Results) -> Option<Piece> {
        if self.open_row.as_ref().is_some_and(|row| row.key != chunk.row.key) {
            return self.break_off_row();
        }
        let bytes = memory_of(&chunk);
        self.pace.bytes += bytes;
        let is_whole = self.open_row.is_none() && !chunk.continues;
        if (is_whole && self.is_ordered && self.pushdown.is_complete)
            && results.transcode(&self.table.families, &self.pushdown.time_ms, &mut chunk.row)
        {
            return Some(self.pass_row(chunk.row.key, Vec::new()));
        }
        let Row { key, mut cells, .. } = chunk.row;
        let row = self.open_row.get_or_insert_with(|| OpenRow {
            key: key.clone(),
            ..OpenRow::default()
        });
        let is_by_family = row.families.is_some();
        if !self.is_ordered && !is_by_family {
            row.unsorted.append(&mut cells);
            row.unsorted_bytes += bytes;
            if chunk.continues {
                if row.unsorted_bytes > SCAN_SORT_BYTES_MAX {
                    row.families = Some(self.families.iter().cloned().collect());
                    self.drop_page();
                }
                return None;
            }
            cells = mem::take(&mut row.unsorted);
        }
        let Some(cells) = self.convert(Row::new(key.clone(), cells)) else {
            self.drop_page();
            return None;
        };
        if !chunk.continues && !is_by_family {
            return self.end_row(cells);
        }
        self.open_row.as_mut()?.last = Some(cells.last()?.clone());
        Some(Piece {
            row: key,
            cells,
            ends_row: false,
        })
    }

    /// The cells that have not been delivered yet, or `None` if the row must be read again in another way.
    fn convert(&mut self, row: Row) -> Option<Vec<Cell>> {
        let cells_read = row.cells.len();
        let converted = self.table.to_cells(row);
        let mut cells = converted.map_err(|error| self.unknown_family = Some(error)).ok()?;
        if let Some(last) = self.open_row.as_ref().and_then(|row| row.last.as_ref()) {
            // This also drops the older versions of a millisecond that has begun in the previous chunk.
            cells.drain(..cells.partition_point(|cell| cell.cmp_in_row(last).is_le()));
        }
        if may_lack_versions(&self.pushdown, cells_read, cells.len()) {
            (self.pushdown.latest, self.pushdown.is_complete) = (None, false);
            return None;
        }
        Some(cells)
    }

    fn end_row(&mut self, cells: Vec<Cell>) -> Option<Piece> {
        let row = self.open_row.take()?.key;
        Some(self.pass_row(row, cells))
    }

    fn pass_row(&mut self, row: Bytes, cells: Vec<Cell>) -> Piece {
        self.last_row = Some(row.clone());
        self.pace.rows += 1;
        if let Some(page) = &mut self.page {
            page.rows_left -= 1;
            if page.rows_left == 0 {
                self.page = page.next.take_if(|(last, _)| *last == row).map(|(_, next)| *next);
            }
        }
        let ends_row = true;
        Piece { row, cells, ends_row }
    }
}

impl Pace {
    fn row_bytes(&self) -> u64 {
        self.bytes.checked_div(self.rows).unwrap_or(0)
    }

    /// A scan that has gone far probably goes further, and one that seeks will probably seek again.
    fn page_rows(&self, rows_wanted: u64) -> u64 {
        let first = SCAN_FIRST_PAGE_ROWS_MAX / if self.has_sought { 8 } else { 1 };
        let by_size = SCAN_PAGE_BYTES.checked_div(self.row_bytes()).unwrap_or(u64::MAX);
        let rows_max = first.max(8 * self.rows).min(by_size);
        rows_wanted.max(2 * self.rows).min(rows_max).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_begin_as_small_as_the_request_and_grow_up_to_a_size() {
        let after = |rows, row_bytes: u64| Pace {
            rows,
            bytes: rows * row_bytes,
            ..Pace::default()
        };
        assert_eq!(after(0, 0).page_rows(10), 10);
        assert_eq!(after(0, 0).page_rows(u64::MAX), SCAN_FIRST_PAGE_ROWS_MAX);
        assert_eq!(after(10, 100).page_rows(1), 20);
        assert_eq!(after(1 << 20, 1 << 10).page_rows(1), SCAN_PAGE_BYTES >> 10);
        assert_eq!(after(3, 1 << 30).page_rows(100), 1);
    }
}
