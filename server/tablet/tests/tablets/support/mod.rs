//! An in-process test cluster: real consensus over an in-memory network, in-memory engines and a manual clock.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{
    BatchBuilder, FamilyId, FamilySettings, NodeId, PackedBatch, ReadSpec, RegionId, RowRange, TableId, TableSchema,
    TabletId,
};
use tidemark_consensus::testing::MemoryNetwork;
use tidemark_consensus::{ConsensusSettings, Host, HostOptions, MemoryLog};
use tidemark_engine::MemoryEngine;
use tidemark_runtime::{ClockVerdict, ManualClock, Metrics, RngSource, Tasks};
use tidemark_tablet::{MemoryFactory, Tablet, TabletDescriptor, TabletOptions, TabletSettings, WriteOutcome};
use tokio::time::Instant;

pub const TABLET: TabletId = TabletId(7);
pub const EAST: RegionId = RegionId(1);
pub const WEST: RegionId = RegionId(2);
pub const NOW: i64 = 1_700_000_000_000_000;
/// How long a condition may take to come true on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn family() -> FamilyId {
    FamilyId::derive("f", 0)
}

pub fn schema(revision: u64, region: RegionId, peers: &[RegionId]) -> TableSchema {
    let mut schema = TableSchema::new(region);
    schema.revision = revision;
    schema.peers = peers.to_vec();
    schema.families.push(FamilySettings::new("f", 0));
    schema
}

pub fn put(row: &str, timestamp: i64, value: &str) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row.as_bytes()).unwrap();
    builder.put(family(), b"q", timestamp, value.as_bytes()).unwrap();
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

/// Consensus settings with an election timeout between `silence_ms` and a third more.
pub fn elections_after(silence_ms: u64) -> ConsensusSettings {
    ConsensusSettings {
        housekeeping_ms: 50,
        election_timeout_min_ms: silence_ms,
        election_timeout_max_ms: silence_ms * 4 / 3,
        snapshot_lag_entries: 5,
        retention_bytes_max: 0,
        snapshot_lag_bytes: 1,
        ..ConsensusSettings::default()
    }
}

pub struct Node {
    pub id: NodeId,
    pub host: Host,
    pub tablet: Tablet,
}

pub struct Cluster {
    pub network: Arc<MemoryNetwork>,
    pub clock: ManualClock,
    /// Whether the nodes trust the clock.
    pub clock_verdict: Arc<ClockVerdict>,
    pub settings: TabletSettings,
    pub consensus: ConsensusSettings,
    pub schema: TableSchema,
    pub nodes: BTreeMap<NodeId, Node>,
    logs: BTreeMap<NodeId, Arc<MemoryLog>>,
    pub factories: BTreeMap<NodeId, MemoryFactory>,
    dir: tempfile::TempDir,
    rng_source: RngSource,
    size: u64,
}

impl Cluster {
    /// Starts a cluster whose election timeout is too long for a busy machine to trigger, for tests that keep one
    /// leader.
    pub async fn start_stable(size: u64, schema: TableSchema) -> Cluster {
        Cluster::start_with(size, schema, TabletSettings::default(), elections_after(60_000)).await
    }

    /// Starts a cluster that elects a new leader within a few seconds.
    pub async fn start(size: u64, schema: TableSchema, settings: TabletSettings) -> Cluster {
        Cluster::start_with(size, schema, settings, elections_after(1_500)).await
    }

    pub async fn start_with(
        size: u64,
        schema: TableSchema,
        settings: TabletSettings,
        consensus: ConsensusSettings,
    ) -> Cluster {
        let clock = ManualClock::new(NOW);
        let mut cluster = Cluster {
            network: MemoryNetwork::new(),
            clock_verdict: ClockVerdict::new(clock.shared()),
            clock,
            settings,
            consensus,
            schema,
            nodes: BTreeMap::new(),
            logs: BTreeMap::new(),
            factories: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
            rng_source: RngSource::from_seed(1),
            size,
        };
        for id in 1..=size {
            cluster.start_node(NodeId(id)).await;
        }
        let voters: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
        // Initialise only one node: three concurrent campaigns can split the vote repeatedly.
        let first = &cluster.nodes[&NodeId(1)].tablet;
        first.group().initialize(voters.clone()).await.unwrap();
        cluster
    }

