//! Exponential backoff with jitter, for every retry loop whose delay grows.
//!
//! This module neither sleeps nor draws random numbers. The caller supplies each random number, so that a server can
//! take it from its seeded source and one seed reproduces a simulation.

use std::time::Duration;

/// The delays between the attempts of an operation that keeps failing.
///
/// A backoff from 100 ms to 1 s allows 100, 200, 400, 800, 1000, 1000, ... ms. [`with_jitter`] shortens each delay.
#[derive(Clone, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    multiplier: f64,
    /// This counts the calls of `next_delay` since the last reset.
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and doubles up to `max`.
    pub const fn new(initial: Duration, max: Duration) -> Backoff {
        Backoff {
            initial,
            max,
            multiplier: 2.0,
            failures: 0,
        }
    }

    /// Makes the delay grow by `multiplier` instead of doubling.
    pub const fn with_multiplier(self, multiplier: f64) -> Backoff {
        Backoff { multiplier, ..self }
    }

    /// Counts a failure and returns the delay before the next attempt. [`with_jitter`] explains `random`.
    pub fn next_delay(&mut self, random: f64) -> Duration {
        self.failures = self.failures.saturating_add(1);
        with_jitter(self.full_delay(self.failures), random)
    }

    /// Forgets the failures, so that the next delay is the initial delay again.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns true if the delay has grown to its maximum.
    pub fn is_at_max(&self) -> bool {
        self.full_delay(self.failures) == self.max
    }

    /// Returns the delay after `failures` failures in a row, before jitter, for callers that keep their own count.
    pub fn full_delay(&self, failures: u32) -> Duration {
        let growth = self.multiplier.powi(failures.saturating_sub(1).min(64) as i32);
        let grown = Duration::try_from_secs_f64(self.initial.as_secs_f64() * growth);
        grown.unwrap_or(self.max).min(self.max)
    }
}

/// Shortens `delay` by up to half, so that callers that failed together do not retry together.
///
/// `random` is a number from 0, which keeps the delay, to 1, which halves it. The delay shrinks by whole milliseconds,
/// because timers are no finer and logs show the result.
pub fn with_jitter(delay: Duration, random: f64) -> Duration {
    let cut_ms = delay.as_millis() as f64 * random.clamp(0.0, 1.0) / 2.0;
    delay.saturating_sub(Duration::from_millis(cut_ms as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = BACKOFF;
        for expected_ms in [100, 200, 400, 800, 1_000, 1_000] {
            assert_eq!(backoff.next_delay(0.0), Duration::from_millis(expected_ms));
            assert_eq!(backoff.is_at_max(), expected_ms == 1_000);
        }
        backoff.reset();
        assert_eq!(backoff.next_delay(0.0), Duration::from_millis(100));
    }

    #[test]
    fn jitter_does_not_slow_the_growth() {
        let mut backoff = BACKOFF;
        for expected_ms in [50, 100, 200, 400, 500, 500] {
            assert_eq!(backoff.next_delay(1.0), Duration::from_millis(expected_ms));
        }
    }

    #[test]
    fn the_multiplier_sets_the_growth_and_cannot_overflow() {
        let full_ms = |multiplier, failures| BACKOFF.with_multiplier(multiplier).full_delay(failures).as_millis();
        assert_eq!(full_ms(1.0, 9), 100);
        assert_eq!(full_ms(1.5, 3), 225);
        assert_eq!(full_ms(10.0, 0), 100);
        assert_eq!(full_ms(10.0, u32::MAX), 1_000);
    }

    #[test]
    fn jitter_shortens_by_at_most_half() {
        for delay in [0, 1, 999, 1_000, 3_500, 30_000_000].map(Duration::from_micros) {
            for random in [-1.0, 0.0, 0.3, 0.999, 1.0, 7.0, f64::NAN] {
                let jittered = with_jitter(delay, random);
                assert!((delay / 2..=delay).contains(&jittered), "{delay:?}, {random}");
            }
        }
        assert_eq!(with_jitter(Duration::from_secs(1), 0.333), Duration::from_millis(834));
    }
}
