//! The retry loop that runs a request as a series of attempts.
//!
//! ```text
//! until the deadline:
//!   region  := see `placement`; a conditional write stops here if another region may have applied it and kept its ID
//!   routing := the table's cached view, refreshed if the last failure suggests that it is stale
//!   node    := the tablet's leader if it is reachable, else a replica, else any node (which forwards)
//!   attempt := one RPC with its own timeout, abandoned on failover or when the leader changes
//!              a write with an unknown outcome then waits until its commit deadline has passed
//!   decide  := success | retry after backoff | fail | unknown outcome
//! ```

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::rpc::observe::{Observed, call_span};
use crate::rpc::placement::{Route, Via};
use crate::rpc::retry::{
    Idempotency, OWNER_CHANGE_PAUSE, RejectedView, RetryDecision, decide_retry, jitter, pause_after,
    suggests_stale_routing,
};
use crate::rpc::routing::TabletView;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use std::future::Future;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::erased::{Erased, Slot};
use tokio::time::Instant;
use tracing::Instrument;

/// How long to wait for a leader's response before checking with the other nodes whether it still leads. Most calls
/// finish much sooner, and an election completes about 750 ms after a leader stops responding.
const LEADER_CHECK_AFTER: Duration = Duration::from_millis(400);
/// Initial interval between leader checks. It doubles, to limit the cost of calls that are merely slow.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(150);
const LEADER_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How long an in-flight RPC may continue after its region is declared lost. A host whose server process is gone
/// rejects the connection within one round trip. That proves that nothing was sent, so even a non-idempotent write can
/// go to the next region. Without the grace period it would end as an unknown outcome.
const FAILOVER_GRACE: Duration = Duration::from_millis(50);

/// How long a non-idempotent RPC still waits for a leader that has been replaced. After a leader transfer, the old
/// leader reports the request's outcome. Without the grace period, every delete that overlaps a leader transfer would
/// end as an unknown outcome.
const LEADER_CHANGE_GRACE: Duration = Duration::from_secs(1);

/// How long a write with a request ID is retried after the first attempt that may have been applied. Servers
/// retain its result for ten minutes. The remaining five allow for delayed requests and clock skew.
pub(crate) const REQUEST_ID_RETRY_WINDOW: Duration = Duration::from_secs(5 * 60);

/// The routing, retry and timeout parameters of one request.
#[derive(Clone, Debug)]
pub(crate) struct Call<'a> {
    /// The table to route by, if any.
    pub(crate) table: Option<&'a str>,
    /// The row key that selects the tablet leader, if any.
    pub(crate) row: Option<&'a [u8]>,
    pub(crate) idempotency: Idempotency,
    /// The index of a pinned region. With `None`, the client chooses one for each attempt.
    pub(crate) region: Option<usize>,
    /// The timeout of one attempt.
    pub(crate) timeout: Duration,
    /// The deadline for all attempts; see [`Shared::deadline`].
    pub(crate) deadline: Instant,
}

