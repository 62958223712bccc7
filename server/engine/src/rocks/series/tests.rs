//! Tests of the series column families: sealing, crashes, parts, splits, expiry and dropped families.
use crate::api::{Maintenance, RowReader};

use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use crate::series::limits::BLOCK_BYTES_TARGET;
use crate::{Engine, GcSafePoint};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::aggregate::Counter;
use tidemark_base::schema::Layout;
use tidemark_base::{CellRef, FamilySettings, Hlc, ReadSpec, RegionId};
use tidemark_base::{CommitTs, FamilyId, RowRange, Scope, TableSchema, TimestampRange, TombstoneRef};
use tidemark_runtime::ManualClock;

const BLOCK_MICROS: i64 = 100;

pub(super) fn schema() -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings {
        layout: Layout::Series {
            block_micros: BLOCK_MICROS,
        },
        ..FamilySettings::new("s", 0)
    }];
    schema
}

pub(super) fn open(dir: &Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(dir, &shared, ManualClock::new(1_000).shared()).unwrap();
    engine.set_schema(Arc::new(schema()));
    engine
}

pub(super) fn commit_ts(n: u64) -> CommitTs {
    CommitTs {
        hlc: Hlc::from_ms(n),
        ..CommitTs::MIN
    }
}

pub(super) fn put(engine: &RocksEngine, timestamps: std::ops::Range<i64>, n: u64) {
    put_rows(engine, timestamps.map(|timestamp| (b"r".to_vec(), timestamp)), n, 8);
}

/// Writes one incompressible cell of `bytes` for each row and timestamp.
pub(super) fn put_rows(engine: &RocksEngine, cells: impl Iterator<Item = (Vec<u8>, i64)>, n: u64, bytes: u64) {
    let mut batch = engine.write_batch();
    for (row, timestamp) in cells {
        let noise = |word| xxhash_rust::xxh3::xxh3_64_with_seed(&row, (timestamp as u64) << 16 | word).to_le_bytes();
        batch.put_cell(CellRef {
            row: &row,
            family: FamilyId::derive("s", 0),
            qualifier: b"q",
            timestamp,
            commit_ts: commit_ts(n),
            value: &(0..bytes / 8).flat_map(noise).collect::<Vec<u8>>(),
        });
    }
    batch.commit().unwrap();
}

pub(super) fn devices(count: usize, timestamp: i64) -> impl Iterator<Item = (Vec<u8>, i64)> {
    (0..count).map(move |n| (format!("device-{n:05}").into_bytes(), timestamp))
}

pub(super) fn visible(engine: &RocksEngine, now_micros: i64) -> Vec<i64> {
    let mut cursor = engine.read(&ReadSpec::default(), now_micros).unwrap();
    let mut found = Vec::new();
    while cursor.advance().unwrap() {
        found.push(cursor.cell().timestamp);
    }
    found
}

/// The sizes of the values in a column family.
fn sizes(engine: &RocksEngine, cf: &rocksdb::ColumnFamily) -> Vec<usize> {
    let entries = engine.db.iterator_cf(cf, rocksdb::IteratorMode::Start);
    entries.map(|entry| entry.unwrap().1.len()).collect()
}

/// The records in the head, after spilling it, and the sealed parts.
pub(super) fn records(engine: &RocksEngine) -> (usize, usize) {
    engine.spill_all().unwrap();
    let count = |cf| sizes(engine, cf).len();
    (count(engine.db.head_cf()), count(engine.series.blocks_cf()))
}

#[test]
fn a_seal_encodes_finished_blocks_and_carries_the_current_one() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for timestamp in [0, 10, 20, 30, 40] {
        put_rows(&engine, devices(1_000, timestamp), 1, 1_024);
        assert!(!engine.seal_head(Duration::ZERO).unwrap());
    }
    put_rows(&engine, devices(1_000, 100), 1, 1_024);
    engine.flush().unwrap();
    let before = engine.entries().unwrap();
    assert!(engine.needs_sealing(Duration::ZERO) && engine.seal_head(Duration::ZERO).unwrap());
    assert_eq!(records(&engine), (1_000, 1_000), "carried and sealed records");
    assert!(!engine.needs_sealing(Duration::ZERO));
    assert!(engine.entries().unwrap() == before, "the seal changed the entries");
}

