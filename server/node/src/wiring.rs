//! Constructs the node's layers from the bottom up, connects them and spawns their background tasks.

use crate::env::{LayerSettings, Listener, Storage};
use crate::health::status::NodeStatus;
use crate::health::watchdog::{Monitor, Probe};
use crate::identity::DataDir;
use crate::listeners::{Listeners, Sockets, influx_memory_bytes};
use crate::memory::control::{Gauges, MemoryControl};
use crate::registration;
use crate::saved_time;
use crate::settings::Settings;
use crate::tablets::maintenance;
use crate::tablets::router::TabletRouter;
use anyhow::{Context, Result, anyhow};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::AccessControl;
use tidemark_base::{GroupId, NodeId, Reason};
use tidemark_catalog::{Catalog, CatalogOptions, LeaderCache};
use tidemark_consensus::{FileLog, FileLogOptions, Host, HostOptions, LogError, LogStore};
use tidemark_control::health::HealthMonitor;
use tidemark_control::{
    Controller, Healer, Liveness, Mover, Pong, Scrubber, Splitter, TabletDeps, TabletRegistry, schema_delivery,
};
use tidemark_influx::Influx;
use tidemark_ops::Readiness;
use tidemark_proto::Dialer;
use tidemark_replication::{Replicator, ReplicatorOptions};
use tidemark_runtime::{
    BUCKETS_SECONDS, ByteBudget, CancellationToken, ClockVerdict, Metrics, RngSource, SharedClock, Tasks, TimeKind,
};
use tidemark_services::console::Console;
use tidemark_services::data::inline_reads::InlineReads;
use tidemark_services::rpc::admission::Limits;
use tidemark_services::{Admission, NodeClients, NodeIdentity, RegionClients, ServiceContext};
use tidemark_services::{CallMetrics, ReadIndexWaiters};
use tidemark_tablet::EngineFactory;
use tokio::sync::oneshot;

/// A group id that the catalog never allocates, so a log record for it has no effect.
const UNUSED_GROUP: GroupId = GroupId(0);
/// Timeout for making the log's first segment durable. A slower disk is unusable anyway.
const CREATE_LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The dependencies that all layers share.
pub(crate) struct SharedDeps {
    pub(crate) clock: SharedClock,
    pub(crate) clock_verdict: Arc<ClockVerdict>,
    pub(crate) rng_source: RngSource,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) probe: Arc<Probe>,
    pub(crate) layer_settings: LayerSettings,
    pub(crate) dialer: Dialer,
    /// The certificates of a secure node.
    pub(crate) tls: Option<tidemark_tls::Tls>,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: Tasks,
    pub(crate) shutdown: CancellationToken,
}

/// The node's layers, from the lowest to the highest.
pub(crate) struct Layers {
    identity: NodeIdentity,
    pub(crate) peers: Arc<NodeClients>,
    pub(crate) log: Arc<FileLog>,
    pub(crate) engines: Arc<dyn EngineFactory>,
    pub(crate) host: Host,
    pub(crate) catalog: Catalog,
    leaders: LeaderCache,
    pub(crate) registry: Arc<TabletRegistry>,
    router: Arc<TabletRouter>,
    pub(crate) replicator: Replicator,
    pub(crate) access: AccessControl,
}

