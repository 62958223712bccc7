//! Test harness: single-node regions in one process, with a real catalog and real tablets on in-memory engines. The
//! links between them can be partitioned, and can delay, duplicate and drop messages.

pub mod oracle;
mod witness;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::{
    BatchBuilder, CommitTs, Error, FamilyId, NodeId, PackedBatch, Reason, RegionId, Result, RowRange, TableSchema,
    TabletId,
};
use tidemark_catalog::{
    Catalog, CatalogForward, CatalogOptions, CatalogView, Command, FamilyChange, FamilySpec, Origin, PeerRecord,
    RequestId, SyncPhase, TabletChange,
};
use tidemark_consensus::testing::MemoryNetwork;
use tidemark_consensus::{ConsensusSettings, Host, HostOptions, MemoryLog};
use tidemark_proto::replication::task::Step;
use tidemark_replication::{
    FamilyQuery, LinkStatus, NodeReport, PeerConnector, PeerIdentity, PeerLink, RegionIdentity, ReleaseTable,
    ReplicationSettings, Replicator, ReplicatorOptions, Ship, Shipped, TabletAccess,
};
use tidemark_replication::{PeerCall, PeerReply, ShipCopy, TabletCall, TabletReply, tablet_call};
use tidemark_runtime::{Clock, ClockVerdict, Metrics, RngSource, SharedClock, Tasks, TokioClock};
use tidemark_tablet::storage::factory::MemoryFactory;
use tidemark_tablet::{Split, Tablet, TabletDescriptor, TabletOptions, TabletSettings};

/// Deadline for conditions; generous, for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const NODE: NodeId = NodeId(1);

/// The test's clock plus an adjustable skew.
#[derive(Default)]
pub struct SkewedClock {
    unskewed: TokioClock,
    skew_micros: AtomicI64,
}

impl Clock for SkewedClock {
    fn now_micros(&self) -> i64 {
        self.unskewed.now_micros() + self.skew_micros.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.unskewed.monotonic()
    }
}

/// The tablets of the only node of a region.
#[derive(Default)]
pub struct LocalTablets {
    tablets: RwLock<BTreeMap<TabletId, Tablet>>,
    /// Stopped tablets that are to be restarted.
    stopped: Mutex<BTreeSet<TabletId>>,
    known: Mutex<BTreeSet<TabletId>>,
    /// Makes `apply_remote` fail as if no tablet had a leader.
    pub leaderless: AtomicBool,
    /// Calls that failed because of `leaderless`.
    pub leaderless_calls: AtomicU64,
}

impl LocalTablets {
    pub fn get(&self, tablet: TabletId) -> Result<Tablet> {
        let found = self.tablets.read().get(&tablet).cloned();
        found.ok_or_else(|| Error::unavailable(Reason::NoLeader, "not started yet", Duration::from_millis(50)))
    }
}

#[async_trait]
impl TabletAccess for LocalTablets {
    fn local(&self) -> Vec<Tablet> {
        self.tablets.read().values().cloned().collect()
    }

    async fn apply_remote(&self, tablet: TabletId, command: Bytes) -> Result<Bytes> {
        if self.leaderless.load(Ordering::Relaxed) {
            // First the dead leader is unreachable, then no leader is known.
            let reason = match self.leaderless_calls.fetch_add(1, Ordering::Relaxed) {
                0 => Reason::PeerUnreachable,
                _ => Reason::NoLeader,
            };
            let delay = Duration::from_millis(100);
            return Err(Error::unavailable(reason, "no leader", delay));
        }
        self.get(tablet)?.apply_remote(command).await
    }

    async fn call(&self, tablet: TabletId, call: TabletCall) -> Result<TabletReply> {
        tablet_call::serve(&self.get(tablet)?, call).await
    }

    async fn set_schema(&self, tablet: TabletId, schema: Arc<TableSchema>) -> Result<()> {
        self.get(tablet)?.set_schema(schema).await
    }

    async fn remote_reports(&self) -> Vec<Result<NodeReport>> {
        Vec::new()
    }
}

