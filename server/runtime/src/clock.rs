//! Wall and monotonic time behind one trait, so that tests control both, and detection of wall clock jumps.
//!
//! The wall clock may jump in either direction and is used only for cell timestamps, commit timestamps and display.
//! Timeouts, leases and rates use the monotonic clock.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A source of time. Cheap to call; never blocks for long.
pub trait Clock: Send + Sync + 'static {
    /// Wall time in microseconds since the Unix epoch; negative before 1970. May jump backwards.
    fn now_micros(&self) -> i64;

    /// Time since the clock was created, which a node does when it starts. Never decreases.
    fn monotonic(&self) -> Duration;

    /// Wall time in whole milliseconds since the Unix epoch; 0 for any time before it.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.now_micros().div_euclid(1_000)).unwrap_or(0)
    }
}

/// The clock shared by all components, chosen at process start or by the test.
pub type SharedClock = Arc<dyn Clock>;

/// The operating system's clocks.
#[derive(Debug, Clone)]
pub struct SystemClock {
    started: Instant,
}

impl SystemClock {
    /// A clock whose monotonic time starts now.
    pub fn new() -> SystemClock {
        SystemClock {
            started: Instant::now(),
        }
    }

    /// Creates a system clock as a [`SharedClock`].
    pub fn shared() -> SharedClock {
        Arc::new(SystemClock::new())
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        SystemClock::new()
    }
}

impl Clock for SystemClock {
    fn now_micros(&self) -> i64 {
        match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => i64::try_from(since.as_micros()).unwrap_or(i64::MAX),
            Err(before) => i64::try_from(before.duration().as_micros()).map_or(i64::MIN, |micros| -micros),
        }
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}

/// The pause of a periodic loop: sleeps until a multiple of `interval`, for between half and one and a half intervals.
///
/// The loops of a process then wake together. Waking a thread with cold caches costs more than most of their rounds.
pub fn next_tick(clock: &SharedClock, interval: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(until_tick(clock.monotonic(), interval))
}

/// Runs the step at `position` of a fan-out after its delay: eight steps start every 8 ms.
///
/// A log entry for each of hundreds of tablets at once would delay the writes behind them. Unlike a limit on
/// concurrency, this lets no step that hangs hold up the others.
pub async fn staggered<T>(position: usize, step: impl Future<Output = T>) -> T {
    if position >= 8 {
        tokio::time::sleep(Duration::from_millis(position as u64 / 8 * 8)).await;
    }
    step.await
}

fn until_tick(now: Duration, interval: Duration) -> Duration {
    let past_nanos = (now + interval / 2).as_nanos().checked_rem(interval.as_nanos());
    interval + interval / 2 - Duration::from_nanos(past_nanos.unwrap_or(0) as u64)
}

/// A wall time tied to a monotonic reading. The monotonic clock cannot be set, so the anchor tells what the wall clock
/// should read later, and reveals its jumps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockAnchor {
    /// The wall time at monotonic zero.
    origin_micros: i64,
}

impl ClockAnchor {
    /// Anchors `clock` at its current readings.
    pub fn now(clock: &SharedClock) -> ClockAnchor {
        // A pause of the process between the two readings would look like a jump, so take the tighter of two pairs.
        let pair = || {
            let (before, wall_micros, after) = (clock.monotonic(), clock.now_micros(), clock.monotonic());
            (after.saturating_sub(before), ClockAnchor::at(wall_micros, after))
        };
        let (first, second) = (pair(), pair());
        if first.0 <= second.0 { first.1 } else { second.1 }
    }

    /// The anchor of a clock that read `wall_micros` at `monotonic`.
    pub fn at(wall_micros: i64, monotonic: Duration) -> ClockAnchor {
        ClockAnchor {
            origin_micros: wall_micros.saturating_sub(micros(monotonic)),
        }
    }