impl Layers {
    /// Opens the Raft log and starts each layer on top of it.
    pub(crate) async fn build(settings: &Settings, data: &DataDir, shared: &SharedDeps) -> Result<Layers> {
        let identity = NodeIdentity {
            cluster: settings.cluster.clone(),
            region_name: settings.raw.region.name.clone(),
            region: settings.region,
            node: settings.node,
            address: settings.advertise.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            incarnation: data.identity().incarnation,
        };
        let peers = NodeClients::new(identity.clone(), settings.seeds.clone(), shared.dialer.clone());
        let log = open_log(settings, data, shared).await?;
        let host = Host::open(HostOptions {
            node: settings.node,
            log: log.clone() as Arc<dyn LogStore>,
            snapshot_dir: data.join("snapshots"),
            transport: peers.clone(),
            settings: shared.layer_settings.consensus.clone(),
            rng_source: shared.rng_source.fork(),
            metrics: shared.metrics.clone(),
            clock: shared.clock.clone(),
        })
        .await
        .map_err(|e| anyhow!("cannot start consensus: {e}"))?;
        // Link ages and lag are compared with commit timestamps, so they use the same time.
        let commit_clock = shared.clock_verdict.clock(TimeKind::Commit);
        let expiry_clock = shared.clock_verdict.clock(TimeKind::Expiry);
        let catalog = start_catalog(settings, data, &host, &commit_clock, &shared.rng_source, &peers).await?;
        peers.follow(catalog.clone());
        let leaders = LeaderCache::default();
        let engines = shared.storage.engines(settings, data, &expiry_clock)?;
        let deps = TabletDeps {
            node: settings.node,
            host: host.clone(),
            factory: engines.clone(),
            clock: shared.clock.clone(),
            clock_verdict: shared.clock_verdict.clone(),
            tasks: shared.tasks.clone(),
            settings: shared.layer_settings.tablet.clone(),
            evaluation_memory: ByteBudget::new(settings.memory.apply as usize),
            metrics: shared.metrics.clone(),
        };
        let registry = TabletRegistry::new(deps, catalog.clone());
        let router = Arc::new(TabletRouter {
            scrubber: Scrubber::new(registry.clone(), peers.clone(), shared.layer_settings.scrub.clone()),
            registry: registry.clone(),
            peers: peers.clone(),
            catalog: catalog.clone(),
            leaders: leaders.clone(),
            node: settings.node,
        });
        let replicator = Replicator::start(ReplicatorOptions {
            enforces_grants: shared.tls.is_some(),
            address: identity.address.clone(),
            catalog: catalog.clone(),
            tablets: router.clone(),
            peers: RegionClients::new(identity.clone(), shared.dialer.clone(), shared.clock.clone()),
            clock: commit_clock,
            rng_source: shared.rng_source.fork(),
            tasks: shared.tasks.clone(),
            metrics: shared.metrics.clone(),
            settings: shared.layer_settings.replication.clone(),
        });
        Ok(Layers {
            access: crate::config::access::start(settings, shared, &catalog)?,
            identity,
            peers,
            log,
            engines,
            host,
            catalog,
            leaders,
            registry,
            router,
            replicator,
        })
    }
}

/// Spawns the listeners, the controllers and the maintenance loops.
pub(crate) fn spawn_tasks(
    settings: &Settings,
    shared: &SharedDeps,
    layers: &Layers,
    status: &Arc<NodeStatus>,
    sockets: Sockets,
    listeners: Listeners,
) {
    let context = ServiceContext {
        access: layers.access.clone(),
        catalog: layers.catalog.clone(),
        tablets: layers.router.clone(),
        replicator: layers.replicator.clone(),
        leaders: layers.leaders.clone(),
        region: status.region().clone(),
        nodes: layers.peers.clone(),
        clock: shared.clock.clone(),
        clock_verdict: shared.clock_verdict.clone(),
        rng_source: shared.rng_source.fork(),
        admission: Arc::new(Admission::new(admission_limits(settings), status.clone())),
        read_index_waiters: ReadIndexWaiters::default(),
        inline_reads: InlineReads::default(),
        adding_columns: Arc::default(),
        activity: Arc::default(),
        calls: CallMetrics::new(&shared.metrics),
        identity: layers.identity.clone(),
        host: layers.host.clone(),
        node_info: status.clone(),
    };
    let console = Console::new(context.clone());
    let ops = crate::admin_pages::build(settings, shared, status, context.clone(), console.clone());
    let (tasks, stop) = (&shared.tasks, || shared.shutdown.child_token());
    spawn_clock_tasks(settings, shared, &context);
    crate::certificates::spawn(shared, layers, status);
    spawn_controllers(shared, layers, &context, console);
    spawn_memory_control(settings, shared, layers, &context);
    let node = status.clone();
    let is_ready = move || node.ready().is_ok();
    let influx = Influx::new(
        context.clone(),
        &shared.metrics,
        (influx_memory_bytes(settings), &settings.raw.influx.mappings),
        is_ready,
    );
    if let Some((socket, listener)) = sockets.influx.zip(listeners.influx) {
        tasks.spawn("influx-http", influx.serve(socket, listener, stop()));
    }
    let flight = tidemark_flight::routes(context.clone());
    match sockets.grpc {
        Listener::Socket(socket) => tasks.spawn(
            "grpc",
            tidemark_services::serve(socket, listeners.grpc, context, flight, stop()),
        ),
        Listener::Connections(accepted) => {
            let accepted = accepted.map_ok(|socket| (socket, None));
            tasks.spawn(
                "grpc",
                tidemark_services::serve_connections(accepted, listeners.grpc, context, flight, stop()),
            );
        }
    }
    if let Some(admin) = sockets.admin {
        tasks.spawn("admin-http", tidemark_ops::serve(admin, listeners.admin, ops, stop()));
    }
    spawn_maintenance(shared, layers, status);
}

