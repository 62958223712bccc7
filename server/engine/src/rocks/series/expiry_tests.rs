//! Tests of what expiry and the GC of a large tablet do to the stored partitions and the directory.
use crate::api::{Maintenance, RowReader};

use super::*;
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use crate::{Engine, GcSafePoint};
use std::sync::Arc;
use tidemark_base::schema::Layout;
use tidemark_base::{CellRef, CommitTs, FamilySettings, Hlc, RegionId, Scope, TombstoneRef};
use tidemark_runtime::ManualClock;

/// Of time blocks of 60 µs.
const PARTITION: i64 = 240;

fn family() -> FamilyId {
    FamilyId::derive("s", 0)
}

fn schema(ttl_micros: Option<i64>) -> Arc<TableSchema> {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings {
        layout: Layout::Series { block_micros: 60 },
        ttl_micros,
        ..FamilySettings::new("s", 0)
    }];
    Arc::new(schema)
}

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        hlc: Hlc(hlc),
        ..CommitTs::MIN
    }
}

fn safe_point(hlc: u64) -> GcSafePoint {
    GcSafePoint {
        purge_horizon: commit_ts(hlc),
        now_micros: 100 * PARTITION,
    }
}

/// Compaction's clock stays at 0, so compaction expires nothing.
fn open(dir: &tempfile::TempDir, ttl_micros: Option<i64>) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(&dir.path().join("t"), &shared, ManualClock::new(0).shared()).unwrap();
    engine.set_schema(schema(ttl_micros));
    engine
}

/// Writes, seals and flushes incompressible cells.
fn put(engine: &RocksEngine, row: &str, timestamps: std::ops::Range<i64>, hlc: u64) {
    let mut batch = engine.write_batch();
    for timestamp in timestamps {
        let word = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&timestamp.to_le_bytes(), n + (hlc << 8));
        batch.put_cell(CellRef {
            row: row.as_bytes(),
            family: family(),
            qualifier: b"q",
            timestamp,
            commit_ts: commit_ts(hlc),
            value: &Vec::from_iter((0..16).flat_map(|n| word(n).to_le_bytes())),
        });
    }
    batch.commit().unwrap();
    engine.seal_all().unwrap();
    engine.flush().unwrap();
}

fn stored(engine: &RocksEngine) -> i64 {
    engine.entries().unwrap().len() as i64
}

fn block_bytes(engine: &RocksEngine) -> u64 {
    engine
        .db
        .property(engine.series.blocks_cf(), c"rocksdb.live-sst-files-size")
}

fn directory_entries(engine: &RocksEngine) -> usize {
    let entries = engine
        .db
        .iterator_cf(engine.db.directory_cf(), rocksdb::IteratorMode::Start);
    entries.count()
}

#[test]
fn a_partition_is_dropped_as_files_when_its_last_cell_has_expired_for_every_clock() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir, Some(1_000));
    put(&engine, "old", 0..PARTITION, 1);
    put(&engine, "new", 0..2 * PARTITION, 2);
    engine.compact();
    let (bytes, due) = (block_bytes(&engine), PARTITION - 1 + 1_000 + OFFSET_MICROS);
    assert_eq!(engine.next_expiry_micros(), None);
    assert_eq!(engine.drop_expired(due - 1), Ok(0), "a live cell was dropped");
    assert_eq!(engine.next_expiry_micros(), Some(due));
    assert_eq!(engine.drop_expired(due), Ok(1));
    assert_eq!(engine.next_expiry_micros(), Some(due + PARTITION));
    assert!(block_bytes(&engine) < bytes / 2, "without a flush or a compaction");
    assert_eq!((stored(&engine), directory_entries(&engine)), (PARTITION, 2));
    engine.series.prune_directory(&RowRange::all()).unwrap();
    assert_eq!((stored(&engine), directory_entries(&engine)), (PARTITION, 1));

    put(&engine, "late", 0..5, 3);
    assert_eq!(engine.next_expiry_micros(), None, "a seal may add older partitions");
    assert_eq!(engine.drop_expired(due + PARTITION), Ok(1));
    assert_eq!((stored(&engine), engine.next_expiry_micros()), (0, Some(i64::MAX)));
    assert!(block_bytes(&engine) < bytes / 20);
}

