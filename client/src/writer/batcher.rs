//! The writer's batching state machine: forms batches, preserves per-row order and schedules retries. It has no clock
//! or I/O.
//!
//! ```text
//!  push ──▶ row busy? ── yes ──▶ waits behind the row ◀──────────────────────────┐
//!             │ no                                                               │ released when the row's
//!             ▼                                                                  │ earlier writes complete
//!          tablet queue ── poll: full, lingered or flushing ──▶ batch (rows become busy) ──▶ complete_batch
//!                                                  ▲                                              │
//!                                                  └── backoff ends ◀── retries ◀── retryable ────┘
//! ```
//! A row is *busy* from the time a batch takes it until that write completes, including retries. So a later mutation
//! never overtakes an earlier one. Within a batch, the server preserves the order.
//!
//! Every write has a sequence number, and waiting writes are held in a [`WriteQueue`] sorted by it. So their order does
//! not depend on how they moved between queues.
//!
//! Every write also carries the number of the next flush, and its error is stored under that number. So a flush reports
//! on exactly the writes before it, regardless of their completion order.

use super::WriterOptions;
use crate::error::{ClientError, Failure, Result};
use crate::model::mutation::Written;
use crate::options::RetryPolicy;
use crate::rpc::retry::{Idempotency, RetryDecision, backoff_after, decide_retry, suggests_stale_routing};
use crate::rpc::routing::RoutingView;
use crate::writer::pending::{Batch, BatchResult, Flush, FlushResult, PendingWrite};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tokio::time::Instant;

/// How often writes without a route are checked against their deadlines.
const UNROUTED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waiting writes, keyed by sequence number.
type WriteQueue = BTreeMap<u64, PendingWrite>;

/// The writes that are waiting for a batch to one tablet.
#[derive(Debug, Default)]
struct TabletQueue {
    /// Retries that are due. They are sent before new writes.
    to_retry: VecDeque<Vec<PendingWrite>>,
    rows: WriteQueue,
    bytes: usize,
    /// When the linger time started.
    since: Option<Instant>,
}

/// A row with writes in flight or awaiting a retry.
#[derive(Debug, Default)]
struct BusyRow {
    /// The batch that made the row busy.
    batch: u64,
    /// How many of the row's writes are in flight or awaiting a retry.
    incomplete: usize,
    waiting: WriteQueue,
}

#[derive(Debug)]
struct Retry {
    at: Instant,
    rows: Vec<PendingWrite>,
}

/// The queues, retries and pending flushes of one writer.
#[derive(Debug)]
pub(crate) struct Batcher {
    options: WriterOptions,
    retry: RetryPolicy,
    view: Option<Arc<RoutingView>>,
    /// The region to write to. A view of any other region is not used.
    region: usize,
    /// One queue per tablet of the view.
    queues: Vec<TabletQueue>,
    /// Writes for which no tablet is known.
    unrouted: WriteQueue,
    retries: Vec<Retry>,
    busy: HashMap<Bytes, BusyRow>,
    /// The number of in-flight batches, by region and tablet ID.
    in_flight: HashMap<(usize, u64), usize>,
    batches: u64,
    /// The next sequence number.
    pushed: u64,
    /// The number of incomplete writes, by flush number.
    outstanding: BTreeMap<u64, usize>,
    /// The number of the next flush.
    flush: u64,
    flushes: VecDeque<(u64, Flush)>,
    /// The first error of each pending flush, plus the most recent one among the completed flushes.
    errors: BTreeMap<u64, ClientError>,
    /// Whether the routing view needs a refresh.
    stale: bool,
}

impl Batcher {
    pub(crate) fn new(options: WriterOptions, retry: RetryPolicy, region: usize) -> Batcher {
        Batcher {
            options,
            retry,
            view: None,
            region,
            queues: Vec::new(),
            unrouted: WriteQueue::new(),
            retries: Vec::new(),
            busy: HashMap::new(),
            in_flight: HashMap::new(),
            batches: 0,
            pushed: 0,
            outstanding: BTreeMap::new(),
            flush: 1,
            flushes: VecDeque::new(),
            errors: BTreeMap::new(),
            stale: false,
        }
    }

    /// Accepts a write.
    pub(crate) fn push(&mut self, mut pending: PendingWrite, now: Instant) {
        pending.number = self.pushed;
        self.pushed += 1;
        pending.flush = self.flush;
        *self.outstanding.entry(self.flush).or_default() += 1;
        self.enqueue(pending, now);
    }

    /// Accepts a flush, which completes when all earlier writes have.
    pub(crate) fn push_flush(&mut self, flush: Flush) {
        self.flushes.push_back((self.flush, flush));
        self.flush += 1;
        self.complete_flushes();
    }

