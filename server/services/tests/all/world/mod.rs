//! Test harness: the nodes of one region in one process, with real sockets, Raft and tablets, and in-memory storage.

#![allow(dead_code)] // Not every test uses every item.

pub mod request;
pub mod secure;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;
use secure::Security;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_access::AccessControl;
use tidemark_admin::add_services;
use tidemark_base::{Error, NodeId, Reason, RegionId, Result, TableSchema, TabletId};
use tidemark_catalog::{Catalog, CatalogOptions, Command, LeaderCache, Origin, TabletChange, TabletRecord};
use tidemark_consensus::{ConsensusSettings, Host, HostOptions, MemoryLog, Role};
use tidemark_control::schema_delivery;
use tidemark_proto::Dialer;
use tidemark_proto::v1::cluster_client::ClusterClient;
use tidemark_proto::v1::data_client::DataClient;
use tidemark_proto::v1::replication_client::ReplicationClient;
use tidemark_proto::v1::review_client::ReviewClient;
use tidemark_proto::v1::tables_client::TablesClient;
use tidemark_replication::{NodeReport, ReplicationSettings, Replicator, ReplicatorOptions, TabletAccess};
use tidemark_replication::{TabletCall, TabletReply, tablet_call};
use tidemark_runtime::{CancellationToken, ClockVerdict, Metrics, RngSource, SharedClock, SystemClock, Tasks};
use tidemark_services::data::inline_reads::InlineReads;
use tidemark_services::rpc::admission::Limits;
use tidemark_services::{
    Admission, CallMetrics, DiskGuard, LeadingGroup, NodeClients, NodeIdentity, NodeInfo, Pong, ReadIndexWaiters,
    RegionClients, ServiceContext, TabletDirectory, serve,
};
use tidemark_tablet::{MemoryFactory, Split, Tablet, TabletDescriptor, TabletOptions, TabletSettings};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::transport::Channel;

/// A generous deadline that turns a hang into a failure.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Each node's limit of concurrent scans. The tests of splits send dozens to one leader.
pub const SCANS_MAX: usize = 64;
const CLUSTER: &str = "test";

fn plaintext(metrics: &Metrics) -> tidemark_listener::Listener {
    tidemark_listener::Listener::new("grpc", Default::default(), None, metrics)
}

/// The nodes of one region.
pub struct World {
    pub region: RegionId,
    pub nodes: Vec<Node>,
}

/// One in-process node.
pub struct Node {
    pub id: NodeId,
    pub address: String,
    pub context: ServiceContext,
    pub metrics: Metrics,
    pub info: Arc<FakeNodeInfo>,
    tablets: Arc<Tablets>,
    shutdown: CancellationToken,
    /// Has an admin certificate, if the node is secure.
    admin: Option<Dialer>,
    dir: tempfile::TempDir,
}

/// A loopback address for one region, so that no other test takes the port of a killed node. Only Linux has more than
/// one loopback address by default.
fn own_loopback() -> Ipv4Addr {
    if cfg!(target_os = "linux") {
        let [a, b, c, ..] = RandomState::new()
            .hash_one(())
            .to_le_bytes()
            .map(|byte| byte.clamp(2, 250));
        Ipv4Addr::new(127, a, b, c)
    } else {
        Ipv4Addr::LOCALHOST
    }
}

impl World {
    /// Starts region 1 with `count` registered nodes.
    pub async fn start(count: u64) -> World {
        World::start_region("east", RegionId(1), count).await
    }

    /// Starts a region with the given name and ID.
    pub async fn start_region(name: &str, region: RegionId, count: u64) -> World {
        World::start_with(None, name, region, count).await
    }

    /// Like [`World::start_region`], with TLS and access control.
    pub async fn start_secure(security: &Security, name: &str, region: RegionId, count: u64) -> World {
        World::start_with(Some(security), name, region, count).await
    }

    async fn start_with(security: Option<&Security>, name: &str, region: RegionId, count: u64) -> World {
        let mut listeners = Vec::new();
        let mut seeds = BTreeMap::new();
        let host = own_loopback();
        for id in 1..=count {
            let listener = TcpListener::bind((host, 0)).await.unwrap();
            seeds.insert(NodeId(id), listener.local_addr().unwrap().to_string());
            listeners.push((NodeId(id), listener));
        }
        let mut nodes = Vec::new();
        for (id, listener) in listeners {
            nodes.push(Node::start(id, name, region, &seeds, listener, security).await);
        }
        let world = World { region, nodes };
        for node in &world.nodes {
            node.register().await;
        }
        world
    }

