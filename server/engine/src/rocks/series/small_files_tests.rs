//! Tests of which files are merged, and of the files that a table has after it was written row by row.

use super::*;
use crate::Engine;
use crate::api::{Maintenance, RowReader};
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use rocksdb::WaitForCompactOptions;
use std::sync::Arc;
use tidemark_base::schema::Layout;
use tidemark_base::{CellRef, CommitTs, FamilyId, FamilySettings, RegionId, TableSchema};
use tidemark_runtime::ManualClock;

/// The lengths of the runs among files with these partitions and KiB.
fn run_lengths(files: &[&[(u8, usize)]]) -> Vec<usize> {
    let file = |(partition, kib): (u8, usize)| File {
        partition: vec![partition],
        first: vec![partition],
        last: vec![partition],
        bytes: kib << 10,
    };
    let files = Vec::from_iter(files.concat().into_iter().map(file));
    runs(&files, 4 << 20).map(<[File]>::len).collect()
}

#[test]
fn a_run_ends_at_a_large_file_and_at_its_partition() {
    let (small, large) = ([(0, 700); 8], [(0, 8 << 10)]);
    assert_eq!(run_lengths(&[&large, &small, &large, &small, &small]), [8, 16]);
    assert_eq!(run_lengths(&[&small[1..], &large, &small[1..], &[(1, 700); 7]]), [0; 0]);
}

#[test]
fn a_merged_file_is_rewritten_only_when_it_doubles() {
    let earlier = [(0, 1_000)];
    assert_eq!(run_lengths(&[&earlier, &[(0, 100); 7]]), [0; 0]);
    assert_eq!(run_lengths(&[&[(0, 100); 9], &earlier]), [9]);
    assert_eq!(run_lengths(&[&earlier, &[(0, 100); 10]]), [11]);
}

fn open(dir: &std::path::Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(&dir.join("t"), &shared, ManualClock::new(0).shared()).unwrap();
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings {
        layout: Layout::Series { block_micros: 60 },
        ..FamilySettings::new("s", 0)
    }];
    engine.set_schema(Arc::new(schema));
    engine
}

fn put(engine: &RocksEngine, row: u8, timestamp: i64) {
    let mut batch = engine.write_batch();
    batch.put_cell(CellRef {
        row: &[row],
        family: FamilyId::derive("s", 0),
        qualifier: b"q",
        timestamp,
        commit_ts: CommitTs::MIN,
        value: b"v",
    });
    batch.commit().unwrap();
}

#[test]
fn a_journal_and_a_feed_that_are_flushed_often_keep_few_files() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for row in 0..40 {
        put(&engine, row, 0);
        let mut batch = engine.write_batch();
        batch.put_feed(u64::from(row) + 1, b"record");
        batch.commit().unwrap();
        engine.flush().unwrap();
        engine.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
        engine.merge_small_files().unwrap();
    }
    for cf in [engine.db.journal_cf(), engine.db.feed_cf()] {
        let files = engine.db.get_column_family_metadata_cf(cf).file_count;
        assert!((1..=RUN_FILES_MIN).contains(&files), "{files} files");
    }
    let entries = engine.entries().unwrap();
    assert_eq!(entries.len(), 40);
    drop(engine);
    assert_eq!(open(dir.path()).entries().unwrap(), entries);
}

#[test]
fn writing_row_by_row_leaves_few_files() {
    const PARTITIONS: usize = 3;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    // Each file overlaps no other and moves down as it is, like those of a table that has outgrown the first level.
    let at_once = [("level0_file_num_compaction_trigger", "1")];
    engine.db.set_options_cf(engine.series.blocks_cf(), &at_once).unwrap();
    for (row, partition) in (0..12).flat_map(|row| (0..PARTITIONS).map(move |partition| (row, partition))) {
        put(&engine, row, partition as i64 * 240);
        engine.seal_all().unwrap();
        engine.flush().unwrap();
        engine.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    }
    let files = || {
        let files = engine.db.live_files().unwrap();
        files.iter().filter(|file| file.column_family_name == BLOCKS).count()
    };
    let entries = engine.entries().unwrap();
    assert_eq!(files(), 12 * PARTITIONS);

    assert_eq!(engine.merge_small_files().unwrap(), 12 * PARTITIONS);
    assert_eq!(files(), PARTITIONS);
    assert_eq!(engine.merge_small_files().unwrap(), 0);
    assert_eq!(engine.entries().unwrap(), entries);
}
