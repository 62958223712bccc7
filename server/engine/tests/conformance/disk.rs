//! Tests that need real files: crash consistency, corruption, checkpoints and compression.

use crate::world::{self, NOW, World, cell, commit_ts, family, open, read_engine, tombstone, write_engine};
use bytes::Bytes;
use std::fs;
use std::io::BufRead;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::schema::Compression;
use tidemark_base::{CellRef, CommitTs, ReadSpec, RowRange, TimestampRange};
use tidemark_engine::{
    Engine, EngineError, Feed, GcSafePoint, Maintenance, MemoryEngine, RangeDigest, RocksEngine, RocksSettings,
    RocksShared, RowReader,
};
use tidemark_runtime::ManualClock;

/// Opens a tablet with memtables so small that RocksDB flushes constantly.
fn open_with_tiny_memtables(dir: &Path) -> RocksEngine {
    let settings = RocksSettings {
        block_cache_bytes: 4 << 20,
        memtables_bytes: 1 << 20,
        memtable_bytes: 64 << 10,
        ..RocksSettings::default()
    };
    let shared = RocksShared::new(settings).unwrap();
    let engine = RocksEngine::open(dir, &shared, ManualClock::new(NOW).shared()).unwrap();
    engine.set_schema(Arc::new(world::schema()));
    engine
}

/// Applies log entry `n` as one write: a cell, a feed record and the applied index.
fn apply(engine: &dyn Engine, n: u64) {
    let mut batch = engine.write_batch();
    batch.put_cell(CellRef {
        row: format!("{n:08}").as_bytes(),
        family: family(0),
        qualifier: b"q",
        timestamp: 1,
        commit_ts: commit_ts(n),
        value: &[n as u8; 200],
    });
    batch.put_feed(n, &[n as u8; 100]);
    batch.put_state(b"applied", &n.to_le_bytes());
    batch.commit().unwrap();
}

fn applied(value: Option<Bytes>) -> u64 {
    value.map_or(0, |v| u64::from_le_bytes(v[..].try_into().unwrap()))
}

/// Checks that entries, feed and applied index end at the same batch. Returns the applied index.
fn check_consistency(engine: &dyn Engine) -> u64 {
    let position = applied(engine.state(b"applied").unwrap());
    assert_eq!(engine.feed_bounds().unwrap().map_or(0, |(_, last)| last), position);
    let digest = engine
        .digest(&RowRange::all(), TimestampRange::ALL, CommitTs::MAX, NOW, &|| true)
        .unwrap();
    assert_eq!(digest.cells, position);
    assert_eq!(engine.feed(1, usize::MAX).unwrap().len() as u64, position);
    position
}

#[test]
fn automatic_flushes_are_atomic_across_column_families() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("t");
    let mut position = 0;
    for round in 0..4 {
        let engine = open_with_tiny_memtables(&dir);
        let found = check_consistency(&engine);
        assert!(found >= position, "reported {position} durable, found {found}");
        for n in found + 1..=found + 700 {
            apply(&engine, n);
            if n % 97 == round {
                engine.flush().unwrap();
                assert_eq!(applied(engine.durable_state(b"applied")), n);
            }
        }
        position = applied(engine.durable_state(b"applied"));
        assert!(position < found + 700);
    }
    assert!(
        check_consistency(&open_with_tiny_memtables(&dir)) > 1_000,
        "flushes happened"
    );
}

const CHILD_DIR: &str = "TIDEMARK_TEST_CHILD_DIR";

/// The child process that the next test kills. Does nothing when run as an ordinary test.
#[test]
fn child_writes_until_it_is_killed() {
    let Ok(dir) = std::env::var(CHILD_DIR) else {
        return;
    };
    let engine = open_with_tiny_memtables(Path::new(&dir));
    let first = applied(engine.state(b"applied").unwrap()) + 1;
    for n in first..u64::MAX {
        apply(&engine, n);
        if n % 50 == 0 {
            engine.flush().unwrap();
            println!("durable {}", applied(engine.durable_state(b"applied")));
        }
    }
}