/// INV-68, INV-69: a crash after any prefix of a seal loses nothing, and a sweep in between is not undone.
#[test]
fn an_interrupted_seal_loses_and_revives_nothing() {
    for is_flushed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = open(dir.path());
        put(&engine, 0..10, 1);
        engine.seal_all().unwrap();
        put(&engine, 10..20, 1);
        // These are then only in the closed cycle. The others are also in the journal.
        engine.series.spill(true).unwrap();
        put(&engine, 5_000..5_010, 1);
        put_rows(&engine, [(b"a".to_vec(), 7), (b"a".to_vec(), 8)].into_iter(), 1, 8);
        engine.flush().unwrap();
        engine.seal_partly().unwrap();
        assert_eq!(records(&engine), (3, 2), "row a is stored twice");
        assert_eq!(visible(&engine, 0).len(), 32);
        let mut batch = engine.write_batch();
        batch.put_tombstone(TombstoneRef {
            row: b"a",
            scope: Scope::Row,
            timestamps: TimestampRange { from: 7, to: 7 },
            commit_ts: commit_ts(2),
        });
        batch.commit().unwrap();
        engine.settle(1, commit_ts(2)).unwrap();
        assert_eq!(engine.entries().unwrap().len(), 31);
        engine.seal_all().unwrap();
        if is_flushed {
            engine.flush().unwrap();
        }
        drop(engine);
        engine = open(dir.path());
        assert_eq!(visible(&engine, 0).len(), 31, "cells after the crash");
        assert_eq!(engine.needs_sealing(Duration::ZERO), !is_flushed);
        engine.seal_all().unwrap();
        assert_eq!(records(&engine), (0, 3));
        assert_eq!((visible(&engine, 0).len(), engine.entries().unwrap().len()), (31, 31));
    }
}

#[test]
fn a_repeated_seal_keeps_the_older_parts_that_it_has_merged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let write = |timestamps: std::ops::Range<i64>| {
        put_rows(
            &engine,
            timestamps.map(|timestamp| (b"r".to_vec(), timestamp)),
            1,
            4_096,
        );
    };
    write(0..50);
    engine.seal_all().unwrap();
    // Overwrites make the merged part too large for an ordinary merge.
    write(50..100);
    put_rows(&engine, (50..100).map(|timestamp| (b"r".to_vec(), timestamp)), 2, 4_088);
    engine.seal_partly().unwrap();
    assert_eq!(records(&engine).1, 1);
    engine.seal_all().unwrap();
    assert_eq!(visible(&engine, 0).len(), 100);
}

#[test]
fn a_replayed_block_is_stored_once_and_a_late_point_rewrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for _ in 0..3 {
        put(&engine, 0..50, 1);
        engine.seal_all().unwrap();
        assert_eq!(records(&engine), (0, 1));
    }
    put(&engine, 70..71, 2);
    engine.seal_all().unwrap();
    assert_eq!((records(&engine), visible(&engine, 0).len()), ((0, 2), 51));
}

#[test]
fn reads_and_splits_cover_more_partitions_than_are_cached() {
    const PARTITIONS: usize = 280;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for partition in 0..PARTITIONS as i64 {
        put_rows(&engine, devices(40, partition * 48 * BLOCK_MICROS), 1, 4_096);
    }
    engine.seal_all().unwrap();
    engine.flush().unwrap();
    assert_eq!(engine.series.partitions(usize::MAX).unwrap().len(), PARTITIONS);
    assert_eq!(visible(&engine, 0).len(), 40 * PARTITIONS);
    let bytes = engine.row_bytes(&RowRange::all());
    assert!(bytes.abs_diff(40 * 4_096 * PARTITIONS as u64) < bytes / 5, "{bytes}");
    let middle = engine.middle_by_sizes(bytes).unwrap().unwrap();
    assert!(
        (&b"device-00015"[..]..=&b"device-00025"[..]).contains(&&middle[..]),
        "{middle:?}"
    );
    put_rows(&engine, devices(40, 1), 1, 8);
    engine.seal_partly().unwrap();
    let rows = RowRange {
        start: "device-00010".into(),
        end: Some("device-00020".into()),
    };
    engine.narrow(&rows).unwrap();
    assert_eq!(visible(&engine, 0).len(), 10 * (PARTITIONS + 1));
    engine.seal_all().unwrap();
    assert_eq!(records(&engine), (0, 10 * PARTITIONS));
}

