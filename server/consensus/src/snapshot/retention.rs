//! For whom a leader keeps more of its log than the settings say.
//!
//! A follower that lacks too much gets a checkpoint, and from the log what came after it. openraft counts no entry as used while a
//! checkpoint is on its way. So under load the log was purged past it meanwhile, and the follower, once it had arrived, needed
//! another one, again and again. Hence:
//!
//! ```text
//! a follower takes the checkpoint in     the log is kept from there on
//! it has it                              for a minute longer
//! it catches up                          for a minute after each step that it makes
//! the transfer fails                     not any more: the next one may begin with a newer checkpoint
//! ```
//! Not from the moment when a checkpoint is made: openraft has one made for a node that is down, too, and asks for it several
//! times a second until the node is back. How much log a follower may cost is bounded where it is purged.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Rounds of housekeeping, about a minute.
const ROUNDS: u32 = 120;

/// Of one checkpoint. The log is kept while it [holds](Hold::holds).
#[derive(Debug, Default)]
pub(crate) struct Hold {
    /// Followers that take the checkpoint in.
    takers: AtomicU32,
    /// For those that have it.
    rounds_left: AtomicU32,
    /// The sum of where those stood that catch up.
    reached: AtomicU64,
}

/// A follower takes the checkpoint in, until this is dropped.
pub(crate) struct Taking<'a>(&'a Hold);

impl Hold {
    /// Begins when a follower has answered.
    pub(crate) fn take(&self) -> Taking<'_> {
        self.takers.fetch_add(1, Ordering::SeqCst);
        Taking(self)
    }

    pub(crate) fn holds(&self) -> bool {
        // In this order: whoever has it gets his rounds before he stops being one who takes it in.
        self.takers.load(Ordering::SeqCst) > 0 || self.rounds_left.load(Ordering::SeqCst) > 0
    }

    /// A round of housekeeping has passed.
    pub(crate) fn pass_round(&self) {
        let next = |left: u32| left.checked_sub(1);
        // An error says that there was none left.
        let _ = self.rounds_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, next);
    }

    /// Where those stand now that catch up, added up: who moves has his time anew.
    pub(crate) fn follow(&self, reached: u64) {
        let moved = self.reached.swap(reached, Ordering::SeqCst) != reached;
        if moved && self.rounds_left.load(Ordering::SeqCst) > 0 {
            self.rounds_left.store(ROUNDS, Ordering::SeqCst);
        }
    }
}

impl Taking<'_> {
    /// The follower has it.
    pub(crate) fn arrived(self) {
        self.0.rounds_left.store(ROUNDS, Ordering::SeqCst);
    }
}

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        self.0.takers.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(hold: &Hold, rounds: u32) {
        (0..rounds).for_each(|_| hold.pass_round());
    }

    #[test]
    fn a_transfer_that_failed_holds_nothing() {
        let hold = Hold::default();
        assert!(!hold.holds(), "nobody has answered yet");
        let (one, other) = (hold.take(), hold.take());
        pass(&hold, 10 * ROUNDS);
        assert!(hold.holds(), "however long it takes");
        drop(one);
        assert!(hold.holds());
        drop(other);
        assert!(!hold.holds());
    }

    #[test]
    fn who_has_it_is_waited_for_while_he_catches_up() {
        let hold = Hold::default();
        hold.take().arrived();
        for reached in 1..5 {
            pass(&hold, ROUNDS - 1);
            assert!(hold.holds());
            hold.follow(reached);
        }
        pass(&hold, ROUNDS - 1);
        hold.follow(4);
        assert!(hold.holds());
        hold.pass_round();
        assert!(!hold.holds(), "he stands still");
        hold.follow(5);
        assert!(!hold.holds(), "too late");
    }
}
