//! [`EntryIterator`]: the seekable iterator over stored entries that the scanner and GC consume.
//!
//! It is implemented over RocksDB, over an in-memory map and over series records.

use crate::api::cursor::CancelCheck;
use crate::api::error::EngineError;
use crate::read::selection::Selection;
use crate::read::values::Comparison;
use tidemark_base::{CommitTs, FamilyId};

/// A tombstone that covers the current cell, and the older ones of its column down to the timestamp `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Covering {
    pub(crate) from: i64,
    pub(crate) commit_ts: CommitTs,
}

impl Covering {
    /// The one that is likely to delete the most.
    pub(crate) fn widest(tombstones: impl Iterator<Item = Covering>) -> Option<Covering> {
        tombstones.min_by_key(|tombstone| (tombstone.from, std::cmp::Reverse(tombstone.commit_ts)))
    }
}

/// Iterates over a snapshot of the row entries in key order.
pub(crate) trait EntryIterator: Send {
    /// Allows the iterator to omit cells outside the selection, but no tombstones.
    fn restrict(&mut self, _selection: &dyn Fn() -> Selection) {}
    /// Moves to the first entry at or after `key`.
    fn seek(&mut self, key: &[u8]);
    /// Moves to some entry of the last row before `key`, which is a row prefix and never a complete key.
    fn seek_before(&mut self, key: &[u8]);
    /// Moves to some entry of the last row.
    fn seek_last(&mut self);
    /// Moves to the next entry.
    fn next(&mut self);
    /// Moves to a row at or after `from`, and passes over only rows that have no cell in the read's time range.
    /// Returns false, without moving, if it does not know which those are.
    fn skip_rows(&mut self, _from: &[u8]) -> bool {
        false
    }
    /// The current key and stored value; `None` at the end or after an error.
    fn entry(&self) -> Option<(&[u8], &[u8])>;
    /// The error that ended the iteration, if any.
    fn status(&self) -> Result<(), EngineError>;
    /// Builds a corruption error that names the underlying storage.
    fn corruption(&self, message: String) -> EngineError;
    /// The layouts in which the current entry is stored.
    fn placement(&self) -> Placement {
        Placement::CELL
    }
    /// The length of the *run* that starts at the current entry, or 0 if unknown. A run is a sequence of consecutive
    /// cells of one column, newest first, each the only entry at its coordinate. The scanner reads a run without
    /// decoding keys. The iterator stays at the start of the run until [`Self::skip_run`].
    fn run(&mut self) -> usize {
        0
    }
    /// Returns the timestamp and commit timestamp of the run's `n`th cell (from 0) and appends its value to `value`.
    /// Returns `None` past the end of the run.
    fn run_cell(&self, _n: usize, _value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        None
    }
    /// Skips the first `n` entries of the run.
    fn skip_run(&mut self, n: usize) {
        (0..n).for_each(|_| self.next());
    }
    /// Skips all `n` entries of the run, and perhaps further cells of its column that do not pass the comparison.
    fn finish_run(&mut self, n: usize, _comparison: Comparison) {
        self.skip_run(n);
    }
    /// Skips the rest of the run's column, which may extend beyond the run.
    fn skip_column(&mut self) {}
    /// Allows later moves to omit the cells of the current column that this tombstone deletes.
    fn skip_deleted(&mut self, _tombstone: Covering) {}
    /// Returns an upper bound on the entries that the read needs of any column of a row's family. The iterator must be
    /// at the first entry of that family.
    fn versions_max(&mut self) -> u64 {
        u64::MAX
    }
    /// True if the current entry, which belongs to `family`, should be moved to another column family.
    fn misplaced(&self, _family: FamilyId) -> bool {
        false
    }
}

/// The layouts in which an entry is stored. It may be in both, with the same key and meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    /// Stored as its own key-value pair.
    pub(crate) cell: bool,
    /// Stored inside a series record.
    pub(crate) series: bool,
}

impl Placement {
    /// The entry is stored only as its own key-value pair.
    pub(crate) const CELL: Placement = Placement {
        cell: true,
        series: false,
    };
    /// The entry is stored only inside a series record.
    pub(crate) const SERIES: Placement = Placement {
        cell: false,
        series: true,
    };
}

/// Wraps an iterator so that it fails with [`EngineError::Cancelled`] once the [`CancelCheck`] returns false. The check
/// runs per entry instead of per returned cell, because a filter that matches nothing scans just as long.
pub(crate) struct Cancellable<'a, S> {
    iter: S,
    should_continue: CancelCheck<'a>,
    cancelled: bool,
}

impl<'a, S> Cancellable<'a, S> {
    pub(crate) fn new(iter: S, should_continue: CancelCheck<'a>) -> Cancellable<'a, S> {
        Cancellable {
            iter,
            should_continue,
            cancelled: false,
        }
    }

    /// The inner iterator, unless the scan has been cancelled.
    fn unless_cancelled(&mut self) -> Option<&mut S> {
        self.cancelled = self.cancelled || !(self.should_continue)();
        (!self.cancelled).then_some(&mut self.iter)
    }
}

impl<S: EntryIterator> EntryIterator for Cancellable<'_, S> {
    fn restrict(&mut self, selection: &dyn Fn() -> Selection) {
        self.iter.restrict(selection);
    }

