//! [`Replicator`], the crate's entry point: starts the background tasks, handles requests from peers and operators, and
//! reports status.

mod copies;
mod dr_status;
mod failover_advice;
mod freshness;
mod history;
mod links;
mod owners;
mod protection;
mod review;
mod rollups;

pub use owners::FailoverOutcome;

use crate::backlog::{BacklogGuard, DiskSpace};
use crate::call::{PeerCall, PeerReply};
use crate::copy::copier::Copier;
use crate::copy::target::CopyTarget;
use crate::dr::Owners;
use crate::grants::Grants;
use crate::link::admin::LinkAdmin;
use crate::link::location::Location;
use crate::link::monitor::{Monitor, notes_for};
use crate::link::round::driver::Driver;
use crate::peer_check::check_peer;
use crate::peer_wait::{PeerPending, PeerWaiter, Receipt};
use crate::protocol::TabletAccess;
use crate::protocol::{FamilyQuery, PeerConnector, PeerIdentity, RegionIdentity, ReleaseTable, Ship, Shipped};
use crate::receive::receiver::Receiver;
use crate::settings::ReplicationSettings;
use crate::ship::heartbeat::Heartbeats;
use crate::ship::shipper::{Shipper, ShipperDeps};
use crate::ship::stream_view::StreamView;
use crate::status::freshness::Freshness;
use crate::status::leaders::{LeaderSample, Leaders};
use crate::status::metrics::{LinkGauges, ReplicationMetrics};
use crate::status::report::{IncomingReport, LinkStatus, NodeReport};
use crate::status::sync::SyncInputs;
use crate::status::{self, LagCache, Now, covers};
use crate::verify::{Verifier, VerifyPage, VerifyRequest};
use crate::witness::Protector;
use crate::witness::store::OpenWitness;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::{Result, RowRange};
use tidemark_catalog::Catalog;
use tidemark_runtime::{CancellationToken, Metrics, Permit, RngSource, SharedClock, Tasks};
use tidemark_tablet::{StreamId, StreamState, Tablet};

/// How long `status` waits for a missing stream before reporting it as blocked. During a leader transfer a tablet
/// briefly has none: the old leader has stopped its stream, and the new one reconciles five times a second.
const LEADER_TRANSFER_GRACE: Duration = Duration::from_millis(500);

/// Dependencies and settings of a [`Replicator`].
pub struct ReplicatorOptions {
    /// Tables, tablets, peers, links.
    pub catalog: Catalog,
    /// The address that this node advertises.
    pub address: String,
    /// Access to the region's tablets.
    pub tablets: Arc<dyn TabletAccess>,
    /// Connections to peers.
    pub peers: Arc<dyn PeerConnector>,
    /// Whether a peer needs the `replicate` permission on a table.
    pub enforces_grants: bool,
    /// Wall and monotonic clocks.
    pub clock: SharedClock,
    /// The clock without corrections, on which a suspended machine sees that its leases have ended.
    pub system_clock: SharedClock,
    /// Connections to witnesses.
    pub witnesses: OpenWitness,
    /// Randomness for jitter and request IDs.
    pub rng_source: RngSource,
    /// Spawns the background tasks.
    pub tasks: Tasks,
    /// The metrics registry.
    pub metrics: Metrics,
    /// Settings; out-of-range values are clamped.
    pub settings: ReplicationSettings,
}

/// One node's replication service. Clones share the same state.
#[derive(Clone)]
pub struct Replicator {
    inner: Arc<Inner>,
}

struct Inner {
    catalog: Catalog,
    tablets: Arc<dyn TabletAccess>,
    clock: SharedClock,
    settings: Arc<ReplicationSettings>,
    metrics: Arc<ReplicationMetrics>,
    shipper: Arc<Shipper>,
    copier: Arc<Copier>,
    copy_target: CopyTarget,
    receiver: Receiver,
    peer_waiter: PeerWaiter,
    admin: Arc<LinkAdmin>,
    rounds: Arc<Driver>,
    owners: Arc<Owners>,
    protector: Arc<Protector>,
    location: Location,
    verifier: Verifier,
    monitor: Arc<Monitor>,
    leaders: Arc<Leaders>,
    backlogs: Arc<BacklogGuard>,
    lag_cache: Mutex<LagCache>,
    freshness: Mutex<Freshness>,
    /// See [`Replicator::set_can_write`].
    can_write: AtomicBool,
    stop: CancellationToken,
}

