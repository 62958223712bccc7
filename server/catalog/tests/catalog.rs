//! Tests of several catalog replicas in one process, over an in-memory network that can be partitioned: forwarding,
//! retries, restarts, bootstrap and learners.

// Clippy allows `unwrap` only inside test functions, not in their helpers.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, RegionId, Result};
use tidemark_catalog::{Catalog, CatalogForward, CatalogOptions, Command, CommandOutput, FamilySpec, RequestId};
use tidemark_consensus::testing::MemoryNetwork;
use tidemark_consensus::{ConsensusSettings, Host, HostOptions, MemoryLog};
use tidemark_runtime::{RngSource, TokioClock};

const TIMEOUT: Duration = Duration::from_secs(20);

/// In-memory RPCs between the catalogs of a test.
#[derive(Default)]
struct Wires {
    catalogs: Mutex<BTreeMap<NodeId, Catalog>>,
    /// The number of forwarded commands that are applied but lose their response.
    lose_responses: AtomicUsize,
    forwarded: AtomicUsize,
    /// Calls of `voters_at`, successful or not.
    polls: AtomicUsize,
    /// A node that reports that it is still loading its catalog.
    loading: Mutex<Option<NodeId>>,
}

#[derive(Clone)]
struct Wire(Arc<Wires>);

impl CatalogForward for Wire {
    fn propose_at(&self, leader: NodeId, command: Bytes) -> BoxFuture<'static, Result<Bytes>> {
        let wires = self.0.clone();
        Box::pin(async move {
            let catalog = wires.catalogs.lock().get(&leader).cloned();
            let catalog = catalog.ok_or_else(|| {
                Error::unavailable(
                    Reason::PeerUnreachable,
                    format!("{leader} is down"),
                    Duration::from_millis(50),
                )
            })?;
            wires.forwarded.fetch_add(1, Ordering::Relaxed);
            let response = catalog.handle_forwarded(command).await?;
            let take = |left: usize| left.checked_sub(1);
            match wires
                .lose_responses
                .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
            {
                Ok(_) => Err(Error::new(
                    ErrorKind::UnknownOutcome,
                    Reason::ConnectionLost,
                    "the connection broke",
                )),
                Err(_) => Ok(response),
            }
        })
    }

    fn voters_at(&self, node: NodeId) -> BoxFuture<'static, Result<BTreeSet<NodeId>>> {
        self.0.polls.fetch_add(1, Ordering::Relaxed);
        if *self.0.loading.lock() == Some(node) {
            let error = Error::new(ErrorKind::Unavailable, Reason::CatalogLoading, "loading");
            return Box::pin(std::future::ready(Err(error)));
        }
        let catalog = self.0.catalogs.lock().get(&node).cloned();
        let down = || {
            Error::unavailable(
                Reason::PeerUnreachable,
                format!("{node} is down"),
                Duration::from_millis(50),
            )
        };
        let voters = catalog.map(|catalog| catalog.voters()).ok_or_else(down);
        Box::pin(std::future::ready(voters))
    }
}

struct Node {
    host: Host,
    log: Arc<MemoryLog>,
}

struct Cluster {
    home: TempDir,
    network: Arc<MemoryNetwork>,
    wires: Arc<Wires>,
    seeds: BTreeSet<NodeId>,
    /// A node that can send but cannot be reached, as after an address change.
    moved: Option<NodeId>,
    nodes: BTreeMap<NodeId, Node>,
}

impl Cluster {
    async fn start(count: u64) -> Cluster {
        let mut cluster = Cluster {
            home: tempfile::tempdir().unwrap(),
            network: MemoryNetwork::new(),
            wires: Arc::default(),
            seeds: (1..=count).map(NodeId).collect(),
            moved: None,
            nodes: BTreeMap::new(),
        };
        for node in cluster.seeds.clone() {
            cluster.run(node).await;
        }
        cluster
    }