    fn seek(&mut self, key: &[u8]) {
        if let Some(iter) = self.unless_cancelled() {
            iter.seek(key);
        }
    }

    fn seek_before(&mut self, key: &[u8]) {
        if let Some(iter) = self.unless_cancelled() {
            iter.seek_before(key);
        }
    }

    fn skip_rows(&mut self, from: &[u8]) -> bool {
        self.unless_cancelled().is_some_and(|iter| iter.skip_rows(from))
    }

    fn seek_last(&mut self) {
        if let Some(iter) = self.unless_cancelled() {
            iter.seek_last();
        }
    }

    fn next(&mut self) {
        if let Some(iter) = self.unless_cancelled() {
            iter.next();
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        if self.cancelled { None } else { self.iter.entry() }
    }

    fn status(&self) -> Result<(), EngineError> {
        if self.cancelled {
            Err(EngineError::Cancelled)
        } else {
            self.iter.status()
        }
    }

    fn corruption(&self, message: String) -> EngineError {
        self.iter.corruption(message)
    }

    fn placement(&self) -> Placement {
        self.iter.placement()
    }

    fn run(&mut self) -> usize {
        self.iter.run()
    }

    fn run_cell(&self, n: usize, value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        self.iter.run_cell(n, value)
    }

    fn skip_run(&mut self, n: usize) {
        if let Some(iter) = self.unless_cancelled() {
            iter.skip_run(n);
        }
    }

    fn finish_run(&mut self, n: usize, comparison: Comparison) {
        if let Some(iter) = self.unless_cancelled() {
            iter.finish_run(n, comparison);
        }
    }

    fn skip_column(&mut self) {
        if let Some(iter) = self.unless_cancelled() {
            iter.skip_column();
        }
    }

    fn skip_deleted(&mut self, tombstone: Covering) {
        self.iter.skip_deleted(tombstone);
    }

    fn versions_max(&mut self) -> u64 {
        self.iter.versions_max()
    }

    fn misplaced(&self, family: FamilyId) -> bool {
        self.iter.misplaced(family)
    }
}

/// Lends an iterator over cell records to a scanner.
impl<S: EntryIterator> EntryIterator for &mut S {
    fn seek(&mut self, key: &[u8]) {
        S::seek(self, key);
    }

    fn seek_before(&mut self, key: &[u8]) {
        S::seek_before(self, key);
    }

    fn seek_last(&mut self) {
        S::seek_last(self);
    }

    fn next(&mut self) {
        S::next(self);
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        S::entry(self)
    }

    fn status(&self) -> Result<(), EngineError> {
        S::status(self)
    }

    fn corruption(&self, message: String) -> EngineError {
        S::corruption(self, message)
    }

    // A call on a `&mut S` finds these before the methods of `S`, so the defaults would hide those.
    fn placement(&self) -> Placement {
        S::placement(self)
    }

    fn run_cell(&self, n: usize, value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        S::run_cell(self, n, value)
    }

    fn misplaced(&self, family: FamilyId) -> bool {
        S::misplaced(self, family)
    }
}

/// How many entries to step over before a seek is cheaper: a step costs about 0.3 µs, a seek 5 to 10 µs.
const STEPS_MAX: usize = 12;

/// Adapts how many steps [`skip_to`] tries before it seeks, based on recent skips. Otherwise a read of the latest of
/// many versions would waste steps in every column.
#[derive(Debug)]
pub(crate) struct SeekHeuristic {
    steps: usize,
}

impl Default for SeekHeuristic {
    fn default() -> SeekHeuristic {
        SeekHeuristic { steps: STEPS_MAX }
    }
}

/// Moves forward to the first entry at or after `target`: by stepping if it is near, otherwise by seeking.
pub(crate) fn skip_to<S: EntryIterator>(
    iter: &mut S,
    target: &[u8],
    visited: &mut u64,
    seek_heuristic: &mut SeekHeuristic,
) {
    // In series data a seek within the row and family is cheap, whereas a step may load an older time block.
    let steps = if iter.placement().series {
        0
    } else {
        seek_heuristic.steps
    };
    for _ in 0..steps {
        match iter.entry() {
            Some((key, value)) if key < target => *visited += (key.len() + value.len()) as u64,
            _ => {
                seek_heuristic.steps = STEPS_MAX.min(seek_heuristic.steps * 2);
                return;
            }
        }
        iter.next();
    }
    if iter.entry().is_some_and(|(key, _)| key < target) {
        iter.seek(target);
        if steps > 0 {
            seek_heuristic.steps = (steps / 2).max(1);
        }
    }
}