/// Selects calls to a peer.
pub type Calls = fn(&PeerCall) -> bool;

pub const COPY_FILTER: Calls = |call| matches!(call, PeerCall::CopyFilter(_));
pub const JOIN_ROUND: Calls = |call| matches!(call, PeerCall::JoinRound(_));
/// Includes `JoinRound`, which has the same response.
const ROUND_STATUS: Calls = |call| matches!(call, PeerCall::RoundStatus(_) | PeerCall::JoinRound(_));

/// Injected faults for one direction of a link.
#[derive(Default)]
pub struct Wire {
    /// Every call fails.
    pub partitioned: AtomicBool,
    /// Every message arrives twice.
    pub duplicate: AtomicBool,
    /// Drops every n-th response after delivering the message; 0 = none.
    pub drop_every_nth_response: AtomicU64,
    /// Delays messages by up to this many milliseconds, which reorders them.
    pub delay_ms_max: AtomicU64,
    /// Delays every request by this many milliseconds.
    pub latency_ms: AtomicU64,
    /// Holds messages in flight while set.
    pub hold: AtomicBool,
    /// These calls fail.
    refused: Mutex<Option<Calls>>,
    /// Drops the response to the next `JoinRound`, and refuses `RoundStatus` from then on.
    pub cut_after_join: AtomicBool,
    /// `identify` fails, so the sender learns about the link only from its streams.
    pub refuse_identify: AtomicBool,
    /// Removes the families from responses to `identify`, so that rows overtake their schema change.
    pub hide_families: AtomicBool,
    /// Messages delivered so far.
    pub ships: AtomicU64,
    /// Holds the entry batches of copies in flight once this many have been delivered; 0 = no limit.
    pub entry_batches_max: AtomicU64,
    /// Entry batches of copies delivered so far.
    pub entry_batches: Mutex<Vec<ShipCopy>>,
    /// Delays each entry batch by this many milliseconds.
    pub entry_batch_delay_ms: AtomicU64,
    /// Calls of verifications so far.
    pub verify_calls: AtomicU64,
    /// Drops the fields of scans and their results that 0.2.0 does not know.
    pub has_old_scans: AtomicBool,
}

impl Wire {
    async fn travel(&self) {
        let latency_ms = self.latency_ms.load(Ordering::Relaxed);
        if latency_ms > 0 {
            tokio::time::sleep(Duration::from_millis(latency_ms)).await;
        }
    }

    pub fn refuse(&self, calls: Option<Calls>) {
        *self.refused.lock() = calls;
    }
}

/// All links between all regions of a test.
pub struct Wires {
    regions: RwLock<BTreeMap<String, Replicator>>,
    wires: Mutex<BTreeMap<(String, String), Arc<Wire>>>,
    /// The objects in the witness, which each region reaches over its wire to `witness`.
    pub witness: Mutex<BTreeMap<String, String>>,
    rng_source: RngSource,
}

impl Wires {
    pub fn new(seed: u64) -> Arc<Wires> {
        Arc::new(Wires {
            regions: RwLock::default(),
            wires: Mutex::default(),
            witness: Mutex::default(),
            rng_source: RngSource::from_seed(seed),
        })
    }

    pub fn wire(&self, from: &str, to: &str) -> Arc<Wire> {
        let mut wires = self.wires.lock();
        wires.entry((from.to_owned(), to.to_owned())).or_default().clone()
    }

    /// Keeps the schema changes of the other regions from `region`, or lets them pass.
    pub fn hide_families_from(&self, region: &str, hide: bool) {
        for other in self.regions.read().keys() {
            self.wire(region, other).hide_families.store(hide, Ordering::Relaxed);
        }
    }
}

struct Connector {
    from: String,
    wires: Arc<Wires>,
}

impl PeerConnector for Connector {
    fn link(&self, peer: &PeerRecord) -> Arc<dyn PeerLink> {
        Arc::new(TestLink {
            wire: self.wires.wire(&self.from, &peer.name),
            to: peer.name.clone(),
            wires: self.wires.clone(),
        })
    }
}

