//! White-box tests of a purge horizon that moves back while a flush or a GC is running.
use crate::api::RowReader;

use super::*;
use crate::rocks::{RocksSettings, RocksShared};
use std::path::Path;
use std::sync::Arc;
use tidemark_base::{Hlc, RegionId, Scope, TableSchema, TimestampRange, TombstoneRef};
use tidemark_runtime::ManualClock;

const HORIZON: CommitTs = CommitTs {
    hlc: Hlc(9),
    ..CommitTs::MIN
};
const SAFE_POINT: GcSafePoint = GcSafePoint {
    purge_horizon: HORIZON,
    now_micros: 0,
};

fn open(dir: &Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(&dir.join("t"), &shared, ManualClock::new(0).shared()).unwrap();
    engine.set_schema(Arc::new(TableSchema::new(RegionId(1))));
    engine
}

/// Writes a tombstone below [`HORIZON`].
fn delete(engine: &RocksEngine) {
    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: b"r",
        scope: Scope::Row,
        timestamps: TimestampRange::ALL,
        commit_ts: CommitTs { hlc: Hlc(1), ..HORIZON },
    });
    batch.commit().unwrap();
}

#[test]
fn a_running_flush_does_not_restore_a_lowered_horizon() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for _ in 0..10 {
        delete(&engine);
        engine.set_purge_horizon(HORIZON);
        std::thread::scope(|scope| {
            scope.spawn(|| engine.flush().unwrap());
            while engine.db.writer.lock().flushing_horizon != HORIZON {
                std::thread::yield_now();
            }
            delete(&engine);
            engine.set_purge_horizon(CommitTs::MIN);
        });
        assert_eq!(engine.db.filter.purge_horizon(), CommitTs::MIN);
    }
}

#[test]
fn a_running_gc_keeps_a_tombstone_that_arrives_after_the_horizon_was_lowered() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.set_purge_horizon(HORIZON);
    std::thread::scope(|scope| {
        let _sweeping = engine.sweeping.lock();
        scope.spawn(|| engine.collect_garbage(SAFE_POINT).unwrap());
        while !engine.last_gc.is_locked() {
            std::thread::yield_now();
        }
        engine.set_purge_horizon(CommitTs::MIN);
        delete(&engine);
    });
    assert!(!engine.is_empty().unwrap());
}

#[test]
fn compactions_ignore_the_horizon_from_a_settle_until_a_gc_that_starts_later() {
    let dir = tempfile::tempdir().unwrap();
    let ignores_horizon = |engine: &RocksEngine| engine.db.filter.ignores_horizon.load(Ordering::SeqCst);
    let engine = open(dir.path());
    delete(&engine);
    // Acts as a GC whose compaction runs throughout the settle.
    let compacting = engine.last_gc.lock();
    let settles = *engine.sweeping.lock();
    engine.settle(1, HORIZON).unwrap();
    engine.resume_compaction_drops(settles).unwrap();
    drop(compacting);
    assert!(engine.is_empty().unwrap() && ignores_horizon(&engine));

    drop(engine);
    let engine = open(dir.path());
    assert!(ignores_horizon(&engine));
    engine.collect_garbage(SAFE_POINT).unwrap();
    assert!(!ignores_horizon(&engine));
    drop(engine);
    assert!(!ignores_horizon(&open(dir.path())));
}

#[test]
fn a_settle_flushes_only_if_it_has_dropped_something() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: b"a",
        scope: Scope::RowRange {
            end: None,
            family: None,
        },
        timestamps: TimestampRange::ALL,
        commit_ts: HORIZON,
    });
    batch.commit().unwrap();
    engine.settle(1, CommitTs::MIN).unwrap();
    assert!(engine.db.filter.ranges().is_empty(), "it has flushed");

    // The range tombstone hides no cell, but compactions must stop using it.
    engine.flush().unwrap();
    assert!(!engine.db.filter.ranges().is_empty());
    engine.db.unflushed_bytes.store(1, Ordering::Relaxed);
    engine.settle(2, HORIZON).unwrap();
    assert!(engine.db.filter.ranges().is_empty());
    assert_ne!(engine.unflushed_bytes(), 0, "it has flushed");
}
