//! [`Page`]: the next rows of a table, up to a limit.
//!
//! ```text
//! plain    one Tidemark scan
//! probed   repeat: a scan for the keys of the rows that have a matching value, then a scan of those rows
//! ```
//! A page takes what has arrived without waiting. So it knows its last row early, and the next page can be under way
//! while this one is consumed.

use crate::filter::successor;
use crate::limits::{PROBE_LINGER, PROBE_ROWS_MAX, SCAN_PAGE_BYTES};
use crate::read::selection::storable;
use bytes::Bytes;
use futures::stream::{self, BoxStream, Fuse};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::collections::VecDeque;
use tidemark_client::{Filter, Result, RowChunk, RowRange, ScanRequest, Table};
use tokio::time::{Instant, timeout_at};

/// What a page reads.
pub(super) struct Request {
    pub(super) table: Table,
    pub(super) rows: RowRange,
    pub(super) reversed: bool,
    pub(super) filter: Filter,
    /// Rows in which this selects no cell are left out.
    pub(super) probe: Option<Filter>,
}

pub(super) struct Page {
    chunks: Fuse<BoxStream<'static, Result<RowChunk>>>,
    arrived: VecDeque<Result<RowChunk>>,
    /// The rows that have not arrived completely.
    rows_to_arrive: u64,
    /// The rows that the caller has not ended.
    pub(super) rows_left: u64,
    /// The row at its limit, from its arrival until the caller takes it.
    pub(super) last_row: Option<Bytes>,
    /// The following page, with the row after which it starts.
    pub(super) next: Option<(Bytes, Box<Page>)>,
}

impl Page {
    pub(super) fn open(mut request: Request, rows_limit: u64) -> Page {
        let chunks = match request.probe.take() {
            Some(probe) => request.probed(probe, rows_limit.min(PROBE_ROWS_MAX)),
            None => request.scan(vec![request.rows.clone()], request.filter.clone(), rows_limit),
        };
        Page {
            chunks: chunks.fuse(),
            arrived: VecDeque::new(),
            rows_to_arrive: rows_limit,
            rows_left: rows_limit,
            last_row: None,
            next: None,
        }
    }

    /// May be cancelled without losing a chunk.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<RowChunk>> {
        if self.arrived.is_empty()
            && let Some(chunk) = self.chunks.next().await
        {
            self.add(chunk);
            self.take_arrived();
        }
        self.arrived.pop_front().transpose()
    }

    /// Buffers what needs no waiting. The first call sends the request.
    pub(super) fn take_arrived(&mut self) {
        let mut bytes = 0;
        while self.rows_to_arrive > 0
            && bytes < SCAN_PAGE_BYTES
            && let Some(Some(chunk)) = self.chunks.next().now_or_never()
        {
            bytes += chunk.as_ref().map_or(0, memory_of);
            self.add(chunk);
        }
    }

    fn add(&mut self, chunk: Result<RowChunk>) {
        if let Ok(chunk) = &chunk
            && !chunk.continues
        {
            self.rows_to_arrive = self.rows_to_arrive.saturating_sub(1);
            self.last_row = (self.rows_to_arrive == 0).then(|| chunk.row.key.clone());
        }
        self.arrived.push_back(chunk);
    }
}

impl Request {
    fn scan(&self, rows: Vec<RowRange>, filter: Filter, rows_limit: u64) -> BoxStream<'static, Result<RowChunk>> {
        // The scan may fail over, because an HBase client would otherwise do the same by opening a new scanner.
        let request = ScanRequest::ranges(rows).filter(filter).limit(rows_limit);
        let request = request.reverse(self.reversed).failover(true);
        self.table.scan_chunks(request).boxed()
    }

    /// Returns a page that repeatedly scans for keys with `probe`, and then scans the rows of those keys. The page has
    /// no row limit: a row may be deleted between the two scans, and a page that ends early ends the scanner.
    fn probed(self, probe: Filter, keys_max: u64) -> BoxStream<'static, Result<RowChunk>> {
        let step = move |(mut request, probe): (Request, Filter)| async move {
            let keys = request.keys(probe.clone(), keys_max).await?;
            let Some(last) = keys.last() else {
                return Result::Ok(None);
            };
            request.rows = after(&request.rows, last, request.reversed);
            let rows = keys.iter().map(|key| RowRange::row(key)).collect();
            Ok(Some((request.scan(rows, request.filter.clone(), 0), (request, probe))))
        };
        stream::try_unfold((self, probe), step).try_flatten().boxed()
    }

    /// Returns the next row keys that `probe` finds. The list is empty only at the end of the rows. The method does not
    /// wait long for further keys, because old clients take no heartbeats.
    async fn keys(&mut self, probe: Filter, keys_max: u64) -> Result<Vec<Bytes>> {
        let mut keys = Vec::new();
        if self.rows.is_empty() {
            return Ok(keys);
        }
        let mut rows = self.scan(vec![self.rows.clone()], probe, keys_max);
        let mut next = rows.try_next().await?;
        let deadline = Instant::now() + PROBE_LINGER;
        while let Some(chunk) = next {
            keys.push(chunk.row.key);
            match timeout_at(deadline, rows.try_next()).await {
                Ok(chunk) => next = chunk?,
                Err(_) => return Ok(keys),
            }
        }
        if (keys.len() as u64) < keys_max {
            self.rows = RowRange {
                start: Bytes::new(),
                end: Some(Bytes::new()),
            };
        }
        Ok(keys)
    }
}

/// The part of `rows` that a scan reaches after `row`.
pub(super) fn after(rows: &RowRange, row: &Bytes, reversed: bool) -> RowRange {
    let (start, end) = if reversed {
        (Bytes::new(), Some(row.clone()))
    } else {
        (successor(row), None)
    };
    storable(rows.intersect(&RowRange { start, end }))
}

pub(super) fn memory_of(chunk: &RowChunk) -> u64 {
    let size = |cell: &tidemark_client::Cell| size_of_val(cell) + cell.qualifier.len() + cell.value.len();
    (chunk.row.key.len() + chunk.row.cells.iter().map(size).sum::<usize>()) as u64
}
