//! Streaming scans that resume after a failure.
//!
//! ```text
//! while ranges remain and the limit is not reached:
//!   tablet := the first tablet that overlaps the ranges (the last, in reverse)
//!   stream := a Scan RPC for the overlap, sent to the tablet's leader
//!   message -> emit complete rows; buffer a partial row until it is complete
//!   end     -> remove the tablet's range; ending inside a row is a failure
//!   failure -> drop the partial row, refresh the routing, and request the remaining ranges
//! ```
//! The ranges shrink as rows arrive, so after a failure they cover exactly the missing rows. No row is duplicated or
//! lost. Each row is atomic, but a scan is not a snapshot: writes may land between tablets or across a retry.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::model::filter::{Filter, wire_range};
use crate::model::row::{Row, unpack};
use crate::rpc::call::no_tablet;
use crate::rpc::retry::{
    Idempotency, RejectedView, RetryDecision, backoff_after, decide_retry, jitter, suggests_stale_routing,
};
use crate::rpc::routing::{RoutingView, ranges_after};
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use crate::table::Table;
use bytes::Bytes;
use futures::Stream;
use futures::stream::BoxStream;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tidemark_base::{ErrorKind, Reason, RowRange};
use tidemark_proto::v1;
use tokio::time::Instant;

/// The consistency level of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the scan of each tablet began. The default.
    #[default]
    Linearizable,
    /// Reads what the contacted replica has applied, which may be stale.
    Local,
}

/// The rows and cells to scan, for [`Table::scan`].
#[derive(Clone, Debug)]
pub struct ScanRequest {
    pub(crate) ranges: Vec<RowRange>,
    /// The error of an inverted range, which the builder cannot return. `ranges` is then empty.
    range_error: Option<tidemark_base::Error>,
    pub(crate) filter: Filter,
    pub(crate) limit: u64,
    pub(crate) reverse: bool,
    pub(crate) consistency: Consistency,
    pub(crate) failover: bool,
}

impl ScanRequest {
    /// Scans the whole table.
    pub fn all() -> ScanRequest {
        ScanRequest::ranges([RowRange::all()])
    }

    /// Scans the rows whose key starts with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> ScanRequest {
        ScanRequest::ranges([RowRange::prefix(prefix.as_ref())])
    }

    /// Scans one key range.
    pub fn range(range: RowRange) -> ScanRequest {
        ScanRequest::ranges([range])
    }

    /// Scans the union of the ranges, in key order. An empty list matches no rows. An empty end key means the end of
    /// the table. If a range is inverted, the request fails with `RANGE_INVERTED`.
    pub fn ranges(ranges: impl IntoIterator<Item = RowRange>) -> ScanRequest {
        let ranges: tidemark_base::Result<Vec<RowRange>> = ranges.into_iter().map(|range| range.for_read()).collect();
        ScanRequest {
            range_error: ranges.as_ref().err().cloned(),
            ranges: sort_and_merge(ranges.unwrap_or_default()),
            filter: Filter::new(),
            limit: 0,
            reverse: false,
            consistency: Consistency::default(),
            failover: false,
        }
    }

    /// Sets the server-side filter.
    pub fn filter(mut self, filter: Filter) -> ScanRequest {
        self.filter = filter;
        self
    }

    /// Limits the number of rows. 0, the default, means no limit.
    pub fn limit(mut self, rows: u64) -> ScanRequest {
        self.limit = rows;
        self
    }

    /// Scans in descending key order.
    pub fn reverse(mut self, reverse: bool) -> ScanRequest {
        self.reverse = reverse;
        self
    }

    /// Sets the consistency level.
    pub fn consistency(mut self, consistency: Consistency) -> ScanRequest {
        self.consistency = consistency;
        self
    }

    /// Allows a scan that has already received data to continue in another region after a failover. Off by default,
    /// because the other region may lag, and the result would mix two states of the table.
    pub fn failover(mut self, failover: bool) -> ScanRequest {
        self.failover = failover;
        self
    }

    /// Fails if a range is inverted. Call it before using `ranges`.
    pub(crate) fn check_ranges(&self) -> Result<()> {
        self.range_error.clone().map_or(Ok(()), |error| Err(error.into()))
    }
}

/// Sorts the ranges and merges those that overlap, so that no row is returned twice.
fn sort_and_merge(mut ranges: Vec<RowRange>) -> Vec<RowRange> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let mut merged: Vec<RowRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|end| *end >= range.start) => {
                last.end = match (last.end.take(), range.end) {
                    (Some(a), Some(b)) => Some(a.max(b)),
                    _ => None,
                };
            }
            _ => merged.push(range),
        }
    }
    merged
}

