//! Tables with a row per reading, in both layouts: what a read of a time range returns and costs, and their size.

use crate::api::{Engine, Maintenance, RowReader};
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use std::path::Path;
use std::sync::Arc;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, Window};
use tidemark_base::schema::Layout;
use tidemark_base::{
    CellRef, CommitTs, FamilyId, FamilySettings, Hlc, ReadSpec, RegionId, RowRange, Scope, TableSchema, TimestampRange,
    TombstoneRef, VersionLimit,
};
use tidemark_runtime::ManualClock;
use xxhash_rust::xxh3::xxh3_64;

const MINUTE: i64 = 60_000_000;
const HOUR: i64 = 60 * MINUTE;
const START: i64 = 472_000 * HOUR;
const DEVICES: i64 = 4;
const HOURS: i64 = 96;
const NOW: i64 = START + HOURS * HOUR;
const FAMILIES: [&str; 2] = ["cells", "series"];
const METRICS: [&str; 10] = [
    "current",
    "flow",
    "humidity",
    "level",
    "power",
    "pressure",
    "rpm",
    "temperature",
    "vibration",
    "voltage",
];

fn schema() -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = FAMILIES.map(|name| FamilySettings::new(name, 0)).into();
    schema.families[1].layout = Layout::Series { block_micros: HOUR };
    schema
}

/// With an empty block cache.
fn open(dir: &Path) -> RocksEngine {
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(dir, &shared, ManualClock::new(NOW).shared()).unwrap();
    engine.set_schema(Arc::new(schema()));
    engine
}

fn commit_at(timestamp: i64) -> CommitTs {
    CommitTs {
        hlc: Hlc::from_ms(timestamp as u64 / 1_000 + xxh3_64(&timestamp.to_le_bytes()) % 200),
        ..CommitTs::MIN
    }
}

/// A salt, the device and a reversed time, as HBase applications build them.
fn key(device: i64, timestamp: i64) -> Vec<u8> {
    let reversed = (i64::MAX - timestamp / 1_000).to_be_bytes();
    [&[device as u8 * 37][..], format!("dev-{device}").as_bytes(), &reversed].concat()
}

fn cell<'a>(family: &str, row: &'a [u8], timestamp: i64, value: &'a [u8]) -> CellRef<'a> {
    CellRef {
        row,
        family: FamilyId::derive(family, 0),
        qualifier: b"q",
        timestamp,
        commit_ts: commit_at(timestamp),
        value,
    }
}

/// Ten random walks a minute for each device, with one version per column.
fn fill(dir: &Path, family: &str) {
    let engine = open(dir);
    let mut batch = engine.write_batch();
    batch.put_limit(&VersionLimit {
        rows: RowRange::all(),
        family: FamilyId::derive(family, 0),
        commit_ts: commit_at(0),
        max_versions: Some(1),
    });
    for device in 0..DEVICES {
        let mut tenths = [device * 90; 10];
        for timestamp in (0..HOURS * 60).map(|minute| START + minute * MINUTE + device * 1_000) {
            let row = key(device, timestamp);
            for (metric, name) in METRICS.iter().enumerate() {
                tenths[metric] += (xxh3_64(&(timestamp + metric as i64).to_le_bytes()) % 7) as i64 - 3;
                let value = ((tenths[metric] + 70 * metric as i64) as f64 / 10.0).to_be_bytes();
                batch.put_cell(CellRef {
                    qualifier: name.as_bytes(),
                    ..cell(family, &row, timestamp, &value)
                });
            }
        }
    }
    batch.commit().unwrap();
    engine.seal_all().unwrap();
    engine.flush().unwrap();
}

fn hours(from: i64, until: i64) -> ReadSpec {
    let mut spec = ReadSpec::default();
    spec.filter.timestamps = TimestampRange {
        from: START + from * HOUR,
        to: START + until * HOUR - 1,
    };
    spec
}

fn scan(engine: &RocksEngine, spec: &ReadSpec) -> Vec<(Vec<u8>, i64)> {
    let (mut cursor, mut cells) = (engine.read(spec, NOW).unwrap(), Vec::new());
    while cursor.advance().unwrap() {
        cells.push((cursor.cell().row.to_vec(), cursor.cell().timestamp));
    }
    cells
}

