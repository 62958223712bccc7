//! What reads and writes of a fleet cost, in bytes and files: small versions of `./x floors`.

use super::tests::commit_ts;
use crate::api::{Maintenance, RowReader};
use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
use crate::series::aggregate::added_points;
use crate::{Engine, EntrySpec, FingerprintCursor, FingerprintRead};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, Buckets, Interval, Window};
use tidemark_base::read::{CompareOp, QualifierFilter, ValueFilter};
use tidemark_base::schema::Layout;
use tidemark_base::selector::{Attribute, AttributeCondition};
use tidemark_base::value::{Number, ValueType};
use tidemark_base::{
    CellRef, FamilyId, FamilySettings, Hlc, ReadSpec, RegionId, RowRange, TableSchema, TimestampRange,
};
use tidemark_base::{CommitTs, Scope, TombstoneRef};
use tidemark_runtime::ManualClock;
use xxhash_rust::xxh3::xxh3_64;

const MINUTE: i64 = 60_000_000;
const HOUR: i64 = 60 * MINUTE;
const METRICS: [&str; 10] = ["c0", "c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8", "c9"];

fn schema() -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families = vec![FamilySettings::new("m", 0)];
    schema.families[0].layout = Layout::Series { block_micros: HOUR };
    schema.families[0].types.default = ValueType::Float64;
    schema
}

fn open_in(dir: &Path, shared: &Arc<RocksShared>) -> RocksEngine {
    let engine = RocksEngine::open(dir, shared, ManualClock::new(0).shared()).unwrap();
    engine.set_schema(Arc::new(schema()));
    engine
}

/// With an empty block cache.
fn open(dir: &Path) -> RocksEngine {
    open_in(dir, &RocksShared::new(RocksSettings::default()).unwrap())
}

fn noise(a: i64, b: i64) -> u64 {
    xxh3_64([a.to_le_bytes(), b.to_le_bytes()].as_flattened())
}

/// Writes ten metrics with two decimals for each device and timestamp.
fn put(engine: &RocksEngine, points: impl Iterator<Item = (i64, i64)>, commit: u64) {
    let mut batch = engine.write_batch();
    let family = FamilyId::derive("m", 0);
    for (device, timestamp) in points {
        let row = format!("device-{device:05}");
        for (metric, name) in (0..).zip(METRICS) {
            let value = (2_000 + noise(device * 10 + metric, timestamp) % 200) as f64 / 100.0;
            batch.put_cell(CellRef {
                row: row.as_bytes(),
                family,
                qualifier: name.as_bytes(),
                timestamp,
                commit_ts: commit_ts(commit),
                value: &value.to_be_bytes(),
            });
        }
    }
    batch.commit().unwrap();
}

/// One minute of a fleet. One reading in a hundred arrives 70 minutes late, and one device's clock is half an hour
/// fast.
fn put_minute(engine: &RocksEngine, devices: i64, minute: i64) {
    let is_late = |device: i64, minute: i64| noise(device, minute).is_multiple_of(100);
    let timely = (0..devices)
        .filter(|device| !is_late(*device, minute))
        .map(|device| (device, minute));
    let late = (0..devices).filter(|device| minute >= 130 && is_late(*device, minute - 70));
    let points = timely
        .chain(late.map(|device| (device, minute - 70)))
        .chain([(devices, minute + 30)]);
    let with_phase = |(device, minute)| (device, minute * MINUTE + device % 60 * 1_000_000);
    put(engine, points.map(with_phase), minute as u64 + 1);
}

/// The result of `read`, and the bytes that it has read from files.
fn with_bytes_read<T>(read: impl FnOnce() -> T) -> (T, u64) {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    (read(), counters.metric(PerfMetric::BlockReadByte))
}