struct TestLink {
    to: String,
    wire: Arc<Wire>,
    wires: Arc<Wires>,
}

fn unreachable() -> Error {
    Error::unavailable(
        Reason::PeerUnreachable,
        "the link is partitioned",
        Duration::from_millis(20),
    )
}

impl TestLink {
    fn reach(&self) -> Result<Replicator> {
        if self.wire.partitioned.load(Ordering::Relaxed) {
            return Err(unreachable());
        }
        self.wires.regions.read().get(&self.to).cloned().ok_or_else(unreachable)
    }
}

#[async_trait]
impl PeerLink for TestLink {
    async fn identify(&self, caller: RegionIdentity, query: FamilyQuery) -> Result<PeerIdentity> {
        self.wire.travel().await;
        if self.wire.refuse_identify.load(Ordering::Relaxed) {
            return Err(unreachable());
        }
        let mut identity = self.reach()?.on_identify(caller, query).await?;
        if self.wire.hide_families.load(Ordering::Relaxed) {
            identity.links.iter_mut().for_each(|note| note.families = None);
        }
        Ok(identity)
    }

    async fn release_table(&self, request: ReleaseTable) -> Result<()> {
        self.reach()?.on_release_table(request).await
    }

    async fn call(&self, from: RegionIdentity, mut call: PeerCall) -> Result<PeerReply> {
        self.wire.travel().await;
        let has_old_scans = self.wire.has_old_scans.load(Ordering::Relaxed);
        if let PeerCall::Verify(request) = &mut call {
            self.wire.verify_calls.fetch_add(1, Ordering::Relaxed);
            if let Some(Step::Digest(scan) | Step::List(scan)) = &mut request.task.step {
                scan.timestamps.take_if(|_| has_old_scans);
            }
        }
        let refused = *self.wire.refused.lock();
        if refused.is_some_and(|is_refused| is_refused(&call)) {
            return Err(unreachable());
        }
        // The cut precedes the join, so that no concurrent poll can see its effect.
        let is_cut = JOIN_ROUND(&call) && self.wire.cut_after_join.swap(false, Ordering::Relaxed);
        if is_cut {
            self.wire.refuse(Some(ROUND_STATUS));
        }
        let mut response = self.reach()?.on_call(from, call).await;
        if let Ok(PeerReply::Scanned(scanned)) = &mut response {
            scanned.stored_bytes.take_if(|_| has_old_scans);
        }
        if is_cut { Err(unreachable()) } else { response }
    }

    async fn ship_copy(&self, entry_batch: ShipCopy, _: Duration) -> Result<()> {
        let wire = &self.wire;
        tokio::time::sleep(Duration::from_millis(wire.entry_batch_delay_ms.load(Ordering::Relaxed))).await;
        let is_held = || {
            let limit = wire.entry_batches_max.load(Ordering::Relaxed) as usize;
            wire.hold.load(Ordering::Relaxed) || (limit > 0 && wire.entry_batches.lock().len() >= limit)
        };
        while is_held() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let region = self.reach()?;
        if wire.duplicate.load(Ordering::Relaxed) {
            let _dropped_response = region.on_ship_copy(entry_batch.clone()).await;
        }
        region.on_ship_copy(entry_batch.clone()).await?;
        let mut entry_batches = wire.entry_batches.lock();
        entry_batches.push(entry_batch);
        let each = wire.drop_every_nth_response.load(Ordering::Relaxed);
        if each > 0 && (entry_batches.len() as u64).is_multiple_of(each) {
            Err(unreachable())
        } else {
            Ok(())
        }
    }

