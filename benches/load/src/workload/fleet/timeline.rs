//! What a fleet reports and when, as pure functions, so that every read can be checked without keeping the data.
//!
//! In each *round* every device takes one point, in an order that is spread over all tablets. A device's place in that
//! order is its *position*. Slot `round * devices + position` is the moment at which the device reports: it sends that
//! round's point unless the point is late, and the late point that is due then, if any. Late points also come from the
//! rounds before the first, so their share is the same throughout a run.

use crate::fleet::{Fleet, SECOND, mixing_step};
use crate::rng::SplitMix64;
use std::ops::Range;
use tidemark_client::{Cell, Value};

/// Metrics per point.
pub(super) const METRICS: usize = 10;
/// The greatest delay of a timestamp, in microseconds. It has the entropy of 20 ms at millisecond precision.
pub(super) const JITTER: i64 = 20;
/// How far the clocks of this process and the servers may differ.
const CLOCK_MARGIN: i64 = SECOND;
/// Rounds between the random levels that a metric drifts between.
const DRIFT_ROUNDS: i64 = 32;

/// The points of a run.
#[derive(Clone, Debug)]
pub(super) struct Timeline {
    pub(super) devices: u64,
    /// When round 0 begins, in microseconds since 1970.
    pub(super) start: i64,
    /// Microseconds per round.
    pub(super) interval: i64,
    /// The family's TTL in microseconds.
    pub(super) ttl: Option<i64>,
    /// Late points per million.
    pub(super) late_per_million: u64,
    /// The greatest delay of a late point, in rounds; at least 1.
    pub(super) delay_max: u64,
    pub(super) names: Vec<String>,
    step: u64,
}

/// What is known about the moment of a read.
#[derive(Clone, Debug)]
pub(super) struct ReadTime {
    /// All slots below this one were acknowledged before the read was sent.
    pub(super) acknowledged: u64,
    /// The wall clock before and after the read.
    pub(super) clock: Range<i64>,
}

impl Timeline {
    /// A timeline without late points and expiry.
    pub(super) fn new(devices: u64, start: i64, interval: i64) -> Timeline {
        Timeline {
            devices,
            start,
            interval,
            ttl: None,
            late_per_million: 0,
            delay_max: 1,
            names: Fleet::of(1, 1).metric_names(),
            step: mixing_step(devices),
        }
    }

    /// The device at a position.
    pub(super) fn device(&self, position: u64) -> u64 {
        position * self.step % self.devices
    }

    /// The position that reports in a slot, and the rounds of the points that it sends.
    pub(super) fn sent_in(&self, slot: u64) -> (u64, impl Iterator<Item = i64> + use<>) {
        let (round, position) = ((slot / self.devices) as i64, slot % self.devices);
        let earlier = round - self.delay(position);
        let late = self.is_late(position, earlier).then_some(earlier);
        let current = (!self.is_late(position, round)).then_some(round);
        (position, late.into_iter().chain(current))
    }

    /// The slot in which a point is sent; `None` if that is before the run.
    fn slot_of(&self, position: u64, round: i64) -> Option<u64> {
        let delay = if self.is_late(position, round) {
            self.delay(position)
        } else {
            0
        };
        Some(u64::try_from(round + delay).ok()? * self.devices + position)
    }

    /// Round 0 is never late, so that one round is enough for every device to have a latest value.
    fn is_late(&self, position: u64, round: i64) -> bool {
        round != 0 && SplitMix64::at(&[1, position, round as u64]).below(1_000_000) < self.late_per_million
    }

    fn delay(&self, position: u64) -> i64 {
        1 + SplitMix64::at(&[2, position]).below(self.delay_max) as i64
    }

    /// When a round begins. All its timestamps are before the beginning of the next.
    pub(super) fn beginning(&self, round: i64) -> i64 {
        self.start + round * self.interval
    }

