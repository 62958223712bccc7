//! Decides when the summary of the head takes in the latest writes (ADR 107).
//!
//! Like the seal policy, this follows the data instead of the clock. An update is due when most writes have moved on by
//! eight *steps* of a sixtieth of a time block, which are minutes by default. Each update copies the newest points of
//! all rows, so it also waits until the writes are twice as large as the summary. That bounds its cost for each write.

use super::record_key::{time_block, time_block_end};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{FamilyId, TimestampRange};

const STEPS_PER_BLOCK: i64 = 60;
/// With a step for the vote to follow and a step for the update to run, no write stays recent for more than ten.
const STEPS_PER_UPDATE: u64 = 8;
/// The leading step gives way after other steps have received this fraction of the least bytes between two updates.
/// One device's backlog is then too small to make its own time block current.
const LEAD_DIVISOR: u64 = 8;
/// An import or a sweep that is still running would discard the next summary too.
const PAUSE_AFTER_DISCARD: Duration = Duration::from_secs(3);
/// The summary is dropped after this many time blocks without a write.
const IDLE_BLOCKS_MAX: u32 = 2;

/// A running majority vote (Boyer and Moore) among the steps that one family's writes fall into.
struct Vote {
    block_micros: i64,
    step: TimestampRange,
    lead_bytes: u64,
    /// The start of the step that led at the last update.
    updated_at: Option<i64>,
}

impl Vote {
    fn has_moved(&self) -> bool {
        let distance_min = (self.block_micros / STEPS_PER_BLOCK).unsigned_abs() * STEPS_PER_UPDATE;
        let updated_at = self.updated_at;
        updated_at.is_none_or(|updated_at| updated_at.abs_diff(self.step.from) >= distance_min)
    }
}

/// What to do with the summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SummaryTask {
    Update,
    Drop,
}

/// The writes of one tablet since the last update of its summary.
pub(crate) struct SummaryPolicy {
    votes: BTreeMap<FamilyId, Vote>,
    written_bytes: u64,
    /// The next update waits until `written_bytes` has reached this.
    due_at_bytes: u64,
    /// The least distance between two updates, and the present one.
    interval_bytes_min: u64,
    interval_bytes: u64,
    /// The last attempt to build a summary has succeeded.
    has_succeeded: bool,
    /// The value of `written_bytes` that [`SummaryPolicy::due`] last saw, and when it first saw that value.
    seen_bytes: u64,
    seen_since: Duration,
    /// An edit has discarded the summary since the last call of [`SummaryPolicy::due`].
    was_discarded: bool,
    paused_until: Duration,
}

impl SummaryPolicy {
    pub(crate) fn new(interval_bytes_min: u64) -> SummaryPolicy {
        SummaryPolicy {
            votes: BTreeMap::new(),
            written_bytes: 0,
            due_at_bytes: interval_bytes_min,
            interval_bytes_min,
            interval_bytes: interval_bytes_min,
            has_succeeded: false,
            seen_bytes: 0,
            seen_since: Duration::ZERO,
            was_discarded: false,
            paused_until: Duration::ZERO,
        }
    }

    /// Counts a write.
    pub(crate) fn record(&mut self, family: FamilyId, block_micros: i64, timestamp: i64, bytes: u64) {
        self.written_bytes += bytes;
        let step = || TimestampRange {
            from: time_block(timestamp, block_micros / STEPS_PER_BLOCK),
            to: time_block_end(timestamp, block_micros / STEPS_PER_BLOCK),
        };
        let vote = self.votes.entry(family).or_insert_with(|| Vote {
            block_micros,
            step: step(),
            lead_bytes: 0,
            updated_at: None,
        });
        if vote.step.contains(timestamp) {
            vote.lead_bytes = (vote.lead_bytes + bytes).min(self.interval_bytes / LEAD_DIVISOR);
        } else if vote.lead_bytes > bytes {
            vote.lead_bytes -= bytes;
        } else {
            vote.block_micros = block_micros;
            vote.step = step();
            vote.lead_bytes = bytes;
        }
    }

