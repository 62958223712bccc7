//! Row cache tests for INV-12 beyond the conformance suite: races, failed batches and the memory budget.
use crate::api::RowReader;

use super::batch::Tracking;
use super::*;
use crate::{Engine, MemoryEngine, RocksEngine, RocksSettings, RocksShared};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tidemark_base::{CommitTs, FamilySettings, Hlc, RegionId, Scope, TimestampRange, TombstoneRef};
use tidemark_runtime::ManualClock;

fn family(name: &str) -> FamilyId {
    FamilySettings::new(name, 0).id
}

/// A plain family, and one with a TTL of 100 µs.
fn schema() -> Arc<TableSchema> {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = ["plain", "ttl"].map(|name| FamilySettings::new(name, 0)).into();
    schema.families[1].ttl_micros = Some(100);
    Arc::new(schema)
}

fn engine() -> MemoryEngine {
    let engine = MemoryEngine::new();
    engine.set_schema(schema());
    engine
}

fn put(engine: &dyn Engine, row: &str, of: &str, qualifier: &str, timestamp: i64, value: &str) {
    let mut batch = engine.write_batch();
    batch.put_cell(CellRef {
        row: row.as_bytes(),
        family: family(of),
        qualifier: qualifier.as_bytes(),
        timestamp,
        commit_ts: CommitTs {
            hlc: Hlc::from_ms(1),
            ..CommitTs::MIN
        },
        value: value.as_bytes(),
    });
    batch.commit().unwrap();
}

fn delete(engine: &dyn Engine, row: &str, scope: Scope<'_>) {
    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: row.as_bytes(),
        scope,
        timestamps: TimestampRange::one(1),
        commit_ts: CommitTs {
            hlc: Hlc::from_ms(2),
            ..CommitTs::MIN
        },
    });
    batch.commit().unwrap();
}

fn text(cells: &mut String, cell: &CellRef<'_>) {
    let word = |bytes| String::from_utf8_lossy(bytes).into_owned();
    *cells += &format!("{}={}@{} ", word(cell.qualifier), word(cell.value), cell.timestamp);
}

fn request(row: &str, now_micros: i64) -> RowRequest<'_> {
    RowRequest {
        row: row.as_bytes(),
        families: None,
        now_micros,
    }
}

/// The cached cells of a row, or `None` on a miss.
fn cached(engine: &dyn Engine, row: &str, now_micros: i64) -> Option<String> {
    let mut cells = String::new();
    let is_cached = engine.read_cached_row(&request(row, now_micros), &mut |cell, _| {
        text(&mut cells, cell);
        true
    });
    is_cached.then_some(cells)
}

fn read(engine: &dyn Engine, row: &str, now_micros: i64) -> String {
    let mut cells = String::new();
    let mut each = |cell: &CellRef<'_>, _| {
        text(&mut cells, cell);
        true
    };
    engine
        .read_latest_row(&request(row, now_micros), false, &mut each)
        .unwrap();
    cells
}

#[test]
fn a_read_fills_the_cache_and_puts_update_it() {
    let engine = engine();
    put(&engine, "r", "plain", "a", 5, "five");
    put(&engine, "r", "plain", "c", 5, "c");
    assert_eq!(cached(&engine, "r", 0), None);
    assert_eq!(read(&engine, "r", 0), "a=five@5 c=c@5 ");
    assert_eq!(cached(&engine, "r", 0).unwrap(), "a=five@5 c=c@5 ");
    put(&engine, "r", "plain", "a", 4, "older");
    put(&engine, "r", "plain", "c", 7, "a longer value");
    put(&engine, "r", "plain", "b", 1, "new column");
    let now = "a=five@5 b=new column@1 c=a longer value@7 ";
    assert_eq!(cached(&engine, "r", 0).unwrap(), now);
    assert_eq!(read(&engine, "r", 0), now);
    // A read as of an earlier time misses, and so does another row.
    assert_eq!((cached(&engine, "r", -1), cached(&engine, "s", 0)), (None, None));
    // The visitor can stop the read.
    let mut seen = 0;
    assert!(engine.read_cached_row(&request("r", 0), &mut |_, _| {
        seen += 1;
        false
    }));
    assert_eq!(seen, 1);
}

