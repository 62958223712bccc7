//! [`RocksRowFamilies`]: reads the head, the directory and the sealed blocks as one sequence of row families.
//!
//! ```text
//! next_row_family   move the heads and the directory past the current row family, and enter the least of their keys
//! time_block        find the newest time block in the heads
//!                   for each partition that the directory entry lists, newest first: seek the row's newest block
//!                   visit the parts of the newer of the two time blocks, or of both if they have the same start
//! ```
//! The heads and the directory list the row families in row order. Blocks are ordered by partition first, so the cursor
//! reads them through [`BlockIterators`]. The module [`skipping`] explains the four kinds of data that it can skip.

mod block_iterators;
mod skipping;

use super::head::Head;
use super::head_summary::latest::LatestScope;
use super::head_summary::state::Position;
use super::store::SeriesReader;
use crate::api::{CancelCheck, EngineError};
use crate::rocks::db::Database;
use crate::rocks::keys::Keys;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::directory::DirectoryEntry;
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, block_start, family_of, push_block_prefix, push_start, record_start, row_family_len,
};
use block_iterators::{BlockIterators, Partition};
use skipping::{CoveredWrites, ExpiredPartitions, RowsOutsideTimes, Step, UnchangedPartitions};
use std::ops::RangeInclusive;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, FamilyId, Hlc, TimestampRange};

/// A cursor over the series data of one snapshot.
pub(in crate::rocks) struct RocksRowFamilies<'a> {
    db: &'a Database,
    mode: ReadMode,
    pub(in crate::rocks) should_continue: CancelCheck<'a>,
    current: CurrentRowFamily,
    /// Every seek builds its key in this buffer, to avoid an allocation.
    target: Vec<u8>,

    /// The cursor has one iterator for each slice and for each head in memory.
    pub(super) heads: Vec<Head<'a>>,
    directory: Keys<'a>,
    blocks: BlockIterators<'a>,

    outside_times: RowsOutsideTimes,
    unchanged: UnchangedPartitions,
    expired: ExpiredPartitions,
    covered: CoveredWrites<'a>,
}

/// The row family that the cursor is at.
struct CurrentRowFamily {
    /// The prefix is `esc(row) | family`. It is empty if the cursor is at the end.
    prefix: Vec<u8>,
    /// [`RowFamilyCursor::directory`] loads the entry on demand, and reuses its memory for the next row family.
    entry: DirectoryEntry,
    is_entry_loaded: bool,
}

/// A sealed time block that the cursor has found.
#[derive(Clone, Copy)]
struct SealedBlock {
    start: i64,
    /// This one of the [`BlockIterators`] is at the first part of the time block.
    iterator: usize,
}

/// Selects one of the keys that the heads and the directory are at.
#[derive(Clone, Copy)]
enum Key {
    Least,
    Greatest,
}

impl<'a> SeriesReader<'a, '_> {
    /// Opens a cursor that may lack the time blocks outside `times`.
    pub(in crate::rocks) fn row_families(&self, view: &ReadView<'_>, times: TimestampRange) -> RocksRowFamilies<'a> {
        let mut heads = self.slice_cursors(view, times);
        heads.extend(self.memory_cursors(view, Position::default()..self.version.end()));
        self.row_families_over(view, times, heads)
    }

    /// Opens a cursor for a read of the newest visible cell of each column. The cursor may lack the time blocks outside
    /// `times`, and it may also lack older cells.
    pub(in crate::rocks) fn latest_row_families(
        &self,
        view: &ReadView<'_>,
        times: TimestampRange,
        scope: impl FnOnce() -> LatestScope<'a>,
    ) -> Result<RocksRowFamilies<'a>, EngineError> {
        let Some(summary) = &self.version.summary else {
            return Ok(self.row_families(view, times));
        };
        let mut heads = self.memory_cursors(view, summary.position..self.version.end());
        heads.push(self.memory_cursor(&summary.newest, view));
        let mut cursor = self.row_families_over(view, times, heads);
        let latest = self.latest_read(summary, view, times, scope())?;
        cursor.covered = CoveredWrites::of(latest);
        Ok(cursor)
    }

    /// Opens a cursor over the sealed blocks and these parts of the head.
    pub(super) fn row_families_over(
        &self,
        view: &ReadView<'_>,
        times: TimestampRange,
        heads: Vec<Head<'a>>,
    ) -> RocksRowFamilies<'a> {
        let is_needed = |(_, start): &&(FamilyId, i64)| (times.from..=times.to).contains(start);
        // A read of one row visits each partition once, so it gains nothing from further iterators.
        let partitions = match view.only_row() {
            Some(_) => 0,
            None => self.version.partitions.iter().filter(is_needed).count(),
        };
        RocksRowFamilies {
            db: self.db,
            mode: view.mode,
            should_continue: &|| true,
            current: CurrentRowFamily {
                prefix: Vec::new(),
                entry: DirectoryEntry::new(),
                is_entry_loaded: false,
            },
            target: Vec::new(),
            heads,
            directory: self.directory_keys(view),
            blocks: BlockIterators::new(partitions, || self.block_keys(view.mode)),
            outside_times: RowsOutsideTimes::new(times),
            unchanged: UnchangedPartitions::new(),
            expired: ExpiredPartitions::default(),
            covered: CoveredWrites::default(),
        }
    }
}

