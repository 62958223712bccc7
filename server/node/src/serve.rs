//! The node's lifecycle: startup, signal handling and graceful shutdown.
//!
//! ```text
//! start: lock the data directory -> join -> Raft log -> Raft host -> catalog -> tablets -> replication -> gRPC + HTTP
//! stop:  report not ready -> transfer leaders -> drain requests -> flush and close tablets -> close the log
//! ```

use crate::config::args::Options;
use crate::env::Env;
use crate::health::disk::DiskGauge;
use crate::health::metrics::NodeMetrics;
use crate::health::probe::Probe;
use crate::health::status::NodeStatus;
use crate::identity::{DataDir, Excluded};
use crate::join;
use crate::layers::Layers;
use crate::listeners::{Listeners, Sockets};
use crate::logging;
use crate::open_files;
use crate::saved_generation;
use crate::saved_time;
use crate::settings::Settings;
use crate::shared_deps::SharedDeps;
use crate::wiring::spawn_tasks;
use anyhow::{Context, Result, anyhow};
use sd_notify::NotifyState;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;
use tidemark_base::Reason;
use tidemark_catalog::Catalog;
use tidemark_consensus::{FileLog, Host};
use tidemark_control::TabletRegistry;
use tidemark_proto::Dialer;
use tidemark_replication::Replicator;
use tidemark_runtime::{CancellationToken, ClockAnchor, ClockVerdict, Metrics, SharedClock, Tasks, TimeKind};
use tidemark_services::NodeClients;
use tidemark_tls::ExpectedServer;
use tracing::{error, info, warn};

/// The time limit of a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// When a process that has not ended after a stop request, or after its watchdog's verdict, is ended by force.
const FORCED_EXIT: Duration = Duration::from_secs(25);
const FORCED_EXIT_UNFIT: Duration = Duration::from_secs(3);
/// How long the disk probe and the async threads may both hang. Such a node cannot learn whether the other nodes have
/// the same problem, so it waits far longer than its watchdog would.
const FROZEN_SECONDS_MAX: u32 = 300;

/// Runs the server until it receives a signal or fails. `exit_now` ends the process without waiting for any thread.
pub fn run(options: &Options, exit_now: fn() -> !) -> Result<()> {
    // Set before anything is created, so that files are 0600 and directories 0700.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let settings = options.settings()?;
    join::check_may_start(&settings, options.init)?;
    logging::start(&settings)?;
    open_files::raise_limit(settings.purpose);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(crate::env::cores().max(2))
        // Without optimization, the nested futures of a request need more than the default 2 MiB.
        .thread_stack_size(8 << 20)
        .build()
        .context("cannot start the async runtime")?;
    tidemark_runtime::urgent::start().context("cannot start the thread for heartbeats")?;
    let until_stdin_closes = options.until_stdin_closes;
    // Dropping the senders tells the two threads that the node has stopped by itself.
    let ((_watching, watched), (_stopping, stopped)) = (sync_channel::<()>(0), sync_channel::<()>(0));
    let outcome = runtime.block_on(async {
        let node = Node::start(settings).await?;
        exit_if_frozen(node.probe.clone(), watched, exit_now);
        let why = wait_for_shutdown(until_stdin_closes, &node).await;
        // Closing the log and the engines waits for the disk.
        let is_unfit = tidemark_ops::Readiness::fatal_error(&*node.status).is_some();
        std::thread::spawn(move || {
            let limit = if is_unfit { FORCED_EXIT_UNFIT } else { FORCED_EXIT };
            if stopped.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                exit_now();
            }
        });
        notify(NotifyState::Stopping);
        let rejection = node.peers.rejection();
        match (node.stop(&why).await, rejection.map(|error| error.reason())) {
            (Err(error), Some(Reason::NodeRemoved | Reason::NodeIdInUse | Reason::NodeRolledBack)) => {
                Err(Excluded(error).into())
            }
            (outcome, _) => outcome,
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(2));
    outcome
}

fn exit_if_frozen(probe: Arc<Probe>, stopped: Receiver<()>, exit_now: fn() -> !) {
    std::thread::spawn(move || {
        let (mut before, mut seconds) = (None, 0);
        while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            let now = probe.progress();
            seconds = if now.is_some() && now == before { seconds + 1 } else { 0 };
            before = now;
            if seconds >= FROZEN_SECONDS_MAX {
                exit_now();
            }
        }
    });
}

/// Reports to systemd, if it has started this process. *Ready* means that the node listens. Waiting for a quorum too
/// would block the start of the first seed until the others run.
fn notify(state: NotifyState) {
    if let Err(error) = sd_notify::notify(&[state]) {
        warn!(%error, "cannot notify systemd");
    }
}

