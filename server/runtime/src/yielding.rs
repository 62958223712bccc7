//! [`Yielder`]: lowers the CPU priority of long blocking work, such as a scan, by yielding the core (ADR 48).
//!
//! A write wakes a dozen threads in turn. On a busy core each of them waits for the running thread's time slice, which
//! is milliseconds. A thread that yields shortens that wait to [`RUN`], and loses nothing while the core is free.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Work that ends within this time never yields.
const GRACE: Duration = Duration::from_millis(2);
/// The usual time between two yields.
const RUN: Duration = Duration::from_micros(150);
/// After a long wait the thread runs for this fraction of it, so that a saturated node still makes progress on scans.
const RUN_PER_WAIT_DIVISOR: u32 = 4;
/// Reading the clock costs as much as reading a cell. While calls are closer than this, most of them skip it.
const CLOSE_CALLS: Duration = Duration::from_micros(2);
const SKIPPED_CALLS: u64 = 31;

/// Yields the core at intervals. Create one when the work starts.
#[derive(Debug)]
pub struct Yielder {
    started: Instant,
    /// When the next yield is due, in nanoseconds since `started`.
    due_nanos: AtomicU64,
    /// When the clock was last read, and the calls that have been or will be skipped since.
    read_nanos: AtomicU64,
    skipped: AtomicU64,
    skips_left: AtomicU64,
}

impl Default for Yielder {
    fn default() -> Yielder {
        Yielder {
            started: Instant::now(),
            due_nanos: AtomicU64::new(GRACE.as_nanos() as u64),
            read_nanos: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            skips_left: AtomicU64::new(0),
        }
    }
}

impl Yielder {
    /// Lets waiting threads run, if that is due. Call it often, and without holding a lock.
    #[inline]
    pub fn yield_if_due(&self) {
        match self.skips_left.load(Relaxed) {
            0 => self.check_clock(),
            left => self.skips_left.store(left - 1, Relaxed),
        }
    }

    fn check_clock(&self) {
        let before = self.started.elapsed();
        let nanos = before.as_nanos() as u64;
        let per_call = nanos.saturating_sub(self.read_nanos.swap(nanos, Relaxed)) / (self.skipped.load(Relaxed) + 1);
        let skips = if per_call < CLOSE_CALLS.as_nanos() as u64 {
            SKIPPED_CALLS
        } else {
            0
        };
        self.skipped.store(skips, Relaxed);
        self.skips_left.store(skips, Relaxed);
        if nanos < self.due_nanos.load(Relaxed) {
            return;
        }
        std::thread::yield_now();
        let due = next_yield(before, self.started.elapsed());
        self.due_nanos.store(due.as_nanos() as u64, Relaxed);
    }
}

/// When to yield again, after a yield that lasted from `before` to `after`.
fn next_yield(before: Duration, after: Duration) -> Duration {
    after + RUN.max(after.saturating_sub(before) / RUN_PER_WAIT_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_waited_long_runs_longer() {
        let ms = Duration::from_millis;
        assert_eq!(next_yield(ms(10), ms(10)), ms(10) + RUN);
        assert_eq!(next_yield(ms(10), ms(18)), ms(20));
    }
}