    /// The task that is due at the monotonic time `now`.
    pub(crate) fn due(&mut self, now: Duration) -> Option<SummaryTask> {
        if self.seen_bytes != self.written_bytes {
            self.seen_bytes = self.written_bytes;
            self.seen_since = now;
        }
        let block_micros = self.votes.values().map(|vote| vote.block_micros).max()?;
        let idle_max = Duration::from_micros(block_micros.unsigned_abs()).saturating_mul(IDLE_BLOCKS_MAX);
        if now.saturating_sub(self.seen_since) > idle_max {
            return Some(SummaryTask::Drop);
        }
        if std::mem::take(&mut self.was_discarded) {
            self.paused_until = now + PAUSE_AFTER_DISCARD;
        }
        let has_moved = self.votes.values().any(Vote::has_moved);
        (has_moved && now >= self.paused_until && self.written_bytes >= self.due_at_bytes)
            .then_some(SummaryTask::Update)
    }

    /// True if the rows are known to be worth a summary.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.has_succeeded
    }

    /// Begins an update. Returns a timestamp of each family's current writes.
    pub(crate) fn begin_update(&mut self) -> BTreeMap<FamilyId, i64> {
        self.due_at_bytes = self.written_bytes;
        let mut current = BTreeMap::new();
        for (family, vote) in &mut self.votes {
            vote.updated_at = Some(vote.step.from);
            current.insert(*family, vote.step.to);
        }
        current
    }

    /// Ends an update that has read or built `cost_bytes`.
    pub(crate) fn on_updated(&mut self, cost_bytes: u64) {
        self.has_succeeded = true;
        self.interval_bytes = (2 * cost_bytes).max(self.interval_bytes_min);
        self.due_at_bytes += self.interval_bytes;
    }

    /// Notes that there is no summary. The next attempt waits for `pause_bytes` of writes.
    pub(crate) fn on_failed(&mut self, pause_bytes: u64) {
        self.has_succeeded = false;
        self.due_at_bytes = self.written_bytes + pause_bytes.max(self.interval_bytes_min);
    }

    /// Notes that an edit has discarded the summary, so that the next one waits for no further writes.
    pub(crate) fn on_discarded(&mut self) {
        for vote in self.votes.values_mut() {
            vote.updated_at = None;
        }
        self.was_discarded = true;
        if self.has_succeeded {
            self.due_at_bytes = self.written_bytes;
        }
    }

    /// Starts over after [`SummaryTask::Drop`].
    pub(crate) fn reset(&mut self) {
        *self = SummaryPolicy::new(self.interval_bytes_min);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600;
    const FAMILY: FamilyId = FamilyId(1);

    /// Writes a minute of 100 devices. Returns the current timestamp if an update was due.
    fn minute(policy: &mut SummaryPolicy, minute: i64) -> Option<i64> {
        (0..100).for_each(|device| policy.record(FAMILY, HOUR, minute * 60 + device % 60, 110));
        // One device sends a backlog, just before the policy is asked.
        (0..10).for_each(|n| policy.record(FAMILY, HOUR, -24 * HOUR + n, 100));
        assert_ne!(policy.due(Duration::ZERO)?, SummaryTask::Drop);
        let current = policy.begin_update()[&FAMILY];
        policy.on_updated(12_000);
        Some(current)
    }

    #[test]
    fn a_fleet_is_summarized_every_eight_minutes_whatever_one_device_sends() {
        let mut policy = SummaryPolicy::new(12_000);
        let updates = Vec::from_iter((0..21).filter_map(|at| Some((at, minute(&mut policy, at)? / 60))));
        assert_eq!(updates, [(0, 0), (8, 8), (16, 16)]);
        assert_eq!(policy.due(Duration::from_micros(2 * 3_600)), None);
        assert_eq!(policy.due(Duration::from_micros(3 * 3_600)), Some(SummaryTask::Drop));
    }
}