/// Waits for SIGTERM, SIGINT, the end of standard input (if requested) or a fatal error, and returns the reason.
async fn wait_for_shutdown(until_stdin_closes: bool, node: &Node) -> String {
    use tokio::io::AsyncReadExt;
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        return "cannot install signal handlers".into();
    };
    // Only now, so that a stop request that follows at once is handled.
    notify(NotifyState::Ready);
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
    registry: Arc<TabletRegistry>,
    replicator: Replicator,
    peers: Arc<NodeClients>,
    status: Arc<NodeStatus>,
    probe: Arc<Probe>,
    metrics: Metrics,
    _collector: Arc<NodeMetrics>,
    data: Arc<DataDir>,
}

impl Node {
    /// Starts a node in the operating system's environment. Returns once it listens; it becomes ready after the catalog
    /// has elected a leader.
    pub async fn start(settings: Settings) -> Result<Node> {
        let env = Env::system(&settings);
        Node::start_in(settings, env).await
    }

    /// Starts a node like [`Node::start`], in the given environment. A new node that is not a seed first joins its
    /// region, which it tries for up to five minutes.
    pub async fn start_in(mut settings: Settings, env: Env) -> Result<Node> {
        let Env {
            clock,
            rng_source,
            network,
            storage,
            layer_settings,
        } = env;
        let log_disk = storage.log_disk();
        let data = DataDir::open(
            &settings.raw.node.data_dir,
            &join::new_identity(&settings, &rng_source),
            &*log_disk,
        )?;
        let data = Arc::new(data);
        let clock_verdict = check_clock(clock.clone(), &data);
        let fatal = CancellationToken::new();
        let fatal_hook = fatal.clone();
        let shared = SharedDeps {
            clock: clock_verdict.clock(TimeKind::Current),
            clock_verdict,
            rng_source,
            probe: if storage.is_probed() {
                Probe::start(&settings.raw.node.data_dir)?
            } else {
                Arc::default()
            },
            storage,
            layer_settings,
            dialer: secured(network.dialer(), &settings),
            witnesses: network.witnesses(),
            system_clock: clock,
            tls: settings.tls.clone(),
            metrics: Metrics::new(),
            tasks: Tasks::with_fatal_hook(Arc::new(move |_name, _message| fatal_hook.cancel())),
            shutdown: CancellationToken::new(),
        };
        let listeners = Listeners::new(&settings, &shared)?;
        // Bind first, so that an address in use is reported before any layer starts.
        let sockets = Sockets::bind(&mut settings, &*network).await?;
        join::establish(&mut settings, &data, &shared.dialer).await?;
        log_start(&settings);
        let layers = Layers::build(&settings, &data, &shared).await?;
        saved_generation::raise_at_start(&data, &layers.peers).await;
        let (dir, reserve) = (
            settings.raw.node.data_dir.clone(),
            settings.raw.storage.disk_reserve.as_u64(),
        );
        let disk = Arc::new(DiskGauge::new(dir, reserve, shared.storage.clone()));
        let status = Arc::new(NodeStatus::new(
            settings.clone(),
            &layers,
            disk,
            shared.clock.clone(),
            shared.clock_verdict.clone(),
        ));
        let collector = NodeMetrics::register(&shared.metrics, status.clone(), &layers);
        spawn_tasks(&settings, &shared, &layers, &status, sockets, listeners);
        Ok(Node {
            catalog: layers.catalog,
            shutdown: shared.shutdown,
            fatal,
            tasks: shared.tasks,
            host: layers.host,
            log: layers.log,
            registry: layers.registry,
            replicator: layers.replicator,
            peers: layers.peers,
            status,
            probe: shared.probe,
            metrics: shared.metrics,
            _collector: collector,
            data,
        })
    }

    /// Returns the reason when the node cannot continue: a task panicked, its disk has failed, or the cluster rejected
    /// this node permanently.
    pub async fn ended(&self) -> String {
        tokio::select! {
            () = self.fatal.cancelled() => "an essential task failed".into(),
            why = self.status.given_up() => {
                error!("this node exits, so that it is restarted or replaced: {why}");
                self.fatal.cancel();
                why
            }
            refusal = self.peers.version_gate().refusal() => {
                error!("{refusal}");
                self.fatal.cancel();
                refusal.to_string()
            }
            rejected = self.peers.fatal_rejection() => {
                self.remember_removal();
                let why = format!("{}; {}", rejected.message(), rejected.next_action());
                match rejected.reason() {
                    Reason::NodeRemoved => warn!(reason = %rejected.reason(), "{why}"),
                    reason => error!(%reason, "{why}"),
                }
                self.fatal.cancel();
                why
            }
        }
    }

    /// INV-95: marks the data directory if this node has learned of its removal.
    fn remember_removal(&self) {
        let rejection = self.peers.rejection();
        if rejection.is_some_and(|error| error.reason() == Reason::NodeRemoved)
            && let Err(error) = self.data.mark_removed()
        {
            error!(%error, "cannot record the removal of this node; empty its data directory before it starts again");
        }
    }

    /// The node's ID, which may have been assigned when it joined.
    pub fn id(&self) -> tidemark_base::NodeId {
        self.status.settings().node
    }

    /// The node's health and status.
    pub fn status(&self) -> &Arc<NodeStatus> {
        &self.status
    }

