//! The head in memory, its journal, and spills (ADR 67).
//!
//! ```text
//! commit   one journal entry in the RocksDB batch, and then the same writes appended to the open head
//! freeze   opens the next head; a seal or a spill does this first
//! spill    copies frozen heads to the open cycle of the head on disk, and then drops them
//! drop     deletes the head's journal entries and forgets it, in one step for readers
//! open     appends the whole journal to one head
//! ```
//! INV-106: the journal holds what the heads in memory hold. RocksDB may flush whenever it likes, and the applied index
//! that it then makes durable never gets ahead of the series data. A spill only copies, like a seal (INV-69).

use super::keys::Keys;
use super::state::Journaled;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::HEAD_TIMES_KEYS;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::head::{HeadCursor, MemoryHead};
use crate::series::journal::Write;
use crate::series::merge_operator::merge_values;
use crate::series::parts::Parts;
use crate::series::record_key::{RecordKey, head_key};
use crate::series::time_spans::TimeSpans;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::codec::Malformed;
use tidemark_base::{FamilyId, TimestampRange};
use tidemark_runtime::mutant;

/// A spill flushes whenever it has filled this fraction of the memtable budget, or at least this many bytes.
const SPILL_FLUSH_DIVISOR: u64 = 6;
const SPILL_FLUSH_BYTES_MIN: u64 = 4 << 20;
/// A flush without a spill must leave room for this fraction of the budget, so that flushes do not get ever smaller.
const FLUSH_ROOM_DIVISOR: u64 = 32;

/// A cursor over a cycle on disk or over a head in memory.
pub(super) enum Head<'a> {
    Disk(Keys<'a>),
    Memory(HeadCursor),
}

impl Head<'_> {
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self {
            Head::Disk(keys) => keys.key(),
            Head::Memory(cursor) => cursor.key(),
        }
    }

    pub(super) fn seek(&mut self, target: &[u8]) -> Result<(), EngineError> {
        match self {
            Head::Disk(keys) => keys.seek(target),
            Head::Memory(cursor) => cursor.seek(target),
        }
    }

    pub(super) fn seek_before(&mut self, target: Option<&[u8]>) -> Result<(), EngineError> {
        match self {
            Head::Disk(keys) => keys.seek_before(target),
            Head::Memory(cursor) => cursor.seek_before(target),
        }
    }

    /// Calls `each` with the parts of the current record.
    pub(super) fn for_each_part(&mut self, each: &mut dyn FnMut(&[u8])) {
        match self {
            Head::Disk(keys) => keys.entry().into_iter().for_each(|(_, part)| each(part)),
            Head::Memory(cursor) => cursor.for_each_part(each),
        }
    }
}

/// Reads the first record of any of the heads into `key` and `parts`, and moves past it. Returns false at the end.
pub(super) fn take_record(heads: &mut [Head<'_>], key: &mut Vec<u8>, parts: &mut Parts) -> Result<bool, EngineError> {
    let Some(first) = heads.iter().filter_map(Head::key).min() else {
        return Ok(false);
    };
    first.clone_into(key);
    let length = key.len();
    key.push(0);
    parts.clear();
    for head in heads.iter_mut().filter(|head| head.key() == Some(&key[..length])) {
        head.for_each_part(&mut |part| parts.push(part));
        head.seek(key)?;
    }
    key.pop();
    Ok(true)
}

pub(super) fn memory_cursor<'a>(head: &Arc<MemoryHead>, view: &ReadView<'_>) -> Head<'a> {
    let (bounds, may_wait) = ((view.lower, view.upper), view.mode != ReadMode::MemoryOnly);
    Head::Memory(HeadCursor::new(head.clone(), bounds, view.only_row(), may_wait))
}

/// Adds records to a cycle on disk. Its user holds the editing lock until the batch is written.
pub(super) struct HeadWriter<'a> {
    engine: &'a RocksEngine,
    cycle: u64,
    last: Option<RecordKey>,
}

impl HeadWriter<'_> {
    pub(super) fn new(engine: &RocksEngine, cycle: u64) -> HeadWriter<'_> {
        HeadWriter {
            engine,
            cycle,
            last: None,
        }
    }

    pub(super) fn merge(
        &mut self,
        batch: &mut rocksdb::WriteBatch,
        key: &[u8],
        parts: &Parts,
    ) -> Result<Vec<u8>, Malformed> {
        let (record, value) = (RecordKey::parse(key)?, merge_values(parts.iter()));
        let value = value.ok_or(Malformed("malformed parts"))?;
        if self.last.replace(record) != Some(record) {
            let (from, length) = (record.start, self.engine.block_micros_of(record.family));
            let to = length.map_or(i64::MAX, |length| from.saturating_add(length - 1));
            self.engine.head_times(self.cycle).add(TimestampRange { from, to });
        }
        batch.merge_cf(self.engine.head_cf(), head_key(self.cycle, key), &value);
        Ok(value)
    }

    /// INV-109: the cycle's timestamps are in the same write as its records.
    pub(super) fn finish(&mut self, batch: &mut rocksdb::WriteBatch) {
        if self.last.take().is_some() {
            let times = self.engine.head_times(self.cycle).encode();
            batch.put_cf(self.engine.state_cf(), head_times_key(self.cycle), times);
        }
    }
}

pub(super) fn head_times_key(cycle: u64) -> &'static [u8] {
    HEAD_TIMES_KEYS[(cycle % 2) as usize]
}