    async fn ship(&self, ship: Ship, timeout: Duration) -> Result<Shipped> {
        self.wire.travel().await;
        let delay_ms_max = self.wire.delay_ms_max.load(Ordering::Relaxed);
        if delay_ms_max > 0 {
            let delay_ms = self.wires.rng_source.range(0..delay_ms_max);
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        // A held wire models a slow transfer, which does not time out.
        while self.wire.hold.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let region = self.reach()?;
        if self.wire.duplicate.load(Ordering::Relaxed) {
            let _dropped_response = region.on_ship(ship.clone()).await;
        }
        let response = tokio::time::timeout(timeout, region.on_ship(ship)).await;
        let response = response.unwrap_or_else(|_| Err(unreachable()));
        let count = self.wire.ships.fetch_add(1, Ordering::Relaxed) + 1;
        let each = self.wire.drop_every_nth_response.load(Ordering::Relaxed);
        if each > 0 && count.is_multiple_of(each) {
            return Err(unreachable());
        }
        self.reach()?;
        response
    }
}

struct NoForwarding;

impl CatalogForward for NoForwarding {
    fn propose_at(&self, _: NodeId, _: Bytes) -> futures::future::BoxFuture<'static, Result<Bytes>> {
        Box::pin(async { Err(Error::internal("a region of one node forwards nothing")) })
    }
}

/// One region of one node.
pub struct Region {
    pub name: String,
    pub id: RegionId,
    pub catalog: Catalog,
    pub local: Arc<LocalTablets>,
    pub replicator: Replicator,
    pub clock: Arc<SkewedClock>,
    pub metrics: Metrics,
    rng_source: RngSource,
    settings: ReplicationSettings,
    host: Host,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

/// The defaults, which tolerate a busy machine.
fn consensus() -> ConsensusSettings {
    ConsensusSettings::default()
}

async fn open_host(dir: &std::path::Path, rng_source: &RngSource) -> Host {
    let network = MemoryNetwork::new();
    let options = HostOptions {
        node: NODE,
        log: MemoryLog::new(),
        snapshot_dir: dir.join("snapshots"),
        transport: network.transport(NODE),
        settings: consensus(),
        rng_source: rng_source.fork(),
        metrics: tidemark_runtime::Metrics::new(),
        clock: TokioClock::shared(),
    };
    let host = Host::open(options).await.unwrap();
    network.attach(NODE, host.clone());
    host
}

pub fn replication() -> ReplicationSettings {
    ReplicationSettings {
        ship_bytes_max: 8 << 10,
        ship_linger_ms: 2,
        copy_entry_batch_bytes_max: 16 << 10,
        copy_record_interval_ms: 0,
        retry_delay_ms: 20,
        retry_delay_max_ms: 200,
        ack_interval_ms: 50,
        reconcile_interval_ms: 20,
        heartbeat_interval_ms: 50,
        lag_warn_ms: 1_000,
        admin_timeout_ms: 20_000,
        ..ReplicationSettings::default()
    }
}

impl Region {
    /// Starts a region and waits until its catalog serves.
    pub async fn start(name: &str, region_id: u16, wires: &Arc<Wires>, tablets: TabletSettings) -> Region {
        Region::start_with(name, region_id, wires, tablets, replication()).await
    }

