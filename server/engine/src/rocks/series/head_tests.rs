//! Tests of the head in memory: the journal, spills under memory pressure, and what bypasses it.
use crate::api::RowReader;

use crate::rocks::series::tests::{commit_ts, devices, open, put, put_rows, records, schema, visible};
use crate::rocks::view::{ReadMode, ReadView};
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::{Engine, EntrySpec};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tidemark_base::{BatchBuilder, FamilyId, Hlc, PackedBatch, RowRange, RowRef, TimestampRange};
use tidemark_runtime::ManualClock;

fn open_with(dir: &Path, memtables_bytes: usize) -> RocksEngine {
    let settings = RocksSettings {
        memtables_bytes,
        ..RocksSettings::default()
    };
    let engine = RocksEngine::open(dir, &RocksShared::new(settings).unwrap(), ManualClock::new(1).shared()).unwrap();
    engine.set_schema(Arc::new(schema()));
    engine
}

fn journal_entries(engine: &RocksEngine) -> usize {
    engine
        .db
        .iterator_cf(engine.db.journal_cf(), rocksdb::IteratorMode::Start)
        .count()
}

/// RocksDB's thread frees the memtables only after the flush has returned. Until then, memory still looks short.
fn flush_and_release(engine: &RocksEngine) {
    const EMPTY_MEMTABLES_BYTES_MAX: u64 = 256 << 10;
    engine.flush().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while engine.db.shared.memtables_bytes() > engine.series.head_memory().all_bytes + EMPTY_MEMTABLES_BYTES_MAX {
        assert!(Instant::now() < deadline, "the flushed memtables were never freed");
        std::thread::yield_now();
    }
}

/// INV-106.
#[test]
fn a_restart_rebuilds_the_head_from_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    for (round, spills) in [(1, false), (2, true), (3, false), (4, false)] {
        put(&engine, round * 10..round * 10 + 10, 1);
        spills.then(|| engine.spill_all().unwrap());
        engine
            .db
            .flush_cfs_opt(&engine.db.all_cfs(), &rocksdb::FlushOptions::default())
            .unwrap();
        put(&engine, 90..95, 1);
        drop(engine);
        engine = open(dir.path());
        assert_eq!(
            visible(&engine, 0).len() as i64,
            round * 10,
            "cells after a flush of RocksDB's own"
        );
    }
    assert_eq!(journal_entries(&engine), 2);
    engine.seal_all().unwrap();
    assert_eq!(
        (journal_entries(&engine), engine.series.head_memory().all_bytes),
        (0, 0)
    );
}

#[test]
fn a_head_spills_when_memory_is_short_and_also_during_a_restart() {
    const DEVICES: usize = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), 256 << 20);
    for timestamp in 0..30 {
        put_rows(&engine, devices(DEVICES, timestamp), 1, 512);
    }
    engine.flush().unwrap();
    assert!(
        engine.series.head_memory().unsealed_bytes > 30 << 20,
        "it was spilled without need"
    );
    drop(engine);
    let engine = open_with(dir.path(), 8 << 20);
    for timestamp in 30..60 {
        let head_bytes = engine.series.head_memory().all_bytes;
        assert!(head_bytes < 10 << 20, "{head_bytes}");
        put_rows(&engine, devices(DEVICES, timestamp), 1, 512);
        engine.flush().unwrap();
    }
    assert_eq!(visible(&engine, 0).len(), 60 * DEVICES);
}

#[test]
fn a_head_stays_in_memory_while_flushing_its_journal_is_enough() {
    const BUDGET: u64 = 48 << 20;
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), BUDGET as usize);
    let mut flushes = 0;
    let spilled_bytes = (0..1_000).find_map(|round| {
        let rows = devices(200 * (round + 1), 0).skip(200 * round);
        put_rows(&engine, rows, 1, 512);
        let head = engine.series.head_memory().unsealed_bytes;
        if engine.db.shared.memtables_bytes() > BUDGET / 3 * 2 {
            flush_and_release(&engine);
            flushes += 1;
        }
        (engine.series.head_memory().unsealed_bytes == 0).then_some(head)
    });
    assert!(spilled_bytes > Some(BUDGET / 20 * 11), "{spilled_bytes:?}");
    assert!(flushes < 10, "{flushes}");
}