    /// The anchor of a remote clock that read `wall_ms` during a request, assuming that it did so halfway through.
    pub fn remote(wall_ms: u64, sent: Duration, received: Duration) -> ClockAnchor {
        let wall_micros = i64::try_from(wall_ms.saturating_mul(1_000)).unwrap_or(i64::MAX);
        ClockAnchor::at(wall_micros, (sent + received) / 2)
    }

    /// The wall time that the anchor predicts for `monotonic`, in microseconds.
    pub fn micros_at(&self, monotonic: Duration) -> i64 {
        self.origin_micros.saturating_add(micros(monotonic))
    }

    /// Milliseconds by which this anchor's time is ahead of `other`'s; negative if it is behind.
    pub fn ahead_of_ms(&self, other: ClockAnchor) -> i64 {
        self.origin_micros.saturating_sub(other.origin_micros) / 1_000
    }

    /// The anchor of a clock that is `ms` behind this one.
    pub fn behind_by(&self, ms: i64) -> ClockAnchor {
        ClockAnchor {
            origin_micros: self.origin_micros.saturating_sub(ms.saturating_mul(1_000)),
        }
    }

    /// Milliseconds by which the wall clock has jumped since the anchor, in either direction.
    pub fn jumped_ms(&self, clock: &SharedClock) -> u64 {
        ClockAnchor::now(clock).ahead_of_ms(*self).unsigned_abs()
    }
}

pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manual_clock::ManualClock;

    #[test]
    fn ticks_are_multiples_of_the_interval_and_never_follow_at_once() {
        let until = |now_ms| until_tick(Duration::from_millis(now_ms), Duration::from_millis(200)).as_millis();
        assert_eq!([0, 1, 99, 100, 199, 1_030].map(until), [200, 199, 101, 300, 201, 170]);
        assert_eq!(until_tick(Duration::from_secs(1), Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn an_anchor_detects_jumps_but_not_elapsed_time() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let clock = manual.shared();
        let anchor = ClockAnchor::now(&clock);
        manual.advance(Duration::from_secs(3_600));
        assert_eq!(anchor.jumped_ms(&clock), 0);
        manual.set_back(Duration::from_secs(7_200));
        assert_eq!(anchor.jumped_ms(&clock), 7_200_000);
        manual.set_micros(1_700_003_601_000_000);
        assert_eq!(anchor.jumped_ms(&clock), 1_000);
    }

    #[test]
    fn manual_time_moves_only_when_advanced() {
        let clock = ManualClock::new(1_700_000_000_000_000);
        let seen = clock.shared();
        assert_eq!(seen.now_micros(), 1_700_000_000_000_000);
        assert_eq!(seen.now_ms(), 1_700_000_000_000);
        clock.advance(Duration::from_millis(1_500));
        assert_eq!(seen.now_ms(), 1_700_000_001_500);
        assert_eq!(seen.monotonic(), Duration::from_millis(1_500));
    }

    #[test]
    fn a_wall_clock_set_back_leaves_monotonic_time_alone() {
        let clock = ManualClock::new(1_700_000_000_000_000);
        clock.advance(Duration::from_secs(10));
        clock.set_back(Duration::from_secs(3_600));
        assert_eq!(clock.now_ms(), 1_700_000_010_000 - 3_600_000);
        assert_eq!(clock.monotonic(), Duration::from_secs(10));
    }

    #[test]
    fn milliseconds_before_the_epoch_are_zero() {
        assert_eq!(ManualClock::new(-1).now_ms(), 0);
        assert_eq!(ManualClock::new(i64::MIN).now_ms(), 0);
        assert_eq!(ManualClock::new(999).now_ms(), 0);
        assert_eq!(ManualClock::new(1_000).now_ms(), 1);
    }

    #[test]
    fn the_system_clock_is_later_than_this_code_and_does_not_run_backwards() {
        let clock = SystemClock::shared();
        assert!(clock.now_ms() > 1_700_000_000_000);
        let first = clock.monotonic();
        assert!(clock.monotonic() >= first);
    }
}
