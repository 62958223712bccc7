//! [`Slots`]: a number of concurrent reads or scans that principals share fairly.
//!
//! A scan cannot be preempted, so slots must be left free for those who come later. A principal gets another one only
//! while it holds fewer than [`FREE_FACTOR`] times the free ones. Of 64 slots, the first principal can take 48 and the
//! second 12. As their scans end, each free slot goes to the waiter that holds the fewest, and both settle at 28. The
//! Raft groups of a node share their memory by the same rule.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

const FREE_FACTOR: usize = 3;

/// Clones share the slots.
#[derive(Clone, Debug)]
pub(crate) struct Slots(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    /// The principals that hold or wait for a slot.
    shares: BTreeMap<Bytes, Share>,
}

#[derive(Debug, Default)]
struct Share {
    held: usize,
    waiters: VecDeque<oneshot::Sender<Permit>>,
}

/// A slot to read or scan in, released on drop.
#[derive(Debug)]
#[must_use = "dropping the permit releases it"]
pub struct Permit {
    slots: Slots,
    principal: Bytes,
}

impl Slots {
    pub(crate) fn new(count: usize) -> Slots {
        Slots(Arc::new(Mutex::new(State {
            free: count,
            shares: BTreeMap::new(),
        })))
    }

    /// Takes a slot. Waits for up to `timeout`, unless `is_patient` is false and the principal has one already. Fails
    /// with the number that it holds.
    pub(crate) async fn take(&self, principal: &Bytes, timeout: Duration, is_patient: bool) -> Result<Permit, usize> {
        let (granted, held) = {
            let State { free, shares } = &mut *self.0.lock();
            let share = shares.entry(principal.clone()).or_default();
            share.forget_departed();
            if share.waiters.is_empty() && share.held < FREE_FACTOR * *free {
                (share.held, *free) = (share.held + 1, *free - 1);
                return Ok(self.permit(principal));
            }
            if !is_patient && share.held > 0 {
                return Err(share.held);
            }
            let (waiter, granted) = oneshot::channel();
            share.waiters.push_back(waiter);
            (granted, share.held)
        };
        let granted = tokio::time::timeout(timeout, granted).await;
        granted.ok().and_then(Result::ok).ok_or(held)
    }

    /// True if a caller waits for a slot.
    pub(crate) fn has_waiters(&self) -> bool {
        let state = self.0.lock();
        let mut waiters = state.shares.values().flat_map(|share| &share.waiters);
        waiters.any(|waiter| !waiter.is_closed())
    }

    fn permit(&self, principal: &Bytes) -> Permit {
        Permit {
            slots: self.clone(),
            principal: principal.clone(),
        }
    }
}

impl Share {
    fn forget_departed(&mut self) {
        while self.waiters.front().is_some_and(oneshot::Sender::is_closed) {
            self.waiters.pop_front();
        }
    }
}

impl State {
    /// Assigns a slot to the waiter whose principal holds the fewest, if that may have another.
    fn next_waiter(&mut self) -> Option<(Bytes, oneshot::Sender<Permit>)> {
        self.shares.retain(|_, share| {
            share.forget_departed();
            share.held > 0 || !share.waiters.is_empty()
        });
        let waiting = self.shares.iter_mut().filter(|(_, share)| !share.waiters.is_empty());
        let least = waiting.min_by_key(|(_, share)| share.held);
        let (principal, share) = least.filter(|(_, share)| share.held < FREE_FACTOR * self.free)?;
        let waiter = share.waiters.pop_front()?;
        (share.held, self.free) = (share.held + 1, self.free - 1);
        Some((principal.clone(), waiter))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.slots.0.lock();
        state.free += 1;
        if let Some(share) = state.shares.get_mut(&self.principal) {
            share.held -= 1;
        }
        let granted: Vec<_> = std::iter::from_fn(|| state.next_waiter()).collect();
        // A waiter that has just left drops its permit here, which takes the lock again.
        drop(state);
        for (principal, waiter) in granted {
            drop(waiter.send(self.slots.permit(&principal)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const LONG: Duration = Duration::from_secs(60);

    fn take_all(slots: &Slots, name: &'static str) -> Vec<Permit> {
        std::iter::from_fn(|| slots.take(&name.into(), LONG, false).now_or_never()?.ok()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_principal_leaves_slots_and_then_shares_equally() {
        let slots = Slots::new(64);
        let (mut first, mut second) = (take_all(&slots, "a"), take_all(&slots, "b"));
        assert_eq!((first.len(), second.len()), (48, 12));
        assert!(!take_all(&slots, "c").is_empty());
        for _ in 0..48 {
            first.pop();
            first.extend(take_all(&slots, "a"));
            second.extend(take_all(&slots, "b"));
        }
        assert!(
            first.len().abs_diff(second.len()) <= 2,
            "{} and {}",
            first.len(),
            second.len()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_free_slot_goes_to_the_waiter_that_holds_the_fewest() {
        let (slots, a, b) = (Slots::new(2), Bytes::from("a"), Bytes::from("b"));
        let mut held = take_all(&slots, "a");
        let (mut more, mut first) = (
            Box::pin(slots.take(&a, LONG, true)),
            Box::pin(slots.take(&b, LONG, false)),
        );
        assert!((&mut more).now_or_never().is_none() && (&mut first).now_or_never().is_none());
        held.pop();
        let first = first.await.unwrap();
        assert_eq!(more.await.unwrap_err(), 2);
        drop((held, first));
        assert!(slots.0.lock().shares.is_empty());
    }
}