    /// The timestamp of a point.
    pub(super) fn timestamp(&self, position: u64, round: i64) -> i64 {
        let phase = i128::from(position) * i128::from(self.interval - JITTER) / i128::from(self.devices);
        let jitter = SplitMix64::at(&[3, position, round as u64]).below(JITTER as u64 + 1);
        self.beginning(round) + phase as i64 + jitter as i64
    }

    /// The values of a point: one to three decimals around 50, with a slow drift and noise of a few units.
    pub(super) fn values(&self, position: u64, round: i64) -> [f64; METRICS] {
        let (period, part) = (round.div_euclid(DRIFT_ROUNDS), round.rem_euclid(DRIFT_ROUNDS));
        let mut from = SplitMix64::at(&[4, position, period as u64]);
        let mut to = SplitMix64::at(&[4, position, (period + 1) as u64]);
        let mut noise = SplitMix64::at(&[5, position, round as u64]);
        std::array::from_fn(|metric| {
            let (scale, step) = ([10, 100, 1_000][metric % 3], [1, 2, 4, 8][metric % 4]);
            let drift = from.below(16 * step) as i64 * (DRIFT_ROUNDS - part) + to.below(16 * step) as i64 * part;
            let level = 50 * scale + drift / DRIFT_ROUNDS + noise.below(2 * step + 1) as i64;
            level as f64 / scale as f64
        })
    }

    /// Whether `cells` is a correct answer to a read of a position's latest values.
    pub(super) fn is_latest(&self, position: u64, cells: &[Cell], read: &ReadTime) -> bool {
        let newest = (read.acknowledged / self.devices) as i64;
        let oldest = (newest - self.delay_max as i64 - 1).max(0);
        let required = (oldest..=newest)
            .rev()
            .find(|round| self.is_required(position, *round, read));
        self.rounds_in(position, cells, read)
            .is_some_and(|found| found.len() <= 1 && found.first().copied() >= required)
    }

    /// Whether `cells` is a correct answer to a read of a position's points in `rounds`.
    pub(super) fn is_range(&self, position: u64, rounds: Range<i64>, cells: &[Cell], read: &ReadTime) -> bool {
        let Some(found) = self.rounds_in(position, cells, read) else {
            return false;
        };
        let is_missing = |round: i64| self.is_required(position, round, read) && !found.contains(&round);
        found.iter().all(|round| rounds.contains(round)) && !rounds.into_iter().any(is_missing)
    }

    /// Whether a point was acknowledged before the read and had not expired after it.
    fn is_required(&self, position: u64, round: i64, read: &ReadTime) -> bool {
        let is_written = self
            .slot_of(position, round)
            .is_some_and(|slot| slot < read.acknowledged);
        is_written && !self.is_expired(self.timestamp(position, round), read.clock.end + CLOCK_MARGIN)
    }

    fn is_expired(&self, timestamp: i64, now: i64) -> bool {
        self.ttl.is_some_and(|ttl| timestamp + ttl <= now)
    }

