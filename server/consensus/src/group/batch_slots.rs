//! Limits the small entries that all groups of a node have in flight, so that batches grow with the load.
//!
//! An entry costs about as much as a few hundred samples, whatever its size. When requests are spread over many groups,
//! each group alone sees too few to merge them. Slots are granted in order of arrival: on a busy node the groups take
//! turns, and each entry holds all that arrived since its group's last turn. On a quiet node nothing waits.
//!
//! A slot expires after a heartbeat interval, so that groups which cannot commit do not block the others.

use crate::group::Group;
use crate::group::liveness::TICKS_PER_HEARTBEAT;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Slots per node: enough for the entries to share syncs and packets, and to keep several cores busy.
const SLOTS: usize = 32;

/// The slots of one node.
#[derive(Default)]
pub(crate) struct BatchSlots(Mutex<State>);

#[derive(Default)]
struct State {
    ticks: u64,
    last_id: u64,
    /// The tick at which each slot in use was granted, by ID.
    held: BTreeMap<u64, u64>,
    /// The requests that wait for a slot. Each group has at most one.
    waiting: VecDeque<oneshot::Sender<BatchSlot>>,
}

/// A turn to propose a small entry. Drop it when the entry has completed.
pub struct BatchSlot {
    id: u64,
    slots: Option<Arc<BatchSlots>>,
}

impl Drop for BatchSlot {
    fn drop(&mut self) {
        if let Some(slots) = self.slots.take() {
            slots.change(|state| _ = state.held.remove(&self.id));
        }
    }
}

impl BatchSlots {
    fn request(self: &Arc<Self>) -> oneshot::Receiver<BatchSlot> {
        let (sender, receiver) = oneshot::channel();
        self.change(|state| state.waiting.push_back(sender));
        receiver
    }

    /// Counts a tick of the host, and expires slots.
    pub(crate) fn tick(self: &Arc<Self>) {
        self.change(|state| {
            state.ticks += 1;
            let now = state.ticks;
            state.held.retain(|_, since| now - *since <= TICKS_PER_HEARTBEAT);
        });
    }

    /// Changes the state and grants the free slots.
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        change(&mut state);
        while state.held.len() < SLOTS
            && let Some(waiter) = state.waiting.pop_front()
        {
            state.last_id += 1;
            let (id, now) = (state.last_id, state.ticks);
            state.held.insert(id, now);
            // Sending drops the slot if its receiver is dropped at that moment, and the drop takes the lock.
            drop(state);
            let slots = Some(self.clone());
            let refused = waiter.send(BatchSlot { id, slots }).err();
            state = self.0.lock();
            if let Some(mut slot) = refused {
                slot.slots = None;
                state.held.remove(&id);
            }
        }
    }
}

impl Group {
    /// Queues for one of the node's slots for small entries. The caller collects requests meanwhile, and proposes them
    /// as one command. The slot is there at once unless the node is busy.
    pub fn request_batch_slot(&self) -> oneshot::Receiver<BatchSlot> {
        self.inner.batch_slots.request()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(slots: &Arc<BatchSlots>) -> Vec<BatchSlot> {
        (0..SLOTS).map(|_| slots.request().try_recv().unwrap()).collect()
    }

    #[test]
    fn slots_are_granted_in_order_and_abandoned_requests_are_skipped() {
        let slots = Arc::<BatchSlots>::default();
        let mut held = take_all(&slots);
        let [abandoned, mut first, mut second] = [(); 3].map(|()| slots.request());
        drop(abandoned);
        assert!(first.try_recv().is_err());
        held.pop();
        let granted = first.try_recv().unwrap();
        assert!(second.try_recv().is_err());
        drop(granted);
        assert!(second.try_recv().is_ok());
    }

    #[test]
    fn a_slot_expires_and_is_freed_only_once() {
        let slots = Arc::<BatchSlots>::default();
        let stuck = take_all(&slots);
        let mut waiting = slots.request();
        (0..TICKS_PER_HEARTBEAT).for_each(|_| slots.tick());
        assert!(waiting.try_recv().is_err());
        slots.tick();
        drop(waiting.try_recv().unwrap());
        let _held = take_all(&slots);
        drop(stuck);
        assert!(slots.request().try_recv().is_err());
    }
}
