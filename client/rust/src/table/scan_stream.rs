//! The streams of a scan, which resume after a failure (ADR 27).
//!
//! ```text
//! while ranges remain and the limit is not reached:
//!   tablet := the first tablet that overlaps the remaining ranges (the last, in reverse)
//!   stream := a Scan RPC with that tablet and the last resume token, sent to the tablet's leader
//!   message -> emit its chunks; or, for whole rows, join them and emit the complete rows
//!   end     -> remove the tablet's range; ending inside a row is a failure
//!   failure -> refresh the routing and ask again; for whole rows, drop the partial row and have it restarted
//! ```
//! No cell is duplicated or lost. A scan is not a snapshot: writes may land between tablets or across a retry.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::model::filter::wire_range;
use crate::model::row::{Row, unpack};
use crate::rpc::call::no_tablet;
use crate::rpc::placement::Route;
use crate::rpc::retry::Idempotency;
use crate::rpc::routing::RoutingView;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::recovery::{Recovery, ResolvedBy};
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tidemark_base::{ErrorKind, Reason, RowRange};
use tidemark_proto::v1;

/// A stream of rows in key order. It ends after the first error. Each row is atomic, but a scan is not a snapshot.
///
/// **Flow control:** the stream can be consumed at any pace without blocking other calls. Servers send ahead, so each
/// concurrent scan buffers up to about 8 MiB.
///
/// **Long rows** are held in memory whole, with about 100 bytes of overhead per cell, so months of readings in one row
/// can take gigabytes. Read them with [`Table::scan_chunks`].
///
/// **Interruptions:** the scan resumes after the last complete row. It fails if it makes no progress within the retry
/// deadline.
pub struct Scan {
    rows: BoxStream<'static, Result<Row>>,
}

/// Consecutive cells of one row: at most about 256 KiB, or one larger cell.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowChunk {
    /// The row's key and at least one of its cells.
    pub row: Row,
    /// False if this is the row's last chunk. If true, the next chunk continues the row, unless the scan was resumed
    /// here and the rest of the row had been deleted in the meantime.
    pub continues: bool,
    /// The position after this chunk, for [`ScanRequest::resume`]. Set about every 256 KiB, and on the last chunk
    /// before an error.
    pub resume_token: Option<Bytes>,
}

/// A scan like [`Scan`] that delivers each row in chunks, so that the scan's memory does not depend on the length of
/// rows.
///
/// After an interruption, the scan resumes after the last cell. A row that is resumed in its middle is not one
/// snapshot: it may show a write in some columns and not in others.
pub struct ChunkScan {
    chunks: BoxStream<'static, Result<RowChunk>>,
}

impl Scan {
    pub(crate) fn start(table: Table, request: ScanRequest) -> Scan {
        let chunks = Scanner::new(table, request, true).into_stream();
        Scan {
            rows: chunks.map_ok(|chunk| chunk.row).boxed(),
        }
    }
}

impl ChunkScan {
    pub(crate) fn start(table: Table, request: ScanRequest) -> ChunkScan {
        ChunkScan {
            chunks: Scanner::new(table, request, false).into_stream().boxed(),
        }
    }
}

impl Stream for Scan {
    type Item = Result<Row>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Row>>> {
        self.rows.as_mut().poll_next(cx)
    }
}

impl Stream for ChunkScan {
    type Item = Result<RowChunk>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<RowChunk>>> {
        self.chunks.as_mut().poll_next(cx)
    }
}

impl std::fmt::Debug for Scan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Scan")
    }
}

impl std::fmt::Debug for ChunkScan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChunkScan")
    }
}

/// An open stream from one tablet.
struct TabletStream {
    route: Route,
    target: Target,
    view: Arc<RoutingView>,
    tablet: usize,
    stream: tonic::Streaming<v1::ScanResponse>,
    /// The last message ended inside a row.
    row_continues: bool,
}

/// The state of a scan across tablets and retries.
struct Scanner {
    table: Table,
    request: ScanRequest,
    /// Join chunks into complete rows.
    whole_rows: bool,
    /// The key ranges outside the tablets that have been finished.
    ranges: Vec<RowRange>,
    /// The position after the last message.
    token: Bytes,
    complete_rows: u64,
    current: Option<TabletStream>,
    /// Chunks that the caller has not consumed yet.
    ready: VecDeque<RowChunk>,
    /// With `whole_rows`, the row that continues in the next message.
    partial_row: Option<Row>,
    recovery: Recovery,
}

impl Scanner {
    fn new(table: Table, request: ScanRequest, whole_rows: bool) -> Scanner {
        Scanner {
            whole_rows,
            ranges: request.ranges.clone(),
            token: request.resume_token.clone(),
            complete_rows: 0,
            current: None,
            ready: VecDeque::new(),
            partial_row: None,
            recovery: Recovery::new(&table, &request, ResolvedBy::Client),
            table,
            request,
        }
    }

    fn into_stream(self) -> impl Stream<Item = Result<RowChunk>> {
        futures::stream::try_unfold(self, |mut scanner| async move {
            Ok(scanner.next().await?.map(|chunk| (chunk, scanner)))
        })
    }

