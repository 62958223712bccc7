//! [`WriteShares`]: keeps one principal's flood of writes from delaying those of the others (INV-170).
//!
//! The queues on the way to the disk are first come, first served. So a principal that shares a node or a tablet with
//! another principal may have only a limited number of bytes in flight there. Its further writes wait here, in their
//! order, while the writes of the others pass. A principal that writes alone has no limit.

use crate::rpc::call::Call;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TabletId;
use tokio::sync::Notify;

/// A principal counts as a writer for this long after its last write. Devices often report once a minute.
const ACTIVE_FOR: Duration = Duration::from_secs(120);

/// What principals share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    Node,
    Tablet(TabletId),
}

/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteShares(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    released: Notify,
}

#[derive(Debug, Default)]
struct State {
    scopes: BTreeMap<Scope, BTreeMap<Bytes, Share>>,
    pruned_at: Duration,
}

#[derive(Debug, Default)]
struct Share {
    bytes: usize,
    wrote_at: Duration,
    /// The first waiting write holds this lock, and the later ones queue for it.
    queue: Arc<tokio::sync::Mutex<()>>,
}

/// The bytes of one write in flight, which are released on drop.
#[derive(Debug)]
pub(crate) struct Held {
    shares: WriteShares,
    scope: Scope,
    principal: Bytes,
    bytes: usize,
}

impl State {
    fn share(&mut self, scope: Scope, principal: &Bytes) -> &mut Share {
        self.scopes
            .entry(scope)
            .or_default()
            .entry(principal.clone())
            .or_default()
    }

    fn is_exhausted(&self, scope: Scope, call: &Call, bytes_max: usize) -> bool {
        let Some(shares) = self.scopes.get(&scope) else {
            return false;
        };
        let held = shares.get(&call.principal).map_or(0, |share| share.bytes);
        let now = call.now();
        let is_rival = |(name, share): (&Bytes, &Share)| *name != call.principal && now < share.wrote_at + ACTIVE_FOR;
        held > 0 && held >= bytes_max && shares.iter().any(is_rival)
    }

    fn prune(&mut self, now: Duration) {
        if now < self.pruned_at + ACTIVE_FOR {
            return;
        }
        self.pruned_at = now;
        self.scopes.retain(|_, shares| {
            shares.retain(|_, share| share.bytes > 0 || now < share.wrote_at + ACTIVE_FOR);
            !shares.is_empty()
        });
    }
}

impl WriteShares {
    /// True if a further write of the caller would have to wait.
    pub(crate) fn is_exhausted(&self, scope: Scope, call: &Call, bytes_max: usize) -> bool {
        self.0.state.lock().is_exhausted(scope, call, bytes_max)
    }

    /// Counts a write, unless its principal has a rival and already holds `bytes_max`.
    pub(crate) fn try_take(&self, scope: Scope, call: &Call, bytes: usize, bytes_max: usize) -> Option<Held> {
        let mut state = self.0.state.lock();
        let now = call.now();
        state.prune(now);
        let is_exhausted = state.is_exhausted(scope, call, bytes_max);
        let share = state.share(scope, &call.principal);
        share.wrote_at = now;
        if is_exhausted {
            return None;
        }
        share.bytes += bytes;
        Some(Held {
            shares: self.clone(),
            scope,
            principal: call.principal.clone(),
            bytes,
        })
    }

    /// Takes a share like [`WriteShares::try_take`], but waits behind the principal's earlier writes. The caller limits
    /// the wait.
    pub(crate) async fn take(&self, scope: Scope, call: &Call, bytes: usize, bytes_max: impl Fn() -> usize) -> Held {
        let queue = self.0.state.lock().share(scope, &call.principal).queue.clone();
        let _first = queue.lock().await;
        loop {
            let mut released = pin!(self.0.released.notified());
            released.as_mut().enable();
            if let Some(held) = self.try_take(scope, call, bytes, bytes_max()) {
                return held;
            }
            released.await;
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.shares.0.state.lock().share(self.scope, &self.principal).bytes -= self.bytes;
        self.shares.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tidemark_runtime::ManualClock;

    /// INV-170
    #[tokio::test]
    async fn a_principal_is_limited_only_while_another_writes() {
        let clock = ManualClock::new(0);
        let call = |name: &'static str| Call::of_principal(&clock.shared(), name.into(), ACTIVE_FOR);
        let shares = WriteShares::default();
        let take = |name| shares.try_take(Scope::Node, &call(name), 10, 15);
        let mut flood = Vec::from_iter((0..3).map(|_| take("flood").unwrap()));
        drop(take("calm").unwrap());
        assert!(take("flood").is_none() && take("calm").is_some());

        let flooder = call("flood");
        let mut first = Box::pin(shares.take(Scope::Node, &flooder, 10, || 15));
        let mut second = Box::pin(shares.take(Scope::Node, &flooder, 10, || 15));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        flood.truncate(1);
        assert!((&mut second).now_or_never().is_none());
        flood.push(first.await);
        assert!((&mut second).now_or_never().is_none());

        clock.advance(ACTIVE_FOR);
        assert!(take("flood").is_some());
    }
}