impl Replicator {
    /// Starts this node's shipper and link monitor. Must be called inside a Tokio runtime.
    pub fn start(mut options: ReplicatorOptions) -> Replicator {
        let grants = Grants(options.enforces_grants.then(|| options.catalog.clone()));
        options.peers = grants.guard(options.peers);
        Replicator::assemble(options, grants)
    }

    fn assemble(options: ReplicatorOptions, grants: Grants) -> Replicator {
        let settings = Arc::new(options.settings.clone().clamped());
        let metrics = Arc::new(ReplicationMetrics::new(&options.metrics));
        let stop = CancellationToken::new();
        let location = Location {
            node: options.catalog.group().status().node,
            address: options.address.clone(),
        };
        let monitor = Arc::new(Monitor::new(
            options.catalog.clone(),
            options.peers.clone(),
            grants.clone(),
            location.clone(),
            options.clock.clone(),
        ));
        let (monitoring, stopped) = (monitor.clone(), stop.clone());
        options.tasks.spawn("link-monitor", async move {
            // The token comes first, so that a stopped monitor confirms no later change of address.
            tokio::select! {
                biased;
                () = stopped.cancelled() => {}
                () = monitoring.run() => {}
            }
        });
        let deps = ShipperDeps {
            location: location.clone(),
            catalog: options.catalog.clone(),
            tablets: options.tablets.clone(),
            peers: options.peers.clone(),
            clock: options.clock.clone(),
            rng_source: options.rng_source.fork(),
            tasks: options.tasks.clone(),
            settings: settings.clone(),
            metrics: metrics.clone(),
            stop: stop.clone(),
        };
        let copy_target = CopyTarget::new(&deps);
        let copier = Arc::new(Copier::new(deps.clone()));
        options.tasks.spawn("copier", copier.clone().run());
        let shipper = Arc::new(Shipper::new(deps));
        let verifier = Verifier::new(&options, &settings);
        let (catalog, tablets, clock) = (
            || options.catalog.clone(),
            || options.tablets.clone(),
            || options.clock.clone(),
        );
        let peer_waiter = PeerWaiter::new(catalog(), tablets(), clock());
        let leaders = Arc::new(Leaders::new(catalog(), tablets(), clock()));
        let backlogs = BacklogGuard::new(catalog(), tablets(), clock(), settings.clone(), &options.metrics);
        let heartbeats = Heartbeats::new(options.peers.clone(), grants.clone(), clock());
        let admin = Arc::new(LinkAdmin {
            catalog: options.catalog.clone(),
            tablets: options.tablets.clone(),
            peers: options.peers,
            grants,
            clock: options.clock.clone(),
            rng_source: options.rng_source.fork(),
            timeout: Duration::from_millis(settings.admin_timeout_ms),
        });
        let receiver = Receiver::new(admin.clone(), metrics.clone(), &settings);
        let rounds = Driver::spawn(admin.clone(), location.clone(), &options.tasks, stop.clone());
        let owners = Owners::spawn(
            admin.clone(),
            monitor.clone(),
            location.clone(),
            &options.tasks,
            stop.clone(),
        );
        let protector = Protector::new(&owners, options.system_clock, options.witnesses);
        let inner = Arc::new(Inner {
            catalog: options.catalog.clone(),
            tablets: options.tablets.clone(),
            freshness: Mutex::new(Freshness::new(options.clock.monotonic())),
            clock: options.clock,
            settings,
            metrics,
            shipper: shipper.clone(),
            copier,
            copy_target,
            receiver,
            peer_waiter,
            admin,
            rounds,
            owners,
            protector,
            location,
            verifier,
            monitor,
            leaders,
            backlogs: Arc::new(backlogs),
            lag_cache: Mutex::default(),
            can_write: AtomicBool::new(true),
            stop,
        });
        options.tasks.spawn("shipper", shipper.run());
        spawn_monitors(&inner, &options.tasks, heartbeats);
        Replicator { inner }
    }