    /// Waits for a tablet's leader and returns it.
    pub async fn leader(&self, tablet: TabletId) -> &Node {
        let mut found = None;
        eventually("the tablet has a leader", || {
            found = self.nodes.iter().position(|node| {
                node.tablets
                    .get(tablet)
                    .is_some_and(|tablet| tablet.group().status().leader_ready)
            });
            found.is_some()
        })
        .await;
        &self.nodes[found.unwrap()]
    }

    /// Retires a tablet, and waits until its children have leaders. They serve after [`World::finish_split`].
    pub async fn retire(&self, tablet: TabletId, at: &str) -> [TabletId; 2] {
        let (leader, at) = (self.leader(tablet).await, Bytes::copy_from_slice(at.as_bytes()));
        let begin = TabletChange::Split {
            at: at.clone(),
            tablets_max: None,
        };
        leader.change_tablet(tablet, begin).await;
        let children = leader.context.catalog.view().tablets[&tablet].children();
        let [left, right] = children.unwrap().map(|child| child.id);
        let split = Split { at, left, right };
        while let Err(error) = self
            .leader(tablet)
            .await
            .tablets
            .get(tablet)
            .unwrap()
            .retire(&split)
            .await
        {
            assert!(error.kind().is_retryable(), "{error}");
        }
        self.leader(left).await;
        self.leader(right).await;
        [left, right]
    }

    /// Publishes the children of a retired tablet.
    pub async fn finish_split(&self, tablet: TabletId) {
        self.nodes[0].change_tablet(tablet, TabletChange::Finish).await;
    }

    /// Returns a node that has a replica of the tablet but does not lead it.
    pub async fn other(&self, tablet: TabletId) -> &Node {
        let leader = self.leader(tablet).await.id;
        let other = self.nodes.iter().find(|node| node.id != leader).unwrap();
        eventually("the node has started its replica", || {
            other.tablets.get(tablet).is_some()
        })
        .await;
        other
    }
}

/// Waits for a condition, with a deadline.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

fn limits() -> Limits {
    Limits {
        scans: SCANS_MAX,
        ..Limits::default()
    }
}