fn admission_limits(settings: &Settings) -> Limits {
    let memory = &settings.memory;
    Limits {
        write_bytes: memory.writes as usize,
        result_bytes: memory.apply as usize,
        group_bytes: memory.groups as usize,
        scans: memory.scans,
        // Each holds about six copies of a cell of up to 8 MiB.
        large_scans: (memory.total >> 28) as usize,
        reads: memory.reads,
        threads: crate::env::cores(),
    }
}

/// Spawns the loops that maintain the local tablets and the node's registration.
fn spawn_maintenance(shared: &SharedDeps, layers: &Layers, status: &Arc<NodeStatus>) {
    let (tasks, stop) = (&shared.tasks, || shared.shutdown.child_token());
    let registry = &layers.registry;
    tasks.spawn(
        "disk",
        maintenance::monitor_disk(
            status.clone(),
            registry.clone(),
            layers.replicator.clone(),
            layers.host.clone(),
            stop(),
        ),
    );
    tasks.spawn(
        "maintenance",
        maintenance::maintain_tablets(status.clone(), registry.clone(), stop()),
    );
    let watchdog = Monitor {
        status: status.clone(),
        probe: shared.probe.clone(),
        log: layers.log.clone(),
        host: layers.host.clone(),
        catalog: layers.catalog.clone(),
        clock: shared.clock.clone(),
    };
    tasks.spawn("watchdog", watchdog.run(stop()));
    tasks.spawn("seals", maintenance::seal_heads(registry.clone(), stop()));
    tasks.spawn("small files", maintenance::merge_small_files(registry.clone(), stop()));
    tasks.spawn("feeds", maintenance::compact_feeds(registry.clone(), stop()));
    tasks.spawn("expiry", maintenance::drop_expired(registry.clone(), stop()));
    tasks.spawn("gc", maintenance::collect_garbage(registry.clone(), stop()));
    let registering = registration::register(
        status.clone(),
        layers.catalog.clone(),
        layers.peers.clone(),
        layers.identity.clone(),
        shared.rng_source.fork(),
        stop(),
    );
    tasks.spawn("registration", registering);
    let (catalog, peers, leaders) = (layers.catalog.clone(), layers.peers.clone(), layers.leaders.clone());
    let removals = registration::follow_removals(layers.identity.node, catalog, peers, leaders, stop());
    tasks.spawn("removals", removals);
}

fn spawn_memory_control(settings: &Settings, shared: &SharedDeps, layers: &Layers, context: &ServiceContext) {
    let control = MemoryControl {
        budget: settings.memory,
        engines: layers.engines.clone(),
        registry: layers.registry.clone(),
        admission: context.admission.clone(),
        gauges: Gauges::new(&shared.metrics, &settings.memory),
    };
    shared.tasks.spawn("memory", control.run(shared.shutdown.child_token()));
}

/// Spawns the loops of `tidemark-control`.
fn spawn_controllers(shared: &SharedDeps, layers: &Layers, context: &ServiceContext, console: Console) {
    let (tasks, stop) = (&shared.tasks, || shared.shutdown.child_token());
    let node_info = context.node_info.clone();
    let liveness = Liveness {
        node: layers.identity.node,
        catalog: layers.catalog.clone(),
        tablets: layers.registry.clone(),
        leaders: layers.leaders.clone(),
        region: context.region.clone(),
        local: Box::new(move || node_info.pong()),
        clock: shared.clock.clone(),
        clock_verdict: shared.clock_verdict.clone(),
    };
    tasks.spawn("tablets", layers.registry.clone().run(stop()));
    tasks.spawn("liveness", liveness.run(pinger(layers.peers.clone()), stop()));
    let local = layers.registry.clone();
    let delivery = schema_delivery::run(
        layers.catalog.clone(),
        move || local.all(),
        shared.clock.clone(),
        stop(),
    );
    tasks.spawn("schema-delivery", delivery);
    let importing = tidemark_services::import_access(context.clone(), shared.metrics.clone(), stop());
    tasks.spawn("access-import", importing);
    let splitter = Splitter {
        catalog: layers.catalog.clone(),
        tablets: layers.registry.clone(),
        clock: context.clock.clone(),
        settings: shared.layer_settings.split.clone(),
    };
    tasks.spawn("splitter", splitter.run(stop()));
    let controller = Controller {
        catalog: layers.catalog.clone(),
        region: context.region.clone(),
        clock: shared.clock.clone(),
        settings: shared.layer_settings.planner.clone(),
    };
    let mover = Mover {
        node: layers.identity.node,
        catalog: layers.catalog.clone(),
        tablets: layers.registry.clone(),
        region: context.region.clone(),
    };
    tasks.spawn("mover", mover.run(stop()));
    let healer = Healer {
        node: layers.identity.node,
        catalog: layers.catalog.clone(),
        tablets: layers.registry.clone(),
        region: context.region.clone(),
        clock: shared.clock.clone(),
    };
    tasks.spawn("healer", healer.run(stop()));
    tasks.spawn("scrub", layers.router.scrubber.clone().run(stop()));
    tasks.spawn("controller", controller.run(stop()));
    let (catalog, region, clock) = (layers.catalog.clone(), context.region.clone(), shared.clock.clone());
    let health = HealthMonitor::new(layers.identity.node, catalog, region, clock, &shared.metrics);
    let poll_links = move || console.clone().poll_links();
    tasks.spawn("health", health.run(poll_links, stop()));
}

