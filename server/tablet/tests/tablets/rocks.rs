//! Tablets on RocksDB: the factory's directory handling, snapshot install, log replay after a restart, and expiry.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::schema::Layout;
use tidemark_base::{
    BatchBuilder, ErrorKind, FamilyId, FamilySettings, GroupId, NodeId, PackedBatch, ReadSpec, RegionId, RowRange,
    TableId, TableSchema, TabletId,
};
use tidemark_consensus::testing::MemoryNetwork;
use tidemark_consensus::{ConsensusSettings, Host, HostOptions, MemoryLog};
use tidemark_engine::{Engine, EngineError, RocksSettings, RocksShared};
use tidemark_runtime::{Clock, ClockVerdict, Metrics, SharedClock, SystemClock, Tasks};
use tidemark_tablet::{
    EngineFactory, Note, RocksFactory, Tablet, TabletDescriptor, TabletOptions, TabletSettings, WriteOutcome,
};
use xxhash_rust::xxh3::xxh3_64;

const TABLET: TabletId = TabletId(7);
const TIMEOUT: Duration = Duration::from_secs(30);

fn factory(root: &Path) -> RocksFactory {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    RocksFactory::new(root.to_path_buf(), shared, SystemClock::shared()).unwrap()
}

#[test]
fn files_are_set_aside_with_their_notes_once_no_read_uses_them() {
    let root = tempfile::tempdir().unwrap();
    let factory = factory(root.path());
    let engine = factory.open(TABLET).unwrap();
    put_state(&engine, b"old");
    engine.flush().unwrap();
    factory.write_note(TABLET, Note::Damage, Some("bad")).unwrap();
    assert!(factory.set_aside(TABLET).is_err());
    assert_eq!(factory.read_note(TABLET, Note::Damage), Ok(Some("bad".to_owned())));
    drop(engine);
    factory.set_aside(TABLET).unwrap();
    assert_eq!(factory.read_note(TABLET, Note::Damage), Ok(None));
    assert_eq!(factory.open(TABLET).unwrap().state(b"x"), Ok(None));
    let aside = root.path().join(format!("{TABLET}.damaged"));
    assert!(aside.join("DAMAGED").exists());
    factory.destroy(TABLET).unwrap();
    assert!(!aside.exists());
}

/// INV-158.
#[test]
fn an_engine_that_closes_late_leaves_the_files_of_its_successor_alone() {
    let root = tempfile::tempdir().unwrap();
    let factory = factory(root.path());
    let former = factory.open(TABLET).unwrap();
    put_state(&former, b"old");
    former.flush().unwrap();
    factory.destroy(TABLET).unwrap();
    assert!(matches!(factory.open(TABLET), Err(EngineError::Io(_))));
    drop(former);
    assert_eq!(factory.open(TABLET).unwrap().state(b"x"), Ok(None));
}

#[test]
fn a_flush_after_the_removal_of_its_replica_is_cancelled_and_poisons_nothing() {
    let root = tempfile::tempdir().unwrap();
    let factory = factory(root.path());
    let engine = factory.open(TABLET).unwrap();
    put_state(&engine, b"unflushed");
    factory.destroy(TABLET).unwrap();
    assert_eq!(engine.flush().err(), Some(EngineError::Cancelled));
}

#[test]
fn a_lost_or_damaged_current_or_manifest_is_corruption_and_deletes_no_data() {
    for (name, is_deleted) in [
        ("CURRENT", true),
        ("CURRENT", false),
        ("MANIFEST", true),
        ("MANIFEST", false),
    ] {
        let root = tempfile::tempdir().unwrap();
        let factory = factory(root.path());
        let engine = factory.open(TABLET).unwrap();
        put_state(&engine, b"old");
        engine.flush().unwrap();
        drop(engine);
        let find = |part: &str| {
            let files = std::fs::read_dir(root.path().join(format!("{TABLET}/data-1"))).unwrap();
            let found = files
                .flatten()
                .find(|file| file.file_name().to_string_lossy().contains(part));
            found.unwrap().path()
        };
        let (path, sst) = (find(name), find(".sst"));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[10] ^= 1;
        if is_deleted {
            std::fs::remove_file(&path).unwrap()
        } else {
            std::fs::write(&path, bytes).unwrap()
        }
        let opened = factory.open(TABLET).map(drop);
        assert!(matches!(opened, Err(EngineError::Corruption(_))), "{name}: {opened:?}");
        assert!(sst.exists());
    }
}

fn put_state(engine: &Arc<dyn Engine>, value: &[u8]) {
    let mut batch = engine.write_batch();
    batch.put_state(b"x", value);
    batch.commit().unwrap();
    engine.flush().unwrap();
}

fn state(engine: &Arc<dyn Engine>) -> Option<Bytes> {
    engine.state(b"x").unwrap()
}

