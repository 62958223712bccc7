//! The writes that wait for a batch: one queue per row, and one queue of ready rows per tablet.
//!
//! A row is *busy* from the time a batch takes some of its writes until they all complete, including retries. A row
//! that has waiting writes and is not busy is *ready*, and is in exactly one [`ReadyQueue`]. Only ready rows give
//! writes to a batch, so a later mutation never overtakes an earlier one.
//!
//! A write stays in its row's queue until a batch takes it. So the cost of a write does not depend on the backlog.

use super::WriterOptions;
use crate::rpc::routing::RoutingView;
use crate::writer::pending::PendingWrite;
use hashbrown::{DefaultHashBuilder, HashTable};
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::sync::Arc;
use tokio::time::Instant;

/// The largest key buffer that a free slot keeps.
const KEY_BYTES_KEPT: usize = 64;

/// A row with incomplete writes.
#[derive(Debug, Default)]
struct Row {
    /// A copy in a reused allocation, which costs less than sharing the key of the mutation.
    key: Vec<u8>,
    hash: u64,
    /// In submission order, which is also deadline order.
    waiting: VecDeque<PendingWrite>,
    /// The size of `waiting`.
    bytes: usize,
    /// How many of the row's writes are in flight or awaiting a retry.
    in_flight: usize,
    /// While the row is ready, its tablet's index in the view, if it has one.
    tablet: Option<usize>,
}

impl Row {
    fn pop_if(&mut self, accept: impl FnOnce(&PendingWrite) -> bool) -> Option<PendingWrite> {
        self.waiting.front().filter(|write| accept(write))?;
        let write = self.waiting.pop_front()?;
        self.bytes -= write.mutation.bytes_len();
        Some(write)
    }
}

/// Ready rows in the order in which they became ready, with the totals of their waiting writes.
#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    rows: VecDeque<usize>,
    pub(super) writes: usize,
    pub(super) bytes: usize,
    /// When the queue last became non-empty; `None` while it is empty.
    pub(super) since: Option<Instant>,
    /// While it is not empty, a lower bound on the flush numbers of its writes.
    pub(super) flush: u64,
    /// No waiting write of the tablet expires before this time, because the tablet has been completing batches.
    deadline_min: Option<Instant>,
}

/// The rows that have incomplete writes.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// Each row's index in `slots`. It is never iterated, so no order depends on hashing.
    index: HashTable<usize>,
    hasher: DefaultHashBuilder,
    slots: Vec<Row>,
    free_slots: Vec<usize>,
    view: Option<Arc<RoutingView>>,
    /// One queue per tablet of the view.
    tablets: Vec<ReadyQueue>,
    /// Ready rows for which no tablet is known.
    unrouted: ReadyQueue,
}

impl Rows {
    pub(super) fn view(&self) -> Option<&Arc<RoutingView>> {
        self.view.as_ref()
    }

    pub(super) fn ready(&self, tablet: usize) -> &ReadyQueue {
        &self.tablets[tablet]
    }

    pub(super) fn has_unrouted(&self) -> bool {
        !self.unrouted.rows.is_empty()
    }

    /// Replaces the view, and reroutes the ready rows if the tablets' ranges have changed.
    pub(super) fn set_view(&mut self, view: Option<Arc<RoutingView>>, now: Instant) {
        let old = self.view.iter().flat_map(|view| &view.tablets);
        let new = view.iter().flat_map(|view| &view.tablets);
        let count = new.clone().count();
        let same_ranges = old.map(|tablet| &tablet.range).eq(new.map(|tablet| &tablet.range));
        if same_ranges {
            self.view = view;
            return;
        }
        self.extend_deadlines();
        self.view = view;
        let empty = (0..count).map(|_| ReadyQueue::default()).collect();
        let tablets = std::mem::replace(&mut self.tablets, empty);
        for queue in std::iter::once(std::mem::take(&mut self.unrouted)).chain(tablets) {
            for slot in queue.rows {
                self.make_ready(slot, now);
            }
        }
    }

    /// Appends a write to its row. If the row is ready, returns its tablet.
    pub(super) fn push(&mut self, mut write: PendingWrite, now: Instant) -> Option<usize> {
        let slot = self.slot_of(write.mutation.row());
        let bytes = write.mutation.bytes_len();
        write.slot = slot;
        let row = &mut self.slots[slot];
        row.waiting.push_back(write);
        row.bytes += bytes;
        if row.in_flight > 0 {
            return None;
        }
        if row.waiting.len() == 1 {
            self.make_ready(slot, now);
        } else {
            let queue = self.queue_of(slot);
            queue.writes += 1;
            queue.bytes += bytes;
        }
        self.slots[slot].tablet
    }

    /// Takes as many writes as fit in one batch from each ready row of the tablet in turn. Those rows become busy.
    pub(super) fn take(&mut self, tablet: usize, options: &WriterOptions) -> Vec<PendingWrite> {
        let queue = &mut self.tablets[tablet];
        let mut batch = Vec::with_capacity(queue.writes.min(options.batch_rows));
        let (mut batch_bytes, mut expanded) = (0, 0);
        while let Some(&slot) = queue.rows.front() {
            let row = &mut self.slots[slot];
            let (writes, bytes) = (row.waiting.len(), row.bytes);
            while let Some(mut write) = row.pop_if(|next| {
                let fits = batch_bytes + next.mutation.bytes_len() <= options.batch_bytes
                    && expanded + next.mutation.expanded_bytes() <= tidemark_base::limits::BATCH_EXPANDED_BYTES_MAX;
                batch.is_empty() || (fits && batch.len() < options.batch_rows)
            }) {
                write.deadline = queue.deadline_min.map_or(write.deadline, |min| write.deadline.max(min));
                row.in_flight += 1;
                batch_bytes += write.mutation.bytes_len();
                expanded += write.mutation.expanded_bytes();
                batch.push(write);
            }
            if row.in_flight == 0 {
                return batch;
            }
            queue.rows.pop_front();
            queue.writes -= writes;
            queue.bytes -= bytes;
        }
        queue.since = None;
        batch
    }

