//! Keeps the writes of one stream in order, per tablet and across splits.
//!
//! ```text
//! requests   1        2        3        4        5
//! planned    parent   parent   parent   child    child
//!            applied  rejected rejected |
//!                     rerouted one by one, then 4 and 5 start
//! ```

use crate::context::TableView;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{Error, TabletId};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};

/// The signal from a stream's write to the next write for the same tablet: `Ok` once the write was enqueued or has
/// finished, or the error if no leader was found.
pub type Submitted = Result<(), Error>;

/// Resolves when the stream's most recent write to one tablet has been enqueued.
type OrderTail = Option<oneshot::Receiver<Submitted>>;

/// Keeps a stream's writes to one tablet in order. A write waits until its predecessor has been enqueued, and then
/// signals its successor.
#[derive(Debug, Default)]
pub struct OrderSlot {
    predecessor: OrderTail,
    /// Releases the successor.
    pub submitted: Option<oneshot::Sender<Submitted>>,
}

impl OrderSlot {
    /// Appends a slot after `tail`.
    fn next(tail: &mut OrderTail) -> OrderSlot {
        let (sender, receiver) = oneshot::channel();
        OrderSlot {
            predecessor: tail.replace(receiver),
            submitted: Some(sender),
        }
    }

    /// Waits for the predecessor.
    ///
    /// Fails if the predecessor's leader search failed while this write was waiting. If every waiting write repeated
    /// that search in turn, most would time out. A search that failed before this call is outdated and ignored.
    pub async fn wait(&mut self) -> Submitted {
        let Some(mut predecessor) = self.predecessor.take() else {
            return Ok(());
        };
        match predecessor.try_recv() {
            Err(TryRecvError::Empty) => predecessor.await.unwrap_or(Ok(())),
            // The predecessor finished earlier, or was dropped without being enqueued.
            Ok(_) | Err(TryRecvError::Closed) => Ok(()),
        }
    }

    /// Releases the successor, unless that has been done.
    pub fn signal(&mut self, submitted: Submitted) {
        if let Some(sender) = self.submitted.take() {
            let _ = sender.send(submitted);
        }
    }
}

/// The order of one stream's requests.
#[derive(Default)]
pub struct StreamOrder {
    /// The most recent order slot of each tablet that the stream has written to.
    tails: BTreeMap<TabletId, OrderTail>,
    /// The numbers of the requests that have not finished.
    unfinished: watch::Sender<BTreeSet<u64>>,
    next: u64,
    /// The catalog revision of the latest request.
    revision: u64,
    /// The first request that was planned after the latest split.
    fence: u64,
}

impl StreamOrder {
    /// Appends a request that writes to these tablets of `table`.
    pub fn append(&mut self, table: &TableView, tablets: impl Iterator<Item = TabletId>) -> (Turn, OrderSlots) {
        let number = self.next;
        self.next += 1;
        if std::mem::replace(&mut self.revision, table.view.revision) != table.view.revision {
            let known = self.tails.len();
            self.tails.retain(|tablet, _| table.view.tablets.contains_key(tablet));
            if self.tails.len() < known {
                self.fence = number;
            }
        }
        self.unfinished.send_if_modified(|unfinished| {
            unfinished.insert(number);
            false
        });
        let turn = Turn {
            number,
            fence: self.fence,
            unfinished: self.unfinished.clone(),
        };
        let slot = |tablet| (tablet, OrderSlot::next(self.tails.entry(tablet).or_default()));
        (turn, tablets.map(slot).collect())
    }
}

/// A request's order slots by tablet.
pub type OrderSlots = BTreeMap<TabletId, OrderSlot>;

/// A request's place in its stream. The request has finished when this is dropped.
pub struct Turn {
    number: u64,
    fence: u64,
    unfinished: watch::Sender<BTreeSet<u64>>,
}

impl Turn {
    /// Waits for the requests that were planned before a split that this one knows of. They may yet be rerouted.
    pub async fn wait_for_fence(&self) {
        self.wait_for_all_before(self.fence).await;
    }

    /// Waits for all earlier requests. A rerouted write has no slot at its new tablets.
    pub async fn wait_for_earlier(&self) {
        self.wait_for_all_before(self.number).await;
    }

    async fn wait_for_all_before(&self, number: u64) {
        let is_clear = |unfinished: &BTreeSet<u64>| unfinished.first().is_none_or(|first| *first >= number);
        // This holds a sender, so the wait cannot fail.
        let _ = self.unfinished.subscribe().wait_for(is_clear).await;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.unfinished.send_if_modified(|unfinished| {
            let was_first = unfinished.first() == Some(&self.number);
            unfinished.remove(&self.number) && was_first
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::Reason;

    #[tokio::test]
    async fn order_slots_are_released_in_order() {
        let mut tail = None;
        let (mut first, mut second, mut third) = (
            OrderSlot::next(&mut tail),
            OrderSlot::next(&mut tail),
            OrderSlot::next(&mut tail),
        );
        first.wait().await.unwrap();
        {
            let waiting = second.wait();
            tokio::pin!(waiting);
            assert!(futures::poll!(waiting.as_mut()).is_pending());
            first.signal(Ok(()));
            waiting.await.unwrap();
        }
        drop(second);
        third.wait().await.unwrap();
    }

    #[tokio::test]
    async fn waiting_writes_share_a_failed_leader_search() {
        let mut tail = None;
        let (mut first, mut second) = (OrderSlot::next(&mut tail), OrderSlot::next(&mut tail));
        let leaderless = Error::unavailable(Reason::NoLeader, "m", std::time::Duration::ZERO);
        first.wait().await.unwrap();
        let (result, ()) = tokio::join!(second.wait(), async { first.signal(Err(leaderless.clone())) });
        assert_eq!(result.unwrap_err().reason(), Reason::NoLeader);
        // The second write propagates the error, but a write that arrives later searches again.
        second.signal(Err(leaderless));
        OrderSlot::next(&mut tail).wait().await.unwrap();
    }
}
