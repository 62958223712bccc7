//! INV-60: three nodes in one process, with in-memory engines whose data the tests damage.

use crate::config::validate;
use crate::env::{Env, Space, Storage, SystemStorage};
use crate::identity::DataDir;
use crate::serve::Node;
use crate::settings::{RawSettings, SeedSection, Settings};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tidemark_base::{BatchBuilder, CellRef, CommitTs, FamilyId, Hlc, NodeId, ReadSpec, Reason, RowRange, TabletId};
use tidemark_catalog::{Command, FamilySpec, RequestId};
use tidemark_consensus::{FileLogOptions, LogDisk};
use tidemark_engine::{Engine, Feed, MemoryEngine};
use tidemark_runtime::{RngSource, SharedClock};
use tidemark_tablet::{EngineFactory, MemoryFactory, Note, Tablet};

/// A generous deadline, against hanging.
const TIMEOUT: Duration = Duration::from_secs(90);
const CORRUPTIONS: &str = "tidemark_replica_corruptions_total";
const RESEEDS: &str = "tidemark_replica_reseeds_total";

#[derive(Clone, Default)]
struct MemoryStorage(MemoryFactory);

impl Storage for MemoryStorage {
    fn log_disk(&self) -> Arc<dyn LogDisk> {
        SystemStorage.log_disk()
    }

    fn log_options(&self, settings: &Settings) -> FileLogOptions {
        SystemStorage.log_options(settings)
    }

    fn engines(&self, _: &Settings, _: &DataDir, _: &SharedClock) -> anyhow::Result<Arc<dyn EngineFactory>> {
        Ok(Arc::new(self.0.clone()))
    }

    fn space(&self, path: &std::path::Path) -> Option<Space> {
        SystemStorage.space(path)
    }
}

struct Region {
    dir: tempfile::TempDir,
    addresses: Vec<String>,
    storage: [MemoryStorage; 3],
    scrub_interval: Duration,
    nodes: BTreeMap<usize, Node>,
    tablet: TabletId,
}

async fn until<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, polling).await;
    found.unwrap_or_else(|_| panic!("never came true: {what}"))
}

fn family() -> FamilyId {
    FamilyId::derive("f", 0)
}

impl Region {
    /// Starts a region with one tablet of 20 rows.
    async fn start(scrub_interval: Duration) -> Region {
        // Neither an outgoing connection nor another test takes a port on this address.
        static REGIONS: AtomicU8 = AtomicU8::new(0);
        let host = format!(
            "127.{}.{}.{}",
            u8::MAX - REGIONS.fetch_add(1, Ordering::Relaxed),
            std::process::id() % 250,
            1 + std::process::id() / 250 % 250
        );
        let listeners = [(); 3].map(|()| std::net::TcpListener::bind((&*host, 0)).unwrap());
        let mut region = Region {
            dir: tempfile::tempdir().unwrap(),
            addresses: listeners.map(|l| l.local_addr().unwrap().to_string()).to_vec(),
            storage: Default::default(),
            scrub_interval,
            nodes: BTreeMap::new(),
            tablet: TabletId(0),
        };
        let nodes = futures::future::join_all((0..3).map(|n| region.start_node(n))).await;
        region.nodes = nodes.into_iter().enumerate().collect();
        let catalog = region.nodes[&0].catalog().clone();
        let create = Command::CreateTable {
            request_id: RequestId::random(&RngSource::from_os()),
            name: "t".into(),
            families: vec![FamilySpec {
                max_versions: Some(2),
                ..FamilySpec::new("f")
            }],
            split_at: Vec::new(),
            max_future_micros: None,
            precision: None,
            if_not_exists: true,
            is_restore: false,
            settings: Default::default(),
        };
        until("three nodes", async || (catalog.view().nodes.len() == 3).then_some(())).await;
        until("the table is created", async || {
            catalog.execute(create.clone()).await.ok()
        })
        .await;
        region.tablet = until("its tablet", async || catalog.view().tablets.keys().next().copied()).await;
        region.write_rows(1).await;
        region.wait_healed().await;
        region
    }

    async fn start_node(&self, n: usize) -> Node {
        let mut raw = RawSettings::default();
        (raw.node.id, raw.node.zone) = (n as u64 + 1, format!("z{n}"));
        raw.node.data_dir = self.dir.path().join(n.to_string());
        (raw.listen.grpc, raw.listen.admin) = (self.addresses[n].clone(), "127.0.0.1:0".into());
        let seed = |(id, address): (u64, &String)| SeedSection {
            id,
            address: address.clone(),
        };
        raw.seeds = (1..).zip(&self.addresses).map(seed).collect();
        let settings = validate::check(raw, BTreeMap::new()).unwrap();
        let mut env = Env {
            storage: Arc::new(self.storage[n].clone()),
            ..Env::system(&settings)
        };
        env.layer_settings.scrub.interval = self.scrub_interval;
        // Slices end inside rows.
        env.layer_settings.scrub.slice_bytes = 100;
        Node::start_in(settings, env).await.unwrap()
    }

