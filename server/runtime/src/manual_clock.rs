//! Clocks for tests (feature `testing`).

use crate::clock::{Clock, SharedClock, micros};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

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

/// A clock that follows tokio's time. In a test with paused time it advances only when all tasks wait, so no timeout
/// depends on the machine's speed. The clocks that one test creates agree on the wall time.
#[derive(Debug, Clone)]
pub struct TokioClock {
    started: Instant,
    /// When the wall time was [`ORIGIN_MICROS`].
    origin: Instant,
}

/// A time in 2027 that is not a round number.
const ORIGIN_MICROS: i64 = 1_800_001_234_567_000;

impl TokioClock {
    /// Creates the clock as a [`SharedClock`].
    pub fn shared() -> SharedClock {
        Arc::new(TokioClock::default())
    }
}

impl Default for TokioClock {
    fn default() -> TokioClock {
        thread_local! {
            static ORIGIN: Instant = Instant::now();
        }
        TokioClock {
            origin: ORIGIN.with(|origin| *origin),
            started: Instant::now(),
        }
    }
}

impl Clock for TokioClock {
    fn now_micros(&self) -> i64 {
        ORIGIN_MICROS + micros(self.origin.elapsed())
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}