    /// The node's Raft groups.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The node's catalog replica.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The node's tablet replicas.
    pub fn tablets(&self) -> &Arc<TabletRegistry> {
        &self.registry
    }

    /// Cross-region replication of this node's tablets.
    pub fn replicator(&self) -> &Replicator {
        &self.replicator
    }

    /// The node's metrics registry.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Shuts the node down gracefully, in bounded time.
    pub async fn stop(self, why: &str) -> Result<()> {
        info!(why, "stopping");
        self.status.set_stopping();
        self.registry.set_stopping();
        self.host.shutdown(SHUTDOWN_TIMEOUT / 3).await;
        self.shutdown.cancel();
        self.replicator.stop();
        let stopping = async {
            self.registry.stop_all(SHUTDOWN_TIMEOUT / 3).await;
            self.tasks.join_all(SHUTDOWN_TIMEOUT / 3).await
        };
        match tokio::time::timeout(SHUTDOWN_TIMEOUT, stopping).await {
            Ok(late) if late.is_empty() => info!("stopped"),
            Ok(late) => info!(?late, "stopped; these tasks did not end in time"),
            Err(_) => error!("shutdown timed out; acknowledged writes are safe in the Raft log"),
        }
        self.log.close();
        // The node may have learned of it while it was stopping for another reason.
        self.remember_removal();
        if self.fatal.is_cancelled() {
            Err(anyhow!("stopped because {why}"))
        } else {
            Ok(())
        }
    }
}

/// Makes a secure node's connections use TLS and reach only nodes of its own region. Links to peers name theirs.
fn secured(dialer: Dialer, settings: &Settings) -> Dialer {
    let own_region = ExpectedServer::region(&settings.raw.region.name);
    match &settings.tls {
        Some(tls) => dialer.with_tls(tls.clone()).expecting(own_region),
        None => dialer,
    }
}

/// Wraps the wall clock, continuing from the time that the previous run saved.
fn check_clock(wall: SharedClock, data: &DataDir) -> Arc<ClockVerdict> {
    let path = data.join(saved_time::FILE);
    if let Some(saved) = saved_time::load(&path) {
        return saved.resume(wall);
    }
    let verdict = ClockVerdict::new(wall);
    verdict.set_first_reading(ClockAnchor::now(verdict.wall()));
    saved_time::initialize(&path, verdict.now_micros(TimeKind::Current));
    verdict
}

/// Logs one line with the effective settings.
fn log_start(settings: &Settings) {
    let effective = serde_json::to_string(&settings.raw).unwrap_or_default();
    info!(
        version = tidemark_runtime::release::name(),
        region = %settings.raw.region.name,
        node = settings.node.0,
        grpc = %settings.grpc,
        admin = %settings.admin,
        memory_mib = settings.memory.total >> 20,
        settings = %effective,
        "starting"
    );
    for warning in crate::config::tls::warnings(settings) {
        warn!("{warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::validate;

    /// INV-95.
    #[tokio::test]
    async fn a_node_that_has_learned_of_its_removal_never_starts_again() {
        use tidemark_base::{Error, ErrorKind};
        let root = tempfile::tempdir().unwrap();
        let node = Node::start(validate::single_node(root.path())).await.unwrap();
        for reason in [Reason::NodeRemoved, Reason::CatalogMismatch] {
            node.peers
                .note_rejection(&Error::new(ErrorKind::FailedPrecondition, reason, "rejected"));
        }
        let why = node.ended().await;
        node.stop(&why).await.unwrap_err();
        let error = Node::start(validate::single_node(root.path()))
            .await
            .map(drop)
            .unwrap_err();
        assert!(
            error.is::<Excluded>() && error.to_string().contains("NODE_REMOVED"),
            "{error}"
        );
    }

    /// INV-122. Otherwise the node could acknowledge writes while it still looks like a copy from before its start.
    #[tokio::test]
    async fn the_generation_rises_before_the_node_serves() {
        let root = tempfile::tempdir().unwrap();
        let node = Node::start(validate::single_node(root.path())).await.unwrap();
        let saved = saved_generation::load(&node.data, 0).unwrap();
        assert_eq!((node.peers.generations().current().0, saved.current().0), (1, 1));
        node.stop("the test has ended").await.unwrap();
    }

    /// If a group ran earlier, a node that voted and then lost its log would look new and vote again.
    #[tokio::test]
    async fn no_group_runs_before_log_begun_is_durable() {
        let root = tempfile::tempdir().unwrap();
        let settings = validate::single_node(root.path());
        let dir = settings.raw.node.data_dir.clone();
        let env = Env::system(&settings);
        let new = join::new_identity(&settings, &env.rng_source);
        drop(DataDir::open(&dir, &new, &*env.storage.log_disk()).unwrap());
        // Makes every further write of the identity file fail.
        std::fs::create_dir(dir.join("identity.json.tmp")).unwrap();
        let started = Node::start_in(settings, env).await;
        assert!(started.is_err());
        let groups = dir.join("snapshots");
        assert!(
            dir.join("log").exists() && !groups.exists(),
            "startup fails before any group runs"
        );
    }
}
