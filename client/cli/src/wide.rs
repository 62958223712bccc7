//! Reads rows by timestamp, for wide output, in bounded memory (ADR 27).
//!
//! Cells arrive column by column, but a line needs all columns of one timestamp.
//! ```text
//! short row   buffered from the scan and sorted
//! long row    the scan only measures it. It is then read again in time windows that fit the buffer, and a new scan
//!             starts after it: a waiting scan would hold one of the server's scan permits.
//! ```

use crate::failure::Result;
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tidemark_client::{Cell, Filter, Row, RowRange, ScanRequest, Table, TimestampRange};

/// The most bytes of cells that are buffered, unless they all have one timestamp.
const BUFFER_BYTES: usize = 8 << 20;

/// A scan whose cells are grouped by row and timestamp.
pub(crate) struct WideScan {
    pub(crate) ranges: Vec<RowRange>,
    pub(crate) reverse: bool,
    /// The maximum number of rows; 0 = no limit.
    pub(crate) limit: u64,
    /// The filter without `latest`, which must not be applied to each time window separately.
    pub(crate) filter: Filter,
    pub(crate) latest: Option<u32>,
}

/// Receives a row key and the row's cells of one timestamp, in column order.
pub(crate) type EachLine<'a> = &'a mut dyn FnMut(&[u8], &[Cell]) -> Result<()>;

/// The memory that a cell takes.
pub(crate) fn cell_bytes(cell: &Cell) -> usize {
    size_of::<Cell>() + cell.qualifier.len() + cell.value.len()
}

impl WideScan {
    /// The request for the same cells in their usual order.
    pub(crate) fn request(&self) -> ScanRequest {
        let filter = match self.latest {
            Some(latest) => self.filter.clone().latest(latest),
            None => self.filter.clone(),
        };
        let request = ScanRequest::ranges(self.ranges.clone()).filter(filter);
        request.limit(self.limit).reverse(self.reverse)
    }

    /// Visits each row's timestamps in ascending order. Returns the number of rows.
    pub(crate) async fn run(mut self, table: &Table, each: EachLine<'_>) -> Result<u64> {
        let (limit, mut rows) = (self.limit, 0);
        while let Some(long) = self.short_rows(table, &mut rows, each).await? {
            self.long_row(table, &long, each).await?;
            rows += 1;
            self.skip_through(&long.row.key);
            if rows == limit || self.ranges.is_empty() {
                break;
            }
            self.limit = limit.saturating_sub(rows);
        }
        Ok(rows)
    }

    /// Leaves only the keys that the scan meets after this one.
    fn skip_through(&mut self, key: &[u8]) {
        let row = RowRange::row(key);
        let mut rest = RowRange::all();
        if self.reverse {
            rest.end = Some(row.start);
        } else {
            rest.start = row.end.unwrap_or_default();
        }
        for range in &mut self.ranges {
            *range = range.intersect(&rest);
        }
        self.ranges.retain(|range| !range.is_empty());
    }

    /// Visits and counts rows up to the first long one, which it returns.
    async fn short_rows(&self, table: &Table, rows: &mut u64, each: EachLine<'_>) -> Result<Option<RowBuffer>> {
        let mut chunks = table.scan_chunks(self.request());
        let mut next = chunks.try_next().await?;
        while let Some(first) = &next {
            let mut buffer = RowBuffer::new(&first.row.key, self.latest.is_some());
            while let Some(chunk) = next.take_if(|chunk| chunk.row.key == buffer.row.key) {
                buffer.extend(chunk.row.cells);
                if !chunk.continues && buffer.is_long() {
                    break;
                }
                next = chunks.try_next().await?;
            }
            if buffer.is_long() {
                return Ok(Some(buffer));
            }
            visit_lines(&buffer.row.key, buffer.row.cells, each)?;
            *rows += 1;
            // As in `for_each_chunk`, this lets the command notice a signal.
            tokio::task::coop::consume_budget().await;
        }
        Ok(None)
    }

    async fn long_row(&self, table: &Table, long: &RowBuffer, each: EachLine<'_>) -> Result<()> {
        let mut windows = Windows::new(long.first..=long.last, long.bytes);
        while let Some(window) = windows.current() {
            match self.read_window(table, long, window).await? {
                Some((cells, bytes)) => {
                    visit_lines(&long.row.key, cells, each)?;
                    windows.advance(bytes);
                }
                None => windows.shrink(),
            }
        }
        Ok(())
    }

    /// The cells of a time window and their size; `None` if they do not fit the buffer and the window can shrink.
    async fn read_window(
        &self,
        table: &Table,
        long: &RowBuffer,
        window: RangeInclusive<i64>,
    ) -> Result<Option<(Vec<Cell>, usize)>> {
        let can_shrink = window.start() < window.end();
        let request = ScanRequest::range(RowRange::row(&long.row.key))
            .filter(self.filter.clone().timestamps(TimestampRange::from_micros(window)));
        let mut chunks = table.scan_chunks(request);
        let (mut cells, mut bytes) = (Vec::new(), 0);
        while let Some(chunk) = chunks.try_next().await? {
            // Cells that are left out count too, because those that are kept hold on to their whole message.
            bytes += chunk.row.cells.iter().map(cell_bytes).sum::<usize>();
            if bytes > BUFFER_BYTES && can_shrink {
                return Ok(None);
            }
            cells.extend(chunk.row.cells.into_iter().filter(|cell| long.is_selected(cell)));
        }
        Ok(Some((cells, bytes)))
    }
}

/// Sorts cells by timestamp and visits each timestamp's cells.
pub(crate) fn visit_lines(key: &[u8], mut cells: Vec<Cell>, each: EachLine<'_>) -> Result<()> {
    // The sort is stable, so the columns keep their order.
    cells.sort_by_key(|cell| cell.timestamp);
    let mut lines = cells.chunk_by(|a, b| a.timestamp == b.timestamp);
    lines.try_for_each(|line| each(key, line))
}

