//! The writer's batching state machine: forms batches, schedules retries and expires writes. It has no clock or I/O.
//!
//! ```text
//!  push ──▶ row queues ── poll: full, lingered or flushing ──▶ batch ──▶ complete_batch ──▶ ticket
//!               ▲                                                ▲         │      │
//!               │                           backoff ends ── retries ◀──────┘      │
//!               └─────────────── the row is released ◀────────────────────────────┘
//! ```
//! `rows` preserves the order of a row's writes across batches. Within a batch, the server preserves it.
//!
//! **Request IDs.** Each new batch gets a request ID, which its writes keep through their retries in any region. A
//! server remembers a request ID with the key interval of the request, and skips the rows in that interval when it sees
//! the request ID again. So a request with an ID must contain every incomplete write of that request ID between its
//! smallest and greatest key, and no other writes. Retries are therefore divided only by tablet, and never merged.
//!
//! **Deadlines.** A write that waits for its first attempt is only queued behind others. Its deadline therefore starts
//! again whenever its tablet completes a batch. So is a write that a busy node refuses while other batches succeed.
//!
//! **Cost.** Pushing a write and polling take constant time. Tablets are scanned only when a batch may be due, and
//! rows only when a deadline may have passed.

use super::WriterOptions;
use super::flushes::Flushes;
use super::linger::Linger;
use super::outcomes::Outcomes;
use super::resend::Lost;
use super::rows::Rows;
use crate::error::{ClientError, Failure, Result};
use crate::options::RetryPolicy;
use crate::rpc::request_id::new_request_id;
use crate::rpc::retry::{Idempotency, RetryDecision, decide_retry, pause_after, suggests_stale_routing};
use crate::rpc::routing::RoutingView;
use crate::writer::pending::{Batch, BatchResult, Flush, PendingWrite, RequestId};
use crate::writer::unconfirmed::DurableWrite;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tokio::time::Instant;

/// The minimum time between two scans for expired writes. During an outage, deadlines pass continuously.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// After this many attempts, a busy node no longer postpones a write's deadline. Its tablet may be stuck.
const BUSY_ATTEMPTS_MAX: u32 = 60;

/// Writes that share a request ID and are retried together. Their rows stay busy.
#[derive(Debug)]
struct Retry {
    at: Instant,
    request_id: RequestId,
    rows: Vec<PendingWrite>,
}

/// The batches in flight to one tablet.
#[derive(Debug)]
struct InFlight {
    batches: usize,
    last_sent_at: Instant,
}

/// The queues, retries and pending flushes of one writer.
#[derive(Debug)]
pub(crate) struct Batcher {
    options: WriterOptions,
    retry: RetryPolicy,
    /// The region to write to. A view of any other region is not used.
    region: usize,
    rows: Rows,
    /// Retries that wait for their backoff or for a route.
    retries: Vec<Retry>,
    /// Retries that are due, for each tablet of the view. They are sent before new writes.
    due_retries: Vec<VecDeque<Retry>>,
    /// The batches in flight, keyed by region and tablet ID.
    in_flight: BTreeMap<(usize, u64), InFlight>,
    linger: Linger,
    flushes: Flushes,
    pub(super) outcomes: Arc<Mutex<Outcomes>>,
    /// The written rows that the task has not taken yet. Rows are collected here only with `wait_for_peer`.
    durable: Vec<DurableWrite>,
    /// No batch is due before this time.
    send_at: Option<Instant>,
    /// When to scan for expired writes.
    expire_at: Option<Instant>,
    /// When the last batch was acknowledged.
    progress_at: Option<Instant>,
    /// Whether the routing view needs a refresh.
    stale: bool,
    /// Why the table's owner is unavailable. It is the error of every write that expires in the meantime.
    outage: Option<ClientError>,
}

impl Batcher {
    pub(crate) fn new(options: WriterOptions, retry: RetryPolicy, region: usize) -> Batcher {
        Batcher {
            linger: Linger::new(options.linger, retry.deadline),
            outcomes: Arc::new(Mutex::new(Outcomes::new(options.buffer_bytes_max))),
            options,
            retry,
            region,
            rows: Rows::default(),
            retries: Vec::new(),
            due_retries: Vec::new(),
            in_flight: BTreeMap::new(),
            flushes: Flushes::default(),
            durable: Vec::new(),
            send_at: None,
            expire_at: None,
            progress_at: None,
            stale: false,
            outage: None,
        }
    }

