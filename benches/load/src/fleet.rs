//! Generates deterministic sensor readings for a fleet of devices from a seed.
//!
//! ```text
//! device-0000017   point 0   metric_00=49.9  metric_01=50.12  metric_02=49.987  …  at start + phase + jitter
//!                  point 1   …                                                     one interval later, new jitter
//! ```
//! Each metric is a random walk around 50, stored as an 8-byte float with one to three decimals, as most sensors and
//! exporters report. Steps are roughly normal, with a deviation of 1, 2, 4 or 8 units of the last decimal and a weak
//! pull towards the middle. Real readings arrive slightly late, so each point has a jitter. It is in whole
//! milliseconds, the precision of the stores that are compared.

use crate::rng::SplitMix64;
use clap::Args;
use serde::Serialize;

/// Microseconds in a second.
pub const SECOND: i64 = 1_000_000;
/// Microseconds in an hour.
pub const HOUR: i64 = 3_600 * SECOND;

/// 2025-10-09T08:53:20Z: fixed, so that runs are comparable, and in the past, so that no server rejects the timestamps.
pub const START_MICROS: i64 = 1_760_000_000 * SECOND;
const MIDDLE: i32 = 50;
const SCALES: [i32; 3] = [10, 100, 1_000];
const STEPS: [i32; 4] = [1, 2, 4, 8];
/// Standard deviation of the sum of four random bytes, whose mean is 510.
const DEVIATION: i32 = 148;

/// The devices and their sampling interval. Read workloads must use the same fleet as the ingest.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Fleet {
    /// Number of devices; each is a row
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub devices: u64,
    /// Points per device
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub points: u64,
    /// Metrics per point; each is a column
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub metrics: u64,
    /// Milliseconds between two points of a device
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=86_400_000))]
    pub interval_ms: u64,
    /// Maximum delay of a point in milliseconds; must be less than the interval
    #[arg(long, default_value_t = 20)]
    pub jitter_ms: u64,
    /// Seed for the generated readings
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

impl Fleet {
    /// A fleet with the default metrics, interval and seed.
    pub fn of(devices: u64, points: u64) -> Fleet {
        Fleet {
            devices,
            points,
            metrics: 10,
            interval_ms: 10_000,
            jitter_ms: 20,
            seed: 1,
        }
    }

    /// Validates the options.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.jitter_ms < self.interval_ms,
            "--jitter-ms {} must be less than --interval-ms {}",
            self.jitter_ms,
            self.interval_ms
        );
        Ok(())
    }

    /// Total number of values.
    pub fn samples(&self) -> u64 {
        self.devices * self.points * self.metrics
    }

    /// The interval in microseconds.
    pub fn interval_micros(&self) -> i64 {
        self.interval_ms as i64 * 1_000
    }

    /// A point's timestamp before jitter. Each device has its own phase within the interval.
    pub fn due(&self, device: u64, point: u64) -> i64 {
        let phase = SplitMix64::at(&[self.seed, device]).below(self.interval_ms - self.jitter_ms) as i64 * 1_000;
        START_MICROS + phase + point as i64 * self.interval_micros()
    }

    /// Points per device in one hour, capped at the total.
    pub fn points_per_hour(&self) -> u64 {
        (HOUR / self.interval_micros()).clamp(1, self.points as i64) as u64
    }

    /// The names of the metrics, in order.
    pub fn metric_names(&self) -> Vec<String> {
        (0..self.metrics).map(|m| format!("metric_{m:02}")).collect()
    }

    /// A generator for the devices `first..end`.
    pub fn part(&self, first: u64, end: u64) -> Generator {
        let metrics = self.metrics as usize;
        let levels = (0..metrics).map(|m| MIDDLE * SCALES[m % SCALES.len()]);
        Generator {
            fleet: self.clone(),
            first,
            end,
            step: 1,
            position: first,
            point: 0,
            levels: levels.cycle().take((end - first) as usize * metrics).collect(),
            values: vec![0.0; metrics],
        }
    }

    /// Divides the fleet evenly into `parts` ranges of adjacent devices.
    pub fn parts(&self, parts: u64) -> Vec<Generator> {
        let bound = |n: u64| self.devices * n / parts;
        (0..parts).map(|n| self.part(bound(n), bound(n + 1))).collect()
    }

    /// Divides the fleet evenly into `parts` sets. Each visits its devices in an order that is spread over all tablets,
    /// like the messages of a broker.
    pub fn mixed_parts(&self, parts: u64) -> Vec<Generator> {
        let step = mixing_step(self.devices);
        let parts = self.parts(parts).into_iter();
        parts.map(|part| Generator { step, ..part }).collect()
    }

    /// Split keys for `tablets` tablets of equal size.
    pub fn splits(&self, tablets: u64) -> Vec<Vec<u8>> {
        let first = (1..tablets).map(|n| self.devices * n / tablets);
        let mut splits: Vec<Vec<u8>> = first.map(|d| row(d).into_bytes()).collect();
        splits.dedup();
        splits
    }
}