    /// Starts a node, with its previous log if it had one.
    async fn run(&mut self, node: NodeId) {
        let home = self.home.path().join(node.to_string());
        let log = self.nodes.remove(&node).map_or_else(MemoryLog::new, |old| old.log);
        let settings = ConsensusSettings {
            heartbeat_ms: 100,
            election_timeout_min_ms: 1_500,
            election_timeout_max_ms: 2_000,
            snapshot_lag_entries: 4,
            retention_bytes_max: 0,
            housekeeping_ms: 50,
            ..ConsensusSettings::default()
        };
        let options = HostOptions {
            node,
            log: log.clone(),
            snapshot_dir: home.join("snapshots"),
            transport: self.network.transport(node),
            settings,
            rng_source: RngSource::from_seed(node.0),
            metrics: tidemark_runtime::Metrics::new(),
            clock: TokioClock::shared(),
        };
        std::fs::create_dir_all(&home).unwrap();
        let host = Host::open(options).await.unwrap();
        if self.moved != Some(node) {
            self.network.attach(node, host.clone());
        }
        let catalog = Catalog::start(CatalogOptions {
            host: host.clone(),
            dir: home.join("catalog"),
            cluster: "tides".into(),
            region_name: "east".into(),
            region: RegionId(1),
            node,
            clock: TokioClock::shared(),
            rng_source: RngSource::from_seed(node.0),
            forward: Arc::new(Wire(self.wires.clone())),
            initial_voters: self.seeds.clone(),
            bootstrap_delay: std::time::Duration::ZERO,
            joined: None,
            version_gate: Default::default(),
        });
        let catalog = catalog.await.unwrap();
        self.wires.catalogs.lock().insert(node, catalog);
        self.nodes.insert(node, Node { host, log });
    }

    async fn stop(&mut self, node: NodeId) {
        self.network.detach(node);
        self.wires.catalogs.lock().remove(&node);
        self.nodes[&node].host.shutdown(Duration::from_millis(200)).await;
    }

    fn catalog(&self, node: u64) -> Catalog {
        self.wires.catalogs.lock()[&NodeId(node)].clone()
    }

    async fn register_all(&self) {
        for node in self.nodes.keys() {
            self.catalog(node.0).execute(register(node.0)).await.unwrap();
        }
    }

    /// Waits until all nodes agree on a leader.
    async fn leader(&self) -> NodeId {
        let mut found = None;
        eventually("one leader", || {
            let catalogs = self.wires.catalogs.lock();
            let known: BTreeSet<_> = catalogs
                .values()
                .map(|catalog| catalog.group().status().leader)
                .collect();
            found = known.first().copied().flatten();
            known.len() == 1 && found.is_some()
        })
        .await;
        found.unwrap()
    }

    async fn follower(&self) -> NodeId {
        let leader = self.leader().await;
        self.seeds.iter().copied().find(|node| *node != leader).unwrap()
    }

    async fn all_equal(&self) {
        eventually("equal views", || {
            let catalogs = self.wires.catalogs.lock();
            let views: Vec<_> = catalogs.values().map(Catalog::view).collect();
            views.windows(2).all(|pair| pair[0] == pair[1])
        })
        .await;
    }
}

async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, waiting).await;
    waited.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

fn register(node: u64) -> Command {
    Command::RegisterNode {
        id: NodeId(node),
        address: format!("10.0.0.{node}:7400"),
        zone: format!("z{node}"),
        version: "0.1.0".into(),
        now_ms: 1,
        incarnation: format!("incarnation of {node}"),
        supported: tidemark_base::VersionRange::RELEASE,
    }
}

fn create(name: &str, request: u8) -> Command {
    Command::CreateTable {
        request_id: RequestId([request; 16]),
        name: name.into(),
        families: vec![FamilySpec::new("m")],
        split_at: vec![Bytes::from_static(b"m")],
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    }
}

