//! The retry loop of aggregations and counts, whose responses are streams with keepalives.
//!
//! The request timeout applies to each message and the retry deadline to each interruption, so a query may run for as
//! long as its server keeps responding. Keepalives are neither progress nor evidence that the region is serving: a node
//! also sends them while it looks for a tablet's leader.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::rpc::placement::Route;
use crate::rpc::retry::{Idempotency, RejectedView, RetryDecision, backoff_after, decide_retry, jitter};
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

/// How long a query may send only keepalives. The servers have the same limit.
const QUERY_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// A request whose response is a stream that ends with a message marked as complete.
pub(super) trait QueryRequest {
    /// The default value is the keepalive.
    type Message: Default + PartialEq;

    fn send(
        &self,
        target: &Target,
    ) -> impl Future<Output = std::result::Result<Response<Streaming<Self::Message>>, Status>> + Send;

    /// Changes the request so that it continues after `message`. Returns true if the response is complete.
    fn advance(&mut self, message: &Self::Message) -> bool;
}

/// The state of a query across retries.
pub(super) struct Query<R: QueryRequest> {
    table: Table,
    request: R,
    /// The start of the first range. Its tablet's leader coordinates the query, which saves small queries a hop.
    first_row: Option<Bytes>,
    /// The region that the query is pinned to, if any.
    region: Option<usize>,
    /// Whether the query may continue in another region after it has received results.
    failover: bool,
    open: Option<(Route, Target, Streaming<R::Message>)>,
    complete: bool,
    /// The outcome of validating the scan's ranges, which the first call of `next` reports.
    valid: Result<()>,
}

impl<R: QueryRequest> Query<R> {
    pub(super) fn new(table: &Table, scan: &ScanRequest, request: R) -> Query<R> {
        Query {
            table: table.clone(),
            request,
            // Queries of the whole table are spread over all nodes.
            first_row: scan
                .ranges
                .first()
                .map(|range| range.start.clone())
                .filter(|row| !row.is_empty()),
            region: table.region,
            failover: scan.failover,
            open: None,
            // A server treats an empty list of ranges as the whole table.
            complete: scan.ranges.is_empty(),
            valid: scan.check_ranges(),
        }
    }

    /// The next message other than a keepalive; `None` only after the complete response.
    pub(super) async fn next(&mut self) -> Result<Option<R::Message>> {
        std::mem::replace(&mut self.valid, Ok(()))?;
        let (mut failures, mut deadline, mut stale) = (0, None, None);
        let mut previous = None;
        while !self.complete {
            let failure = match self.attempt(&mut stale, deadline).await {
                Ok(message) => return Ok(Some(message)),
                Err(failure) => failure,
            };
            failures += 1;
            let shared = &self.table.shared;
            let deadline = *deadline.get_or_insert_with(|| shared.deadline());
            let decision = decide_retry(Idempotency::ReadOnly, &failure, &mut RejectedView::default(), None);
            let pause = backoff_after(failures, &shared.options.retry, failure.error.retry_after(), jitter());
            if decision != RetryDecision::Retry || Instant::now() + pause >= deadline {
                // An attempt that the deadline has cut short does not say why the query was retried.
                let is_cut_short = failure.error.reason() == Reason::RpcTimeout && Instant::now() >= deadline;
                let error = previous.filter(|_| is_cut_short).unwrap_or(failure.error);
                return Err(error.with_attempts(failures));
            }
            previous = Some(failure.error);
            tokio::time::sleep(pause).await;
        }
        Ok(None)
    }

    /// Receives one message, from a new stream if none is open. `stale` is the region and revision of the routing
    /// view that the last attempt used.
    async fn attempt(
        &mut self,
        stale: &mut Option<(usize, u64)>,
        deadline: Option<Instant>,
    ) -> std::result::Result<R::Message, Failure> {
        let shared = self.table.shared.clone();
        let timeout = shared.options.request_timeout;
        let (route, target, stream) = match self.open.take() {
            Some((route, target, stream)) => (route, target, Some(stream)),
            None => {
                let deadline = deadline.unwrap_or_else(|| shared.deadline());
                let placement = shared.probed_placement(&self.table.name, self.region, Idempotency::ReadOnly, deadline);
                let route = placement.await.table;
                let region = route.region;
                let revision = stale.filter(|(of, _)| *of == region).map(|(_, revision)| revision);
                let view = shared.request_routing(route, &self.table.name, Idempotency::ReadOnly, revision, deadline);
                let view = view.await?;
                *stale = Some((region, view.revision));
                // After a failure any node will do: it finds the leaders itself.
                let row = self.first_row.take();
                (
                    route,
                    shared.target(region, Some(view), row.as_deref(), QUERY_TIMEOUT)?,
                    None,
                )
            }
        };
        let opening = self.request.send(&target);
        let rpc = async move {
            let mut stream = match stream {
                Some(stream) => stream,
                None => within(timeout, opening).await?.into_inner(),
            };
            loop {
                let message = within(timeout, stream.message()).await?.ok_or_else(truncated)?;
                if message != R::Message::default() {
                    return Ok((stream, message));
                }
            }
        };
        let (mut stream, message) = shared.run_rpc(&target, route, Idempotency::ReadOnly, rpc).await?;
        if !self.failover {
            self.region = Some(target.region);
        }
        let route = self.region.map_or(route, |pinned| shared.default_route(Some(pinned)));
        self.complete = self.request.advance(&message);
        if self.complete {
            // Dropping an open stream would reset it, and servers limit resets.
            drop(within(timeout, stream.message()).await)
        } else {
            self.open = Some((route, target, stream));
        }
        Ok(message)
    }
}

async fn within<T>(
    timeout: Duration,
    rpc: impl Future<Output = std::result::Result<T, Status>>,
) -> std::result::Result<T, Failure> {
    let outcome = tokio::time::timeout(timeout, rpc).await;
    Ok(outcome.map_err(|_| Failure::timed_out(timeout))??)
}

fn truncated() -> Failure {
    let message = "the stream ended before the result was complete";
    Failure {
        error: ClientError::new(ErrorKind::Unavailable, Reason::Interrupted, message),
        delivery: Delivery::Lost,
        leader: None,
    }
}