/// A step that visits every device once, modulo their number. The golden ratio spreads any run of steps evenly.
pub(crate) fn mixing_step(devices: u64) -> u64 {
    let golden = (devices as f64 * 0.618_034) as u64;
    (golden..devices).find(|step| gcd(*step, devices) == 1).unwrap_or(1)
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// A device's row key.
pub fn row(device: u64) -> String {
    format!("device-{device:07}")
}

/// One device's readings at one timestamp.
#[derive(Debug)]
pub struct Point<'a> {
    /// Device number.
    pub device: u64,
    /// Microseconds since 1970.
    pub timestamp: i64,
    /// One value per metric.
    pub values: &'a [f64],
}

/// Generates the points of a set of devices: point 0 of every device, then point 1, and so on. It keeps four bytes of
/// state per device and metric.
#[derive(Debug)]
pub struct Generator {
    fleet: Fleet,
    /// The range of positions. Position `n` is device `n * step`, modulo the size of the fleet.
    first: u64,
    end: u64,
    step: u64,
    position: u64,
    point: u64,
    levels: Vec<i32>,
    values: Vec<f64>,
}

impl Generator {
    /// Number of points remaining.
    pub fn left(&self) -> u64 {
        let devices = self.end - self.first;
        (self.fleet.points - self.point) * devices - (self.position - self.first)
    }