/// Sends one RPC to the given target.
type Attempt<'a> = &'a (dyn Fn(Target) -> Erased<'a, Failure> + Sync);

impl Shared {
    /// Runs a call, with retries. `attempt` sends one RPC to the given target.
    pub(crate) async fn call<T, F, Fut>(&self, call: Call<'_>, attempt: F) -> Result<T>
    where
        T: Send,
        F: Fn(Target) -> Fut + Sync,
        Fut: Future<Output = std::result::Result<T, Failure>> + Send,
    {
        let slot = Slot::default();
        self.call_erased(call, &|target| slot.fill(attempt(target))).await?;
        Ok(slot.take())
    }

    /// Boxed, so that the loop is compiled here and not again in each crate that uses the client.
    #[inline(never)]
    fn call_erased<'a>(&'a self, call: Call<'a>, attempt: Attempt<'a>) -> Erased<'a, ClientError> {
        let span = call_span(call.table, call.idempotency);
        Box::pin(self.retry(call, attempt).instrument(span))
    }

    async fn retry(&self, call: Call<'_>, attempt: Attempt<'_>) -> Result<()> {
        let mut deadline = call.deadline;
        let (mut attempts, mut backoffs) = (0, 0);
        let mut maybe_applied_in = None;
        let mut stale: Option<(usize, u64)> = None;
        let mut previous: Option<ClientError> = None;
        let mut rejected_view = RejectedView::default();
        let mut route = self.route(&call, deadline).await;
        loop {
            let region = route.region;
            let revision = stale.filter(|(of, _)| *of == region).map(|(_, revision)| revision);
            attempts += 1;
            let started = Instant::now();
            let failure = match self.attempt_once(&call, route, revision, deadline, attempt).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            };
            let view = failure.view.map(|revision| (region, revision));
            stale = view.filter(|_| suggests_stale_routing(&failure.failure));
            // An attempt that the deadline cut short says less about the cause than the one before it.
            let timed_out = failure.failure.error.reason() == Reason::RpcTimeout;
            let cut_short = timed_out && started.elapsed() < call.timeout / 2;
            let error = previous.take().filter(|_| cut_short);
            let error = error
                .unwrap_or_else(|| failure.failure.error.clone())
                .with_attempts(attempts);
            if matches!(
                error.reason(),
                Reason::NodeUnreachable | Reason::DeadlineExceeded | Reason::RpcTimeout | Reason::RegionNotServing
            ) {
                previous = Some(error.clone());
            }
            if failure.failure.may_have_effect() {
                maybe_applied_in = Some(route);
                if call.idempotency == Idempotency::RequestId {
                    deadline = deadline.min(started + REQUEST_ID_RETRY_WINDOW);
                }
            }
            let uncertain = maybe_applied_in.is_some() && call.idempotency != Idempotency::ReadOnly;
            match decide_retry(call.idempotency, &failure.failure, &mut rejected_view, view) {
                RetryDecision::UnknownOutcome => return Err(error.into_unknown_outcome()),
                RetryDecision::Fail if uncertain => return Err(error.into_unknown_outcome()),
                RetryDecision::Fail => return Err(error),
                RetryDecision::Retry => {}
            }
            let pause = pause_after(&error, &mut backoffs, &self.options.retry, jitter());
            if Instant::now() + pause >= deadline {
                if let Some(table) = call.table {
                    self.defer_refresh(table, view, &failure.failure);
                }
                let error = if attempts > 1 { error.after_last_retry() } else { error };
                return Err(if uncertain { error.into_unknown_outcome() } else { error });
            }
            self.back_off(pause, route).await;
            route = match maybe_applied_in.filter(|_| call.idempotency == Idempotency::RequestId) {
                Some(sent) => {
                    let route = self.route_with_request_id(&call, sent, deadline).await;
                    route.ok_or_else(|| error.into_unknown_outcome())?
                }
                None => self.route(&call, deadline).await,
            };
        }
    }

    async fn route(&self, call: &Call<'_>, deadline: Instant) -> Route {
        let Some(table) = call.table else {
            return self.default_route(call.region);
        };
        let placement = self
            .probed_placement(table, call.region, call.idempotency, deadline)
            .await;
        call.row.map_or(placement.table, |row| placement.of_row(row))
    }

    /// The route for the retry of a write that the attempt `sent` may have applied. `None` if a retry is unsafe.
    async fn route_with_request_id(&self, call: &Call<'_>, sent: Route, deadline: Instant) -> Option<Route> {
        loop {
            let route = self.route(call, deadline).await;
            if route.has_request_ids_of(&sent) {
                return Some(route);
            }
            // Only the epoch from a probe shows how the owner has changed.
            let is_hint = matches!(route.via, Via::Owner { is_hint: true, .. });
            if !is_hint || Instant::now() + OWNER_CHANGE_PAUSE >= deadline {
                return None;
            }
            tokio::time::sleep(OWNER_CHANGE_PAUSE).await;
        }
    }

    async fn attempt_once(
        &self,
        call: &Call<'_>,
        route: Route,
        stale: Option<u64>,
        deadline: Instant,
        attempt: Attempt<'_>,
    ) -> std::result::Result<(), FailedAttempt> {
        let region = route.region;
        let without_view = |failure| FailedAttempt { failure, view: None };
        let view = match call.table {
            Some(table) => {
                let view = self.request_routing(route, table, call.idempotency, stale, deadline);
                Some(view.await.map_err(without_view)?)
            }
            None => {
                let identified = self.ensure_identified(region, deadline.min(Instant::now() + call.timeout));
                identified.await.map_err(without_view)?;
                None
            }
        };
        let timeout = call.timeout.min(deadline.saturating_duration_since(Instant::now()));
        let mut target = self.target(region, view, call.row, timeout).map_err(without_view)?;
        target.epoch = route.epoch;
        let outcome = self
            .run_rpc(&target, route, call.idempotency, attempt(target.clone()))
            .await;
        outcome.map_err(|failure| {
            let view = target.view.as_ref().map(|view| view.revision);
            FailedAttempt { failure, view }
        })
    }

    /// Runs one RPC with its timeout and records the outcome. The RPC is abandoned if the target is replaced as leader
    /// or its route is lost.
    pub(crate) async fn run_rpc<T, Fut>(
        &self,
        target: &Target,
        route: Route,
        idempotency: Idempotency,
        rpc: Fut,
    ) -> std::result::Result<T, Failure>
    where
        Fut: Future<Output = std::result::Result<T, Failure>>,
    {
        let table = target.view.as_ref().map_or("", |view| view.table.as_str());
        let has_alternative = matches!(route.via, Via::Active | Via::Preferred);
        let may_change_region = has_alternative && idempotency != Idempotency::ReadOnly && self.regions.len() > 1;
        if may_change_region {
            self.await_handover(table, route).await;
        }
        let permit = self.admit(target, route, idempotency);
        let _permit = permit.map_err(|failure| self.follow_owner(table, route, failure))?;
        let lost = async {
            self.watch_attempt(route, table, idempotency).await;
            tokio::time::sleep(FAILOVER_GRACE).await;
        };
        let replaced = async {
            self.leader_changed(target).await;
            if idempotency == Idempotency::None {
                tokio::time::sleep(LEADER_CHANGE_GRACE).await;
            }
        };
        let observed = Observed::begin(self, target, table, idempotency);
        let outcome = tokio::select! {
            biased;
            outcome = target.with_timeout(rpc).instrument(observed.span.clone()) => outcome,
            () = lost, if route.via != Via::Pinned => Err(Failure::failed_over()),
            () = replaced, if target.is_leader => Err(Failure::leader_replaced()),
        };
        observed.end(outcome.as_ref().err().map(|failure| &failure.error));
        let outcome = outcome.map_err(|failure| {
            if has_alternative {
                let failure = self.retry_incomplete_copy(target.region, table, failure);
                self.retry_full_disk(failure)
            } else {
                failure
            }
        });
        // Record first, so that a failover proceeds during the wait (INV-22).
        let outcome = self.record_outcome(target, idempotency, outcome);
        let outcome = outcome.map_err(|failure| self.follow_owner(table, route, failure));
        target.commit_deadline.wait_if_pending().await;
        if may_change_region {
            self.extend_handover(table, route);
        }
        outcome
    }

    /// Updates region health, node health and routing from an attempt's outcome.
    pub(crate) fn record_outcome<T>(
        &self,
        target: &Target,
        idempotency: Idempotency,
        outcome: std::result::Result<T, Failure>,
    ) -> std::result::Result<T, Failure> {
        match outcome {
            Ok(response) => {
                self.record_response(target);
                Ok(response)
            }
            Err(failure) => Err(self.record_failure(target, idempotency, failure)),
        }
    }

    /// Records a failure, and adds the region and node to its error.
    pub(crate) fn record_failure(&self, target: &Target, idempotency: Idempotency, mut failure: Failure) -> Failure {
        failure.error = failure.error.at(&self.regions[target.region].name(), &target.address);
        self.update_after_failure(target, idempotency, &failure);
        if failure.is_refusal() {
            failure.delivery = self.after_refusal(target, &failure);
            return failure;
        }
        let is_outage = failure.delivery != Delivery::Responded || failure.error.kind().is_retryable();
        if is_outage && let Some(obstacle) = self.failover_obstacle() {
            failure.error = failure.error.with_note(&obstacle);
        }
        failure
    }

    /// Decides whether a refused request is tried again ([`Delivery::Unsent`]) or fails at once ([`Delivery::Local`]).
    fn after_refusal(&self, target: &Target, failure: &Failure) -> Delivery {
        let is_about_credentials =
            failure.error.kind() == ErrorKind::Unauthenticated || failure.error.reason() == Reason::TlsFailed;
        if is_about_credentials && self.credentials.reload() != target.headers.presented {
            return Delivery::Unsent;
        }
        // A region whose addresses all lead elsewhere is lost, and the probes will find another one.
        let may_fail_over = failure.error.reason() == Reason::WrongCluster && self.regions.len() > 1;
        match failure.delivery {
            Delivery::Unsent if may_fail_over || !self.regions[target.region].is_refused() => Delivery::Unsent,
            _ => Delivery::Local,
        }
    }

    /// Resolves when a node other than the target leads the tablet.
    ///
    /// A host that loses power does not close its connections, so callers would wait for their full timeout while the
    /// new leader is already serving. A shorter timeout is no alternative: it would keep cancelling requests that are
    /// merely slow.
    async fn leader_changed(&self, target: &Target) {
        let (Some(view), Some(tablet)) = (&target.view, target.tablet) else {
            return std::future::pending().await;
        };
        let rows = &view.tablets[tablet].range;
        let mut revision = view.revision;
        let mut pause = LEADER_CHECK_INTERVAL;
        tokio::time::sleep(LEADER_CHECK_AFTER).await;
        loop {
            // Send the routing request to another node, if there is one.
            target.node.record_unreachable();
            let newer = self.routing(target.region, &view.table, Some(revision), self.deadline());
            if let Ok(newer) = newer.await {
                revision = newer.revision;
                // After a split, several tablets have the rows.
                let tablets = newer.tablets.iter().filter(|tablet| tablet.range.overlaps(rows));
                let leaders: Vec<_> = tablets.filter_map(TabletView::leader).collect();
                if !leaders.is_empty() && !leaders.contains(&target.address) {
                    return;
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LEADER_CHECK_INTERVAL_MAX);
        }
    }

    /// Sleeps for `duration`, or until the route's region is no longer the active one that it was chosen as.
    pub(crate) async fn back_off(&self, duration: Duration, route: Route) {
        tokio::select! {
            () = tokio::time::sleep(duration) => {}
            () = self.deactivated(route.region), if route.via == Via::Active => {}
        }
    }
}

/// A failed attempt and the revision of the routing view that it used.
struct FailedAttempt {
    failure: Failure,
    view: Option<u64>,
}

/// The failure for a row that no tablet in the routing view covers.
pub(crate) fn no_tablet(table: &str) -> Failure {
    Failure::local(ClientError::new(
        ErrorKind::Unavailable,
        Reason::RoutingOutdated,
        format!("the routing for table {table} has no tablet for this row"),
    ))
}
