//! Replays one column (R11, INV-13) from entries that arrive in key order instead of commit order.
//!
//! Whether a cell is evicted depends only on greater timestamps, which arrive before it. Each of their entries occupies
//! a slot of the limit for an interval of the commit order: from its commit until it is deleted or overwritten. If all
//! slots are occupied at some point, every smaller timestamp that was committed before that point is gone.
//!
//! ```text
//! limit 1       commit order ->    1     2     3     4
//! timestamp 10                     put---------delete          occupies the slot until 3
//! timestamp 7                            put                   committed before 3: evicted
//! timestamp 5                                        put-----  visible
//! ```
//! A column costs O(log) per entry, however many tombstones apply to it.

use super::occupancy::{Occupancy, Point};
use tidemark_base::CommitTs;

/// One limit entry of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    pub(crate) commit_ts: CommitTs,
    pub(crate) max_versions: Option<u32>,
}

/// The number of slots without a limit. No column has that many versions.
const UNLIMITED: i64 = 1 << 48;

impl Limit {
    pub(crate) fn slots(self) -> i64 {
        self.max_versions.map_or(UNLIMITED, i64::from)
    }
}

/// The outcome of the replay for one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The entry remains.
    Visible,
    /// The entry is gone, and the outcome of no other entry depends on it.
    Obsolete,
    /// The entry was deleted or overwritten, but may have evicted smaller timestamps before that.
    Evicting,
}

/// The replay of one column.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    /// Slots that are still free at the end of the commit order.
    free: i64,
    /// The timestamp and commit timestamp of the previous entry.
    previous: Option<(i64, CommitTs)>,
    /// A slot can become free again, so `free` alone does not decide.
    tracks_occupancy: bool,
    /// Occupied slots minus the limit, at each point.
    occupancy: Occupancy,
    /// The last point at which greater timestamps occupy all slots.
    full_at: Option<Point>,
}

impl Replay {
    /// Starts a column. `limits` are in commit order.
    pub(crate) fn start(&mut self, limits: &[Limit], has_tombstones: bool) {
        self.free = limits.last().map_or(UNLIMITED, |limit| limit.slots());
        self.previous = None;
        let is_limited = limits.iter().any(|limit| limit.max_versions.is_some());
        let was_raised = !limits.is_sorted_by(|earlier, later| earlier.slots() >= later.slots());
        self.tracks_occupancy = is_limited && (has_tombstones || was_raised);
        if !self.tracks_occupancy {
            return;
        }
        self.occupancy.clear();
        self.occupancy.add_through(Point::MAX, -self.free);
        let mut before = UNLIMITED;
        for (index, limit) in limits.iter().enumerate() {
            let step = u16::try_from(index).unwrap_or(u16::MAX);
            self.occupancy
                .add_through(point(limit.commit_ts, step), limit.slots() - before);
            before = limit.slots();
        }
    }

    /// Decides the next entry in key order. `deleted_at` is the first later tombstone that covers it.
    pub(crate) fn next(&mut self, timestamp: i64, commit_ts: CommitTs, deleted_at: Option<CommitTs>) -> Outcome {
        let previous = self.previous.replace((timestamp, commit_ts));
        let overwritten_at = previous
            .filter(|previous| previous.0 == timestamp)
            .map(|previous| previous.1);
        let end = deleted_at.into_iter().chain(overwritten_at).min();
        if self.tracks_occupancy {
            // Entries of one coordinate do not evict each other.
            if overwritten_at.is_none() {
                self.full_at = self.occupancy.last_non_negative();
            }
            let start = before_mutations(commit_ts);
            if self.full_at.is_some_and(|full_at| start < full_at) {
                return Outcome::Obsolete;
            }
            self.occupancy.add_through(end.map_or(Point::MAX, before_mutations), 1);
            self.occupancy.add_through(start, -1);
            if end.is_some() {
                return Outcome::Evicting;
            }
        } else if end.is_some() || self.is_full() {
            return Outcome::Obsolete;
        }
        self.free -= 1;
        Outcome::Visible
    }

    /// True if no further entry of the column can be visible.
    pub(crate) fn is_full(&self) -> bool {
        self.free <= 0
    }
}

/// The point just before one of the steps that share a commit timestamp.
fn point(commit_ts: CommitTs, step: u16) -> Point {
    Point::from(commit_ts.epoch) << 96
        | Point::from(commit_ts.hlc.0) << 32
        | Point::from(commit_ts.region.0) << 16
        | Point::from(step)
}

