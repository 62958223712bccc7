//! Criterion benchmarks of the cell and series layouts: codecs, applying, the head, the merge and reading.
//!
//! Run `./x bench layouts` on an idle machine. `./x bench series` measures encoded sizes,
//! and `./x compare` whole servers.

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use std::hint::black_box;
use std::sync::Arc;
use tempfile::TempDir;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, Buckets, Interval, NumberForm, Window};
use tidemark_base::read::ReadFilter;
use tidemark_base::schema::Layout;
use tidemark_base::{
    CellRef, CommitTs, FamilyId, FamilySettings, Hlc, ReadSpec, RegionId, TableSchema, TimestampRange,
};
use tidemark_engine::series::{ByteOrder, DecodeScratch, Merger, PointBuilder, for_each_segment};
use tidemark_engine::{Engine, RocksEngine, RocksSettings, RocksShared, RowReader};
use tidemark_runtime::ManualClock;

const HOUR_MICROS: i64 = 3_600_000_000;
const PERIOD_MICROS: i64 = 10_000_000;
const METRICS: usize = 10;
const DEVICES: usize = 200;
/// Two hours.
const POINTS: i64 = 720;
const BEGAN: i64 = 1_760_000_400_000_000 / HOUR_MICROS * HOUR_MICROS;

fn family() -> FamilyId {
    FamilyId::derive("m", 0)
}

fn commit_ts(n: i64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc::from_ms(n as u64),
        region: RegionId(1),
    }
}

fn names() -> Vec<Vec<u8>> {
    (0..METRICS).map(|m| format!("metric_{m:02}").into_bytes()).collect()
}

/// A deterministic random walk with one decimal place.
fn value(device: usize, point: i64, metric: usize) -> [u8; 8] {
    let noise = (device as i64 * 31 + point * 17 + metric as i64 * 7).wrapping_mul(0x9e37_79b9) >> 7 & 63;
    ((200 + point / 5 % 90 + noise) as f64 / 10.0).to_be_bytes()
}

fn at(device: usize, point: i64) -> i64 {
    BEGAN + point * PERIOD_MICROS + device as i64 * 1_000
}

fn points_of_an_hour() -> Vec<Vec<u8>> {
    let names = names();
    let point = |n: i64| {
        let mut point = PointBuilder::new(at(0, n), commit_ts(at(0, n) / 1_000));
        for (metric, name) in names.iter().enumerate() {
            point.push(name, &value(0, n, metric));
        }
        point.finish()
    };
    (0..HOUR_MICROS / PERIOD_MICROS).map(point).collect()
}

fn codecs(c: &mut Criterion) {
    let points = points_of_an_hour();
    let cells = (points.len() * METRICS) as u64;
    let mut merger = Merger::new();
    let block = merger.merge(points.iter().map(Vec::as_slice)).expect("valid points");
    let (early, late) = points.split_at(points.len() / 2);
    let halves = [early, late].map(|half| merger.merge(half.iter().map(Vec::as_slice)).expect("valid points"));
    let mut group = c.benchmark_group("codec, an hour of 10 metrics");
    group.throughput(Throughput::Elements(cells));
    group.bench_function("points written", |b| b.iter(points_of_an_hour));
    group.bench_function("points to a block", |b| {
        b.iter(|| merger.merge(black_box(&points).iter().map(Vec::as_slice)))
    });
    group.bench_function("block to column set", |b| {
        b.iter(|| merger.union([black_box(&block[..])]))
    });
    group.bench_function("two half blocks merged", |b| {
        b.iter(|| merger.merge(black_box(&halves).iter().map(Vec::as_slice)))
    });
    let (mut scratch, mut numbers) = (DecodeScratch::default(), Vec::new());
    group.bench_function("block to floats", |b| {
        b.iter(|| {
            for_each_segment(black_box(&block), |segment| {
                for column in segment.columns() {
                    column.floats(ByteOrder::Big, &mut numbers, &mut scratch)?;
                }
                Ok(())
            })
        });
    });
    group.finish();
}