    async fn next(&mut self) -> Result<Option<RowChunk>> {
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                return Ok(Some(chunk));
            }
            // The servers enforce the limit. This only saves asking the remaining tablets.
            if self.request.limit > 0 && self.complete_rows >= self.request.limit {
                return Ok(None);
            }
            if self.ranges.is_empty() {
                self.request.check_ranges()?;
                return Ok(None);
            }
            if let Err(failure) = self.step().await {
                (self.current, self.partial_row) = (None, None);
                self.recovery.back_off(&self.table, failure).await?;
            }
        }
    }

    /// Opens a stream to the next tablet, or handles one message from the open stream.
    async fn step(&mut self) -> std::result::Result<(), Failure> {
        let Some(current) = &mut self.current else {
            let opened = self.open_tablet().await?;
            self.current = opened;
            return Ok(());
        };
        let route = self.recovery.route(current.route);
        let rpc = async { Ok(current.stream.message().await?) };
        let message = self
            .table
            .shared
            .run_rpc(&current.target, route, Idempotency::ReadOnly, rpc)
            .await?;
        self.recovery.record_response(route);
        match message {
            Some(message) => self.handle_message(message)?,
            None if current.row_continues => return Err(truncated_row(&self.table.shared, &current.target)),
            None => self.finish_tablet(),
        }
        // Part of a row is progress only if it is delivered. Otherwise it is resent after a failure, so a row that
        // never completes would be retried forever.
        if !self.ready.is_empty() || self.current.as_ref().is_none_or(|current| !current.row_continues) {
            self.recovery.record_progress();
        }
        Ok(())
    }

    /// Opens a stream to the next tablet that overlaps the remaining ranges.
    async fn open_tablet(&mut self) -> std::result::Result<Option<TabletStream>, Failure> {
        let shared = &self.table.shared;
        let (route, view) = self.recovery.locate(&self.table).await?;
        let overlaps = |at: &usize| !view.ranges_in_tablet(*at, &self.ranges).is_empty();
        let tablets = 0..view.tablets.len();
        let tablet = if self.request.reverse {
            tablets.rev().find(overlaps)
        } else {
            tablets.into_iter().find(overlaps)
        };
        let Some(tablet) = tablet else {
            return Err(no_tablet(&self.table.name));
        };
        let timeout = shared.options.request_timeout;
        let mut target = shared.target_of(route.region, Some(view.clone()), Some(tablet), timeout)?;
        target.headers.allow_stale = self.table.allows_stale;
        let request = v1::ScanRequest {
            table: self.table.name.to_string(),
            // The token is valid only with the original ranges and limit. The server works out what remains.
            ranges: self.request.ranges.iter().map(wire_range).collect(),
            filter: Some(self.request.filter.to_wire()),
            rows_limit: self.request.limit,
            reverse: self.request.reverse,
            consistency: self.table.wire_consistency(&self.request),
            packed: true,
            tablet: view.tablets[tablet].id,
            resume_token: self.token.clone(),
            restart_row: self.whole_rows,
        };
        // Do not send a timeout with the request, because it would also end a healthy stream. The per-message timeout
        // detects a stalled one.
        let table = &self.table;
        let rpc = async { Ok(table.unwrap_read(target.data().scan(request).await?)) };
        let stream = shared.run_rpc(&target, route, Idempotency::ReadOnly, rpc).await?;
        Ok(Some(TabletStream {
            route,
            target,
            view,
            tablet,
            stream,
            row_continues: false,
        }))
    }

    fn handle_message(&mut self, message: v1::ScanResponse) -> std::result::Result<(), Failure> {
        let Some(current) = &mut self.current else {
            return Ok(());
        };
        current.target.apply_redirect(message.redirect);
        let mut rows: Vec<Row> = message.rows.into_iter().map(Row::from).collect();
        if !message.packed.is_empty() {
            rows.extend(unpack(&message.packed, &current.view.families).map_err(Failure::local)?);
        }
        current.row_continues = message.row_continues;
        if !message.resume_token.is_empty() {
            // A copy, so that the token does not keep the whole message in memory.
            self.token = Bytes::copy_from_slice(&message.resume_token);
        }
        if let Some(mut partial) = self.partial_row.take() {
            match rows.first_mut().filter(|row| row.key == partial.key) {
                Some(first) => {
                    partial.cells.append(&mut first.cells);
                    *first = partial;
                }
                None => rows.insert(0, partial),
            }
        }
        if self.whole_rows && message.row_continues {
            self.partial_row = rows.pop();
        }
        let count = rows.len();
        for (at, row) in rows.into_iter().enumerate() {
            let is_last = at + 1 == count && !self.whole_rows;
            let continues = is_last && message.row_continues;
            self.complete_rows += u64::from(!continues);
            self.ready.push_back(RowChunk {
                row,
                continues,
                resume_token: is_last.then(|| self.token.clone()),
            });
        }
        Ok(())
    }

    /// Handles the end of a tablet's stream by removing its key range from the remaining ranges.
    fn finish_tablet(&mut self) {
        let Some(current) = self.current.take() else { return };
        // A tablet that stopped at the row limit may have more rows, but then the whole scan ends too.
        let finished = &current.view.tablets[current.tablet].range;
        if self.request.reverse {
            let rest = RowRange {
                start: Bytes::new(),
                end: Some(finished.start.clone()),
            };
            self.restrict_to(rest);
        } else {
            match &finished.end {
                Some(end) => self.restrict_to(RowRange {
                    start: end.clone(),
                    end: None,
                }),
                None => self.ranges.clear(),
            }
        }
    }

    fn restrict_to(&mut self, rest: RowRange) {
        for range in &mut self.ranges {
            *range = range.intersect(&rest);
        }
        self.ranges.retain(|range| !range.is_empty());
    }
}

/// The failure for a stream that ended cleanly in the middle of a row. The rest of the tablet must be scanned again.
fn truncated_row(shared: &Shared, target: &Target) -> Failure {
    let message = "the scan stream ended in the middle of a row";
    let error = ClientError::new(ErrorKind::Unavailable, Reason::Interrupted, message);
    Failure {
        error: error.at(&shared.regions[target.region].name(), &target.address),
        delivery: Delivery::Responded,
        leader: None,
    }
}
