//! [`Yielder`]: lowers the CPU priority of long blocking work, such as a scan, by yielding the core (ADR 48).
//!
//! A write wakes a dozen threads in turn. On a busy core each of them waits for the running thread's time slice, which
//! is milliseconds. A thread that yields shortens that wait to 150 µs, and loses nothing while the core is free.
//!
//! Yielding alone leaves the cores saturated: a scan feeds threads that encode, send and decode its results, and those
//! do not yield. While the node has urgent work, which is writes and reads of the latest values, a scan whose core is
//! wanted therefore also pauses. The pause grows with the time that it ran and with the number of scans, so that their
//! share of a busy core depends neither on how often they check nor on how many tablets a request reads at a time.
//!
//! Dozens of scans would still leave each request thread a small share of a core. While more of them wait than the
//! cores can serve, each pauses for so long that together they need no more than the cores.

use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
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

/// A yield that lasts longer has let another thread run.
const CONTENDED: Duration = Duration::from_micros(30);
/// A scan's pause, and the fraction of its whole wait for which it runs afterwards.
const PAUSE: Duration = Duration::from_millis(3);
const RUN_PER_PAUSE_DIVISOR: u32 = 16;
/// The pause is at least this multiple of the run before it, up to a limit: the run may have waited for a client.
const PAUSE_PER_RUN: u32 = 8;
const PAUSE_FOR_RUN_MAX: Duration = Duration::from_millis(24);
/// How long after urgent work more of it is expected.
const URGENT_WORK_EXPECTED: Duration = Duration::from_millis(30);

/// Counts urgent work. It is process-wide because the cores are.
static URGENT_WORK: AtomicU64 = AtomicU64::new(0);

/// The scans that are yielding or pausing. One that waits for its client or its disk does not count.
static WAITING: AtomicU32 = AtomicU32::new(0);
static CORES: LazyLock<u32> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(2, |cores| cores.get() as u32));
const CROWDED_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Tells the scans that the node is applying a write or reading latest values.
pub fn note_urgent_work() {
    URGENT_WORK.fetch_add(1, Relaxed);
}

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
    /// When the last yield ended, in nanoseconds since `started`.
    resumed_nanos: AtomicU64,
    may_pause: bool,
    /// The last value of [`URGENT_WORK`] seen, and until when more is expected, in nanoseconds since `started`.
    urgent_work: AtomicU64,
    urgent_until_nanos: AtomicU64,
}

impl Default for Yielder {
    fn default() -> Yielder {
        Yielder {
            started: Instant::now(),
            due_nanos: AtomicU64::new(GRACE.as_nanos() as u64),
            read_nanos: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            skips_left: AtomicU64::new(0),
            resumed_nanos: AtomicU64::new(0),
            may_pause: false,
            urgent_work: AtomicU64::new(URGENT_WORK.load(Relaxed)),
            urgent_until_nanos: AtomicU64::new(0),
        }
    }
}

impl Yielder {
    /// A yielder that also pauses. Not for work that writes depend on, which would fall behind.
    pub fn for_scan() -> Yielder {
        Yielder {
            may_pause: true,
            ..Yielder::default()
        }
    }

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
        let waiting = WAITING.fetch_add(self.may_pause.into(), Relaxed);
        std::thread::yield_now();
        let after = self.started.elapsed();
        let ran = Duration::from_nanos(nanos.saturating_sub(self.resumed_nanos.load(Relaxed)));
        let due = if self.must_pause(before, after, URGENT_WORK.load(Relaxed)) {
            let pause = urgent_pause(ran, waiting, *CORES);
            std::thread::sleep(pause);
            // The part of the pause beyond the usual one earns no longer run.
            let extra = pause.saturating_sub(PAUSE);
            next_yield(before + extra, self.started.elapsed(), RUN_PER_PAUSE_DIVISOR)
        } else if self.may_pause
            && let Some(pause) = crowded_pause(ran, waiting, *CORES)
        {
            std::thread::sleep(pause);
            self.started.elapsed() + GRACE
        } else {
            next_yield(before, after, RUN_PER_WAIT_DIVISOR)
        };
        WAITING.fetch_sub(self.may_pause.into(), Relaxed);
        self.resumed_nanos
            .store(self.started.elapsed().as_nanos() as u64, Relaxed);
        self.due_nanos.store(due.as_nanos() as u64, Relaxed);
    }

    /// Whether to pause after a yield from `before` to `after`, given the count of `urgent_work`.
    fn must_pause(&self, before: Duration, after: Duration, urgent_work: u64) -> bool {
        if self.urgent_work.swap(urgent_work, Relaxed) != urgent_work {
            self.urgent_until_nanos
                .store((after + URGENT_WORK_EXPECTED).as_nanos() as u64, Relaxed);
        }
        let expects_more = (after.as_nanos() as u64) < self.urgent_until_nanos.load(Relaxed);
        self.may_pause && expects_more && after.saturating_sub(before) > CONTENDED
    }
}

/// The pause for urgent work after a scan has run for `ran`, while `waiting` others yield or pause.
fn urgent_pause(ran: Duration, waiting: u32, cores: u32) -> Duration {
    let alone = (ran * PAUSE_PER_RUN).clamp(PAUSE, PAUSE_FOR_RUN_MAX);
    (alone * (1 + waiting / cores)).min(CROWDED_PAUSE_MAX)
}

/// The pause after a scan has run for `ran`, if too many others are waiting.
fn crowded_pause(ran: Duration, waiting: u32, cores: u32) -> Option<Duration> {
    (waiting > 2 * cores).then(|| (ran * waiting / cores).min(CROWDED_PAUSE_MAX))
}

/// When to yield again, after a yield that lasted from `before` to `after`.
fn next_yield(before: Duration, after: Duration, divisor: u32) -> Duration {
    after + RUN.max(after.saturating_sub(before) / divisor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_waited_long_runs_longer() {
        let ms = Duration::from_millis;
        assert_eq!(next_yield(ms(10), ms(10), 4), ms(10) + RUN);
        assert_eq!(next_yield(ms(10), ms(18), 4), ms(20));
    }

    #[test]
    fn a_scan_pauses_only_for_writes_on_a_contended_core() {
        let (ms, scan) = (Duration::from_millis, Yielder::for_scan());
        let writes = scan.urgent_work.load(Relaxed);
        assert!(!scan.must_pause(ms(10), ms(11), writes), "no writes");
        assert!(!scan.must_pause(ms(12), ms(12), writes + 1), "a free core");
        assert!(scan.must_pause(ms(13), ms(14), writes + 1));
        assert!(!scan.must_pause(ms(99), ms(100), writes + 1), "the writes have ended");
        assert!(!Yielder::default().must_pause(ms(13), ms(14), writes + 1));
    }

    #[test]
    fn longer_runs_and_more_scans_pause_longer_for_urgent_work() {
        let ms = Duration::from_millis;
        assert_eq!(urgent_pause(RUN, 0, 2), PAUSE);
        assert_eq!(urgent_pause(RUN, 3, 2), 2 * PAUSE);
        assert_eq!(urgent_pause(ms(2), 0, 2), ms(16));
        assert_eq!(urgent_pause(ms(60_000), 0, 2), PAUSE_FOR_RUN_MAX);
    }

    #[test]
    fn many_scans_together_need_no_more_than_the_cores() {
        let ran = Duration::from_millis(2);
        assert_eq!(crowded_pause(ran, 4, 2), None);
        assert_eq!(crowded_pause(ran, 80, 2), Some(40 * ran));
    }
}