    /// Whether all writes have completed.
    pub(crate) fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Whether a routing lookup is needed: `None` if not, `Some(None)` for any view of the region, and `Some(Some(g))`
    /// for a view newer than generation `g`.
    pub(crate) fn needs_view(&self) -> Option<Option<u64>> {
        match self.usable_view() {
            None if self.outstanding.is_empty() => None,
            None => Some(None),
            Some(view) => self.stale.then_some(Some(view.generation)),
        }
    }

    pub(crate) fn region(&self) -> usize {
        self.region
    }

    /// Switches to another region. Pending retries become due immediately.
    pub(crate) fn set_region(&mut self, region: usize, now: Instant) {
        self.region = region;
        for retry in &mut self.retries {
            retry.at = now;
        }
    }

    /// Installs a routing view and reroutes all waiting writes.
    pub(crate) fn set_view(&mut self, view: Arc<RoutingView>, now: Instant) {
        self.stale = false;
        if self.view.as_ref().is_some_and(|old| Arc::ptr_eq(old, &view)) {
            return;
        }
        let queues = std::mem::take(&mut self.queues);
        let unrouted = std::mem::take(&mut self.unrouted);
        self.queues = view.tablets.iter().map(|_| TabletQueue::default()).collect();
        self.view = Some(view);
        let mut waiting = unrouted;
        for queue in queues {
            for rows in queue.to_retry {
                self.retries.push(Retry { at: now, rows });
            }
            waiting.extend(queue.rows);
        }
        for pending in waiting.into_values() {
            self.enqueue(pending, now);
        }
    }

    /// Fails every write that is not in flight, because the table does not exist in the region.
    pub(crate) fn fail_missing_table(&mut self, error: &ClientError, now: Instant) {
        let queues = std::mem::take(&mut self.queues);
        let retries = std::mem::take(&mut self.retries);
        self.view = None;
        self.stale = false;
        let mut incomplete: Vec<PendingWrite> = retries.into_iter().flat_map(|retry| retry.rows).collect();
        for queue in queues {
            incomplete.extend(queue.to_retry.into_iter().flatten());
            self.unrouted.extend(queue.rows);
        }
        for pending in incomplete {
            let row = pending.mutation.row().clone();
            self.finish(pending, Err(error.clone()));
            // There is no view, so the released writes move to `unrouted` and fail below.
            self.release(&row, now);
        }
        while let Some((_, pending)) = self.unrouted.pop_first() {
            self.finish(pending, Err(error.clone()));
        }
    }

