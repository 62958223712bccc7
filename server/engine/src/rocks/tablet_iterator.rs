//! [`TabletIterator`]: the entries of both layouts in key order.

use super::iterator::CellIterator;
use super::series::RocksRowFamilies;
use super::time_index::IndexedRows;
use crate::api::{CancelCheck, EngineError};
use crate::key;
use crate::read::iterator::{Cancellable, Covering, EntryIterator, Placement};
use crate::read::selection::Selection;
use crate::read::values::Comparison;
use crate::series::iterator::SeriesIterator;
use crate::series::merging_iterator::MergingIterator;
use tidemark_base::{CommitTs, FamilyId, TimestampRange};

/// Iterates over all entries of a tablet. A tablet without series records skips the merging iterator.
pub(super) enum TabletIterator<'a> {
    Cells(CellIterator<'a>),
    Both(Box<MergingIterator<CellIterator<'a>, SeriesIterator<RocksRowFamilies<'a>>>>),
}

impl<'a> TabletIterator<'a> {
    /// Makes the iterator cancellable. It also checks `should_continue` per row family and time block, because one move
    /// may pass many that a read does not select.
    pub(super) fn cancellable(mut self, should_continue: CancelCheck<'a>) -> Cancellable<'a, Self> {
        if let TabletIterator::Both(both) = &mut self {
            both.second_mut().row_families_mut().should_continue = should_continue;
        }
        Cancellable::new(self, should_continue)
    }

    /// Allows it to pass over the rows that have no cell within `times`.
    pub(super) fn list_rows_within(&mut self, times: TimestampRange, indexed: Option<IndexedRows<'a>>) {
        if let TabletIterator::Both(both) = self {
            both.second_mut().row_families_mut().skip_rows_outside(times);
        }
        self.cells().indexed_rows = indexed.map(Box::new);
    }

    fn cells(&mut self) -> &mut CellIterator<'a> {
        match self {
            TabletIterator::Cells(cells) => cells,
            TabletIterator::Both(both) => both.first_mut(),
        }
    }
}

/// Delegates a call to the active variant.
macro_rules! on {
    ($self:ident, $iter:ident => $call:expr) => {
        match $self {
            TabletIterator::Cells($iter) => $call,
            TabletIterator::Both($iter) => $call,
        }
    };
}

impl EntryIterator for TabletIterator<'_> {
    fn restrict(&mut self, selection: &dyn Fn() -> Selection) {
        on!(self, iter => iter.restrict(selection))
    }

    fn seek(&mut self, key: &[u8]) {
        on!(self, iter => iter.seek(key))
    }

    fn seek_before(&mut self, key: &[u8]) {
        on!(self, iter => iter.seek_before(key))
    }

    fn seek_last(&mut self) {
        on!(self, iter => iter.seek_last())
    }

    fn next(&mut self) {
        on!(self, iter => iter.next())
    }

    fn skip_rows(&mut self, from: &[u8]) -> bool {
        let Some(mut row) = self.cells().first_indexed_row(from) else {
            return false;
        };
        if let TabletIterator::Both(both) = self {
            let series = both.second_mut();
            series.seek(from);
            if let Some((key, _)) = series.entry() {
                // The start of the row, so that its tombstones are read.
                let start = key::escaped_len(key).map_or(from, |length| &key[..length]);
                row = row.min(start.to_vec());
            }
        }
        self.seek(&row);
        true
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        on!(self, iter => iter.entry())
    }

    fn status(&self) -> Result<(), EngineError> {
        on!(self, iter => iter.status())
    }

    fn corruption(&self, message: String) -> EngineError {
        on!(self, iter => iter.corruption(message))
    }

    fn placement(&self) -> Placement {
        on!(self, iter => iter.placement())
    }

    fn run(&mut self) -> usize {
        on!(self, iter => iter.run())
    }

    fn run_cell(&self, n: usize, value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        on!(self, iter => iter.run_cell(n, value))
    }

    fn skip_run(&mut self, n: usize) {
        on!(self, iter => iter.skip_run(n))
    }

    fn finish_run(&mut self, n: usize, comparison: Comparison) {
        on!(self, iter => iter.finish_run(n, comparison))
    }

    fn skip_column(&mut self) {
        on!(self, iter => iter.skip_column())
    }

    fn skip_deleted(&mut self, tombstone: Covering) {
        on!(self, iter => iter.skip_deleted(tombstone))
    }

    fn versions_max(&mut self) -> u64 {
        on!(self, iter => iter.versions_max())
    }

    fn misplaced(&self, family: FamilyId) -> bool {
        on!(self, iter => iter.misplaced(family))
    }
}