    /// Like `start`, with the given replication settings.
    pub async fn start_with(
        name: &str,
        region_id: u16,
        wires: &Arc<Wires>,
        tablets: TabletSettings,
        settings: ReplicationSettings,
    ) -> Region {
        let dir = tempfile::tempdir().unwrap();
        let rng_source = wires.rng_source.fork();
        let clock = Arc::new(SkewedClock::default());
        let shared: SharedClock = clock.clone();
        let host = open_host(dir.path(), &rng_source).await;
        let catalog = Catalog::start(CatalogOptions {
            host: host.clone(),
            dir: dir.path().join("catalog"),
            cluster: format!("{name}-cluster"),
            region_name: name.to_owned(),
            region: RegionId(region_id),
            node: NODE,
            clock: shared.clone(),
            rng_source: rng_source.fork(),
            forward: Arc::new(NoForwarding),
            initial_voters: BTreeSet::from([NODE]),
            bootstrap_delay: std::time::Duration::ZERO,
            joined: None,
            version_gate: Default::default(),
        })
        .await
        .unwrap();
        let (local, tasks, metrics) = (Arc::new(LocalTablets::default()), Tasks::new(), Metrics::new());
        tasks.spawn(
            "tablets",
            run_tablets(
                catalog.clone(),
                host.clone(),
                local.clone(),
                shared.clone(),
                tasks.clone(),
                tablets,
                Duration::from_millis(settings.reconcile_interval_ms),
            ),
        );
        let replicas = local.clone();
        let delivery = tidemark_control::schema_delivery::run(
            catalog.clone(),
            move || replicas.local(),
            shared.clone(),
            Default::default(),
        );
        tasks.spawn("schema-delivery", delivery);
        let replicator = Replicator::start(ReplicatorOptions {
            system_clock: TokioClock::shared(),
            witnesses: witness::open(wires, name),
            enforces_grants: false,
            address: format!("{name}.example:7311"),
            catalog: catalog.clone(),
            tablets: local.clone(),
            peers: Arc::new(Connector {
                from: name.to_owned(),
                wires: wires.clone(),
            }),
            clock: shared,
            rng_source: rng_source.fork(),
            tasks: tasks.clone(),
            metrics: metrics.clone(),
            settings: settings.clone(),
        });
        wires.regions.write().insert(name.to_owned(), replicator.clone());
        let region = Region {
            name: name.to_owned(),
            id: RegionId(region_id),
            catalog,
            local,
            replicator,
            clock,
            metrics,
            rng_source,
            settings,
            host,
            tasks,
            _dir: dir,
        };
        until("the catalog is bootstrapped", || {
            region.catalog.view().cluster_id.is_some()
        })
        .await;
        region.register_node().await;
        region
    }

    async fn register_node(&self) {
        let register = Command::RegisterNode {
            id: NODE,
            address: format!("{}.example:7311", self.name),
            zone: "a".into(),
            version: "0".into(),
            now_ms: 1,
            incarnation: String::new(),
            supported: tidemark_base::VersionRange::RELEASE,
        };
        self.catalog.execute(register).await.unwrap();
    }

    pub fn view(&self) -> Arc<CatalogView> {
        self.catalog.view()
    }

    pub fn state(&self, table: &str) -> tidemark_base::CopyState {
        self.view().table(table).unwrap().state(self.id)
    }

    pub async fn add_peer(&self, peer: &Region) {
        let record = PeerRecord {
            name: peer.name.clone(),
            region: peer.id,
            addresses: vec![format!("{}.example:7311", peer.name)],
            cluster_id: None,
        };
        self.catalog.execute(Command::PutPeer(record)).await.unwrap();
    }

    pub async fn create_table(&self, table: &str, families: &[&str], split_at: &[&str]) {
        let create = Command::CreateTable {
            request_id: RequestId::random(&self.rng_source),
            name: table.to_owned(),
            families: families.iter().map(|name| FamilySpec::new(*name)).collect(),
            split_at: split_at
                .iter()
                .map(|row| Bytes::copy_from_slice(row.as_bytes()))
                .collect(),
            max_future_micros: None,
            precision: None,
            if_not_exists: false,
            is_restore: false,
            settings: Default::default(),
        };
        self.catalog.execute(create).await.unwrap();
        self.table_ready(table).await;
    }

    pub async fn add_family(&self, table: &str, family: &str) {
        self.alter(table, vec![FamilySpec::new(family)], Vec::new(), &[]).await;
    }

    pub async fn drop_family(&self, table: &str, family: &str) {
        self.alter(table, Vec::new(), Vec::new(), &[family]).await;
    }

    /// Replaces a family's settings.
    pub async fn set_family(&self, table: &str, family: FamilySpec) {
        self.alter(table, Vec::new(), vec![family.into()], &[]).await;
    }

    pub async fn change_family(&self, table: &str, change: FamilyChange) {
        self.alter(table, Vec::new(), vec![change], &[]).await;
    }