#[test]
fn sigkill_preserves_everything_reported_durable() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("t");
    for _ in 0..3 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "disk::child_writes_until_it_is_killed", "--nocapture"])
            .env(CHILD_DIR, &dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut durable = 0;
        let mut reports = 0;
        for line in std::io::BufReader::new(child.stdout.take().unwrap()).lines() {
            if let Some(n) = line.unwrap().strip_prefix("durable ") {
                durable = n.parse().unwrap();
                reports += 1;
            }
            if reports == 6 {
                break;
            }
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(reports, 6);
        let found = check_consistency(&open_with_tiny_memtables(&dir));
        assert!(found >= durable, "reported {durable} durable, found {found}");
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name() != "LOCK" {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// Reads everything, or returns the first error.
fn read_all(dir: &Path) -> Result<([RangeDigest; 2], usize, usize), EngineError> {
    // Use a separate block cache: copies of a file have the same cache key, so cached blocks would hide corruption.
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(dir, &shared, ManualClock::new(NOW).shared())?;
    engine.set_schema(Arc::new(world::schema()));
    let state = engine.state_scan(b"", b"", usize::MAX)?.len();
    let feed = engine.feed(1, usize::MAX)?.len();
    let digest = |times| engine.digest(&RowRange::all(), times, CommitTs::MAX, NOW, &|| true);
    // Few rows have a cell in this range, so the read consults the time index.
    let later = TimestampRange { from: 2, to: i64::MAX };
    Ok(([digest(TimestampRange::ALL)?, digest(later)?], state, feed))
}

#[test]
fn file_corruption_is_reported_and_nothing_is_silently_dropped() {
    let temp = tempfile::tempdir().unwrap();
    let good = temp.path().join("good");
    {
        let engine = open(&good).unwrap();
        let entries: Vec<RowEntry> = (0..3_000)
            .map(|n| {
                cell(
                    &format!("row {n:06}"),
                    0,
                    "q",
                    if n % 100 == 99 { 2 } else { 1 },
                    n % 40,
                    &format!("value {}", n * 7_919),
                )
            })
            .collect();
        write_engine(&engine, &entries).unwrap();
        let mut batch = engine.write_batch();
        for n in 1..500u64 {
            batch.put_feed(n, format!("record {}", n * 7_919).as_bytes());
            batch.put_state(format!("key {n}").as_bytes(), format!("state {}", n * 7_919).as_bytes());
        }
        batch.commit().unwrap();
        engine.flush().unwrap();
    }
    let expected = read_all(&good).unwrap();
    let tables: Vec<PathBuf> = fs::read_dir(&good)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            name.ends_with(".sst") || name.starts_with("MANIFEST")
        })
        .collect();
    assert!(tables.len() >= 4);
    let (mut tried, mut found) = (0, 0);
    for table in &tables {
        let length = fs::metadata(table).unwrap().len() as usize;
        // A read does without a damaged time index, so only its result is checked. A file names its column family.
        let names_index = String::from_utf8_lossy(&fs::read(table).unwrap()).contains("entries.times");
        let is_index = names_index && table.extension().is_some();
        for part in 0..16 {
            let dir = temp.path().join("damaged");
            copy_dir(&good, &dir);
            let path = dir.join(table.file_name().unwrap());
            let mut bytes = fs::read(&path).unwrap();
            bytes[(length - 1) * part / 15] ^= 0x40;
            fs::write(&path, bytes).unwrap();
            tried += u32::from(!is_index);
            match read_all(&dir) {
                // The flipped byte is never read.
                Ok(read) => assert_eq!(read, expected),
                Err(EngineError::Corruption(message)) => {
                    found += u32::from(!is_index);
                    assert!(message.contains(&*dir.to_string_lossy()), "{message}");
                }
                Err(other) => panic!("{part} of {}: {other:?}", table.display()),
            }
            fs::remove_dir_all(&dir).unwrap();
        }
    }
    assert!(found * 10 >= tried * 9, "{found} of {tried} flipped bytes were found");
}

#[test]
fn a_feed_with_a_corrupt_first_block_does_not_appear_empty() {
    let temp = tempfile::tempdir().unwrap();
    let engine = open(temp.path()).unwrap();
    let mut batch = engine.write_batch();
    // Write many blocks, so that the last one stays intact.
    for n in 1..50_000u64 {
        batch.put_feed(n, format!("record {}", n * 7_919).as_bytes());
    }
    batch.commit().unwrap();
    engine.flush().unwrap();
    drop(engine);
    let files = fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    let feed = tables.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    let mut bytes = fs::read(&feed).unwrap();
    bytes[20] ^= 0x40;
    fs::write(&feed, bytes).unwrap();
    let cold = RocksShared::new(RocksSettings::default()).unwrap();
    let opened = RocksEngine::open(temp.path(), &cold, ManualClock::new(NOW).shared()).map(drop);
    assert!(matches!(opened, Err(EngineError::Corruption(_))), "{opened:?}");
}

#[test]
fn a_missing_file_is_corruption() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("t");
    {
        let engine = open(&dir).unwrap();
        write_engine(&engine, &[cell("r", 0, "q", 1, 1, "v")]).unwrap();
        engine.flush().unwrap();
    }
    let table = fs::read_dir(&dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .find(|p| p.extension().is_some_and(|e| e == "sst"))
        .unwrap();
    fs::remove_file(table).unwrap();
    let error = read_all(&dir).unwrap_err();
    assert!(matches!(error, EngineError::Corruption(_)), "{error:?}");
}

#[test]
fn a_directory_has_one_owner_and_is_private() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("t");
    let _engine = open(&dir).unwrap();
    let second = open(&dir).map(|_| ()).unwrap_err();
    assert!(matches!(second, EngineError::Io(_)), "{second:?}");
    assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn a_checkpoint_is_an_independent_snapshot() {
    let temp = tempfile::tempdir().unwrap();
    for (index, world) in World::all().into_iter().enumerate() {
        let range = OwnedScope::RowRange {
            end: Some("c".into()),
            family: None,
        };
        let entries = [
            cell("a", 0, "q", 1, 1, "hidden"),
            tombstone("a", range, TimestampRange::ALL, 2),
            cell("d", 0, "q", 1, 3, "shown"),
        ];
        write_engine(world.engine(), &entries).unwrap();
        let mut batch = world.engine().write_batch();
        batch.put_feed(1, b"one");
        batch.put_state(b"k", b"v");
        batch.commit().unwrap();
        let dir = temp.path().join(format!("checkpoint{index}"));
        world.engine().checkpoint(&dir).unwrap();
        assert!(world.engine().checkpoint(&dir).is_err(), "the directory must not exist");
        write_engine(world.engine(), &[cell("e", 0, "q", 1, 4, "later")]).unwrap();
        let copy: Box<dyn Engine> = match world {
            World::Memory(..) => Box::new(MemoryEngine::open_checkpoint(&dir).unwrap()),
            World::Rocks { .. } => Box::new(open(&dir).unwrap()),
        };
        copy.set_schema(Arc::new(world::schema()));
        let shown = read_engine(&*copy, &ReadSpec::default(), NOW).unwrap();
        assert_eq!(shown.iter().map(|c| &c.value[..]).collect::<Vec<_>>(), [b"shown"]);
        assert_eq!(copy.range_tombstones(), 1);
        assert_eq!(copy.durable_state(b"k"), Some("v".into()));
        assert_eq!(copy.feed(1, 99).unwrap().len(), 1);
        write_engine(&*copy, &[cell("f", 0, "q", 1, 5, "own life")]).unwrap();
        copy.flush().unwrap();
    }
}

#[test]
fn a_corrupt_memory_checkpoint_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let world = World::memory();
    write_engine(world.engine(), &[cell("a", 0, "q", 1, 1, "v")]).unwrap();
    let dir = temp.path().join("c");
    world.engine().checkpoint(&dir).unwrap();
    let path = dir.join("memory.tidemark");
    let good = fs::read(&path).unwrap();
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, bad).unwrap();
        assert!(matches!(
            MemoryEngine::open_checkpoint(&dir),
            Err(EngineError::Corruption(_))
        ));
        fs::write(&path, &good[..at]).unwrap();
        assert!(MemoryEngine::open_checkpoint(&dir).is_err());
    }
}

