//! Limits concurrent incoming snapshots per node.
//!
//! A new node, or one that was down for long, needs a snapshot from every leader at the same time. Received
//! concurrently, each would take as long as all of them together, and every leader would have to retain its log for
//! that long. So a node receives a few at a time and rejects the other offers, which are repeated twice a second.
//!
//! There is no queue: with hundreds of small groups, a free slot would mostly sit idle until the head of the queue
//! retried. The first request gets the slot. But a group that has already had one is rejected while another is still
//! waiting for its first, so that a group that keeps falling behind cannot starve the others.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::GroupId;

/// Maximum concurrent incoming snapshots. Two, so that one is received while the other is installed.
const CONCURRENT_MAX: usize = 2;
/// A rejected group stops counting as waiting if it does not retry within this many housekeeping rounds (about 5 s).
const WAITING_ROUNDS_MAX: u32 = 10;

/// The snapshot reservations of one node.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    reserved: usize,
    /// Rejected groups, with the rounds since their last request.
    waiting: BTreeMap<GroupId, u32>,
    /// Groups that had a reservation while others were waiting.
    served: BTreeSet<GroupId>,
}

/// Permission to receive one snapshot, released on drop.
#[derive(Debug)]
pub(crate) struct Reservation(Arc<Reservations>);

impl Reservations {
    /// Reserves a slot, or returns `None` if the sender must retry later.
    pub(crate) fn reserve(self: &Arc<Self>, group: GroupId) -> Option<Reservation> {
        let mut state = self.state.lock();
        let all_served = state.waiting.keys().all(|waiting| state.served.contains(waiting));
        if all_served {
            state.served.clear();
        }
        if state.reserved >= CONCURRENT_MAX || state.served.contains(&group) {
            state.waiting.insert(group, 0);
            return None;
        }
        state.waiting.remove(&group);
        state.served.insert(group);
        state.reserved += 1;
        Some(Reservation(self.clone()))
    }

    /// Counts one housekeeping round and expires waiting groups.
    pub(crate) fn count_round(&self) {
        self.state.lock().waiting.retain(|_, rounds| {
            *rounds += 1;
            *rounds <= WAITING_ROUNDS_MAX
        });
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.state.lock().reserved -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: GroupId = GroupId(1);
    const B: GroupId = GroupId(2);
    const C: GroupId = GroupId(3);

    #[test]
    fn two_run_concurrently_and_a_freed_slot_is_reused() {
        let reservations = Arc::new(Reservations::default());
        let (a, b) = (reservations.reserve(A).unwrap(), reservations.reserve(B).unwrap());
        assert!(reservations.reserve(C).is_none());
        drop(a);
        let c = reservations.reserve(C).unwrap();
        assert!(reservations.reserve(A).is_none());
        drop((b, c));
        assert!(reservations.reserve(A).is_some());
    }

    #[test]
    fn no_group_gets_a_second_reservation_while_another_waits() {
        let reservations = Arc::new(Reservations::default());
        let _b = reservations.reserve(B).unwrap();
        let mut a = reservations.reserve(A);
        assert!(reservations.reserve(C).is_none());
        // A's snapshot was useless, and A is always the first to retry.
        for _ in 0..2 {
            drop(a);
            a = reservations.reserve(A);
        }
        assert!(a.is_none(), "C is waiting");
        let c = reservations.reserve(C);
        assert!(c.is_some() && reservations.reserve(A).is_none());
        drop(c);
        assert!(reservations.reserve(A).is_some());
    }

    #[test]
    fn a_group_that_stops_retrying_blocks_no_other() {
        let reservations = Arc::new(Reservations::default());
        let _b = reservations.reserve(B).unwrap();
        let a = reservations.reserve(A).unwrap();
        assert!(reservations.reserve(C).is_none());
        drop(a);
        drop(reservations.reserve(A).unwrap());
        assert!(reservations.reserve(A).is_none());
        (0..WAITING_ROUNDS_MAX).for_each(|_| reservations.count_round());
        assert!(reservations.reserve(A).is_none(), "C may still retry");
        reservations.count_round();
        assert!(reservations.reserve(A).is_some());
    }
}