    /// Stops the background tasks. In-flight work is dropped; all of it can be retried.
    pub fn stop(&self) {
        self.inner.stop.cancel();
    }

    /// This node's current replication state. The lag of a quiescent tablet is only an upper bound.
    pub fn node_report(&self) -> NodeReport {
        self.inner.node_report(&self.inner.leaders.sample())
    }

    /// Returns a report like [`Replicator::node_report`], after the leaders of quiescent tablets have asked their
    /// quorums.
    pub async fn confirmed_node_report(&self) -> NodeReport {
        self.inner.node_report(&self.inner.leaders.confirm().await)
    }

    /// Tells the backlog budgets about this node's disk. Until the first call, only a link's own budget applies.
    pub fn set_disk_space(&self, disk: DiskSpace) {
        self.inner.backlogs.set_disk_space(disk);
    }

    /// Returns the status of every link of `table` (or of all tables), merged from all nodes of the region.
    ///
    /// An unreachable node is not an error. After half a second its streams are reported as BLOCKED, with an upper
    /// bound for the lag.
    pub async fn status(&self, table: Option<&str>, with_tablets: bool) -> Result<Vec<LinkStatus>> {
        let (view, mut links) = self.merge_streams(table, with_tablets).await?;
        links
            .iter_mut()
            .for_each(|link| self.inner.monitor.annotate(&view, link));
        Ok(links)
    }

    /// Returns the links' status like [`Replicator::status`], but asks the peers for their families instead of relying
    /// on the last poll. A link whose peer does not respond is CONNECTING.
    pub async fn confirmed_status(&self, table: Option<&str>, with_tablets: bool) -> Result<Vec<LinkStatus>> {
        // The peers are asked second, so they report every schema change that preceded an acknowledgement counted here.
        let (view, mut links) = self.merge_streams(table, with_tablets).await?;
        self.inner.monitor.confirm(&mut links).await;
        links
            .iter_mut()
            .for_each(|link| self.inner.monitor.annotate(&view, link));
        Ok(links)
    }

    /// The links as their streams report them, and the view that their lags are valid for.
    async fn merge_streams(
        &self,
        table: Option<&str>,
        with_tablets: bool,
    ) -> Result<(Arc<tidemark_catalog::CatalogView>, Vec<LinkStatus>)> {
        let inner = &self.inner;
        if let Some(table) = table {
            inner.catalog.view().table_or_error(table)?;
        }
        let started = inner.clock.monotonic();
        let (requested_at, reports, view, all) = loop {
            let requested_at = inner.clock.monotonic();
            let reports = inner.reports().await;
            let view = inner.catalog.view();
            let all = status::links(&view);
            if requested_at.saturating_sub(started) >= LEADER_TRANSFER_GRACE
                || !status::any_stream_missing(&all, table, &reports)
            {
                break (requested_at, reports, view, all);
            }
            tokio::time::sleep(LEADER_TRANSFER_GRACE / 5).await;
        };
        let now = Now {
            ms: inner.clock.now_ms(),
            monotonic: inner.clock.monotonic(),
            requested_at,
        };
        let mut links = status::merge(&all, table, &reports, &mut inner.lag_cache.lock(), now, with_tablets);
        self.add_rounds(&view, &mut links, &reports, now.ms).await;
        links.iter_mut().for_each(|link| inner.rounds.annotate(&view, link));
        for link in &mut links {
            status::max_rpo::annotate(&view, link);
            link.round_since_failover = view.table(&link.table).and_then(crate::dr::round_since_failover);
        }
        Ok((view, links))
    }

    /// Fails with `MOVE_UNCONFIRMED` if this node may belong to a copy of the cluster. Such a node must neither call
    /// nor answer a peer (INV-45).
    pub fn check_address(&self) -> Result<()> {
        self.inner.location.check(&self.inner.catalog.view())
    }

