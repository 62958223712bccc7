//! [`Head`]: reads the slices on disk and the heads in memory through one kind of cursor.

use super::head_summary::state::Position;
use super::store::SeriesReader;
use super::version::Slice;
use crate::api::EngineError;
use crate::rocks::db::Database;
use crate::rocks::keys::Keys;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::head::{HeadCursor, MemoryHead};
use crate::series::joined::for_each_value;
use crate::series::newest_points::extend_span;
use crate::series::parts::Parts;
use crate::series::time_spans::TimeSpans;
use std::ops::Range;
use std::sync::Arc;
use tidemark_base::TimestampRange;

/// A cursor over a slice on disk, with its timestamps, or over a head in memory.
pub(super) enum Head<'a> {
    Disk(Keys<'a>, Arc<TimeSpans>),
    Memory(HeadCursor),
}

impl Head<'_> {
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self {
            Head::Disk(keys, _) => keys.key(),
            Head::Memory(cursor) => cursor.key(),
        }
    }

    pub(super) fn seek(&mut self, target: &[u8]) -> Result<(), EngineError> {
        match self {
            Head::Disk(keys, _) => keys.seek(target),
            Head::Memory(cursor) => cursor.seek(target),
        }
    }

    pub(super) fn seek_before(&mut self, target: Option<&[u8]>) -> Result<(), EngineError> {
        match self {
            Head::Disk(keys, _) => keys.seek_before(target),
            Head::Memory(cursor) => cursor.seek_before(target),
        }
    }

    pub(super) fn next(&mut self) -> Result<(), EngineError> {
        match self {
            Head::Disk(keys, _) => keys.next(),
            Head::Memory(cursor) => {
                cursor.next();
                Ok(())
            }
        }
    }

    /// False if it is known to have no cell within `times`.
    pub(super) fn may_hold(&self, times: TimestampRange) -> bool {
        match self {
            Head::Disk(_, spans) => spans.overlaps(times),
            Head::Memory(_) => true,
        }
    }

    /// The timestamps of a row family in a head of raw points; `None` if it has none.
    pub(super) fn span_of(&mut self, row_family: &[u8], db: &Database) -> Result<Option<TimestampRange>, EngineError> {
        let mut span = None;
        self.seek(row_family)?;
        while self.key().is_some_and(|key| key.starts_with(row_family)) {
            let mut extended = Ok(());
            self.for_each_part(&mut |part| extended = extended.and(extend_span(&mut span, part)));
            extended.map_err(|e| db.corruption(format!("{e}: series records at {row_family:02x?}")))?;
            self.next()?;
        }
        Ok(span)
    }

    /// Calls `each` with the parts of the current record.
    pub(super) fn for_each_part(&mut self, each: &mut dyn FnMut(&[u8])) {
        match self {
            Head::Disk(keys, _) => keys.entry().into_iter().for_each(|(_, part)| each(part)),
            Head::Memory(cursor) => cursor.for_each_part(each),
        }
    }
}

/// Replaces `key` with that of the first record of any of the heads. Returns false at the end.
pub(super) fn first_key(heads: &[Head<'_>], key: &mut Vec<u8>) -> bool {
    let first = heads.iter().filter_map(Head::key).min();
    first.inspect(|first| (*first).clone_into(key)).is_some()
}

/// Moves the heads past the record at [`first_key`]. Replaces `parts`, if given, with its blocks and runs of points.
pub(super) fn take_record(
    heads: &mut [Head<'_>],
    key: &[u8],
    mut parts: Option<&mut Parts>,
) -> Result<(), EngineError> {
    if let Some(parts) = &mut parts {
        parts.clear();
    }
    for head in heads.iter_mut().filter(|head| head.key() == Some(key)) {
        if let Some(parts) = &mut parts {
            head.for_each_part(&mut |part| push_values(parts, part));
        }
        head.next()?;
    }
    Ok(())
}

pub(super) fn push_values(parts: &mut Parts, part: &[u8]) {
    let pushed = for_each_value(part, |value| {
        parts.push(value);
        Ok(())
    });
    // Whoever decodes it reports that it is malformed.
    if pushed.is_err() {
        parts.push(part);
    }
}

impl<'a> SeriesReader<'a, '_> {
    /// A cursor over the tablet's own rows in a head.
    pub(super) fn memory_cursor(&self, head: &Arc<MemoryHead>, view: &ReadView<'_>) -> Head<'a> {
        Head::Memory(self.head_cursor(head, view))
    }

    /// Cursors over the commits to the heads in memory that lie between two positions.
    pub(super) fn memory_cursors(&self, view: &ReadView<'_>, between: Range<Position>) -> Vec<Head<'a>> {
        let mut cursors = Vec::new();
        for head in &self.version.heads {
            let commits = between.start.commits_of(head.keys.start)..between.end.commits_of(head.keys.start);
            if commits.start < commits.end.min(head.memory.commits()) {
                cursors.push(Head::Memory(self.head_cursor(&head.memory, view).within(commits)));
            }
        }
        cursors
    }

    /// Cursors over the slices that may have cells within `times`.
    pub(super) fn slice_cursors(&self, view: &ReadView<'_>, times: TimestampRange) -> Vec<Head<'a>> {
        let slices = self.version.slices.iter().filter(|slice| slice.times.overlaps(times));
        slices.map(|slice| self.slice_cursor(slice, view)).collect()
    }

    fn head_cursor(&self, head: &Arc<MemoryHead>, view: &ReadView<'_>) -> HeadCursor {
        let own = &self.version.rows;
        let mut lower = view.lower.unwrap_or_default();
        let mut upper = view.upper.into_iter().chain(own.upper.as_deref()).min();
        let only_row = view.only_row();
        if lower < &own.lower[..] {
            match only_row {
                Some(_) => upper = Some(lower),
                None => lower = &own.lower,
            }
        }
        let may_wait = view.mode != ReadMode::MemoryOnly;
        HeadCursor::new(head.clone(), Some(lower), upper, only_row, may_wait)
    }

    pub(super) fn slice_cursor(&self, slice: &Slice, view: &ReadView<'_>) -> Head<'a> {
        Head::Disk(self.head_keys(slice.number, view), slice.times.clone())
    }

    /// True if a head that has journal entries before `end` holds one of these records.
    pub(super) fn is_in_memory<'k>(
        &self,
        mut records: impl Iterator<Item = &'k [u8]>,
        end: u64,
    ) -> Result<bool, EngineError> {
        let view = ReadView::all(ReadMode::Bulk);
        let heads = self.version.heads.iter().filter(|head| head.keys.start < end);
        let mut heads = Vec::from_iter(heads.map(|head| self.memory_cursor(&head.memory, &view)));
        records.try_fold(false, |found, record| {
            heads.iter_mut().try_for_each(|head| head.seek(record))?;
            Ok(found || heads.iter().any(|head| head.key() == Some(record)))
        })
    }
}

#[cfg(test)]
#[path = "head_tests.rs"]
mod tests;
