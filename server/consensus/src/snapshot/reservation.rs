//! Whose snapshot a node takes in next.
//!
//! A node that was away for a few minutes lacks what the leaders have purged meanwhile, and all of them send at once. Taken in
//! together, each snapshot would take as long as all the data; by then most leaders keep the log behind theirs no longer (see
//! `hold`), and the copy is of no use. So a few are taken in at a time. The others are rejected, and their senders ask again
//! about once a second.
//!
//! There is no queue: a free place would stand empty until the first in line asks, with hundreds of small groups for most of the
//! time. Whoever asks first has it. But whoever has had a turn is rejected while somebody waits who has not, so that one group that
//! falls behind again and again holds nobody up.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::GroupId;

/// Snapshots that are taken in at the same time. Two, so that one is received while the other is installed.
const AT_ONCE: usize = 2;
/// Rounds of housekeeping, some five seconds: who has not asked again by then waits no more.
const PATIENCE_ROUNDS: u32 = 10;

/// Of all groups of a node.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    taken: usize,
    /// Who was rejected, and the rounds since then.
    waiting: BTreeMap<GroupId, u32>,
    /// Who had a turn while others waited.
    served: BTreeSet<GroupId>,
}

/// Ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Turn(Arc<Turns>);

impl Turns {
    /// None if the group has to ask again later.
    pub(crate) fn take(self: &Arc<Self>, group: GroupId) -> Option<Turn> {
        let mut state = self.state.lock();
        let all_served = state.waiting.keys().all(|waiting| state.served.contains(waiting));
        if all_served {
            state.served.clear();
        }
        if state.taken >= AT_ONCE || state.served.contains(&group) {
            state.waiting.insert(group, 0);
            return None;
        }
        state.waiting.remove(&group);
        state.served.insert(group);
        state.taken += 1;
        Some(Turn(self.clone()))
    }

    /// A round of housekeeping has passed.
    pub(crate) fn pass_round(&self) {
        self.state.lock().waiting.retain(|_, rounds| {
            *rounds += 1;
            *rounds <= PATIENCE_ROUNDS
        });
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.state.lock().taken -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: GroupId = GroupId(1);
    const B: GroupId = GroupId(2);
    const C: GroupId = GroupId(3);

    #[test]
    fn two_at_a_time_and_the_next_at_once() {
        let turns = Arc::new(Turns::default());
        let (a, b) = (turns.take(A).unwrap(), turns.take(B).unwrap());
        assert!(turns.take(C).is_none());
        drop(a);
        let c = turns.take(C).unwrap();
        assert!(turns.take(A).is_none());
        drop((b, c));
        assert!(turns.take(A).is_some());
    }

    #[test]
    fn nobody_has_one_turn_after_the_other_while_another_waits() {
        let turns = Arc::new(Turns::default());
        let _b = turns.take(B).unwrap();
        let mut a = turns.take(A);
        assert!(turns.take(C).is_none());
        // Its copy was of no use, and it is always the first to ask.
        for _ in 0..2 {
            drop(a);
            a = turns.take(A);
        }
        assert!(a.is_none(), "C waits");
        let c = turns.take(C);
        assert!(c.is_some() && turns.take(A).is_none());
        drop(c);
        assert!(turns.take(A).is_some());
    }

    #[test]
    fn who_does_not_ask_again_holds_nobody_up() {
        let turns = Arc::new(Turns::default());
        let _b = turns.take(B).unwrap();
        let a = turns.take(A).unwrap();
        assert!(turns.take(C).is_none());
        drop(a);
        drop(turns.take(A).unwrap());
        assert!(turns.take(A).is_none());
        (0..PATIENCE_ROUNDS).for_each(|_| turns.pass_round());
        assert!(turns.take(A).is_none(), "C may ask in time");
        turns.pass_round();
        assert!(turns.take(A).is_some());
    }
}