/// INV-69, INV-106: readers see every commit whole, while heads are frozen, spilled and sealed, and blocks move.
#[test]
fn reads_miss_nothing_during_spills_and_seals() {
    const DEVICES: usize = 50;
    let dir = tempfile::tempdir().unwrap();
    let (engine, is_done) = (open(dir.path()), AtomicBool::new(false));
    let freeze = |engine: &RocksEngine| engine.series.lend_heads();
    let move_blocks = |engine: &RocksEngine| {
        // Only the summarizer moves blocks, and it excludes seals.
        let _no_seal = engine.series.sealing.lock();
        let is_sparse = engine.series.version().is_sparse;
        engine.series.move_blocks(!is_sparse)
    };
    std::thread::scope(|scope| {
        for work in [RocksEngine::spill_all, RocksEngine::seal_all, freeze, move_blocks] {
            let (engine, is_done) = (&engine, &is_done);
            scope.spawn(move || {
                (0..5_000)
                    .take_while(|_| !is_done.load(Ordering::Relaxed))
                    .try_for_each(|_| work(engine))
                    .unwrap()
            });
        }
        for timestamp in 0..60 {
            put_rows(&engine, devices(DEVICES, timestamp * 7), 1, 8);
            assert_eq!(visible(&engine, 0).len(), (timestamp as usize + 1) * DEVICES);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    engine.flush().unwrap();
    drop(engine);
    assert_eq!(visible(&open(dir.path()), 0).len(), 60 * DEVICES);
}

#[test]
fn a_point_is_stored_like_its_cells() {
    let (series, other) = (FamilyId::derive("s", 0), FamilyId::derive("c", 0));
    // The batches have the same opcodes, and different dictionaries.
    let batches = [["a", "b"], ["c", "d"]].map(|names| {
        let mut builder = BatchBuilder::default();
        let shapes: [&[FamilyId]; 5] = [&[series; 2], &[series; 2], &[series], &[series, other], &[other]];
        for (timestamp, families) in (0..).step_by(70).zip(shapes) {
            builder.begin_row(b"r\0").unwrap();
            for (family, name) in families.iter().zip(names) {
                builder
                    .put(*family, name.as_bytes(), timestamp, &timestamp.to_be_bytes())
                    .unwrap();
            }
            builder.end_row().unwrap();
        }
        builder.finish().unwrap()
    });
    let stored = [true, false].map(|by_point| {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let mut batch = engine.write_batch();
        for (n, row) in (1..).zip(batches.iter().flat_map(PackedBatch::rows)) {
            let RowRef::Mutation { row, mutations } = row else {
                unreachable!()
            };
            let point = mutations.as_point().unwrap();
            if by_point {
                batch.put_point(row, commit_ts(n), point)
            } else {
                point.cells(row, commit_ts(n)).for_each(|cell| batch.put_cell(cell))
            }
        }
        let entries = batch.size().entries;
        batch.commit().unwrap();
        let mut journal = engine
            .db
            .iterator_cf(engine.db.journal_cf(), rocksdb::IteratorMode::Start);
        (entries, journal.next().unwrap().unwrap())
    });
    assert_eq!(stored[0], stored[1]);
}

/// INV-109.
#[test]
fn a_read_opens_the_head_on_disk_only_for_its_timestamps() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    let rows_in_head = |engine: &RocksEngine, timestamp| {
        let mut row_families = engine
            .series
            .reader(&engine.db.ranges.read())
            .row_families(&ReadView::all(ReadMode::Bulk), TimestampRange::one(timestamp));
        row_families.seek(&[]).unwrap();
        let mut is_found = false;
        (row_families.time_block(i64::MIN..=i64::MAX, Tier::Head, &mut |_| is_found = true)).unwrap();
        is_found
    };
    for first in [10_000, 20_000, 30_000, 40_000] {
        put(&engine, first..first + 10, 1);
        put(&engine, first + 5_000..first + 5_010, 1);
        engine.spill_all().unwrap();
        for _restart in 0..2 {
            let found = [-20_000, -10_000, 9, 2_500, 5_000].map(|offset| rows_in_head(&engine, first + offset));
            assert_eq!(found, [false, false, true, false, true]);
            engine.flush().unwrap();
            drop(engine);
            engine = open(dir.path());
        }
        engine.seal_all().unwrap();
    }
}

fn copy(from: &RocksEngine, to: &RocksEngine, after_hlc: Hlc) {
    let spec = EntrySpec {
        rows: RowRange::all(),
        times: TimestampRange::ALL,
        after_hlc,
        whole_row: &|_| false,
        through_hlc: Hlc::MAX,
        bytes_target: 1 << 20,
        bytes_max: 1 << 20,
        blocks_bytes: 0,
    };
    let mut batch = to.write_batch();
    batch.import(&from.read_entries(&spec, &[], &|| true).unwrap().entry_batch);
    batch.commit().unwrap();
}

/// INV-108.
#[test]
fn a_copy_reads_a_partition_only_after_a_change() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (source, mut target) = (open(dirs[0].path()), open(dirs[1].path()));
    put(&source, 0..50, 1);
    put(&source, 1_000..1_050, 2);
    source.seal_all().unwrap();
    copy(&source, &target, Hlc::MIN);
    target.flush().unwrap();
    drop(target);
    target = open(dirs[1].path());
    assert_eq!(
        (records(&target), visible(&target, 0).len()),
        ((0, 2), 100),
        "blocks bypass the head"
    );

    put(&source, 60..62, 3);
    source.seal_all().unwrap();
    // A read of this partition would fail.
    let last = source
        .db
        .iterator_cf(source.series.blocks_cf(), rocksdb::IteratorMode::End)
        .next();
    (source
        .db
        .write(|batch| batch.put_cf(source.series.blocks_cf(), last.unwrap().unwrap().0, b"damaged")))
    .unwrap();
    copy(&source, &target, commit_ts(2).hlc);
    assert_eq!(visible(&target, 0).len(), 102, "a changed partition was passed over");
    target.seal_all().unwrap();
    assert_eq!(records(&target), (0, 2));
}
