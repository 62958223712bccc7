//! Remembers a few earlier messages of a partition, to find where a replica of it has diverged (INV-186). It has no
//! clock or I/O.
//!
//! ```text
//! ──●───────────────────────●──────────●────●──●─●┤     the marks thin out with their distance
//!                                     committed offset
//! ```

use crate::reader::TIMESTAMP_MS_MIN;
use serde::{Deserialize, Serialize};

/// Only the messages at multiples of this become marks, which keeps the cost for a message low.
pub(crate) const MARK_STRIDE: i64 = 64;
/// A mark takes up to 28 bytes, and Event Hubs allows 1,024 bytes of metadata.
const COMMITTED_MARKS_MAX: usize = 10;
/// More are kept in memory, because the commit is behind the newest ones.
const MARKS_MAX: usize = 64;
/// A timestamp that is further ahead is from a wrong clock.
const AHEAD_MS_MAX: i64 = 60_000;

/// The offset and the CRC-32C of a message.
pub(crate) type Mark = (i64, u32);

/// What is known about the messages that have been read. Older commits have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trail {
    /// Ascending by offset.
    marks: Vec<Mark>,
    /// The last plausible timestamp of a confirmed message.
    pub(crate) time_ms: Option<i64>,
}

impl Trail {
    /// The marks, newest first.
    pub(crate) fn marks(&self) -> impl Iterator<Item = Mark> {
        self.marks.iter().rev().copied()
    }

    /// Adds a message that has been read. One that is read after a reset is ignored: a commit from before the reset
    /// would present it as written.
    pub(crate) fn add(&mut self, mark: Mark) {
        if self.marks.last().is_none_or(|newest| newest.0 < mark.0) {
            self.marks.push(mark);
            self.thin(MARKS_MAX, mark.0 + 1);
        }
    }

    /// Records the timestamp of a confirmed message, unless its clock was wrong.
    pub(crate) fn record_time(&mut self, time_ms: i64, now_ms: i64) {
        if (TIMESTAMP_MS_MIN..now_ms + AHEAD_MS_MAX).contains(&time_ms) {
            self.time_ms = Some(time_ms);
        }
    }

    /// Forgets the marks from the offset `next` on.
    pub(crate) fn truncate(&mut self, next: i64) {
        self.marks.retain(|mark| mark.0 < next);
    }

    /// What to store with a commit of the offset `next`.
    pub(crate) fn before(&self, next: i64) -> Trail {
        let mut trail = self.clone();
        trail.truncate(next);
        trail.thin(COMMITTED_MARKS_MAX, next);
        trail
    }

    /// Removes the marks whose neighbors are closest together, relative to their distance from `next`. A replay is
    /// then a bounded multiple of what was lost.
    fn thin(&mut self, marks_max: usize, next: i64) {
        while self.marks.len() > marks_max {
            let mut least_useful = 1;
            let mut ratio_min = f64::INFINITY;
            for (at, three) in self.marks.windows(3).enumerate() {
                let ratio = (next - three[0].0) as f64 / (next - three[2].0 + MARK_STRIDE) as f64;
                if ratio < ratio_min {
                    ratio_min = ratio;
                    least_useful = at + 1;
                }
            }
            self.marks.remove(least_useful);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-186
    #[test]
    fn a_replay_is_a_small_multiple_of_the_loss() {
        let mut trail = Trail::default();
        let end = 20_000 * MARK_STRIDE;
        for offset in (0..end).step_by(MARK_STRIDE as usize) {
            trail.add((offset, 0));
        }
        let next = end - 1_000;
        let committed = trail.before(next);
        assert_eq!(committed.marks().count(), COMMITTED_MARKS_MAX);
        assert!(committed.marks().all(|mark| mark.0 < next));
        for lost in [100, 1_000, 10_000, 100_000] {
            let (surviving, _) = committed.marks().find(|mark| mark.0 < next - lost).unwrap();
            assert!(next - surviving <= 10 * lost, "{lost}: {committed:?}");
        }
    }

    #[test]
    fn a_reset_and_wrong_clocks_leave_no_trace() {
        let mut trail = Trail::default();
        for mark in [(64, 1), (128, 2), (64, 3), (128, 4)] {
            trail.add(mark);
        }
        assert_eq!(Vec::from_iter(trail.marks()), [(128, 2), (64, 1)]);
        let now_ms = 50 * TIMESTAMP_MS_MIN;
        for time_ms in [now_ms - 1, 0, now_ms + AHEAD_MS_MAX] {
            trail.record_time(time_ms, now_ms);
        }
        assert_eq!(trail.time_ms, Some(now_ms - 1));
    }
}