/// The number of the first metric's samples within `timestamps`, from an hourly aggregate.
fn count(engine: &RocksEngine, timestamps: TimestampRange, by_row: bool) -> u64 {
    let spec = AggregateSpec {
        buckets: Some(Buckets::new(Interval::Micros(HOUR), None).unwrap()),
        by_row,
        ..AggregateSpec::default()
    };
    // As in a tablet of a table that was created with split keys.
    let mut read = ReadSpec {
        ranges: vec![RowRange::prefix(b"device")],
        ..ReadSpec::default()
    };
    read.filter.timestamps = timestamps;
    read.filter.qualifier = QualifierFilter::Exact(vec![METRICS[0].into()]);
    let mut out = Aggregates::new(spec, &schema(), Window::default());
    engine.aggregate(&read, 0, &mut out, &|| true).unwrap();
    out.finish().groups.iter().map(|(_, stats)| stats.count).sum()
}

/// The minute of each column's latest value.
fn latest_minutes(engine: &RocksEngine, row: &str) -> Vec<i64> {
    let mut spec = ReadSpec::row(row.as_bytes());
    spec.filter.latest = Some(1);
    let mut cursor = engine.read(&spec, 0).unwrap();
    Vec::from_iter(std::iter::from_fn(|| {
        cursor.advance().unwrap().then(|| cursor.cell().timestamp / MINUTE)
    }))
}

fn block_bytes(engine: &RocksEngine) -> u64 {
    engine
        .db
        .property(engine.series.blocks_cf(), c"rocksdb.live-sst-files-size")
}

#[test]
fn an_hourly_mean_of_a_fleet_reads_a_fiftieth_of_its_blocks_while_late_points_wait() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for minute in 60..260 {
        put_minute(&engine, 600, minute);
        engine.seal_head(Duration::ZERO).unwrap();
    }
    // A raised TTL writes such a tombstone. It hides nothing, but the hour before the first is in the same partition.
    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: b"",
        scope: Scope::RowRange {
            end: None,
            family: None,
        },
        timestamps: TimestampRange {
            from: i64::MIN,
            to: -HOUR,
        },
        commit_ts: commit_ts(999),
    });
    batch.commit().unwrap();
    engine.flush().unwrap();
    drop(engine);
    let engine = open(dir.path());
    let sealed = TimestampRange {
        from: i64::MIN,
        to: 4 * HOUR - 1,
    };
    let (samples, bytes) = with_bytes_read(|| count(&engine, sealed, false));
    assert_eq!(samples, count(&engine, sealed, true));
    assert!(
        bytes * 50 <= block_bytes(&engine),
        "{bytes} of {}",
        block_bytes(&engine)
    );
}

#[test]
fn the_last_five_minutes_read_one_slice_and_no_slice_is_compacted() {
    for spilled_minutes in [13, 29, 57] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        for minute in 1..=58 {
            put_minute(&engine, 300, 119 + minute);
            if minute % spilled_minutes == 0 {
                engine.spill_all().unwrap();
                engine.flush().unwrap();
            }
        }
        let stats = engine.db.shared.stats(std::iter::empty());
        assert!(
            stats.compaction_written_bytes * 20 < stats.flush_written_bytes,
            "{stats:?}"
        );
        engine.flush().unwrap();
        drop(engine);
        for by_row in [false, true] {
            let engine = open(dir.path());
            let (from, to) = (173 * MINUTE, 178 * MINUTE - 1);
            let (samples, bytes) = with_bytes_read(|| count(&engine, TimestampRange { from, to }, by_row));
            assert!(samples > 1_450 && bytes <= 80 * samples, "{bytes} for {samples}");
        }
    }
}

#[test]
fn the_latest_values_of_one_device_open_no_slice() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let odd = |name: &'static str, timestamp: i64| CellRef {
        row: b"device-00007",
        family: FamilyId::derive("m", 0),
        qualifier: name.as_bytes(),
        timestamp,
        commit_ts: commit_ts(1),
        value: &[0; 8],
    };
    let mut batch = engine.write_batch();
    batch.put_cell(odd("rare", 0));
    batch.commit().unwrap();
    for minute in 0..40 {
        put(&engine, (0..100).map(|device| (device, minute * MINUTE)), 2);
        if minute % 8 == 5 {
            engine.spill_all().unwrap();
        }
    }
    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: b"device-00008",
        scope: Scope::Row,
        timestamps: TimestampRange {
            from: 10 * MINUTE,
            to: HOUR,
        },
        commit_ts: commit_ts(3),
    });
    batch.commit().unwrap();
    engine.flush().unwrap();
    drop(engine);
    let engine = open(dir.path());
    engine.summarize_head_at(39 * MINUTE).unwrap();
    let latest_minutes = |row: &str| latest_minutes(&engine, row);
    assert_eq!(latest_minutes("device-00001"), [39; 10]);
    assert_eq!(with_bytes_read(|| latest_minutes("device-00090")), (vec![39; 10], 0));
    assert_eq!(latest_minutes("device-00007"), [&[39; 10][..], &[0]].concat());
    assert_eq!(latest_minutes("device-00008"), [9; 10]);
}