/// The point after the limit entries of a commit timestamp, and before its deletes and puts.
fn before_mutations(commit_ts: CommitTs) -> Point {
    point(commit_ts, u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::tombstone_set::TombstoneSet;
    use std::collections::{BTreeMap, BTreeSet};
    use tidemark_base::{Hlc, TimestampRange};

    /// One step of a replay. The variants are in the order of the steps at one commit timestamp.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    enum Step {
        Limit(u32),
        Delete(i64, i64),
        Put(i64),
    }

    const NONE: u32 = 1_000;
    type History = BTreeSet<(u64, Step)>;

    fn at(hlc: u64) -> CommitTs {
        CommitTs {
            hlc: Hlc(hlc),
            ..CommitTs::MIN
        }
    }

    /// R11 as it is written. Returns the commit of each remaining timestamp.
    fn naive(history: &History) -> BTreeMap<i64, u64> {
        let (mut column, mut limit) = (BTreeMap::new(), NONE);
        for (hlc, step) in history {
            match *step {
                Step::Limit(new) => limit = new,
                Step::Delete(from, to) => column.retain(|timestamp, _| !(from..=to).contains(timestamp)),
                Step::Put(timestamp) => _ = column.insert(timestamp, *hlc),
            }
            while column.len() > limit as usize {
                column.pop_first();
            }
        }
        column
    }

    /// The timestamp, commit and outcome of each put, in key order.
    fn streamed(history: &History, replay: &mut Replay) -> Vec<(i64, u64, Outcome)> {
        let (mut limits, mut tombstones, mut puts) = (Vec::new(), TombstoneSet::default(), BTreeSet::new());
        for (hlc, step) in history {
            match *step {
                Step::Limit(max) => limits.push(Limit {
                    commit_ts: at(*hlc),
                    max_versions: (max != NONE).then_some(max),
                }),
                Step::Delete(from, to) => tombstones.add(TimestampRange { from, to }, at(*hlc)),
                Step::Put(timestamp) => _ = puts.insert((timestamp, *hlc)),
            }
        }
        replay.start(&limits, !tombstones.is_empty());
        let decide = |(timestamp, hlc)| {
            let was_full = replay.is_full();
            let outcome = replay.next(timestamp, at(hlc), tombstones.first_after(timestamp, at(hlc)));
            assert!(!was_full || outcome != Outcome::Visible);
            (timestamp, hlc, outcome)
        };
        puts.into_iter().rev().map(decide).collect()
    }

    fn history(seed: u64) -> History {
        let mut state = seed;
        let mut below = |bound: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % bound
        };
        let (length, timestamps, kinds) = (1 + below(40), 2 + below(12), 3 + below(8));
        let step = |_| {
            let (a, b) = (below(timestamps) as i64, below(timestamps) as i64);
            let step = match below(kinds) {
                0 => Step::Limit([0, 1, 1, 2, 2, 3, 5, NONE][below(8) as usize]),
                1 => Step::Delete(a.min(b), a.max(b)),
                _ => Step::Put(a),
            };
            (1 + below(length), step)
        };
        (0..length).map(step).collect()
    }

    /// INV-13.
    #[test]
    fn streaming_in_key_order_equals_replay_in_commit_order() {
        let mut replay = Replay::default();
        for seed in 0..20_000 {
            let history = history(seed);
            let puts = streamed(&history, &mut replay);
            let visible = puts.iter().filter(|put| put.2 == Outcome::Visible);
            let visible: BTreeMap<i64, u64> = visible.map(|put| (put.0, put.1)).collect();
            assert_eq!(visible, naive(&history), "{history:?}");
        }
    }

    /// The order of a sweep: obsolete entries in key order, then evicting entries in reverse.
    #[test]
    fn entries_can_be_removed_one_by_one() {
        let mut replay = Replay::default();
        for seed in 0..5_000 {
            let mut history = history(seed);
            let (puts, expected) = (streamed(&history, &mut replay), naive(&history));
            let obsolete = puts.iter().filter(|put| put.2 == Outcome::Obsolete);
            for put in obsolete.chain(puts.iter().rev().filter(|put| put.2 == Outcome::Evicting)) {
                history.remove(&(put.1, Step::Put(put.0)));
                assert_eq!(naive(&history), expected, "seed {seed}, without {put:?}");
            }
        }
    }
}
