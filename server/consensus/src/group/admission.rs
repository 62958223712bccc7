//! Admission control for proposals: limits their number per group and their bytes per node.
//!
//! A proposal holds its permit until its outcome is known, which may be never in a group that cannot commit. So no
//! group may hold more bytes than it leaves free: one stuck group ends up with half of the budget, the next with a
//! quarter. Shared-memory switches isolate their queues the same way (Choudhury and Hahne, "Dynamic queue length
//! thresholds for shared-memory packet switches", 1998; their factor is 1 here). A fixed share per group would depend
//! on the number of groups, and would throttle a busy group on an otherwise idle node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The admission state of one group.
pub(crate) struct Admission {
    slots: Arc<Semaphore>,
    slots_max: usize,
    /// The node's budget: one permit per KiB.
    node_kib: Arc<Semaphore>,
    /// The part of that budget that this group holds.
    held_kib: Arc<AtomicUsize>,
}

/// A proposal's slot and bytes, released on drop.
pub(crate) struct Admitted {
    _slot: OwnedSemaphorePermit,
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
    pub(crate) fn new(slots_max: usize, node_kib: Arc<Semaphore>) -> Admission {
        Admission {
            slots: Arc::new(Semaphore::new(slots_max)),
            slots_max,
            node_kib,
            held_kib: Arc::default(),
        }
    }

    /// Admits a proposal of `bytes` bytes, or returns `None` if it would exceed a limit.
    pub(crate) fn admit(&self, bytes: usize) -> Option<Admitted> {
        let kib = bytes / 1024 + 1;
        let held = self.held_kib.load(Ordering::Relaxed);
        // Concurrent callers may all pass this check, which leaves slightly less for other groups.
        if held > 0 && held + kib > self.node_kib.available_permits() {
            return None;
        }
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let kib = self
            .node_kib
            .clone()
            .try_acquire_many_owned(u32::try_from(kib).ok()?)
            .ok()?;
        self.held_kib.fetch_add(kib.num_permits(), Ordering::Relaxed);
        Some(Admitted {
            _slot: slot,
            kib,
            held_kib: self.held_kib.clone(),
        })
    }

    /// True if no proposal is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.slots.available_permits() == self.slots_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Admits 1 KiB proposals until the group is rejected.
    fn fill(group: &Admission) -> Vec<Admitted> {
        std::iter::from_fn(|| group.admit(1)).collect()
    }

    #[test]
    fn stuck_groups_leave_budget_for_others() {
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
    fn each_limit_holds_and_a_large_proposal_is_admitted_alone() {
        let node_kib = Arc::new(Semaphore::new(100));
        let group = Admission::new(2, node_kib.clone());
        let large = group.admit(90 << 10);
        assert!(
            large.is_some() && group.admit(1).is_none(),
            "the group holds more than it left free"
        );
        drop(large);
        assert!(group.admit(100 << 10).is_none(), "exceeds the node's budget");
        let both = [group.admit(1), group.admit(1)];
        assert!(both.iter().all(Option::is_some) && group.admit(1).is_none() && !group.is_idle());
        drop(both);
        assert!(group.is_idle() && node_kib.available_permits() == 100);
    }
}
