//! [`Shared`]: the state behind all handles of a client. It tracks the active region, caches and refreshes routing, and
//! chooses the node for each attempt.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::failover::state::{Event, Failover, FailoverTimeouts};
use crate::options::ClientOptions;
use crate::rpc::commit_deadline::CommitDeadline;
use crate::rpc::credentials::Credentials;
use crate::rpc::placement::TablePolicy;
use crate::rpc::region::RegionState;
use crate::rpc::retry::{
    Idempotency, is_copy_refusal, is_owner_change, suggests_bad_node, suggests_stale_schema, suggests_wrong_leader,
};
use crate::rpc::routing::RoutingView;
use crate::rpc::stale_responses::StaleCounts;
use crate::rpc::target::Target;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::sync::watch;
use tokio::time::Instant;

/// Capacity of a region's routing cache and of the set of tables in use. Each is cleared when it is full.
pub(super) const TABLES_MAX: usize = 4_096;
/// How many nodes a routing refresh tries in turn before it fails.
const ROUTING_NODES_MAX: usize = 3;
/// The timeout of the first routing request. It is short because writes wait for it.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(2);

/// The cached routing of one table in one region.
#[derive(Debug, Default)]
pub(super) struct TableSlot {
    view: ArcSwapOption<RoutingView>,
    revisions: AtomicU64,
    /// A stale revision that the next caller must refresh; see [`Shared::defer_refresh`].
    deferred_refresh: Mutex<Option<u64>>,
    /// Held during a refresh, so that concurrent callers share one. Contains the time and error of the last failed
    /// refresh.
    refresh: tokio::sync::Mutex<Option<(Instant, Failure)>>,
    /// The latest answer of [`crate::Table::is_stale`] for a handle that has no probes.
    staleness: Arc<Mutex<Option<CachedStaleness>>>,
}

/// Whether a region's copy of a table was stale, and when a node was last asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CachedStaleness {
    pub(crate) is_stale: bool,
    pub(crate) asked_at: Instant,
}

impl TableSlot {
    /// The cached view, if its revision is greater than `stale`.
    fn newer_than(&self, stale: Option<u64>) -> Option<Arc<RoutingView>> {
        let newer = |view: &Arc<RoutingView>| stale.is_none_or(|stale| view.revision > stale);
        self.view.load_full().filter(newer)
    }
}

/// The state that all handles of a client share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: ClientOptions,
    pub(super) credentials: Arc<Credentials>,
    pub(crate) regions: Vec<RegionState>,
    failover: Mutex<Failover>,
    active_name: watch::Sender<String>,
    /// Signals the end of each probe.
    probes: watch::Sender<()>,
    /// The tables that requests have used without being pinned to a region.
    in_use: Mutex<BTreeSet<String>>,
    /// The tables that have an owner or weights. Never locked together with `failover`.
    pub(super) policies: Mutex<BTreeMap<String, TablePolicy>>,
    pub(crate) stale_counts: StaleCounts,
}

impl Shared {
    pub(crate) fn new(options: ClientOptions) -> Result<Shared> {
        let credentials = Arc::new(Credentials::load(&options)?);
        let region = |region| RegionState::new(&options, region, credentials.clone());
        let regions: Vec<RegionState> = options.regions.iter().map(region).collect();
        let timeouts = FailoverTimeouts {
            failover_after: options.failover_after,
            stalled_after: options.failover_stalled_after.max(options.failover_after),
            failback_after: options.failback_after,
        };
        Ok(Shared {
            failover: Mutex::new(Failover::new(options.regions.len(), timeouts)),
            active_name: watch::Sender::new(regions[0].name().to_string()),
            probes: watch::Sender::new(()),
            in_use: Mutex::default(),
            policies: Mutex::default(),
            stale_counts: StaleCounts::default(),
            credentials,
            regions,
            options,
        })
    }

