//! Wiring: builds the layers from below to above, serves, and takes them down in reverse. Decides nothing.
//!
//! ```text
//! start:  data directory, lock -> raft log -> groups -> catalog -> tablets -> replication -> gRPC + HTTP
//! stop:   not ready -> leaderships handed over -> no new requests, in-flight ones answered -> tablets flushed and closed -> log closed
//! ```

use crate::config::args::Options;
use crate::env::{Bounds, Env, Listener, Storage};
use crate::health::disk::DiskGauge;
use crate::health::liveness::Liveness;
use crate::health::status::NodeStatus;
use crate::identity::{DataDir, Identity};
use crate::logging;
use crate::open_files;
use crate::settings::Settings;
use crate::tablets::maintenance;
use crate::tablets::registry::{TabletDeps, TabletRegistry, TabletRouter};
use anyhow::{Context, Result, anyhow};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_catalog::{Catalog, CatalogOptions, Leaders};
use tidemark_consensus::{FileLog, Host, HostOptions, LogStore};
use tidemark_ops::Ops;
use tidemark_proto::Dialer;
use tidemark_replication::{Replicator, ReplicatorOptions};
use tidemark_runtime::{CancellationToken, ClockVerdict, Metrics, RngSource, SharedClock, Tasks};
use tidemark_services::data::read::Unconfirmed;
use tidemark_services::rpc::call::CallMetrics;
use tidemark_services::{Admission, NodeClients, NodeIdentity, RegionClients, ServiceContext};
use tokio::net::TcpListener;
use tracing::{error, info};

/// How long a graceful stop may take in all.
const STOP_LIMIT: Duration = Duration::from_secs(15);

/// Serves until a signal says stop.
pub fn run(options: &Options) -> Result<()> {
    // Before anything is created: files 0600, directories 0700.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let settings = options.settings()?;
    logging::start(&settings)?;
    open_files::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(std::thread::available_parallelism().map_or(2, |n| n.get().max(2)))
        .build()
        .context("cannot start the async runtime")?;
    let until_stdin_closes = options.until_stdin_closes;
    let outcome = runtime.block_on(async {
        let node = Node::start(settings).await?;
        let why = wait_for_end(until_stdin_closes, &node).await;
        node.stop(&why).await
    });
    runtime.shutdown_timeout(Duration::from_secs(2));
    outcome
}

/// Waits for SIGTERM, SIGINT, the end of standard input (if asked for), or a reason of the node's own.
async fn wait_for_end(until_stdin_closes: bool, node: &Node) -> String {
    use tokio::io::AsyncReadExt;
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        return "signals cannot be received".into();
    };
    let stdin_closed = async {
        if !until_stdin_closes {
            return std::future::pending::<()>().await;
        }
        let mut stdin = tokio::io::stdin();
        let mut buffer = [0u8; 64];
        while matches!(stdin.read(&mut buffer).await, Ok(n) if n > 0) {}
    };
    tokio::select! {
        _ = term.recv() => "SIGTERM".into(),
        _ = int.recv() => "SIGINT".into(),
        () = stdin_closed => "standard input closed".into(),
        why = node.ended() => why,
    }
}

/// A running node.
pub struct Node {
    catalog: Catalog,
    shutdown: CancellationToken,
    fatal: CancellationToken,
    tasks: Tasks,
    host: Host,
    log: Arc<FileLog>,
    keeper: Arc<TabletRegistry>,
    replicator: Replicator,
    peers: Arc<NodeClients>,
    status: Arc<NodeStatus>,
    _data: Arc<DataDir>,
}

impl Node {
    /// Builds and starts everything on this machine. Returns as soon as it listens; readiness comes with the first catalog
    /// leader.
    pub async fn start(settings: Settings) -> Result<Node> {
        let env = Env::system(&settings);
        Node::start_in(settings, env).await
    }

