//! The retries of streamed reads: scans, aggregations, counts and digests.
//!
//! The retry deadline applies to each interruption, so a read may run for as long as it makes progress. Where a read
//! resumes is up to its caller.

use crate::error::{ClientError, Failure, Result};
use crate::rpc::placement::{Route, Via};
use crate::rpc::retry::{
    Idempotency, RejectedView, RetryDecision, backoff_after, decide_retry, jitter, suggests_stale_routing,
};
use crate::rpc::routing::RoutingView;
use crate::table::Table;
use crate::table::scan::ScanRequest;
use std::sync::Arc;
use tidemark_base::Reason;
use tokio::time::Instant;

/// Who maps a read's ranges to tablets, and its family IDs to names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResolvedBy {
    /// An unknown tablet or family may mean that the routing view is stale.
    Client,
    Server,
}

/// The region, routing view and failures of one read.
pub(super) struct Recovery {
    resolved_by: ResolvedBy,
    /// Whether the read may continue in another region after it has received a message.
    failover: bool,
    /// The region that the read is pinned to, if any.
    region: Option<usize>,
    /// The region and revision of the current routing view.
    view: Option<(usize, u64)>,
    /// The region and revision of the last routing view that a failure has put in doubt.
    stale: Option<(usize, u64)>,
    interruption: Option<Interruption>,
}

/// The failures since the last progress.
struct Interruption {
    failures: u32,
    /// The deadline, which runs from the first failure. If the deadline ran from the last progress, it would include
    /// the caller's processing time, and a slow caller would lose the read at its first interruption.
    deadline: Instant,
    rejected_view: RejectedView,
    last_error: Option<ClientError>,
}

impl Recovery {
    pub(super) fn new(table: &Table, scan: &ScanRequest, resolved_by: ResolvedBy) -> Recovery {
        Recovery {
            resolved_by,
            failover: scan.failover,
            region: table.region,
            view: None,
            stale: None,
            interruption: None,
        }
    }

    /// The route and the routing view for a new stream.
    pub(super) async fn locate(&mut self, table: &Table) -> std::result::Result<(Route, Arc<RoutingView>), Failure> {
        let shared = &table.shared;
        let deadline = match &self.interruption {
            Some(interruption) => interruption.deadline,
            None => shared.deadline(),
        };
        let placement = shared.probed_placement(&table.name, self.region, Idempotency::ReadOnly, deadline);
        let route = placement.await.table;
        let stale = self
            .stale
            .filter(|(of, _)| *of == route.region)
            .map(|(_, revision)| revision);
        let view = shared.request_routing(route, &table.name, Idempotency::ReadOnly, stale, deadline);
        let view = view.await?;
        self.view = Some((route.region, view.revision));
        Ok((route, view))
    }

    /// The route of a stream that was opened on `opened`. It may fail over until the read is pinned to a region.
    pub(super) fn route(&self, opened: Route) -> Route {
        self.region.map_or(opened, |region| Route::new(region, Via::Pinned))
    }

    /// Pins the read to the region that has responded, unless it may fail over.
    pub(super) fn record_response(&mut self, route: Route) {
        if !self.failover {
            self.region = Some(route.region);
        }
    }

    /// Gives the next failure a new retry deadline.
    pub(super) fn record_progress(&mut self) {
        self.interruption = None;
    }

    /// Backs off before a retry, or returns the error that ends the read.
    pub(super) async fn back_off(&mut self, table: &Table, failure: Failure) -> Result<()> {
        let shared = &table.shared;
        let interruption = self.interruption.get_or_insert_with(|| Interruption {
            failures: 0,
            deadline: shared.deadline(),
            rejected_view: RejectedView::default(),
            last_error: None,
        });
        interruption.failures += 1;
        let (failures, deadline) = (interruption.failures, interruption.deadline);
        let view = self.view.filter(|_| self.resolved_by == ResolvedBy::Client);
        let decision = decide_retry(Idempotency::ReadOnly, &failure, &mut interruption.rejected_view, view);
        if decision != RetryDecision::Retry {
            return Err(failure.error.with_attempts(failures));
        }
        if suggests_stale_routing(&failure) {
            self.stale = self.view;
        }
        let pause = backoff_after(failures, &shared.options.retry, failure.error.retry_after(), jitter());
        if Instant::now() + pause >= deadline {
            shared.defer_refresh(&table.name, view, &failure);
            // An attempt that the deadline has cut short does not say why the read was retried.
            let is_cut_short = failure.error.reason() == Reason::RpcTimeout && Instant::now() >= deadline;
            let earlier = interruption.last_error.take().filter(|_| is_cut_short);
            return Err(earlier.unwrap_or(failure.error).with_attempts(failures));
        }
        interruption.last_error = Some(failure.error);
        tokio::time::sleep(pause).await;
        Ok(())
    }
}