/// A fleet in which a third of the devices have no `c0`. One in a hundred has been silent since the history ended, and
/// one in a hundred is two hours late with every reading.
fn put_mixed_minute(engine: &RocksEngine, devices: i64, minute: i64) {
    let mut batch = engine.write_batch();
    for device in 0..devices {
        let delay = match noise(device, 0) % 100 {
            0 if minute >= 0 => continue,
            1 => 120,
            _ if noise(device, minute).is_multiple_of(100) => continue,
            _ => 0,
        };
        let late = noise(device, minute - 7).is_multiple_of(100).then_some(minute - 7);
        for of_minute in [minute - delay].into_iter().chain(late.filter(|_| delay == 0)) {
            let first = usize::from(device % 3 == 0);
            for (metric, name) in (0..).zip(&METRICS[first..]) {
                let value = (2_000 + noise(device * 10 + metric, of_minute) % 200) as f64 / 100.0;
                batch.put_cell(CellRef {
                    row: format!("device-{device:05}").as_bytes(),
                    family: FamilyId::derive("m", 0),
                    qualifier: name.as_bytes(),
                    timestamp: of_minute * MINUTE + device % 60 * 1_000_000,
                    commit_ts: commit_ts((minute + 10_000) as u64),
                    value: &value.to_be_bytes(),
                });
            }
        }
    }
    batch.commit().unwrap();
}

/// The number of devices whose latest `c0` a scan returns.
fn count_latest(engine: &RocksEngine) -> u64 {
    let mut spec = ReadSpec::default();
    spec.filter.latest = Some(1);
    spec.filter.qualifier = QualifierFilter::Exact(vec![METRICS[0].into()]);
    let mut cursor = engine.read(&spec, 0).unwrap();
    std::iter::from_fn(|| cursor.advance().unwrap().then_some(())).count() as u64
}

/// The maintenance runs once a minute, and memory is short every 13 minutes.
#[test]
fn the_present_of_a_fleet_costs_the_same_at_every_minute() {
    const DEVICES: i64 = 900;
    let dir = tempfile::tempdir().unwrap();
    let settings = RocksSettings {
        block_cache_bytes: 0,
        ..RocksSettings::default()
    };
    let engine = open_in(dir.path(), &RocksShared::new(settings).unwrap());
    (-3_000..-2_940).for_each(|minute| put_mixed_minute(&engine, DEVICES, minute));
    engine.seal_all().unwrap();
    let devices_with_c0 = count_latest(&engine);
    for minute in 0..80 {
        put_mixed_minute(&engine, DEVICES, minute);
        engine.summarize_head(Duration::from_secs(60) * minute as u32).unwrap();
        engine.seal_head(Duration::ZERO).unwrap();
        if minute % 13 == 12 {
            engine.spill_all().unwrap();
        }
        if ![12, 38, 51, 58, 60, 61, 64, 77].contains(&minute) {
            continue;
        }
        engine.flush().unwrap();
        let (devices, bytes) = with_bytes_read(|| count_latest(&engine));
        assert_eq!(devices, devices_with_c0);
        assert!(
            bytes <= 300 * DEVICES as u64,
            "{bytes} bytes for the latest values at minute {minute}"
        );
        let from = minute / 60 * HOUR;
        let hour = TimestampRange {
            from,
            to: from + HOUR - 1,
        };
        let before = added_points();
        let samples = count(&engine, hour, false);
        let decoded = added_points() - before;
        assert_eq!(samples, count(&engine, hour, true));
        assert!(
            decoded <= 10 * DEVICES as u64,
            "{decoded} points for the chart at minute {minute}"
        );
    }
}

