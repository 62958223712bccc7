//! [`RocksGroups`]: reads the head, the directory and the sealed blocks as one sequence of groups.
//!
//! The head and the directory list the groups in row order. Blocks are ordered by partition first, so a scan keeps one
//! iterator per partition, and each of those only moves forward. All iterators are created up front, because one that
//! was created later could miss files that have expired in between.

use super::keys::Keys;
use crate::api::{CancelCheck, EngineError};
use crate::rocks::RocksEngine;
use crate::rocks::read::ReadView;
use crate::series::cursor::{GroupCursor, Tier};
use crate::series::directory::DirectoryEntry;
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, block_start, group_family, group_len, parse_partition, push_block_prefix, push_start,
    record_start,
};
use std::ops::RangeInclusive;
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;

/// The most iterators over blocks in one read. Further partitions share the last one.
const BLOCK_ITERATORS_MAX: usize = 64;

/// The series data of one snapshot.
pub(in crate::rocks) struct RocksGroups<'a> {
    engine: &'a RocksEngine,
    pub(super) should_continue: CancelCheck<'a>,
    /// One per live generation.
    heads: Vec<Keys<'a>>,
    directory: Keys<'a>,
    blocks: Vec<Keys<'a>>,
    /// The family and partition that each of `blocks` is used for.
    assigned: Vec<(FamilyId, i64)>,
    /// The oldest stored partition of the families for which it has been looked up.
    oldest: Vec<(FamilyId, i64)>,
    /// Empty at the end.
    group: Vec<u8>,
    entry: DirectoryEntry,
    is_entry_current: bool,
    target: Vec<u8>,
}

impl RocksEngine {
    /// Opens a cursor. The caller holds the snapshot guard; see [`RocksEngine::ranges`].
    pub(in crate::rocks) fn groups(&self, view: &ReadView<'_>) -> RocksGroups<'_> {
        let iterators = match view.is_one_row() {
            true => 1,
            false => self.series.partitions.load().len().clamp(1, BLOCK_ITERATORS_MAX),
        };
        let heads = self.series.generations();
        RocksGroups {
            engine: self,
            should_continue: &|| true,
            heads: heads.map(|generation| self.head_keys(generation, view)).collect(),
            directory: self.directory_keys(view),
            blocks: (0..iterators).map(|_| self.block_keys(view.mode)).collect(),
            assigned: Vec::new(),
            oldest: Vec::new(),
            group: Vec::new(),
            entry: DirectoryEntry::new(),
            is_entry_current: false,
            target: Vec::new(),
        }
    }
}

impl<'a> RocksGroups<'a> {
    fn lists(&mut self) -> impl Iterator<Item = &mut Keys<'a>> {
        self.heads.iter_mut().chain([&mut self.directory])
    }

    /// Enters the group of the least or the greatest current key.
    fn enter(&mut self, is_greatest: bool) -> Result<(), EngineError> {
        let keys = self.heads.iter().chain([&self.directory]).filter_map(Keys::key);
        let key = if is_greatest { keys.max() } else { keys.min() };
        self.group.clear();
        self.is_entry_current = false;
        if let Some(key) = key {
            let length = group_len(key).map_err(|e| self.engine.corruption(format!("{e}: {key:02x?}")))?;
            self.group.extend_from_slice(&key[..length]);
        }
        Ok(())
    }

    fn check_cancelled(&self) -> Result<(), EngineError> {
        (self.should_continue)().then_some(()).ok_or(EngineError::Cancelled)
    }

    fn malformed(&self, error: Malformed) -> EngineError {
        self.corruption(format!("{error}: series records at {:02x?}", self.group))
    }

    /// The start of the time block that a head iterator is at, if that belongs to the current group.
    fn head_start(&self, head: &Keys<'_>) -> Result<Option<i64>, EngineError> {
        let tail = head.key().and_then(|key| key.strip_prefix(&self.group[..]));
        tail.map(record_start).transpose().map_err(|e| self.malformed(e))
    }

    /// Moves the head iterators to their newest time blocks at or before `last`, and returns the newest of those.
    fn find_in_head(&mut self, last: i64) -> Result<Option<i64>, EngineError> {
        self.target.clone_from(&self.group);
        push_start(&mut self.target, last);
        let mut newest = None;
        for at in 0..self.heads.len() {
            self.heads[at].seek(&self.target)?;
            newest = newest.max(self.head_start(&self.heads[at])?);
        }
        Ok(newest)
    }

