//! Counts and durations of the last minute, for status reports.
//!
//! The histograms of `metrics` count since the start and have a bucket per doubling, which suits Prometheus but gives
//! no recent percentile. Times are on the monotonic clock, which starts with the node.

use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// How far a [`Window`] reaches back, less up to one step.
pub const WINDOW: Duration = Duration::from_secs(STEPS * STEP_SECS);
const STEP_SECS: u64 = 5;
const STEPS: u64 = 12;
/// The middle of a bucket is then within 4.5 % of its ends.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// A `T` for each step of the last minute in which something happened.
#[derive(Debug, Default)]
pub struct Window<T>(VecDeque<(u64, T)>);

fn first_step(now: Duration) -> u64 {
    (now.as_secs() / STEP_SECS).saturating_sub(STEPS - 1)
}

/// The time that a [`Window`] covers.
pub fn covered(now: Duration) -> Duration {
    now.saturating_sub(Duration::from_secs(first_step(now) * STEP_SECS))
}

impl<T: Default> Window<T> {
    /// The value of the current step.
    pub fn current(&mut self, now: Duration) -> &mut T {
        let step = now.as_secs() / STEP_SECS;
        if self.0.back().is_none_or(|(last, _)| *last < step) {
            self.0.retain(|(step, _)| *step >= first_step(now));
            self.0.push_back((step, T::default()));
        }
        &mut self.0.back_mut().expect("a step was just added if there was none").1
    }

    /// The values of the last minute.
    pub fn values(&self, now: Duration) -> impl Iterator<Item = &T> {
        let recent = self.0.iter().filter(move |(step, _)| *step >= first_step(now));
        recent.map(|(_, value)| value)
    }
}

/// A histogram of operations. Bucket `n` starts at 2^(n/8) microseconds; nodes exchange these numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Durations {
    /// The number of operations in each bucket, keyed by the bucket's number.
    pub counts: BTreeMap<u32, u64>,
    /// How many of them failed.
    pub failed: u64,
}

impl Durations {
    /// Adds the operations of `other`.
    pub fn merge(&mut self, other: &Durations) {
        for (bucket, count) in &other.counts {
            *self.counts.entry(*bucket).or_default() += count;
        }
        self.failed += other.failed;
    }

    /// The number of operations.
    pub fn count(&self) -> u64 {
        self.counts.values().sum()
    }

    /// The time within which `percent` of the operations ended; `None` if there were none.
    pub fn percentile_ms(&self, percent: u64) -> Option<f64> {
        let (rank, mut seen) = ((self.count() * percent).div_ceil(100), 0);
        let (bucket, _) = self.counts.iter().find(|(_, count)| {
            seen += **count;
            seen >= rank
        })?;
        Some(((f64::from(*bucket) + 0.5) / BUCKETS_PER_DOUBLING).exp2() / 1e3)
    }
}

/// The operations that ended in the last minute. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct RecentDurations(Arc<Mutex<Window<Durations>>>);

impl RecentDurations {
    /// Adds an operation that ends now.
    pub fn record(&self, started_at: Duration, now: Duration, has_failed: bool) {
        let micros = now.saturating_sub(started_at).as_secs_f64() * 1e6;
        let bucket = (micros.max(1.0).log2() * BUCKETS_PER_DOUBLING) as u32;
        let mut window = self.0.lock();
        let step = window.current(now);
        *step.counts.entry(bucket).or_default() += 1;
        step.failed += u64::from(has_failed);
    }

    /// Returns the histogram of the operations that ended in the last minute.
    pub fn get(&self, now: Duration) -> Durations {
        let mut sum = Durations::default();
        self.0.lock().values(now).for_each(|step| sum.merge(step));
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_within_five_percent_and_end_with_the_window() {
        let (recent, now) = (RecentDurations::default(), Duration::from_secs(100));
        (1..=1_000).for_each(|ms| recent.record(now - Duration::from_millis(ms), now, ms > 990));
        let all = recent.get(now + WINDOW / 2);
        assert_eq!((all.count(), all.failed), (1_000, 10));
        for percent in 1..=100 {
            let ratio = all.percentile_ms(percent).unwrap() / (percent * 10) as f64;
            assert!((0.95..1.05).contains(&ratio), "p{percent}: {ratio}");
        }
        assert_eq!(recent.get(now + WINDOW).percentile_ms(50), None);
    }

    #[test]
    fn a_steady_rate_is_exact_from_the_start_and_takes_bounded_memory() {
        let mut window = Window::<u64>::default();
        for second in 0..200 {
            let now = Duration::from_secs(second);
            assert_eq!(window.values(now).sum::<u64>(), covered(now).as_secs());
            *window.current(now) += 1;
        }
        assert_eq!(window.0.len(), 12);
    }
}