/// A device's history is trimmed. The sweep of that history must not make the open hour slow.
#[test]
fn a_sweep_of_old_readings_keeps_the_summary_of_the_head() {
    const DEVICES: i64 = 100;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, (0..DEVICES).map(|device| (device, -24 * HOUR)), 1);
    engine.seal_all().unwrap();
    (0..20).for_each(|minute| put_minute(&engine, DEVICES, minute));
    engine.summarize_head_at(19 * MINUTE).unwrap();
    let mut batch = engine.write_batch();
    batch.put_tombstone(TombstoneRef {
        row: b"device-00007",
        scope: Scope::Row,
        timestamps: TimestampRange {
            from: i64::MIN,
            to: -HOUR,
        },
        commit_ts: commit_ts(30),
    });
    batch.commit().unwrap();
    engine.settle(30, commit_ts(30)).unwrap();
    let hour = TimestampRange { from: 0, to: HOUR - 1 };
    let before = added_points();
    let samples = count(&engine, hour, false);
    assert_eq!(added_points() - before, 0);
    assert_eq!(samples, count(&engine, hour, true));
}

/// A site has a tenth of a per cent of the devices, scattered over the keys.
#[test]
fn the_chart_of_a_site_decodes_only_the_readings_of_its_devices() {
    const DEVICES: i64 = 2_000;
    const HOURS: i64 = 24;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut schema = schema();
    schema.families.push(FamilySettings::new("meta", 0));
    engine.set_schema(Arc::new(schema.clone()));
    let site = Attribute {
        family: FamilyId::derive("meta", 0),
        qualifier: "site".into(),
    };
    let mut batch = engine.write_batch();
    for device in 0..DEVICES {
        batch.put_cell(CellRef {
            row: format!("device-{device:05}").as_bytes(),
            family: site.family,
            qualifier: &site.qualifier,
            timestamp: 0,
            commit_ts: commit_ts(1),
            value: (device % 1_000).to_string().as_bytes(),
        });
    }
    batch.commit().unwrap();
    let points = (0..DEVICES).flat_map(|device| (0..HOURS).map(move |hour| (device, hour * HOUR)));
    put(&engine, points, 2);
    engine.seal_all().unwrap();
    let mut read = ReadSpec::default();
    read.filter.qualifier = QualifierFilter::Exact(vec![METRICS[0].into()]);
    read.filter.selector.attributes.push(AttributeCondition {
        attribute: site,
        any_of: vec![ValueFilter::Compare(CompareOp::Equal, "700".into())],
    });
    // A value filter rules out summaries, so that each reading that the chart reads is decoded and counted.
    read.filter.value = ValueFilter::Number(CompareOp::Greater, Number::Float(0.0));
    let chart = |read: &ReadSpec| {
        let mut out = Aggregates::new(AggregateSpec::default(), &schema, Window::default());
        let before = added_points();
        engine.aggregate(read, 0, &mut out, &|| true).unwrap();
        (out.finish().groups[0].1.count, added_points() - before)
    };
    let (readings, decoded) = chart(&read);
    read.filter.selector.attributes.clear();
    let (_, decoded_for_fleet) = chart(&read);
    assert_eq!(readings, 2 * HOURS as u64);
    assert!(
        decoded > 0 && decoded <= decoded_for_fleet / 100,
        "{decoded} of {decoded_for_fleet}"
    );
}

/// A tenth of a per cent of the devices are deleted or trimmed. Their values tie with the extremes of their runs.
#[test]
fn retired_devices_leave_the_summaries_of_the_others() {
    const DEVICES: i64 = 4_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let points = (0..DEVICES).flat_map(|device| (0..8).map(move |n| (device, n * 15 * MINUTE)));
    put(&engine, points, 1);
    engine.seal_all().unwrap();
    let mut batch = engine.write_batch();
    for (device, to) in [(500, i64::MAX), (1_500, i64::MAX), (2_500, HOUR), (3_500, HOUR)] {
        batch.put_tombstone(TombstoneRef {
            row: format!("device-{device:05}").as_bytes(),
            scope: Scope::Row,
            timestamps: TimestampRange { from: i64::MIN, to },
            commit_ts: commit_ts(2),
        });
    }
    batch.commit().unwrap();
    let decoded_by = |work: &dyn Fn()| {
        let before = added_points();
        work();
        added_points() - before
    };
    let chart = || assert_eq!(count(&engine, TimestampRange::ALL, false), DEVICES as u64 * 8 - 26);
    let collect = || {
        engine.settle(2, commit_ts(2)).unwrap();
        engine.seal_all().unwrap();
    };
    let decoded = [decoded_by(&chart), decoded_by(&collect), decoded_by(&chart)];
    assert!(
        decoded.iter().all(|points| points * 20 <= DEVICES as u64 * 8),
        "{decoded:?}"
    );
}

