//! Asks what the fleet is doing now: the latest temperature of every device, and the chart of the open time block.
//!
//! The fleet keeps writing, so the answers are compared with two plain scans, one before them and one after them. No
//! reading is ever overwritten, so a right answer has everything of the first scan and nothing that the second lacks.

use super::ledger::{Totals, window_start};
use super::{Attempts, EAST, Rig, WEST};
use crate::load::FAMILY;
use crate::plan::REGIONS;
use anyhow::{Result, bail};
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_client::{AggregateRequest, Filter, ScanRequest, Table, Timestamp, TimestampRange, Value};

const PROPERTY: &str = "the present";
const COMPARED_VALUES: &str = "latest values compared";
const COMPARED_BUCKETS: &str = "buckets of the open time block compared";
const BUCKETS_PER_BLOCK: u32 = 5;

/// Temperatures by device and timestamp.
type Readings = BTreeMap<Bytes, BTreeMap<Timestamp, f64>>;

/// The answers, between their two scans.
struct Round {
    before: Readings,
    latest: Readings,
    chart: BTreeMap<Timestamp, Totals>,
    after: Readings,
}

/// Asks each region in turn, a little less often than once per time block, so that it meets every phase of one.
pub(super) async fn compare(rig: &Rig<'_>) -> Result<()> {
    let block = rig.schedule.block;
    let bucket = block / BUCKETS_PER_BLOCK;
    let mut attempts = Attempts::of("reads of the present");
    for region in [EAST, WEST].into_iter().cycle() {
        tokio::time::sleep(block * 6 / 11).await;
        let since = window_start(Timestamp::now() - block, block);
        let Some(round) = attempts.make(rig, ask(&rig.table(region), since, bucket)).await else {
            continue;
        };
        // A round that a fault has held up may have lost readings to the TTL.
        if since + rig.schedule.ttl() / 2 > Timestamp::now() {
            check_latest(rig, &round, since, REGIONS[region]);
            check_chart(rig, &round, bucket, REGIONS[region]);
        }
    }
    Ok(())
}

async fn ask(table: &Table, since: Timestamp, bucket: Duration) -> Result<Round> {
    let temperature = Filter::new().columns([(FAMILY, "temperature")]);
    let times = TimestampRange::from_micros(since.as_micros()..i64::MAX);
    let recent = temperature.clone().timestamps(times);
    let before = scan(table, recent.clone()).await?;
    let latest = scan(table, temperature.latest(1)).await?;
    let mut groups = table.aggregate(AggregateRequest::of(ScanRequest::all().filter(recent.clone())).every(bucket));
    let mut chart: BTreeMap<Timestamp, Totals> = BTreeMap::new();
    while let Some(group) = groups.try_next().await? {
        let sum = group.stats.sum.map_or(0.0, |sum| sum.value().to_f64());
        chart.entry(group.bucket).or_default().add(group.stats.count, sum);
    }
    let after = scan(table, recent).await?;
    Ok(Round {
        before,
        latest,
        chart,
        after,
    })
}

async fn scan(table: &Table, filter: Filter) -> Result<Readings> {
    let mut rows = table.scan(ScanRequest::all().filter(filter));
    let mut readings = Readings::new();
    while let Some(row) = rows.try_next().await? {
        for cell in &row.cells {
            let Value::Float64(value) = cell.typed() else {
                bail!("a temperature is not a float: {cell:?}");
            };
            readings
                .entry(row.key.clone())
                .or_default()
                .insert(cell.timestamp, value);
        }
    }
    Ok(readings)
}

fn check_latest(rig: &Rig<'_>, round: &Round, since: Timestamp, region: &str) {
    let newest = |readings: &Readings, device: &Bytes| Some(*readings.get(device)?.last_key_value()?.0);
    for device in round.before.keys().chain(round.latest.keys()) {
        let found = newest(&round.latest, device);
        let value_in = |readings: &Readings| readings.get(device)?.get(&found?).copied();
        let was_written = found < Some(since) || value_in(&round.after) == value_in(&round.latest);
        if found < newest(&round.before, device) || !was_written {
            rig.find(
                PROPERTY,
                format!("{region} has a wrong latest value of {device:?} at {found:?}"),
            );
        }
    }
    rig.count(COMPARED_VALUES, round.before.len() as u64);
}

fn check_chart(rig: &Rig<'_>, round: &Round, bucket: Duration, region: &str) {
    let chart_of = |readings: &Readings| {
        let mut chart: BTreeMap<Timestamp, Totals> = BTreeMap::new();
        for (timestamp, value) in readings.values().flatten() {
            chart
                .entry(window_start(*timestamp, bucket))
                .or_default()
                .add(1, *value);
        }
        chart
    };
    let before = chart_of(&round.before);
    let after = chart_of(&round.after);
    for start in after
        .keys()
        .chain(round.chart.keys().filter(|start| !after.contains_key(start)))
    {
        let [least, found, most] = [&before, &round.chart, &after].map(|of| of.get(start).copied().unwrap_or_default());
        // No temperature is negative, so the sum only grows.
        if !(least.count..=most.count).contains(&found.count) || !(least.sum..=most.sum).contains(&found.sum) {
            let what = format!("{region} has {found:?} at {start}, between {least:?} and {most:?}");
            rig.find(PROPERTY, what);
        }
        rig.count(COMPARED_BUCKETS, u64::from(least == most));
    }
}

pub(super) fn require_coverage(rig: &Rig<'_>) {
    let blocks = rig.schedule.length.as_secs() / rig.schedule.block.as_secs();
    rig.require_count(COMPARED_VALUES, 200 * blocks);
    rig.require_count(COMPARED_BUCKETS, 2 * blocks);
}