#[test]
fn deletes_and_schema_changes_invalidate() {
    let column = Scope::Column {
        family: family("plain"),
        qualifier: b"a",
    };
    let scopes = [
        column,
        Scope::Family {
            family: family("plain"),
        },
        Scope::Row,
    ];
    for scope in scopes {
        let engine = engine();
        put(&engine, "r", "plain", "a", 1, "x");
        put(&engine, "r", "plain", "a", 2, "y");
        read(&engine, "r", 0);
        delete(&engine, "r", scope);
        assert_eq!(cached(&engine, "r", 0), None, "{scope:?}");
        // The tombstone remains and must hide later puts below it, so the row stays uncached.
        assert_eq!(read(&engine, "r", 0), "a=y@2 ");
        assert_eq!(cached(&engine, "r", 0), None, "{scope:?}");
    }
    let engine = engine();
    put(&engine, "s", "plain", "a", 1, "x");
    read(&engine, "s", 0);
    assert!(cached(&engine, "s", 0).is_some());
    engine.set_schema(schema());
    assert_eq!(cached(&engine, "s", 0), None);
}

/// Raising a TTL leaves a range tombstone over all rows until the next GC.
#[test]
fn rows_are_cached_above_a_range_tombstone() {
    let engine = engine();
    put(&engine, "r", "plain", "a", 1, "deleted");
    read(&engine, "r", 0);
    delete(
        &engine,
        "",
        Scope::RowRange {
            end: None,
            family: Some(family("plain")),
        },
    );
    assert_eq!(cached(&engine, "r", 0), None);
    assert_eq!(read(&engine, "r", 0), "");
    put(&engine, "r", "plain", "a", 2, "y");
    assert_eq!(cached(&engine, "r", 0).unwrap(), "a=y@2 ");
    put(&engine, "r", "plain", "b", 1, "covered");
    assert_eq!(cached(&engine, "r", 0), None);
    assert_eq!(read(&engine, "r", 0), "a=y@2 ");
}

#[test]
fn expired_cells_are_filtered() {
    let engine = engine();
    put(&engine, "r", "plain", "a", 1, "x");
    put(&engine, "r", "ttl", "b", 1, "x");
    read(&engine, "r", 50);
    assert_eq!(cached(&engine, "r", 100).unwrap().len(), "a=x@1 b=x@1 ".len());
    assert_eq!(cached(&engine, "r", 101).unwrap(), "a=x@1 ");
    assert_eq!(read(&engine, "r", 101), "a=x@1 ");
}

#[test]
fn a_failed_batch_invalidates_its_rows() {
    let engine = engine();
    put(&engine, "r", "plain", "a", 1, "x");
    read(&engine, "r", 0);
    engine.reject_commits(0, 1);
    let mut batch = engine.write_batch();
    batch.put_cell(CellRef {
        row: b"r",
        family: family("plain"),
        qualifier: b"a",
        timestamp: 9,
        commit_ts: CommitTs::MIN,
        value: b"never",
    });
    // During the commit, reads fall through to storage.
    assert_eq!(cached(&engine, "r", 0), None);
    assert_eq!(read(&engine, "r", 0), "a=x@1 ");
    assert_eq!(cached(&engine, "r", 0), None);
    batch.commit().unwrap_err();
    assert_eq!(cached(&engine, "r", 0), None);
    assert_eq!(read(&engine, "r", 0), "a=x@1 ");
    assert!(cached(&engine, "r", 0).is_some());
}

#[test]
fn a_batch_may_return_to_a_row() {
    let engine = engine();
    for row in ["cached", "other"] {
        put(&engine, row, "plain", "a", 1, "x");
    }
    read(&engine, "cached", 0);
    let mut batch = engine.write_batch();
    for timestamp in 2..5 {
        for row in ["cached", "other"] {
            batch.put_cell(CellRef {
                row: row.as_bytes(),
                family: family("plain"),
                qualifier: b"a",
                timestamp,
                commit_ts: CommitTs::MIN,
                value: b"y",
            });
        }
    }
    assert_eq!(read(&engine, "other", 0), "a=x@1 ");
    batch.commit().unwrap();
    assert_eq!(cached(&engine, "cached", 0).unwrap(), "a=y@4 ");
    assert_eq!(cached(&engine, "other", 0), None);
    // The batch has unblocked the stripe.
    read(&engine, "other", 0);
    assert_eq!(cached(&engine, "other", 0).unwrap(), "a=y@4 ");
}

