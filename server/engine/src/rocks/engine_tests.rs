//! What only the inside shows: what is remembered of state records, and what is held while the store makes writers wait.

use super::*;
use crate::rocks::RocksSettings;
use rocksdb::MergeOperands;
use std::sync::atomic::AtomicBool;
use tidemark_base::schema::Compression;
use tidemark_base::{CellRef, CommitTs, RegionId};
use tidemark_runtime::ManualClock;

/// A tablet with a family that does not stand in the first layer: its writes take the lock of readers.
fn open(dir: &Path) -> RocksEngine {
    open_with(&RocksShared::new(RocksSettings::default()).unwrap(), dir)
}

fn open_with(shared: &Arc<RocksShared>, dir: &Path) -> RocksEngine {
    let engine = RocksEngine::open(dir, shared, ManualClock::new(1_000).shared()).unwrap();
    let mut schema = TableSchema::new(RegionId(1));
    let mut family = FamilySettings::new("f", 0);
    family.compression = Compression::Zstd;
    schema.families.push(family);
    engine.set_schema(Arc::new(schema));
    engine
}

fn put(engine: &RocksEngine, timestamp: i64) -> Result<(), EngineError> {
    let mut batch = engine.write_batch();
    batch.put_cell(CellRef {
        row: b"r",
        family: FamilyId::derive("f", 0),
        qualifier: b"q",
        timestamp,
        commit_ts: CommitTs {
            hlc: 1 << 16,
            ..CommitTs::MIN
        },
        value: b"v",
    });
    batch.commit()
}

#[test]
fn of_records_with_long_keys_nothing_is_remembered() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    let long = |n: u32| format!("quarantine {n}");
    let mut batch = engine.write_batch();
    batch.put_state(b"m", b"1");
    (0..100).for_each(|n| batch.put_state(long(n).as_bytes(), &[7; 1_000]));
    batch.commit().unwrap();
    engine.flush().unwrap();
    let mut batch = engine.write_batch();
    batch.put_state(b"m", b"2");
    (0..100).for_each(|n| batch.delete_state(long(n).as_bytes()));
    batch.commit().unwrap();
    let remembered: Vec<Vec<u8>> = engine.writer.lock().overwritten.keys().cloned().collect();
    assert_eq!(remembered, [state_key(b"m")]);
    assert_eq!(engine.durable_state(b"m"), Some("1".into()));
}

#[test]
fn who_must_not_wait_does_not_wait_for_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    put(&engine, 1).unwrap();
    let write = engine.ranges.write();
    assert_eq!(engine.range_tombstones(), 0);
    let read = engine.read_in_memory(&ReadSpec::default(), 0).map(|_| ());
    assert!(matches!(read, Err(EngineError::NotInMemory(_))), "{read:?}");
    drop(write);
    assert!(
        engine
            .read_in_memory(&ReadSpec::default(), 0)
            .unwrap()
            .advance()
            .unwrap()
    );
}

/// The store stops writers where a column family has that many files that no compaction has taken yet.
fn stop_writers_at(engine: &RocksEngine, files: &str) {
    let options = [("level0_stop_writes_trigger", files)];
    engine.db.set_options_cf(engine.row_entries_cf(1), &options).unwrap();
}

#[test]
fn a_writer_that_the_store_makes_wait_holds_no_lock() {
    /// While the writer waits; it would take the locks within microseconds.
    const LOOKS: usize = 10_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    put(&engine, 1).unwrap();
    engine.flush().unwrap();
    assert!(!engine.writers_wait());
    stop_writers_at(&engine, "1");
    let stopped = engine.writers_wait();
    let begun = AtomicBool::new(false);
    let (free, waited, written) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            begun.store(true, Ordering::Release);
            put(&engine, 2)
        });
        while !begun.load(Ordering::Acquire) {
            std::thread::yield_now();
        }
        let free = (0..LOOKS).all(|_| {
            std::thread::yield_now();
            engine.ranges.try_read().is_some() && engine.writer.try_lock().is_some()
        });
        let waited = !writer.is_finished();
        // Before anything is asserted: a panic would wait for the writer.
        stop_writers_at(&engine, "36");
        (free, waited, writer.join().unwrap())
    });
    assert_eq!((stopped, free, waited, written), (true, true, true, Ok(())));
    assert!(!engine.writers_wait());
}

#[test]
fn a_tablet_that_was_hardly_written_takes_little_of_the_memory_of_all() {
    let dir = tempfile::tempdir().unwrap();
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let written = |n: usize| {
        let engine = open_with(&shared, &dir.path().join(n.to_string()));
        let mut batch = engine.write_batch();
        // More than fits into what every memtable has from the start.
        batch.put_state(b"m", &[7; 4_000]);
        batch.put_feed(1, &[7; 4_000]);
        batch.commit().unwrap();
        engine
    };
    let engines: Vec<RocksEngine> = (0..4).map(written).collect();
    let each = shared.memtables_bytes() / engines.len() as u64;
    assert!((8_000..200_000).contains(&each), "{each} bytes for 8,000");
}

/// A store beside the tablets whose flush waits for the gate, and with it those of all tablets: one thread flushes for all.
fn store_behind(gate: &Arc<Mutex<()>>, shared: &RocksShared, dir: &Path) -> DB {
    let gate = gate.clone();
    let mut options = shared.database().clone();
    let unite = move |_: &[u8], _: Option<&[u8]>, _: &MergeOperands| {
        drop(gate.lock());
        Some(b"vw".to_vec())
    };
    options.set_merge_operator_associative("gate", unite);
    let store = DB::open(&options, dir).unwrap();
    store.put(b"k", b"v").unwrap();
    store.merge(b"k", b"w").unwrap();
    store
}

#[test]
fn a_wait_for_memtables_that_the_next_write_would_begin_is_told_before() {
    let dir = tempfile::tempdir().unwrap();
    let settings = RocksSettings {
        memtable_bytes: 64 << 10,
        ..RocksSettings::default()
    };
    let shared = RocksShared::new(settings).unwrap();
    let engine = open_with(&shared, &dir.path().join("t"));
    let gate = Arc::new(Mutex::new(()));
    let store = store_behind(&gate, &shared, &dir.path().join("gate"));
    // Dropped before the stores, which wait for their flushes when they are closed.
    let closed = gate.lock();
    let mut at_once = FlushOptions::default();
    at_once.set_wait(false);
    store.flush_opt(&at_once).unwrap();
    let mut waits = vec![engine.writers_wait()];
    for seq in 1..=3 {
        // Fills a memtable, which the write that comes next puts aside. The third one aside is one too many.
        let mut batch = engine.write_batch();
        batch.put_feed(seq, &[7; 128 << 10]);
        batch.commit().unwrap();
        waits.push(engine.writers_wait());
    }
    drop(closed);
    put(&engine, 1).unwrap();
    assert_eq!(waits, [false, false, false, true]);
    assert!(!engine.writers_wait());
}

/// Whoever opens it anew would have to wait.
#[test]
fn nothing_goes_on_in_a_store_that_is_poisoned_or_that_nobody_needs() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    put(&engine, 1).unwrap();
    let cut = GcSafePoint {
        now_micros: 0,
        stable: CommitTs::MIN,
    };
    engine.retire();
    assert!(matches!(engine.sweep(cut), Err(EngineError::Abandoned)));
    assert_eq!(engine.flush(), Err(EngineError::Abandoned));
    assert_eq!(engine.poisoned(), None, "that is no fault");
    engine.poison("a test says so".to_owned());
    assert!(matches!(engine.sweep(cut), Err(EngineError::Poisoned(_))));
}