impl Node {
    async fn start(
        id: NodeId,
        region_name: &str,
        region: RegionId,
        seeds: &BTreeMap<NodeId, String>,
        listener: TcpListener,
        security: Option<&Security>,
    ) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let (clock, rng_source) = (SystemClock::shared(), RngSource::from_os());
        let (metrics, tasks) = (Metrics::new(), Tasks::new());
        let shutdown = CancellationToken::new();
        let identity = identity(id, region_name, region, &seeds[&id], &rng_source);
        let tls = security.map(|security| security.tls(Some(&format!("{CLUSTER}/node/{region_name}"))));
        let acceptor = tls
            .as_ref()
            .map(|tls| tls.acceptor(tidemark_tls::Protocol::Http2).unwrap());
        let dialer = tls.map_or_else(Dialer::system, |tls| Dialer::system().with_tls(tls));
        let nodes = node_clients(&identity, seeds, &dialer, &clock);
        let host = open_host(id, dir.path(), nodes.clone()).await;
        let catalog = start_catalog(&identity, seeds, &host, &nodes, &clock, dir.path()).await;
        nodes.follow(catalog.clone());
        let tablets = Arc::new(Tablets {
            node: id,
            catalog: catalog.clone(),
            running: RwLock::default(),
            nodes: nodes.clone(),
            leaders: LeaderCache::new(),
        });
        let replicator = Replicator::start(ReplicatorOptions {
            system_clock: clock.clone(),
            witnesses: Arc::new(|_| Err("no witness".to_owned())),
            enforces_grants: security.is_some(),
            address: identity.address.clone(),
            catalog: catalog.clone(),
            tablets: tablets.clone(),
            peers: RegionClients::new(identity.clone(), dialer, clock.clone()),
            clock: clock.clone(),
            rng_source: rng_source.fork(),
            tasks: tasks.clone(),
            metrics: metrics.clone(),
            settings: ReplicationSettings::default(),
        });
        let info = Arc::new(FakeNodeInfo {
            tablets: tablets.clone(),
            disk_low: AtomicBool::new(false),
        });
        let context = ServiceContext {
            access: security.map_or_else(AccessControl::open, |security| {
                security.access(region_name, &catalog, dir.path(), &metrics)
            }),
            catalog: catalog.clone(),
            tablets: tablets.clone(),
            replicator,
            region: Default::default(),
            leaders: tablets.leaders.clone(),
            nodes,
            clock_verdict: ClockVerdict::new(clock.clone()),
            clock: clock.clone(),
            rng_source,
            admission: Arc::new(Admission::new(limits(), info.clone())),
            read_index_waiters: ReadIndexWaiters::default(),
            inline_reads: InlineReads::default(),
            changing_catalog: Arc::default(),
            type_votes: Arc::default(),
            backup_cuts: Arc::default(),
            activity: Arc::default(),
            calls: CallMetrics::new(&metrics),
            identity,
            host: host.clone(),
            node_info: info.clone(),
        };
        let limits = tidemark_listener::Listener::new("grpc", Default::default(), acceptor, &metrics);
        let routes = add_services(Routes::default(), &context);
        let serving = serve(listener, limits, context.clone(), routes, shutdown.clone());
        tasks.spawn("grpc", serving);
        let deps = TabletDeps {
            host,
            factory: Arc::new(MemoryFactory::new()),
            tasks: tasks.clone(),
            metrics: metrics.clone(),
        };
        let replicas = tablets.clone();
        let delivery = schema_delivery::run(catalog, move || replicas.local(), clock, shutdown.clone());
        tasks.spawn("schema-delivery", delivery);
        tasks.spawn("tablets", tablets.clone().reconcile(deps, shutdown.clone()));
        Node {
            id,
            address: seeds[&id].clone(),
            context,
            metrics,
            info,
            tablets,
            shutdown,
            admin: security.map(|security| security.dialer(Some("test/admin/setup"))),
            dir,
        }
    }

    async fn change_tablet(&self, tablet: TabletId, change: TabletChange) {
        let catalog = &self.context.catalog;
        catalog.read_barrier().await.unwrap();
        let revision = catalog.view().tablets[&tablet].revision;
        catalog
            .execute(Command::ChangeTablet {
                tablet,
                revision,
                change,
            })
            .await
            .unwrap();
    }

    async fn register(&self) {
        let command = Command::RegisterNode {
            id: self.id,
            address: self.address.clone(),
            zone: format!("zone-{}", self.id.0),
            version: "test".into(),
            now_ms: 0,
            incarnation: self.context.identity.incarnation.clone(),
            supported: tidemark_base::VersionRange::RELEASE,
        };
        let registering = async {
            while let Err(error) = self.context.catalog.execute(command.clone()).await {
                assert!(error.kind().is_retryable(), "{error}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(DEADLINE, registering)
            .await
            .expect("the node registers in time");
    }

    /// Kills this node. Until the result is dropped, its address accepts connections and never responds.
    pub async fn freeze(&self) -> std::net::TcpListener {
        self.kill().await;
        let mut bound = None;
        eventually("the address is free", || {
            bound = std::net::TcpListener::bind(&self.address).ok();
            bound.is_some()
        })
        .await;
        bound.unwrap()
    }

    /// Kills this node and serves `other` at its address.
    pub async fn replace_with(&self, other: &Node) {
        let listener = self.freeze().await;
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        tokio::spawn(serve(
            listener,
            plaintext(&other.metrics),
            other.context.clone(),
            add_services(Routes::default(), &other.context),
            other.shutdown.clone(),
        ));
    }

    /// The number of calls that have ended with this kind, as a scrape shows it.
    pub fn calls(&self, method: &str, kind: &str) -> u64 {
        let series = format!("tidemark_grpc_requests_total{{method=\"{method}\",kind=\"{kind}\"}} ");
        let text = self.metrics.encode();
        let count = text.lines().find_map(|line| line.strip_prefix(&series));
        count.map_or(0, |count| count.parse().unwrap())
    }

    pub fn audit_log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("audit.log")).unwrap()
    }

    /// A new channel to this node.
    pub fn channel(&self) -> Channel {
        if let Some(admin) = &self.admin {
            return tidemark_services::rpc::channel::channel(admin, &self.address).unwrap();
        }
        Channel::from_shared(format!("http://{}", self.address))
            .unwrap()
            .connect_lazy()
    }

    /// A client for the `Data` service.
    pub fn data(&self) -> DataClient<Channel> {
        DataClient::new(self.channel())
            .max_decoding_message_size(32 << 20)
            .max_encoding_message_size(32 << 20)
    }

    /// A client for the `Tables` service.
    pub fn tables(&self) -> TablesClient<Channel> {
        TablesClient::new(self.channel())
    }

    /// A client for the `Replication` service.
    pub fn replication(&self) -> ReplicationClient<Channel> {
        ReplicationClient::new(self.channel())
    }

    /// A client for the `Review` service.
    pub fn review(&self) -> ReviewClient<Channel> {
        ReviewClient::new(self.channel())
    }

    /// A client for the `Cluster` service.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    /// Simulates a crash: the node stops responding.
    pub async fn kill(&self) {
        self.shutdown.cancel();
        self.context.replicator.stop();
        // Stop the groups first, so that the host's shutdown cannot transfer their leadership.
        let host = &self.context.host;
        for group in host.groups() {
            host.stop_group(group).await;
        }
        host.shutdown(Duration::ZERO).await;
    }
}