#[test]
fn a_checkpoint_replaces_an_engine_that_is_still_being_read() {
    let root = tempfile::tempdir().unwrap();
    let factory = factory(&root.path().join("tablets"));
    let old = factory.open(TABLET).unwrap();
    put_state(&old, b"old");
    let other = factory.open(TabletId(8)).unwrap();
    put_state(&other, b"new");
    let checkpoint = root.path().join("checkpoint");
    other.checkpoint(&checkpoint).unwrap();

    let new = factory.install(TABLET, &checkpoint).unwrap();
    assert_eq!(state(&new).unwrap(), &b"new"[..]);
    assert_eq!(state(&old).unwrap(), &b"old"[..], "the old engine stays readable");
    let dir = root.path().join("tablets/tablet-7");
    assert!(dir.join("data-1").exists() && dir.join("data-2").exists());
    drop(old);
    factory.advance_log_clock(TABLET, 1);
    assert!(
        !dir.join("data-1").exists(),
        "the old slot is deleted after its last reader"
    );
    drop(new);
    let again = factory.open(TABLET).unwrap();
    assert_eq!(state(&again).unwrap(), &b"new"[..]);
    drop(again);
    factory.destroy(TABLET).unwrap();
    assert!(!dir.exists());
    assert_eq!(state(&factory.open(TABLET).unwrap()), None);
}

async fn open_host(root: &Path, network: &Arc<MemoryNetwork>) -> Host {
    let options = HostOptions {
        node: NodeId(1),
        log: MemoryLog::new(),
        snapshot_dir: root.join("snapshots"),
        transport: network.transport(NodeId(1)),
        settings: ConsensusSettings::default(),
        rng_source: tidemark_runtime::RngSource::from_os(),
        metrics: Metrics::new(),
        clock: SystemClock::shared(),
    };
    Host::open(options).await.unwrap()
}

async fn write(tablet: &Tablet, batch: PackedBatch) -> WriteOutcome {
    loop {
        match tablet.write(batch.clone(), 0).await {
            // The proposer learns of leadership slightly after the group does.
            Err(early) if early.kind() == ErrorKind::NotLeader => tokio::time::sleep(Duration::from_millis(5)).await,
            outcome => return outcome.unwrap(),
        }
    }
}

