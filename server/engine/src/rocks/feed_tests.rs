//! The disk space of the feed and the change log, and the files that release 0.3.0 wrote for them.

use crate::api::{Changes, Engine, Feed, FeedRecord};
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use std::ops::Range;
use std::path::Path;
use tidemark_base::{BatchBuilder, FamilyId};
use tidemark_runtime::ManualClock;
use xxhash_rust::xxh3::xxh3_64;

const ROWS: u64 = 250;
const METRICS: u64 = 10;
/// This many records take 1.3 MB before compression, which is enough for a measurement of their files.
const RECORDS: u64 = 40;

fn open(dir: &Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    RocksEngine::open(dir, &shared, ManualClock::new(1_000).shared()).unwrap()
}

fn random(seed: u64) -> u64 {
    xxh3_64(&seed.to_le_bytes())
}

/// A batch of readings from random devices. Each metric has two decimals, and varies over a range of 40.
fn readings(seq: u64) -> Vec<u8> {
    let family = FamilyId::derive("m", 0);
    let mut builder = BatchBuilder::new();
    for row in seq * ROWS..(seq + 1) * ROWS {
        let key = format!("device-{:08}", random(row) % 2_000_000);
        let timestamp = 1_800_000_000_000_000 + row as i64 * 1_000;
        builder.begin_row(key.as_bytes()).unwrap();
        for metric in 0..METRICS {
            let hundredths = metric * 1_000 + random(row * METRICS + metric) % 4_000;
            let value = (hundredths as f64 / 100.0).to_be_bytes();
            builder.put(family, &[b'a' + metric as u8], timestamp, &value).unwrap();
        }
        builder.end_row().unwrap();
    }
    builder.finish().unwrap().bytes().to_vec()
}

fn noise(seq: u64) -> Vec<u8> {
    let words = seq * 4_096..(seq + 1) * 4_096;
    words.flat_map(|word| random(word).to_le_bytes()).collect()
}

/// Appends the same records to both logs.
fn append(engine: &RocksEngine, sequences: Range<u64>, record: fn(u64) -> Vec<u8>) {
    let mut batch = engine.write_batch();
    for seq in sequences {
        let bytes = record(seq);
        batch.put_feed(seq, &bytes);
        batch.put_change(seq, &bytes);
    }
    batch.commit().unwrap();
}

/// The size of the feed that a budget counts.
fn counted_bytes(engine: &RocksEngine) -> u64 {
    engine.feed_disk_ratio().unwrap().disk_bytes(engine.feed_bytes())
}

#[track_caller]
fn assert_near(bytes: u64, expected: u64, percent: u64) {
    assert!(
        bytes.abs_diff(expected) * 100 <= expected * percent,
        "{bytes} is not within {percent}% of {expected}"
    );
}

#[test]
fn a_sample_takes_at_most_five_and_a_half_bytes_as_predicted_before_the_flush() {
    let root = tempfile::tempdir().unwrap();
    let engine = open(&root.path().join("t"));
    assert_eq!(engine.feed_disk_ratio(), None);
    append(&engine, 1..RECORDS + 1, readings);
    let predicted = counted_bytes(&engine);
    engine.flush().unwrap();
    for bytes in [engine.feed_disk_bytes(), engine.changes_disk_bytes()] {
        let per_sample = bytes as f64 / (RECORDS * ROWS * METRICS) as f64;
        assert!(per_sample <= 5.5, "{per_sample} bytes per sample");
    }
    assert_near(predicted, engine.feed_disk_bytes(), 10);
}

/// INV-191.
#[test]
fn the_count_follows_the_files_when_the_data_changes_and_when_it_is_trimmed() {
    let root = tempfile::tempdir().unwrap();
    let engine = open(&root.path().join("t"));
    append(&engine, 1..RECORDS + 1, |_| vec![0; 32 << 10]);
    engine.flush().unwrap();
    append(&engine, RECORDS + 1..3 * RECORDS + 1, noise);
    engine.flush().unwrap();
    assert_near(counted_bytes(&engine), engine.feed_disk_bytes(), 2);

    // The trimmed records are still in the files.
    let mut batch = engine.write_batch();
    batch.trim_feed(2 * RECORDS + 1);
    batch.commit().unwrap();
    let noise_bytes = RECORDS * (32 << 10);
    assert_near(counted_bytes(&engine), noise_bytes, 12);
    let changes_bytes = engine.changes_disk_bytes_in(2 * RECORDS + 1..3 * RECORDS + 1);
    assert_near(changes_bytes, noise_bytes, 12);

    // Records in memory count before they are flushed.
    append(&engine, 3 * RECORDS + 1..4 * RECORDS + 1, noise);
    assert_near(counted_bytes(&engine), 2 * noise_bytes, 12);
}

/// INV-191.
#[test]
fn the_lz4_files_of_earlier_releases_are_read_and_count_with_their_own_size() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("t");
    let engine = open(&dir);
    let earlier = [
        ("compression", "kLZ4Compression"),
        ("compression_opts", "{level=32767}"),
        ("block_based_table_factory", "{block_size=16384}"),
    ];
    for log in [engine.db.feed_cf(), engine.db.changes_cf()] {
        engine.db.set_options_cf(log, &earlier).unwrap();
    }
    append(&engine, 1..RECORDS + 1, readings);
    engine.flush().unwrap();
    drop(engine);

    let engine = open(&dir);
    let lz4_bytes = engine.feed_disk_bytes();
    assert_near(counted_bytes(&engine), lz4_bytes, 2);
    append(&engine, RECORDS + 1..2 * RECORDS + 1, readings);
    engine.flush().unwrap();
    let zstd_bytes = engine.feed_disk_bytes() - lz4_bytes;
    assert!(zstd_bytes < lz4_bytes / 4 * 3, "{zstd_bytes} and {lz4_bytes}");
    assert_near(counted_bytes(&engine), lz4_bytes + zstd_bytes, 2);
    let expected = Vec::from_iter((1..=2 * RECORDS).map(|seq| FeedRecord {
        seq,
        bytes: readings(seq).into(),
    }));
    assert!(engine.feed(0, usize::MAX).unwrap() == expected);
    assert!(engine.changes(0, usize::MAX).unwrap() == expected);
}
