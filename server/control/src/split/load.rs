//! Decides whether a tablet's write load calls for a split, and at which row.
//!
//! The load must last, and the key must divide it in each third of that time. That rules out a burst, a single hot row,
//! and sequential keys, whose load would stay in one child. Halves would not do: keys that start over pass the median
//! twice.

use bytes::Bytes;
use std::collections::VecDeque;
use std::time::Duration;

/// The numbers of intervals that are judged. The longer span covers devices that take many seconds to write in turn.
const SPANS: [usize; 2] = [12, 90];
/// The keys to sample per interval.
const KEYS_PER_INTERVAL: u64 = 64;
/// Each child must get at least one in this many writes.
const SMALLER_SIDE_DIVISOR: usize = 4;

/// The writes of about one second.
#[derive(Clone, Debug)]
pub(super) struct Interval {
    pub(super) length: Duration,
    pub(super) rows: u64,
    pub(super) keys: Vec<Bytes>,
}

/// The latest intervals of one tablet.
#[derive(Debug, Default)]
pub(super) struct LoadHistory(VecDeque<Interval>);

impl LoadHistory {
    /// Adds an interval, and returns one in how many rows to sample during the next.
    pub(super) fn push(&mut self, interval: Interval, threshold: u64) -> u64 {
        let every = interval.rows.max(threshold).div_ceil(KEYS_PER_INTERVAL);
        if self.0.len() >= SPANS[1] {
            self.0.pop_front();
        }
        self.0.push_back(interval);
        every
    }

    /// True if no row was written in any interval.
    pub(super) fn is_idle(&self) -> bool {
        self.0.iter().all(|interval| interval.rows == 0)
    }

    /// The median written row, if the tablet takes `threshold` rows per second and a split there would help.
    pub(super) fn split_key(&self, threshold: u64) -> Option<Bytes> {
        SPANS.into_iter().find_map(|span| {
            let latest: Vec<&Interval> = self.0.range(self.0.len().checked_sub(span)?..).collect();
            let mut thirds = latest.chunks(span / 3);
            if !thirds.clone().all(|third| is_busy(third, threshold)) {
                return None;
            }
            let mut sorted: Vec<&Bytes> = keys(&latest).collect();
            sorted.sort_unstable();
            let median = *sorted.get(sorted.len() / 2)?;
            thirds.all(|third| divides(median, third)).then(|| median.clone())
        })
    }
}

fn keys<'a>(intervals: &[&'a Interval]) -> impl Iterator<Item = &'a Bytes> {
    intervals.iter().flat_map(|interval| &interval.keys)
}

fn is_busy(intervals: &[&Interval], threshold: u64) -> bool {
    let rows: u64 = intervals.iter().map(|interval| interval.rows).sum();
    let length: Duration = intervals.iter().map(|interval| interval.length).sum();
    rows as f64 >= threshold as f64 * length.as_secs_f64()
}

fn divides(at: &Bytes, intervals: &[&Interval]) -> bool {
    let before = keys(intervals).filter(|key| *key < at).count();
    let all = keys(intervals).count();
    before.min(all - before) > all / SMALLER_SIDE_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 1_000;

    /// The second at which a load first calls for a split, and the key. `key` maps the number of a sample to its row.
    fn first_split(rows: impl Fn(u64) -> u64, key: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        let mut history = LoadHistory::default();
        (0..200).find_map(|second| {
            let samples = second * 64..(second + 1) * 64;
            let interval = Interval {
                length: Duration::from_secs(1),
                rows: rows(second),
                keys: samples.map(|n| key(n).to_be_bytes().to_vec().into()).collect(),
            };
            history.push(interval, THRESHOLD);
            let at = history.split_key(THRESHOLD)?;
            Some((second + 1, u64::from_be_bytes(at[..].try_into().unwrap())))
        })
    }

    #[test]
    fn a_lasting_load_splits_at_its_median() {
        assert_eq!(first_split(|_| THRESHOLD, |n| n * 37 % 64), Some((12, 32)));
        assert_eq!(first_split(|_| THRESHOLD - 1, |n| n * 37 % 64), None);
    }

    #[test]
    fn devices_that_take_half_a_minute_to_write_in_turn_split_later() {
        assert_eq!(first_split(|_| THRESHOLD, |n| n % (30 * 64)), Some((90, 15 * 64)));
    }

    #[test]
    fn a_burst_sequential_keys_and_a_hot_row_do_not_split() {
        let burst = |second| if second == 70 { 500 * THRESHOLD } else { 0 };
        assert_eq!(first_split(burst, |n| n % 64), None);
        assert_eq!(first_split(|_| 9 * THRESHOLD, |n| n), None);
        assert_eq!(first_split(|_| 9 * THRESHOLD, |n| u64::MAX - n), None);
        assert_eq!(
            first_split(|_| 9 * THRESHOLD, |n| if n % 5 == 0 { n % 64 } else { 32 }),
            None
        );
    }
}
