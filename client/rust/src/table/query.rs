//! Aggregations, counts and digests, which one node coordinates, and whose responses are streams with keepalives.
//!
//! The request timeout applies to each message and the retry deadline to each interruption, so a query may run for as
//! long as its server keeps responding. Keepalives are neither progress nor evidence that the region is serving: a node
//! also sends them while it looks for a tablet's leader.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::rpc::placement::Route;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::recovery::{Recovery, ResolvedBy};
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tonic::{Response, Status, Streaming};

/// How long a query may send only keepalives. The servers have the same limit.
const QUERY_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// A request whose response is a stream that ends with a message marked as complete.
pub(super) trait QueryRequest {
    type Message: Default + PartialEq;

    /// False if each new stream starts with a message that it would also send if it then failed at once.
    const FIRST_IS_PROGRESS: bool = true;

    fn send(
        &self,
        target: &Target,
    ) -> impl Future<Output = std::result::Result<Response<Streaming<Self::Message>>, Status>> + Send;

    /// Changes the request so that it continues after `message`. Returns true if the response is complete.
    fn advance(&mut self, message: &Self::Message) -> bool;

    fn is_keepalive(&self, message: &Self::Message) -> bool {
        *message == Self::Message::default()
    }

    /// The last message, for a protocol in which only the status OK says that the response is complete.
    fn at_success() -> Option<Self::Message> {
        None
    }
}

/// The state of a query across retries.
pub(super) struct Query<R: QueryRequest> {
    table: Table,
    request: R,
    /// The start of the first range. Its tablet's leader coordinates the query, which saves small queries a hop.
    first_row: Option<Bytes>,
    recovery: Recovery,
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
            recovery: Recovery::new(table, scan, ResolvedBy::Server),
            open: None,
            // A server treats an empty list of ranges as the whole table.
            complete: scan.ranges.is_empty(),
            valid: scan.check_ranges(),
        }
    }

    /// The next message other than a keepalive; `None` only after the complete response.
    pub(super) async fn next(&mut self) -> Result<Option<R::Message>> {
        std::mem::replace(&mut self.valid, Ok(()))?;
        while !self.complete {
            match self.attempt().await {
                Ok(message) => return Ok(Some(message)),
                Err(failure) => self.recovery.back_off(&self.table, failure).await?,
            }
        }
        Ok(None)
    }

    /// True if a new stream would go to another region than the open one, for example after a change of owner.
    pub(super) fn has_other_region(&self) -> bool {
        let Table {
            shared, name, region, ..
        } = &self.table;
        let chosen = shared.placement(name, *region, Idempotency::ReadOnly).table.region;
        self.open.as_ref().is_some_and(|(route, ..)| route.region != chosen)
    }

    /// Drops the open stream, so that the next message comes from a new one.
    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// Receives one message, from a new stream if none is open.
    async fn attempt(&mut self) -> std::result::Result<R::Message, Failure> {
        let shared = self.table.shared.clone();
        let timeout = shared.options.request_timeout;
        let (route, target, stream) = match self.open.take() {
            Some((route, target, stream)) => (self.recovery.route(route), target, Some(stream)),
            None => {
                let (route, view) = self.recovery.locate(&self.table).await?;
                // After a failure any node will do: it finds the leaders itself.
                let row = self.first_row.take();
                let mut target = shared.target(route.region, Some(view), row.as_deref(), QUERY_TIMEOUT)?;
                target.headers.allow_stale = self.table.allows_stale;
                (route, target, None)
            }
        };
        let is_progress = R::FIRST_IS_PROGRESS || stream.is_some();
        let (request, opening) = (&self.request, self.request.send(&target));
        let table = &self.table;
        let rpc = async move {
            let mut stream = match stream {
                Some(stream) => stream,
                None => table.unwrap_read(within(timeout, opening).await?),
            };
            loop {
                let Some(message) = within(timeout, stream.message()).await? else {
                    // A stream that was reset can end without an error, but it has no trailers.
                    let last = within(timeout, stream.trailers()).await?.and(R::at_success());
                    return Ok((stream, last.ok_or_else(truncated)?));
                };
                if !request.is_keepalive(&message) {
                    return Ok((stream, message));
                }
            }
        };
        let (mut stream, message) = shared.run_rpc(&target, route, Idempotency::ReadOnly, rpc).await?;
        self.recovery.record_response(route);
        if is_progress {
            self.recovery.record_progress();
        }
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
