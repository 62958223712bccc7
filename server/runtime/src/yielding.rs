//! [`Yielder`]: lowers the CPU priority of long blocking work, such as a scan, by yielding the core (ADR 48).
//!
//! A write wakes a dozen threads in turn. On a busy core each of them waits for the running thread's time slice, which
//! is milliseconds. A thread that yields shortens that wait to 150 µs, and loses nothing while the core is free.
//!
//! Yielding alone leaves the cores saturated: a scan feeds threads that encode, send and decode its results, and those
//! do not yield. Work whose core is wanted therefore also pauses while the node has work that is more urgent.
//!
//! All of this waiting is paid from one allowance, which the work earns by running. So no work is starved:
//!
//! | Work | Pauses for | Waits at most |
//! |---|---|---|
//! | A scan or an aggregate | Writes and small reads | As long as it runs, once more for each other waiting scan |
//! | A seal or a sweep | Small reads | Four times as long as it runs |
//! | A spill, or a summary of a head | Small reads, and yields for nothing else | Nine times as long as it runs |
//! | A small read | Nothing | As long as it runs |

use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

/// Work that ends within this time never yields.
const GRACE: Duration = Duration::from_millis(2);
/// The usual time between two yields.
const RUN: Duration = Duration::from_micros(150);
/// Reading the clock costs as much as reading a cell. While calls are closer than this, most of them skip it.
const CLOSE_CALLS: Duration = Duration::from_micros(2);
const SKIPPED_CALLS: u64 = 31;

/// A yield that lasts longer has let another thread run.
const CONTENDED: Duration = Duration::from_micros(30);
/// A shorter pause is not worth the two switches of threads.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// A run earns no more than one of this length, because it may have waited for a client or a disk.
const EARNING_RUN_MAX: Duration = Duration::from_millis(3);
/// How many times as long as it runs background work may wait.
const BACKGROUND_WAIT_PER_RUN: u32 = 4;
/// Several spills run at once, and each keeps a thread of RocksDB busy. A spill stops yielding when memory is short.
const SPILL_WAIT_PER_RUN: u32 = 9;
/// How long after urgent work more of it is expected.
const URGENT_WORK_EXPECTED: Duration = Duration::from_millis(30);

/// These counters count urgent work. They are process-wide because the cores are.
static WRITES: AtomicU64 = AtomicU64::new(0);
static SMALL_READS: AtomicU64 = AtomicU64::new(0);

/// The scans that are yielding or pausing. One that waits for its client or its disk does not count.
static WAITING_SCANS: AtomicU32 = AtomicU32::new(0);
static CORES: LazyLock<u32> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(2, |cores| cores.get() as u32));

/// Tells the scans that the node is applying a write.
pub fn note_write() {
    WRITES.fetch_add(1, Relaxed);
}

/// Tells the scans and the background work that the node is reading the latest values of a few rows.
pub fn note_small_read() {
    SMALL_READS.fetch_add(1, Relaxed);
}

/// The rows of the table above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Scan,
    Background,
    Spill,
    SmallRead,
}

impl Work {
    /// A count that grows with all work that this kind pauses for.
    fn urgent_work(self) -> u64 {
        match self {
            Work::Scan => WRITES.load(Relaxed) + SMALL_READS.load(Relaxed),
            Work::Background | Work::Spill => SMALL_READS.load(Relaxed),
            Work::SmallRead => 0,
        }
    }

    /// How many times as long as it runs it may wait, while this many other scans are waiting.
    fn wait_per_run(self, waiting_scans: u32) -> u32 {
        match self {
            Work::Scan => 1 + waiting_scans,
            Work::Background => BACKGROUND_WAIT_PER_RUN,
            Work::Spill => SPILL_WAIT_PER_RUN,
            Work::SmallRead => 1,
        }
    }
}

/// The time that some work may still wait. It is negative after a wait that was too long. Pure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Allowance {
    nanos: i64,
}

impl Allowance {
    /// An allowance is not saved up beyond what one long run earns, but any run repays a debt.
    fn earn(&mut self, ran: Duration, wait_per_run: u32) {
        let nanos_max = (EARNING_RUN_MAX * wait_per_run).as_nanos() as i64;
        self.nanos = (self.nanos + (ran * wait_per_run).as_nanos() as i64).min(nanos_max);
    }

    fn spend(&mut self, waited: Duration) {
        self.nanos -= waited.as_nanos() as i64;
    }

    /// The pause that it pays for, if that is worth making.
    fn pause(self) -> Option<Duration> {
        Some(Duration::from_nanos(self.nanos.max(0) as u64)).filter(|pause| *pause >= PAUSE_MIN)
    }

    /// How long the work runs before it yields again.
    fn next_run(self, wait_per_run: u32) -> Duration {
        let debt = Duration::from_nanos(self.nanos.min(0).unsigned_abs());
        RUN.max(debt / wait_per_run)
    }
}

/// Yields the core at intervals. Create one when the work starts.
#[derive(Debug)]
pub struct Yielder {
    work: Work,
    started: Instant,
    /// When the next yield is due, in nanoseconds since `started`.
    due_nanos: AtomicU64,
    /// When the clock was last read, and the calls that have been or will be skipped since.
    read_nanos: AtomicU64,
    skipped: AtomicU64,
    skips_left: AtomicU64,
    /// When the last yield ended, in nanoseconds since `started`.
    resumed_nanos: AtomicU64,
    allowance_nanos: AtomicI64,
    /// The last count of urgent work seen, and until when more is expected, in nanoseconds since `started`.
    urgent_work: AtomicU64,
    urgent_until_nanos: AtomicU64,
}

impl Yielder {
    /// Returns a yielder for a read of many cells.
    pub fn for_scan() -> Yielder {
        Yielder::new(Work::Scan)
    }