fn identity(id: NodeId, region_name: &str, region: RegionId, address: &str, rng_source: &RngSource) -> NodeIdentity {
    NodeIdentity {
        cluster: CLUSTER.into(),
        region_name: region_name.into(),
        region,
        node: id,
        address: address.to_owned(),
        version: "test".into(),
        // Unique, because a concurrent test may be assigned the port of a node that was killed here.
        incarnation: format!("incarnation {:x}", rng_source.next_u64()),
    }
}

async fn start_catalog(
    identity: &NodeIdentity,
    seeds: &BTreeMap<NodeId, String>,
    host: &Host,
    nodes: &Arc<NodeClients>,
    clock: &SharedClock,
    dir: &Path,
) -> Catalog {
    let options = CatalogOptions {
        host: host.clone(),
        dir: dir.join("catalog"),
        cluster: CLUSTER.into(),
        region_name: identity.region_name.clone(),
        region: identity.region,
        node: identity.node,
        clock: clock.clone(),
        rng_source: RngSource::from_os(),
        forward: nodes.clone(),
        initial_voters: seeds.keys().copied().collect(),
        bootstrap_delay: Duration::ZERO,
        joined: None,
        version_gate: Default::default(),
    };
    Catalog::start(options).await.unwrap()
}

fn node_clients(
    identity: &NodeIdentity,
    seeds: &BTreeMap<NodeId, String>,
    dialer: &Dialer,
    clock: &tidemark_runtime::SharedClock,
) -> Arc<NodeClients> {
    NodeClients::new(
        identity.clone(),
        seeds.clone(),
        dialer.clone(),
        Default::default(),
        Default::default(),
        clock.clone(),
    )
}

async fn open_host(node: NodeId, dir: &Path, nodes: Arc<NodeClients>) -> Host {
    let options = HostOptions {
        node,
        log: MemoryLog::new(),
        snapshot_dir: dir.join("snapshots"),
        transport: nodes,
        // Short enough for fast failover, but long enough to avoid spurious elections on a busy machine.
        settings: ConsensusSettings {
            election_timeout_min_ms: 1_500,
            election_timeout_max_ms: 2_000,
            ..ConsensusSettings::default()
        },
        rng_source: tidemark_runtime::RngSource::from_os(),
        metrics: tidemark_runtime::Metrics::new(),
        clock: SystemClock::shared(),
    };
    Host::open(options).await.unwrap()
}

/// The dependencies of a tablet.
struct TabletDeps {
    host: Host,
    factory: Arc<MemoryFactory>,
    tasks: Tasks,
    metrics: Metrics,
}

/// Runs the replicas that the catalog assigns to a node.
pub struct Tablets {
    node: NodeId,
    catalog: Catalog,
    running: RwLock<BTreeMap<TabletId, Tablet>>,
    nodes: Arc<NodeClients>,
    leaders: LeaderCache,
}

