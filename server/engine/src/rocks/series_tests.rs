//! Tests of the series column family: block splitting, expiry and dropped families.

use super::*;
use crate::rocks::{RocksSettings, RocksShared};
use crate::{Engine, GcSafePoint};
use tidemark_base::aggregate::Counter;
use tidemark_base::schema::Layout;
use tidemark_base::{CellRef, FamilySettings, ReadSpec, RegionId};
use tidemark_runtime::ManualClock;

const BLOCK_MICROS: i64 = 100;

fn schema() -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings {
        layout: Layout::Series {
            block_micros: BLOCK_MICROS,
        },
        ..FamilySettings::new("s", 0)
    }];
    schema
}

fn put(engine: &RocksEngine, timestamps: std::ops::Range<i64>, n: u64) {
    let mut batch = engine.write_batch();
    for timestamp in timestamps {
        batch.put_cell(CellRef {
            row: b"r",
            family: FamilyId::derive("s", 0),
            qualifier: b"q",
            timestamp,
            commit_ts: CommitTs {
                hlc: n << 16,
                ..CommitTs::MIN
            },
            value: &timestamp.to_be_bytes(),
        });
    }
    batch.commit().unwrap();
}

fn visible(engine: &RocksEngine, now_micros: i64) -> Vec<i64> {
    let mut cursor = engine.read(&ReadSpec::default(), now_micros).unwrap();
    let mut found = Vec::new();
    while cursor.advance().unwrap() {
        found.push(cursor.cell().timestamp);
    }
    found
}

fn records(engine: &RocksEngine) -> usize {
    let mut iterator = engine.db.raw_iterator_cf(engine.series_cf());
    iterator.seek_to_first();
    let mut count = 0;
    while iterator.valid() {
        count += 1;
        iterator.next();
    }
    count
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
                        hlc: (timestamp as u64) << 16,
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
    assert!(records(&engine) > 1);
    let mut iterator = engine.db.raw_iterator_cf(engine.series_cf());
    iterator.seek_to_first();
    while let Some((key, value)) = iterator.item() {
        assert!(
            value.len() < 3 * BLOCK_BYTES_TARGET,
            "{} bytes at {key:02x?}",
            value.len()
        );
        iterator.next();
    }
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
    assert_eq!(records(&engine), 3);
    engine.flush().unwrap();
    engine.compact();
    assert_eq!((visible(&engine, 0).len(), records(&engine)), (250, 3));
    let mut entries = engine.db.raw_iterator_cf(engine.entries_cf(0));
    entries.seek_to_first();
    assert!(!entries.valid(), "all cells are in series records");

    let mut expiring = schema();
    expiring.families[0].ttl_micros = Some(50);
    engine.set_schema(Arc::new(expiring));
    engine.flush().unwrap();
    clock.set_micros(10_000_000 + 100 + 50);
    engine.compact();
    assert_eq!(records(&engine), 2, "the first time block has expired entirely");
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