/// An open engine in a directory of its own.
struct Opened {
    engine: RocksEngine,
    _dir: TempDir,
}

fn open(layout: Layout) -> Opened {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let shared = RocksShared::new(RocksSettings::default()).expect("settings");
    let clock = ManualClock::new(BEGAN).shared();
    let engine = RocksEngine::open(&dir.path().join("t"), &shared, clock).expect("an empty directory");
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings {
        layout,
        ..FamilySettings::new("m", 0)
    }];
    engine.set_schema(Arc::new(schema));
    Opened { engine, _dir: dir }
}

fn put(engine: &RocksEngine, devices: std::ops::Range<usize>, point: i64) {
    let names = names();
    let mut batch = engine.write_batch();
    for device in devices {
        let row = format!("device-{device:07}");
        for (metric, name) in names.iter().enumerate() {
            batch.put_cell(CellRef {
                row: row.as_bytes(),
                family: family(),
                qualifier: name,
                timestamp: at(device, point),
                commit_ts: commit_ts(at(device, point) / 1_000 + device as i64),
                value: &value(device, point, metric),
            });
        }
    }
    batch.commit().expect("free disk space");
}

const LAYOUTS: [(&str, Layout); 2] = [
    ("cells", Layout::Cells),
    (
        "series",
        Layout::Series {
            block_micros: HOUR_MICROS,
        },
    ),
];