#[tokio::test(start_paused = true)]
async fn any_node_accepts_commands_and_sees_their_effect() {
    let cluster = Cluster::start(3).await;
    cluster.register_all().await;
    for node in 1..=3 {
        let catalog = cluster.catalog(node);
        let name = format!("t{node}");
        let CommandOutput::Table(id) = catalog.execute(create(&name, node as u8)).await.unwrap() else {
            panic!("a created table returns its id");
        };
        let view = catalog.view();
        assert_eq!(view.table(&name).unwrap().id, id, "a node sees its own commands");
        assert_eq!(view.tablets_of(id).count(), 2);
        assert!(view.tablets_of(id).all(|tablet| tablet.replicas.len() == 3));
        let error = catalog.execute(create(&name, 100 + node as u8)).await.unwrap_err();
        assert_eq!(error.reason(), Reason::TableExists);
    }
    assert!(cluster.wires.forwarded.load(Ordering::Relaxed) > 0);
    cluster.all_equal().await;
    let view = cluster.catalog(1).view();
    assert_eq!(view.cluster_id.as_ref().map(String::len), Some(32));
    assert_eq!(view.nodes.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_command_whose_response_is_lost_is_applied_once() {
    let cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let follower = cluster.catalog(cluster.follower().await.0);
    cluster.wires.lose_responses.store(2, Ordering::Relaxed);
    let first = follower.execute(create("t", 7)).await.unwrap();
    cluster.wires.lose_responses.store(1, Ordering::Relaxed);
    let revision = follower.view().revision;
    assert_eq!(
        follower.execute(create("t", 7)).await.unwrap(),
        first,
        "the caller's own retry"
    );
    assert_eq!(follower.view().revision, revision);
    cluster.wires.lose_responses.store(1, Ordering::Relaxed);
    let dropped = follower.execute(Command::DropTable { name: "t".into() }).await;
    assert_eq!(
        dropped.unwrap(),
        CommandOutput::Done,
        "a drop whose response was lost does not find its table missing"
    );
    assert!(follower.view().tables.is_empty());
}

#[tokio::test(start_paused = true)]
async fn commands_survive_the_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let leader = cluster.leader().await;
    let survivor = cluster.catalog(cluster.follower().await.0);
    survivor.execute(create("before", 1)).await.unwrap();
    cluster.stop(leader).await;
    survivor.execute(create("after", 2)).await.unwrap();
    cluster.run(leader).await;
    let back = cluster.catalog(leader.0);
    back.read_barrier().await.unwrap();
    assert!(back.view().table("before").is_some() && back.view().table("after").is_some());
    cluster.all_equal().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_behind_a_purged_log_gets_the_state() {
    let mut cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let absent = cluster.follower().await;
    cluster.stop(absent).await;
    let leader = cluster.catalog(cluster.seeds.iter().find(|node| **node != absent).unwrap().0);
    let applied = |catalog: &Catalog| catalog.group().status().applied_index.unwrap_or(0);
    let behind = applied(&leader);
    // Enough commands for the state to be flushed and the log purged behind it.
    for turn in 0..150u64 {
        let mut command = register(1);
        if let Command::RegisterNode { zone, .. } = &mut command {
            *zone = format!("zone{turn}");
        }
        leader.execute(command).await.unwrap();
    }
    leader.execute(create("t", 1)).await.unwrap();
    eventually("a purged log", || {
        let catalogs = cluster.wires.catalogs.lock();
        catalogs
            .values()
            .all(|catalog| catalog.group().status().purged_index > Some(behind))
    })
    .await;
    cluster.run(absent).await;
    cluster.catalog(absent.0).read_barrier().await.unwrap();
    assert!(cluster.catalog(absent.0).view().table("t").is_some());
    cluster.all_equal().await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_stop_and_come_back_with_everything() {
    let mut cluster = Cluster::start(3).await;
    cluster.register_all().await;
    cluster.catalog(1).execute(create("t", 1)).await.unwrap();
    cluster.all_equal().await;
    let before = cluster.catalog(1).view();
    for node in cluster.seeds.clone() {
        cluster.stop(node).await;
    }
    for node in cluster.seeds.clone() {
        cluster.run(node).await;
    }
    for node in cluster.seeds.clone() {
        let catalog = cluster.catalog(node.0);
        catalog.read_barrier().await.unwrap();
        assert_eq!(catalog.view(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_outside_the_group_registers_and_follows() {
    let mut cluster = Cluster::start(3).await;
    cluster.register_all().await;
    cluster.run(NodeId(4)).await;
    let outsider = cluster.catalog(4);
    outsider.execute(register(4)).await.unwrap();
    outsider.execute(create("t", 1)).await.unwrap();
    assert!(outsider.view().table("t").is_some());
    cluster.all_equal().await;
    let voters = cluster.catalog(1).group().status().voters;
    assert_eq!(voters, [NodeId(1), NodeId(2), NodeId(3)]);
}

/// Two new seeds are a majority of three, so they could bootstrap a second catalog.
#[tokio::test(start_paused = true)]
async fn new_seeds_join_the_existing_catalog() {
    let mut cluster = Cluster::start(1).await;
    cluster.register_all().await;
    cluster.catalog(1).execute(create("t", 1)).await.unwrap();
    cluster.seeds = (1..=3).map(NodeId).collect();
    cluster.run(NodeId(2)).await;
    cluster.run(NodeId(3)).await;
    let cluster_id = cluster.catalog(1).view().cluster_id.clone().unwrap();
    for node in 2..=3 {
        let new = cluster.catalog(node);
        // A seed that knows no cluster yet issues this command.
        let another = Command::Bootstrap {
            cluster_id: "another".into(),
        };
        assert_eq!(
            new.execute(another).await.unwrap(),
            CommandOutput::Cluster(cluster_id.clone())
        );
        new.execute(register(node)).await.unwrap();
        assert!(new.view().table("t").is_some());
    }
    cluster.all_equal().await;
    for node in 1..=3 {
        assert_eq!(cluster.catalog(node).voters(), BTreeSet::from([NodeId(1)]));
    }
}

/// Had the seed recorded itself as a voter, the region would reject it permanently.
#[tokio::test(start_paused = true)]
async fn an_isolated_new_seed_does_not_bootstrap_and_joins_later() {
    let mut cluster = Cluster::start(1).await;
    cluster.register_all().await;
    cluster.seeds = (1..=2).map(NodeId).collect();
    let known = cluster.wires.catalogs.lock().remove(&NodeId(1)).unwrap();
    cluster.run(NodeId(2)).await;
    let new = cluster.catalog(2);
    eventually("a second poll", || cluster.wires.polls.load(Ordering::Relaxed) > 1).await;
    assert_eq!(new.group().status().last_index, None);
    cluster.wires.catalogs.lock().insert(NodeId(1), known);
    new.execute(register(2)).await.unwrap();
    cluster.all_equal().await;
    assert_eq!(new.voters(), BTreeSet::from([NodeId(1)]));
}

/// Two new seeds are a majority, but the third has just restarted and may hold the region's catalog.
#[tokio::test(start_paused = true)]
async fn new_seeds_do_not_bootstrap_while_another_loads_its_catalog() {
    let mut cluster = Cluster::start(1).await;
    cluster.register_all().await;
    cluster.seeds = (1..=3).map(NodeId).collect();
    *cluster.wires.loading.lock() = Some(NodeId(1));
    cluster.run(NodeId(2)).await;
    cluster.run(NodeId(3)).await;
    let new = [cluster.catalog(2), cluster.catalog(3)];
    let has_bootstrapped = || new.iter().any(|catalog| catalog.group().status().last_index.is_some());
    let polls = cluster.wires.polls.load(Ordering::Relaxed);
    eventually("several more polls", || {
        has_bootstrapped() || cluster.wires.polls.load(Ordering::Relaxed) > polls + 8
    })
    .await;
    assert!(!has_bootstrapped());
    *cluster.wires.loading.lock() = None;
    eventually("the new seeds to find the catalog", || {
        new.iter()
            .all(|catalog| catalog.voters() == BTreeSet::from([NodeId(1)]))
    })
    .await;
}

/// The others dial its old address, so it learns of no leader, and only it knows the new address.
#[tokio::test(start_paused = true)]
async fn an_unreachable_voter_registers_its_new_address() {
    let mut cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let moved = cluster.leader().await;
    let other = cluster.catalog(cluster.follower().await.0);
    cluster.stop(moved).await;
    eventually("the next leader", || {
        let leader = other.group().status().leader;
        leader.is_some_and(|leader| leader != moved)
    })
    .await;
    cluster.moved = Some(moved);
    cluster.run(moved).await;

    let mut registration = register(moved.0);
    if let Command::RegisterNode { address, .. } = &mut registration {
        *address = "10.0.1.1:7400".into();
    }
    let back = cluster.catalog(moved.0);
    let reaching = async {
        eventually("its new address", || {
            other.view().nodes[&moved].address == "10.0.1.1:7400"
        })
        .await;
        cluster.network.attach(moved, cluster.nodes[&moved].host.clone());
    };
    let (registered, ()) = tokio::join!(back.execute(registration), reaching);
    assert_eq!(registered.unwrap(), CommandOutput::Done);
}

#[tokio::test(start_paused = true)]
async fn one_node_alone_is_a_cluster() {
    let cluster = Cluster::start(1).await;
    cluster.register_all().await;
    let catalog = cluster.catalog(1);
    let mut revisions = catalog.watch();
    let before = *revisions.borrow_and_update();
    catalog.execute(create("t", 1)).await.unwrap();
    catalog.read_barrier().await.unwrap();
    assert!(*revisions.borrow_and_update() > before);
    assert!(
        catalog
            .view()
            .tablets
            .values()
            .all(|tablet| tablet.replicas == [NodeId(1)])
    );
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_does_not_report_success() {
    let cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let leader = cluster.leader().await;
    cluster.network.isolate(leader, cluster.seeds.clone());
    let alone = cluster.catalog(leader.0);
    let others = cluster.catalog(cluster.seeds.iter().find(|node| **node != leader).unwrap().0);
    // Forwarding still works, so the next leader applies the command that the isolated one cannot, exactly once.
    let (first, second) = tokio::join!(alone.execute(create("t", 1)), others.execute(create("t", 1)));
    assert_eq!(second.unwrap(), CommandOutput::Table(tidemark_base::TableId(1)));
    if let Err(error) = &first {
        assert_eq!(error.kind(), ErrorKind::UnknownOutcome, "{error}");
    }
    cluster.network.heal();
    cluster.all_equal().await;
    assert_eq!(others.view().tables.len(), 1);
}

/// Like a leader whose disk hangs, it still believes that it leads.
#[tokio::test(start_paused = true)]
async fn an_isolated_leader_forwards_commands() {
    let cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let leader = cluster.leader().await;
    let alone = cluster.catalog(leader.0);
    let other = cluster.catalog(cluster.seeds.iter().find(|node| **node != leader).unwrap().0);
    cluster.network.isolate(leader, cluster.seeds.clone());
    eventually("the leader is isolated", || alone.group().leader().is_none()).await;
    let made = eventually("another node has made the table", || other.view().table("t").is_some());
    // It cannot see the others' progress, so it has no response yet.
    tokio::select! {
        () = made => {}
        response = alone.execute(create("t", 1)) => panic!("responded before the command was applied: {response:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_malformed_command_never_reaches_the_log() {
    let cluster = Cluster::start(1).await;
    cluster.register_all().await;
    let catalog = cluster.catalog(1);
    let error = catalog
        .handle_forwarded(Bytes::from_static(b"{\"v\":9}"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    catalog.execute(create("t", 1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_follower_does_not_forward_what_was_forwarded_to_it() {
    let cluster = Cluster::start(3).await;
    cluster.register_all().await;
    let follower = cluster.catalog(cluster.follower().await.0);
    let barrier = br#"{"v":1,"request":"00000000000000000000000000000001","now_ms":0,"command":"barrier"}"#;
    let error = follower
        .handle_forwarded(Bytes::from_static(barrier))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotLeader);
}
