//! [`RocksRowFamilies`]: reads the head, the directory and the sealed blocks as one sequence of row families.
//!
//! The head and the directory list the row families in row order. Blocks are ordered by partition first, so a scan
//! keeps one iterator per partition, and each of those only moves forward. All iterators are created up front, because
//! one that was created later could miss files that have expired in between.
//!
//! With a row per reading, nearly all rows of the directory lie outside a short time range. After such a row, the
//! cursor asks the partitions of the range for their next row, and moves the directory there.

use super::head::Head;
use super::head_summary::latest::{LatestRead, LatestScope};
use super::head_summary::state::Position;
use super::partitions::{PartitionRecord, PartitionRecords, partition_records};
use super::store::SeriesReader;
use crate::api::{CancelCheck, EngineError};
use crate::key;
use crate::rocks::db::Database;
use crate::rocks::keys::Keys;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::directory::DirectoryEntry;
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, block_start, family_of, parse_partition, partition_micros, partition_prefix, partition_start,
    push_block_prefix, push_start, record_start, row_family_len,
};
use hashbrown::HashMap;
use std::cmp::Ordering;
use std::ops::RangeInclusive;
use tidemark_base::codec::Malformed;
use tidemark_base::range::prefix_end;
use tidemark_base::{CommitTs, FamilyId, Hlc, RowRange, TimestampRange};

/// The series data of one snapshot.
pub(in crate::rocks) struct RocksRowFamilies<'a> {
    db: &'a Database,
    mode: ReadMode,
    pub(in crate::rocks) should_continue: CancelCheck<'a>,
    /// One per slice and per head in memory.
    pub(super) heads: Vec<Head<'a>>,
    /// Set if `heads` has the newest points in place of the covered writes.
    latest: Option<LatestRead<'a>>,
    /// Whether the current row family needs the covered writes after all; `None` until that is known.
    needs_covered: Option<bool>,
    directory: Keys<'a>,
    /// One per partition that the read is expected to need. Further partitions share the last.
    blocks: Vec<Keys<'a>>,
    /// The family and partition that each of `blocks` is used for.
    assigned: HashMap<(FamilyId, i64), usize>,
    /// See [`RowFamilyCursor::skip_below`].
    least_hlc: Hlc,
    /// The partition records, read after the snapshot was taken; `None` until they are needed.
    records: Option<PartitionRecords>,
    /// [`RowFamilyCursor::skip_below`] also passes over partitions in which no timestamp repeats.
    pub(in crate::rocks) wants_only_repeats: bool,
    /// The oldest stored partition of the families for which it has been looked up.
    oldest: Vec<(FamilyId, i64)>,
    /// [`RowFamilyCursor::next_row_family`] may pass over rows that have no block within these.
    pub(in crate::rocks) listed_times: TimestampRange,
    /// The stored partitions that overlap them; `None` until they are needed.
    listed_partitions: Option<Vec<(FamilyId, i64)>>,
    /// Empty at the end.
    row_family: Vec<u8>,
    entry: DirectoryEntry,
    is_entry_current: bool,
    target: Vec<u8>,
}

impl<'a> SeriesReader<'a, '_> {
    /// Opens a cursor that may lack the time blocks outside `times`.
    pub(in crate::rocks) fn row_families(&self, view: &ReadView<'_>, times: TimestampRange) -> RocksRowFamilies<'a> {
        let mut heads = self.slice_cursors(view, times);
        heads.extend(self.memory_cursors(view, Position::default()..self.version.end()));
        self.row_families_over(view, times, heads)
    }

    /// Like [`SeriesReader::row_families`], for a read of the newest visible cell of each column. The cursor may also
    /// lack older cells.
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
        cursor.latest = Some(self.latest_read(summary, view, times, scope())?);
        Ok(cursor)
    }

    /// A cursor over the sealed blocks and these parts of the head.
    pub(super) fn row_families_over(
        &self,
        view: &ReadView<'_>,
        times: TimestampRange,
        heads: Vec<Head<'a>>,
    ) -> RocksRowFamilies<'a> {
        let is_needed = |(_, start): &&(FamilyId, i64)| (times.from..=times.to).contains(start);
        let iterators = match view.only_row() {
            Some(_) => 1,
            None => 1 + self.version.partitions.iter().filter(is_needed).count(),
        };
        RocksRowFamilies {
            db: self.db,
            mode: view.mode,
            should_continue: &|| true,
            heads,
            latest: None,
            needs_covered: None,
            directory: self.directory_keys(view),
            blocks: (0..iterators).map(|_| self.block_keys(view.mode)).collect(),
            assigned: HashMap::new(),
            least_hlc: Hlc::MIN,
            records: None,
            wants_only_repeats: false,
            oldest: Vec::new(),
            listed_times: times,
            listed_partitions: None,
            row_family: Vec::new(),
            entry: DirectoryEntry::new(),
            is_entry_current: false,
            target: Vec::new(),
        }
    }
}

