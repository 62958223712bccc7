//! How fast a copy goes: entry batch sizes, retry delays and the estimate of the time left. Pure; all times are
//! monotonic.

use crate::settings::{COPY_ENTRY_BATCH_BYTES_MIN, ReplicationSettings};
use crate::status::cause::{BackoffKind, Cause};
use std::collections::VecDeque;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};

/// Entry batches are sized to be acknowledged within this time, so that a slow link shows progress and a failure loses
/// little.
const ENTRY_BATCH_TIME_TARGET: Duration = Duration::from_secs(2);
/// Series blocks become files, which should be large, so an entry batch of them may be this many times the limit.
const BLOCKS_FACTOR: usize = 8;
/// The time left is estimated from the progress in this period.
const SPEED_WINDOW: Duration = Duration::from_secs(60);
/// Bounds of the delay while a copy waits for something that clears by itself.
const WAIT_DELAY_MIN: Duration = Duration::from_millis(10);
const WAIT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The size of a link's next entry batch, which follows the time that the previous ones took.
#[derive(Debug)]
pub(super) struct EntryBatchSize {
    bytes: usize,
    max: usize,
}

impl EntryBatchSize {
    /// `max` is the limit for entries outside blocks.
    pub(super) fn new(max: usize) -> EntryBatchSize {
        EntryBatchSize {
            bytes: (max / 4).max(COPY_ENTRY_BATCH_BYTES_MIN),
            max: max * BLOCKS_FACTOR,
        }
    }

    /// The size for series blocks. Under a rate limit, an entry batch is at most half a second's worth.
    pub(super) fn next(&self, rate: Option<u64>) -> usize {
        let allowed = rate.map_or(usize::MAX, |rate| usize::try_from(rate / 2).unwrap_or(usize::MAX));
        self.bytes.min(allowed).max(COPY_ENTRY_BATCH_BYTES_MIN).min(self.max)
    }

    /// An entry batch was acknowledged, or failed, after `took`.
    pub(super) fn on_response(&mut self, took: Duration, acknowledged: bool) {
        if took > ENTRY_BATCH_TIME_TARGET {
            self.bytes = (self.bytes / 2).max(COPY_ENTRY_BATCH_BYTES_MIN);
        } else if acknowledged && took < ENTRY_BATCH_TIME_TARGET / 2 {
            self.bytes = (self.bytes * 2).min(self.max);
        }
    }
}

/// Measures how fast the stored bytes of a link's tablets are being scanned.
#[derive(Debug)]
pub(super) struct Speedometer {
    total: u64,
    /// Times and totals, at least a second apart. Only the first may be older than the window.
    samples: VecDeque<(Duration, u64)>,
}

impl Speedometer {
    pub(super) fn new(now: Duration) -> Speedometer {
        Speedometer {
            total: 0,
            samples: VecDeque::from([(now, 0)]),
        }
    }

    pub(super) fn add(&mut self, bytes: u64, now: Duration) {
        self.total += bytes;
        let is_due = |(at, _): &(Duration, u64)| now.saturating_sub(*at) >= Duration::from_secs(1);
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back((now, self.total));
        }
        let is_old = |(at, _): &(Duration, u64)| now.saturating_sub(*at) > SPEED_WINDOW;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
    }

    /// `None` if nothing has moved lately.
    pub(super) fn seconds_left(&mut self, bytes_left: u64, now: Duration) -> Option<u64> {
        self.add(0, now);
        let (since, total) = self.samples.front()?;
        let (bytes, elapsed) = (self.total - total, now.saturating_sub(*since));
        (bytes > 0).then(|| (bytes_left as f64 * elapsed.as_secs_f64() / bytes as f64).ceil() as u64)
    }
}

/// Why an attempt to copy ended early.
#[derive(Debug)]
pub(super) enum Setback {
    /// The source tablet returned the error.
    Here(Error),
    /// The peer returned it, or could not be reached.
    Peer(Error),
}

impl Setback {
    fn error(&self) -> &Error {
        let (Setback::Here(error) | Setback::Peer(error)) = self;
        error
    }