    /// The same in other surroundings.
    pub async fn start_in(settings: Settings, env: Env) -> Result<Node> {
        let Env {
            clock,
            rng_source,
            network,
            storage,
            bounds,
        } = env;
        let log_disk = storage.log_disk();
        let data = DataDir::open(
            &settings.typed.node.data_dir,
            &identity(&settings, &rng_source),
            &*log_disk,
        )?;
        let data = Arc::new(data);
        log_start(&settings);
        let fatal = CancellationToken::new();
        let fatal_hook = fatal.clone();
        let base = Base {
            clock_verdict: ClockVerdict::new(clock.clone()),
            clock,
            rng_source,
            storage,
            bounds,
            dialer: network.dialer(),
            metrics: Metrics::new(),
            tasks: Tasks::with_fatal_hook(Arc::new(move |_name, _message| fatal_hook.cancel())),
            shutdown: CancellationToken::new(),
        };
        // Bound before anything answers, so that an address in use is the first thing said.
        let grpc = network
            .listen(settings.grpc)
            .await
            .with_context(|| format!("cannot listen on {}", settings.grpc))?;
        let admin = network
            .listen_for_pages(settings.admin)
            .await
            .with_context(|| format!("cannot listen on {}", settings.admin))?;
        let layers = Layers::build(&settings, &data, &base).await?;
        let status = Arc::new(NodeStatus::new(
            settings.clone(),
            layers.catalog.clone(),
            layers.keeper.clone(),
            Arc::new(DiskGauge::new(
                settings.typed.node.data_dir.clone(),
                settings.typed.storage.disk_reserve.as_u64(),
                base.storage.clone(),
            )),
            layers.log.clone(),
            (base.clock.clone(), base.clock_verdict.clone()),
            base.metrics.clone(),
        ));
        spawn_tasks(&settings, &base, &layers, &status, grpc, admin);
        let Base { tasks, shutdown, .. } = base;
        let Layers {
            host,
            catalog,
            log,
            keeper,
            replicator,
            peers,
            ..
        } = layers;
        Ok(Node {
            catalog,
            shutdown,
            fatal,
            tasks,
            host,
            log,
            keeper,
            replicator,
            peers,
            status,
            _data: data,
        })
    }

    /// Returns, with the reason, when the node cannot go on: a task that must not die did, or the others reject this node
    /// for good.
    pub async fn ended(&self) -> String {
        tokio::select! {
            () = self.fatal.cancelled() => "a task that must not end has ended".into(),
            rejected = self.peers.disowned() => {
                let why = format!("{}; {}", rejected.message(), rejected.next_action());
                error!(reason = %rejected.reason(), "{why}");
                self.fatal.cancel();
                why
            }
        }
    }

    /// What the node says of itself.
    pub fn status(&self) -> &Arc<NodeStatus> {
        &self.status
    }

    /// The Raft groups here.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The catalog's replica here.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The tablets' replicas here.
    pub fn tablets(&self) -> &Arc<TabletRegistry> {
        &self.keeper
    }

    /// The replication of this node's tablets.
    pub fn replicator(&self) -> &Replicator {
        &self.replicator
    }

    /// Takes everything down, bounded in time.
    pub async fn stop(self, why: &str) -> Result<()> {
        info!(why, "stopping");
        self.status.set_stopping();
        self.host.shutdown(STOP_LIMIT / 3).await;
        self.shutdown.cancel();
        self.replicator.stop();
        let stopping = async {
            self.keeper.stop_all(STOP_LIMIT / 3).await;
            self.tasks.join_all(STOP_LIMIT / 3).await
        };
        match tokio::time::timeout(STOP_LIMIT, stopping).await {
            Ok(late) if late.is_empty() => info!("stopped"),
            Ok(late) => info!(?late, "stopped; these tasks did not end in time"),
            Err(_) => error!("stopping took too long; what is acknowledged is in the log"),
        }
        self.log.close();
        if self.fatal.is_cancelled() {
            Err(anyhow!("stopped because {why}"))
        } else {
            Ok(())
        }
    }
}

/// What every layer is given.
struct Base {
    clock: SharedClock,
    clock_verdict: Arc<ClockVerdict>,
    rng_source: RngSource,
    storage: Arc<dyn Storage>,
    bounds: Bounds,
    dialer: Dialer,
    metrics: Metrics,
    tasks: Tasks,
    shutdown: CancellationToken,
}