#[test]
fn a_write_invalidates_fill_tokens() {
    let rows = RowCache::new(RowCacheBudget::new(1 << 20));
    rows.set_schema(Some(&schema()));
    let cell = CellRef {
        row: b"r",
        family: family("plain"),
        qualifier: b"a",
        timestamp: 1,
        commit_ts: CommitTs::MIN,
        value: b"x",
    };
    let cacheable = [family("plain")];
    let part = RowRequest {
        families: Some(&cacheable),
        ..request("r", 0)
    };
    let is_cached = || rows.get(&part, Some(&schema()), &mut |_, _| true);
    let fill = |token: &FillToken| {
        let mut row = CachedRow::new(b"r", family("plain"), 0);
        row.put(&cell, 0);
        rows.fill(token, row);
        is_cached()
    };
    // The cache is inactive, so this batch does not maintain it and blocks all fills.
    let untracked = RowCacheBatch::begin(&rows);
    assert!(untracked.tracking == Tracking::Untracked && rows.fill_token(b"r").is_none());
    untracked.finish();
    let token = rows.fill_token(b"r").unwrap();
    let mut batch = RowCacheBatch::begin(&rows);
    batch.put(&cell);
    assert!(rows.fill_token(b"r").is_none() && !fill(&token), "during the commit");
    batch.finish();
    assert!(!fill(&token), "after the commit");
    let token = rows.fill_token(b"r").unwrap();
    assert!(fill(&token));
    let token = rows.fill_token(b"r").unwrap();
    RowCacheBatch::begin(&rows).delete_range();
    assert!(!is_cached() && !fill(&token), "after a range delete");
    let token = rows.fill_token(b"r").unwrap();
    rows.set_schema(Some(&schema()));
    assert!(!fill(&token), "after a schema change");
}

/// A schema command and the commands after it in one apply share a batch that began under the old schema.
#[test]
fn a_batch_that_spans_a_schema_change_leaves_no_stale_rows() {
    let engine = engine();
    let cell = |qualifier: &'static [u8]| CellRef {
        row: b"r",
        family: family("new"),
        qualifier,
        timestamp: 1,
        commit_ts: CommitTs::MIN,
        value: b"x",
    };
    put(&engine, "r", "plain", "a", 1, "x");
    read(&engine, "r", 0);
    let mut batch = engine.write_batch();
    let mut wider = (*schema()).clone();
    wider.families.push(FamilySettings::new("new", 0));
    engine.set_schema(Arc::new(wider));
    assert_eq!(read(&engine, "r", 0), "a=x@1 ");
    assert_eq!(
        cached(&engine, "r", 0).unwrap(),
        "a=x@1 ",
        "cached with an empty new family"
    );
    batch.put_cell(cell(b"q"));
    assert_eq!(cached(&engine, "r", 0), None);
    assert_eq!(read(&engine, "r", 0), "a=x@1 ");
    batch.put_cell(cell(b"s"));
    batch.commit().unwrap();
    assert_eq!(cached(&engine, "r", 0), None);
    // Families are returned in ID order.
    let whole = read(&engine, "r", 0);
    assert!(
        whole.len() == "a=x@1 q=x@1 s=x@1 ".len() && whole.contains("q=x@1 s=x@1 "),
        "{whole}"
    );
    assert_eq!(cached(&engine, "r", 0).unwrap(), whole);
}

/// When one tablet exceeds the budget, the tablet that holds the memory evicts rows.
#[test]
fn eviction_frees_memory_for_other_tablets() {
    let budget = RowCacheBudget::new(30_000);
    let [old, new] = [RowCache::new(budget.clone()), RowCache::new(budget.clone())];
    let fill = |rows: &RowCache| {
        for n in 0..200 {
            let row = format!("row {n}");
            let token = rows.fill_token(row.as_bytes()).unwrap();
            rows.fill(&token, CachedRow::new(row.as_bytes(), family("plain"), 0));
        }
        rows.stripes()
            .iter()
            .map(|stripe| stripe.lock().rows.len())
            .sum::<usize>()
    };
    assert!(fill(&old) > 50);
    assert_eq!(fill(&new), 0);
    for _ in 0..EVICTION_GROUPS {
        fill(&new);
        old.evict();
    }
    assert!(fill(&new) > 50);
    let cached = budget.used_bytes();
    new.evict();
    new.evict();
    assert!(budget.used_bytes() <= cached, "eviction never grows the cache");
}

