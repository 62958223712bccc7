//! The three shapes of a fleet run, and the lengths of time that follow from one.
//!
//! A time block stands for an hour and 24 blocks for a *day*. The rate and the number of devices decide
//! how long a block really takes, so block, partition and TTL are scaled together.

use super::FleetRun;
use super::timeline::{JITTER, METRICS, Timeline};
use crate::fleet::SECOND;
use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::Serialize;

/// Time blocks per day.
const DAY_BLOCKS: i64 = 24;
/// 2 million devices with ten metrics once a minute, in samples per second.
const FLEET_RATE: f64 = 2_000_000.0 * METRICS as f64 / 60.0;
/// The shortest time block that a server accepts, in milliseconds.
const BLOCK_MS_MIN: i64 = 10;
/// The time allowed for creating the table.
const SETUP: i64 = 3 * SECOND;

/// A set of defaults. All three write as many samples per second as 2 million devices that report once a minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Shape {
    /// 2,000,000 devices in real time, with blocks of two points, kept for one day of 48 minutes
    Wide,
    /// 55 devices and 30 days of history; a day takes 2.4 s
    Deep,
    /// 1/64 of the devices at 64 times the speed, kept for two days of 23 minutes; give the nodes 1/64 of the memory
    ScaleModel,
}

/// The parameters of a run. Times are in microseconds.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) devices: u64,
    pub(super) tablets: u64,
    pub(super) block_points: i64,
    /// A whole number of milliseconds.
    pub(super) block: i64,
    days: i64,
}

impl Plan {
    /// Applies the options to their shape. `now` is the wall clock.
    pub(super) fn new(options: &FleetRun, now: i64) -> Result<Plan> {
        let (devices, tablets, block_points, days) = match options.shape {
            Shape::Wide => (2_000_000, 4, 2, 1),
            Shape::Deep => (55, 1, 60, 30),
            Shape::ScaleModel => (31_250, 4, 60, 2),
        };
        let devices = options.devices.unwrap_or(devices);
        let block_points = options.block_points.unwrap_or(block_points);
        let rate = options.rate.map_or(FLEET_RATE, |rate| rate as f64);
        let block_ms = (devices as f64 * METRICS as f64 * block_points as f64 * 1e3 / rate).round() as i64;
        ensure!(
            block_ms >= BLOCK_MS_MIN && block_ms * 1_000 / block_points > JITTER,
            "a time block would take only {block_ms} ms: lower --rate, or raise --devices"
        );
        // Blocks start at multiples of their length. One that is up to 1% longer has a boundary just after the setup,
        // so a run of whole blocks leaves nothing unsealed.
        let lengths = (block_ms..=block_ms + block_ms / 100).map(|ms| ms * 1_000);
        let block = lengths.min_by_key(|block| (-now - SETUP).rem_euclid(*block));
        Ok(Plan {
            devices,
            tablets: options.tablets.unwrap_or(tablets),
            block_points,
            block: block.unwrap_or(block_ms * 1_000),
            days: options.days.unwrap_or(days),
        })
    }

    /// The length of a day.
    pub(super) fn day(&self) -> i64 {
        DAY_BLOCKS * self.block
    }

    /// How long data is kept.
    pub(super) fn retention(&self) -> i64 {
        self.days * self.day()
    }

    /// The time after which disk use should stop growing: a partition is dropped when its last block has expired.
    pub(super) fn filling(&self) -> i64 {
        self.retention() + self.day()
    }

    /// The timeline of a run that starts soon after `now`, at a block boundary unless that is far away.
    pub(super) fn timeline(&self, options: &FleetRun, now: i64) -> Timeline {
        let wait = (-now).rem_euclid(self.block);
        let start = if wait < 2 * SETUP { now + wait } else { now };
        let mut timeline = Timeline::new(self.devices, start, self.block / self.block_points);
        timeline.ttl = (!options.no_ttl).then(|| self.retention());
        timeline.late_per_million = options.late_percent * 10_000;
        // Up to a day late, but never so late that the servers reject the point as expired.
        timeline.delay_max = (self.day().min(self.retention() / 2) / timeline.interval).max(1) as u64;
        timeline
    }

    /// The length of the run. By default the table stays full for as long as it took to fill.
    pub(super) fn length(&self, options: &FleetRun) -> i64 {
        let seconds = options.seconds.map(|seconds| (seconds * SECOND as f64) as i64);
        let blocks = options.blocks.map(|blocks| blocks * self.block);
        seconds.or(blocks).unwrap_or(2 * self.filling())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    const NOW: i64 = 1_798_000_123_456_789;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        run: FleetRun,
    }

    fn options(line: &str) -> FleetRun {
        Line::parse_from(line.split(' ')).run
    }

    #[test]
    fn block_partition_and_ttl_are_scaled_together() {
        let deep = options("fleet --shape deep --devices 50 --rate 300000");
        let plan = Plan::new(&deep, NOW).unwrap();
        assert!((100_000..=101_000).contains(&plan.block), "{plan:?}");
        assert_eq!(plan.timeline(&deep, NOW).ttl, Some(720 * plan.block));
        assert_eq!(plan.length(&deep), 62 * 24 * plan.block);
        assert!(Plan::new(&options("fleet --shape deep --devices 1"), NOW).is_err());
    }

    #[test]
    fn the_wide_shape_reports_once_a_minute_and_starts_at_a_block_boundary() {
        let wide = options("fleet --shape wide");
        let plan = Plan::new(&wide, NOW).unwrap();
        let timeline = plan.timeline(&wide, NOW + SECOND);
        assert!((60 * SECOND..61 * SECOND).contains(&timeline.interval), "{plan:?}");
        assert_eq!(timeline.start % plan.block, 0);
        assert!((NOW + SECOND..NOW + 7 * SECOND).contains(&timeline.start));
    }
}