/// The layers, from below to above.
struct Layers {
    identity: NodeIdentity,
    peers: Arc<NodeClients>,
    log: Arc<FileLog>,
    host: Host,
    catalog: Catalog,
    leaders: Leaders,
    keeper: Arc<TabletRegistry>,
    replicator: Replicator,
}

impl Layers {
    async fn build(settings: &Settings, data: &DataDir, base: &Base) -> Result<Layers> {
        let identity = NodeIdentity {
            cluster: settings.cluster.clone(),
            region_name: settings.typed.region.name.clone(),
            region: settings.region,
            node: settings.node,
            address: settings.advertise.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            incarnation: data.incarnation(),
        };
        let peers = NodeClients::new(identity.clone(), settings.seeds.clone(), base.dialer.clone());
        let log = open_log(settings, data, base).await?;
        let host = Host::open(HostOptions {
            node: settings.node,
            log: log.clone() as Arc<dyn LogStore>,
            snapshot_dir: data.join("snapshots"),
            transport: peers.clone(),
            settings: base.bounds.consensus.clone(),
            rng_source: base.rng_source.fork(),
        })
        .await
        .map_err(|e| anyhow!("cannot start consensus: {e}"))?;
        let catalog = start_catalog(settings, data, &host, &base.clock, &base.rng_source, &peers).await?;
        peers.follow(catalog.clone());
        let leaders = Leaders::default();
        let kit = TabletDeps {
            node: settings.node,
            host: host.clone(),
            factory: base.storage.engines(settings, data, &base.clock)?,
            clock: base.clock.clone(),
            clock_verdict: base.clock_verdict.clone(),
            tasks: base.tasks.clone(),
            settings: base.bounds.tablet.clone(),
            metrics: base.metrics.clone(),
        };
        let keeper = TabletRegistry::new(kit, catalog.clone());
        let gate = Arc::new(TabletRouter {
            keeper: keeper.clone(),
            peers: peers.clone(),
            catalog: catalog.clone(),
            leaders: leaders.clone(),
            node: settings.node,
        });
        let replicator = Replicator::start(ReplicatorOptions {
            catalog: catalog.clone(),
            tablets: gate,
            peers: RegionClients::new(identity.clone(), base.dialer.clone()),
            clock: base.clock.clone(),
            rng_source: base.rng_source.fork(),
            tasks: base.tasks.clone(),
            metrics: base.metrics.clone(),
            settings: base.bounds.replication.clone(),
        });
        Ok(Layers {
            identity,
            peers,
            log,
            host,
            catalog,
            leaders,
            keeper,
            replicator,
        })
    }
}

/// Starts what listens and what looks around.
fn spawn_tasks(
    settings: &Settings,
    base: &Base,
    layers: &Layers,
    status: &Arc<NodeStatus>,
    grpc: Listener,
    admin: Option<TcpListener>,
) {
    let context = ServiceContext {
        catalog: layers.catalog.clone(),
        tablets: layers.keeper.clone(),
        replicator: layers.replicator.clone(),
        leaders: layers.leaders.clone(),
        peers: layers.peers.clone(),
        clock: base.clock.clone(),
        clock_verdict: base.clock_verdict.clone(),
        rng_source: base.rng_source.fork(),
        admission: Arc::new(Admission::new(
            settings.typed.limits.write_bytes_in_flight.as_u64() as usize,
            settings.typed.limits.scans,
            status.clone(),
        )),
        unconfirmed: Unconfirmed::default(),
        calls: CallMetrics::new(&base.metrics),
        identity: layers.identity.clone(),
        host: layers.host.clone(),
        node_info: status.clone(),
    };
    let liveness = Arc::new(Liveness {
        node: settings.node,
        catalog: layers.catalog.clone(),
        keeper: layers.keeper.clone(),
        peers: layers.peers.clone(),
        leaders: layers.leaders.clone(),
        clock: base.clock.clone(),
        clock_verdict: base.clock_verdict.clone(),
        steady_since: Default::default(),
        found_right: Default::default(),
    });
    let pages = status.clone();
    let ops = Ops::new(base.metrics.clone(), status.clone(), move || pages.status());
    let (tasks, stop) = (&base.tasks, || base.shutdown.child_token());
    match grpc {
        Listener::Socket(socket) => tasks.spawn("grpc", tidemark_services::serve(socket, context, stop())),
        Listener::Connections(accepted) => {
            tasks.spawn("grpc", tidemark_services::serve_connections(accepted, context, stop()));
        }
    }
    if let Some(admin) = admin {
        tasks.spawn("admin-http", tidemark_ops::serve(admin, ops, stop()));
    }
    tasks.spawn("tablets", layers.keeper.clone().run(stop()));
    tasks.spawn("liveness", liveness.run(stop()));
    let keeper = &layers.keeper;
    tasks.spawn("disk", maintenance::watch_disk(status.clone(), keeper.clone(), stop()));
    tasks.spawn(
        "maintenance",
        maintenance::tend_tablets(status.clone(), keeper.clone(), stop()),
    );
    tasks.spawn("garbage", maintenance::collect_garbage(keeper.clone(), stop()));
    let registering = maintenance::register(
        status.clone(),
        layers.catalog.clone(),
        layers.peers.clone(),
        layers.identity.clone(),
        base.rng_source.fork(),
        stop(),
    );
    tasks.spawn("registration", registering);
}

