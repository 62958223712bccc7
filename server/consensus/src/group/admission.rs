//! What may be in flight: so many proposals of a group, and so many bytes of all groups of the node.
//!
//! A proposal keeps its place until its fate is known, and in a group that cannot commit that may be never. So no group takes more
//! bytes than it leaves free to the others: one that is stuck ends with half of them, the next one with a quarter. A switch with many queues in one memory keeps them apart like this (Choudhury and Hahne, "Dynamic queue length
//! thresholds for shared-memory packet switches", 1998, there with a factor; it is one here). A fixed share for each group would have to
//! know how many there are, and would hold back the one that is busy on a node that is not.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bounds of one group.
pub(crate) struct Admission {
    places: Arc<Semaphore>,
    places_max: usize,
    /// Of the node: one permit for each KiB.
    node_kib: Arc<Semaphore>,
    /// What this group has of them.
    held_kib: Arc<AtomicUsize>,
}

/// A proposal's place and bytes. They are free again when it is dropped.
pub(crate) struct Admitted {
    _place: OwnedSemaphorePermit,
    kib: OwnedSemaphorePermit,
    held_kib: Arc<AtomicUsize>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.held_kib.fetch_sub(self.kib.num_permits(), Ordering::Relaxed);
    }
}

impl Admission {
    /// `node_kib` is shared with the node's other groups.
    pub(crate) fn new(places_max: usize, node_kib: Arc<Semaphore>) -> Admission {
        Admission {
            places: Arc::new(Semaphore::new(places_max)),
            places_max,
            node_kib,
            held_kib: Arc::default(),
        }
    }

    /// A place for a proposal of that many bytes, or None if it would be one too many.
    pub(crate) fn admit(&self, bytes: usize) -> Option<Admitted> {
        let kib = bytes / 1024 + 1;
        let held = self.held_kib.load(Ordering::Relaxed);
        // Several at a time may each see the room that only one of them finds: then there is a little less for the others.
        if held > 0 && held + kib > self.node_kib.available_permits() {
            return None;
        }
        let place = self.places.clone().try_acquire_owned().ok()?;
        let kib = self
            .node_kib
            .clone()
            .try_acquire_many_owned(u32::try_from(kib).ok()?)
            .ok()?;
        self.held_kib.fetch_add(kib.num_permits(), Ordering::Relaxed);
        Some(Admitted {
            _place: place,
            kib,
            held_kib: self.held_kib.clone(),
        })
    }

    /// True if nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.places.available_permits() == self.places_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As much as a group gets of what is free, in proposals of 1 KiB.
    fn fill(group: &Admission) -> Vec<Admitted> {
        std::iter::from_fn(|| group.admit(1)).collect()
    }

    #[test]
    fn groups_that_are_stuck_leave_room_for_others() {
        let node_kib = Arc::new(Semaphore::new(1_000));
        let groups: Vec<Admission> = (0..3).map(|_| Admission::new(10_000, node_kib.clone())).collect();
        let stuck: Vec<Vec<Admitted>> = groups.iter().map(fill).collect();
        assert_eq!(stuck.iter().map(Vec::len).collect::<Vec<_>>(), [500, 250, 125]);
        drop(stuck);
        assert_eq!(node_kib.available_permits(), 1_000);
        assert!(groups.iter().all(Admission::is_idle));
        assert_eq!(fill(&groups[2]).len(), 500);
    }

    #[test]
    fn each_bound_is_kept_and_a_large_proposal_passes_alone() {
        let node_kib = Arc::new(Semaphore::new(100));
        let group = Admission::new(2, node_kib.clone());
        let large = group.admit(90 << 10);
        assert!(large.is_some() && group.admit(1).is_none(), "it left nothing free");
        drop(large);
        assert!(group.admit(100 << 10).is_none(), "more than there is");
        let both = [group.admit(1), group.admit(1)];
        assert!(both.iter().all(Option::is_some) && group.admit(1).is_none() && !group.is_idle());
        drop(both);
        assert!(group.is_idle() && node_kib.available_permits() == 100);
    }
}
