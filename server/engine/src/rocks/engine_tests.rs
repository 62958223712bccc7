//! White-box tests of the RocksDB engine: undo values, write stalls, feed trims and cancellation.

use super::*;
use crate::api::Access;
use crate::rocks::{RocksSettings, RocksShared};
use parking_lot::Mutex;
use rocksdb::{DB, MergeOperands};
use std::sync::atomic::AtomicBool;
use tidemark_base::schema::Compression;
use tidemark_base::{CellRef, CommitTs, FamilySettings, Hlc, RegionId};
use tidemark_runtime::ManualClock;

/// Opens a tablet whose family is not in the first column family, so its writes take the snapshot lock.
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
            hlc: Hlc::from_ms(1),
            ..CommitTs::MIN
        },
        value: b"v",
    });
    batch.commit()
}

#[test]
fn opening_waits_for_the_previous_engine_to_close() {
    let dir = tempfile::tempdir().unwrap();
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let open = || RocksEngine::open(dir.path(), &shared, ManualClock::new(0).shared());
    let previous = open().unwrap();
    assert!(matches!(open(), Err(EngineError::Io(message)) if message.ends_with("is still in use")));
    std::thread::scope(|scope| {
        let next = scope.spawn(open);
        previous.compact();
        drop(previous);
        next.join().unwrap().unwrap();
    });
}

#[test]
fn undo_values_are_not_saved_for_long_keys() {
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
    let saved: Vec<Vec<u8>> = engine.db.writer.lock().overwritten.keys().cloned().collect();
    assert_eq!(saved, [state_key(b"m")]);
    assert_eq!(engine.durable_state(b"m"), Some("1".into()));
}

/// INV-66.
#[test]
fn a_column_with_too_many_tombstones_is_read_by_time_range() {
    let dir = tempfile::tempdir().unwrap();
    let settings = RocksSettings {
        result_bytes: 1 << 20,
        ..RocksSettings::default()
    };
    let engine = open_with(&RocksShared::new(settings).unwrap(), &dir.path().join("t"));
    let mut batch = engine.write_batch();
    for at in (0..10_000).step_by(2) {
        batch.put_tombstone(tidemark_base::TombstoneRef {
            row: b"r",
            scope: tidemark_base::Scope::Column {
                family: FamilyId::derive("f", 0),
                qualifier: b"q",
            },
            timestamps: TimestampRange { from: at, to: at },
            commit_ts: CommitTs {
                hlc: Hlc::from_ms(2),
                ..CommitTs::MIN
            },
        });
    }
    batch.commit().unwrap();
    (6..=8).for_each(|timestamp| put(&engine, timestamp).unwrap());
    let mut spec = ReadSpec::default();
    let whole = engine.read(&spec, 0).unwrap().advance();
    assert_eq!(whole, Err(EngineError::TooManyTombstones(4_096)));
    spec.filter.timestamps = TimestampRange { from: 6, to: 8 };
    let mut cursor = engine.read(&spec, 0).unwrap();
    assert!(cursor.advance().unwrap());
    assert_eq!(cursor.cell().timestamp, 7);
    assert!(!cursor.advance().unwrap());
}

#[test]
fn in_memory_reads_do_not_wait_for_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    put(&engine, 1).unwrap();
    let write = engine.db.ranges.write();
    assert_eq!(engine.range_tombstones(), 0);
    let read = engine.read_with(&ReadSpec::default(), 0, Access::InMemory).map(|_| ());
    assert!(matches!(read, Err(EngineError::NotInMemory(_))), "{read:?}");
    drop(write);
    assert!(
        engine
            .read_with(&ReadSpec::default(), 0, Access::InMemory)
            .unwrap()
            .advance()
            .unwrap()
    );
}

/// Makes RocksDB stall writes at this number of level-0 files.
fn stall_writes_at(engine: &RocksEngine, files: &str) {
    let options = [("level0_stop_writes_trigger", files)];
    engine.db.set_options_cf(engine.db.entries_cf(1), &options).unwrap();
}

#[test]
fn a_stalled_writer_holds_no_lock() {
    /// Lock probes during the stall. A faulty writer would take the locks within microseconds.
    const PROBES: usize = 10_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    put(&engine, 1).unwrap();
    engine.flush().unwrap();
    assert!(!engine.is_write_stalled());
    stall_writes_at(&engine, "1");
    let stopped = engine.is_write_stalled();
    let begun = AtomicBool::new(false);
    let (free, waited, written) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            begun.store(true, Ordering::Release);
            put(&engine, 2)
        });
        while !begun.load(Ordering::Acquire) {
            std::thread::yield_now();
        }
        let free = (0..PROBES).all(|_| {
            std::thread::yield_now();
            engine.db.ranges.try_read().is_some() && engine.db.writer.try_lock().is_some()
        });
        let waited = !writer.is_finished();
        // End the stall before asserting, because a panic would wait for the writer thread.
        stall_writes_at(&engine, "36");
        (free, waited, writer.join().unwrap())
    });
    assert_eq!((stopped, free, waited, written), (true, true, true, Ok(())));
    assert!(!engine.is_write_stalled());
}