fn applying(c: &mut Criterion) {
    let mut group = c.benchmark_group("apply, 1,000 points of 10 metrics");
    group.throughput(Throughput::Elements(1_000 * METRICS as u64));
    group.sample_size(20);
    for (name, layout) in LAYOUTS {
        let opened = open(layout);
        let mut point = 0;
        group.bench_function(BenchmarkId::from_parameter(name), |b| {
            b.iter_batched(
                || {
                    point += 1;
                    point
                },
                |point| put(&opened.engine, 0..1_000, point),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn count(engine: &RocksEngine, spec: &ReadSpec) -> u64 {
    let mut cursor = engine.read(spec, BEGAN).expect("a valid spec");
    let mut cells = 0;
    while cursor.advance().expect("intact files") {
        cells += 1;
    }
    cells
}

/// The points of a device that reports once a minute, for an hour.
const MINUTES: i64 = 60;
const HOUR_CELLS: u64 = (DEVICES * METRICS) as u64 * MINUTES as u64;

fn put_minutes(engine: &RocksEngine, minutes: impl Iterator<Item = i64>) {
    minutes.for_each(|minute| put(engine, 0..DEVICES, minute * 60_000_000 / PERIOD_MICROS));
}

fn with_full_head() -> Opened {
    let opened = open(LAYOUTS[1].1);
    put_minutes(&opened.engine, 0..MINUTES);
    opened
}

fn head(c: &mut Criterion) {
    let mut group = c.benchmark_group("head, an hour of 200 devices");
    group.throughput(Throughput::Elements(HOUR_CELLS));
    group.sample_size(10);
    group.bench_function("spill", |b| {
        let spill = |opened: &mut Opened| opened.engine.spill_all().expect("free disk space");
        b.iter_batched_ref(with_full_head, spill, BatchSize::PerIteration);
    });
    group.bench_function("seal", |b| {
        let seal = |opened: &mut Opened| opened.engine.seal_all().expect("free disk space");
        b.iter_batched_ref(with_full_head, seal, BatchSize::PerIteration);
    });
    let opened = with_full_head();
    let scan = || assert_eq!(count(&opened.engine, &ReadSpec::default()), HOUR_CELLS);
    group.bench_function("scan in memory", |b| b.iter(scan));
    opened.engine.spill_all().expect("free disk space");
    opened.engine.flush().expect("free disk space");
    group.bench_function("scan after a spill", |b| b.iter(scan));
    group.finish();
}

/// Every time block has interleaved points in a sealed block, in the spilled head and in memory.
fn merging(c: &mut Criterion) {
    let opened = open(LAYOUTS[1].1);
    let engine = &opened.engine;
    put_minutes(engine, (0..MINUTES).step_by(3));
    engine.seal_all().expect("free disk space");
    put_minutes(engine, (1..MINUTES).step_by(3));
    engine.spill_all().expect("free disk space");
    engine.flush().expect("free disk space");
    put_minutes(engine, (2..MINUTES).step_by(3));
    let mut group = c.benchmark_group("merge, an hour of 200 devices");
    group.throughput(Throughput::Elements(HOUR_CELLS));
    group.sample_size(10);
    group.bench_function("scan of three parts", |b| {
        b.iter(|| assert_eq!(count(engine, &ReadSpec::default()), HOUR_CELLS));
    });
    group.finish();
}

fn reading(c: &mut Criterion) {
    for (name, layout) in LAYOUTS {
        let opened = open(layout);
        for point in 0..POINTS {
            put(&opened.engine, 0..DEVICES, point);
        }
        opened.engine.seal_all().expect("free disk space");
        opened.engine.flush().expect("free disk space");
        opened.engine.compact();
        let engine = &opened.engine;
        let all = (DEVICES * METRICS) as u64 * POINTS as u64;
        let row = |device: usize| format!("device-{device:07}");
        let hour = TimestampRange {
            from: BEGAN + HOUR_MICROS,
            to: BEGAN + 2 * HOUR_MICROS,
        };
        let of = |device: usize, filter: ReadFilter| ReadSpec {
            filter,
            ..ReadSpec::row(row(device).as_bytes())
        };
        let mut group = c.benchmark_group(format!("read, {name}"));
        group.sample_size(10);
        group.throughput(Throughput::Elements(all));
        group.bench_function("full scan", |b| {
            b.iter(|| assert_eq!(count(engine, &ReadSpec::default()), all));
        });
        group.bench_function("full aggregate by hour", |b| {
            b.iter(|| {
                let by_hour = AggregateSpec {
                    form: NumberForm::Float,
                    buckets: Buckets::new(Interval::Micros(HOUR_MICROS), None).ok(),
                    ..AggregateSpec::default()
                };
                let mut schema = TableSchema::new(RegionId(1));
                schema.families.push(FamilySettings::new("m", 0));
                let mut groups = Aggregates::new(by_hour, &schema, Window::default());
                let spec = ReadSpec::default();
                engine
                    .aggregate(&spec, BEGAN, &mut groups, &|| true)
                    .expect("intact files");
                assert_eq!(
                    groups.finish().groups.iter().map(|(_, stats)| stats.count).sum::<u64>(),
                    all
                );
            });
        });
        group.sample_size(100);
        let cells = (HOUR_MICROS / PERIOD_MICROS) as u64 * METRICS as u64;
        group.throughput(Throughput::Elements(cells));
        let mut device = 0;
        let mut next = || {
            device = (device + 61) % DEVICES;
            device
        };
        group.bench_function("an hour of a device", |b| {
            b.iter(|| {
                let filter = ReadFilter {
                    timestamps: hour,
                    ..ReadFilter::default()
                };
                assert!(count(engine, &of(next(), filter)) >= cells - METRICS as u64);
            });
        });
        group.throughput(Throughput::Elements(METRICS as u64));
        group.bench_function("latest cells of a device", |b| {
            b.iter(|| {
                let filter = ReadFilter {
                    latest: Some(1),
                    ..ReadFilter::default()
                };
                assert_eq!(count(engine, &of(next(), filter)), METRICS as u64);
            });
        });
        group.finish();
    }
}

criterion_group!(benches, codecs, applying, head, merging, reading);
criterion_main!(benches);
