//! The heads in memory and their journal (ADR 67).
//!
//! ```text
//! commit   one journal entry in the RocksDB batch, and then the same writes appended to the open head
//! freeze   opens the next head; a seal, a spill or a checkpoint does this first
//! drop     deletes the head's journal entries and forgets it, in one step for readers
//! open     appends the whole journal to one head
//! ```
//! INV-106: the journal holds what the heads in memory hold. RocksDB may flush whenever it likes, and the applied index
//! that it then makes durable never gets ahead of the series data.

use super::keys::Keys;
use super::slices::SPILL_FLUSH_BYTES_MIN;
use super::state::Journaled;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::head::{HeadCursor, MemoryHead};
use crate::series::joined::for_each_value;
use crate::series::journal::Write;
use crate::series::parts::Parts;
use crate::series::slicing::HeadSample;
use crate::series::time_spans::TimeSpans;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;
use tidemark_runtime::mutant;

/// Each checkpoint freezes a head, and a read looks into all of them. More than this are spilled.
const HEADS_MAX: usize = 8;
/// A flush without a spill must leave room for this fraction of the budget, so that flushes do not get ever smaller.
const FLUSH_ROOM_DIVISOR: u64 = 32;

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
    key: &mut Vec<u8>,
    mut parts: Option<&mut Parts>,
) -> Result<(), EngineError> {
    let length = key.len();
    key.push(0);
    if let Some(parts) = &mut parts {
        parts.clear();
    }
    for head in heads.iter_mut().filter(|head| head.key() == Some(&key[..length])) {
        if let Some(parts) = &mut parts {
            head.for_each_part(&mut |part| push_values(parts, part));
        }
        head.seek(key)?;
    }
    key.pop();
    Ok(())
}

fn push_values(parts: &mut Parts, part: &[u8]) {
    let pushed = for_each_value(part, |value| {
        parts.push(value);
        Ok(())
    });
    // Whoever decodes it reports that it is malformed.
    if pushed.is_err() {
        parts.push(part);
    }
}