/// A stream of rows in key order. It ends after the first error. Each row is atomic, but a scan is not a snapshot.
///
/// **Flow control:** the stream can be consumed at any pace without blocking other calls. Servers send ahead, so each
/// concurrent scan buffers up to about 8 MiB.
///
/// **Wide rows** are held in memory whole, with about 90 bytes of overhead per cell, so months of readings in one row
/// can take gigabytes. Read them by time range ([`Filter::timestamps`]) or use [`Table::aggregate`].
///
/// **Interruptions:** the scan resumes after the last complete row. It fails if it makes no progress within the retry
/// deadline.
pub struct Scan {
    rows: BoxStream<'static, Result<Row>>,
}

impl Scan {
    pub(crate) fn start(table: Table, request: ScanRequest) -> Scan {
        let scanner = Scanner::new(table, request);
        let rows = futures::stream::unfold(Some(scanner), |scanner| async move {
            let mut scanner = scanner?;
            match scanner.next().await {
                Ok(Some(row)) => Some((Ok(row), Some(scanner))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        });
        Scan { rows: Box::pin(rows) }
    }
}

impl Stream for Scan {
    type Item = Result<Row>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Row>>> {
        self.rows.as_mut().poll_next(cx)
    }
}

impl std::fmt::Debug for Scan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Scan")
    }
}

/// An open stream from one tablet.
struct TabletStream {
    target: Target,
    view: Arc<RoutingView>,
    tablet: usize,
    stream: tonic::Streaming<v1::ScanResponse>,
}

/// The state of a scan across tablets and retries.
struct Scanner {
    table: Table,
    request: ScanRequest,
    /// The key ranges that remain to be scanned.
    ranges: Vec<RowRange>,
    rows_left: u64,
    current: Option<TabletStream>,
    /// Complete rows that the caller has not consumed yet.
    ready: VecDeque<Row>,
    /// A row that may continue in the next message.
    partial_row: Option<Row>,
    /// The region that the scan is pinned to, if any.
    region: Option<usize>,
    /// The region and generation of the current routing view. `stale` is the generation that last failed.
    generation: Option<(usize, u64)>,
    stale: Option<u64>,
    rejected_view: RejectedView,
    /// Failures since the last progress.
    failures: u32,
    /// The retry deadline, set at the first failure after progress. If it ran from the last progress, it would include
    /// the caller's processing time, and a slow caller would lose the scan at its first interruption.
    deadline: Option<Instant>,
}

impl Scanner {
    fn new(table: Table, request: ScanRequest) -> Scanner {
        Scanner {
            ranges: request.ranges.clone(),
            rows_left: if request.limit == 0 { u64::MAX } else { request.limit },
            current: None,
            ready: VecDeque::new(),
            partial_row: None,
            region: table.region,
            generation: None,
            stale: None,
            rejected_view: RejectedView::default(),
            failures: 0,
            deadline: None,
            table,
            request,
        }
    }