async fn start(host: &Host, factory: Arc<dyn EngineFactory>, family: FamilySettings, clock: SharedClock) -> Tablet {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families.push(family);
    let tablet = Tablet::start(TabletOptions {
        decoding_memory: tidemark_runtime::ByteBudget::new(32 << 20),
        evaluation_memory: tidemark_runtime::ByteBudget::new(64 << 20),
        descriptor: TabletDescriptor {
            tablet: TABLET,
            table: TableId(1),
            table_name: "telemetry".to_owned(),
            range: RowRange::all(),
        },
        host: host.clone(),
        factory,
        clock: clock.clone(),
        clock_verdict: ClockVerdict::new(clock),
        tasks: Tasks::new(),
        settings: TabletSettings::default(),
        initial_schema: Some(Arc::new(schema)),
        metrics: Metrics::new(),
    })
    .await
    .unwrap();
    tablet.group().initialize(BTreeSet::from([NodeId(1)])).await.unwrap();
    tablet.group().wait_leader_ready(TIMEOUT).await.unwrap();
    let deadline = std::time::Instant::now() + TIMEOUT;
    while tablet.schema().is_none() {
        assert!(std::time::Instant::now() < deadline, "no schema");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tablet
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tablet_restarts_from_its_files_and_log() {
    let root = tempfile::tempdir().unwrap();
    let factory: Arc<dyn EngineFactory> = Arc::new(factory(&root.path().join("tablets")));
    let network = MemoryNetwork::new();
    let host = open_host(root.path(), &network).await;
    let mut handles = Vec::new();
    for round in 0..3u8 {
        let tablet = start(
            &host,
            factory.clone(),
            FamilySettings::new("f", 0),
            SystemClock::shared(),
        )
        .await;
        let mut builder = BatchBuilder::new();
        for i in 0..100u8 {
            builder.begin_row(&[round, i]).unwrap();
            builder.put(FamilyId::derive("f", 0), b"q", 5, &[i]).unwrap();
            builder.end_row().unwrap();
        }
        let batch = builder.finish().unwrap();
        let outcome = write(&tablet, batch).await;
        assert_eq!(outcome.rows_written, 100);
        tablet.read_index().await.unwrap();
        let engine = tablet.engine().unwrap();
        let mut cursor = engine.read(&ReadSpec::default(), tablet.now_micros()).unwrap();
        let mut cells = 0;
        while cursor.advance().unwrap() {
            cells += 1;
        }
        assert_eq!(cells, 100 * (usize::from(round) + 1));
        drop(cursor);
        drop(engine);
        tablet.maintain().await;
        assert_eq!(tablet.error(), None);
        assert_eq!(tablet.group().id(), GroupId(7));
        tablet.stop().await;
        assert!(tablet.engine().is_err());
        // A remaining handle must not keep the engine open.
        handles.push(tablet);
    }
    host.shutdown(Duration::from_secs(1)).await;
}

/// INV-191: a restart must not make a backlog or a change log look larger than it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_feed_and_the_change_log_count_their_disk_space_from_the_start() {
    const PEER: RegionId = RegionId(2);
    let root = tempfile::tempdir().unwrap();
    let factory: Arc<dyn EngineFactory> = Arc::new(factory(&root.path().join("tablets")));
    let network = MemoryNetwork::new();
    let host = open_host(root.path(), &network).await;
    let family = FamilySettings::new("f", 0);
    let tablet = start(&host, factory.clone(), family.clone(), SystemClock::shared()).await;
    let mut schema = TableSchema::clone(&tablet.schema().unwrap());
    schema.revision += 1;
    schema.peers = vec![PEER];
    schema.changes_ms = NonZeroU64::new(3_600_000);
    tablet.set_schema(Arc::new(schema)).await.unwrap();
    for row in 0..16u64 {
        // A quarter of each value is incompressible.
        let words = (row * 4_096..(row + 1) * 4_096).map(|word| xxh3_64(&word.to_le_bytes()));
        let mut value = Vec::from_iter(words.flat_map(u64::to_le_bytes));
        value.resize(128 << 10, 0);
        let mut builder = BatchBuilder::new();
        builder.begin_row(&row.to_be_bytes()).unwrap();
        builder.put(family.id, b"q", 5, &value).unwrap();
        builder.end_row().unwrap();
        assert_eq!(write(&tablet, builder.finish().unwrap()).await.rows_written, 1);
    }
    tablet.read_index().await.unwrap();
    tablet.engine().unwrap().flush().unwrap();
    tablet.measure_logs_if_due().await;
    let on_disk = (512 << 10)..(600 << 10);
    assert!(
        on_disk.contains(&tablet.feed_disk_bytes()),
        "{:?}",
        tablet.disk_ratios()
    );
    tablet.stop().await;

    let tablet = start(&host, factory, family, SystemClock::shared()).await;
    assert!(tablet.replication_state().feed_bytes > 2 << 20);
    let backlog_bytes = tablet.backlog_bytes(PEER, 0).await;
    let changes_bytes = tablet.change_log_size().unwrap().kept_bytes;
    assert!(on_disk.contains(&backlog_bytes), "{backlog_bytes}");
    assert!(on_disk.contains(&changes_bytes), "{changes_bytes}");
    tablet.stop().await;
    host.shutdown(Duration::from_secs(1)).await;
}

/// The system's clocks, plus the seconds that the test has skipped.
#[derive(Default)]
struct SkippingClock(SystemClock, AtomicU64);

impl Clock for SkippingClock {
    fn now_micros(&self) -> i64 {
        self.0.now_micros() + self.1.load(Ordering::SeqCst) as i64 * 1_000_000
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic() + Duration::from_secs(self.1.load(Ordering::SeqCst))
    }
}

/// INV-70: the wall clock alone drops nothing, so an idle tablet has to advance and flush its log time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_tablet_drops_an_expired_partition_once_its_flushed_log_has_passed_it() {
    const HOUR_SECONDS: u64 = 3_600;
    let (root, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let host = open_host(root.path(), &network).await;
    let clock = Arc::new(SkippingClock::default());
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let factory = RocksFactory::new(root.path().join("tablets"), shared, clock.clone()).unwrap();
    let family = FamilySettings {
        layout: Layout::Series {
            block_micros: 1_000_000,
        },
        ttl_micros: Some(10 * HOUR_SECONDS as i64 * 1_000_000),
        ..FamilySettings::new("f", 0)
    };
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"r").unwrap();
    builder.put(family.id, b"q", clock.now_micros(), b"v").unwrap();
    builder.end_row().unwrap();
    let tablet = start(&host, Arc::new(factory), family, clock.clone()).await;
    write(&tablet, builder.finish().unwrap()).await;
    // The first seal by age carries the current time block over, and the second encodes it.
    for _ in 0..4 {
        tablet.seal_head_if_due().await;
        clock.1.fetch_add(HOUR_SECONDS, Ordering::SeqCst);
    }
    let engine = tablet.engine().unwrap();
    engine.flush().unwrap();
    clock.1.fetch_add(10 * HOUR_SECONDS, Ordering::SeqCst);
    tablet.drop_expired().await;
    assert!(engine.next_expiry_micros() < Some(clock.now_micros()) && !engine.is_empty().unwrap());
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !engine.is_empty().unwrap() {
        assert!(std::time::Instant::now() < deadline, "the partition was not dropped");
        tablet.maintenance_tick().await;
        tablet.drop_expired().await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tablet.stop().await;
    host.shutdown(Duration::from_secs(1)).await;
}
