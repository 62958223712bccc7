//! [`Throttle`]: spaces out writes to a rate that storage can sustain (INV-74).
//!
//! Each write starts when the previous ones have been paid for at the current rate, so writes start in arrival order.
//! Unlike a token bucket, it keeps its debt as time: a drop in the rate must not lengthen the waits already granted.

use std::time::Duration;
use tidemark_runtime::recent::Window;

/// A write that would wait longer is rejected instead.
const WAIT_MAX: Duration = Duration::from_secs(2);
const WAIT_NOTICEABLE: Duration = Duration::from_millis(10);
/// The most that one write delays the next. The rate may have risen long before a large batch is paid for.
const COST_MAX: Duration = Duration::from_secs(1);

/// A rate limit. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    bytes_per_second: Option<u64>,
    /// When the admitted writes will have been paid for.
    free_at: Duration,
    /// The sum of all waits.
    pub(crate) waited: Duration,
    /// Counts the writes that waited noticeably, or were rejected.
    pub(crate) delayed: Window<u64>,
}

impl Throttle {
    /// Sets the rate; `None` for no limit.
    pub(crate) fn set_rate(&mut self, bytes_per_second: Option<u64>) {
        self.bytes_per_second = bytes_per_second;
    }

    /// Admits a write and returns how long it must wait, or `None` if that would be too long.
    pub(crate) fn admit(&mut self, now: Duration, bytes: usize) -> Option<Duration> {
        let Some(rate) = self.bytes_per_second else {
            return Some(Duration::ZERO);
        };
        let wait = self.free_at.saturating_sub(now);
        if wait >= WAIT_NOTICEABLE {
            *self.delayed.current(now) += 1;
        }
        if wait > WAIT_MAX {
            return None;
        }
        self.free_at = now + wait + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64).min(COST_MAX);
        self.waited += wait;
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-74.
    #[test]
    fn writes_are_spaced_evenly_and_no_wait_is_long() {
        let (ms, mut throttle) = (Duration::from_millis, Throttle::default());
        assert_eq!([1 << 30; 2].map(|bytes| throttle.admit(ms(0), bytes)), [Some(ms(0)); 2]);
        throttle.set_rate(Some(1_000));
        let waits = [500, 500, 1 << 30, 500, 500].map(|bytes| throttle.admit(ms(0), bytes));
        assert_eq!(
            waits,
            [Some(ms(0)), Some(ms(500)), Some(ms(1_000)), Some(ms(2_000)), None]
        );
        assert_eq!(
            throttle.admit(ms(2_400), 0),
            Some(ms(100)),
            "a rejected write costs nothing"
        );
        let after_a_pause = [250; 2].map(|bytes| throttle.admit(ms(60_000), bytes));
        assert_eq!(after_a_pause, [Some(ms(0)), Some(ms(250))], "a pause earns no burst");
        assert_eq!(throttle.delayed.values(ms(60_000)).sum::<u64>(), 1);
        throttle.set_rate(None);
        assert_eq!(throttle.admit(ms(60_000), 500), Some(ms(0)));
    }
}
