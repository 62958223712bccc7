//! The points of a fleet that reports once a minute, in the order in which a store receives them.
//!
//! Each device has its own phase within the minute, and ten metrics that walk at random with two decimals. One point in
//! a hundred is held back: nine in ten of those for up to ten minutes, and the others for one to six hours. The fleet
//! was reporting before minute 0, so points of earlier hours arrive from the start.

use crate::load::Batch;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use tidemark_bench::fleet::{Point, SECOND};
use tidemark_bench::rng::SplitMix64;

/// Microseconds in a minute.
pub const MINUTE: i64 = 60 * SECOND;
/// Values per point.
pub const METRICS: usize = 10;
/// One point in this many is late.
const LATE_EVERY: u64 = 100;
const SHORT_DELAY_MINUTES: Range<u64> = 1..10;
const LONG_DELAY_MINUTES: Range<u64> = 60..360;
/// A timestamp is up to this much after the device's phase.
const JITTER_MS: u64 = 20;

/// A point's values in hundredths.
type Levels = [i16; METRICS];

/// The count and the sum of the first metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Total {
    /// The number of points.
    pub count: u64,
    /// Their sum, in hundredths so that it is exact.
    pub hundredths: i64,
}

/// A point that has been measured.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Measured {
    /// The slot at which it arrives.
    due: u64,
    position: u64,
    minute: i64,
    levels: Levels,
}

/// Generates the points. A *position* is a device's rank by phase, and a *slot* counts the positions of all minutes.
#[derive(Debug)]
pub struct Arrivals {
    /// The timestamp of minute 0.
    start: i64,
    /// The device at each position.
    devices: Vec<u32>,
    levels: Vec<Levels>,
    slot: u64,
    end_slot: u64,
    late: BinaryHeap<Reverse<Measured>>,
    /// Late points of these minutes wait in `postponed`.
    frozen: Range<i64>,
    postponed: Vec<Reverse<Measured>>,
    /// What has been generated, by the minute of its timestamp.
    totals: BTreeMap<i64, Total>,
    values: [f64; METRICS],
}

impl Arrivals {
    /// A fleet whose minute 0 is at `start`. It yields nothing before [`Arrivals::run_until`].
    pub fn new(devices: u64, start: i64) -> Arrivals {
        let mut order: Vec<u32> = (0..devices as u32).collect();
        let mut rng = SplitMix64::at(&[3]);
        for at in 1..order.len() {
            order.swap(at, rng.below(at as u64 + 1) as usize);
        }
        let mut arrivals = Arrivals {
            start,
            devices: order,
            levels: (0..devices).map(first_levels).collect(),
            slot: 0,
            end_slot: 0,
            late: BinaryHeap::new(),
            frozen: 0..0,
            postponed: Vec::new(),
            totals: BTreeMap::new(),
            values: [0.0; METRICS],
        };
        for minute in -(LONG_DELAY_MINUTES.end as i64)..0 {
            for position in (first_late(minute)..devices).step_by(LATE_EVERY as usize) {
                let mut levels = first_levels(position);
                step(&mut levels, position, minute);
                arrivals.hold(position, minute, levels);
            }
        }
        arrivals
    }

    /// The number of devices.
    pub fn devices(&self) -> u64 {
        self.devices.len() as u64
    }

    /// The minute that the fleet is in.
    pub fn minute(&self) -> i64 {
        (self.slot / self.devices()) as i64
    }

    /// The timestamps of these minutes.
    pub fn timestamps(&self, minutes: &Range<i64>) -> Range<i64> {
        self.start + minutes.start * MINUTE..self.start + minutes.end * MINUTE
    }

    /// Lets the fleet report until the start of `minute`.
    pub fn run_until(&mut self, minute: i64) {
        self.end_slot = (minute as u64).saturating_mul(self.devices());
    }

    /// Postpones the late points of these past minutes until the next call, so that a query has one correct answer.
    pub fn freeze(&mut self, minutes: Range<i64>) {
        self.late.extend(self.postponed.drain(..));
        self.frozen = minutes;
    }