#[test]
fn memory_is_bounded_and_released() {
    let budget = RowCacheBudget::new(20_000);
    let rows = RowCache::new(budget.clone());
    for n in 0..1_000 {
        let row = format!("row {n}");
        let token = rows.fill_token(row.as_bytes()).unwrap();
        rows.fill(&token, CachedRow::new(row.as_bytes(), family("plain"), 0));
        assert!(budget.used_bytes() <= 20_000);
    }
    assert!(budget.used_bytes() > 10_000);
    // The first eviction is for the fills that were rejected, and the others are for the lower limit (INV-161).
    budget.set_max_bytes(5_000);
    (0..EVICTION_GROUPS).for_each(|_| rows.evict());
    assert!((1..=5_000).contains(&budget.used_bytes()));
    drop(rows);
    assert_eq!(budget.used_bytes(), 0);
    let none = RowCache::new(RowCacheBudget::new(0));
    assert!(none.fill_token(b"r").is_none());
}

fn wait_for_a_hit(hits: &AtomicU64) {
    let (before, deadline) = (hits.load(Ordering::Relaxed), Instant::now() + Duration::from_secs(60));
    while hits.load(Ordering::Relaxed) == before && Instant::now() < deadline {
        std::thread::yield_now();
    }
}

/// One writer and four readers using three read paths. A read never returns older data than an earlier read, and both
/// columns of a row come from the same write.
fn check_monotonic_reads(engine: &dyn Engine) {
    // Coprime with the number of read paths, so every row is read through each.
    const ROWS: usize = 4;
    const WRITES: i64 = 4_000;
    let seen: [AtomicU64; ROWS] = Default::default();
    let (done, hits) = (AtomicBool::new(false), AtomicU64::new(0));
    for row in 0..ROWS {
        put(engine, &row.to_string(), "plain", "a", 0, "0");
        put(engine, &row.to_string(), "plain", "b", 0, "0");
    }
    std::thread::scope(|threads| {
        threads.spawn(|| {
            for n in 1..=WRITES {
                let mut batch = engine.write_batch();
                for row in 0..ROWS {
                    for qualifier in ["a", "b"] {
                        batch.put_cell(CellRef {
                            row: row.to_string().as_bytes(),
                            family: family("plain"),
                            qualifier: qualifier.as_bytes(),
                            timestamp: n,
                            commit_ts: CommitTs {
                                hlc: Hlc::from_ms(n as u64),
                                ..CommitTs::MIN
                            },
                            value: n.to_string().as_bytes(),
                        });
                    }
                }
                batch.commit().unwrap();
                // Pause occasionally so that fills can succeed between writes.
                if n % 8 == 0 {
                    std::thread::sleep(Duration::from_micros(200));
                }
                // Regardless of scheduling, some reads must hit the cache.
                if n % 1_000 == 0 {
                    wait_for_a_hit(&hits);
                }
            }
            done.store(true, Ordering::SeqCst);
        });
        for reader in 0..4usize {
            let (seen, done, hits) = (&seen, &done, &hits);
            threads.spawn(move || {
                let mut turn = reader;
                while !done.load(Ordering::SeqCst) {
                    turn += 1;
                    let row = turn % ROWS;
                    let before = seen[row].load(Ordering::SeqCst);
                    let name = row.to_string();
                    let mut timestamps = Vec::new();
                    let mut each = |cell: &CellRef<'_>, _| {
                        timestamps.push(cell.timestamp as u64);
                        true
                    };
                    if turn % 3 == 0 {
                        engine.read_latest_row(&request(&name, 0), false, &mut each).unwrap();
                    } else if engine.read_cached_row(&request(&name, 0), &mut each) {
                        hits.fetch_add(1, Ordering::Relaxed);
                    } else {
                        let mut spec = ReadSpec::row(name.as_bytes());
                        spec.filter.latest = Some(1);
                        let mut cursor = engine.read(&spec, 0).unwrap();
                        while cursor.advance().unwrap() {
                            each(&cursor.cell(), 0);
                        }
                    }
                    assert_eq!(timestamps.len(), 2);
                    assert_eq!(timestamps[0], timestamps[1], "torn row");
                    assert!(timestamps[0] >= before, "{} after {before} was seen", timestamps[0]);
                    seen[row].fetch_max(timestamps[0], Ordering::SeqCst);
                }
            });
        }
    });
    assert!(hits.load(Ordering::Relaxed) > 0, "no read hit the cache");
}

#[test]
fn reads_are_monotonic_in_memory() {
    check_monotonic_reads(&engine());
}

#[test]
fn reads_are_monotonic_on_disk() {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(&dir.path().join("t"), &shared, ManualClock::new(1_000).shared()).unwrap();
    engine.set_schema(schema());
    check_monotonic_reads(&engine);
}
