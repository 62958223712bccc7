//! Decides when the leader of a replicated tablet proposes a closed timestamp (ADR 3, ADR 31).
//!
//! ```text
//! activity   ▼ ▼▼  ▼
//! closes              | | | | | | | | | |                 |                 |
//!                     every interval, for a while         at every idle tick
//! ```
//! A closed timestamp keeps the Raft groups of both regions awake for seconds, so an idle tablet needs long gaps
//! between them. Receiving one is not activity, or two idle regions would keep each other awake.

use crate::descriptor::TabletDescriptor;
use crate::settings::TabletSettings;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// How long a tablet counts as active after its last activity.
const ACTIVE_FOR: Duration = Duration::from_secs(2);
/// Beyond this many unacknowledged closed timestamps, an active tablet proposes them ten times less often.
const UNACKED_MAX: u64 = 100;

/// What the schedule depends on.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CloseInputs {
    /// The monotonic clock.
    pub(crate) now: Duration,
    /// The wall clock.
    pub(crate) now_ms: u64,
    /// Time since the last commit timestamp was assigned.
    pub(crate) since_assigned: Duration,
    /// The last assigned commit timestamp has not been applied, although its proposal has ended.
    pub(crate) is_unapplied: bool,
    /// Rows ever applied, local and remote.
    pub(crate) rows_applied: u64,
    /// Closed timestamps at the end of the feed that some peer has not acknowledged.
    pub(crate) unacked: u64,
    /// The factor for the interval of an active tablet.
    pub(crate) stretch: u32,
}

/// The schedule of one tablet. Owned by its proposer.
#[derive(Debug)]
pub(crate) struct CloseSchedule {
    interval: Duration,
    idle_interval_ms: u64,
    /// Spreads a node's tablets over the idle interval. Tablets with the same rows have the same phase in all regions,
    /// so that they wake once per interval, not once per region.
    phase_ms: u64,
    active_at: Duration,
    rows_applied: u64,
}

impl CloseSchedule {
    pub(crate) fn new(settings: &TabletSettings, descriptor: &TabletDescriptor) -> CloseSchedule {
        let hash = xxh3_64_with_seed(&descriptor.range.start, xxh3_64(descriptor.table_name.as_bytes()));
        CloseSchedule::with_phase(settings, hash)
    }

    fn with_phase(settings: &TabletSettings, hash: u64) -> CloseSchedule {
        let interval_ms = settings.closed_timestamp_interval_ms;
        let idle_interval_ms = settings.idle_closed_timestamp_interval_ms.max(interval_ms);
        CloseSchedule {
            interval: Duration::from_millis(interval_ms),
            idle_interval_ms,
            phase_ms: hash % idle_interval_ms,
            active_at: Duration::ZERO,
            rows_applied: 0,
        }
    }

    /// Records activity other than rows: a new leadership, a schema change or a pin of the purge horizon.
    pub(crate) fn on_activity(&mut self, now: Duration) {
        self.active_at = now;
    }

    /// Each tablet takes up to a quarter off the added time. Otherwise tablets that became active together would close
    /// together for ever, and the writes of that moment would wait behind all their log entries.
    fn stretched(&self, factor: u32) -> Duration {
        let added = self.interval * (factor - 1);
        self.interval + added - added * (self.phase_ms % 256) as u32 / 1_024
    }

    /// Time until the next closed timestamp is due.
    pub(crate) fn due_in(&mut self, inputs: CloseInputs) -> Duration {
        if std::mem::replace(&mut self.rows_applied, inputs.rows_applied) != inputs.rows_applied {
            self.on_activity(inputs.now);
        }
        // The last assignment counts, not the current time, so that no stall can skip the close after an activity.
        let assigned_at = inputs.now.saturating_sub(inputs.since_assigned);
        if inputs.is_unapplied || assigned_at < self.active_at + ACTIVE_FOR {
            let backoff = if inputs.unacked > UNACKED_MAX { 10 } else { 1 };
            let interval = self.stretched(inputs.stretch.max(backoff));
            return interval.saturating_sub(inputs.since_assigned);
        }
        let since_tick_ms = inputs.now_ms.wrapping_add(self.phase_ms) % self.idle_interval_ms;
        // Half an interval covers the rounding of the two clocks.
        if inputs.since_assigned >= Duration::from_millis(since_tick_ms) + self.interval / 2 {
            Duration::ZERO
        } else {
            Duration::from_millis(self.idle_interval_ms - since_tick_ms)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The times of the closes in the first 1,000 s, in milliseconds. A row arrives at each of `rows_ms`.
    fn closes(phase_ms: u64, rows_ms: &[u64]) -> Vec<u64> {
        let settings = TabletSettings {
            idle_closed_timestamp_interval_ms: 300_000,
            ..TabletSettings::default()
        };
        let mut schedule = CloseSchedule::with_phase(&settings, phase_ms);
        let (mut now_ms, mut closes) = (0, Vec::new());
        while now_ms < 1_000_000 {
            let due_in = schedule.due_in(CloseInputs {
                now: Duration::from_millis(now_ms),
                now_ms,
                since_assigned: Duration::from_millis(now_ms - closes.last().unwrap_or(&0)),
                rows_applied: rows_ms.iter().filter(|at| **at <= now_ms).count() as u64,
                ..CloseInputs::default()
            });
            if due_in.is_zero() {
                closes.push(now_ms);
            }
            let next_row = rows_ms.iter().copied().find(|at| *at > now_ms);
            now_ms = (now_ms + due_in.as_millis() as u64).min(next_row.unwrap_or(u64::MAX));
        }
        closes
    }

    #[test]
    fn an_idle_tablet_closes_only_at_its_ticks() {
        let active = (1..=10).map(|n| n * 200);
        let expected: Vec<u64> = active.chain([250_000, 550_000, 850_000]).collect();
        assert_eq!(closes(50_000, &[]), expected);
    }

    /// O14: the peer's GC safe point waits for this close.
    #[test]
    fn received_rows_are_followed_by_a_close_at_once() {
        let closes = closes(0, &[100_000]);
        assert_eq!(closes[10..12], [100_000, 100_200]);
        assert_eq!(closes[20..], [102_000, 300_000, 600_000, 900_000]);
    }

    #[test]
    fn a_stretched_interval_still_closes_after_the_last_rows() {
        let mut schedule = CloseSchedule::with_phase(&TabletSettings::default(), 0);
        let at = |ms| CloseInputs {
            now: Duration::from_millis(10_000 + ms),
            since_assigned: Duration::from_millis(ms),
            rows_applied: 1,
            stretch: 16,
            ..CloseInputs::default()
        };
        assert_eq!(schedule.due_in(at(0)), Duration::from_millis(3_200));
        assert_eq!(schedule.due_in(at(3_200)), Duration::ZERO);
    }

    #[test]
    fn tablets_differ_in_their_stretched_intervals() {
        let millis = |phase, factor| CloseSchedule::with_phase(&TabletSettings::default(), phase).stretched(factor);
        assert_eq!(
            [0, 128, 255].map(|phase| millis(phase, 16).as_millis()),
            [3_200, 2_825, 2_452]
        );
        assert_eq!(millis(255, 1).as_millis(), 200);
    }

    #[test]
    fn a_failed_close_is_repeated_soon() {
        let mut schedule = CloseSchedule::with_phase(&TabletSettings::default(), 0);
        let failed = CloseInputs {
            now: Duration::from_secs(300),
            now_ms: 300_000,
            is_unapplied: true,
            ..CloseInputs::default()
        };
        assert_eq!(schedule.due_in(failed), Duration::from_millis(200));
    }
}