    /// The total of the points that have been generated with timestamps in these minutes.
    pub fn total(&self, minutes: Range<i64>) -> Total {
        let mut sum = Total::default();
        for (_, total) in self.totals.range(minutes) {
            sum.count += total.count;
            sum.hundredths += total.hundredths;
        }
        sum
    }

    /// The number of values that have been generated.
    pub fn samples(&self) -> u64 {
        self.total(i64::MIN..i64::MAX).count * METRICS as u64
    }

    /// Draws a device, and what a read of its latest values may return from now on.
    pub fn draw_device(&self, rng: &mut SplitMix64) -> Latest {
        assert!(
            self.minute() > 0,
            "some devices have no values before minute 0 has ended"
        );
        self.latest_at(rng.below(self.devices()))
    }

    /// The device at a position, and what a read of its latest values may return from now on.
    pub fn latest_at(&self, position: u64) -> Latest {
        let punctual = (0..self.minute()).rfind(|minute| !is_late(position, *minute));
        Latest {
            device: u64::from(self.devices[position as usize]),
            position,
            minute_min: punctual.unwrap_or(0),
        }
    }

    /// Replaces the batch with the next points. It is empty at the end that [`Arrivals::run_until`] has set.
    pub fn fill(&mut self, batch: &mut Batch, points: usize) {
        batch.points.clear();
        batch.values.clear();
        while batch.points.len() < points
            && let Some(point) = self.point()
        {
            batch.points.push((point.device, point.timestamp));
            batch.values.extend_from_slice(point.values);
        }
    }

    /// The next point to arrive.
    pub fn point(&mut self) -> Option<Point<'_>> {
        let point = self.next_late().or_else(|| self.next_punctual())?;
        let total = self.totals.entry(point.minute).or_default();
        total.count += 1;
        total.hundredths += i64::from(point.levels[0]);
        self.values = values(point.levels);
        let phase_ms = point.position * (60_000 - JITTER_MS) / self.devices();
        let jitter_ms = SplitMix64::at(&[point.position, point.minute as u64, 1]).below(JITTER_MS + 1);
        Some(Point {
            device: u64::from(self.devices[point.position as usize]),
            timestamp: self.start + point.minute * MINUTE + (phase_ms + jitter_ms) as i64 * 1_000,
            values: &self.values,
        })
    }

    fn next_late(&mut self) -> Option<Measured> {
        while self.late.peek()?.0.due < self.slot {
            let point = self.late.pop()?;
            if !self.frozen.contains(&point.0.minute) {
                return Some(point.0);
            }
            self.postponed.push(point);
        }
        None
    }

    fn next_punctual(&mut self) -> Option<Measured> {
        while self.slot < self.end_slot {
            let due = self.slot;
            let position = due % self.devices();
            let minute = self.minute();
            self.slot += 1;
            step(&mut self.levels[position as usize], position, minute);
            let levels = self.levels[position as usize];
            if !is_late(position, minute) {
                return Some(Measured {
                    due,
                    position,
                    minute,
                    levels,
                });
            }
            self.hold(position, minute, levels);
        }
        None
    }

    /// Queues a late point, unless it would have arrived before minute 0.
    fn hold(&mut self, position: u64, minute: i64, levels: Levels) {
        let mut rng = SplitMix64::at(&[position, minute as u64, 2]);
        let minutes = if rng.below(10) == 0 {
            LONG_DELAY_MINUTES
        } else {
            SHORT_DELAY_MINUTES
        };
        let devices = self.devices();
        let delay = minutes.start * devices + rng.below((minutes.end - minutes.start) * devices);
        if let Ok(due) = u64::try_from(minute * devices as i64 + (position + delay) as i64) {
            self.late.push(Reverse(Measured {
                due,
                position,
                minute,
                levels,
            }));
        }
    }
}

/// A device, and the oldest of its points that can be its latest.
#[derive(Clone, Copy, Debug)]
pub struct Latest {
    /// The device's number.
    pub device: u64,
    position: u64,
    minute_min: i64,
}

impl Latest {
    /// Whether these are the values of that point, or of one in the hour after it.
    pub fn accepts(&self, found: &[f64]) -> bool {
        self.candidates().any(|values| values == found)
    }