    /// Commits a change in this region only, like a command that is interrupted before it reaches the peers.
    pub async fn alter(&self, table: &str, add: Vec<FamilySpec>, set: Vec<FamilyChange>, drop: &[&str]) {
        self.catalog
            .execute(self.alteration(table, add, set, drop))
            .await
            .unwrap();
        self.table_ready(table).await;
    }

    /// Runs the whole command.
    pub async fn alter_everywhere(&self, table: &str, set: Vec<FamilyChange>, drop: &[&str]) -> Result<()> {
        let alter = self.alteration(table, Vec::new(), set, drop);
        self.replicator.alter_table(alter).await.map(|_| ())
    }

    pub fn alteration(&self, table: &str, add: Vec<FamilySpec>, set: Vec<FamilyChange>, drop: &[&str]) -> Command {
        Command::AlterTable {
            request_id: RequestId::random(&self.rng_source),
            name: table.to_owned(),
            add,
            set,
            drop: drop.iter().map(|family| (*family).to_owned()).collect(),
            max_future_micros: None,
            precision: None,
            max_rpo: Default::default(),
            history_micros: None,
            changes_micros: None,
            is_local: None,
            rollup: None,
            restore: None,
        }
    }

    /// Splits the tablet that holds `at`. The parent keeps running, as a retired tablet does.
    pub async fn split(&self, table: &str, at: &str) {
        let (view, at) = (self.view(), Bytes::copy_from_slice(at.as_bytes()));
        let record = view.route(view.table(table).unwrap().id, &at).unwrap();
        let change = |steps, change| Command::ChangeTablet {
            tablet: record.id,
            revision: record.revision + steps,
            change,
        };
        let begin = TabletChange::Split {
            at: at.clone(),
            tablets_max: None,
        };
        self.catalog.execute(change(0, begin)).await.unwrap();
        let [left, right] = self.view().tablets[&record.id]
            .children()
            .unwrap()
            .map(|child| child.id);
        let parent = self.local.get(record.id).unwrap();
        parent.retire(&Split { at, left, right }).await.unwrap();
        for child in [left, right] {
            parent.clone_child(child).await.unwrap();
        }
        self.catalog.execute(change(1, TabletChange::Finish)).await.unwrap();
        self.table_ready(table).await;
    }

    /// The phase of the table's latest sync round.
    pub fn phase(&self, table: &str) -> Option<SyncPhase> {
        Some(self.view().table(table)?.sync.as_ref()?.phase)
    }

    /// Runs `enable`, and abandons the call once `condition` holds.
    pub async fn enable_until(&self, table: &str, peer: &str, condition: impl Fn() -> bool) {
        let enabling = async {
            let _ = self.replicator.enable(table, peer).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = enabling => {}
            () = until("the round reaches the fault", condition) => {}
        }
    }

    /// Waits until every tablet of the table has a leader and the current schema.
    pub async fn table_ready(&self, table: &str) {
        until("the table's tablets are ready", || {
            let view = self.view();
            let Some(record) = view.table(table) else { return false };
            view.tablets_of(record.id).all(|tablet| {
                self.local.get(tablet.id).is_ok_and(|tablet| {
                    tablet.group().status().leader_ready
                        && tablet.schema().is_some_and(|schema| schema.revision >= record.revision)
                })
            })
        })
        .await;
    }

    /// The table's tablets in range order.
    pub fn tablets(&self, table: &str) -> Vec<Tablet> {
        let view = self.view();
        let record = view.table(table).expect("the table was created");
        view.tablets_of(record.id)
            .map(|tablet| self.local.get(tablet.id).unwrap())
            .collect()
    }