    /// Handles [`crate::PeerLink::identify`].
    pub async fn on_identify(&self, caller: RegionIdentity, query: FamilyQuery) -> Result<PeerIdentity> {
        self.check_address()?;
        if query.linearizable {
            // A stale view could hide a schema change.
            self.inner.catalog.read_barrier().await?;
        }
        let view = self.inner.catalog.view();
        let knows_caller = check_peer(&view, &caller).is_ok();
        Ok(PeerIdentity {
            region: RegionIdentity::of(&view),
            version: tidemark_runtime::release::name().to_owned(),
            cluster_version: view.version,
            knows_caller,
            links: if knows_caller {
                notes_for(&view, &self.inner.admin.grants, &caller.name, &query.fingerprints)
            } else {
                Vec::new()
            },
        })
    }

    /// Handles [`crate::PeerLink::release_table`].
    pub async fn on_release_table(&self, request: ReleaseTable) -> Result<()> {
        self.check_address()?;
        self.inner.admin.on_release_table(request).await
    }

    /// Handles [`crate::PeerLink::call`]. Each call's handler checks that the caller is a registered peer.
    pub async fn on_call(&self, from: RegionIdentity, call: PeerCall) -> Result<PeerReply> {
        use PeerReply::{Done, Facts, Filter, Heartbeat, Member, Ownership, Progress, Switched};
        self.check_address()?;
        let (inner, from) = (&*self.inner, &from);
        let (admin, owners) = (&inner.admin, &inner.owners);
        match call {
            PeerCall::RoundStatus(request) => admin.on_round_status(from, request).await.map(Member),
            PeerCall::JoinRound(request) => admin.on_join_round(from, request).await.map(Member),
            PeerCall::SchemaChanged(()) => inner.monitor.on_schema_changed(from).map(Done),
            PeerCall::SyncRetention(request) => Box::pin(admin.on_sync_retention(from, request)).await.map(Member),
            PeerCall::CopyFilter(scope) => inner.copy_target.on_filter(from, &scope).await.map(Filter),
            PeerCall::FinishCopy(scope) => inner.copy_target.on_finish(from, &scope).await.map(Done),
            PeerCall::CopyProgress(request) => self.on_copy_progress(from, &request).await.map(Progress),
            PeerCall::DrStatus(request) => self.on_dr_status(from, &request).await.map(Facts),
            PeerCall::PollLeases(()) => inner.protector.on_poll(from).await.map(PeerReply::Leases),
            PeerCall::Verify(request) => inner.verifier.on_call(from, request).await,
            PeerCall::SyncOwner(request) => Box::pin(owners.on_sync_owner(from, &request)).await.map(Member),
            PeerCall::CheckTarget(request) => Box::pin(owners.on_check_target(from, &request)).await.map(Member),
            PeerCall::AwaitCatchUp(request) => Box::pin(owners.on_await_catch_up(from, &request)).await.map(Done),
            PeerCall::Switchover(request) => Box::pin(owners.on_switchover(from, &request)).await.map(Switched),
            PeerCall::SetMode(request) => Box::pin(owners.on_set_mode(from, &request)).await.map(Ownership),
            PeerCall::SetWitness(request) => Box::pin(owners.on_set_witness(from, &request)).await.map(Done),
            PeerCall::Heartbeat(request) => inner
                .receiver
                .on_heartbeat(from, &admin.grants, &request)
                .map(Heartbeat),
        }
    }

    /// Handles [`crate::PeerLink::ship`]. Returns when every affected tablet has committed its part. Safe to retry.
    ///
    /// Errors: FAILED_PRECONDITION (LINK_MISSING, PEER_NOT_FOUND, PEER_NOT_FOUND, MOVE_UNCONFIRMED,
    /// ORIGIN_ROLLED_BACK, TARGET_ROLLED_BACK), BUSY, UNAVAILABLE (QUARANTINE_FULL,
    /// TABLET_BEHIND, NO_LEADER), INVALID_ARGUMENT (MESSAGE_MALFORMED, REQUEST_TOO_LARGE).
    pub async fn on_ship(&self, ship: Ship) -> Result<Shipped> {
        let memory = self.admit_ship(&ship)?;
        self.on_admitted_ship(ship, memory).await
    }

    /// The first half of [`Replicator::on_ship`], for a message whose records have not arrived yet: validates the
    /// header and reserves memory.
    pub fn admit_ship(&self, header: &Ship) -> Result<Permit> {
        self.check_address()?;
        self.inner.receiver.admit(header)
    }