impl RocksEngine {
    /// A cursor over the tablet's own rows in a head.
    pub(super) fn memory_cursor<'a>(&self, head: &Arc<MemoryHead>, view: &ReadView<'_>) -> Head<'a> {
        let own = self.series.rows.load();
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
        Head::Memory(HeadCursor::new(head.clone(), (Some(lower), upper), only_row, may_wait))
    }

    /// Rebuilds the head from the journal. It spills meanwhile if the node has less memory than it had.
    pub(super) fn replay_journal(&self) -> Result<(), EngineError> {
        let first = (Arc::new(MemoryHead::new(self.shared.head_bytes.clone())), 0..u64::MAX);
        self.series.heads.store(Arc::new(vec![first]));
        let journal = self.db.raw_iterator_cf_opt(self.journal_cf(), ReadMode::Bulk.options());
        let mut entries = Keys::new(self, journal, &[], 0);
        entries.seek(&[])?;
        let lent = self.take_lent_heads()?;
        while let Some((key, writes)) = entries.entry() {
            let malformed = |e: Malformed| self.corruption(format!("{e}: journal entry {key:02x?}"));
            let number = key.try_into().map_err(|_| malformed(Malformed("invalid key")))?;
            let number = u64::from_be_bytes(number);
            if let Some(lent) = lent.iter().find(|(_, keys)| keys.contains(&number)) {
                self.adopt_head(lent.clone());
                entries.seek(&lent.1.end.to_be_bytes())?;
                continue;
            }
            self.series.journal_end.store(number + 1, Ordering::Release);
            let head = self.open_head();
            let mut load = self.series.load.lock();
            let count = |write: &Write<'_>| {
                let bytes = write.row.len() + write.header.len() + write.body.len();
                load.inherit(bytes as u64, Some(write.start));
            };
            mutant!(JournalNotReplayed => break);
            head.append(writes, count).map_err(malformed)?;
            drop(load);
            let is_short = self.shared.memtables_bytes() > self.shared.memtables_bytes_max();
            if is_short && head.bytes() >= SPILL_FLUSH_BYTES_MIN {
                self.spill(false)?;
            }
            entries.next()?;
        }
        Ok(())
    }

    /// Takes a frozen head in place of its journal entries, which come next.
    fn adopt_head(&self, (head, keys): Journaled) {
        self.freeze_head();
        self.series.journal_end.store(keys.end, Ordering::Release);
        self.series
            .load
            .lock()
            .inherit(head.bytes(), HeadSample::of(&head).median());
        let mut heads = Vec::clone(&self.series.heads.load());
        let open = heads.pop().map(|(open, _)| (open, keys.end..u64::MAX));
        heads.push((head, keys));
        heads.extend(open);
        self.series.heads.store(Arc::new(heads));
    }

    pub(super) fn open_head(&self) -> Arc<MemoryHead> {
        let heads = self.series.heads.load();
        heads.last().expect("opening the engine creates a head").0.clone()
    }

    /// Adds a journal entry to a batch. The caller holds the writer lock until it has called [`Self::append_to_head`].
    pub(in crate::rocks) fn journal(&self, batch: &mut rocksdb::WriteBatch, writes: &[u8]) {
        let number = self.series.journal_end.load(Ordering::Acquire);
        batch.put_cf(self.journal_cf(), number.to_be_bytes(), writes);
    }

    /// Makes the writes of a committed journal entry visible. The caller holds the snapshot guard.
    pub(in crate::rocks) fn append_to_head(&self, writes: &[u8]) -> Result<(), EngineError> {
        self.series.journal_end.fetch_add(1, Ordering::AcqRel);
        let (mut load, mut family) = (self.series.load.lock(), (FamilyId(0), 1));
        let appended = self.open_head().append(writes, |write| {
            if family.0 != write.family {
                family = (write.family, self.block_micros_of(write.family).unwrap_or(1));
            }
            let bytes = write.row.len() + write.header.len() + write.body.len();
            load.record(family.0, family.1, write.start, bytes as u64);
            load.sample(write.row, write.family, write.start, usize::from(write.is_point()));
        });
        appended.map_err(|e| self.poison(format!("a journal entry is malformed: {e}")))
    }

    /// Opens the next head, unless the open one is empty. Returns the first journal key of the open head. The caller
    /// holds the writer lock.
    pub(super) fn freeze_head(&self) -> u64 {
        let _snapshot_guard = self.ranges.write();
        let mut heads = Vec::clone(&self.series.heads.load());
        let end = self.series.journal_end.load(Ordering::Acquire);
        let Some((head, keys)) = heads.last_mut().filter(|(head, _)| head.bytes() > 0) else {
            return heads.last().map_or(0, |(_, keys)| keys.start);
        };
        keys.end = end;
        head.freeze();
        heads.push((Arc::new(MemoryHead::new(self.shared.head_bytes.clone())), end..u64::MAX));
        self.series.heads.store(Arc::new(heads));
        end
    }

    /// Drops the frozen heads whose journal keys start in `keys`, in one write with `batch`. `then` runs before a
    /// reader can see that. The caller holds the editing lock.
    pub(super) fn drop_heads(
        &self,
        keys: Range<u64>,
        mut batch: rocksdb::WriteBatch,
        then: impl FnOnce(),
    ) -> Result<(), EngineError> {
        let writer = self.lock_writer()?;
        let heads = self.series.heads.load_full();
        let (dropped, kept): (Vec<_>, Vec<_>) = heads.iter().cloned().partition(|(_, of)| keys.contains(&of.start));
        for (_, keys) in &dropped {
            batch.delete_range_cf(self.journal_cf(), keys.start.to_be_bytes(), keys.end.to_be_bytes());
        }
        let bytes = batch.size_in_bytes() as u64;
        let snapshot_guard = self.ranges.write();
        self.write_raw(batch)?;
        self.series.heads.store(Arc::new(kept));
        then();
        self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        // Freeing a large head takes milliseconds.
        drop((snapshot_guard, writer));
        Ok(())
    }

    /// The memory of the heads that a flush would spill, and of all. A failed spill leaves more than the open head.
    pub(in crate::rocks) fn measure_heads(&self) -> (u64, u64) {
        let heads = self.series.heads.load();
        let from = |start: u64| {
            let later = heads.iter().filter(|(_, keys)| keys.start >= start);
            later.map(|(head, _)| head.bytes()).sum()
        };
        (from(self.series.sealed_journal_end.load(Ordering::Acquire)), from(0))
    }

    /// True if the node is short of memory, and flushing the memtables alone would not help. The journal takes about as
    /// much as the head, and is never read, while a spilled row costs twice as much to read.
    pub(in crate::rocks) fn needs_spill(&self) -> bool {
        let (used, budget) = (self.shared.memtables_bytes(), self.shared.memtables_bytes_max());
        // The node asks for flushes from two thirds of the budget on.
        let Some(excess) = used.checked_sub(budget / 3 * 2) else {
            return false;
        };
        let head = self.measure_heads().0;
        let memtables = self.measure_memtables().0.saturating_sub(head);
        memtables < head.min(excess + budget / FLUSH_ROOM_DIVISOR)
    }

    /// True if the heads should be spilled although memory is not short: they are too many, or a record is too large.
    pub(super) fn is_head_oversized(&self) -> bool {
        let heads = self.series.heads.load();
        let start = self.series.sealed_journal_end.load(Ordering::Acquire);
        let mut unsealed = heads.iter().filter(|(_, keys)| keys.start >= start);
        unsealed.clone().count() > HEADS_MAX || unsealed.any(|(head, _)| head.is_oversized())
    }

    /// The first journal key that a head in memory may hold.
    pub(in crate::rocks) fn journal_start(&self) -> u64 {
        self.series.heads.load().first().map_or(0, |(_, keys)| keys.start)
    }

    /// The key of the next journal entry.
    pub(in crate::rocks) fn journal_end(&self) -> u64 {
        self.series.journal_end.load(Ordering::Acquire)
    }

    /// True if a head that has journal entries before `end` holds one of these records.
    pub(super) fn is_in_memory<'k>(
        &self,
        mut records: impl Iterator<Item = &'k [u8]>,
        end: u64,
    ) -> Result<bool, EngineError> {
        let heads = self.series.heads.load_full();
        let heads = heads.iter().filter(|(_, keys)| keys.start < end);
        let mut heads = Vec::from_iter(heads.map(|(head, _)| self.memory_cursor(head, &ReadView::all(ReadMode::Bulk))));
        records.try_fold(false, |found, record| {
            heads.iter_mut().try_for_each(|head| head.seek(record))?;
            Ok(found || heads.iter().any(|head| head.key() == Some(record)))
        })
    }
}

#[cfg(test)]
#[path = "head_tests.rs"]
mod tests;