    /// Writes a batch whose rows are all in one tablet, with retries. Returns the first row's commit timestamp.
    pub async fn write(&self, table: &str, batch: &PackedBatch) -> CommitTs {
        let key = batch.rows().next().unwrap().key().to_vec();
        let deadline = self.clock.monotonic() + TIMEOUT;
        loop {
            let id = {
                let view = self.view();
                view.route(view.table(table).unwrap().id, &key).unwrap().id
            };
            let written = self.local.get(id).unwrap().write(batch.clone(), 0).await;
            match written {
                Ok(outcome) => {
                    assert!(outcome.failures.is_empty(), "{:?}", outcome.failures);
                    return outcome.first_commit_ts.expect("rows were written");
                }
                Err(error) if error.kind().is_retryable() && self.clock.monotonic() < deadline => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Writes one cell.
    pub async fn put(&self, table: &str, row: &str, family: &str, value: &str) -> CommitTs {
        self.write(table, &cell(row, family, value)).await
    }

    /// Every visible cell: row, family, qualifier, timestamp, value.
    pub fn cells(&self, table: &str) -> oracle::Cells {
        oracle::visible(self.row_entries(table))
    }

    pub fn row_entries(&self, table: &str) -> Vec<tidemark_base::row_entry::RowEntry> {
        let tablets = self.tablets(table);
        tablets
            .iter()
            .flat_map(|tablet| tablet.engine().unwrap().entries().unwrap())
            .collect()
    }

    /// The sum of all tablets' digests: cell count, content hash and commit timestamp hash.
    pub async fn digest(&self, table: &str) -> (u64, u128, u128) {
        let mut sum = (0, 0u128, 0u128);
        for tablet in self.tablets(table) {
            let digest = tablet.digest(RowRange::all(), 0, ()).await.unwrap();
            sum.0 += digest.cells;
            sum.1 = sum.1.wrapping_add(digest.content_hash);
            sum.2 = sum.2.wrapping_add(digest.commit_ts_hash);
        }
        sum
    }

    pub async fn status(&self, table: &str) -> LinkStatus {
        let mut links = self.replicator.status(Some(table), true).await.unwrap();
        assert_eq!(links.len(), 1, "one link");
        links.remove(0)
    }

    pub async fn status_with(&self, table: &str, peer: &str) -> LinkStatus {
        let links = self.replicator.status(Some(table), true).await.unwrap();
        links
            .into_iter()
            .find(|link| link.peer == peer)
            .expect("the link is there")
    }

    /// Waits until the link's status satisfies `predicate`.
    pub async fn until_status(&self, table: &str, what: &str, predicate: impl Fn(&LinkStatus) -> bool) -> LinkStatus {
        let deadline = self.clock.monotonic() + TIMEOUT;
        loop {
            let status = self.status(table).await;
            if predicate(&status) {
                return status;
            }
            assert!(self.clock.monotonic() < deadline, "{what}: {status:#?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops every tablet as in a crash. They reopen from their last flush and the log.
    pub async fn restart_tablets(&self) {
        let tablets: Vec<Tablet> = self.local.local();
        for tablet in tablets {
            self.local.tablets.write().remove(&tablet.descriptor().tablet);
            tablet.stop().await;
            self.local.stopped.lock().insert(tablet.descriptor().tablet);
        }
    }

    /// Replaces the replicator, as if the node had restarted at `address`.
    pub fn restart_replicator(&mut self, wires: &Arc<Wires>, address: &str) {
        self.replicator.stop();
        self.replicator = Replicator::start(ReplicatorOptions {
            system_clock: TokioClock::shared(),
            witnesses: witness::open(wires, &self.name),
            enforces_grants: false,
            address: address.to_owned(),
            catalog: self.catalog.clone(),
            tablets: self.local.clone(),
            peers: Arc::new(Connector {
                from: self.name.clone(),
                wires: wires.clone(),
            }),
            clock: self.clock.clone(),
            rng_source: self.rng_source.fork(),
            tasks: self.tasks.clone(),
            metrics: Metrics::new(),
            settings: self.settings.clone(),
        });
        wires.regions.write().insert(self.name.clone(), self.replicator.clone());
    }

    pub fn skew(&self, by: Duration) {
        let micros = i64::try_from(by.as_micros()).unwrap();
        self.clock.skew_micros.fetch_add(micros, Ordering::Relaxed);
    }

    pub async fn stop(self) {
        self.replicator.stop();
        self.tasks.abort_all();
        self.host.shutdown(Duration::from_secs(2)).await;
    }
}

/// Starts the tablets that the catalog knows, and maintains them.
async fn run_tablets(
    catalog: Catalog,
    host: Host,
    local: Arc<LocalTablets>,
    clock: SharedClock,
    tasks: Tasks,
    settings: TabletSettings,
    interval: Duration,
) {
    let factory = Arc::new(MemoryFactory::new());
    loop {
        let view = catalog.view();
        for record in view.tablets.values() {
            let again = local.stopped.lock().remove(&record.id);
            if !local.known.lock().insert(record.id) && !again {
                continue;
            }
            let descriptor = TabletDescriptor {
                tablet: record.id,
                table: record.table,
                table_name: view
                    .table_by_id(record.table)
                    .map(|table| table.name.clone())
                    .unwrap_or_default(),
                range: record.range.clone(),
            };
            let tablet = Tablet::start(TabletOptions {
                decoding_memory: tidemark_runtime::ByteBudget::new(32 << 20),
                evaluation_memory: tidemark_runtime::ByteBudget::new(64 << 20),
                descriptor,
                host: host.clone(),
                factory: factory.clone(),
                clock: clock.clone(),
                clock_verdict: ClockVerdict::new(clock.clone()),
                tasks: tasks.clone(),
                settings: settings.clone(),
                initial_schema: None,
                metrics: Metrics::new(),
            })
            .await
            .unwrap();
            if record.origin == Origin::Founded {
                tablet.group().initialize(BTreeSet::from([NODE])).await.unwrap();
            }
            local.tablets.write().insert(record.id, tablet);
        }
        for tablet in local.local() {
            tablet.maintain().await;
        }
        tokio::time::sleep(interval).await;
    }
}

/// Tablet settings with a short closed-timestamp interval.
pub fn tablet_settings() -> TabletSettings {
    TabletSettings {
        closed_timestamp_interval_ms: 50,
        ..TabletSettings::default()
    }
}

/// Waits for a condition, with a deadline.
pub async fn until(what: &str, holds: impl Fn() -> bool) {
    let clock = TokioClock::default();
    while !holds() {
        assert!(clock.monotonic() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A batch of one cell with qualifier `q` and timestamp 1.
pub fn cell(row: &str, family: &str, value: &str) -> PackedBatch {
    let mut batch = BatchBuilder::new();
    batch.begin_row(row.as_bytes()).unwrap();
    batch
        .put(FamilyId::derive(family, 0), b"q", 1, value.as_bytes())
        .unwrap();
    batch.end_row().unwrap();
    batch.finish().unwrap()
}

/// Two regions that are registered as each other's peer.
pub async fn east_and_west(seed: u64) -> (Arc<Wires>, Region, Region) {
    let wires = Wires::new(seed);
    let east = Region::start("east", 1, &wires, tablet_settings()).await;
    let west = Region::start("west", 2, &wires, tablet_settings()).await;
    east.add_peer(&west).await;
    west.add_peer(&east).await;
    (wires, east, west)
}

/// Waits until all regions have the same cells with the same commit timestamps.
pub async fn until_equal(table: &str, regions: &[&Region]) {
    let clock = TokioClock::default();
    loop {
        let mut digests = Vec::new();
        for region in regions {
            digests.push(region.digest(table).await);
        }
        if digests.windows(2).all(|pair| pair[0] == pair[1]) && settled(table, regions).await {
            return;
        }
        if clock.monotonic() > TIMEOUT {
            let mut all = Vec::new();
            for region in regions {
                all.push(region.replicator.status(Some(table), true).await.unwrap());
            }
            panic!("the regions do not become equal: {digests:?}\n{all:#?}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// True if no region has an unapplied write.
async fn settled(table: &str, regions: &[&Region]) -> bool {
    for region in regions {
        let links = region.replicator.status(Some(table), false).await.unwrap();
        if links.iter().any(|link| link.lag_ms > 0 || !link.lag_exact) {
            return false;
        }
    }
    true
}
