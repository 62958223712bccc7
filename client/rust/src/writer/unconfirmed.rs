//! The writes that are durable in their region and wait for the peers (`WriterOptions::wait_for_peer`).
//!
//! They no longer hold their rows or count as in flight, so later batches are not delayed. They keep their share of the
//! buffer, which bounds their number.

use crate::error::Result;
use crate::table::Table;
use crate::table::peer_wait::Receipts;
use crate::writer::pending::PendingWrite;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;

/// The most waits in progress. Writes that complete meanwhile share the next one.
const WAITS_MAX: usize = 32;

/// A durable write, and the name of its region.
pub(super) type DurableWrite = (PendingWrite, Arc<str>);
type Outcomes = Vec<(PendingWrite, Result<Arc<str>>)>;

#[derive(Default)]
pub(super) struct Unconfirmed {
    /// The writes that no wait covers yet, and their receipts.
    writes: Vec<DurableWrite>,
    receipts: Receipts,
    waits: FuturesUnordered<BoxFuture<'static, Outcomes>>,
}

impl Unconfirmed {
    /// Adds the durable writes of a batch.
    pub(super) fn push(&mut self, writes: Vec<DurableWrite>, receipts: Receipts) {
        if !writes.is_empty() {
            self.writes.extend(writes);
            self.receipts.merge(receipts);
        }
    }

    /// Starts one wait for the writes that have none, if the limit allows it.
    pub(super) fn start(&mut self, table: &Table, timeout: Duration) {
        if self.writes.is_empty() || self.waits.len() >= WAITS_MAX {
            return;
        }
        let (writes, receipts) = (std::mem::take(&mut self.writes), std::mem::take(&mut self.receipts));
        let table = table.clone();
        self.waits.push(Box::pin(async move {
            let confirmed = table.confirm(receipts, timeout).await;
            let outcome = |(write, region): DurableWrite| (write, confirmed.clone().map(|()| region));
            writes.into_iter().map(outcome).collect::<Outcomes>()
        }));
    }

    /// The outcomes of the next wait that ends; `None` at once if there is no wait. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Outcomes> {
        self.waits.next().await
    }
}
