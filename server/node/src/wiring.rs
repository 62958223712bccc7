//! Starts the listeners and the background tasks on top of the node's layers.

use crate::env::Listener;
use crate::health::status::NodeStatus;
use crate::health::watchdog::Monitor;
use crate::layers::Layers;
use crate::listeners::{Listeners, Sockets};
use crate::memory::control::{Gauges, MemoryControl};
use crate::registration;
use crate::saved_generation;
use crate::saved_time;
use crate::settings::{Purpose, Settings};
use crate::shared_deps::SharedDeps;
use crate::tablets::maintenance;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use tidemark_admin::console::Console;
use tidemark_base::NodeId;
use tidemark_control::health::HealthMonitor;
use tidemark_control::{Controller, Healer, Liveness, Mover, Pong, Splitter, schema_delivery};
use tidemark_influx::Influx;
use tidemark_ops::Readiness;
use tidemark_services::data::inline_reads::InlineReads;
use tidemark_services::rpc::admission::Limits;
use tidemark_services::{Admission, NodeClients, ServiceContext};
use tidemark_services::{CallMetrics, ReadIndexWaiters};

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
        admission: Arc::new(Admission::new(admission_limits(settings, layers), status.clone())),
        read_index_waiters: ReadIndexWaiters::default(),
        inline_reads: InlineReads::default(),
        changing_catalog: Arc::default(),
        type_votes: Arc::default(),
        backup_cuts: Arc::default(),
        activity: Arc::default(),
        calls: CallMetrics::new(&shared.metrics),
        identity: layers.identity.clone(),
        host: layers.host.clone(),
        node_info: status.clone(),
    };
    let mut console = Console::new(context.clone());
    if settings.purpose != Purpose::Production {
        console = console.for_development();
        let development = crate::development::run(status.clone(), context.clone(), shared.shutdown.child_token());
        shared.tasks.spawn("development", development);
    }
    let ops = crate::admin_pages::build(settings, shared, status, context.clone(), console.clone());
    let (tasks, stop) = (&shared.tasks, || shared.shutdown.child_token());
    spawn_clock_tasks(settings, shared, &context);
    crate::certificates::spawn(shared, layers, status);
    crate::credentials::spawn(shared, layers, status);
    spawn_controllers(shared, layers, &context, console);
    spawn_memory_control(settings, shared, layers, &context);
    tasks.spawn(
        "rollups",
        tidemark_rollup::run(context.clone(), &shared.metrics, status.rollup_holes(), stop()),
    );
    let unused_columns = tidemark_admin::unused_columns::run(context.clone(), settings.raw.storage.gc_interval, stop());
    tasks.spawn("unused-columns", unused_columns);
    let node = status.clone();
    let is_ready = move || node.ready().is_ok();
    let influx = Influx::new(
        context.clone(),
        &shared.metrics,
        settings.memory.line_protocol as usize,
        &settings.raw.influx.mappings,
        is_ready,
    );
    if let Some((socket, listener)) = sockets.influx.zip(listeners.influx) {
        tasks.spawn("influx-http", influx.serve(socket, listener, stop()));
    }
    let routes = tidemark_admin::add_services(tidemark_flight::routes(context.clone()), &context);
    match sockets.grpc {
        Listener::Socket(socket) => tasks.spawn(
            "grpc",
            tidemark_services::serve(socket, listeners.grpc, context, routes, stop()),
        ),
        Listener::Connections(accepted) => {
            let accepted = accepted.map_ok(|socket| (socket, None));
            tasks.spawn(
                "grpc",
                tidemark_services::serve_connections(accepted, listeners.grpc, context, routes, stop()),
            );
        }
    }
    if let Some(admin) = sockets.admin {
        tasks.spawn("admin-http", tidemark_ops::serve(admin, listeners.admin, ops, stop()));
    }
    spawn_maintenance(shared, layers, status);
}

fn admission_limits(settings: &Settings, layers: &Layers) -> Limits {
    let memory = &settings.memory;
    let results = match layers.engines.rocks() {
        Some(rocks) => rocks.result_memory().clone(),
        None => tidemark_runtime::ByteBudget::new(memory.results as usize),
    };
    Limits {
        write_bytes: memory.writes as usize,
        results,
        decoding_bytes: memory.decoding as usize,
        scans: memory.scans,
        large_cell_bytes: memory.large_cells as usize,
        reads: memory.reads,
        threads: crate::env::cores(),
    }
}

/// Spawns the loops that maintain the local tablets and the node's registration.
fn spawn_maintenance(shared: &SharedDeps, layers: &Layers, status: &Arc<NodeStatus>) {
    let (tasks, stop) = (&shared.tasks, || shared.shutdown.child_token());
    let registry = &layers.registry;
    let path = status.settings().raw.node.data_dir.join(saved_generation::FILE);
    let saving = saved_generation::run(path, layers.peers.clone(), shared.clock.clone(), stop());
    tasks.spawn("saved-generation", saving);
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
        clock_verdict: shared.clock_verdict.clone(),
    };
    let probing = status.run_queue().clone().measure(shared.clock.clone(), stop());
    tasks.spawn("run-queue", probing);
    tidemark_runtime::urgent::spawn(status.pauses().clone().measure(shared.clock.clone(), stop()));
    tasks.spawn("watchdog", watchdog.run(stop()));
    tasks.spawn("seals", maintenance::seal_heads(registry.clone(), stop()));
    tasks.spawn("summaries", maintenance::summarize_heads(registry.clone(), stop()));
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
    tasks.spawn(
        "unwritable-tables",
        crate::witness::report_unwritable(context.clone(), stop()),
    );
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