    /// The rounds of the points in a row, newest first. `None` unless they are the position's whole, live points.
    fn rounds_in(&self, position: u64, cells: &[Cell], read: &ReadTime) -> Option<Vec<i64>> {
        let points = cells.len() / METRICS;
        let mut rounds = Vec::with_capacity(points);
        for (n, first) in cells[..points].iter().enumerate() {
            let round = first
                .timestamp
                .as_micros()
                .checked_sub(self.start)?
                .div_euclid(self.interval);
            let timestamp = self.timestamp(position, round);
            let expected = self.names.iter().zip(self.values(position, round));
            let is_exact = cells[n..]
                .iter()
                .step_by(points)
                .zip(expected)
                .all(|(cell, (name, value))| {
                    let has_value = matches!(cell.typed(), Value::Float64(found) if found == value);
                    has_value && cell.timestamp.as_micros() == timestamp && cell.qualifier == name.as_bytes()
                });
            let is_live = !self.is_expired(timestamp, read.clock.start - CLOCK_MARGIN);
            let is_older = rounds.last().is_none_or(|newer| round < *newer);
            if !(is_exact && is_live && is_older && self.slot_of(position, round).is_some()) {
                return None;
            }
            rounds.push(round);
        }
        (points * METRICS == cells.len()).then_some(rounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use tidemark_client::Timestamp;

    fn timeline() -> Timeline {
        Timeline {
            late_per_million: 10_000,
            delay_max: 50,
            ..Timeline::new(100, 1_000 * SECOND, SECOND)
        }
    }

    /// The cells of position 7 in the given rounds, in the order of a response.
    fn cells(timeline: &Timeline, rounds: &[i64]) -> Vec<Cell> {
        let cell = |metric: usize, round: i64| {
            let value = timeline.values(7, round)[metric];
            Cell::new(
                "m",
                timeline.names[metric].clone(),
                Timestamp::from_micros(timeline.timestamp(7, round)),
                value,
            )
        };
        let column = |metric| rounds.iter().map(move |round| (metric, *round));
        (0..METRICS)
            .flat_map(column)
            .map(|(metric, round)| cell(metric, round))
            .collect()
    }

    fn after_rounds(timeline: &Timeline, rounds: i64) -> ReadTime {
        ReadTime {
            acknowledged: rounds as u64 * timeline.devices,
            clock: timeline.beginning(rounds)..timeline.beginning(rounds),
        }
    }

    #[test]
    fn every_point_is_sent_once_and_one_in_a_hundred_is_late() {
        let timeline = timeline();
        let (mut sent, mut late) = (BTreeSet::new(), 0);
        for slot in 0..100_000 {
            let (position, rounds) = timeline.sent_in(slot);
            for round in rounds {
                assert!(sent.insert((position, round)));
                assert_eq!(timeline.slot_of(position, round), Some(slot));
                let within = timeline.beginning(round)..timeline.beginning(round + 1);
                assert!(within.contains(&timeline.timestamp(position, round)));
                late += u64::from(round < (slot / 100) as i64);
            }
        }
        assert!((850..1_150).contains(&late), "{late}");
        assert!((0..100).all(|position| (0..950).all(|round| sent.contains(&(position, round)))));
        let devices: BTreeSet<u64> = (0..100).map(|position| timeline.device(position)).collect();
        assert_eq!(devices.len(), 100);
    }

    #[test]
    fn stale_missing_repeated_and_changed_cells_are_wrong() {
        let timeline = Timeline::new(100, 1_000 * SECOND, SECOND);
        let read = after_rounds(&timeline, 5);
        let is_latest = |rounds: &[i64]| timeline.is_latest(7, &cells(&timeline, rounds), &read);
        assert!(is_latest(&[4]) && is_latest(&[5]));
        assert!(!is_latest(&[3]) && !is_latest(&[]) && !is_latest(&[5, 4]));
        let is_range = |rounds: &[i64]| timeline.is_range(7, 3..6, &cells(&timeline, rounds), &read);
        assert!(is_range(&[4, 3]) && is_range(&[5, 4, 3]));
        assert!(!is_range(&[5, 3]) && !is_range(&[4, 3, 2]) && !is_range(&[4, 4, 3]));

        let mut changed = cells(&timeline, &[4]);
        assert!(!timeline.is_latest(7, &changed[1..], &read) && !timeline.is_latest(8, &changed, &read));
        changed[9].value = changed[9].value.iter().map(|byte| byte ^ 1).collect();
        assert!(!timeline.is_latest(7, &changed, &read));
    }

    #[test]
    fn expired_points_must_be_absent() {
        let timeline = Timeline {
            ttl: Some(10 * SECOND),
            ..Timeline::new(100, 1_000 * SECOND, SECOND)
        };
        let read = after_rounds(&timeline, 20);
        let is_range = |rounds: &[i64]| timeline.is_range(7, 8..12, &cells(&timeline, rounds), &read);
        assert!(is_range(&[11]) && is_range(&[11, 10, 9]));
        assert!(!is_range(&[10]) && !is_range(&[11, 10, 9, 8]));
    }
}