    /// Accepts a write.
    pub(crate) fn push(&mut self, mut pending: PendingWrite, now: Instant) {
        pending.flush = self.flushes.add_write();
        self.expire_at.get_or_insert(pending.deadline);
        self.linger.record_write(now);
        if let Some(tablet) = self.rows.push(pending, now) {
            let urgent =
                self.is_urgent(tablet) && self.usable_view().is_some_and(|view| self.has_capacity(view, tablet));
            let at = if urgent { now } else { now + self.options.linger };
            self.send_at = earliest(self.send_at, Some(at));
        }
    }

    /// Accepts a flush, which completes when all earlier writes have.
    pub(crate) fn push_flush(&mut self, flush: Flush, now: Instant) {
        self.flushes.push(flush);
        self.send_at = Some(now);
    }

    /// Whether all writes have completed.
    pub(crate) fn is_idle(&self) -> bool {
        self.flushes.is_idle()
    }

    /// Whether a routing lookup is needed: `None` if not, `Some(None)` for any view of the region, and `Some(Some(g))`
    /// for a view newer than revision `g`.
    pub(crate) fn needs_view(&self) -> Option<Option<u64>> {
        match self.usable_view() {
            None if self.is_idle() => None,
            None => Some(None),
            Some(view) => (self.stale || view.is_outdated() || self.rows.has_unrouted()).then_some(Some(view.revision)),
        }
    }

    pub(crate) fn region(&self) -> usize {
        self.region
    }

    /// Switches to another region. Pending retries become due immediately.
    pub(crate) fn set_region(&mut self, region: usize, now: Instant) {
        self.region = region;
        self.outage = None;
        for retry in &mut self.retries {
            retry.at = now;
        }
        self.send_at = Some(now);
    }

    /// Installs a routing view and reroutes all waiting writes.
    pub(crate) fn set_view(&mut self, view: Arc<RoutingView>, now: Instant) {
        let empty = view.tablets.iter().map(|_| VecDeque::new()).collect();
        let due = std::mem::replace(&mut self.due_retries, empty);
        self.retries.extend(due.into_iter().flatten());
        self.rows.set_view(Some(view), now);
        self.stale = false;
        self.send_at = Some(now);
    }

    /// Notes why a batch or a routing lookup has failed.
    pub(crate) fn record_obstacle(&mut self, error: &ClientError) {
        let names_owner = error.reason() == Reason::RegionNotServing && !error.object().is_empty();
        self.outage = names_owner.then(|| error.clone());
    }

    /// Fails every write that is not in flight, because the region lacks the table or refuses the client.
    pub(crate) fn fail_waiting(&mut self, error: &ClientError, now: Instant) {
        let failed = self.remove_writes(|_| true, now);
        self.finish(failed.into_iter().map(|write| (write, Err(error.clone()))).collect());
        self.due_retries.clear();
        self.rows.set_view(None, now);
        self.stale = false;
    }