#[test]
fn a_nearly_idle_tablet_uses_little_of_the_memtable_budget() {
    let dir = tempfile::tempdir().unwrap();
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let written = |n: usize| {
        let engine = open_with(&shared, &dir.path().join(n.to_string()));
        let mut batch = engine.write_batch();
        // Larger than a memtable's initial inline block.
        batch.put_state(b"m", &[7; 4_000]);
        batch.put_feed(1, &[7; 4_000]);
        batch.commit().unwrap();
        engine
    };
    let engines: Vec<RocksEngine> = (0..4).map(written).collect();
    let each = shared.memtables_bytes() / engines.len() as u64;
    assert!((8_000..200_000).contains(&each), "{each} bytes for 8,000");
}

/// Opens a separate database whose flush blocks on `gate`. That blocks all flushes, which share one thread.
fn gated_db(gate: &Arc<Mutex<()>>, shared: &RocksShared, dir: &Path) -> DB {
    let gate = gate.clone();
    let mut options = shared.database().clone();
    let merge = move |_: &[u8], _: Option<&[u8]>, _: &MergeOperands| {
        drop(gate.lock());
        Some(b"vw".to_vec())
    };
    options.set_merge_operator_associative("gate", merge);
    let store = DB::open(&options, dir).unwrap();
    store.put(b"k", b"v").unwrap();
    store.merge(b"k", b"w").unwrap();
    store
}

#[test]
fn a_memtable_stall_is_reported_before_the_next_write() {
    let dir = tempfile::tempdir().unwrap();
    let settings = RocksSettings {
        memtable_bytes: 64 << 10,
        ..RocksSettings::default()
    };
    let shared = RocksShared::new(settings).unwrap();
    let engine = open_with(&shared, &dir.path().join("t"));
    let gate = Arc::new(Mutex::new(()));
    let store = gated_db(&gate, &shared, &dir.path().join("gate"));
    // Declared after the databases so that it is dropped first: closing them waits for their flushes.
    let closed = gate.lock();
    let mut no_wait = rocksdb::FlushOptions::default();
    no_wait.set_wait(false);
    store.flush_opt(&no_wait).unwrap();
    let mut waits = vec![engine.is_write_stalled()];
    for seq in 1..=3 {
        // Fills a memtable, which the next write makes immutable. The third immutable memtable causes a stall.
        let mut batch = engine.write_batch();
        batch.put_feed(seq, &[7; 128 << 10]);
        batch.commit().unwrap();
        waits.push(engine.is_write_stalled());
    }
    drop(closed);
    put(&engine, 1).unwrap();
    assert_eq!(waits, [false, false, false, true]);
    assert!(!engine.is_write_stalled());
}

/// Reopening the directory would have to wait for that work.
#[test]
fn sweeps_and_flushes_stop_when_cancelled_or_poisoned() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    put(&engine, 1).unwrap();
    let safe_point = GcSafePoint {
        now_micros: 0,
        purge_horizon: CommitTs::MIN,
    };
    engine.cancel_background_work();
    let sweep = || crate::rocks::sweeper::Sweeper::collecting(&engine, safe_point).sweep_all();
    assert!(matches!(sweep(), Err(EngineError::Cancelled)));
    assert_eq!(engine.flush(), Err(EngineError::Cancelled));
    assert_eq!(engine.poisoned(), None, "cancellation does not poison");
    engine.db.poison("injected by a test".to_owned());
    assert!(matches!(sweep(), Err(EngineError::Poisoned(_))));
}

/// Each read after a range deletion re-sorts all range deletions in the memtable. With one per trim, 4,000 commits took
/// 115 s instead of 20 ms.
#[test]
fn only_large_feed_trims_write_range_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("t"));
    let append_and_trim = |sequences: std::ops::RangeInclusive<u64>| {
        let mut batch = engine.write_batch();
        sequences.clone().for_each(|seq| batch.put_feed(seq, b"record"));
        batch.trim_feed(*sequences.end());
        batch.commit().unwrap();
    };
    let assert_range_deletions = |count: u64| {
        engine.flush().unwrap();
        let name = rocksdb::properties::AGGREGATED_TABLE_PROPERTIES;
        let properties = engine.db.property_value_cf(engine.db.feed_cf(), name).unwrap().unwrap();
        assert!(
            properties.contains(&format!("# range deletions={count};")),
            "{properties}"
        );
    };
    (1..=100).for_each(|seq| append_and_trim(seq..=seq));
    assert_range_deletions(0);
    append_and_trim(101..=30_000);
    assert_range_deletions(1);
}

/// INV-119.
#[test]
fn a_newer_format_is_refused_before_any_file_changes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let format = crate::rocks::db::FORMAT_KEY;
    engine
        .db
        .write(|batch| batch.put_cf(engine.db.state_cf(), format, 99u32.to_le_bytes()))
        .unwrap();
    engine.db.flush().unwrap();
    drop(engine);
    let files = || {
        let paths = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
        std::collections::BTreeSet::from_iter(paths.map(|path| (std::fs::read(&path).unwrap(), path)))
    };
    let (before, shared) = (files(), RocksShared::new(RocksSettings::default()).unwrap());
    let opened = RocksEngine::open(dir.path(), &shared, ManualClock::new(0).shared());
    assert!(matches!(opened, Err(EngineError::Unsupported(_))));
    assert!(files() == before);
}
