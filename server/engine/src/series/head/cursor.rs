//! [`HeadCursor`]: visits one snapshot of a [`MemoryHead`] in the order of record keys.

use super::{Content, MemoryHead, PartBuffers, READ_AHEAD_ROWS, Record};
use crate::api::error::EngineError;
use crate::series::record_key::{RECORD_TAIL_BYTES, record_tail};
use std::ops::Range;
use std::sync::Arc;
use tidemark_base::codec::compare_names;

/// A cursor over the records between two keys.
pub(crate) struct HeadCursor {
    head: Arc<MemoryHead>,
    /// The commits that the cursor sees.
    commits: Range<u32>,
    lower: Vec<u8>,
    upper: Option<Vec<u8>>,
    /// The length of the row in `lower`, if the bounds hold no other.
    only_row: Option<usize>,
    may_wait: bool,
    /// `None` before the first move.
    order: Option<Arc<Vec<u32>>>,
    /// No row from this position of `order` on has a visible record within the bounds.
    end: usize,
    row: LoadedRow,
    /// The current one of `row.records`; `None` at the end.
    at: Option<usize>,
    buffers: PartBuffers,
}

#[derive(Default)]
struct LoadedRow {
    /// The row's position in `order`.
    position: usize,
    /// The row, followed by the tail of the current record's key.
    key: Vec<u8>,
    len: usize,
    /// The row's records, sorted by the tail of their key. A tail can repeat.
    records: Vec<([u8; RECORD_TAIL_BYTES], u32)>,
}

impl LoadedRow {
    fn load(&mut self, content: &Content, order: &[u32], position: usize, commits: &Range<u32>) {
        let row = order[position];
        if self.len > 0 && self.position == position {
            return;
        }
        if self.len > 0 && position == self.position + 1 && position.is_multiple_of(READ_AHEAD_ROWS) {
            content.read_ahead(&order[position..]);
        }
        content.key(row).clone_into(&mut self.key);
        (self.position, self.len) = (position, self.key.len());
        let is_visible = |record: &Record| record.first_commit < commits.end && commits.start <= record.last_commit;
        let visible = content.records_of(row).filter(|(_, record)| is_visible(record));
        self.records.clear();
        (self.records).extend(visible.map(|(at, record)| (record_tail(record.family, record.start), at)));
        self.records.sort_unstable();
    }

    /// The number of records before `target`.
    fn before(&self, target: &[u8]) -> usize {
        match target.strip_prefix(&self.key[..self.len]) {
            Some(rest) => self.records.partition_point(|(tail, _)| tail[..] < *rest),
            None if self.key[..self.len] < *target => self.records.len(),
            None => 0,
        }
    }

    /// The position of the first row that can have a record at or after `target`.
    fn locate(&self, content: &Content, order: &[u32], target: &[u8]) -> usize {
        let precedes = |row: &u32| {
            let key = content.key(*row);
            compare_names(key, &target[..key.len().min(target.len())]).is_lt()
        };
        let is_first = |at: &usize| {
            at.checked_sub(1)
                .is_none_or(|before| order.get(before).is_some_and(precedes))
                && !order.get(*at).is_some_and(precedes)
        };
        let near = [self.position, self.position.saturating_sub(1), self.position + 1];
        let near = near.into_iter().find(is_first);
        near.unwrap_or_else(|| order.partition_point(precedes))
    }
}

impl HeadCursor {
    /// Takes a snapshot. `only_row` is the length of the row that `lower` starts with, if `upper` admits no other. A
    /// cursor that may not wait fails with [`EngineError::NotInMemory`] instead of sorting many rows.
    pub(crate) fn new(
        head: Arc<MemoryHead>,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        only_row: Option<usize>,
        may_wait: bool,
    ) -> HeadCursor {
        HeadCursor {
            commits: 0..head.commits(),
            head,
            lower: lower.unwrap_or_default().to_vec(),
            upper: upper.map(<[u8]>::to_vec),
            only_row,
            may_wait,
            order: None,
            end: 0,
            row: LoadedRow::default(),
            at: None,
            buffers: PartBuffers::default(),
        }
    }

