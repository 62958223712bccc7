//! Connects requests that may fail over to the failover state: their waits end on failover, and they are sent only if
//! the state machine admits them.

use crate::error::{ClientError, Delivery, Failure};
use crate::failover::health::Presence;
use crate::failover::state::{Access, Failover, Refusal};
use crate::rpc::placement::{Route, Via};
use crate::rpc::retry::Idempotency;
use crate::rpc::routing::RoutingView;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::schema::ReplicationMode;
use tidemark_base::{ErrorKind, Reason};
use tokio::time::Instant;

/// How long a request may take before its region is probed. A frozen region causes no errors until a timeout.
const SLOW_REQUEST: Duration = Duration::from_millis(250);

/// Counts a write as in flight until it is dropped (INV-50).
pub(crate) struct WritePermit<'a> {
    shared: &'a Shared,
    region: usize,
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.shared
            .update_failover(|failover, now| failover.end_write(self.region, now));
    }
}

impl Shared {
    /// Returns the routing like [`Shared::routing`], but the wait ends when the route is lost. If the active region
    /// lacks the table or some of its data, the request also waits until the client has looked for a better region.
    pub(crate) async fn request_routing(
        &self,
        route: Route,
        table: &str,
        idempotency: Idempotency,
        stale: Option<u64>,
        deadline: Instant,
    ) -> Result<Arc<RoutingView>, Failure> {
        let region = route.region;
        if route.via == Via::Pinned || self.regions.len() == 1 {
            return self.routing(region, table, stale, deadline).await;
        }
        let lookup = async {
            if route.via != Via::Active {
                self.check_owner(route, table, Access::RepeatableWrite)?;
                return self.routing(region, table, stale, deadline).await;
            }
            let check = || self.read_failover(|failover, now| self.check_copy(failover, table, idempotency, now));
            if check().is_err() {
                let until = deadline.min(Instant::now() + self.probe_wait());
                let decided = self.after_probes(|| check() != Err(Refusal::Leaving));
                let _ = tokio::time::timeout_at(until, decided).await;
                check().map_err(|refusal| self.refused(region, refusal))?;
            }
            // The copy that passed the check is the active region's.
            match self.active() {
                active if active == region => self.routing(region, table, stale, deadline).await,
                _ => Err(self.refused(region, Refusal::Inactive)),
            }
        };
        let view = tokio::select! {
            biased;
            view = lookup => view,
            () = self.route_lost(route, table, idempotency) => Err(self.refused(region, Refusal::Inactive)),
        };
        view.map_err(|failure| self.follow_owner(table, route, failure))
    }