    /// Finds the newest sealed time block in `first..=last`. Returns its start and the iterator that is at it.
    fn find_sealed(&mut self, first: i64, last: i64) -> Result<Option<(i64, usize)>, EngineError> {
        let Some(newest) = self.directory()?.newest_start() else {
            return Ok(None);
        };
        let family = group_family(&self.group);
        let mut last = last.min(newest);
        let mut misses = 0;
        while let Some(partition) = self.entry.partition_at_or_before(last).filter(|_| last >= first) {
            if self.entry.partition_end(partition) < first {
                break;
            }
            // The directory still lists expired partitions, of which there can be thousands.
            if misses > 1 && partition < self.oldest_partition(family)? {
                break;
            }
            let at = self.iterator_for(family, partition);
            push_block_prefix(&mut self.target, &self.group, partition, last);
            self.blocks[at].seek(&self.target)?;
            let row = &self.target[..self.target.len() - size_of::<i64>()];
            if let Some(tail) = self.blocks[at].key().and_then(|key| key.strip_prefix(row)) {
                let start = block_start(tail).map_err(|e| self.malformed(e))?;
                return Ok((start >= first).then_some((start, at)));
            }
            misses += 1;
            let Some(before) = partition.checked_sub(1) else { break };
            last = before;
        }
        Ok(None)
    }

    fn iterator_for(&mut self, family: FamilyId, partition: i64) -> usize {
        if let Some(at) = self.assigned.iter().position(|of| *of == (family, partition)) {
            return at;
        }
        if self.assigned.len() < self.blocks.len() {
            self.assigned.push((family, partition));
        }
        self.assigned.len() - 1
    }

    fn oldest_partition(&mut self, family: FamilyId) -> Result<i64, EngineError> {
        if let Some((_, oldest)) = self.oldest.iter().find(|(of, _)| *of == family) {
            return Ok(*oldest);
        }
        self.blocks[0].seek(&family.0.to_be_bytes())?;
        let first = self.blocks[0].key().map(parse_partition).transpose();
        let first = first.map_err(|e| self.malformed(e))?.filter(|(of, _)| *of == family);
        let oldest = first.map_or(i64::MAX, |(_, partition)| partition);
        self.oldest.push((family, oldest));
        Ok(oldest)
    }

    /// Visits the sealed parts of the time block that the iterator `at` is at.
    fn visit_sealed(&mut self, at: usize, each: &mut dyn FnMut(&[u8])) -> Result<(), EngineError> {
        let blocks = &mut self.blocks[at];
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

impl GroupCursor for RocksGroups<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
        let mut target = std::mem::take(&mut self.target);
        target.clear();
        match group_len(key) {
            // The group that contains the key begins before it.
            Ok(length) if length < key.len() => target.extend(key[..length].iter().chain(&[u8::MAX])),
            _ => target.extend_from_slice(key),
        }
        self.lists().try_for_each(|keys| keys.seek(&target))?;
        self.target = target;
        self.enter(false)
    }

    fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError> {
        self.check_cancelled()?;
        self.lists().try_for_each(|keys| keys.seek_before(key))?;
        self.enter(true)
    }

    fn next_group(&mut self) -> Result<(), EngineError> {
        if self.group.is_empty() {
            return Ok(());
        }
        self.check_cancelled()?;
        let mut after = std::mem::take(&mut self.group);
        after.push(u8::MAX);
        self.lists().try_for_each(|keys| keys.seek(&after))?;
        self.group = after;
        self.enter(false)
    }

    fn group(&self) -> Option<&[u8]> {
        (!self.group.is_empty()).then_some(&self.group[..])
    }

    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
        if !self.is_entry_current {
            self.entry.clear();
            self.directory.seek(&self.group)?;
            if let Some((_, value)) = self.directory.entry().filter(|(key, _)| **key == self.group[..]) {
                let added = self.entry.add_encoded(value);
                added.map_err(|e| self.malformed(e))?;
            }
            self.is_entry_current = true;
        }
        Ok(&self.entry)
    }

    fn time_block(
        &mut self,
        starts: RangeInclusive<i64>,
        tier: Tier,
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<i64>, EngineError> {
        if self.group.is_empty() || starts.is_empty() {
            return Ok(None);
        }
        self.check_cancelled()?;
        let (first, last) = starts.into_inner();
        let in_head = match tier {
            Tier::Sealed => None,
            Tier::Head | Tier::All => self.find_in_head(last)?.filter(|start| *start >= first),
        };
        let sealed = match tier {
            Tier::Head => None,
            Tier::Sealed | Tier::All => self.find_sealed(in_head.unwrap_or(first), last)?,
        };
        let newest = in_head.max(sealed.map(|(start, _)| start));
        if let Some((_, at)) = sealed {
            self.visit_sealed(at, each)?;
        }
        for head in self.heads.iter().filter(|_| in_head.is_some() && in_head == newest) {
            if let Some((_, part)) = head.entry()
                && self.head_start(head)? == newest
            {
                each(part);
            }
        }
        Ok(newest)
    }

    fn corruption(&self, message: String) -> EngineError {
        self.engine.corruption(message)
    }
}
