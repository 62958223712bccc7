//! Counts incomplete and failed writes, and completes the flushes that wait for them.
//!
//! Every write carries the number of the next flush, and its failure is counted under that number. So a flush reports
//! on exactly the writes before it, regardless of their completion order. Its result has the totals since the writer
//! began, from which each caller subtracts those that it has seen.

use crate::error::{ClientError, Tally};
use crate::writer::pending::{Flush, FlushResult};
use std::collections::VecDeque;

/// The writes between two flushes.
#[derive(Debug, Default)]
struct Interval {
    incomplete: usize,
    failed: Tally,
}

/// The pending flushes of one writer. They are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    completed: FlushResult,
    pending: VecDeque<(Flush, Interval)>,
    unflushed: Interval,
}

impl Flushes {
    /// Counts a new write, and returns the number of the flush that will cover it.
    pub(super) fn add_write(&mut self) -> u64 {
        self.unflushed.incomplete += 1;
        self.completed.number + self.pending.len() as u64 + 1
    }

    /// Records the completion of a write that flush `number` covers.
    pub(super) fn complete_write(&mut self, number: u64, error: Option<&ClientError>) {
        let interval = self.interval(number);
        interval.incomplete -= 1;
        if let Some(error) = error {
            interval.failed.add(error, 1);
        }
        self.complete_flushes();
    }

    /// Counts rows that have failed after their acknowledgement. Returns the flush that reports them: the next to end.
    pub(super) fn add_lost(&mut self, error: &ClientError, rows: u64) -> u64 {
        let number = self.completed.number + 1;
        self.interval(number).failed.add(error, rows);
        number
    }

    pub(super) fn push(&mut self, flush: Flush) {
        self.pending.push_back((flush, std::mem::take(&mut self.unflushed)));
        self.complete_flushes();
    }

    /// Whether a flush is waiting, and flush `number` has been requested.
    pub(super) fn is_awaited(&self, number: u64) -> bool {
        !self.pending.is_empty() && number <= self.completed.number + self.pending.len() as u64
    }

    /// Whether all writes have completed.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.unflushed.incomplete == 0
    }

    fn interval(&mut self, number: u64) -> &mut Interval {
        match self.pending.get_mut((number - self.completed.number - 1) as usize) {
            Some((_, interval)) => interval,
            None => &mut self.unflushed,
        }
    }

    fn complete_flushes(&mut self) {
        while self
            .pending
            .front()
            .is_some_and(|(_, interval)| interval.incomplete == 0)
            && let Some((flush, mut interval)) = self.pending.pop_front()
        {
            interval.failed.include(&self.completed.failed);
            self.completed.failed = interval.failed;
            self.completed.number += 1;
            // The caller may have stopped waiting.
            let _ = flush.send(self.completed.clone());
        }
    }
}