/// INV-70: a crash could undo a lowered TTL, and a raised one admits backfill at once.
#[test]
fn a_changed_ttl_expires_nothing_until_it_is_flushed() {
    const MUCH_LATER: i64 = 2 * OFFSET_MICROS;
    for (old, new) in [(None, Some(1)), (Some(1), None)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(&dir, old);
        put(&engine, "r", 0..5, 1);
        let mut batch = engine.write_batch();
        batch.put_state(b"schema", b"new");
        batch.commit().unwrap();
        engine.set_schema(schema(new));
        assert_eq!(engine.drop_expired(MUCH_LATER), Ok(0), "an unflushed TTL took effect");
        engine.flush().unwrap();
        engine.drop_expired(MUCH_LATER).unwrap();
        assert_eq!(engine.is_empty(), Ok(new.is_some()));
    }
}

#[test]
fn a_dropped_family_loses_its_blocks_and_its_directory_entries() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir, None);
    put(&engine, "r", 0..2 * PARTITION, 1);
    let mut dropped = TableSchema::new(RegionId(1));
    dropped.dropped = vec![family()];
    engine.set_schema(Arc::new(dropped));
    assert_eq!(engine.drop_expired(0), Ok(1));
    engine.collect_as_large(safe_point(0)).unwrap();
    assert_eq!(
        (engine.series.partitions(1), directory_entries(&engine)),
        (Ok(vec![]), 0)
    );
}

#[test]
fn a_large_tablet_is_rewritten_for_replays_and_deletes_but_not_for_appends() {
    const CELLS: i64 = 20 * PARTITION;
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(&dir, None);
    for row in ["a", "b", "c"] {
        put(&engine, row, 0..CELLS, 1);
    }
    engine.compact();
    let (bytes, compactions) = (block_bytes(&engine), engine.compactions());
    assert_eq!(engine.collect_garbage(safe_point(1)).unwrap().cells_dropped, 0);
    assert_eq!((block_bytes(&engine), engine.compactions()), (bytes, compactions));
    engine.flush().unwrap();
    drop(engine);
    engine = open(&dir, None);
    assert_eq!(engine.is_gc_due(safe_point(1)), Ok(false), "not after a restart either");
    put(&engine, "d", CELLS..2 * CELLS, 1);
    assert_eq!(engine.is_gc_due(safe_point(1)), Ok(false), "nor for new partitions");

    for row in ["a", "b"] {
        put(&engine, row, 0..CELLS, 3);
    }
    assert_eq!(engine.is_gc_due(safe_point(2)), Ok(true));
    let bytes = bytes / 3 * 4;
    assert_eq!(engine.collect_garbage(safe_point(2)).unwrap().cells_dropped, 0);
    assert_eq!(engine.is_gc_due(safe_point(2)), Ok(false), "the horizon is held");
    engine.collect_garbage(safe_point(3)).unwrap();
    assert_eq!(stored(&engine), 4 * CELLS);
    assert!(block_bytes(&engine) < bytes + bytes / 10);

    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: b"b",
        scope: Scope::Row,
        timestamps: TimestampRange::ALL,
        commit_ts: commit_ts(4),
    });
    batch.commit().unwrap();
    assert_eq!(engine.collect_garbage(safe_point(4)).unwrap().tombstones_dropped, 1);
    assert_eq!((stored(&engine), directory_entries(&engine)), (3 * CELLS, 3));
    assert!(block_bytes(&engine) < bytes * 13 / 16);
}

/// INV-75.
#[test]
fn a_swept_column_leaves_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir, None);
    put(&engine, "r", 0..3 * PARTITION, 1);
    let mut batch = engine.write_batch();
    for (qualifier, timestamp) in [(b"a", 70), (b"a", 600), (b"b", 600)] {
        batch.put_cell(CellRef {
            row: b"r",
            family: family(),
            qualifier,
            timestamp,
            commit_ts: commit_ts(2),
            value: b"v",
        });
    }
    for qualifier in [b"a", b"b"] {
        batch.put_tombstone(TombstoneRef {
            row: b"r",
            scope: Scope::Column {
                family: family(),
                qualifier,
            },
            timestamps: TimestampRange::one(600),
            commit_ts: commit_ts(3),
        });
    }
    batch.commit().unwrap();
    engine.seal_all().unwrap();
    engine.collect_as_large(safe_point(3)).unwrap();
    let mut row_families = engine
        .series
        .edit()
        .reader()
        .row_families(&ReadView::all(ReadMode::Bulk), TimestampRange::ALL);
    row_families.seek(&[]).unwrap();
    let columns = row_families.directory().unwrap().columns().unwrap();
    let columns = Vec::from_iter(columns.map(|(name, bounds)| (name, bounds.newest_start)));
    assert_eq!(columns, [(&b"a"[..], 60), (b"q", 660)]);
}