    /// The second half of [`Replicator::on_ship`]: applies the complete message.
    pub async fn on_admitted_ship(&self, ship: Ship, memory: Permit) -> Result<Shipped> {
        self.check_address()?;
        self.inner.receiver.on_ship(ship, memory).await
    }

    /// Waits until every peer with a live link has the writes of `receipt`, and then returns `None`. Takes at most
    /// 100 ms longer than `timeout` or [`crate::PEER_WAIT_MAX`].
    pub async fn wait_for_peers(&self, receipt: &Receipt, timeout: Duration) -> Option<PeerPending> {
        self.inner.peer_waiter.wait(receipt, timeout).await
    }

    /// Compares a table with a peer, and repairs it if requested, for a few seconds. Safe to retry.
    ///
    /// Errors: FAILED_PRECONDITION (NOT_REPLICATED; LINK_NOT_READY if the regions cannot reach a common cut).
    pub async fn verify(&self, request: &VerifyRequest) -> Result<VerifyPage> {
        self.check_address()?;
        self.inner.verifier.verify(request).await
    }
}

impl Inner {
    /// Collects the reports of all reachable nodes.
    async fn reports(&self) -> Vec<NodeReport> {
        let mut reports = vec![self.node_report(&self.leaders.confirm().await)];
        for report in self.tablets.remote_reports().await {
            match report {
                Ok(report) => reports.push(report),
                Err(error) => tracing::debug!(%error, "cannot fetch a node's replication report"),
            }
        }
        reports
    }

    fn node_report(&self, leaders: &LeaderSample) -> NodeReport {
        let (now_ms, now) = (self.clock.now_ms(), self.clock.monotonic());
        let views = self.shipper.views();
        NodeReport {
            node: self.catalog.group().status().node.0,
            streams: views
                .into_iter()
                .map(|view| {
                    let (unconfirmed, view) = (leaders.unconfirmed(view.tablet), view.with_quiet_time(leaders));
                    view.report(now_ms, now, unconfirmed, self.settings.lag_warn_ms)
                })
                .collect(),
            links: self.metrics.links(),
            incoming: self.incoming(),
            rpo: self.receiver.rpo_reports(),
            copies: self.copier.reports(),
            salvage: crate::review::reports(&*self.tablets),
            backlogs: self.backlogs.reports(),
            led: leaders.led(),
            writable: if self.can_write.load(Ordering::Relaxed) {
                leaders.writable()
            } else {
                Vec::new()
            },
        }
    }

    /// Watermarks of the tablets led here, per link.
    fn incoming(&self) -> Vec<IncomingReport> {
        let view = self.catalog.view();
        let mut reports = Vec::new();
        for tablet in self.tablets.not_retired() {
            let leadership = tablet.group().leadership();
            let Some(table) = view.table_by_id(tablet.descriptor().table) else {
                continue;
            };
            if !leadership.ready {
                continue;
            }
            for (peer, link) in &table.links {
                reports.push(incoming_report(&tablet, &table.name, peer, link.peer, leadership.term));
            }
        }
        reports
    }