    /// The same for one metric, from a store that may round in the last binary digit.
    pub fn accepts_one(&self, metric: usize, found: f64) -> bool {
        self.candidates().any(|values| (values[metric] - found).abs() < 1e-6)
    }

    /// Whether the first metric is above a threshold, whichever point is the latest.
    pub fn stays_above(&self, threshold: f64) -> bool {
        self.candidates().all(|values| values[0] > threshold)
    }

    fn candidates(&self) -> impl Iterator<Item = [f64; METRICS]> {
        let mut levels = first_levels(self.position);
        (0..=self.minute_min + 60).filter_map(move |minute| {
            step(&mut levels, self.position, minute);
            (minute >= self.minute_min).then(|| values(levels))
        })
    }
}

/// The first position that is late in a minute.
fn first_late(minute: i64) -> u64 {
    SplitMix64::at(&[minute as u64]).below(LATE_EVERY)
}

/// No point of minute 0 is late, so that every device has a latest value after it.
fn is_late(position: u64, minute: i64) -> bool {
    minute != 0 && position % LATE_EVERY == first_late(minute)
}

/// From 20 to 60.
fn first_levels(position: u64) -> Levels {
    let mut rng = SplitMix64::at(&[position]);
    std::array::from_fn(|_| 2_000 + rng.below(4_000) as i16)
}

/// Moves each metric by up to seven hundredths.
fn step(levels: &mut Levels, position: u64, minute: i64) {
    let mut bits = SplitMix64::at(&[position, minute as u64]).bits();
    for level in levels {
        *level = level.saturating_add((bits & 7) as i16 - ((bits >> 3) & 7) as i16);
        bits >>= 6;
    }
}

fn values(levels: Levels) -> [f64; METRICS] {
    levels.map(|level| f64::from(level) / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn run(arrivals: &mut Arrivals, minute: i64) -> Batch {
        let mut batch = Batch::default();
        arrivals.run_until(minute);
        arrivals.fill(&mut batch, usize::MAX);
        batch
    }

    #[test]
    fn one_point_in_a_hundred_is_late_and_none_is_lost_or_repeated() {
        let mut arrivals = Arrivals::new(200, 0);
        let batch = run(&mut arrivals, 430);
        let distinct: BTreeSet<_> = batch
            .points
            .iter()
            .map(|(device, time)| (device, time.div_euclid(MINUTE)))
            .collect();
        assert_eq!(distinct.len(), batch.points.len());
        let first_hour = batch.iter().filter(|(_, time, _)| (0..60 * MINUTE).contains(time));
        let hundredths = first_hour
            .map(|(_, _, values)| (values[0] * 100.0).round() as i64)
            .sum();
        let count = 200 * 60;
        assert_eq!(arrivals.total(0..60), Total { count, hundredths });
        let late = batch
            .points
            .windows(2)
            .filter(|pair| pair[1].1 < pair[0].1 - MINUTE / 2);
        assert!((750..900).contains(&late.count()));
        assert!(arrivals.total(-360..-60).count > 0);
    }

    #[test]
    fn frozen_minutes_do_not_change_and_catch_up_afterwards() {
        let mut arrivals = Arrivals::new(1_000, 0);
        run(&mut arrivals, 10);
        let before = arrivals.total(5..10);
        arrivals.freeze(5..10);
        run(&mut arrivals, 20);
        assert_eq!(arrivals.total(5..10), before);
        arrivals.freeze(0..0);
        run(&mut arrivals, 20);
        assert!(arrivals.total(5..10).count > before.count);
    }

    #[test]
    fn only_the_newest_point_is_accepted_as_the_latest() {
        let mut arrivals = Arrivals::new(100, 0);
        let batch = run(&mut arrivals, 5);
        let latest = arrivals.draw_device(&mut SplitMix64::at(&[1]));
        let mut points: Vec<_> = batch.iter().filter(|point| point.0 == latest.device).collect();
        points.sort_by_key(|point| point.1);
        assert!(latest.accepts(points.pop().unwrap().2));
        assert!(!points.iter().any(|point| latest.accepts(point.2)));
    }
}