fn aggregate(engine: &RocksEngine, spec: &ReadSpec) -> usize {
    let mut out = Aggregates::new(AggregateSpec::default(), &schema(), Window::default());
    engine.aggregate(spec, NOW, &mut out, &|| true).unwrap();
    let groups = out.finish().groups;
    groups.iter().map(|(_, it)| it.count + it.non_numeric).sum::<u64>() as usize
}

/// The result of `read`, and the bytes of the keys and values that its iterators have passed.
fn with_cost<T>(read: impl FnOnce() -> T) -> (T, u64) {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    (read(), counters.metric(PerfMetric::IterReadBytes))
}

#[test]
fn a_read_of_one_hour_passes_over_the_rows_of_other_times() {
    for (family, hour) in [("cells", HOURS - 1), ("series", HOURS - 1), ("series", 5)] {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), family);
        let (engine, expected) = (open(dir.path()), (DEVICES * 600) as usize);
        let (_, all) = with_cost(|| scan(&engine, &ReadSpec::default()));
        let (cells, cost) = with_cost(|| scan(&engine, &hours(hour, hour + 1)));
        assert_eq!(cells.len(), expected);
        assert!(cost * 10 < all, "{family}, hour {hour}: {cost} of {all} bytes");
        let mut spec = hours(hour, hour + 1);
        spec.filter.families = Some(vec![FamilyId::derive(family, 0)]);
        let (count, cost) = with_cost(|| aggregate(&engine, &spec));
        assert_eq!(count, expected);
        assert!(cost * 10 < all, "{family}, hour {hour}: {cost} of {all} bytes");
    }
}

/// HBase takes 7.5 bytes with FAST_DIFF and Snappy, and 5.0 with gzip.
#[test]
fn a_row_per_reading_takes_less_than_compressed_hbase() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), "series");
    let bytes = open(dir.path()).disk_bytes() as f64 / (DEVICES * HOURS * 600) as f64;
    assert!(bytes < 4.5, "{bytes} bytes per sample");
}

/// INV-139. The rows are of both layouts, deleted, evicted, and from before the floor to the far future.
#[test]
fn a_time_range_returns_what_a_full_scan_has_within_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    for round in 0..6u64 {
        let mut batch = engine.write_batch();
        if round == 2 {
            batch.put_limit(&VersionLimit {
                rows: RowRange::all(),
                family: FamilyId::derive("series", 0),
                commit_ts: commit_at(0),
                max_versions: Some(1),
            });
        }
        for n in 0..400u64 {
            let random = |salt: u64| xxh3_64(&(round << 40 | n << 8 | salt).to_le_bytes());
            let row = (random(0) % 700).to_be_bytes();
            let ahead = if random(1) % 50 == 0 { 9_000 * HOUR } else { 0 };
            let timestamp = START + (random(2) % 110) as i64 * HOUR + (round * 400 + n) as i64 + ahead;
            // A large value of a series family is a cell record.
            let value = vec![1; if random(3) % 5 == 0 { 5_000 } else { 8 }];
            let put = cell(FAMILIES[random(4) as usize % 2], &row, timestamp, &value);
            if random(5) % 20 > 0 {
                batch.put_cell(put);
                continue;
            }
            batch.put_tombstone(TombstoneRef {
                row: &row,
                scope: Scope::Row,
                timestamps: TimestampRange::ALL,
                commit_ts: put.commit_ts,
            });
        }
        batch.commit().unwrap();
        if round % 2 == 1 {
            engine.seal_all().unwrap();
            engine.flush().unwrap();
            drop(engine);
            engine = open(dir.path());
        }
        let all = scan(&engine, &ReadSpec::default());
        for (from, until) in [
            (0, 3),
            (20, 30),
            (25, 26),
            (60, 62),
            (95, 96),
            (108, 20_000),
            (9_050, 9_060),
        ] {
            let spec = hours(from, until);
            let within = all.iter().filter(|(_, at)| spec.filter.timestamps.contains(*at));
            let expected = Vec::from_iter(within.cloned());
            assert_eq!(scan(&engine, &spec), expected, "round {round}, from hour {from}");
            assert_eq!(
                aggregate(&engine, &spec),
                expected.len(),
                "round {round}, from hour {from}"
            );
        }
    }
}
