//! Counts incomplete writes and completes the flushes that wait for them.
//!
//! Every write carries the number of the next flush, and its error is stored under that number. So a flush reports on
//! exactly the writes before it, regardless of their completion order.

use crate::error::ClientError;
use crate::writer::pending::{Flush, FlushResult};
use std::collections::{BTreeMap, VecDeque};
use tidemark_base::Reason;

/// The pending flushes of one writer. They are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// The number of the last completed flush.
    completed: u64,
    /// Each pending flush, with the number of incomplete writes since the flush before it.
    pending: VecDeque<(Flush, usize)>,
    /// The number of incomplete writes since the last flush.
    unflushed: usize,
    /// The first error of each pending flush, plus the most recent one among the completed flushes.
    errors: BTreeMap<u64, ClientError>,
}

impl Flushes {
    /// Counts a new write, and returns the number of the flush that will cover it.
    pub(super) fn add_write(&mut self) -> u64 {
        self.unflushed += 1;
        self.completed + self.pending.len() as u64 + 1
    }

    /// Records the completion of a write that flush `number` covers.
    pub(super) fn complete_write(&mut self, number: u64, error: Option<ClientError>) {
        if let Some(error) = error {
            // A write that failed matters more than one that the peers have not confirmed.
            if self
                .errors
                .get(&number)
                .is_none_or(|first| first.reason() == Reason::PeerPending)
            {
                self.errors.insert(number, error);
            }
        }
        match self.pending.get_mut((number - self.completed - 1) as usize) {
            Some((_, incomplete)) => *incomplete -= 1,
            None => self.unflushed -= 1,
        }
        self.complete_flushes();
    }

    pub(super) fn push(&mut self, flush: Flush) {
        self.pending.push_back((flush, std::mem::take(&mut self.unflushed)));
        self.complete_flushes();
    }

    /// Whether a flush is waiting, and flush `number` has been requested.
    pub(super) fn is_awaited(&self, number: u64) -> bool {
        !self.pending.is_empty() && number <= self.completed + self.pending.len() as u64
    }

    /// Whether all writes have completed.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.unflushed == 0
    }

    fn complete_flushes(&mut self) {
        while self.pending.front().is_some_and(|(_, incomplete)| *incomplete == 0)
            && let Some((flush, _)) = self.pending.pop_front()
        {
            self.completed += 1;
            let number = self.completed;
            let unseen = self.errors.range(..=number).filter(|(at, _)| **at > flush.acknowledged);
            let unseen = unseen.min_by_key(|(_, error)| error.reason() == Reason::PeerPending);
            let result = unseen.map_or(Ok(()), |(_, error)| Err(error.clone()));
            // The caller may have stopped waiting.
            let _ = flush.done.send(FlushResult { number, result });
            // Keep only the newest of these errors: a later flush that covers any of them also covers that one.
            while self.errors.range(..=number).nth(1).is_some() {
                self.errors.pop_first();
            }
        }
    }
}
