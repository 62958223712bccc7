//! Wall and monotonic time behind one trait, so that tests control both, and detection of wall clock jumps.
//!
//! The wall clock may jump in either direction and is used only for cell timestamps, commit timestamps and display.
//! Timeouts, leases and rates use the monotonic clock.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A source of time. Cheap to call; never blocks for long.
pub trait Clock: Send + Sync + 'static {
    /// Wall time in microseconds since the Unix epoch; negative before 1970. May jump backwards.
    fn now_micros(&self) -> i64;

    /// Time since an arbitrary origin. Never decreases.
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

/// A pair of wall and monotonic readings, taken when the wall clock was known to be correct. The monotonic clock cannot
/// be set, so comparing against the anchor reveals later wall clock jumps.
#[derive(Debug, Clone, Copy)]
pub struct ClockAnchor {
    wall_ms: u64,
    monotonic: Duration,
}

impl ClockAnchor {
    /// Anchors `clock` at its current readings.
    pub fn now(clock: &SharedClock) -> ClockAnchor {
        ClockAnchor {
            wall_ms: clock.now_ms(),
            monotonic: clock.monotonic(),
        }
    }

    /// Milliseconds by which the wall clock has jumped since the anchor, in either direction.
    pub fn jumped_ms(&self, clock: &SharedClock) -> u64 {
        let passed = clock.monotonic().saturating_sub(self.monotonic);
        let passed_ms = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        clock.now_ms().abs_diff(self.wall_ms.saturating_add(passed_ms))
    }
}

/// Whether this process's wall clock is trusted. Shared by every component that assigns commit timestamps, including
/// tablets that start later.
///
/// The clock monitor updates it periodically. If the wall clock jumps between two updates, the anchor reveals the jump
/// and trust ends immediately.
pub struct ClockVerdict {
    clock: SharedClock,
    /// The last anchor, and the reason for distrust, if any.
    state: Mutex<(Option<ClockAnchor>, Option<String>)>,
}

impl ClockVerdict {
    /// Creates a verdict that trusts the clock until the first comparison with other nodes.
    pub fn new(clock: SharedClock) -> Arc<ClockVerdict> {
        Arc::new(ClockVerdict {
            clock,
            state: Mutex::default(),
        })
    }

    /// The physical time of new commit timestamps, in milliseconds since the Unix epoch.
    pub fn commit_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Records that the clock is correct now.
    pub fn trust(&self) {
        *self.state.lock() = (Some(ClockAnchor::now(&self.clock)), None);
    }

    /// Records that the clock is wrong, with a reason for the operator.
    pub fn distrust(&self, reason: &str) {
        self.state.lock().1 = Some(reason.to_owned());
    }

    /// Why the clock is not trusted, if so: the recorded reason, or a jump of more than `jump_ms_max` since it was last
    /// trusted.
    pub fn distrust_reason(&self, jump_ms_max: u64) -> Option<String> {
        let state = self.state.lock();
        state.1.clone().or_else(|| {
            let jumped_ms = state.0?.jumped_ms(&self.clock);
            (jumped_ms > jump_ms_max).then(|| format!("it jumped by {jumped_ms} ms since it was last verified"))
        })
    }
}

/// A clock that only tests advance. Clones share the time.
#[derive(Debug, Clone)]
pub struct ManualClock {
    time: Arc<Mutex<ManualTime>>,
}

#[derive(Debug)]
struct ManualTime {
    wall_micros: i64,
    monotonic: Duration,
}

impl ManualClock {
    /// A clock whose wall time is `wall_micros` (Unix epoch) and whose monotonic time is zero.
    pub fn new(wall_micros: i64) -> ManualClock {
        ManualClock {
            time: Arc::new(Mutex::new(ManualTime {
                wall_micros,
                monotonic: Duration::ZERO,
            })),
        }
    }

    /// Returns a trait object that shares this clock's time.
    pub fn shared(&self) -> SharedClock {
        Arc::new(self.clone())
    }

    /// Advances both the wall and the monotonic clock.
    pub fn advance(&self, by: Duration) {
        let mut time = self.time.lock();
        time.wall_micros = time.wall_micros.saturating_add(micros(by));
        time.monotonic = time.monotonic.saturating_add(by);
    }

    /// Sets the wall clock, in either direction. Monotonic time is unaffected.
    pub fn set_micros(&self, wall_micros: i64) {
        self.time.lock().wall_micros = wall_micros;
    }

    /// Moves the wall clock back. Monotonic time is unaffected.
    pub fn set_back(&self, by: Duration) {
        let mut time = self.time.lock();
        time.wall_micros = time.wall_micros.saturating_sub(micros(by));
    }
}

impl Clock for ManualClock {
    fn now_micros(&self) -> i64 {
        self.time.lock().wall_micros
    }

    fn monotonic(&self) -> Duration {
        self.time.lock().monotonic
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_jump_ends_trust() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let verdict = ClockVerdict::new(manual.shared());
        manual.set_back(Duration::from_secs(60));
        assert_eq!(verdict.distrust_reason(250), None, "trusted until the first comparison");
        verdict.trust();
        manual.set_back(Duration::from_millis(250));
        assert_eq!(verdict.distrust_reason(250), None);
        manual.set_back(Duration::from_millis(1));
        assert!(verdict.distrust_reason(250).is_some_and(|why| why.contains("251 ms")));
        verdict.distrust("an hour off");
        assert_eq!(verdict.distrust_reason(250).as_deref(), Some("an hour off"));
        verdict.trust();
        assert_eq!(verdict.distrust_reason(250), None);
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