    /// True if the setback clears by itself: a sweep, an election, a busy peer or a round that is being replaced.
    pub(super) fn is_wait(&self) -> bool {
        let error = self.error();
        match error.reason() {
            Reason::SyncPending | Reason::Superseded => true,
            // The peer holds back a late raise until an operator acts (INV-98).
            Reason::TableMismatch => false,
            _ => Cause::from_error(error).backoff(error) != BackoffKind::Exponential,
        }
    }

    /// The delay before jitter, after `failures` attempts without progress that took `stuck_for` together.
    pub(super) fn retry_delay(&self, failures: u32, stuck_for: Duration, settings: &ReplicationSettings) -> Duration {
        if self.is_wait() {
            // A short wait is noticed at once, and a long one costs few requests.
            (stuck_for / 4).clamp(WAIT_DELAY_MIN, WAIT_DELAY_MAX)
        } else {
            settings.retry_delay(failures)
        }
    }

    /// The description and the operator's next step.
    pub(super) fn explain(&self, table: &str, peer: &str) -> (String, String) {
        match self {
            Setback::Here(error) if self.is_wait() => (error.message().to_owned(), String::new()),
            Setback::Peer(error) if self.is_wait() => (format!("{peer}: {}", error.message()), String::new()),
            Setback::Here(error) => (
                format!("the tablet cannot be copied to {peer}: {error}"),
                "check the disk and log of the tablet's leader; restart that node to transfer leadership".to_owned(),
            ),
            Setback::Peer(error) if error.kind() == ErrorKind::StorageFull => (
                format!("the copy is failing: a disk in {peer} is full: {}", error.message()),
                format!("free up or add disk space in {peer}; the copy resumes automatically"),
            ),
            Setback::Peer(error) => {
                let cause = Cause::from_error(error);
                let message = format!("the copy is failing: {}", cause.message(peer));
                (message, cause.action(table, peer))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn entry_batches_follow_the_speed_of_the_link() {
        let mut size = EntryBatchSize::new(1 << 20);
        size.on_response(Duration::ZERO, false);
        assert_eq!(size.next(None), 256 << 10);
        (0..9).for_each(|_| size.on_response(Duration::ZERO, true));
        assert_eq!((size.next(None), size.next(Some(100_000))), (8 << 20, 50_000));
        (0..20).for_each(|_| size.on_response(10 * SECOND, true));
        assert_eq!(size.next(None), COPY_ENTRY_BATCH_BYTES_MIN);
    }

    #[test]
    fn the_time_left_follows_the_recent_speed_and_is_unknown_in_a_stall() {
        let mut speed = Speedometer::new(Duration::ZERO);
        assert_eq!(speed.seconds_left(500, Duration::ZERO), None);
        (1..=100).for_each(|at| speed.add(1_000, at * SECOND));
        assert_eq!(speed.seconds_left(50_000, 100 * SECOND), Some(50));
        (101..=200).for_each(|at| speed.add(100, at * SECOND));
        assert_eq!(speed.seconds_left(50_000, 200 * SECOND), Some(500));
        assert!(speed.samples.len() <= 62);
        assert_eq!(speed.seconds_left(50_000, 300 * SECOND), None);
    }

    #[test]
    fn waits_are_retried_quickly_and_are_not_failures() {
        let settings = ReplicationSettings::default();
        let of_peer = |kind, reason: Reason| Setback::Peer(Error::new(kind, reason, "m"));
        for wait in [
            of_peer(ErrorKind::Unavailable, Reason::SyncPending),
            of_peer(ErrorKind::FailedPrecondition, Reason::Superseded),
            of_peer(ErrorKind::Busy, Reason::NodeBusy),
            of_peer(ErrorKind::Unavailable, Reason::NoLeader),
        ] {
            assert_eq!(wait.retry_delay(9, Duration::ZERO, &settings), WAIT_DELAY_MIN);
            assert_eq!(wait.retry_delay(9, 3_600 * SECOND, &settings), WAIT_DELAY_MAX);
            assert_eq!(wait.explain("t", "west"), ("west: m".to_owned(), String::new()));
        }
        let full = of_peer(ErrorKind::StorageFull, Reason::DiskFull);
        assert!(!full.is_wait() && full.explain("t", "west").1.contains("disk space in west"));
        assert_eq!(full.retry_delay(9, Duration::ZERO, &settings), 3 * SECOND);
    }
}