    /// Returns a yielder for work that no request waits for. Such work does not pause for writes, because it would then
    /// fall behind them.
    pub fn for_background() -> Yielder {
        Yielder::new(Work::Background)
    }

    /// Returns a yielder for background work that frees the memory that writes need.
    pub fn for_spill() -> Yielder {
        Yielder::new(Work::Spill)
    }

    /// Returns a yielder for a read of the latest values of a few rows.
    pub fn for_small_read() -> Yielder {
        Yielder::new(Work::SmallRead)
    }

    fn new(work: Work) -> Yielder {
        Yielder {
            work,
            started: Instant::now(),
            due_nanos: AtomicU64::new(GRACE.as_nanos() as u64),
            read_nanos: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            skips_left: AtomicU64::new(0),
            resumed_nanos: AtomicU64::new(0),
            allowance_nanos: AtomicI64::new(0),
            urgent_work: AtomicU64::new(work.urgent_work()),
            urgent_until_nanos: AtomicU64::new(0),
        }
    }

    /// Lets waiting threads run, if that is due. Call it often, and without holding a lock that a request needs.
    #[inline]
    pub fn yield_if_due(&self) {
        match self.skips_left.load(Relaxed) {
            0 => self.check_clock(),
            left => self.skips_left.store(left - 1, Relaxed),
        }
    }

    fn check_clock(&self) {
        let now = self.started.elapsed();
        let nanos = now.as_nanos() as u64;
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
        if self.work != Work::Spill || self.expects_urgent_work(now, self.work.urgent_work()) {
            self.wait(now);
        }
    }

    fn wait(&self, before: Duration) {
        let is_scan = self.work == Work::Scan;
        let waiting_scans = WAITING_SCANS.fetch_add(is_scan.into(), Relaxed);
        let wait_per_run = self.work.wait_per_run(waiting_scans);
        let mut allowance = Allowance {
            nanos: self.allowance_nanos.load(Relaxed),
        };
        let resumed = Duration::from_nanos(self.resumed_nanos.load(Relaxed));
        allowance.earn(before.saturating_sub(resumed), wait_per_run);
        std::thread::yield_now();
        let mut after = self.started.elapsed();
        allowance.spend(after - before);
        // Dozens of scans would leave each request thread a small share of a core, even without urgent work.
        let is_crowded = is_scan && waiting_scans > 2 * *CORES;
        if (self.must_pause(before, after, self.work.urgent_work()) || is_crowded)
            && let Some(pause) = allowance.pause()
        {
            std::thread::sleep(pause);
            let woken = self.started.elapsed();
            allowance.spend(woken - after);
            after = woken;
        }
        WAITING_SCANS.fetch_sub(is_scan.into(), Relaxed);
        self.allowance_nanos.store(allowance.nanos, Relaxed);
        self.resumed_nanos.store(after.as_nanos() as u64, Relaxed);
        let due = after + allowance.next_run(wait_per_run);
        self.due_nanos.store(due.as_nanos() as u64, Relaxed);
    }

    /// Whether to pause after a yield from `before` to `after`, given the count of `urgent_work`.
    fn must_pause(&self, before: Duration, after: Duration, urgent_work: u64) -> bool {
        self.expects_urgent_work(after, urgent_work) && after.saturating_sub(before) > CONTENDED
    }

    fn expects_urgent_work(&self, now: Duration, urgent_work: u64) -> bool {
        if self.urgent_work.swap(urgent_work, Relaxed) != urgent_work {
            let until = now + URGENT_WORK_EXPECTED;
            self.urgent_until_nanos.store(until.as_nanos() as u64, Relaxed);
        }
        (now.as_nanos() as u64) < self.urgent_until_nanos.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The share of its time for which work runs if every yield lasts `yielded`, and it pauses whenever it can.
    fn running_share(wait_per_run: u32, yielded: Duration) -> f64 {
        let mut allowance = Allowance::default();
        let mut ran = Duration::ZERO;
        let mut waited = Duration::ZERO;
        for _ in 0..10_000 {
            let run = allowance.next_run(wait_per_run);
            ran += run;
            allowance.earn(run, wait_per_run);
            allowance.spend(yielded);
            let pause = allowance.pause().unwrap_or_default();
            allowance.spend(pause);
            waited += yielded + pause;
        }
        ran.div_duration_f64(ran + waited)
    }

    #[test]
    fn work_keeps_its_share_however_long_a_yield_lasts() {
        for micros in [40, 1_000, 3_000, 50_000] {
            let share = |work: Work, others| running_share(work.wait_per_run(others), Duration::from_micros(micros));
            assert!((share(Work::Scan, 0) - 0.5).abs() < 0.01);
            assert!((share(Work::Scan, 3) - 0.2).abs() < 0.01);
            assert!((share(Work::Background, 3) - 0.2).abs() < 0.01);
        }
    }

    #[test]
    fn a_wait_for_a_client_earns_no_long_pause() {
        let mut allowance = Allowance::default();
        allowance.earn(Duration::from_secs(60), 1);
        assert_eq!(allowance.pause(), Some(EARNING_RUN_MAX));
    }

    #[test]
    fn a_scan_pauses_only_for_urgent_work_on_a_contended_core() {
        let ms = Duration::from_millis;
        let scan = Yielder::for_scan();
        let writes = scan.urgent_work.load(Relaxed);
        assert!(!scan.must_pause(ms(10), ms(11), writes), "no writes");
        assert!(!scan.must_pause(ms(12), ms(12), writes + 1), "a free core");
        assert!(scan.must_pause(ms(13), ms(14), writes + 1));
        assert!(!scan.must_pause(ms(99), ms(100), writes + 1), "the writes have ended");
    }
}