/// INV-75.
#[test]
fn a_latest_value_does_not_read_the_history_under_a_tombstone() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let family = FamilyId::derive("m", 0);
    let row = |device: usize| format!("device-{device:05}");
    let month = |device: i64| (0..30 * 24 * 12).map(move |n| (device, n * 5 * MINUTE));
    put(&engine, (0..7).flat_map(month), 1);
    engine.seal_all().unwrap();
    let delete = |device: usize, scope: Scope<'_>, from: i64, commit: u64| {
        let mut batch = engine.write_batch();
        batch.put_tombstone(TombstoneRef {
            row: row(device).as_bytes(),
            scope,
            timestamps: TimestampRange { from, to: i64::MAX },
            commit_ts: commit_ts(commit),
        });
        batch.commit().unwrap();
    };
    let put_later = |device: usize, minute: i64, commit_ts: CommitTs| {
        let mut batch = engine.write_batch();
        batch.put_cell(CellRef {
            row: row(device).as_bytes(),
            family,
            qualifier: b"c0",
            timestamp: minute * MINUTE,
            commit_ts,
            value: &[0; 8],
        });
        batch.commit().unwrap();
    };
    let qualifier = b"c3";
    delete(0, Scope::Column { family, qualifier }, i64::MIN, 2);
    delete(1, Scope::Row, HOUR, 2);
    (2..7).for_each(|device| delete(device, Scope::Row, i64::MIN, 2));
    // In the last block of the deleted column; far back; the same in a later epoch with an earlier clock; and deleted.
    let next_epoch = CommitTs {
        epoch: commit_ts(2).epoch + 1,
        ..commit_ts(1)
    };
    put_later(0, 43_199, commit_ts(3));
    put_later(3, 301, commit_ts(3));
    put_later(4, 601, next_epoch);
    put_later(5, 43_300, commit_ts(3));
    delete(5, Scope::Row, 43_300 * MINUTE, 4);
    engine.seal_all().unwrap();
    put_later(6, 421, commit_ts(3));
    engine.flush().unwrap();
    drop(engine);
    let others = [&[43_199][..], &[43_195; 8]].concat();
    let expected = [others, vec![55; 10], vec![], vec![301], vec![601], vec![], vec![421]];
    for (device, expected) in expected.into_iter().enumerate() {
        let engine = open(dir.path());
        let (minutes, bytes) = with_bytes_read(|| latest_minutes(&engine, &row(device)));
        assert_eq!(minutes, expected, "device {device}");
        assert!(
            bytes * 10 < block_bytes(&engine),
            "device {device}: {bytes} of {}",
            block_bytes(&engine)
        );
    }
}

#[test]
fn the_children_of_a_split_share_the_head_of_their_parent() {
    let dir = tempfile::tempdir().unwrap();
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let parent = open_in(&dir.path().join("parent"), &shared);
    (0..5).for_each(|minute| put(&parent, (0..1_000).map(|device| (device, minute * MINUTE)), 1));
    let head_bytes = || shared.head_bytes.load(std::sync::atomic::Ordering::Relaxed);
    let before = head_bytes();
    let halves = [("", Some("device-00300")), ("device-00300", None)];
    let children = halves.map(|(start, end)| {
        let child = dir.path().join(format!("from-{start}"));
        parent.checkpoint(&child).unwrap();
        let child = open_in(&child, &shared);
        let (start, end) = (start.into(), end.map(Into::into));
        child.narrow(&RowRange { start, end }).unwrap();
        child
    });
    drop(parent);
    assert_eq!(head_bytes(), before, "a head was spilled or replayed");
    for (child, samples) in children.into_iter().zip([1_500, 3_500]) {
        assert_eq!(count(&child, TimestampRange::ALL, false), samples);
        child.flush().unwrap();
        let dir = child.dir().to_owned();
        drop(child);
        let restarted = open(&dir);
        assert_eq!(count(&restarted, TimestampRange::ALL, true), samples);
        restarted.seal_all().unwrap();
        assert_eq!(count(&restarted, TimestampRange::ALL, false), samples);
    }
}