    /// The retry deadline of a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.retry.deadline
    }

    /// The index of the active region.
    pub(crate) fn active(&self) -> usize {
        self.failover.lock().active()
    }

    /// Subscribes to changes of the active region's name.
    pub(crate) fn watch_active(&self) -> watch::Receiver<String> {
        self.active_name.subscribe()
    }

    /// The index of the named region.
    pub(crate) fn region_index(&self, name: &str) -> Result<usize> {
        let at = self.regions.iter().position(|r| *r.name() == *name);
        at.filter(|_| !name.is_empty()).ok_or_else(|| region_not_found(name))
    }

    /// Checks the index of a region.
    pub(crate) fn region_at(&self, index: usize) -> Result<usize> {
        self.regions
            .get(index)
            .map(|_| index)
            .ok_or_else(|| region_not_found(index))
    }

    /// Resolves when the region is no longer active.
    pub(crate) async fn deactivated(&self, region: usize) {
        let mut name = self.active_name.subscribe();
        // The sender lives as long as `self`, so this cannot fail. If it did, never report a region change.
        if name.wait_for(|_| self.active() != region).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when the client has left the region because of a failure. It does not resolve on failback, where
    /// in-flight requests can still complete.
    pub(crate) async fn region_lost(&self, region: usize) {
        let mut changes = self.active_name.subscribe();
        // The sender lives as long as `self`, so this cannot fail.
        let _ = changes.wait_for(|_| self.failover.lock().is_abandoned(region)).await;
    }

    /// Resolves when the condition holds. It is checked now and after each probe.
    pub(crate) async fn after_probes(&self, condition: impl Fn() -> bool) {
        let mut probes = self.probes.subscribe();
        let _ = probes.wait_for(|()| condition()).await;
    }

    /// Queries the failover state machine at the current time.
    pub(crate) fn read_failover<T>(&self, read: impl FnOnce(&Failover, Instant) -> T) -> T {
        read(&self.failover.lock(), Instant::now())
    }

    /// Updates the failover state machine at the current time, and publishes any change of region.
    pub(crate) fn update_failover<T>(&self, update: impl FnOnce(&mut Failover, Instant) -> T) -> T {
        let mut failover = self.failover.lock();
        let from = failover.active();
        let result = update(&mut failover, Instant::now());
        let to = failover.active();
        // Subscribers take the channel's lock before this one.
        drop(failover);
        if from != to {
            let name = |region: usize| self.regions[region].name();
            tracing::warn!(from = %name(from), to = %name(to), "switching the active region");
            #[cfg(feature = "metrics")]
            metrics::counter!("tidemark_client_region_switches_total", "region" => name(to).to_string()).increment(1);
            // Read the region again, so that concurrent changes cannot be published out of order.
            self.active_name
                .send_modify(|active| *active = name(self.active()).to_string());
        }
        result
    }

    /// Publishes the name of the active region, if it has only just been learned.
    pub(super) fn publish_active(&self) {
        self.active_name.send_if_modified(|active| {
            let name = self.regions[self.active()].name().to_string();
            std::mem::replace(active, name) != *active
        });
    }

    /// Feeds an event to the failover state machine.
    pub(crate) fn record_event(&self, region: usize, event: Event) {
        self.update_failover(|failover, now| failover.apply(region, event, now));
    }

    /// Records a probe like [`Shared::record_event`], and wakes the requests that wait for a probe.
    pub(crate) fn record_probe(&self, region: usize, probe: Event) {
        let known = self.failover_obstacle();
        let stale_table = || self.read_failover(|failover, now| failover.stale_table_in_use(now).map(str::to_owned));
        let was_stale = stale_table().is_some();
        self.record_event(region, probe);
        if let Some(table) = stale_table().filter(|_| !was_stale) {
            let region = self.regions[self.active()].name();
            tracing::warn!(table, %region, "the table may lack recent writes, and no other region is more current");
        }
        if let Some(obstacle) = self.failover_obstacle().filter(|_| known.is_none()) {
            tracing::warn!("the active region cannot serve; {obstacle}");
        }
        self.probes.send_replace(());
    }

    fn record_stall(&self, region: usize) {
        self.record_event(region, Event::Stalled);
        self.regions[region].probe_trigger.notify_one();
    }

    pub(crate) fn record_response(&self, target: &Target) {
        target.node.record_response();
        self.record_event(target.region, Event::Served);
    }

    pub(crate) fn update_after_failure(&self, target: &Target, idempotency: Idempotency, failure: &Failure) {
        if let (Some(view), Some(tablet)) = (&target.view, target.tablet) {
            match &failure.leader {
                Some(leader) => view.set_leader(view.tablets[tablet].id, leader),
                None if suggests_wrong_leader(failure) => view.clear_leader(tablet, &target.address),
                None => {}
            }
        }
        // A load balancer chooses a node only for a new connection.
        if suggests_bad_node(failure) && self.regions[target.region].may_be_balancer(&target.address) {
            target.node.retire();
        }
        match failure.delivery {
            Delivery::Local => {}
            // The failover itself caused this failure, so it is no new evidence.
            Delivery::Lost if failure.error.reason() == Reason::FailedOver => {}
            Delivery::Unsent | Delivery::Lost => {
                target.node.record_failure(failure);
                self.regions[target.region].probe_trigger.notify_one();
            }
            Delivery::Responded => {
                target.node.record_response();
                match failure.error.kind() {
                    // The region is healthy, and the probes will show who owns the table.
                    _ if is_owner_change(&failure.error) => {}
                    // A scan of a tablet that has just split shows only that the routing is stale.
                    _ if failure.error.reason() == Reason::TabletSplit && idempotency == Idempotency::ReadOnly => {}
                    // The region works, and the probes will show whether another one has a better copy.
                    _ if is_copy_refusal(&failure.error) => {
                        self.regions.iter().for_each(|region| region.probe_trigger.notify_one());
                    }
                    // The region works, and it is its peer that lags.
                    _ if failure.error.reason() == Reason::RpoExceeded => {
                        self.record_event(target.region, Event::Served)
                    }
                    ErrorKind::Unavailable | ErrorKind::NotLeader | ErrorKind::StorageFull => {
                        self.record_stall(target.region)
                    }
                    // A leader that cannot commit fails writes this way, and stays leader if only its followers' disks
                    // hang. A slow read is no evidence of a stall.
                    ErrorKind::DeadlineExceeded | ErrorKind::UnknownOutcome
                        if target.tablet.is_some() && idempotency != Idempotency::ReadOnly =>
                    {
                        self.record_stall(target.region);
                    }
                    // These do not show that the region is serving. A node may report "not found" without reaching the
                    // catalog, and "busy" because its queued requests are stuck.
                    ErrorKind::NotFound | ErrorKind::Busy | ErrorKind::DeadlineExceeded | ErrorKind::UnknownOutcome => {
                    }
                    _ => self.record_event(target.region, Event::Served),
                }
            }
        }
    }

    /// Replaces the cached routing of the view's table.
    #[cfg(test)]
    pub(super) fn set_routing(&self, view: RoutingView) {
        self.slot(view.region, &view.table).view.store(Some(Arc::new(view)));
    }

    fn slot(&self, region: usize, table: &str) -> Arc<TableSlot> {
        let mut tables = self.regions[region].tables.lock();
        if let Some(slot) = tables.get(table) {
            return slot.clone();
        }
        if tables.len() >= TABLES_MAX {
            tables.clear();
        }
        tables.entry(table.to_owned()).or_default().clone()
    }

    pub(crate) fn cached_staleness(&self, region: usize, table: &str) -> Arc<Mutex<Option<CachedStaleness>>> {
        self.slot(region, table).staleness.clone()
    }

    /// Includes the table in probes and in the failback condition.
    pub(crate) fn use_table(&self, table: &str) {
        let mut in_use = self.in_use.lock();
        if in_use.contains(table) {
            return;
        }
        if in_use.len() >= TABLES_MAX {
            in_use.clear();
        }
        in_use.insert(table.to_owned());
        self.regions.iter().for_each(|region| region.new_table.notify_one());
    }

    /// The names of the tables in use, sorted.
    pub(crate) fn tables_in_use(&self) -> Vec<String> {
        self.in_use.lock().iter().cloned().collect()
    }

    /// Makes the next call refresh `view` (region, revision), if a call ran out of time with a stale schema.
    ///
    /// Otherwise a client whose deadline allows only one attempt would keep the stale view forever. A wrong leader
    /// needs no refresh, because it is corrected in place. Only the next call refreshes, so that later calls do not all
    /// block while routing is unavailable.
    pub(crate) fn defer_refresh(&self, table: &str, view: Option<(usize, u64)>, failure: &Failure) {
        if let Some((region, revision)) = view.filter(|_| suggests_stale_schema(failure)) {
            self.mark_stale(region, table, revision);
        }
    }

    /// Makes the next lookup refresh this revision of the table's routing.
    pub(crate) fn mark_stale(&self, region: usize, table: &str, revision: u64) {
        *self.slot(region, table).deferred_refresh.lock() = Some(revision);
    }

    /// Returns the table's routing view, waiting until `deadline` at most. If the cached revision is no greater than
    /// `stale`, the view is refreshed first. A failed refresh falls back to the cached view.
    pub(crate) async fn routing(
        &self,
        region: usize,
        table: &str,
        stale: Option<u64>,
        deadline: Instant,
    ) -> std::result::Result<Arc<RoutingView>, Failure> {
        let slot = self.slot(region, table);
        let mut stale = stale.max(slot.deferred_refresh.lock().take());
        match slot.newer_than(stale) {
            Some(view) if view.take_outdated() => stale = Some(view.revision),
            Some(view) => return Ok(view),
            None => {}
        }
        let requested_at = Instant::now();
        let refreshed = tokio::time::timeout_at(deadline, self.refresh(&slot, region, table, stale)).await;
        refreshed.unwrap_or_else(|_| {
            let timed_out = Failure::timed_out(requested_at.elapsed());
            Err(Failure {
                error: timed_out.error.at(&self.regions[region].name(), ""),
                // The caller's own request has not been sent.
                delivery: Delivery::Unsent,
                leader: None,
            })
        })
    }

    /// Refreshes the routing, or waits for a concurrent refresh and shares its result.
    ///
    /// Failures are shared too. Otherwise each waiter would try in turn, and an unresponsive region would block the
    /// last one for one timeout per waiter. "Table not found" is the exception: a waiter may have seen the table
    /// created in the meantime, and that error is not retried.
    async fn refresh(
        &self,
        slot: &TableSlot,
        region: usize,
        table: &str,
        stale: Option<u64>,
    ) -> std::result::Result<Arc<RoutingView>, Failure> {
        let requested_at = Instant::now();
        let mut failed = slot.refresh.lock().await;
        if let Some(view) = slot.newer_than(stale) {
            return Ok(view);
        }
        if let Some((_, failure)) = failed.as_ref().filter(|(at, _)| *at >= requested_at) {
            return slot.view.load_full().ok_or_else(|| failure.clone());
        }
        match self.fetch_routing(region, table).await {
            Ok(wire) => {
                self.regions[region].learn_nodes(wire.nodes.iter().map(|node| node.address.as_str()));
                let revision = slot.revisions.fetch_add(1, Ordering::Relaxed) + 1;
                let view = Arc::new(RoutingView::new(region, revision, wire));
                slot.view.store(Some(view.clone()));
                Ok(view)
            }
            Err(failure) => {
                if failure.error.kind() == ErrorKind::NotFound {
                    slot.view.store(None);
                } else {
                    *failed = Some((Instant::now(), failure.clone()));
                }
                slot.view.load_full().ok_or(failure)
            }
        }
    }

    async fn fetch_routing(&self, region: usize, table: &str) -> std::result::Result<v1::Routing, Failure> {
        let timeout = self.options.request_timeout.min(ROUTING_TIMEOUT);
        self.ensure_identified(region, Instant::now() + timeout).await?;
        let mut tried = 0;
        loop {
            tried += 1;
            // One silent node is probably frozen, but a second one suggests a slow network.
            let timeout = self.options.request_timeout.min(timeout * tried as u32);
            let target = self.target(region, None, None, timeout)?;
            let request = v1::GetRoutingRequest {
                table: table.to_owned(),
            };
            let mut tables = target.tables();
            let rpc = async {
                target
                    .commit_deadline
                    .receive(tables.get_routing(target.request(request)).await)
            };
            let failure = match target.with_timeout(rpc).await {
                Ok(routing) => {
                    // Any node can serve routing without a quorum, so this does not show that the region is serving.
                    target.node.record_response();
                    return Ok(routing);
                }
                Err(failure) => self.record_failure(&target, Idempotency::ReadOnly, failure),
            };
            let try_next_node = matches!(failure.delivery, Delivery::Unsent | Delivery::Lost);
            if !try_next_node || tried >= ROUTING_NODES_MAX {
                // A lost routing request has no effect, so the caller may retry any kind of request.
                let delivery = match failure.delivery {
                    Delivery::Lost => Delivery::Unsent,
                    delivery => delivery,
                };
                return Err(Failure { delivery, ..failure });
            }
        }
    }

    /// Chooses a node for a row: its tablet's leader, else a replica, else any node. When the leader is unknown,
    /// recently unreachable nodes are a last resort.
    pub(crate) fn target(
        &self,
        region: usize,
        view: Option<Arc<RoutingView>>,
        row: Option<&[u8]>,
        timeout: Duration,
    ) -> std::result::Result<Target, Failure> {
        let tablet = match (&view, row) {
            (Some(view), Some(row)) => view.tablet_of(row),
            _ => None,
        };
        self.target_of(region, view, tablet, timeout)
    }

    /// Returns the target like [`Shared::target`], but takes the tablet's index in the view.
    pub(crate) fn target_of(
        &self,
        region: usize,
        view: Option<Arc<RoutingView>>,
        tablet: Option<usize>,
        timeout: Duration,
    ) -> std::result::Result<Target, Failure> {
        let leader = match (&view, tablet) {
            (Some(view), Some(tablet)) => view.tablets[tablet].leader(),
            _ => None,
        };
        let state = &self.regions[region];
        // The other nodes may still be able to forward to a leader that this client cannot reach.
        let leader = leader.filter(|leader| state.is_usable(leader));
        let is_leader = leader.is_some();
        let address = leader.unwrap_or_else(|| state.any_node(view.as_deref(), tablet));
        let (node, headers) = state.connections.node(&address)?;
        Ok(Target {
            region,
            is_leader,
            commit_deadline: CommitDeadline::new(node.timing.clone(), state.time.clone()),
            node,
            headers,
            address,
            view,
            tablet,
            timeout,
            epoch: 0,
        })
    }
}

fn region_not_found(region: impl std::fmt::Display) -> ClientError {
    let message = format!("region {region} is not configured in this client");
    ClientError::new(ErrorKind::InvalidArgument, Reason::RequestInvalid, message)
}