    /// Updates the gauges of this node's links.
    fn update_gauges(&self, leaders: &LeaderSample, views: Vec<StreamView>) {
        let (now_ms, now) = (self.clock.now_ms(), self.clock.monotonic());
        let mut links: BTreeMap<(String, String), LinkGauges> = BTreeMap::new();
        let running = views.into_iter().map(|view| (view, true));
        let idle = self.shipper.idle_views().into_iter().map(|view| (view, false));
        for (view, has_stream) in running.chain(idle) {
            let unconfirmed_for = leaders.unconfirmed(view.tablet);
            let report = view.report(now_ms, now, unconfirmed_for, self.settings.lag_warn_ms);
            let link = links.entry((report.table, report.peer)).or_default();
            link.lag_ms = link.lag_ms.max(report.lag_ms);
            // INV-43: without a stream, nothing tracks new writes, so the lag is only a bound.
            let exact = report.lag_exact && has_stream;
            link.lag_unknown_tablets += u64::from(!exact);
            link.backlog_records += report.backlog_records;
        }
        for incoming in self.incoming() {
            // The link is absent if this node became leader after the loop above. Exporting it now would report zero
            // lag.
            if let Some(link) = links.get_mut(&(incoming.table, incoming.peer)) {
                link.rows_quarantined += incoming.rows_quarantined;
            }
        }
        let view = self.catalog.view();
        for ((table, peer), link) in &mut links {
            let inputs = SyncInputs::of(&view, table, peer);
            if let Some(age_ms) = inputs.and_then(|inputs| inputs.lag_floor_ms(now_ms)) {
                link.lag_ms = link.lag_ms.max(age_ms);
            }
            link.schema_pending = self.monitor.drift(table, peer).len() as u64;
        }
        self.metrics.set_gauges(&links);
        self.metrics.retain_links(&view);
        let inflight = self.shipper.inflight_bytes().into_iter();
        self.metrics
            .set_inflight_bytes(inflight.filter(|(peer, _)| view.peers.contains_key(peer)));
    }
}

/// Starts automatic failover, the samples of freshness, the backlog guard, and the heartbeats with the gauges. None
/// keeps `inner` alive.
fn spawn_monitors(inner: &Arc<Inner>, tasks: &Tasks, mut heartbeats: Heartbeats) {
    protection::spawn(inner, tasks);
    freshness::spawn(inner, tasks);
    rollups::spawn(inner, tasks);
    let (backlogs, stop) = (inner.backlogs.clone(), inner.stop.clone());
    tasks.spawn("backlog-guard", async move {
        stop.run_until_cancelled(backlogs.run()).await;
    });
    let (weak, leaders, stop) = (Arc::downgrade(inner), inner.leaders.clone(), inner.stop.clone());
    let interval = inner.settings.heartbeat_interval();
    let rounds = async move {
        loop {
            let sample = leaders.confirm().await;
            let Some(inner) = weak.upgrade() else { return };
            let views = inner.shipper.views();
            heartbeats.start(&inner.catalog.view(), &sample, &views);
            inner.update_gauges(&sample, views);
            drop((inner, sample));
            heartbeats.run_until_tick(interval).await;
        }
    };
    tasks.spawn("heartbeats", async move {
        stop.run_until_cancelled(rounds).await;
    });
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// One tablet's watermarks for one peer: the minimum over the overlapping streams, if they cover the tablet.
fn incoming_report(
    tablet: &Tablet,
    table: &str,
    peer: &str,
    region: tidemark_base::RegionId,
    term: u64,
) -> IncomingReport {
    let state = tablet.replication_state();
    let range = &tablet.descriptor().range;
    let of_peer = |stream: &(&StreamId, &StreamState)| stream.0.region == region;
    let streams: Vec<&StreamState> = state.streams.iter().filter(of_peer).map(|(_, stream)| stream).collect();
    let watermarks = watermarks(range, &streams);
    IncomingReport {
        table: table.to_owned(),
        peer: peer.to_owned(),
        tablet: tablet.descriptor().tablet.0,
        term,
        covered: watermarks.is_some(),
        applied_hlc: watermarks.map_or(0, |(applied, _)| applied),
        complete_hlc: watermarks.map_or(0, |(_, complete)| complete),
        rows_quarantined: streams.iter().map(|stream| stream.quarantined_rows).sum(),
        rows_applied: streams.iter().map(|stream| stream.rows_applied).sum(),
    }
}

fn watermarks(range: &RowRange, streams: &[&StreamState]) -> Option<(u64, u64)> {
    let overlapping: Vec<&&StreamState> = streams.iter().filter(|stream| stream.range.overlaps(range)).collect();
    let mut ranges: Vec<(&[u8], Option<&[u8]>)> = overlapping
        .iter()
        .map(|stream| (&stream.range.start[..], stream.range.end.as_deref()))
        .collect();
    ranges.sort();
    let applied = overlapping.iter().map(|stream| stream.applied_hlc).min()?;
    let complete = overlapping.iter().map(|stream| stream.complete_hlc).min()?;
    covers(&ranges, &range.start, range.end.as_deref()).then_some((applied.0, complete.0))
}
