//! Constructs the node's layers from the bottom up and connects them.

use crate::identity::DataDir;
use crate::settings::Settings;
use crate::shared_deps::SharedDeps;
use crate::tablets::router::TabletRouter;
use anyhow::{Context, Result, anyhow};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::AccessControl;
use tidemark_base::{GroupId, Reason};
use tidemark_catalog::{Catalog, CatalogOptions, LeaderCache};
use tidemark_consensus::{FileLog, FileLogOptions, Host, HostOptions, LogError, LogStore};
use tidemark_control::{Eraser, Scrubber, TabletDeps, TabletRegistry};
use tidemark_replication::{Replicator, ReplicatorOptions};
use tidemark_runtime::recent::RecentDurations;
use tidemark_runtime::{BUCKETS_SECONDS, ByteBudget, RngSource, SharedClock, TimeKind};
use tidemark_services::{NodeClients, NodeIdentity, RegionClients};
use tidemark_tablet::EngineFactory;
use tokio::sync::oneshot;

/// A group id that the catalog never allocates, so a log record for it has no effect.
const UNUSED_GROUP: GroupId = GroupId(0);

/// Timeout for making the log's first segment durable. A slower disk is unusable anyway.
const CREATE_LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The node's layers, from the lowest to the highest.
pub(crate) struct Layers {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<NodeClients>,
    pub(crate) log: Arc<FileLog>,
    /// The recent syncs of the log.
    pub(crate) syncs: RecentDurations,
    pub(crate) engines: Arc<dyn EngineFactory>,
    pub(crate) host: Host,
    pub(crate) catalog: Catalog,
    pub(crate) leaders: LeaderCache,
    pub(crate) registry: Arc<TabletRegistry>,
    pub(crate) router: Arc<TabletRouter>,
    pub(crate) replicator: Replicator,
    pub(crate) access: AccessControl,
}

impl Layers {
    /// Opens the Raft log and starts each layer on top of it.
    pub(crate) async fn build(settings: &Settings, data: &Arc<DataDir>, shared: &SharedDeps) -> Result<Layers> {
        let identity = NodeIdentity {
            cluster: settings.cluster.clone(),
            region_name: settings.raw.region.name.clone(),
            region: settings.region,
            node: settings.node,
            address: settings.advertise.clone(),
            version: tidemark_runtime::release::name().to_owned(),
            incarnation: data.identity().incarnation,
        };
        let gate = Arc::new(data.version_gate());
        let generations = crate::saved_generation::load(data, shared.system_clock.now_micros() as u64)?;
        let (seeds, dialer) = (settings.seeds.clone(), shared.dialer.clone());
        let peers = NodeClients::new(identity.clone(), seeds, dialer, gate, generations, shared.clock.clone());
        let (log, syncs) = open_log(settings, data, shared).await?;
        let host = Host::open(HostOptions {
            node: settings.node,
            log: log.clone() as Arc<dyn LogStore>,
            snapshot_dir: data.join("snapshots"),
            transport: peers.clone(),
            settings: shared.layer_settings.consensus.clone(),
            rng_source: shared.rng_source.fork(),
            metrics: shared.metrics.clone(),
            // INV-130: the jump after a suspend must count, also before it has been accepted.
            clock: shared.system_clock.clone(),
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
            decoding_memory: ByteBudget::new(settings.memory.background_decoding as usize),
            evaluation_memory: ByteBudget::new(settings.memory.apply as usize),
            metrics: shared.metrics.clone(),
        };
        let registry = TabletRegistry::new(deps, catalog.clone());
        let router = Arc::new(TabletRouter {
            scrubber: Scrubber::new(registry.clone(), peers.clone(), shared.layer_settings.scrub.clone()),
            eraser: Eraser::new(registry.clone()),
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
            system_clock: shared.system_clock.clone(),
            witnesses: shared.witnesses.clone(),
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
            syncs,
        })
    }
}

/// Opens the Raft log and creates it on disk before any group runs. The catalog's group votes as soon as it starts, and
/// no vote may be sent unless the next start would notice its loss.
async fn open_log(settings: &Settings, data: &DataDir, shared: &SharedDeps) -> Result<(Arc<FileLog>, RecentDurations)> {
    let help = "Duration of the Raft log's syncs to disk, which every write waits for";
    let syncs = shared
        .metrics
        .histogram("tidemark_raft_log_sync_seconds", help, &[], BUCKETS_SECONDS);
    let recent = RecentDurations::default();
    let options = FileLogOptions {
        sync_timer: Some((syncs.unlabelled(), recent.clone(), shared.clock.clone())),
        ..shared.storage.log_options(settings)
    };
    let log = FileLog::open(&data.join("log"), options).map_err(|e| match e {
        LogError::Newer(_) => tidemark_base::version::newer_data(e.to_string()).into(),
        LogError::Corrupt { .. } => anyhow!("cannot open the Raft log: {e}. {}", data.rejoin_advice()),
        _ => anyhow!("cannot open the Raft log: {e}"),
    })?;
    create_log(data, &log).await?;
    Ok((log, recent))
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
    debug_assert!(log.segments() > 0, "the log exists on disk");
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
        version_gate: peers.version_gate().clone(),
    })
    .await
    .map_err(|e| match e.reason() {
        Reason::DataCorrupt => anyhow!("cannot start the catalog: {}. {}", e.message(), data.rejoin_advice()),
        _ => anyhow!("cannot start the catalog: {e}"),
    })
}