impl<'a> RocksRowFamilies<'a> {
    /// The iterator over the blocks that is used for a partition.
    pub(super) fn blocks_of(&mut self, family: FamilyId, partition: i64) -> &mut Keys<'a> {
        let at = self.iterator_for(family, partition);
        &mut self.blocks[at]
    }

    fn seek_lists(&mut self, key: &[u8]) -> Result<(), EngineError> {
        self.heads.iter_mut().try_for_each(|head| head.seek(key))?;
        self.directory.seek(key)
    }

    /// The newest partition at or before `partition` that [`RowFamilyCursor::skip_below`] does not pass over.
    fn changed_partition(&self, family: FamilyId, partition: i64) -> Option<i64> {
        let through = self.records.as_ref()?.range((family, i64::MIN)..=(family, partition));
        let is_wanted = |start: i64, record: &PartitionRecord| {
            record.has_changed(&self.entry, start, self.least_hlc) && (record.may_repeat || !self.wants_only_repeats)
        };
        through
            .rev()
            .find_map(|((_, start), record)| is_wanted(*start, record).then_some(*start))
    }

    /// Enters the row family of the least or the greatest current key.
    fn enter(&mut self, is_greatest: bool) -> Result<(), EngineError> {
        let keys = self.heads.iter().filter_map(Head::key).chain(self.directory.key());
        let key = if is_greatest { keys.max() } else { keys.min() };
        self.row_family.clear();
        self.is_entry_current = false;
        self.needs_covered = None;
        if let Some(key) = key {
            let length = row_family_len(key).map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            self.row_family.extend_from_slice(&key[..length]);
        }
        Ok(())
    }

    /// True if the current row family is only in the directory, which lists nothing within `listed_times`.
    fn is_unlisted(&mut self) -> Result<bool, EngineError> {
        let TimestampRange { from, to } = self.listed_times;
        let is_here = |head: &Head<'_>| head.key().is_some_and(|key| key.starts_with(&self.row_family));
        if self.listed_times == TimestampRange::ALL || self.row_family.is_empty() || self.heads.iter().any(is_here) {
            return Ok(false);
        }
        let entry = self.directory()?;
        Ok((entry.partition_at_or_before(to)).is_none_or(|start| entry.partition_end(start) < from))
    }

    /// Moves the directory to the first row family after the current one that has a block in a listed partition.
    fn skip_unlisted(&mut self) -> Result<(), EngineError> {
        let partitions = match self.listed_partitions.take() {
            Some(partitions) => partitions,
            None => self.find_listed_partitions()?,
        };
        let row = self.row_family[..self.row_family.len() - size_of::<FamilyId>()].to_vec();
        let mut next: Option<Vec<u8>> = None;
        for &(family, start) in &partitions {
            let prefix = partition_prefix(family, start);
            let mut target = [&prefix[..], &row].concat();
            if family.0 <= family_of(&self.row_family).0 {
                key::after_prefix(&target.clone(), &mut target);
            }
            let at = self.iterator_for(family, start);
            self.blocks[at].seek(&target)?;
            if let Some(rest) = self.blocks[at].key().and_then(|key| key.strip_prefix(&prefix)) {
                let length = key::escaped_len(rest).map_err(|e| self.malformed(e))?;
                let found = [&rest[..length], &family.0.to_be_bytes()].concat();
                next = next.into_iter().chain([found]).min();
            }
        }
        self.listed_partitions = Some(partitions);
        let next = next.unwrap_or_else(|| key::bounds(&RowRange::all()).1);
        self.directory.seek(&next)
    }

    /// Finds them in the snapshot, because the engine's list of partitions is only a hint.
    fn find_listed_partitions(&mut self) -> Result<Vec<(FamilyId, i64)>, EngineError> {
        let TimestampRange { from, to } = self.listed_times;
        let (last, mut found, mut target) = (self.blocks.len() - 1, Vec::new(), Some(Vec::new()));
        while let Some(key) = target {
            self.check_cancelled()?;
            self.blocks[last].seek(&key)?;
            let Some(key) = self.blocks[last].key() else { break };
            let (family, start) = parse_partition(key).map_err(|e| self.malformed(e))?;
            let length = self.db.block_micros_of(family).map(partition_micros);
            let first = length.map_or(i64::MIN, |length| partition_start(from, length));
            target = if start < first {
                Some(partition_prefix(family, first).to_vec())
            } else if start <= to {
                found.push((family, start));
                prefix_end(&partition_prefix(family, start))
            } else {
                prefix_end(&family.0.to_be_bytes())
            };
        }
        Ok(found)
    }

    fn check_cancelled(&self) -> Result<(), EngineError> {
        (self.should_continue)().then_some(()).ok_or(EngineError::Cancelled)
    }

    fn malformed(&self, error: Malformed) -> EngineError {
        self.corruption(format!("{error}: series records at {:02x?}", self.row_family))
    }

    /// The head iterators of the current row family.
    fn heads_in_use(&mut self) -> impl Iterator<Item = &mut Head<'a>> {
        let latest = self.latest.as_mut().filter(|_| self.needs_covered == Some(true));
        let covered = latest.map_or(&mut [][..], |latest| &mut latest.covered);
        self.heads.iter_mut().chain(covered)
    }

    /// Moves the head iterators to their newest time blocks at or before `last`, and returns the newest of those.
    fn find_in_head(&mut self, last: i64) -> Result<Option<i64>, EngineError> {
        let mut target = std::mem::take(&mut self.target);
        target.clone_from(&self.row_family);
        push_start(&mut target, last);
        let row_family = &target[..self.row_family.len()];
        let mut newest = Ok(None);
        for head in self.heads_in_use() {
            head.seek(&target)?;
            if let Some(tail) = head.key().and_then(|key| key.strip_prefix(row_family)) {
                newest = newest.and_then(|newest| Ok(newest.max(Some(record_start(tail)?))));
            }
        }
        self.target = target;
        newest.map_err(|e| self.malformed(e))
    }

    /// Visits the parts of a time block in the head, after [`Self::find_in_head`] has found it.
    fn visit_head(&mut self, start: i64, each: &mut dyn FnMut(&[u8])) {
        let mut key = std::mem::take(&mut self.target);
        key.clone_from(&self.row_family);
        push_start(&mut key, start);
        for head in self.heads_in_use().filter(|head| head.key() == Some(&key)) {
            head.for_each_part(each);
        }
        self.target = key;
    }

    /// Finds the newest sealed time block in `starts` that is not older than the one `in_head`. Returns its start and
    /// the iterator that is at it.
    fn find_sealed(&mut self, starts: (i64, i64), in_head: Option<i64>) -> Result<Option<(i64, usize)>, EngineError> {
        let (first, last) = (in_head.unwrap_or(starts.0), starts.1);
        let Some(newest) = self.directory()?.newest_start() else {
            return Ok(None);
        };
        let family = family_of(&self.row_family);
        let mut last = last.min(newest);
        let latest = self.latest.as_ref().filter(|_| self.needs_covered == Some(false));
        if let Some(complete) = latest.and_then(|latest| latest.complete_blocks(family))
            && complete.contains(&last)
        {
            last = complete.start().saturating_sub(1);
        }
        let mut misses = 0;
        while let Some(partition) = self.entry.partition_at_or_before(last).filter(|_| last >= first) {
            if self.entry.partition_end(partition) < first {
                break;
            }
            // The directory still lists expired partitions, of which there can be thousands.
            if misses > 1 && partition < self.oldest_partition(family)? {
                break;
            }
            // A time block that is in the head needs its sealed parts in any case.
            let is_kept = |start: i64| (partition..=self.entry.partition_end(partition)).contains(&start);
            if self.least_hlc > Hlc::MIN && !in_head.is_some_and(is_kept) {
                let changed = self.changed_partition(family, partition);
                if changed != Some(partition) {
                    let next = changed.map(|changed| self.entry.partition_end(changed)).max(in_head);
                    let Some(next) = next else { break };
                    last = next;
                    continue;
                }
            }
            let at = self.iterator_for(family, partition);
            push_block_prefix(&mut self.target, &self.row_family, partition, last);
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
        let next = self.assigned.len();
        if next + 1 < self.blocks.len() {
            *self.assigned.entry((family, partition)).or_insert(next)
        } else {
            self.assigned.get(&(family, partition)).copied().unwrap_or(next)
        }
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

impl RowFamilyCursor for RocksRowFamilies<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
        let mut target = std::mem::take(&mut self.target);
        target.clear();
        match row_family_len(key) {
            // The row family that contains the key begins before it.
            Ok(length) if length < key.len() => target.extend(key[..length].iter().chain(&[u8::MAX])),
            _ => target.extend_from_slice(key),
        }
        self.seek_lists(&target)?;
        self.target = target;
        self.enter(false)
    }

    fn seek_before(&mut self, key: Option<&[u8]>) -> Result<(), EngineError> {
        self.check_cancelled()?;
        self.heads.iter_mut().try_for_each(|head| head.seek_before(key))?;
        self.directory.seek_before(key)?;
        self.enter(true)
    }

    fn next_row_family(&mut self) -> Result<(), EngineError> {
        if self.row_family.is_empty() {
            return Ok(());
        }
        self.check_cancelled()?;
        let mut after = std::mem::take(&mut self.row_family);
        after.push(u8::MAX);
        self.seek_lists(&after)?;
        self.row_family = after;
        self.enter(false)?;
        if self.is_unlisted()? {
            self.skip_unlisted()?;
            self.enter(false)?;
        }
        Ok(())
    }

    fn row_family(&self) -> Option<&[u8]> {
        (!self.row_family.is_empty()).then_some(&self.row_family[..])
    }

    fn directory(&mut self) -> Result<&DirectoryEntry, EngineError> {
        if !self.is_entry_current {
            self.entry.clear();
            self.directory.seek(&self.row_family)?;
            if let Some((_, value)) = self.directory.entry().filter(|(key, _)| **key == self.row_family[..]) {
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
        if self.row_family.is_empty() || starts.is_empty() {
            return Ok(None);
        }
        self.check_cancelled()?;
        if let (Some(latest), None) = (&mut self.latest, self.needs_covered) {
            self.needs_covered = Some(latest.needs_covered(&self.row_family)?);
        }
        let (first, last) = starts.into_inner();
        let in_head = match tier {
            Tier::Sealed => None,
            Tier::Head | Tier::All => self.find_in_head(last)?.filter(|start| *start >= first),
        };
        let sealed = match tier {
            Tier::Head => None,
            Tier::Sealed | Tier::All => self.find_sealed((first, last), in_head)?,
        };
        let newest = in_head.max(sealed.map(|(start, _)| start));
        if let Some((_, at)) = sealed {
            self.visit_sealed(at, each)?;
        }
        if let Some(start) = in_head.filter(|_| in_head == newest) {
            self.visit_head(start, each);
        }
        Ok(newest)
    }

    fn skip_below(&mut self, hlc: Hlc) -> Result<(), EngineError> {
        if hlc > Hlc::MIN && self.records.is_none() {
            self.records = Some(partition_records(self.db)?);
        }
        self.least_hlc = hlc;
        Ok(())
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
        if self.records.is_none() {
            self.records = Some(partition_records(self.db)?);
        }
        let family = family_of(&self.row_family);
        let records = self
            .records
            .iter()
            .flat_map(|all| all.range((family, i64::MIN)..=(family, last)));
        // A later epoch may have an earlier clock.
        let found = records.rev().find(
            |((_, start), record)| match record.greatest_epoch.cmp(&commit_ts.epoch) {
                Ordering::Less => false,
                Ordering::Equal => record.has_changed(&self.entry, *start, commit_ts.hlc),
                Ordering::Greater => true,
            },
        );
        Ok(found.map(|((_, start), _)| self.entry.partition_end(*start).min(last)))
    }

    fn unskipped_from(&mut self, hlc: Hlc) -> Result<i64, EngineError> {
        self.skip_below(hlc)?;
        let skipped = self
            .records
            .iter()
            .flatten()
            .filter(|(_, record)| record.timely_hlc < hlc);
        let end = |((family, start), _): (&(FamilyId, i64), _)| {
            Some(start.saturating_add(partition_micros(self.db.block_micros_of(*family)?)))
        };
        Ok(skipped.filter_map(end).max().unwrap_or(i64::MIN))
    }

    fn corruption(&self, message: String) -> EngineError {
        self.db.corruption(message)
    }
}
