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

use super::store::{SeriesEditor, SeriesStore, empty_head};
use super::version::SeriesVersion;
use crate::api::EngineError;
use crate::rocks::db::{CommitGuard, LENT_KEY, Writer};
use parking_lot::MutexGuard;
use rocksdb::WriteBatch;
use std::ops::Range;
use std::sync::atomic::Ordering;
use tidemark_base::FamilyId;
use tidemark_runtime::mutant;

/// Each checkpoint freezes a head, and a read looks into all of them. More than this are spilled.
const HEADS_MAX: usize = 8;

/// The memory of the heads.
pub(in crate::rocks) struct HeadMemory {
    /// The heads that a flush would spill. A failed spill leaves more than the open head.
    pub(in crate::rocks) unsealed_bytes: u64,
    pub(in crate::rocks) all_bytes: u64,
}

impl SeriesStore {
    /// Adds a journal entry to a batch. The same writer must pass the entry to [`Self::append_to_head`].
    pub(in crate::rocks) fn journal(&self, _writer: &MutexGuard<'_, Writer>, batch: &mut WriteBatch, writes: &[u8]) {
        let number = self.journal_end.load(Ordering::Acquire);
        batch.put_cf(self.db.journal_cf(), number.to_be_bytes(), writes);
        mutant!(JournalEntryLeaked => std::mem::forget(writes.to_vec()));
    }

    /// Makes the writes of a committed journal entry visible.
    pub(in crate::rocks) fn append_to_head(&self, _guard: &CommitGuard<'_>, writes: &[u8]) -> Result<(), EngineError> {
        self.journal_end.fetch_add(1, Ordering::AcqRel);
        let mut load = self.load.lock();
        let mut summary_policy = self.summary_policy.lock();
        let mut family = FamilyId(0);
        let mut block_micros = 1;
        let appended = self.version().open_head().memory.append(writes, |write| {
            if family != write.family {
                family = write.family;
                block_micros = self.db.block_micros_of(family).unwrap_or(1);
            }
            let bytes = write.row.len() + write.header.len() + write.body.len();
            load.record(family, block_micros, write.start, bytes as u64);
            summary_policy.record(family, block_micros, write.timestamp(), bytes as u64);
            load.sample(write.row, write.family, write.start, usize::from(write.is_point()));
        });
        appended.map_err(|e| self.db.poison(format!("a journal entry is malformed: {e}")))
    }

    /// The key of the next journal entry.
    pub(in crate::rocks) fn journal_end(&self) -> u64 {
        self.journal_end.load(Ordering::Acquire)
    }

    pub(in crate::rocks) fn head_memory(&self) -> HeadMemory {
        let version = self.version();
        HeadMemory {
            unsealed_bytes: version.unsealed_heads().map(|head| head.bytes()).sum(),
            all_bytes: version.heads.iter().map(|head| head.memory.bytes()).sum(),
        }
    }

    /// True if the heads should be spilled although memory is not short: they are too many, or a record is too large.
    pub(super) fn is_head_oversized(&self) -> bool {
        let version = self.version();
        version.unsealed_heads().count() > HEADS_MAX || version.unsealed_heads().any(|head| head.is_oversized())
    }

    /// Prepares a checkpoint; see [`super::lending`].
    pub(in crate::rocks) fn lend_heads(&self) -> Result<(), EngineError> {
        self.db.check()?;
        let mut editor = self.edit();
        editor.freeze_head(WriteBatch::default(), |_| {})?;
        match editor.version().heads.split_last() {
            Some((_open, frozen)) if !frozen.is_empty() => {
                let token = self.db.shared.lent_heads.lend(frozen);
                self.db.write(|batch| batch.put_cf(self.db.state_cf(), LENT_KEY, token))
            }
            _ => Ok(()),
        }
    }
}

impl SeriesEditor<'_> {
    /// Opens the next head, unless the open one is empty. It commits `batch` and `change` in the same step, and
    /// `change` already sees the next head.
    pub(super) fn freeze_head(
        &mut self,
        batch: WriteBatch,
        change: impl FnOnce(&mut SeriesVersion),
    ) -> Result<(), EngineError> {
        let store = self.store;
        self.commit(batch, |next| {
            let end = store.journal_end();
            if let Some(open) = next.heads.last_mut().filter(|open| open.memory.bytes() > 0) {
                open.keys.end = end;
                open.memory.freeze();
                next.heads.push(empty_head(&store.db, end));
            }
            change(next);
        })
    }

    /// Drops the frozen heads whose journal keys start in `keys`. It commits `batch` and `change` in the same step.
    pub(super) fn drop_heads(
        &mut self,
        keys: Range<u64>,
        mut batch: WriteBatch,
        change: impl FnOnce(&mut SeriesVersion),
    ) -> Result<(), EngineError> {
        let db = self.db;
        for head in self
            .version()
            .heads
            .iter()
            .filter(|head| keys.contains(&head.keys.start))
        {
            assert!(self.version().is_covered(head), "INV-159: recent writes leave memory");
            batch.delete_range_cf(
                db.journal_cf(),
                head.keys.start.to_be_bytes(),
                head.keys.end.to_be_bytes(),
            );
        }
        let bytes = batch.size_in_bytes() as u64;
        self.commit(batch, |next| {
            next.heads.retain(|head| !keys.contains(&head.keys.start));
            change(next);
            db.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        })
    }
}