    /// Hides the other commits from a new cursor. A record may then turn out to have no parts.
    pub(crate) fn within(mut self, commits: Range<u32>) -> HeadCursor {
        self.commits = commits.start..commits.end.min(self.commits.end);
        self
    }

    /// The key of the current record; `None` at the end.
    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.at.map(|_| &self.row.key[..])
    }

    /// Calls `each` with every part of the current record. The writer waits meanwhile.
    pub(crate) fn for_each_part(&mut self, each: &mut dyn FnMut(&[u8])) {
        let Some(at) = self.at else { return };
        let (content, records) = (self.head.content.read(), &self.row.records[at..]);
        for (_, record) in records.iter().take_while(|(tail, _)| *tail == records[0].0) {
            content.for_each_part(*record, &self.commits, &mut self.buffers, each);
        }
    }

    /// Moves to the first record at or after `target`.
    pub(crate) fn seek(&mut self, target: &[u8]) -> Result<(), EngineError> {
        self.find_order()?;
        let target = std::cmp::max_by(target, &self.lower, |a, b| compare_names(a, b));
        let order = self.order.as_deref().map_or(&[][..], Vec::as_slice);
        let content = self.head.content.read();
        let found = (self.row.locate(&content, order, target)..self.end).find_map(|position| {
            self.row.load(&content, order, position, &self.commits);
            Some(self.row.before(target)).filter(|at| *at < self.row.records.len())
        });
        drop(content);
        self.arrive(found);
        Ok(())
    }

    /// Moves to the next record.
    pub(crate) fn next(&mut self) {
        let Some(at) = self.at else { return };
        let records = &self.row.records;
        let mut found = (at..records.len()).find(|next| records[*next].0 != records[at].0);
        if found.is_none() {
            let order = self.order.as_deref().map_or(&[][..], Vec::as_slice);
            let content = self.head.content.read();
            found = (self.row.position + 1..self.end).find_map(|position| {
                self.row.load(&content, order, position, &self.commits);
                (!self.row.records.is_empty()).then_some(0)
            });
        }
        self.arrive(found);
    }

    /// Moves to the last record before `target`, or to the last of all.
    pub(crate) fn seek_before(&mut self, target: Option<&[u8]>) -> Result<(), EngineError> {
        self.find_order()?;
        let target = target.into_iter().chain(self.upper.as_deref()).min();
        let order = self.order.as_deref().map_or(&[][..], Vec::as_slice);
        let content = self.head.content.read();
        let end = target.map_or(usize::MAX, |target| self.row.locate(&content, order, target) + 1);
        let found = (0..end.min(self.end)).rev().find_map(|position| {
            self.row.load(&content, order, position, &self.commits);
            let before = target.map_or(self.row.records.len(), |target| self.row.before(target));
            let (last, _) = self.row.records[before.checked_sub(1)?];
            self.row.records.iter().position(|(tail, _)| *tail == last)
        });
        drop(content);
        self.arrive(found);
        Ok(())
    }

    fn arrive(&mut self, found: Option<usize>) {
        let row = &mut self.row;
        self.at = found.filter(|at| {
            row.key.truncate(row.len);
            row.key.extend_from_slice(&row.records[*at].0);
            compare_names(&row.key, &self.lower).is_ge() && self.upper.as_ref().is_none_or(|upper| row.key < *upper)
        });
    }

    fn find_order(&mut self) -> Result<(), EngineError> {
        if self.order.is_none() {
            let only = |len: usize| Vec::from_iter(self.head.content.read().find_row(&self.lower[..len]));
            let order = self.only_row.map(only).map(Arc::new);
            let order = order.or_else(|| self.head.sorted_rows(self.may_wait));
            let order = order.ok_or_else(|| EngineError::NotInMemory("the head is unsorted".to_owned()))?;
            // Without this limit, a cursor that sees few commits would load every later row in its search for one.
            self.end = match &self.upper {
                _ if self.commits.is_empty() => 0,
                None => order.len(),
                Some(upper) => {
                    let content = self.head.content.read();
                    order.partition_point(|row| content.key(*row) < &upper[..])
                }
            };
            self.order = Some(order);
        }
        Ok(())
    }
}