/// What a new directory is given.
fn identity(settings: &Settings, rng_source: &RngSource) -> Identity {
    Identity {
        format: 1,
        cluster: settings.cluster.clone(),
        region: settings.typed.region.name.clone(),
        region_id: settings.region.0,
        node: settings.node.0,
        incarnation: format!("{:016x}{:016x}", rng_source.next_u64(), rng_source.next_u64()),
        log_begun: false,
    }
}

/// One line for each start, with the effective settings.
fn log_start(settings: &Settings) {
    let effective = serde_json::to_string(&settings.typed).unwrap_or_default();
    info!(
        version = env!("CARGO_PKG_VERSION"),
        region = %settings.typed.region.name,
        node = settings.node.0,
        grpc = %settings.grpc,
        admin = %settings.admin,
        settings = %effective,
        "starting"
    );
}

/// Opens the log and begins it, before any group runs: the catalog's votes as soon as it does, and nobody may hear of a vote whose loss
/// the next start would not notice.
async fn open_log(settings: &Settings, data: &DataDir, base: &Base) -> Result<Arc<FileLog>> {
    let log = FileLog::open(&data.join("log"), base.storage.log_options(settings))
        .map_err(|e| anyhow!("cannot open the Raft log: {e}"))?;
    maintenance::begin_log(data, &log).await?;
    Ok(log)
}

async fn start_catalog(
    settings: &Settings,
    data: &DataDir,
    host: &Host,
    clock: &SharedClock,
    rng_source: &RngSource,
    peers: &Arc<NodeClients>,
) -> Result<Catalog> {
    let voters: BTreeSet<NodeId> = settings.seeds.keys().copied().collect();
    Catalog::start(CatalogOptions {
        host: host.clone(),
        dir: data.join("catalog"),
        cluster: settings.cluster.clone(),
        region_name: settings.typed.region.name.clone(),
        region: settings.region,
        node: settings.node,
        clock: clock.clone(),
        rng_source: rng_source.fork(),
        forward: peers.clone(),
        voters,
    })
    .await
    .map_err(|e| anyhow!("cannot start the catalog: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings;

    /// A node that voted and then lost its log would otherwise be taken for a new one, and vote again.
    #[tokio::test]
    async fn no_group_runs_before_it_is_noted_that_the_log_has_begun() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings::alone_in(root.path());
        let dir = settings.typed.node.data_dir.clone();
        let env = Env::system(&settings);
        let new = identity(&settings, &env.rng_source);
        drop(DataDir::open(&dir, &new, &*env.storage.log_disk()).unwrap());
        // Nothing more can be noted there.
        std::fs::create_dir(dir.join("identity.json.tmp")).unwrap();
        let started = Node::start_in(settings, env).await;
        assert!(started.is_err());
        let groups = dir.join("snapshots");
        assert!(dir.join("log").exists() && !groups.exists(), "it ends before that");
    }
}
