//! Log retention: a leader keeps the log after a checkpoint until the follower that receives it has caught up.
//!
//! A follower that lags too far receives a checkpoint and then the log after it. openraft protects no entries during
//! the transfer. Under load the log would be purged past the checkpoint, and the follower would need one checkpoint
//! after another. So:
//!
//! ```text
//! a follower is receiving the checkpoint   the log is retained from the checkpoint on
//! it has installed the checkpoint          for one more minute
//! it is catching up                        for one minute after each advance
//! the transfer fails                       no longer: the next one may use a newer checkpoint
//! ```
//!
//! Retention does not start when the checkpoint is created, because openraft also requests one for a node that is down,
//! several times a second until it returns. `group::housekeeping` limits how much log is retained.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The grace period in housekeeping rounds, about a minute.
const GRACE_ROUNDS: u32 = 120;

/// The retention state of one checkpoint. The log is kept while it [is active](Retention::is_active).
#[derive(Debug, Default)]
pub(crate) struct Retention {
    /// Number of followers that are receiving the checkpoint.
    transfers: AtomicU32,
    /// The remaining grace period of the followers that have installed it.
    rounds_left: AtomicU32,
    /// The last observed sum of the match indexes of followers that are catching up.
    matched_sum: AtomicU64,
}

/// Marks a transfer as in progress until it is dropped.
pub(crate) struct Transfer<'a>(&'a Retention);

impl Retention {
    /// Call it once a follower has accepted the transfer.
    pub(crate) fn start_transfer(&self) -> Transfer<'_> {
        self.transfers.fetch_add(1, Ordering::SeqCst);
        Transfer(self)
    }

    pub(crate) fn is_active(&self) -> bool {
        // Order matters: a finished transfer sets the grace period before it decrements the count.
        self.transfers.load(Ordering::SeqCst) > 0 || self.rounds_left.load(Ordering::SeqCst) > 0
    }

    /// Counts one housekeeping round.
    pub(crate) fn count_round(&self) {
        let next = |left: u32| left.checked_sub(1);
        // An error means that the count was already zero.
        let _ = self.rounds_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, next);
    }

    /// Takes the sum of the match indexes of followers that are catching up. A change restarts the grace period.
    pub(crate) fn observe_progress(&self, matched_sum: u64) {
        let moved = self.matched_sum.swap(matched_sum, Ordering::SeqCst) != matched_sum;
        if moved && self.rounds_left.load(Ordering::SeqCst) > 0 {
            self.rounds_left.store(GRACE_ROUNDS, Ordering::SeqCst);
        }
    }
}

impl Transfer<'_> {
    /// Starts the grace period, because the follower has installed the checkpoint.
    pub(crate) fn complete(self) {
        self.0.rounds_left.store(GRACE_ROUNDS, Ordering::SeqCst);
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.transfers.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(retention: &Retention, rounds: u32) {
        (0..rounds).for_each(|_| retention.count_round());
    }

    #[test]
    fn a_failed_transfer_retains_nothing() {
        let retention = Retention::default();
        assert!(!retention.is_active(), "no transfer has started");
        let (one, other) = (retention.start_transfer(), retention.start_transfer());
        pass(&retention, 10 * GRACE_ROUNDS);
        assert!(retention.is_active(), "a running transfer never expires");
        drop(one);
        assert!(retention.is_active());
        drop(other);
        assert!(!retention.is_active());
    }

    #[test]
    fn the_log_is_retained_while_the_follower_makes_progress() {
        let retention = Retention::default();
        retention.start_transfer().complete();
        for matched_sum in 1..5 {
            pass(&retention, GRACE_ROUNDS - 1);
            assert!(retention.is_active());
            retention.observe_progress(matched_sum);
        }
        pass(&retention, GRACE_ROUNDS - 1);
        retention.observe_progress(4);
        assert!(retention.is_active());
        retention.count_round();
        assert!(!retention.is_active(), "the follower made no progress");
        retention.observe_progress(5);
        assert!(!retention.is_active(), "progress after expiry does not count");
    }
}