/// Returns the disk usage of 2 MiB of compressible data after GC: with compression `first`, then with `then`.
fn bytes_of(first: Compression, then: Compression) -> (u64, u64) {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("t");
    let with = |compression: Compression, revision: u64| {
        let mut schema = world::schema();
        schema.revision = revision;
        schema.families[1].compression = compression;
        Arc::new(schema)
    };
    let collect = |engine: &RocksEngine| {
        let safe_point = GcSafePoint {
            purge_horizon: commit_ts(50),
            now_micros: NOW,
        };
        while !engine.collect_garbage(safe_point).unwrap().skipped {}
        engine.disk_bytes()
    };
    let engine = open(&dir).unwrap();
    engine.set_schema(with(first, 1));
    let entries: Vec<RowEntry> = (0..2_000)
        .map(|n| cell(&format!("{n:05}"), 1, "q", 1, n % 40, &format!("{:>1024}", n * 7_919)))
        .collect();
    write_engine(&engine, &entries).unwrap();
    // Add a family with another codec, so that reads must merge column families.
    write_engine(&engine, &[cell("00007", 0, "q", 1, 1, "other")]).unwrap();
    let read = |engine: &RocksEngine| read_engine(engine, &ReadSpec::default(), NOW).unwrap();
    let shown = read(&engine);
    assert_eq!(shown.len(), 2_001);
    let before = collect(&engine);
    engine.set_schema(with(then, 2));
    assert_eq!(read(&engine), shown, "entries are found in any column family");
    write_engine(&engine, &entries[..100]).unwrap();
    assert_eq!(read(&engine), shown, "duplicates are returned once");
    let after = collect(&engine);
    assert_eq!(read(&engine), shown);
    drop(engine);
    let engine = open(&dir).unwrap();
    engine.set_schema(with(then, 2));
    assert_eq!(read(&engine), shown, "after opening too");
    (before, after)
}