/// The timestamps that a scan returned, by family and qualifier.
type ColumnSpans = BTreeMap<Arc<str>, BTreeMap<Vec<u8>, RangeInclusive<i64>>>;

/// Collects a row's cells while they fit the buffer, and measures the row in any case.
struct RowBuffer {
    row: Row,
    bytes: usize,
    /// The lowest and the highest timestamp.
    first: i64,
    last: i64,
    /// Kept for a long row under `latest`, where the oldest selected timestamp differs between columns.
    spans: Option<ColumnSpans>,
}

impl RowBuffer {
    fn new(key: &[u8], has_latest: bool) -> RowBuffer {
        RowBuffer {
            row: Row::new(key.to_vec(), Vec::new()),
            bytes: 0,
            first: i64::MAX,
            last: i64::MIN,
            spans: has_latest.then(ColumnSpans::new),
        }
    }

    fn is_long(&self) -> bool {
        self.bytes > BUFFER_BYTES
    }

    fn extend(&mut self, cells: Vec<Cell>) {
        for cell in &cells {
            self.bytes += cell_bytes(cell);
            (self.first, self.last) = (
                self.first.min(cell.timestamp.as_micros()),
                self.last.max(cell.timestamp.as_micros()),
            );
        }
        self.row.cells.extend(cells);
        if !self.is_long() {
            return;
        }
        let cells = std::mem::take(&mut self.row.cells);
        let Some(spans) = &mut self.spans else { return };
        for column in cells.chunk_by(|a, b| a.family == b.family && a.qualifier == b.qualifier) {
            let (newest, oldest) = (&column[0], column[column.len() - 1].timestamp.as_micros());
            let family = spans.entry(newest.family.clone()).or_default();
            let span = family
                .entry(newest.qualifier.to_vec())
                .or_insert(oldest..=newest.timestamp.as_micros());
            *span = oldest..=*span.end();
        }
    }

    /// True if a cell of a time window is one that the scan selected.
    fn is_selected(&self, cell: &Cell) -> bool {
        self.spans.as_ref().is_none_or(|spans| {
            let span = spans
                .get(&cell.family)
                .and_then(|family| family.get(&cell.qualifier[..]));
            span.is_some_and(|span| span.contains(&cell.timestamp.as_micros()))
        })
    }
}

/// Covers a range of timestamps with windows that about half fill the buffer. Their length adapts, so a gap or a burst
/// costs a logarithmic number of reads.
struct Windows {
    start: i128,
    last: i64,
    length: i128,
}

impl Windows {
    /// Starts with the length that suits `bytes` of evenly spread cells.
    fn new(timestamps: RangeInclusive<i64>, bytes: usize) -> Windows {
        let (start, last) = (i128::from(*timestamps.start()), *timestamps.end());
        let count = bytes.div_ceil(BUFFER_BYTES / 2).max(1) as i128;
        let length = (i128::from(last) - start) / count + 1;
        Windows { start, last, length }
    }

    fn current(&self) -> Option<RangeInclusive<i64>> {
        let start = i64::try_from(self.start).ok().filter(|start| *start <= self.last)?;
        let end = i64::try_from(self.start + self.length - 1).map_or(self.last, |end| end.min(self.last));
        Some(start..=end)
    }

    /// Moves past the current window, which held `bytes`.
    fn advance(&mut self, bytes: usize) {
        self.start += self.length;
        if bytes < BUFFER_BYTES / 4 {
            self.length *= 2;
        }
    }

    /// Shortens the current window, which held too much.
    fn shrink(&mut self) {
        self.length = (self.length.min(i128::from(self.last) - self.start + 1) / 4).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers sorted timestamps of `bytes` each, checks that each is visited once, and returns the number of reads.
    fn reads(timestamps: &[i64], bytes: usize) -> usize {
        let mut windows = Windows::new(
            timestamps[0]..=timestamps[timestamps.len() - 1],
            timestamps.len() * bytes,
        );
        let (mut reads, mut visited) = (0, 0);
        while let Some(window) = windows.current() {
            reads += 1;
            assert_eq!(timestamps.partition_point(|at| at < window.start()), visited);
            let count = timestamps.partition_point(|at| at <= window.end()) - visited;
            if count * bytes > BUFFER_BYTES && window.start() < window.end() {
                windows.shrink();
            } else {
                visited += count;
                windows.advance(count * bytes);
            }
        }
        assert_eq!(visited, timestamps.len());
        reads
    }

    #[test]
    fn a_scan_continues_with_the_ranges_beyond_a_long_row() {
        for (reverse, expected) in [(false, b"c"), (true, b"a")] {
            let mut scan = WideScan {
                ranges: [b"a", b"b", b"c"].map(|key| RowRange::row(key)).to_vec(),
                reverse,
                limit: 0,
                filter: Filter::new(),
                latest: None,
            };
            scan.skip_through(b"b");
            assert_eq!(scan.ranges, [RowRange::row(expected)]);
        }
    }

    #[test]
    fn windows_adapt_to_gaps_and_extreme_timestamps() {
        let mut month: Vec<i64> = (0..259_200).map(|n| 1_700_000_000_000_000 + n * 10_000_000).collect();
        let even = reads(&month, 1_000);
        assert!(even <= 63, "{even}");
        month.insert(0, i64::MIN);
        month.push(i64::MAX);
        let with_outliers = reads(&month, 1_000);
        assert!(with_outliers < 300, "{with_outliers}");
        assert!(reads(&[0, 1, 1 << 40], 2 * BUFFER_BYTES) < 200);
    }
}
