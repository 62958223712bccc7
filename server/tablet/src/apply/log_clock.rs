//! The log clock: the time that compaction uses to purge expired cells.
//!
//! Replicas are compared at a time of the log, and a restarted replica replays the entries after its last flush, which
//! may raise a TTL. If compaction had purged a cell that was still live at such a time, the replica would
//! diverge. Compaction therefore uses the **log time of the last flushed entry**: no replayed entry
//! can be earlier. If the wall clock is behind the log time it is used instead, so that a leader whose clock once ran
//! ahead cannot cause cells to be purged that reads still consider live.
//!
//! ```text
//! log:   … 12:00:01  12:00:02 | 12:00:03  12:00:07        wall clock 12:00:08
//!                        last flush                       compaction's now = 12:00:02
//! ```

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tidemark_base::{CommitTs, Hlc};
use tidemark_runtime::{Clock, SharedClock};

/// The clock given to an engine's background compaction. It reads `i64::MIN` until it is first advanced.
pub struct LogClock {
    wall: SharedClock,
    micros: AtomicI64,
}

impl LogClock {
    /// Creates a log clock that never runs ahead of `wall`.
    pub fn new(wall: SharedClock) -> LogClock {
        LogClock {
            wall,
            micros: AtomicI64::new(i64::MIN),
        }
    }

    /// Advances the clock to the log time of the last flush, in microseconds since the Unix epoch. Never moves it back.
    pub fn advance(&self, micros: i64) {
        self.micros.fetch_max(micros, Ordering::AcqRel);
    }
}

impl Clock for LogClock {
    fn now_micros(&self) -> i64 {
        self.micros.load(Ordering::Acquire).min(self.wall.now_micros())
    }

    fn monotonic(&self) -> Duration {
        self.wall.monotonic()
    }
}

/// The time at which a command is evaluated, in microseconds. It comes from the commit timestamp rather than a clock,
/// so it is the same on every replica and increases along the log.
pub(crate) fn evaluation_micros(commit_ts: CommitTs) -> i64 {
    i64::try_from(commit_ts.ms())
        .unwrap_or(i64::MAX / 1_000)
        .saturating_mul(1_000)
}

/// The log time, in microseconds, of a log whose greatest commit timestamp has this hlc.
pub(crate) fn log_micros(hlc_max: Hlc) -> i64 {
    evaluation_micros(CommitTs {
        hlc: hlc_max,
        ..CommitTs::MIN
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_runtime::ManualClock;

    #[test]
    fn follows_the_log_but_never_passes_the_wall_clock() {
        let wall = ManualClock::new(5_000_000);
        let time = LogClock::new(wall.shared());
        assert_eq!(time.now_micros(), i64::MIN);
        time.advance(log_micros(Hlc::from_ms(3_000)));
        assert_eq!(time.now_micros(), 3_000_000);
        time.advance(2_000_000);
        assert_eq!(time.now_micros(), 3_000_000);
        time.advance(9_000_000);
        assert_eq!(time.now_micros(), 5_000_000);
        assert_eq!(log_micros(Hlc::MAX), (u64::MAX >> 16) as i64 * 1_000);
    }
}