#[test]
fn compression_follows_the_schema_and_changes_at_the_next_gc() {
    const RAW: u64 = 2_000 * 1_024;
    let (none, lz4_then) = bytes_of(Compression::None, Compression::Lz4);
    let (lz4, zstd_then) = bytes_of(Compression::Lz4, Compression::Zstd);
    let (zstd, none_then) = bytes_of(Compression::Zstd, Compression::None);
    let all = format!("none {none}/{none_then}, lz4 {lz4}/{lz4_then}, zstd {zstd}/{zstd_then}");
    println!("{all}");
    assert!(none > RAW && none_then > RAW, "{all}");
    assert!(lz4 < RAW / 4 && lz4_then < RAW / 4, "{all}");
    assert!(zstd < lz4 && zstd_then < lz4_then, "{all}");
    assert!(lz4_then < lz4 * 5 / 4, "the old copies were removed: {all}");
}

/// Compaction must not use an unflushed purge horizon, because a crash would bring back entries below it.
#[test]
fn compaction_uses_the_flushed_purge_horizon() {
    let temp = tempfile::tempdir().unwrap();
    let engine = open(&temp.path().join("t")).unwrap();
    engine.set_schema(Arc::new(world::schema()));
    let entries: Vec<RowEntry> = (0..5).map(|v| cell("r", 0, "q", v, 1, &v.to_string())).collect();
    write_engine(&engine, &entries).unwrap();
    write_engine(&engine, &[world::limit(0, Some(1), 0), cell("s", 1, "q", 1, 1, "v")]).unwrap();
    engine.flush().unwrap();
    let range = OwnedScope::RowRange {
        end: None,
        family: None,
    };
    write_engine(
        &engine,
        &[
            tombstone("s", range, TimestampRange::ALL, 2),
            cell("r", 0, "q", 5, 2, "5"),
        ],
    )
    .unwrap();
    engine.set_purge_horizon(commit_ts(2));
    let cells = |engine: &dyn Engine| {
        let entries = engine.entries().unwrap();
        entries.iter().filter(|f| matches!(f, RowEntry::Cell { .. })).count()
    };
    engine.compact();
    assert_eq!(cells(&engine), 7);
    engine.flush().unwrap();
    engine.compact();
    assert_eq!(cells(&engine), 1);
    assert_eq!(read_engine(&engine, &ReadSpec::default(), NOW).unwrap().len(), 1);
}

/// RocksDB flushes and compacts on its own. The last flushed TTL must not be applied to backfill under a raised one.
#[test]
fn compaction_keeps_what_was_written_under_a_schema_that_is_not_flushed() {
    let temp = tempfile::tempdir().unwrap();
    let engine = open(&temp.path().join("t")).unwrap();
    let mut schema = world::schema();
    schema.families[0].ttl_micros = Some(10);
    engine.set_schema(Arc::new(schema.clone()));
    write_engine(&engine, &[cell("r", 0, "q", 1, 1, "expired")]).unwrap();
    engine.flush().unwrap();

    schema.revision += 1;
    write_engine(&engine, &world::set_ttl(&mut schema.families[0], None, commit_ts(2))).unwrap();
    engine.set_schema(Arc::new(schema));
    write_engine(&engine, &[cell("r", 0, "q", 2, 3, "backfill")]).unwrap();
    let shown = || read_engine(&engine, &ReadSpec::default(), NOW).unwrap();
    let before = shown();
    assert_eq!(before.len(), 1);
    engine.compact();
    assert_eq!(shown(), before, "compacted before the new schema is flushed");
    engine.flush().unwrap();
    engine.compact();
    assert_eq!(shown(), before, "compacted after the new schema is flushed");
}