impl Tablets {
    async fn reconcile(self: Arc<Self>, deps: TabletDeps, shutdown: CancellationToken) {
        while !shutdown.is_cancelled() {
            let view = self.catalog.view();
            let children = view.tablets_on(self.node).filter_map(TabletRecord::children).flatten();
            let records: Vec<TabletRecord> = view.tablets_on(self.node).cloned().chain(children).collect();
            for record in records.iter().filter(|record| self.get(record.id).is_none()) {
                if let Origin::Split(parent) = record.origin {
                    let Some(parent) = self.get(parent).filter(Tablet::is_retired) else {
                        continue;
                    };
                    parent.clone_child(record.id).await.unwrap();
                }
                let tablet = Tablet::start(TabletOptions {
                    decoding_memory: tidemark_runtime::ByteBudget::new(32 << 20),
                    evaluation_memory: tidemark_runtime::ByteBudget::new(64 << 20),
                    descriptor: TabletDescriptor {
                        tablet: record.id,
                        table: record.table,
                        table_name: view.table_by_id(record.table).unwrap().name.clone(),
                        range: record.range.clone(),
                    },
                    host: deps.host.clone(),
                    factory: deps.factory.clone(),
                    clock: SystemClock::shared(),
                    clock_verdict: ClockVerdict::new(SystemClock::shared()),
                    tasks: deps.tasks.clone(),
                    settings: TabletSettings::default(),
                    initial_schema: view.schema(record.table),
                    metrics: deps.metrics.clone(),
                })
                .await
                .unwrap();
                let voters: BTreeSet<NodeId> = record.replicas.iter().copied().collect();
                if record.origin == Origin::Founded && voters.contains(&self.node) {
                    tablet.group().initialize(voters).await.unwrap();
                }
                self.running.write().insert(record.id, tablet);
            }
            self.refresh_leaders().await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Updates the leader cache like the node's liveness loop, but without its delays.
    async fn refresh_leaders(&self) {
        for tablet in self.all() {
            let status = tablet.group().status();
            if let Some(leader) = status.leader {
                self.leaders.report(status.group, status.term, leader);
            }
        }
        let others: Vec<NodeId> = self
            .catalog
            .view()
            .nodes
            .keys()
            .copied()
            .filter(|node| *node != self.node)
            .collect();
        for node in others {
            match self.nodes.ping(node).await {
                Ok(pong) => pong
                    .leading
                    .iter()
                    .for_each(|led| self.leaders.report(led.group, led.term, node)),
                Err(_) => self.leaders.invalidate(node),
            }
        }
    }

    fn leader(&self, tablet: TabletId) -> Result<NodeId> {
        let here = self.get(tablet).and_then(|tablet| tablet.group().status().leader);
        let leader = here.or_else(|| self.leaders.leader(tablet.group()));
        leader.ok_or_else(|| Error::unavailable(Reason::NoLeader, "no leader is known", Duration::from_millis(50)))
    }
}

impl TabletDirectory for Tablets {
    fn get(&self, tablet: TabletId) -> Option<Tablet> {
        self.running.read().get(&tablet).cloned()
    }

    fn all(&self) -> Vec<Tablet> {
        self.running.read().values().cloned().collect()
    }
}

#[async_trait]
impl TabletAccess for Tablets {
    fn local(&self) -> Vec<Tablet> {
        self.all()
    }

    async fn call(&self, tablet: TabletId, call: TabletCall) -> Result<TabletReply> {
        match (self.leader(tablet)?, self.get(tablet)) {
            (leader, Some(here)) if leader == self.node => tablet_call::serve(&here, call).await,
            (leader, _) => self.nodes.call_tablet(leader, tablet, call).await,
        }
    }

    async fn apply_remote(&self, tablet: TabletId, command: Bytes) -> Result<Bytes> {
        match (self.leader(tablet)?, self.get(tablet)) {
            (leader, Some(here)) if leader == self.node => here.apply_remote(command).await,
            (leader, _) => self.nodes.apply_remote(leader, tablet, command).await,
        }
    }

    async fn set_schema(&self, tablet: TabletId, schema: Arc<TableSchema>) -> Result<()> {
        match (self.leader(tablet)?, self.get(tablet)) {
            (leader, Some(here)) if leader == self.node => here.set_schema(schema).await,
            (leader, _) => self.nodes.set_schema(leader, tablet, schema).await,
        }
    }

    async fn remote_reports(&self) -> Vec<Result<NodeReport>> {
        let mut reports = Vec::new();
        let others: Vec<NodeId> = self
            .catalog
            .view()
            .nodes
            .keys()
            .copied()
            .filter(|node| *node != self.node)
            .collect();
        for node in others {
            reports.push(self.nodes.replication_report(node).await);
        }
        reports
    }
}

/// A node's ping response and a disk guard that tests control.
pub struct FakeNodeInfo {
    tablets: Arc<Tablets>,
    pub disk_low: AtomicBool,
}

impl NodeInfo for FakeNodeInfo {
    fn pong(&self) -> Pong {
        let all = self.tablets.all();
        let leading = |group: &tidemark_consensus::Group| {
            let status = Some(group.status()).filter(|status| status.role == Role::Leader)?;
            Some(LeadingGroup {
                group: status.group,
                term: status.term,
                caught_up: status.matched.keys().copied().chain([status.node]).collect(),
                voters: status.voters,
                ..LeadingGroup::default()
            })
        };
        Pong {
            version: "test".into(),
            tablets: all.len() as u32,
            leading: all.iter().filter_map(|tablet| leading(tablet.group())).collect(),
            health: tidemark_control::NodeHealth {
                catalog_leading: leading(self.tablets.catalog.group()),
                ..Default::default()
            },
            ..Pong::default()
        }
    }
}

impl DiskGuard for FakeNodeInfo {
    fn is_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }

    fn explain(&self) -> String {
        "injected by the test: the disk is full".into()
    }
}
