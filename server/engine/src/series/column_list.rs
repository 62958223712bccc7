//! [`ColumnList`]: the qualifiers of one row and family, each with the span of the time blocks that may hold it.

use super::block::{self, BLOCK};
use super::directory::ColumnBounds;
use super::joined::for_each_value;
use super::point::Points;
use hashbrown::HashMap;
use std::ops::Range;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, same_name};

/// A column, with bounds for the starts of its time blocks.
pub(super) struct ListedColumn {
    pub(super) qualifier: Vec<u8>,
    pub(super) oldest: i64,
    pub(super) newest: i64,
    /// No sealed cell was committed later.
    pub(super) sealed_commit_ts: CommitTs,
    /// The starts of time blocks that a tombstone covers, and its commit timestamp.
    pub(super) deleted: (Range<i64>, CommitTs),
}

/// Collects columns. Call [`ColumnList::finish`] before reading them.
#[derive(Default)]
pub(super) struct ColumnList {
    columns: Vec<ListedColumn>,
    /// Covers a prefix of `columns`. It stays empty while they arrive in order, as they nearly always do.
    index: HashMap<Vec<u8>, usize>,
    is_unsorted: bool,
    /// The index that is tried first: points and blocks tend to list the same columns in the same order.
    next: usize,
}

impl ColumnList {
    pub(super) fn clear(&mut self) {
        self.columns.clear();
        self.index.clear();
        self.is_unsorted = false;
    }

    /// Notes that a column may have cells in the time blocks that start from `oldest` to `newest`.
    pub(super) fn add(&mut self, qualifier: &[u8], oldest: i64, newest: i64) -> &mut ListedColumn {
        let expected = if self.next < self.columns.len() { self.next } else { 0 };
        let found = match self.columns.get(expected) {
            Some(column) if same_name(&column.qualifier, qualifier) => Some(expected),
            _ => self.find(qualifier),
        };
        let at = found.unwrap_or_else(|| {
            self.is_unsorted |= self.columns.last().is_some_and(|last| last.qualifier[..] > *qualifier);
            self.columns.push(ListedColumn {
                qualifier: qualifier.to_vec(),
                oldest,
                newest,
                sealed_commit_ts: CommitTs::MAX,
                deleted: (0..0, CommitTs::MIN),
            });
            self.columns.len() - 1
        });
        let column = &mut self.columns[at];
        column.oldest = column.oldest.min(oldest);
        column.newest = column.newest.max(newest);
        self.next = at + 1;
        column
    }

    /// Adds a column of the directory entry.
    pub(super) fn add_sealed(&mut self, qualifier: &[u8], bounds: ColumnBounds) {
        self.add(qualifier, i64::MIN, bounds.newest_start).sealed_commit_ts = bounds.greatest_commit_ts;
    }

    fn find(&mut self, qualifier: &[u8]) -> Option<usize> {
        if !self.is_unsorted {
            let found = self.columns.binary_search_by(|c| c.qualifier[..].cmp(qualifier));
            return found.ok();
        }
        for (at, column) in self.columns.iter().enumerate().skip(self.index.len()) {
            self.index.insert(column.qualifier.clone(), at);
        }
        self.index.get(qualifier).copied()
    }

    /// Adds the selected columns of some parts of the time block that begins at `start`, without decoding values.
    pub(super) fn add_parts<'a>(
        &mut self,
        parts: impl Iterator<Item = &'a [u8]>,
        start: i64,
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Malformed> {
        let mut listed = None;
        let mut add = |value: &'a [u8]| {
            if value.first() == Some(&BLOCK) {
                return block::for_each_segment(value, |segment| {
                    for column in segment
                        .columns()
                        .iter()
                        .filter(|column| is_selected(column.qualifier()))
                    {
                        self.add(column.qualifier(), start, start);
                    }
                    Ok(())
                });
            }
            let points = Points::parse(value)?;
            if listed.replace(points.shape) != Some(points.shape) {
                for column in points.columns() {
                    let (qualifier, _) = column?;
                    if is_selected(qualifier) {
                        self.add(qualifier, start, start);
                    }
                }
            }
            Ok(())
        };
        parts.into_iter().try_for_each(|part| for_each_value(part, &mut add))
    }

    /// Sorts the columns by qualifier and drops those for which `keep` returns false.
    pub(super) fn finish(&mut self, keep: impl FnMut(&ListedColumn) -> bool) {
        self.columns.retain(keep);
        if self.is_unsorted {
            self.columns.sort_unstable_by(|a, b| a.qualifier.cmp(&b.qualifier));
        }
    }

    pub(super) fn get(&self) -> &[ListedColumn] {
        &self.columns
    }

    pub(super) fn set_deleted(&mut self, column: usize, starts: Range<i64>, commit_ts: CommitTs) {
        self.columns[column].deleted = (starts, commit_ts);
    }
}