    fn replica(&self, n: usize) -> Option<Tablet> {
        self.nodes.get(&n)?.tablets().get(self.tablet)
    }

    fn engine(&self, n: usize) -> MemoryEngine {
        self.storage[n].0.engine(self.tablet).unwrap()
    }

    /// The leader, once it is the preferred one and therefore stays.
    async fn settled_leader(&self) -> (usize, Tablet) {
        let NodeId(id) = self.nodes[&0].catalog().view().tablets[&self.tablet].replicas[0];
        let n = id as usize - 1;
        let leading = async || self.replica(n).filter(Tablet::accepts_writes);
        (n, until("the preferred leader", leading).await)
    }

    async fn write_rows(&self, timestamp: i64) {
        let mut builder = BatchBuilder::new();
        for row in 0..20 {
            builder.begin_row(format!("r{row:02}").as_bytes()).unwrap();
            builder.put(family(), b"q", timestamp, b"value").unwrap();
            builder.end_row().unwrap();
        }
        let batch = builder.finish().unwrap();
        let write = async || {
            let leader = (0..3).filter_map(|n| self.replica(n)).find(Tablet::accepts_writes)?;
            leader.write(batch.clone(), 0).await.ok()
        };
        until("a write", write).await;
    }

    /// Writes a cell of the last row into one engine, bypassing the log.
    fn plant(&self, n: usize, value: &[u8]) {
        let engine = self.engine(n);
        let mut batch = engine.write_batch();
        batch.put_cell(CellRef {
            row: b"r19",
            family: family(),
            qualifier: b"planted",
            timestamp: 1,
            commit_ts: CommitTs {
                hlc: Hlc(1),
                ..CommitTs::MIN
            },
            value,
        });
        batch.commit().unwrap();
    }

    /// A metric of each running node.
    fn metric(&self, name: &str) -> Vec<u64> {
        let value = |node: &Node| {
            let text = node.metrics().encode();
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" "));
            value
                .unwrap_or_else(|| panic!("no {name} in {text}"))
                .parse::<f64>()
                .unwrap() as u64
        };
        self.nodes.values().map(value).collect()
    }

    async fn wait_metric(&self, name: &str, total: u64) {
        until(name, async || {
            (self.metric(name).iter().sum::<u64>() >= total).then_some(())
        })
        .await;
    }

    /// Waits until all replicas vote, are unmarked and hold the same cells, and the operation has ended.
    async fn wait_healed(&self) {
        let is_healed = async || {
            let mut digests = Vec::new();
            for (n, node) in &self.nodes {
                let replica = self.replica(*n).filter(|replica| !replica.group().is_abstaining())?;
                let is_busy = node.catalog().view().tablets.get(&self.tablet)?.operation.is_some();
                (!is_busy && !node.tablets().is_damaged(self.tablet)).then_some(())?;
                digests.push(replica.digest(RowRange::all(), 0, ()).await.ok()?);
            }
            digests.iter().all(|d| *d == digests[0] && d.rows == 20).then_some(())
        };
        until("the replicas are equal", is_healed).await;
    }

    async fn stop(self) {
        futures::future::join_all(self.nodes.into_values().map(|node| node.stop("the test has ended"))).await;
    }
}

fn read_error(replica: &Tablet) -> Reason {
    let read = replica.read_cells(&ReadSpec::default(), false, &|| true, &mut |_, _| true);
    read.unwrap_err().reason()
}