impl RocksEngine {
    /// The timestamps that a live cycle on disk may hold.
    pub(super) fn head_times(&self, cycle: u64) -> parking_lot::MutexGuard<'_, TimeSpans> {
        self.series.head_times[(cycle % 2) as usize].lock()
    }

    pub(super) fn load_head_times(&self) -> Result<(), EngineError> {
        for cycle in self.series.cycles() {
            let stored = self.db.get_cf(self.state_cf(), head_times_key(cycle));
            let times = TimeSpans::decode(&stored.map_err(|e| self.error(&e))?.unwrap_or_default());
            *self.head_times(cycle) = times.map_err(|e| self.corruption(format!("{e}: the head's timestamps")))?;
        }
        Ok(())
    }

    /// Rebuilds the head from the journal. It spills meanwhile if the node has less memory than it had.
    pub(super) fn replay_journal(&self) -> Result<(), EngineError> {
        let first = (Arc::new(MemoryHead::new(self.shared.head_bytes.clone())), 0..u64::MAX);
        self.series.heads.store(Arc::new(vec![first]));
        let journal = self.db.raw_iterator_cf_opt(self.journal_cf(), ReadMode::Bulk.options());
        let mut entries = Keys::new(self, journal, &[], 0);
        entries.seek(&[])?;
        while let Some((key, writes)) = entries.entry() {
            let malformed = |e: Malformed| self.corruption(format!("{e}: journal entry {key:02x?}"));
            let number = key.try_into().map_err(|_| malformed(Malformed("invalid key")))?;
            (self.series.journal_end).store(u64::from_be_bytes(number) + 1, Ordering::Release);
            let (head, mut bytes) = (self.open_head(), 0);
            let count = |write: &Write<'_>| bytes += (write.row.len() + write.header.len() + write.body.len()) as u64;
            mutant!(JournalNotReplayed => break);
            head.append(writes, count).map_err(malformed)?;
            self.series.load.lock().inherit(bytes);
            let is_short = self.shared.memtables_bytes() > self.shared.memtables_bytes_max();
            if is_short && head.bytes() >= SPILL_FLUSH_BYTES_MIN {
                self.spill(false)?;
            }
            entries.next()?;
        }
        Ok(())
    }

    fn open_head(&self) -> Arc<MemoryHead> {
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

    /// True if the open head has a record that is too large to stay in memory.
    pub(super) fn is_head_oversized(&self) -> bool {
        self.open_head().is_oversized()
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
        let mut heads = Vec::from_iter(heads.map(|(head, _)| memory_cursor(head, &ReadView::all(ReadMode::Bulk))));
        records.try_fold(false, |found, record| {
            heads.iter_mut().try_for_each(|head| head.seek(record))?;
            Ok(found || heads.iter().any(|head| head.key() == Some(record)))
        })
    }

    /// Moves all heads in memory to disk, where the next flush makes them durable. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn spill_all(&self) -> Result<(), EngineError> {
        self.spill(true)
    }

    /// Moves the heads in memory to disk, where the next flush makes them durable. Unless `is_whole`, it leaves those
    /// that a seal is about to drop. The caller holds no lock but `sealing` and `sweeping`.
    pub(in crate::rocks) fn spill(&self, is_whole: bool) -> Result<(), EngineError> {
        let _one = self.series.spilling.lock();
        self.check()?;
        let end = {
            let _writer = self.lock_writer()?;
            self.freeze_head()
        };
        let start = if is_whole {
            0
        } else {
            self.series.sealed_journal_end.load(Ordering::Acquire)
        };
        let heads = self.series.heads.load_full();
        let spilled = Vec::from_iter(
            heads
                .iter()
                .filter(|(_, keys)| (start..end).contains(&keys.start))
                .cloned(),
        );
        drop(heads);
        spilled.into_iter().try_for_each(|head| self.spill_head(head))
    }

    fn spill_head(&self, (head, keys): Journaled) -> Result<(), EngineError> {
        let mut cursor = [memory_cursor(&head, &ReadView::all(ReadMode::Bulk))];
        cursor[0].seek(&[])?;
        let flush_bytes = (self.shared.memtables_bytes_max() / SPILL_FLUSH_DIVISOR).max(SPILL_FLUSH_BYTES_MIN);
        let (mut key, mut parts, mut unflushed) = (Vec::new(), Parts::default(), 0);
        loop {
            self.check_running()?;
            let editing = self.series.editing.lock();
            // A seal has dropped it, and a sweep may have edited the copies since.
            if !self
                .series
                .heads
                .load()
                .iter()
                .any(|(other, _)| Arc::ptr_eq(other, &head))
            {
                return Ok(());
            }
            let mut writer = HeadWriter::new(self, *self.series.cycles().end());
            let mut batch = rocksdb::WriteBatch::default();
            while batch.size_in_bytes() < self.shared.settings.slice_bytes
                && take_record(&mut cursor, &mut key, &mut parts)?
            {
                let merged = writer.merge(&mut batch, &key, &parts);
                merged.map_err(|e| self.corruption(format!("{e}: series record {key:02x?}")))?;
            }
            writer.finish(&mut batch);
            let bytes = batch.size_in_bytes() as u64;
            self.write_raw(batch)?;
            self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
            if cursor[0].key().is_none() {
                return self.drop_heads(keys, rocksdb::WriteBatch::default(), || {});
            }
            parking_lot::MutexGuard::unlock_fair(editing);
            unflushed += bytes;
            if unflushed >= flush_bytes {
                unflushed = 0;
                self.flush_memtables()?;
            }
        }
    }
}

#[cfg(test)]
#[path = "head_tests.rs"]
mod tests;