    async fn next(&mut self) -> Result<Option<Row>> {
        loop {
            if self.rows_left == 0 {
                return Ok(None);
            }
            if let Some(row) = self.ready.pop_front() {
                self.rows_left -= 1;
                return Ok(Some(row));
            }
            if self.ranges.is_empty() {
                self.request.check_ranges()?;
                return Ok(None);
            }
            if let Err(failure) = self.step().await {
                self.recover(failure).await?;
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
        // The scan may fail over until it is pinned to a region.
        let (region, may_fail_over) = (current.target.region, self.region.is_none());
        let rpc = async { Ok(current.stream.message().await?) };
        let message = self
            .table
            .shared
            .run_rpc(&current.target, may_fail_over, Idempotency::ReadOnly, rpc)
            .await?;
        if !self.request.failover {
            self.region = Some(region);
        }
        if message.is_none() && self.partial_row.is_some() {
            return Err(truncated_row(&self.table.shared, &current.target));
        }
        match message {
            Some(message) => self.handle_message(message)?,
            None => self.finish_tablet(),
        }
        // A partial row is not progress: it is resent after a failure, so a row that never completes would be retried
        // forever.
        if self.partial_row.is_none() || !self.ready.is_empty() {
            self.failures = 0;
            self.rejected_view = RejectedView::default();
            self.deadline = None;
        }
        Ok(())
    }

    /// Opens a stream to the next tablet that overlaps the remaining ranges.
    async fn open_tablet(&mut self) -> std::result::Result<Option<TabletStream>, Failure> {
        let shared = &self.table.shared;
        let region = self.region.unwrap_or_else(|| shared.active());
        let deadline = self.deadline.unwrap_or_else(|| shared.deadline());
        let view = shared
            .request_routing(region, self.region.is_none(), &self.table.name, self.stale, deadline)
            .await?;
        self.generation = Some((region, view.generation));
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
        let target = shared.target_of(region, Some(view.clone()), Some(tablet), timeout)?;
        let request = v1::ScanRequest {
            table: self.table.name.to_string(),
            ranges: view
                .ranges_in_tablet(tablet, &self.ranges)
                .iter()
                .map(wire_range)
                .collect(),
            filter: Some(self.request.filter.to_wire()),
            rows_limit: if self.rows_left == u64::MAX { 0 } else { self.rows_left },
            reverse: self.request.reverse,
            consistency: match self.request.consistency {
                Consistency::Linearizable => v1::Consistency::Linearizable.into(),
                Consistency::Local => v1::Consistency::Local.into(),
            },
            packed: true,
            tablet: view.tablets[tablet].id,
        };
        // Do not send a timeout with the request, because it would also end a healthy stream. The per-message timeout
        // detects a stalled one.
        let rpc = async { Ok(target.data().scan(request).await?.into_inner()) };
        let stream = shared
            .run_rpc(&target, self.region.is_none(), Idempotency::ReadOnly, rpc)
            .await?;
        Ok(Some(TabletStream {
            target,
            view,
            tablet,
            stream,
        }))
    }

    fn handle_message(&mut self, message: v1::ScanResponse) -> std::result::Result<(), Failure> {
        let Some(current) = &self.current else { return Ok(()) };
        current.target.apply_redirect(message.redirect);
        // The partial row is complete once `resume_after` reaches its key.
        let reverse = self.request.reverse;
        let reached = |open: &Row| match reverse {
            _ if message.resume_after.is_empty() => false,
            true => message.resume_after <= open.key,
            false => message.resume_after >= open.key,
        };
        let mut rows: Vec<Row> = message.rows.into_iter().map(Row::from).collect();
        if !message.packed.is_empty() {
            rows.extend(unpack(&message.packed, &current.view.families).map_err(Failure::local)?);
        }
        // An empty keepalive message does not complete the partial row.
        let mut complete = !rows.is_empty() && !message.row_continues;
        for row in rows {
            match &mut self.partial_row {
                Some(open) if open.key == row.key => open.cells.extend(row.cells),
                _ => {
                    self.complete_row();
                    self.partial_row = Some(row);
                }
            }
        }
        complete |= self.partial_row.as_ref().is_some_and(reached);
        if complete {
            self.complete_row();
        }
        if !message.resume_after.is_empty() {
            self.advance_past(&message.resume_after);
        }
        Ok(())
    }

    /// Queues the partial row as complete and removes it from the remaining ranges.
    fn complete_row(&mut self) {
        if let Some(row) = self.partial_row.take() {
            let key: Bytes = row.key.clone();
            self.ready.push_back(row);
            self.advance_past(&key);
        }
    }

    fn advance_past(&mut self, row: &[u8]) {
        ranges_after(&mut self.ranges, row, self.request.reverse);
    }

    /// Handles the end of a tablet's stream by removing its key range from the remaining ranges.
    fn finish_tablet(&mut self) {
        self.complete_row();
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

    /// Backs off before a retry, or returns the error that ends the scan.
    async fn recover(&mut self, failure: Failure) -> Result<()> {
        self.partial_row = None;
        self.current = None;
        self.failures += 1;
        let error: ClientError = failure.error.clone().with_attempts(self.failures);
        if decide_retry(
            Idempotency::ReadOnly,
            &failure,
            &mut self.rejected_view,
            self.generation,
        ) != RetryDecision::Retry
        {
            return Err(error);
        }
        if suggests_stale_routing(&failure) {
            self.stale = self.generation.map(|(_, generation)| generation);
        }
        let shared = &self.table.shared;
        let deadline = *self.deadline.get_or_insert_with(|| shared.deadline());
        let backoff = backoff_after(self.failures, &shared.options.retry, error.retry_after(), jitter());
        if Instant::now() + backoff >= deadline {
            shared.defer_refresh(&self.table.name, self.generation, &failure);
            return Err(error);
        }
        tokio::time::sleep(backoff).await;
        Ok(())
    }
}

/// The failure for a stream that ended cleanly in the middle of a row. The rest of the tablet must be scanned again.
fn truncated_row(shared: &Shared, target: &Target) -> Failure {
    let message = "the scan stream ended in the middle of a row";
    let error = ClientError::new(ErrorKind::Unavailable, Reason::ScanInterrupted, message);
    Failure {
        error: error.at(&shared.regions[target.region].name, &target.address),
        delivery: Delivery::Responded,
        leader: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_sorted_and_merged() {
        let range = |start: &str, end: Option<&str>| RowRange {
            start: start.to_owned().into(),
            end: end.map(|e| e.to_owned().into()),
        };
        let request = ScanRequest::ranges([
            range("m", Some("p")),
            range("a", Some("c")),
            range("b", Some("d")),
            range("x", Some("x")),
            range("o", None),
            range("q", Some("r")),
        ]);
        assert_eq!(request.ranges, [range("a", Some("d")), range("m", None)]);
    }
}