#[test]
fn the_files_of_a_retired_cycle_go_without_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put_rows(&engine, devices(3_000, 0), 1, 4_096);
    engine.spill_all().unwrap();
    engine.compact();
    let head_bytes = || engine.db.property(engine.db.head_cf(), c"rocksdb.live-sst-files-size");
    assert!(head_bytes() > 10 << 20);
    engine.seal_all().unwrap();
    assert!(head_bytes() < 1 << 20, "{}", head_bytes());
    drop(engine);
    assert_eq!(visible(&open(dir.path()), 0).len(), 3_000);
}

/// Unbounded writes to one time block produce several bounded records without changing read results.
#[test]
fn oversized_blocks_are_split() {
    const ROUNDS: i64 = 6;
    const POINTS: i64 = 20_000;
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(&dir.path().join("t"), &shared, ManualClock::new(1_000).shared()).unwrap();
    let mut endless = schema();
    endless.families[0].layout = Layout::Series {
        block_micros: i64::from(u32::MAX),
    };
    engine.set_schema(Arc::new(endless));
    for round in 0..ROUNDS {
        let mut batch = engine.write_batch();
        for point in 0..POINTS {
            let timestamp = point * ROUNDS + round;
            for qualifier in [b"a", b"b"] {
                // Incompressible values.
                let value = (timestamp as u64 + 7).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(qualifier[0]) << 33;
                batch.put_cell(CellRef {
                    row: b"r",
                    family: FamilyId::derive("s", 0),
                    qualifier,
                    timestamp,
                    commit_ts: CommitTs {
                        hlc: Hlc::from_ms(timestamp as u64),
                        ..CommitTs::MIN
                    },
                    value: &value.to_be_bytes(),
                });
            }
        }
        batch.commit().unwrap();
        engine.flush().unwrap();
        engine.compact();
        engine.flush().unwrap();
    }
    engine.seal_all().unwrap();
    let parts = sizes(&engine, engine.series.blocks_cf());
    assert!(
        parts.len() > 1 && parts.iter().all(|bytes| *bytes < 2 * BLOCK_BYTES_TARGET),
        "{parts:?}"
    );
    let found = visible(&engine, 0);
    assert_eq!(found.len() as i64, ROUNDS * POINTS * 2);
    let newest_first: Vec<i64> = (0..ROUNDS * POINTS).rev().collect();
    assert_eq!(found[..newest_first.len()], newest_first, "every point once, in order");
    let mut counter = Counter::default();
    engine
        .aggregate(&ReadSpec::default(), 0, &mut counter, &|| true)
        .unwrap();
    let counted = counter.cells;
    assert_eq!(counted as i64, ROUNDS * POINTS * 2);
}

#[test]
fn a_time_block_is_one_record_and_expires_as_one() {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new(1_000);
    let engine = RocksEngine::open(&dir.path().join("t"), &shared, clock.shared()).unwrap();
    engine.set_schema(Arc::new(schema()));
    put(&engine, 0..150, 1);
    put(&engine, 100..250, 2);
    assert_eq!(visible(&engine, 0).len(), 250);
    assert_eq!(records(&engine), (5, 0), "three time blocks in four slices");
    engine.seal_all().unwrap();
    engine.flush().unwrap();
    engine.compact();
    assert_eq!((visible(&engine, 0).len(), records(&engine)), (250, (0, 3)));
    let mut entries = engine.db.raw_iterator_cf(engine.db.entries_cf(0));
    entries.seek_to_first();
    assert!(!entries.valid(), "all cells are in series records");

    let mut expiring = schema();
    expiring.families[0].ttl_micros = Some(50);
    engine.set_schema(Arc::new(expiring));
    engine.flush().unwrap();
    clock.set_micros(10_000_000 + 100 + 50);
    engine.compact();
    assert_eq!(records(&engine), (0, 2), "the first time block has expired entirely");
    let safe_point = GcSafePoint {
        purge_horizon: CommitTs::MIN,
        now_micros: 10_000_000 + 150 + 50,
    };
    engine.collect_garbage(safe_point).unwrap();
    assert_eq!(
        engine.entries().unwrap().len(),
        99,
        "the sweep drops half of the second time block"
    );
    assert_eq!(visible(&engine, 150).len(), 99);
    let mut dropped = schema();
    dropped.dropped = vec![dropped.families.remove(0).id];
    engine.set_schema(Arc::new(dropped));
    engine.collect_garbage(safe_point).unwrap();
    assert!(engine.is_empty().unwrap());
}