    /// The next point, or `None` after the last.
    pub fn point(&mut self) -> Option<Point<'_>> {
        if self.left() == 0 {
            return None;
        }
        let (position, point) = (self.position, self.point);
        let device = position * self.step % self.fleet.devices;
        self.position += 1;
        if self.position == self.end {
            self.position = self.first;
            self.point += 1;
        }
        let mut rng = SplitMix64::at(&[self.fleet.seed, device, point]);
        let jitter = rng.below(self.fleet.jitter_ms + 1) as i64 * 1_000;
        let at = (position - self.first) as usize * self.values.len();
        let levels = &mut self.levels[at..at + self.values.len()];
        let mut bits = 0;
        for (m, (level, value)) in levels.iter_mut().zip(&mut self.values).enumerate() {
            bits = if m % 2 == 0 { rng.bits() } else { bits >> 32 };
            let sum = (bits as u32).to_le_bytes().iter().map(|b| i32::from(*b)).sum::<i32>();
            let scale = SCALES[m % SCALES.len()];
            let push = (sum - 510) * STEPS[m % STEPS.len()];
            // Pull a thousandth of the way back to the middle. This must precede the rounding, which would erase it.
            let pull = (MIDDLE * scale - *level) * DEVIATION / 1_000;
            *level += (push + pull + DEVIATION / 2).div_euclid(DEVIATION);
            *value = f64::from(*level) / f64::from(scale);
        }
        Some(Point {
            device,
            timestamp: self.fleet.due(device, point) + jitter,
            values: &self.values,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(mut part: Generator) -> Vec<(u64, i64, Vec<f64>)> {
        let mut points = Vec::new();
        while let Some(point) = part.point() {
            points.push((point.device, point.timestamp, point.values.to_vec()));
        }
        points
    }

    #[test]
    fn readings_do_not_depend_on_how_the_fleet_is_divided() {
        let fleet = Fleet::of(10, 50);
        let sorted = |mut points: Vec<(u64, i64, Vec<f64>)>| {
            points.sort_by_key(|t| (t.0, t.1));
            points
        };
        let whole = sorted(all(fleet.part(0, 10)));
        let cut = sorted(fleet.parts(3).into_iter().flat_map(all).collect());
        assert_eq!(whole.len() as u64 * fleet.metrics, fleet.samples());
        assert_eq!(whole, cut);
        assert_eq!(whole, sorted(fleet.mixed_parts(3).into_iter().flat_map(all).collect()));
        let other = Fleet {
            seed: 2,
            ..fleet.clone()
        };
        assert_ne!(whole, sorted(all(other.part(0, 10))));
    }

    #[test]
    fn a_mixed_part_touches_every_tablet_in_every_batch() {
        for devices in [100, 1_000, 1_000_000] {
            for mut part in Fleet::of(devices, 100).mixed_parts(8) {
                let mut rows_by_tablet = [0; 4];
                for _ in 0..1_000 {
                    rows_by_tablet[(part.point().unwrap().device * 4 / devices) as usize] += 1;
                }
                assert!(rows_by_tablet.iter().all(|rows| *rows > 100), "{rows_by_tablet:?}");
            }
        }
    }

    /// Golden test: benchmark results stay comparable only while the readings do not change.
    #[test]
    fn readings_never_change() {
        let points = all(Fleet::of(2, 3).part(0, 2));
        let (device, timestamp, values) = &points[5];
        let values: Vec<String> = values.iter().map(f64::to_string).collect();
        assert_eq!((*device, *timestamp), (1, GOLDEN_TIMESTAMP));
        assert_eq!(values.join(" "), GOLDEN_VALUES);
    }
    const GOLDEN_TIMESTAMP: i64 = 1_760_000_029_371_000;
    const GOLDEN_VALUES: &str = "50 50 50.007 50.6 49.99 50.002 48.4 49.9 50.002 50";

    #[test]
    fn values_are_short_decimals_that_walk() {
        let mut part = Fleet::of(1, 5_000).part(0, 1);
        let (mut least, mut most) = (f64::MAX, f64::MIN);
        while let Some(point) = part.point() {
            for (m, value) in point.values.iter().enumerate() {
                let text = value.to_string();
                let decimals = text.split_once('.').map_or(0, |(_, d)| d.len());
                assert!(decimals <= m % 3 + 1, "metric {m}: {text}");
            }
            least = least.min(point.values[0]);
            most = most.max(point.values[0]);
        }
        assert!(
            least < 49.0 && most > 51.0 && least > 0.0 && most < 100.0,
            "{least}..{most}"
        );
    }

    #[test]
    fn an_hour_has_exactly_points_per_hour_points() {
        let fleet = Fleet::of(3, 1_000);
        let hour = fleet.points_per_hour();
        assert_eq!(hour, 360);
        let points = all(fleet.part(0, 3));
        for device in 0..3 {
            for first in [0, 17, 640] {
                let from = fleet.due(device, first);
                let to = from + hour as i64 * fleet.interval_micros();
                let inside = points
                    .iter()
                    .filter(|t| t.0 == device && (from..to).contains(&t.1))
                    .count();
                assert_eq!(inside as u64, hour, "device {device} from point {first}");
            }
        }
    }

    #[test]
    fn splits_cut_the_rows_evenly_and_are_never_equal() {
        assert_eq!(
            Fleet::of(2_000, 1).splits(4),
            [&b"device-0000500"[..], b"device-0001000", b"device-0001500"]
        );
        assert_eq!(Fleet::of(2, 1).splits(8).len(), 2);
    }
}