    /// Records that a write that a batch took has completed. After the last one, its row is no longer busy.
    pub(super) fn release(&mut self, write: &PendingWrite, now: Instant) {
        let row = &mut self.slots[write.slot];
        row.in_flight -= 1;
        match (row.in_flight, row.waiting.len()) {
            (0, 0) => self.free(write.slot),
            (0, _) => self.make_ready(write.slot, now),
            _ => {}
        }
    }

    /// Postpones the deadlines of the writes that wait for the tablet of `row` to at least `deadline`. It takes effect
    /// when a batch takes them, or at [`Rows::extend_deadlines`].
    pub(super) fn record_progress(&mut self, row: &[u8], deadline: Instant) {
        if let Some(tablet) = self.view.as_ref().and_then(|view| view.tablet_of(row)) {
            self.tablets[tablet].deadline_min = Some(deadline);
        }
    }

    /// Applies the recorded progress to all waiting writes. This scans all rows.
    pub(super) fn extend_deadlines(&mut self) {
        let mins: Vec<_> = self.tablets.iter_mut().map(|queue| queue.deadline_min.take()).collect();
        let Some(view) = self.view.as_ref().filter(|_| mins.iter().any(Option::is_some)) else {
            return;
        };
        for row in self.slots.iter_mut().filter(|row| !row.waiting.is_empty()) {
            let Some(min) = view.tablet_of(&row.key).and_then(|at| mins[at]) else {
                continue;
            };
            let earlier = row.waiting.iter_mut().take_while(|write| write.deadline < min);
            earlier.for_each(|write| write.deadline = min);
        }
    }

    /// Removes writes from the front of every row for as long as `remove` accepts them. This scans all rows.
    pub(super) fn remove_while(&mut self, remove: impl Fn(&PendingWrite) -> bool) -> Vec<PendingWrite> {
        let mut removed = Vec::new();
        for slot in 0..self.slots.len() {
            let row = &mut self.slots[slot];
            let (writes, bytes) = (row.waiting.len(), row.bytes);
            removed.extend(std::iter::from_fn(|| row.pop_if(&remove)));
            let (writes_left, bytes_left) = (row.waiting.len(), row.bytes);
            if row.in_flight > 0 || writes_left == writes {
                continue;
            }
            let queue = self.queue_of(slot);
            queue.writes -= writes - writes_left;
            queue.bytes -= bytes - bytes_left;
            if writes_left == 0 {
                self.free(slot);
            }
        }
        for queue in self.tablets.iter_mut().chain([&mut self.unrouted]) {
            queue.rows.retain(|slot| !self.slots[*slot].waiting.is_empty());
            queue.since = queue.since.filter(|_| !queue.rows.is_empty());
        }
        removed
    }

    /// The earliest deadline of a waiting write. This scans all rows.
    pub(super) fn earliest_deadline(&self) -> Option<Instant> {
        let fronts = self.slots.iter().filter_map(|row| row.waiting.front());
        fronts.map(|write| write.deadline).min()
    }

    /// Finds or allocates the row's slot.
    fn slot_of(&mut self, key: &[u8]) -> usize {
        let hash = self.hasher.hash_one(key);
        if let Some(slot) = self.index.find(hash, |slot| self.slots[*slot].key == key) {
            return *slot;
        }
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(Row::default());
            self.slots.len() - 1
        });
        self.slots[slot].key.extend_from_slice(key);
        self.slots[slot].hash = hash;
        // In a large fleet, most rows never have a second write.
        self.slots[slot].waiting.reserve_exact(1);
        self.index.insert_unique(hash, slot, |slot| self.slots[*slot].hash);
        slot
    }

    fn free(&mut self, slot: usize) {
        let row = &mut self.slots[slot];
        if let Ok(entry) = self.index.find_entry(row.hash, |other| *other == slot) {
            entry.remove();
        }
        row.key.clear();
        row.key.shrink_to(KEY_BYTES_KEPT);
        // The next row reuses the allocation, unless a backlog enlarged it.
        row.waiting.shrink_to(1);
        self.free_slots.push(slot);
    }

    fn make_ready(&mut self, slot: usize, now: Instant) {
        let row = &mut self.slots[slot];
        row.tablet = self.view.as_ref().and_then(|view| view.tablet_of(&row.key));
        let (writes, bytes) = (row.waiting.len(), row.bytes);
        let flush = row.waiting.front().map_or(u64::MAX, |write| write.flush);
        let queue = self.queue_of(slot);
        queue.flush = if queue.rows.is_empty() {
            flush
        } else {
            queue.flush.min(flush)
        };
        queue.rows.push_back(slot);
        queue.writes += writes;
        queue.bytes += bytes;
        queue.since.get_or_insert(now);
    }

    /// The queue of a ready row.
    fn queue_of(&mut self, slot: usize) -> &mut ReadyQueue {
        match self.slots[slot].tablet {
            Some(tablet) => &mut self.tablets[tablet],
            None => &mut self.unrouted,
        }
    }
}
