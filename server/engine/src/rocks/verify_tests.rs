//! Tests of file verification, against real RocksDB files.

use super::*;
use crate::api::{Engine, Maintenance};
use crate::rocks::{RocksSettings, RocksShared};
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidemark_runtime::ManualClock;

/// An engine that has flushed and compacted. Its long keys make manifest records span blocks.
fn filled(dir: &Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(&dir.join("live"), &shared, ManualClock::new(1_000).shared()).unwrap();
    for round in 1..=6u8 {
        let mut batch = engine.write_batch();
        batch.put_state(b"applied", &[round]);
        batch.put_state(&[b'z' + round; 20_000], b"long");
        batch.put_feed(round.into(), &[round; 5_000]);
        batch.commit().unwrap();
        engine.flush().unwrap();
        if round % 3 == 1 {
            engine.db.compact_range(None::<&[u8]>, None::<&[u8]>);
        }
    }
    engine.db.cancel_all_background_work(true);
    drop(engine);
    let engine = RocksEngine::open(&dir.join("live"), &shared, ManualClock::new(1_000).shared()).unwrap();
    engine.db.wait_for_compact(&Default::default()).unwrap();
    engine
}

fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let named = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().contains(part);
    paths.filter(named).collect()
}

fn flip(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
}

#[test]
fn every_live_file_is_read_once_and_a_pass_can_be_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    let pass = |from| {
        let mut seen = Vec::new();
        let mut record = |verified| {
            seen.push(verified);
            true
        };
        engine.verify_files(from, &mut record).unwrap();
        seen
    };
    let all = pass(0);
    let names: BTreeSet<String> = all.iter().map(|step| format!("/{}", sst_name(step.file))).collect();
    let live = engine.db.live_files().unwrap();
    assert!(live.len() > 1);
    assert_eq!(names, live.into_iter().map(|file| file.name).collect());
    assert_eq!(all.iter().map(|step| step.bytes).sum::<u64>(), engine.disk_bytes());
    assert_eq!(pass(all[1].file), all[1..]);
    assert_eq!(engine.verify_files(0, &mut |_| false), Err(EngineError::Cancelled));
}

#[test]
fn a_flipped_bit_or_a_missing_file_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, copy) = (filled(dir.path()), dir.path().join("copy"));
    engine.checkpoint(&copy).unwrap();
    let verify = || RocksEngine::verify_checkpoint(&copy, &mut |_| true);
    let before = files(&copy, "");
    assert_eq!(
        RocksEngine::checkpoint_state(&copy, b"applied").unwrap().unwrap()[..],
        [6]
    );
    assert_eq!(files(&copy, ""), before, "reading changes nothing");
    for path in [files(&copy, ".sst"), files(&copy, "MANIFEST"), files(&copy, "CURRENT")].concat() {
        let length = fs::metadata(&path).unwrap().len();
        for offset in [0, length / 2, length - 1] {
            assert_eq!(verify(), Ok(()));
            flip(&path, offset);
            assert!(matches!(verify(), Err(EngineError::Corruption(_))), "{path:?} {offset}");
            // The checkpoint's SST files are hard links.
            let live = engine.verify_files(0, &mut |_| true);
            assert_eq!(live.is_err(), path.extension().is_some(), "{path:?} {offset}");
            flip(&path, offset);
        }
    }
    fs::remove_file(&files(&copy, ".sst")[0]).unwrap();
    assert!(matches!(verify(), Err(EngineError::Corruption(_))));
}