impl RowFamilyCursor for RocksRowFamilies<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
        let mut target = std::mem::take(&mut self.target);
        target.clear();
        match row_family_len(key) {
            // The row family that contains the key begins before it.
            Ok(length) if length < key.len() => target.extend(key[..length].iter().chain(&[u8::MAX])),
            _ => target.extend_from_slice(key),
        }
        self.seek_heads_and_directory(&target)?;
        self.target = target;
        self.enter(Key::Least)
    }

    fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError> {
        self.check_cancelled()?;
        self.heads.iter_mut().try_for_each(|head| head.seek_before(key))?;
        self.directory.seek_before(key)?;
        self.enter(Key::Greatest)
    }

    fn next_row_family(&mut self) -> Result<(), EngineError> {
        if self.current.is_at_end() {
            return Ok(());
        }
        self.check_cancelled()?;
        let mut after = std::mem::take(&mut self.current.prefix);
        after.push(u8::MAX);
        self.seek_heads_and_directory(&after)?;
        self.current.prefix = after;
        self.enter(Key::Least)?;
        if self.is_outside_times()? {
            self.move_directory_into_times()?;
            self.enter(Key::Least)?;
        }
        Ok(())
    }

    fn row_family(&self) -> Option<&[u8]> {
        (!self.current.is_at_end()).then_some(&self.current.prefix[..])
    }

    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
        let current = &mut self.current;
        if !current.is_entry_loaded {
            current.entry.clear();
            self.directory.seek(&current.prefix)?;
            if let Some((key, value)) = self.directory.entry()
                && *key == current.prefix[..]
            {
                let added = current.entry.add_encoded(value);
                added.map_err(|e| current.malformed(self.db, e))?;
            }
            current.is_entry_loaded = true;
        }
        Ok(&current.entry)
    }

    fn time_block(
        &mut self,
        starts: RangeInclusive<i64>,
        tier: Tier,
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<i64>, EngineError> {
        if self.current.is_at_end() || starts.is_empty() {
            return Ok(None);
        }
        self.check_cancelled()?;
        self.covered.decide(&self.current.prefix)?;
        let (first, last) = starts.into_inner();
        let in_head = match tier {
            Tier::Sealed => None,
            Tier::Head | Tier::All => self.find_in_head(last)?.filter(|start| *start >= first),
        };
        let sealed = match tier {
            Tier::Head => None,
            Tier::Sealed | Tier::All => self.find_sealed(first, last, in_head)?,
        };
        let newest = in_head.max(sealed.map(|block| block.start));
        if let Some(block) = sealed {
            self.visit_sealed(block, each)?;
        }
        if let Some(start) = in_head
            && in_head == newest
        {
            self.visit_head(start, each);
        }
        Ok(newest)
    }

    fn skip_below(&mut self, hlc: Hlc) -> Result<(), EngineError> {
        self.unchanged.skip_below(self.db, hlc)
    }

    fn sealed_since(&mut self, commit_ts: CommitTs, last: i64) -> Result<Option<i64>, EngineError> {
        if self.directory()?.newest_start().is_none() {
            return Ok(None);
        }
        if self.mode == ReadMode::MemoryOnly {
            return Err(EngineError::NotInMemory(
                "the read needs the partition records".to_owned(),
            ));
        }
        self.unchanged.sealed_since(self.db, &self.current, commit_ts, last)
    }

    fn unskipped_from(&mut self, hlc: Hlc) -> Result<i64, EngineError> {
        self.skip_below(hlc)?;
        Ok(self.unchanged.unskipped_from(self.db))
    }

    fn corruption(&self, message: String) -> EngineError {
        self.db.corruption(message)
    }
}

