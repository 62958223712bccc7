//! Tests of what narrowing does to the files.

use crate::api::{Engine, Maintenance, RowReader};
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use std::path::Path;
use tidemark_base::{CellRef, CommitTs, FamilyId, RowRange};
use tidemark_runtime::ManualClock;

const FILE_BYTES: u64 = 100 * 4_096;

fn open(dir: &Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    RocksEngine::open(dir, &shared, ManualClock::new(0).shared()).unwrap()
}

/// Rows `000` to `799`, in eight files below level 0.
fn eight_files(dir: &Path) -> RocksEngine {
    let engine = open(dir);
    for file in 0..8 {
        let mut batch = engine.write_batch();
        for row in file * 100..(file + 1) * 100u64 {
            let noise = (0..512).map(|n| xxhash_rust::xxh3::xxh3_64(&(row * 512 + n).to_le_bytes()));
            batch.put_cell(CellRef {
                row: format!("{row:03}").as_bytes(),
                family: FamilyId(1),
                qualifier: b"",
                timestamp: 0,
                commit_ts: CommitTs::MIN,
                value: &noise.flat_map(u64::to_le_bytes).collect::<Vec<u8>>(),
            });
        }
        batch.commit().unwrap();
        engine.flush().unwrap();
        let (from, to) = (format!("{file}"), format!("{file}:"));
        engine
            .db
            .compact_range_cf(engine.db.entries_cf(0), Some(from), Some(to));
    }
    engine
}

fn file_bytes(engine: &RocksEngine) -> u64 {
    let files = engine.db.live_files().unwrap();
    files.iter().map(|file| file.size as u64).sum()
}

fn assert_files(what: &str, bytes: u64, files: f64) {
    let actual = bytes as f64 / FILE_BYTES as f64;
    assert!((actual - files).abs() < 0.3, "{what}: {actual} files, not {files}");
}

#[test]
fn foreign_files_go_at_once_and_the_rest_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let engine = eight_files(dir.path());
    assert_files("before", engine.disk_bytes(), 8.0);
    let middle = engine.middle_by_sizes(8 * FILE_BYTES).unwrap().unwrap();
    assert!((&b"385"[..]..=&b"415"[..]).contains(&&middle[..]), "{middle:?}");
    let rows = RowRange {
        start: "350".into(),
        end: Some("650".into()),
    };
    engine.narrow(&rows).unwrap();
    assert_files("with the two that straddle", file_bytes(&engine), 4.0);
    engine.flush().unwrap();
    drop(engine);

    let engine = open(dir.path());
    assert_files("the tablet", engine.disk_bytes(), 3.0);
    assert_files("its rows", engine.row_bytes(&RowRange::all()), 3.0);
    assert_files("some rows", engine.row_bytes(&RowRange::prefix(b"3")), 0.5);
    assert_eq!(engine.middle_row().unwrap().unwrap(), "500");
    engine.compact();
    assert_files("after compaction", file_bytes(&engine), 3.0);
    assert_files("the tablet after compaction", engine.disk_bytes(), 3.0);
}