/// Spawns the tasks that supply the clock monitor's evidence: the peers' clocks and the saved time.
fn spawn_clock_tasks(settings: &Settings, shared: &SharedDeps, context: &ServiceContext) {
    let (metrics, stop) = (|| shared.metrics.clone(), || shared.shutdown.child_token());
    let polling = tidemark_services::monitor_peer_clocks(context.clone(), metrics(), stop());
    shared.tasks.spawn("peer-clocks", polling);
    let path = settings.raw.node.data_dir.join(saved_time::FILE);
    let saving = saved_time::run(path, shared.clock_verdict.clone(), metrics(), stop());
    shared.tasks.spawn("saved-time", saving);
}

/// Adapts the ping RPC to the liveness loop.
fn pinger(clients: Arc<NodeClients>) -> impl Fn(NodeId) -> BoxFuture<'static, Option<Pong>> {
    move |node| {
        let clients = clients.clone();
        Box::pin(async move { clients.ping(node).await.ok() })
    }
}

/// Opens the Raft log and creates it on disk before any group runs. The catalog's group votes as soon as it starts, and
/// no vote may be sent unless the next start would notice its loss.
async fn open_log(settings: &Settings, data: &DataDir, shared: &SharedDeps) -> Result<Arc<FileLog>> {
    let help = "Duration of the Raft log's syncs to disk, which every write waits for";
    let syncs = shared
        .metrics
        .histogram("tidemark_raft_log_sync_seconds", help, &[], BUCKETS_SECONDS);
    let options = FileLogOptions {
        sync_timer: Some((syncs.unlabelled(), shared.clock.clone())),
        ..shared.storage.log_options(settings)
    };
    let log = FileLog::open(&data.join("log"), options).map_err(|e| match e {
        LogError::Corrupt { .. } => anyhow!("cannot open the Raft log: {e}. {}", data.rejoin_advice()),
        _ => anyhow!("cannot open the Raft log: {e}"),
    })?;
    create_log(data, &log).await?;
    Ok(log)
}

/// Creates the Raft log on disk and records that in the identity file. From then on a directory without its log is
/// rejected. A periodic check instead would leave a window in which a vote or entry could be lost unnoticed.
async fn create_log(data: &DataDir, log: &FileLog) -> Result<()> {
    if log.segments() == 0 {
        let (written, done) = oneshot::channel();
        let report = Box::new(move |result| drop(written.send(result)));
        log.destroy(UNUSED_GROUP, report)
            .context("cannot create the Raft log")?;
        let waited = tokio::time::timeout(CREATE_LOG_TIMEOUT, done).await;
        waited
            .context("cannot create the Raft log: the disk is unresponsive or full")?
            .context("the Raft log was closed while it was being created")?
            .context("cannot create the Raft log")?;
    }
    data.mark_log_begun()
}

async fn start_catalog(
    settings: &Settings,
    data: &DataDir,
    host: &Host,
    clock: &SharedClock,
    rng_source: &RngSource,
    peers: &Arc<NodeClients>,
) -> Result<Catalog> {
    let joined = data.identity().catalog_id;
    let mut voters = BTreeSet::new();
    if joined.is_none() {
        voters.extend(settings.seeds.keys().copied());
        voters.remove(&settings.node);
        voters.extend(settings.is_seed().then_some(settings.node));
    }
    Catalog::start(CatalogOptions {
        host: host.clone(),
        dir: data.join("catalog"),
        cluster: settings.cluster.clone(),
        region_name: settings.raw.region.name.clone(),
        region: settings.region,
        node: settings.node,
        clock: clock.clone(),
        rng_source: rng_source.fork(),
        forward: peers.clone(),
        initial_voters: voters,
        bootstrap_delay: settings.raw.node.bootstrap_delay,
        joined,
    })
    .await
    .map_err(|e| match e.reason() {
        Reason::DataCorrupt => anyhow!("cannot start the catalog: {}. {}", e.message(), data.rejoin_advice()),
        _ => anyhow!("cannot start the catalog: {e}"),
    })
}