#[test]
fn daily_readings_share_a_file_until_their_partitions_grow() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let files = |engine: &RocksEngine| {
        engine.seal_all().unwrap();
        engine.flush().unwrap();
        engine.compact();
        engine.db.live_files().unwrap().len()
    };
    put(&engine, (0..300).map(|day| (0, day * 24 * HOUR)), 1);
    assert!(files(&engine) < 20);
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(count(&engine, TimestampRange::ALL, false), 300);
    let mut batch = engine.write_batch();
    for n in 0..6_000 {
        batch.put_cell(CellRef {
            row: b"large",
            family: FamilyId::derive("m", 0),
            qualifier: b"blob",
            timestamp: n % 300 * 24 * HOUR + n,
            commit_ts: commit_ts(2),
            value: &Vec::from_iter((0..512).flat_map(|word| noise(n, word).to_le_bytes())),
        });
    }
    batch.commit().unwrap();
    assert!(files(&engine) > 300);
    assert_eq!(count(&engine, TimestampRange::ALL, false), 300);
}

/// INV-108.
#[test]
fn the_backlog_of_one_device_does_not_make_a_copy_read_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let day = |device: i64| (0..24 * 4).map(move |n| (device, n * 15 * MINUTE));
    put(&engine, (0..600).filter(|device| *device != 300).flat_map(day), 1);
    engine.seal_all().unwrap();
    put(&engine, day(300), 2);
    engine.seal_all().unwrap();
    engine.flush().unwrap();
    engine.compact();
    let spec = EntrySpec {
        rows: RowRange::all(),
        times: TimestampRange::ALL,
        after_hlc: commit_ts(1).hlc,
        whole_row: &|_| false,
        through_hlc: Hlc::MAX,
        bytes_target: 1 << 20,
        bytes_max: 1 << 20,
        blocks_bytes: 0,
    };
    let (page, bytes) = with_bytes_read(|| engine.read_entries(&spec, &[], &|| true).unwrap());
    assert!(bytes * 10 < block_bytes(&engine), "{bytes} of {}", block_bytes(&engine));
    let other = tempfile::tempdir().unwrap();
    let copy = open(other.path());
    let mut batch = copy.write_batch();
    batch.import(&page.entry_batch);
    batch.commit().unwrap();
    assert_eq!(count(&copy, TimestampRange::ALL, false), 24 * 4);
}

#[test]
fn a_fingerprint_of_two_days_reads_under_a_tenth_of_a_month() {
    const DEVICES: i64 = 40;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let hours = (0..30 * 24).flat_map(|hour| (0..DEVICES).map(move |device| (device, hour * HOUR)));
    put(&engine, hours, 1);
    engine.seal_all().unwrap();
    engine.flush().unwrap();
    engine.compact();
    drop(engine);
    let bytes_read = |days: i64| {
        let engine = open(dir.path());
        let read = FingerprintRead {
            rows: RowRange::all(),
            after: None,
            timestamps: TimestampRange {
                from: (30 - days) * 24 * HOUR,
                to: i64::MAX,
            },
            cut: CommitTs::MAX,
            now_micros: 0,
        };
        let (piece, bytes) = with_bytes_read(|| {
            let cursor = FingerprintCursor::open(&engine, Arc::new(schema()), read, &|| true);
            cursor.unwrap().unwrap().read(u64::MAX).unwrap()
        });
        assert_eq!(piece.cells, (days * 24 * DEVICES) as u64 * METRICS.len() as u64);
        bytes
    };
    let [two_days, month] = [2, 30].map(bytes_read);
    println!("bytes read: {two_days} for two days, {month} for the month");
    assert!(two_days < month / 10, "{two_days} of {month} bytes");
}