    /// Admits an attempt. A refusal has no effect and is retryable.
    pub(crate) fn admit(
        &self,
        target: &Target,
        route: Route,
        idempotency: Idempotency,
    ) -> Result<Option<WritePermit<'_>>, Failure> {
        let Some(view) = target.view.as_ref().filter(|_| self.regions.len() > 1) else {
            return Ok(None);
        };
        let access = match idempotency {
            Idempotency::ReadOnly => Access::Read,
            Idempotency::Idempotent => Access::RepeatableWrite,
            Idempotency::RequestId | Idempotency::None => Access::SingleWrite(target.tablet_id()),
        };
        let region = target.region;
        self.check_owner(route, &view.table, access)?;
        let affects_failback = match route.via {
            Via::Active => true,
            // Reads follow a primary, but not a home region.
            Via::Owner { mode, .. } => mode == ReplicationMode::ActiveActive && region == self.active(),
            Via::Pinned | Via::Preferred => false,
        };
        if !affects_failback {
            return Ok(None);
        }
        let admitted = self.update_failover(|failover, now| {
            self.check_copy(failover, &view.table, idempotency, now)?;
            failover.admit(region, access, now)
        });
        admitted.map_err(|refusal| self.refused(region, refusal))?;
        Ok((access != Access::Read).then(|| WritePermit { shared: self, region }))
    }

    /// Decides whether a request may use the active region's copy. With `allow_stale`, an incomplete copy is the last
    /// resort of a read.
    fn check_copy(
        &self,
        failover: &Failover,
        table: &str,
        idempotency: Idempotency,
        now: Instant,
    ) -> Result<(), Refusal> {
        let checked = failover.check_copy(table, now);
        let is_accepted = checked == Err(Refusal::Incomplete)
            && self.options.allow_stale
            && idempotency == Idempotency::ReadOnly
            && failover.is_incomplete(failover.active(), table);
        if is_accepted { Ok(()) } else { checked }
    }

    /// Holds back a write to an owner that cannot take it, so that it can still go to a successor.
    fn check_owner(&self, route: Route, table: &str, access: Access) -> Result<(), Failure> {
        if matches!(route.via, Via::Owner { .. })
            && self.read_failover(|failover, now| failover.cannot_take(route.region, table, access, now))
        {
            self.regions[route.region].probe_trigger.notify_one();
            return Err(self.refused(route.region, Refusal::NotServing));
        }
        Ok(())
    }

    fn refused(&self, region: usize, refusal: Refusal) -> Failure {
        let (kind, reason, message) = match refusal {
            Refusal::Inactive => (
                ErrorKind::Unavailable,
                Reason::FailedOver,
                "the client moved to another region before the request was sent",
            ),
            Refusal::Paused => (
                ErrorKind::Busy,
                Reason::NotSent,
                "writes are paused while the client returns to a preferred region",
            ),
            Refusal::Incomplete => (
                ErrorKind::Unavailable,
                Reason::CopyIncomplete,
                "no other region can serve the table, and this region's copy of it is incomplete",
            ),
            Refusal::NotServing | Refusal::Leaving => (
                ErrorKind::Unavailable,
                Reason::RegionNotServing,
                "the request was not sent, because the region cannot serve it",
            ),
        };
        let action = match refusal {
            Refusal::Incomplete => {
                "restore the preferred region, or read a part of the data with --allow-stale (allow_stale in a client)"
            }
            _ => "retry, or allow a longer deadline",
        };
        let error = ClientError::new(kind, reason, message).with_action(action);
        Failure::local(error.at(&self.regions[region].name(), ""))
    }

    /// Why the client stays in a failing region although another one responds, if a table is the reason.
    pub(crate) fn failover_obstacle(&self) -> Option<String> {
        self.read_failover(|failover, now| {
            let (region, table, presence) = failover.obstacle(now)?;
            let state = match presence {
                Presence::Missing => "missing",
                Presence::Foreign => "another table of that name",
                Presence::Denied => "not granted to this client",
                Presence::Incomplete | Presence::Complete => "incomplete",
            };
            let region = self.regions[region].name();
            Some(format!(
                "no failover to region {region}, where table {table} is {state}"
            ))
        })
    }

    /// Resolves when the route's region has failed, and such requests go elsewhere.
    async fn route_lost(&self, route: Route, table: &str, idempotency: Idempotency) {
        let is_down = || self.read_failover(|failover, now| failover.is_down(route.region, now));
        let has_moved = || self.placement(table, None, idempotency).table.region != route.region;
        match route.via {
            Via::Pinned => std::future::pending().await,
            Via::Active => self.region_lost(route.region).await,
            Via::Preferred | Via::Owner { .. } => self.after_probes(|| is_down() && has_moved()).await,
        }
    }

    /// Runs alongside an attempt that is not pinned. Has the region probed if the attempt is slow, and resolves when
    /// the route is lost.
    pub(crate) async fn watch_attempt(&self, route: Route, table: &str, idempotency: Idempotency) {
        let mut lost = std::pin::pin!(self.route_lost(route, table, idempotency));
        if tokio::time::timeout(SLOW_REQUEST, &mut lost).await.is_ok() {
            return;
        }
        // All requests to a busy region are slow, and must not add much to its load.
        if !self.read_failover(|failover, now| failover.probed_within(route.region, SLOW_REQUEST, now)) {
            self.regions[route.region].probe_trigger.notify_one();
        }
        lost.await;
    }

    /// Makes a node's refusal of its incomplete copy retryable if another region has a complete one. The probes were
    /// late, and the client is about to move.
    pub(crate) fn retry_incomplete_copy(&self, region: usize, table: &str, failure: Failure) -> Failure {
        let is_refused = failure.delivery == Delivery::Responded && failure.error.reason() == Reason::CopyIncomplete;
        if is_refused && self.read_failover(|failover, now| failover.has_complete_copy_elsewhere(region, table, now)) {
            as_unavailable(failure)
        } else {
            failure
        }
    }

    /// Makes a rejection by a full disk retryable if there is another region: either the leadership or the client is
    /// about to move. That region's health is not checked, because one late probe must not fail the write.
    pub(crate) fn retry_full_disk(&self, failure: Failure) -> Failure {
        let error = &failure.error;
        let is_full = failure.delivery == Delivery::Responded && error.kind() == ErrorKind::StorageFull;
        if !is_full || self.regions.len() == 1 {
            return failure;
        }
        as_unavailable(failure)
    }
}

/// The same failure with a kind that is retried.
fn as_unavailable(failure: Failure) -> Failure {
    let error = &failure.error;
    let error = ClientError::new(ErrorKind::Unavailable, error.reason(), error.message())
        .with_object(error.object())
        .with_action(error.action());
    Failure { error, ..failure }
}
