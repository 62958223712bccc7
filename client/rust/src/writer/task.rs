//! The writer's background task: drives the batcher, sends its batches and looks up routing.

use super::Message;
use super::batcher::Batcher;
use super::resend::Resender;
use super::send::send_all;
use super::stats::Gauges;
use super::unconfirmed::Unconfirmed;
use crate::error::{Delivery, Failure};
use crate::rpc::retry::{Idempotency, jitter};
use crate::rpc::routing::RoutingView;
use crate::table::Table;
use crate::table::peer_wait::Receipts;
use crate::writer::pending::{BatchResult, Flush};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::ErrorKind;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum messages received per wakeup.
const MESSAGES_MAX: usize = 1_024;
/// The delay after a routing lookup that did not produce a newer view.
const ROUTING_BACKOFF: Duration = Duration::from_millis(50);

type Lookup = std::result::Result<Arc<RoutingView>, Failure>;

pub(super) struct Task {
    pub(super) table: Table,
    pub(super) batcher: Batcher,
    pub(super) resender: Arc<Resender>,
    pub(super) inbox: mpsc::Receiver<Message>,
    pub(super) peer_timeout: Option<Duration>,
    /// The callers of `close`. The inbox bounds their number.
    pub(super) closing: Vec<Flush>,
}

impl Task {
    /// Runs until the inbox is closed, all writes have completed, and their rows are safe or given up.
    pub(super) async fn run(mut self, gauges: Gauges) {
        let mut background = JoinSet::new();
        self.resender.spawn_watchers(&mut background);
        background.spawn(gauges.publish(self.table.name.clone()));
        if self.write().await.is_none() {
            return;
        }
        self.resender.close().await;
        self.report_lost();
        background.shutdown().await;
        for flush in self.closing {
            self.batcher.push_flush(flush, Instant::now());
        }
    }

    /// Returns `None` if the writer must stop with incomplete writes. Their tickets report that.
    async fn write(&mut self) -> Option<()> {
        let mut unconfirmed = Unconfirmed::default();
        let mut region = self.table.shared.watch_active();
        let mut sends: JoinSet<()> = JoinSet::new();
        let (completions, mut completed) = mpsc::channel(MESSAGES_MAX);
        let mut results: Vec<(BatchResult, Receipts)> = Vec::new();
        let mut lookups: JoinSet<Lookup> = JoinSet::new();
        let mut messages = Vec::new();
        let mut open = true;
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            self.follow_region(&mut lookups);
            let batches = self.batcher.poll(Instant::now());
            if !batches.is_empty() {
                let wants_receipts = self.peer_timeout.is_some();
                let resender = self.resender.clone();
                let send = send_all(
                    self.table.clone(),
                    resender,
                    batches,
                    wants_receipts,
                    completions.clone(),
                );
                sends.spawn(send);
            }
            if let Some(timeout) = self.peer_timeout {
                unconfirmed.start(&self.table, timeout);
            }
            if lookups.is_empty()
                && let Some(stale) = self.batcher.needs_view()
            {
                lookups.spawn(lookup_routing(self.table.clone(), self.batcher.region(), stale));
            }
            if !open && self.batcher.is_idle() {
                return Some(());
            }
            let wake_at = self.batcher.wake_at();
            if let Some(at) = wake_at.filter(|at| *at != timer.deadline()) {
                timer.as_mut().reset(at);
            }
            tokio::select! {
                count = self.inbox.recv_many(&mut messages, MESSAGES_MAX), if open => {
                    open = count > 0;
                    self.accept(&mut messages);
                }
                _ = completed.recv_many(&mut results, MESSAGES_MAX) => {
                    self.report_lost();
                    for (result, receipts) in results.drain(..) {
                        self.batcher.complete_batch(result, Instant::now(), jitter());
                        unconfirmed.push(self.batcher.take_durable(), receipts);
                    }
                }
                Some(outcomes) = unconfirmed.next() => self.batcher.finish(outcomes),
                Some(sent) = sends.join_next() => {
                    if sent.is_err() {
                        // Per-row order cannot be preserved without the batch's outcome.
                        tracing::error!(table = %self.table.name, "a batch task failed; stopping the writer");
                        return None;
                    }
                }
                Some(found) = lookups.join_next() => match found {
                    Ok(Ok(view)) => self.batcher.set_view(view, Instant::now()),
                    Ok(Err(failure)) if is_final(&failure) => self.batcher.fail_waiting(&failure.error, Instant::now()),
                    // The lookup has already backed off. Waiting writes fail at their deadlines.
                    Ok(Err(failure)) => self.batcher.record_obstacle(&failure.error),
                    Err(_) => {}
                },
                changed = region.changed() => changed.ok()?,
                () = &mut timer, if wake_at.is_some() => {}
            }
        }
    }

    fn follow_region(&mut self, lookups: &mut JoinSet<Lookup>) {
        let table = &self.table;
        let placement = table
            .shared
            .placement(&table.name, table.region, Idempotency::Idempotent);
        if placement.table.region != self.batcher.region() {
            self.batcher.set_region(placement.table.region, Instant::now());
            // Cancel the old region's lookup: it may hang, and its result says nothing about the new region.
            *lookups = JoinSet::new();
        }
    }

    fn accept(&mut self, messages: &mut Vec<Message>) {
        self.report_lost();
        let now = Instant::now();
        for message in messages.drain(..) {
            match message {
                Message::Write(pending) => self.batcher.push(pending, now),
                Message::Flush(flush) => self.batcher.push_flush(flush, now),
                Message::Close(flush) => {
                    self.inbox.close();
                    self.closing.push(flush);
                    // Ends the wait of partial batches.
                    self.batcher.push_flush(oneshot::channel().0, now);
                }
            }
        }
    }

    fn report_lost(&mut self) {
        for lost in self.resender.take_lost() {
            self.batcher.report_lost(lost);
        }
    }
}

/// Whether a failed routing lookup will fail again: the table does not exist, or the client has no access to it.
fn is_final(failure: &Failure) -> bool {
    failure.error.kind() == ErrorKind::NotFound || (failure.is_refusal() && failure.delivery == Delivery::Local)
}

async fn lookup_routing(table: Table, region: usize, stale: Option<u64>) -> Lookup {
    let shared = &table.shared;
    let deadline = shared.deadline();
    let route = table.placement(Idempotency::Idempotent, deadline).await.table;
    let stale = stale.filter(|_| route.region == region);
    let found = shared
        .request_routing(route, &table.name, Idempotency::Idempotent, stale, deadline)
        .await;
    let no_newer = match &found {
        Ok(view) => stale.is_some_and(|stale| view.revision <= stale),
        Err(_) => true,
    };
    if no_newer {
        shared.back_off(ROUTING_BACKOFF, route).await;
    }
    found
}