    /// Expires overdue writes and returns the batches to send now.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<Batch> {
        self.expire(now);
        let Some(view) = self.usable_view().cloned() else {
            return Vec::new();
        };
        self.enqueue_due_retries(&view, now);
        let mut batches = Vec::new();
        for tablet in 0..self.queues.len() {
            let slot = (view.region, view.tablets[tablet].id);
            while self.in_flight.get(&slot).copied().unwrap_or(0) < self.options.in_flight_max {
                let Some(rows) = self.take_batch(tablet, now) else {
                    break;
                };
                *self.in_flight.entry(slot).or_default() += 1;
                batches.push(Batch {
                    view: view.clone(),
                    tablet,
                    rows,
                });
            }
        }
        batches
    }

    /// When to poll next if no event arrives first.
    pub(crate) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let Some(view) = self.usable_view() else {
            return (!self.outstanding.is_empty()).then(|| now + UNROUTED_POLL_INTERVAL);
        };
        let free = |at: usize| {
            let slot = (view.region, view.tablets[at].id);
            self.in_flight.get(&slot).copied().unwrap_or(0) < self.options.in_flight_max
        };
        let queues = self.queues.iter().enumerate();
        let lingering = queues
            .filter(|(at, _)| free(*at))
            .filter_map(|(_, queue)| queue.since.map(|since| since + self.options.linger));
        let held = (!self.unrouted.is_empty()).then(|| now + UNROUTED_POLL_INTERVAL);
        lingering
            .chain(self.retries.iter().map(|retry| retry.at))
            .chain(held)
            .min()
    }

    /// Handles a batch's result. `jitter` (`0.0..1.0`) shortens the backoff of the rows to retry.
    pub(crate) fn complete_batch(&mut self, result: BatchResult, now: Instant, jitter: f64) {
        let slot = (result.region, result.tablet_id);
        if let Some(count) = self.in_flight.get_mut(&slot) {
            *count -= 1;
            if *count == 0 {
                self.in_flight.remove(&slot);
            }
        }
        let mut overtaken = overtaken(&result);
        let mut to_retry = Vec::new();
        let mut backoff = Duration::ZERO;
        let mut released = Vec::new();
        for (at, (mut pending, outcome)) in result.rows.into_iter().enumerate() {
            let row = pending.mutation.row().clone();
            match outcome {
                Ok(region) => {
                    let region = region.to_string();
                    self.finish(pending, Ok(Written { region }));
                    released.push(row);
                }
                Err(failure) => {
                    pending.attempts += 1;
                    let view = (result.region, result.generation);
                    let decision = self.decide_retry(&mut pending, &failure, view, overtaken.remove(&at));
                    let error = failure.error.clone().with_attempts(pending.attempts);
                    if decision == RetryDecision::Retry {
                        let hint = error.retry_after();
                        backoff = backoff.max(backoff_after(pending.attempts, &self.retry, hint, jitter));
                        pending.last_error = Some(error);
                        to_retry.push(pending);
                    } else {
                        self.finish(pending, Err(error));
                        released.push(row);
                    }
                }
            }
        }
        for row in released {
            self.release(&row, now);
        }
        if !to_retry.is_empty() {
            let moved = result.region != self.region;
            let at = if moved { now } else { now + backoff };
            self.retries.push(Retry { at, rows: to_retry });
        }
    }

    /// Decides what follows a row's failure. `view` is the region and generation of the routing view that it used.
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
        self.view.as_ref().filter(|view| view.region == self.region)
    }

    /// Queues a write behind its busy row, in its tablet's queue, or as unrouted.
    fn enqueue(&mut self, pending: PendingWrite, now: Instant) {
        if let Some(busy) = self.busy.get_mut(pending.mutation.row()) {
            busy.waiting.insert(pending.number, pending);
            return;
        }
        let tablet = self
            .view
            .as_ref()
            .and_then(|view| view.tablet_of(pending.mutation.row()));
        match tablet {
            Some(tablet) => {
                let queue = &mut self.queues[tablet];
                queue.bytes += pending.mutation.bytes_len();
                queue.since.get_or_insert(now);
                queue.rows.insert(pending.number, pending);
            }
            None => {
                self.stale |= self.view.is_some();
                self.unrouted.insert(pending.number, pending);
            }
        }
    }

    /// Moves due retries to their tablets' queues. Their rows stay busy.
    fn enqueue_due_retries(&mut self, view: &Arc<RoutingView>, now: Instant) {
        let (due, later) = std::mem::take(&mut self.retries)
            .into_iter()
            .partition(|retry: &Retry| retry.at <= now);
        self.retries = later;
        for retry in due {
            let mut tablets: BTreeMap<usize, Vec<PendingWrite>> = BTreeMap::new();
            let mut unroutable = Vec::new();
            for pending in retry.rows {
                match view.tablet_of(pending.mutation.row()) {
                    Some(tablet) => tablets.entry(tablet).or_default().push(pending),
                    None => unroutable.push(pending),
                }
            }
            for (tablet, rows) in tablets {
                self.queues[tablet].to_retry.push_back(rows);
            }
            if !unroutable.is_empty() {
                self.stale = true;
                let at = now + UNROUTED_POLL_INTERVAL;
                self.retries.push(Retry { at, rows: unroutable });
            }
        }
    }

    /// Takes a tablet's next batch, if one is due, and marks its rows busy.
    fn take_batch(&mut self, tablet: usize, now: Instant) -> Option<Vec<PendingWrite>> {
        if let Some(rows) = self.queues[tablet].to_retry.pop_front() {
            return Some(rows);
        }
        let flushing = !self.flushes.is_empty();
        let queue = &mut self.queues[tablet];
        let since = queue.since?;
        let full = queue.bytes >= self.options.batch_bytes || queue.rows.len() >= self.options.batch_rows;
        if !full && !flushing && now < since + self.options.linger {
            return None;
        }
        self.batches += 1;
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while let Some(first) = queue.rows.first_entry() {
            let next = first.get().mutation.bytes_len();
            if rows.len() >= self.options.batch_rows || (!rows.is_empty() && bytes + next > self.options.batch_bytes) {
                break;
            }
            let pending = first.remove();
            queue.bytes -= next;
            let busy = self.busy.entry(pending.mutation.row().clone()).or_default();
            if busy.incomplete > 0 && busy.batch != self.batches {
                busy.waiting.insert(pending.number, pending);
                continue;
            }
            busy.batch = self.batches;
            busy.incomplete += 1;
            bytes += next;
            rows.push(pending);
        }
        if queue.rows.is_empty() {
            queue.since = None;
        }
        (!rows.is_empty()).then_some(rows)
    }

    /// Records that one write of the row has completed. After the last one, requeues the writes that waited.
    fn release(&mut self, row: &Bytes, now: Instant) {
        let Some(busy) = self.busy.get_mut(row) else { return };
        busy.incomplete -= 1;
        if busy.incomplete > 0 {
            return;
        }
        let waiting = self.busy.remove(row).map(|busy| busy.waiting).unwrap_or_default();
        for pending in waiting.into_values() {
            self.enqueue(pending, now);
        }
    }

    /// Fails queued and retrying writes whose deadline has passed.
    fn expire(&mut self, now: Instant) {
        let mut ended = Vec::new();
        let retries = self.retries.iter_mut().map(|retry| &mut retry.rows);
        let to_retry = self.queues.iter_mut().flat_map(|queue| &mut queue.to_retry);
        for rows in retries.chain(to_retry) {
            let (expired, rest): (Vec<_>, Vec<_>) = std::mem::take(rows).into_iter().partition(|p| p.deadline <= now);
            *rows = rest;
            ended.extend(expired);
        }
        self.retries.retain(|retry| !retry.rows.is_empty());
        for queue in &mut self.queues {
            queue.to_retry.retain(|rows| !rows.is_empty());
        }
        for pending in ended {
            let row = pending.mutation.row().clone();
            self.time_out(pending);
            self.release(&row, now);
        }
        // Deadlines increase with sequence numbers, so only the front of each queue needs checking.
        while let Some(pending) = pop_expired(&mut self.unrouted, now) {
            self.time_out(pending);
        }
        for at in 0..self.queues.len() {
            while let Some(pending) = pop_expired(&mut self.queues[at].rows, now) {
                let queue = &mut self.queues[at];
                queue.bytes -= pending.mutation.bytes_len();
                if queue.rows.is_empty() {
                    queue.since = None;
                }
                self.time_out(pending);
            }
        }
    }

    fn time_out(&mut self, mut pending: PendingWrite) {
        let error = pending.last_error.take().unwrap_or_else(|| {
            ClientError::new(
                ErrorKind::Unavailable,
                Reason::NotSent,
                "the retry deadline passed before the write could be sent",
            )
        });
        self.finish(pending, Err(error));
    }

    /// Completes a write: resolves its ticket, releases its memory and completes any flushes that waited for it. If an
    /// attempt may have been applied, any error becomes an unknown outcome.
    fn finish(&mut self, pending: PendingWrite, result: Result<Written>) {
        let result = result.map_err(|error| match pending.uncertain {
            true => error.into_unknown_outcome(),
            false => error,
        });
        if let Err(error) = &result {
            self.errors.entry(pending.flush).or_insert_with(|| error.clone());
        }
        // The caller may have dropped the ticket.
        let _ = pending.done.send(result);
        if let Some(count) = self.outstanding.get_mut(&pending.flush) {
            *count -= 1;
            if *count == 0 {
                self.outstanding.remove(&pending.flush);
                self.complete_flushes();
            }
        }
    }

    fn complete_flushes(&mut self) {
        while let Some((number, _)) = self.flushes.front() {
            if self.outstanding.keys().next().is_some_and(|first| first <= number) {
                return;
            }
            let Some((number, flush)) = self.flushes.pop_front() else {
                return;
            };
            let mut before = self.errors.range(..=number);
            let error = before
                .find(|(at, _)| **at > flush.acknowledged)
                .map(|(_, error)| error.clone());
            // The caller may have stopped waiting.
            let _ = flush.done.send(FlushResult {
                number,
                result: error.map_or(Ok(()), Err),
            });
            // Keep only the newest of these errors: a later flush that covers any of them also covers that one.
            while self.errors.range(..=number).nth(1).is_some() {
                self.errors.pop_first();
            }
        }
    }
}

/// Pops the first write if its deadline has passed.
fn pop_expired(queue: &mut WriteQueue, now: Instant) -> Option<PendingWrite> {
    let first = queue.first_entry()?;
    (first.get().deadline <= now).then(|| first.remove())
}

/// The indexes of failed writes for which a later write to the same row succeeded in the same batch.
fn overtaken(result: &BatchResult) -> HashSet<usize> {
    let mut written: HashSet<&Bytes> = HashSet::new();
    let mut overtaken = HashSet::new();
    if result.rows.iter().all(|(_, outcome)| outcome.is_err()) || result.rows.iter().all(|(_, o)| o.is_ok()) {
        return overtaken;
    }
    for (at, (pending, outcome)) in result.rows.iter().enumerate().rev() {
        match outcome {
            Ok(_) => {
                written.insert(pending.mutation.row());
            }
            Err(_) if written.contains(pending.mutation.row()) => {
                overtaken.insert(at);
            }
            Err(_) => {}
        }
    }
    overtaken
}