fn only(n: usize) -> Vec<u64> {
    (0..3).map(|other| u64::from(other == n)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_read_error_clears_and_a_damaged_leader_is_reseeded() {
    let region = Region::start(Duration::ZERO).await;
    let (leader, replica) = region.settled_leader().await;
    let follower = (leader + 1) % 3;
    region.engine(follower).fail_reads(1);
    assert_eq!(read_error(&region.replica(follower).unwrap()), Reason::ReplicaDamaged);
    region.wait_metric(CORRUPTIONS, 1).await;
    region.wait_healed().await;
    assert_eq!(region.metric(RESEEDS), [0; 3]);

    // The leader of an idle group has to notice the emptied replica by itself.
    until("quiescence", async || replica.group().is_quiescent().then_some(())).await;
    region.engine(leader).fail_reads(u64::MAX);
    assert_eq!(read_error(&replica), Reason::ReplicaDamaged);
    region.wait_metric(RESEEDS, 1).await;
    region.wait_healed().await;
    assert_eq!(region.metric(RESEEDS), only(leader));
    region.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_replaces_a_diverged_replica_and_no_other() {
    let region = Region::start(Duration::from_millis(200)).await;
    // Only one replica collects garbage, and writes continue, so the stored entries differ all the time.
    let mut timestamp = 1;
    let has_compared = async || {
        timestamp += 1;
        region.write_rows(timestamp).await;
        region.replica(0)?.collect_garbage().await;
        (region.metric("tidemark_scrub_compared_bytes_total").iter().sum::<u64>() > 3_000).then_some(())
    };
    until("several comparisons", has_compared).await;
    assert_eq!(region.metric(CORRUPTIONS), [0; 3]);

    let (leader, _) = region.settled_leader().await;
    region.plant(leader, b"wrong");
    region.wait_metric(RESEEDS, 1).await;
    region.wait_healed().await;
    assert_eq!(region.metric(CORRUPTIONS), only(leader));
    region.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conflict_that_all_replicas_share_is_reported_and_discards_none() {
    let region = Region::start(Duration::from_millis(200)).await;
    let (_, leader) = region.settled_leader().await;
    // Without a majority that is intact, no comparison can blame a replica while the cells are being planted.
    (0..3).for_each(|n| region.plant(n, &[n as u8]));
    (0..3).for_each(|n| region.plant(n, b"the same coordinate and commit timestamp"));
    assert_eq!(read_error(&leader), Reason::DataCorrupt);
    region.wait_metric("tidemark_scrub_unresolved_slices_total", 3).await;
    assert_eq!(region.metric(CORRUPTIONS), [0; 3]);
    region.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_record_is_unreadable_only_if_the_majority_has_the_same_bytes() {
    let region = Region::start(Duration::ZERO).await;
    let (leader, replica) = region.settled_leader().await;
    // A replica stops if its feed has other records than it wrote (INV-86). The catalog has no link, so none is
    // shipped.
    let mut linked = (*replica.schema().unwrap()).clone();
    (linked.revision, linked.peers) = (linked.revision + 1, vec![tidemark_base::RegionId(9)]);
    linked.links.insert(linked.peers[0], 1);
    let linked = Arc::new(linked);
    until("a peer", async || replica.set_schema(linked.clone()).await.ok()).await;
    region.write_rows(2).await;
    region.write_rows(3).await;
    let has_records = |n| {
        region
            .engine(n)
            .feed_bounds()
            .unwrap()
            .is_some_and(|(_, last)| last >= 2)
    };
    until("the records", async || (0..3).all(has_records).then_some(())).await;
    for n in 0..3 {
        let engine = region.engine(n);
        let mut batch = engine.write_batch();
        batch.put_feed(1, b"bad everywhere");
        batch.put_feed(2, if n == leader { b"bad" } else { b"good" });
        batch.commit().unwrap();
    }
    assert!(!replica.is_unreadable_everywhere(1));
    until("the verdict", async || {
        replica.is_unreadable_everywhere(1).then_some(())
    })
    .await;
    assert!(!replica.is_unreadable_everywhere(2));
    region.wait_metric(RESEEDS, 1).await;
    assert!(!replica.is_unreadable_everywhere(2));
    assert_eq!(region.metric(CORRUPTIONS), only(leader));
    region.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reseed_that_a_crash_interrupted_is_finished() {
    let mut region = Region::start(Duration::ZERO).await;
    for is_log_reset in [false, true] {
        let node = region.nodes.remove(&2).unwrap();
        region.plant(2, b"wrong");
        region.engine(2).flush().unwrap();
        if is_log_reset {
            node.tablets().get(region.tablet).unwrap().stop().await;
            node.host().reset_group(region.tablet.group()).await.unwrap();
        }
        node.stop("the test restarts it").await.unwrap();
        let note = Some("discarding: a test\n");
        region.storage[2]
            .0
            .write_note(region.tablet, Note::Damage, note)
            .unwrap();
        region.write_rows(2).await;
        let node = region.start_node(2).await;
        region.nodes.insert(2, node);
        region.wait_healed().await;
        assert_eq!(region.metric(RESEEDS), only(2));
        assert_eq!(region.storage[2].0.read_note(region.tablet, Note::Damage), Ok(None));
    }
    region.stop().await;
}