    pub async fn start_node(&mut self, id: NodeId) {
        self.try_start_node(id).await.unwrap();
    }

    pub async fn try_start_node(&mut self, id: NodeId) -> tidemark_base::Result<()> {
        let log = self.logs.entry(id).or_insert_with(MemoryLog::new).clone();
        let host = Host::open(HostOptions {
            node: id,
            log,
            snapshot_dir: self.dir.path().join(format!("snapshots-{}", id.0)),
            transport: self.network.transport(id),
            settings: self.consensus.clone(),
            rng_source: self.rng_source.fork(),
            metrics: tidemark_runtime::Metrics::new(),
            clock: tidemark_runtime::TokioClock::shared(),
        })
        .await
        .unwrap();
        self.network.attach(id, host.clone());
        self.factories.entry(id).or_default();
        let tablet = self.start_tablet(&host, TABLET, RowRange::all()).await?;
        self.nodes.insert(id, Node { id, host, tablet });
        Ok(())
    }

    pub async fn start_tablet(&self, host: &Host, tablet: TabletId, range: RowRange) -> tidemark_base::Result<Tablet> {
        Tablet::start(TabletOptions {
            decoding_memory: tidemark_runtime::ByteBudget::new(32 << 20),
            evaluation_memory: tidemark_runtime::ByteBudget::new(64 << 20),
            descriptor: TabletDescriptor {
                tablet,
                table: TableId(1),
                table_name: "telemetry".to_owned(),
                range,
            },
            host: host.clone(),
            factory: Arc::new(self.factories[&host.node()].clone()),
            clock: self.clock.shared(),
            clock_verdict: self.clock_verdict.clone(),
            tasks: Tasks::new(),
            settings: self.settings.clone(),
            initial_schema: Some(Arc::new(self.schema.clone())),
            metrics: Metrics::new(),
        })
        .await
    }

    /// The engine of a node's replica, for fault injection.
    pub fn engine(&self, id: NodeId) -> MemoryEngine {
        self.factories[&id].engine(TABLET).unwrap()
    }

    /// Crashes a node: its unflushed engine data is lost.
    pub async fn kill(&mut self, id: NodeId) {
        self.network.detach(id);
        let node = self.nodes.remove(&id).unwrap();
        node.tablet.stop().await;
        node.host.shutdown(Duration::ZERO).await;
    }

    /// The tablet on the node that leads and has its schema.
    pub async fn leader(&self) -> Tablet {
        let mut found = None;
        until("a leader with a schema", || {
            let ready = |t: &Tablet| t.group().status().leader_ready && t.schema().is_some();
            found = self.nodes.values().map(|n| &n.tablet).find(|t| ready(t)).cloned();
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    pub fn follower(&self) -> NodeId {
        let follows = |n: &&Node| !n.tablet.is_leader();
        self.nodes.values().find(follows).unwrap().id
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Waits until every replica has the same row entries and replication state.
    pub async fn wait_all_equal(&self) {
        let content = |tablet: &Tablet| {
            let mut row_entries = tablet.engine().unwrap().entries().unwrap();
            row_entries.sort();
            let mut state = (*tablet.replication_state()).clone();
            state.feed_bytes = 0;
            (row_entries, state)
        };
        until("all replicas are equal", || {
            let mut contents = self.nodes.values().map(|n| content(&n.tablet));
            let first = contents.next().unwrap();
            contents.all(|other| other == first)
        })
        .await;
    }

    pub async fn stop(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.kill(id).await;
        }
    }
}

/// Waits for a condition, with a deadline.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "never came true: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Retries a write on the current leader until it is acknowledged.
pub async fn write_with_retry(cluster: &Cluster, batch: PackedBatch) -> WriteOutcome {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match cluster.leader().await.write(batch.clone(), 0).await {
            Ok(outcome) => return outcome,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn values(tablet: &Tablet) -> BTreeMap<Bytes, String> {
    let spec = ReadSpec::default();
    let engine = tablet.engine().unwrap();
    let mut cursor = engine.read(&spec, NOW).unwrap();
    let mut out = BTreeMap::new();
    while cursor.advance().unwrap() {
        let cell = cursor.cell();
        let row = Bytes::copy_from_slice(cell.row);
        out.entry(row)
            .or_insert_with(|| String::from_utf8(cell.value.to_vec()).unwrap());
    }
    out
}