    /// Expires overdue writes and returns the batches to send now.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<Batch> {
        if self.expire_at.is_some_and(|at| at <= now) {
            self.expire(now);
        }
        let mut batches = Vec::new();
        if self.send_at.take_if(|at| *at <= now).is_none() {
            return batches;
        }
        let Some(view) = self.usable_view().cloned() else {
            return batches;
        };
        self.route_due_retries(&view, now);
        for tablet in 0..view.tablets.len() {
            while self.is_urgent(tablet) && self.has_capacity(&view, tablet) {
                batches.extend(self.take_batch(&view, tablet, now));
            }
        }
        // Partial batches leave together, so that those for one node share a request.
        match self.partial_batches(&view) {
            Some((tablets, at)) if at <= now => {
                for tablet in tablets {
                    batches.extend(self.take_batch(&view, tablet, now));
                }
            }
            Some((_, at)) => self.send_at = earliest(self.send_at, Some(at)),
            None => {}
        }
        batches
    }

    /// When to poll next if no event arrives first.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        earliest(self.send_at, self.expire_at).filter(|_| !self.is_idle())
    }

    /// Handles a batch's result. `jitter` (`0.0..1.0`) shortens the backoff of the rows to retry.
    pub(crate) fn complete_batch(&mut self, result: BatchResult, now: Instant, jitter: f64) {
        let slot = (result.region, result.tablet_id);
        let written = result.rows.iter().find(|(_, outcome)| outcome.is_ok());
        if let Some((pending, _)) = written {
            self.outage = None;
            self.progress_at = Some(now);
            self.rows
                .record_progress(pending.mutation.row(), now + self.retry.deadline);
        }
        if let Some(in_flight) = self.in_flight.get_mut(&slot) {
            if written.is_some() {
                self.linger.record_latency(now - in_flight.last_sent_at);
            }
            in_flight.batches -= 1;
            if in_flight.batches == 0 {
                self.in_flight.remove(&slot);
            }
        }
        self.send_at = Some(now);
        let overtaken = overtaken(&result);
        // INV-23: even if the rows fared differently, which happens when the server divides a batch after a split. A
        // tablet remembers the request ID only if it has applied all its rows.
        let request_id = result.request_id;
        let mut finished = Vec::with_capacity(result.rows.len());
        let mut rows = Vec::new();
        let mut backoff = Duration::ZERO;
        for (at, (mut pending, outcome)) in result.rows.into_iter().enumerate() {
            let outcome = match outcome {
                Ok(region) => Ok(region),
                Err(failure) => {
                    pending.attempts += 1;
                    let view = (result.region, result.revision);
                    let decision = self.decide_retry(&mut pending, &failure, view, overtaken.contains(&at));
                    let error = failure.error.with_attempts(pending.attempts);
                    if decision == RetryDecision::Retry {
                        backoff = backoff.max(pause_after(&error, &mut pending.backoffs, &self.retry, jitter));
                        self.record_obstacle(&error);
                        if error.reason() == Reason::NodeBusy {
                            self.postpone_refused(&mut pending);
                        }
                        self.expire_at = earliest(self.expire_at, Some(pending.deadline));
                        pending.last_error = Some(error);
                        rows.push(pending);
                        continue;
                    }
                    Err(error)
                }
            };
            self.rows.release(&pending, now);
            match outcome {
                Ok(region) if self.options.wait_for_peer.is_some() => {
                    // It has been applied, whatever its earlier attempts did.
                    pending.uncertain = false;
                    self.durable.push((pending, region));
                }
                outcome => finished.push((pending, outcome)),
            }
        }
        if !rows.is_empty() {
            let moved = result.region != self.region;
            let at = if moved { now } else { now + backoff };
            self.retries.push(Retry { at, request_id, rows });
        }
        self.finish(finished);
    }

    /// A saturated node refuses the batches that it cannot finish in time, mostly because of this writer's others. The
    /// deadlines of a refused write, and of those that wait for its tablet, therefore count from the last success.
    fn postpone_refused(&mut self, pending: &mut PendingWrite) {
        let Some(progress_at) = self.progress_at else { return };
        // A server remembers the request ID of an attempt that it has applied only for a while.
        if pending.uncertain || pending.attempts > BUSY_ATTEMPTS_MAX {
            return;
        }
        let deadline = progress_at + self.retry.deadline;
        pending.deadline = pending.deadline.max(deadline);
        self.rows.record_progress(pending.mutation.row(), deadline);
    }

    /// Takes the writes that wait for the peers. Each must be passed to [`Batcher::finish`].
    pub(super) fn take_durable(&mut self) -> Vec<DurableWrite> {
        std::mem::take(&mut self.durable)
    }

    /// Decides what follows a row's failure. `view` is the region and revision of the routing view that it used.
    fn decide_retry(
        &mut self,
        pending: &mut PendingWrite,
        failure: &Failure,
        view: (usize, u64),
        overtaken: bool,
    ) -> RetryDecision {
        pending.uncertain |= failure.may_have_effect();
        if overtaken {
            // A retry would apply the earlier mutation after the later one.
            return RetryDecision::Fail;
        }
        let idempotency = if pending.mutation.is_idempotent() {
            Idempotency::Idempotent
        } else {
            Idempotency::None
        };
        let decision = decide_retry(idempotency, failure, &mut pending.rejected_view, Some(view));
        self.stale |= decision == RetryDecision::Retry && suggests_stale_routing(failure);
        decision
    }

    /// The routing view, if it belongs to the current region.
    fn usable_view(&self) -> Option<&Arc<RoutingView>> {
        self.rows.view().filter(|view| view.region == self.region)
    }

    /// Whether the tablet is below its in-flight limit.
    fn has_capacity(&self, view: &RoutingView, tablet: usize) -> bool {
        let in_flight = self.in_flight.get(&(view.region, view.tablets[tablet].id));
        in_flight.map_or(0, |in_flight| in_flight.batches) < self.options.in_flight_max
    }

    /// Whether the tablet has a batch that does not linger: a retry, a full one, or one that a flush waits for.
    fn is_urgent(&self, tablet: usize) -> bool {
        let ready = self.rows.ready(tablet);
        let full = ready.bytes >= self.options.batch_bytes || ready.writes >= self.options.batch_rows;
        full || !self.due_retries[tablet].is_empty() || (ready.writes > 0 && self.flushes.is_awaited(ready.flush))
    }

    /// The tablets that have a partial batch and may send it, and when those batches are due.
    fn partial_batches(&self, view: &RoutingView) -> Option<(Vec<usize>, Instant)> {
        let may_send = |tablet: &usize| self.rows.ready(*tablet).writes > 0 && self.has_capacity(view, *tablet);
        let tablets: Vec<usize> = (0..view.tablets.len()).filter(may_send).collect();
        let queues = tablets.iter().map(|tablet| self.rows.ready(*tablet));
        let since = queues.clone().filter_map(|ready| ready.since).min()?;
        // Send while the other half of the buffer can still take writes.
        let at = if queues.map(|ready| ready.bytes).sum::<usize>() >= self.options.buffer_bytes_max / 2 {
            since
        } else {
            self.linger.due_at(since, tablets.len())
        };
        Some((tablets, at))
    }

    /// Divides the retries that are due among the tablets.
    fn route_due_retries(&mut self, view: &RoutingView, now: Instant) {
        for retry in std::mem::take(&mut self.retries) {
            if retry.at > now {
                self.send_at = earliest(self.send_at, Some(retry.at));
                self.retries.push(retry);
                continue;
            }
            let tablets = retry.rows.iter().map(|pending| view.tablet_of(pending.mutation.row()));
            let Some(tablets) = tablets.collect::<Option<Vec<usize>>>() else {
                // The rows without a tablet need not form one key interval, so all rows wait for the next view.
                self.stale = true;
                self.retries.push(retry);
                continue;
            };
            let mut parts: BTreeMap<usize, Vec<PendingWrite>> = BTreeMap::new();
            for (tablet, pending) in tablets.into_iter().zip(retry.rows) {
                parts.entry(tablet).or_default().push(pending);
            }
            let (at, request_id) = (retry.at, retry.request_id);
            for (tablet, rows) in parts {
                self.due_retries[tablet].push_back(Retry { at, request_id, rows });
            }
        }
    }

    /// Takes a tablet's next batch. Returns `None` if all its writes have expired.
    fn take_batch(&mut self, view: &Arc<RoutingView>, tablet: usize, now: Instant) -> Option<Batch> {
        let (request_id, mut rows) = match self.due_retries[tablet].pop_front() {
            Some(retry) => (retry.request_id, retry.rows),
            None => (new_request_id(), self.rows.take(tablet, &self.options)),
        };
        // A deadline may have passed since the last scan.
        let expired: Vec<_> = rows.extract_if(.., |pending| pending.deadline <= now).collect();
        for pending in &expired {
            self.rows.release(pending, now);
            // The row may have become ready again.
            self.send_at = Some(now);
        }
        self.time_out(expired);
        if rows.is_empty() {
            return None;
        }
        let slot = (view.region, view.tablets[tablet].id);
        let batches = self.in_flight.get(&slot).map_or(0, |in_flight| in_flight.batches) + 1;
        self.in_flight.insert(
            slot,
            InFlight {
                batches,
                last_sent_at: now,
            },
        );
        Some(Batch {
            view: view.clone(),
            tablet,
            request_id,
            rows,
        })
    }

    /// Fails queued and retrying writes whose deadline has passed, and schedules the next scan.
    fn expire(&mut self, now: Instant) {
        self.rows.extend_deadlines();
        let expired = self.remove_writes(|pending| pending.deadline <= now, now);
        self.time_out(expired);
        let retries = self.retries.iter().chain(self.due_retries.iter().flatten());
        let retrying = retries.flat_map(|retry| &retry.rows).map(|pending| pending.deadline);
        let next = earliest(retrying.min(), self.rows.earliest_deadline());
        self.expire_at = next.map(|deadline| deadline.max(now + EXPIRY_INTERVAL));
    }

    /// Removes the queued and retrying writes that `remove` accepts.
    fn remove_writes(&mut self, remove: impl Fn(&PendingWrite) -> bool, now: Instant) -> Vec<PendingWrite> {
        let mut removed = Vec::new();
        let mut keep = |retry: &mut Retry| {
            removed.extend(retry.rows.extract_if(.., |pending| remove(pending)));
            !retry.rows.is_empty()
        };
        self.retries.retain_mut(&mut keep);
        for retries in &mut self.due_retries {
            retries.retain_mut(&mut keep);
        }
        for pending in &removed {
            self.rows.release(pending, now);
        }
        removed.extend(self.rows.remove_while(remove));
        self.send_at = Some(now);
        removed
    }

    fn time_out(&mut self, expired: Vec<PendingWrite>) {
        let not_sent = || {
            ClientError::new(
                ErrorKind::Unavailable,
                Reason::NotSent,
                "the retry deadline passed before the write could be sent",
            )
        };
        let fail = |mut pending: PendingWrite| {
            let error = self
                .outage
                .clone()
                .or(pending.last_error.take())
                .map_or_else(not_sent, ClientError::after_last_retry);
            (pending, Err(error))
        };
        let failed = expired.into_iter().map(fail).collect();
        self.finish(failed);
    }

    /// Completes writes: releases their memory, resolves their tickets and completes any flushes that waited for them.
    /// If an attempt may have been applied, any error becomes an unknown outcome.
    pub(super) fn finish(&mut self, mut writes: Vec<(PendingWrite, Result<Arc<str>>)>) {
        // Released one by one, the permits would wake a blocked producer for every write.
        let permits = writes.iter_mut().filter_map(|(pending, _)| pending.memory.take());
        drop(permits.reduce(|mut all, permit| {
            all.merge(permit);
            all
        }));
        let mut outcomes = self.outcomes.lock();
        for (pending, result) in writes {
            let result = result.map_err(|error| {
                if pending.uncertain {
                    error.into_unknown_outcome()
                } else {
                    error
                }
            });
            let error = result.as_ref().err().cloned();
            if let Some(error) = &error {
                outcomes.rows_failed += 1;
                outcomes.keep(pending.flush, pending.mutation, error);
            } else {
                outcomes.rows_written += 1;
            }
            // The caller may have dropped the ticket.
            let _ = pending.done.send(result);
            self.flushes.complete_write(pending.flush, error.as_ref());
        }
    }

    /// Makes the next flush report rows that were acknowledged by a region that is lost.
    pub(super) fn report_lost(&mut self, lost: Lost) {
        let flush = self.flushes.add_lost(&lost.error, lost.rows);
        let mut outcomes = self.outcomes.lock();
        outcomes.rows_failed += lost.rows;
        if outcomes.has_room_for(&lost.error) {
            for mutation in lost.mutations() {
                outcomes.keep(flush, mutation, &lost.error);
            }
        }
    }
}

fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    a.into_iter().chain(b).min()
}

/// The indexes of failed writes for which a later write to the same row succeeded in the same batch.
fn overtaken(result: &BatchResult) -> HashSet<usize> {
    let mut written = HashSet::new();
    let mut overtaken = HashSet::new();
    if result.rows.iter().all(|(_, outcome)| outcome.is_err()) || result.rows.iter().all(|(_, o)| o.is_ok()) {
        return overtaken;
    }
    for (at, (pending, outcome)) in result.rows.iter().enumerate().rev() {
        if outcome.is_ok() {
            written.insert(pending.slot);
        } else if written.contains(&pending.slot) {
            overtaken.insert(at);
        }
    }
    overtaken
}