impl<'a> RocksRowFamilies<'a> {
    /// Returns the iterator that reads the blocks of the partition at `start`.
    pub(super) fn blocks_of(&mut self, family: FamilyId, start: i64) -> &mut Keys<'a> {
        self.blocks.of(Partition { family, start })
    }

    fn check_cancelled(&self) -> Result<(), EngineError> {
        if (self.should_continue)() {
            Ok(())
        } else {
            Err(EngineError::Cancelled)
        }
    }

    fn seek_heads_and_directory(&mut self, key: &[u8]) -> Result<(), EngineError> {
        self.heads.iter_mut().try_for_each(|head| head.seek(key))?;
        self.directory.seek(key)
    }

    /// Makes the row family of that key the current one. The cursor is at the end if no iterator has a key.
    fn enter(&mut self, which: Key) -> Result<(), EngineError> {
        let keys = self.heads.iter().filter_map(Head::key).chain(self.directory.key());
        let key = match which {
            Key::Least => keys.min(),
            Key::Greatest => keys.max(),
        };
        self.current.prefix.clear();
        self.current.is_entry_loaded = false;
        self.covered.forget_decision();
        if let Some(key) = key {
            let length = row_family_len(key).map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            self.current.prefix.extend_from_slice(&key[..length]);
        }
        Ok(())
    }

    /// Moves the head iterators to their newest time blocks at or before `last`, and returns the newest of those.
    fn find_in_head(&mut self, last: i64) -> Result<Option<i64>, EngineError> {
        self.target.clone_from(&self.current.prefix);
        push_start(&mut self.target, last);
        let mut newest = None;
        for head in self.heads.iter_mut().chain(self.covered.needed_heads()) {
            head.seek(&self.target)?;
            if let Some(tail) = head.key().and_then(|key| key.strip_prefix(&self.current.prefix[..])) {
                let start = record_start(tail).map_err(|e| self.current.malformed(self.db, e))?;
                newest = newest.max(Some(start));
            }
        }
        Ok(newest)
    }

    /// Visits the parts of a time block in the head, after [`Self::find_in_head`] has found it.
    fn visit_head(&mut self, start: i64, each: &mut dyn FnMut(&[u8])) {
        self.target.clone_from(&self.current.prefix);
        push_start(&mut self.target, start);
        for head in self.heads.iter_mut().chain(self.covered.needed_heads()) {
            if head.key() == Some(&self.target[..]) {
                head.for_each_part(each);
            }
        }
    }

    /// Finds the newest sealed time block that starts from `first` through `last`. If the head has a time block in that
    /// range, `in_head` is its start, and the search ends there.
    fn find_sealed(&mut self, first: i64, last: i64, in_head: Option<i64>) -> Result<Option<SealedBlock>, EngineError> {
        let Some(newest) = self.directory()?.newest_start() else {
            return Ok(None);
        };
        let family = self.current.family();
        let first = in_head.unwrap_or(first);
        let mut last = self.covered.skip_complete_blocks(family, last.min(newest));
        let mut misses = 0;
        while last >= first
            && let Some(start) = self.current.entry.partition_at_or_before(last)
        {
            let partition = Partition { family, start };
            if self.current.entry.partition_end(start) < first {
                break;
            }
            if misses >= ExpiredPartitions::MISSES_MIN && self.has_expired(partition)? {
                break;
            }
            match self.unchanged.step(&self.current.entry, partition, in_head) {
                Step::Read => {}
                Step::SkipTo(older) => {
                    last = older;
                    continue;
                }
                Step::Stop => break,
            }
            if let Some(block) = self.seek_block(partition, last)? {
                return Ok((block.start >= first).then_some(block));
            }
            misses += 1;
            let Some(before) = start.checked_sub(1) else { break };
            last = before;
        }
        Ok(None)
    }

    /// Seeks the current row family's newest time block in `partition` that starts at or before `last`.
    fn seek_block(&mut self, partition: Partition, last: i64) -> Result<Option<SealedBlock>, EngineError> {
        let iterator = self.blocks.assign(partition);
        let blocks = self.blocks.at(iterator);
        push_block_prefix(&mut self.target, &self.current.prefix, partition.start, last);
        blocks.seek(&self.target)?;
        let row = &self.target[..self.target.len() - size_of::<i64>()];
        let Some(tail) = blocks.key().and_then(|key| key.strip_prefix(row)) else {
            return Ok(None);
        };
        let start = block_start(tail).map_err(|e| self.current.malformed(self.db, e))?;
        Ok(Some(SealedBlock { start, iterator }))
    }

    /// Visits the sealed parts of a time block.
    fn visit_sealed(&mut self, block: SealedBlock, each: &mut dyn FnMut(&[u8])) -> Result<(), EngineError> {
        let blocks = self.blocks.at(block.iterator);
        let key = blocks.key().unwrap_or_default();
        self.target.clear();
        self.target
            .extend_from_slice(&key[..key.len().saturating_sub(BLOCK_SUFFIX_BYTES)]);
        while let Some((_, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&self.target)) {
            each(part);
            blocks.next()?;
        }
        Ok(())
    }
}

impl CurrentRowFamily {
    fn is_at_end(&self) -> bool {
        self.prefix.is_empty()
    }

    fn family(&self) -> FamilyId {
        family_of(&self.prefix)
    }

    fn escaped_row(&self) -> &[u8] {
        &self.prefix[..self.prefix.len() - size_of::<FamilyId>()]
    }

    fn malformed(&self, db: &Database, error: Malformed) -> EngineError {
        db.corruption(format!("{error}: series records at {:02x?}", self.prefix))
    }
}
