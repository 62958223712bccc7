//! The four kinds of data that [`RocksRowFamilies`] skips. Each kind has a type that holds its state.
//!
//! | Type                    | The cursor skips                         | This helps                                 |
//! |-------------------------|------------------------------------------|--------------------------------------------|
//! | [`RowsOutsideTimes`]    | rows without a block in the time range   | a short time range, with a row per reading |
//! | [`UnchangedPartitions`] | partitions without a recent commit       | backups, copies and searches for garbage   |
//! | [`ExpiredPartitions`]   | partitions that only the directory lists | a read that reaches the oldest data        |
//! | [`CoveredWrites`]       | writes that the head's summary covers    | a read of the newest cell of each column   |
//!
//! Skipping only saves work. The cursor may still return such data, so every read applies its own filter too.

use super::block_iterators::Partition;
use super::{CurrentRowFamily, RocksRowFamilies};
use crate::api::EngineError;
use crate::key;
use crate::rocks::db::Database;
use crate::rocks::series::head::Head;
use crate::rocks::series::head_summary::latest::LatestRead;
use crate::rocks::series::partitions::{PartitionRecords, partition_records};
use crate::series::cursor::RowFamilyCursor;
use crate::series::directory::DirectoryEntry;
use crate::series::record_key::{parse_partition, partition_micros, partition_prefix, partition_start};
use std::cmp::Ordering;
use tidemark_base::range::prefix_end;
use tidemark_base::{CommitTs, FamilyId, Hlc, RowRange, TimestampRange};

/// Skips the rows that have no block within a time range.
///
/// With a row per reading, nearly all rows of the directory lie outside a short time range. After such a row, the
/// cursor asks the partitions of the range for their next row, and moves the directory there.
pub(super) struct RowsOutsideTimes {
    times: TimestampRange,
    /// These stored partitions overlap `times`. The cursor finds them when it first skips a row.
    partitions: Option<Vec<Partition>>,
}

impl RowsOutsideTimes {
    pub(super) fn new(times: TimestampRange) -> Self {
        RowsOutsideTimes {
            times,
            partitions: None,
        }
    }
}

impl RocksRowFamilies<'_> {
    /// Allows [`RowFamilyCursor::next_row_family`] to skip the rows that have no block within `times`.
    pub(in crate::rocks) fn skip_rows_outside(&mut self, times: TimestampRange) {
        self.outside_times = RowsOutsideTimes::new(times);
    }

    /// Returns true if no head has the current row family, and its directory entry lists nothing within the time range.
    pub(super) fn is_outside_times(&mut self) -> Result<bool, EngineError> {
        let times = self.outside_times.times;
        let has_row_family = |head: &Head<'_>| head.key().is_some_and(|key| key.starts_with(&self.current.prefix));
        if times == TimestampRange::ALL || self.current.is_at_end() || self.heads.iter().any(has_row_family) {
            return Ok(false);
        }
        let entry = self.directory()?;
        let newest = entry.partition_at_or_before(times.to);
        Ok(newest.is_none_or(|start| entry.partition_end(start) < times.from))
    }

    /// Moves the directory to the next row family that has a block in a partition of the time range, or to the end.
    pub(super) fn move_directory_into_times(&mut self) -> Result<(), EngineError> {
        let partitions = match self.outside_times.partitions.take() {
            Some(partitions) => partitions,
            None => self.find_partitions_within(self.outside_times.times)?,
        };
        let mut least: Option<Vec<u8>> = None;
        for &partition in &partitions {
            if let Some(next) = self.next_row_family_in(partition)?
                && least.as_ref().is_none_or(|least| next < *least)
            {
                least = Some(next);
            }
        }
        self.outside_times.partitions = Some(partitions);
        let target = least.unwrap_or_else(|| key::bounds(&RowRange::all()).1);
        self.directory.seek(&target)
    }

    /// Returns the prefix of the first row family after the current one that has a block in `partition`.
    fn next_row_family_in(&mut self, partition: Partition) -> Result<Option<Vec<u8>>, EngineError> {
        let prefix = partition_prefix(partition.family, partition.start);
        let mut target = [&prefix[..], self.current.escaped_row()].concat();
        // Of the current row, only the later families are still ahead of the cursor.
        if partition.family.0 <= self.current.family().0 {
            key::after_prefix(&target.clone(), &mut target);
        }
        let blocks = self.blocks.of(partition);
        blocks.seek(&target)?;
        let Some(rest) = blocks.key().and_then(|key| key.strip_prefix(&prefix)) else {
            return Ok(None);
        };
        let row_len = key::escaped_len(rest).map_err(|e| self.current.malformed(self.db, e))?;
        Ok(Some([&rest[..row_len], &partition.family.0.to_be_bytes()].concat()))
    }

    /// Searches the snapshot for the partitions that overlap `times`, because the engine's list is only a hint.
    fn find_partitions_within(&mut self, times: TimestampRange) -> Result<Vec<Partition>, EngineError> {
        let mut found = Vec::new();
        let mut next_target = Some(Vec::new());
        while let Some(target) = next_target {
            self.check_cancelled()?;
            let blocks = self.blocks.shared();
            blocks.seek(&target)?;
            let Some(key) = blocks.key() else { break };
            let (family, start) = parse_partition(key).map_err(|e| self.current.malformed(self.db, e))?;
            let length = self.db.block_micros_of(family).map(partition_micros);
            let first = length.map_or(i64::MIN, |length| partition_start(times.from, length));
            next_target = if start < first {
                Some(partition_prefix(family, first).to_vec())
            } else if start <= times.to {
                found.push(Partition { family, start });
                prefix_end(&partition_prefix(family, start))
            } else {
                prefix_end(&family.0.to_be_bytes())
            };
        }
        Ok(found)
    }
}

/// Skips the partitions whose records show that a row has no commit at or after a given HLC (INV-108).
pub(super) struct UnchangedPartitions {
    /// [`RowFamilyCursor::skip_below`] sets this HLC. Nothing is skipped while it is [`Hlc::MIN`].
    least_hlc: Hlc,
    /// If this is true, a partition in which no timestamp repeats also counts as unchanged.
    wants_only_repeats: bool,
    /// The records are read on demand. They are newer than the snapshot, so they cover all its blocks.
    records: Option<PartitionRecords>,
}

/// Tells the search for a sealed time block what to do with a partition.
pub(super) enum Step {
    /// The search reads the partition.
    Read,
    /// The search continues with the time blocks that start at or before this timestamp.
    SkipTo(i64),
    /// The search needs neither this partition nor an older one.
    Stop,
}

impl UnchangedPartitions {
    pub(super) fn new() -> Self {
        UnchangedPartitions {
            least_hlc: Hlc::MIN,
            wants_only_repeats: false,
            records: None,
        }
    }

    /// Implements [`RowFamilyCursor::skip_below`].
    pub(super) fn skip_below(&mut self, db: &Database, hlc: Hlc) -> Result<(), EngineError> {
        if hlc > Hlc::MIN {
            self.load_records(db)?;
        }
        self.least_hlc = hlc;
        Ok(())
    }

    /// Decides whether the row family with this directory entry needs `partition`. `in_head` is the start of the time
    /// block that the head has. Such a time block needs its sealed parts, even if they have not changed.
    pub(super) fn step(&self, entry: &DirectoryEntry, partition: Partition, in_head: Option<i64>) -> Step {
        let is_in_partition = |start: i64| (partition.start..=entry.partition_end(partition.start)).contains(&start);
        if self.least_hlc == Hlc::MIN || in_head.is_some_and(is_in_partition) {
            return Step::Read;
        }
        let changed = self.newest_changed(entry, partition);
        if changed == Some(partition.start) {
            return Step::Read;
        }
        let changed_end = changed.map(|start| entry.partition_end(start));
        changed_end.max(in_head).map_or(Step::Stop, Step::SkipTo)
    }

    /// Returns the start of the newest changed partition of the same family, at or before `last`.
    fn newest_changed(&self, entry: &DirectoryEntry, last: Partition) -> Option<i64> {
        let candidates = (last.family, i64::MIN)..=(last.family, last.start);
        for (&(_, start), record) in self.records.as_ref()?.range(candidates).rev() {
            if record.has_changed(entry, start, self.least_hlc) && (record.may_repeat || !self.wants_only_repeats) {
                return Some(start);
            }
        }
        None
    }

    /// Implements [`RowFamilyCursor::sealed_since`].
    pub(super) fn sealed_since(
        &mut self,
        db: &Database,
        current: &CurrentRowFamily,
        commit_ts: CommitTs,
        last: i64,
    ) -> Result<Option<i64>, EngineError> {
        debug_assert!(current.is_entry_loaded, "the directory entry is of another row family");
        let candidates = (current.family(), i64::MIN)..=(current.family(), last);
        for (&(_, start), record) in self.load_records(db)?.range(candidates).rev() {
            // A later epoch may have an earlier clock.
            let has_changed = match record.greatest_epoch.cmp(&commit_ts.epoch) {
                Ordering::Less => false,
                Ordering::Equal => record.has_changed(&current.entry, start, commit_ts.hlc),
                Ordering::Greater => true,
            };
            if has_changed {
                return Ok(Some(current.entry.partition_end(start).min(last)));
            }
        }
        Ok(None)
    }

    /// Returns the timestamp that follows the newest partition that some row may skip, or `i64::MIN` if there is none.
    pub(super) fn unskipped_from(&self, db: &Database) -> i64 {
        let mut from = i64::MIN;
        for (&(family, start), record) in self.records.iter().flatten() {
            if record.timely_hlc < self.least_hlc
                && let Some(block_micros) = db.block_micros_of(family)
            {
                from = from.max(start.saturating_add(partition_micros(block_micros)));
            }
        }
        from
    }

    fn load_records(&mut self, db: &Database) -> Result<&PartitionRecords, EngineError> {
        let records = match self.records.take() {
            Some(records) => records,
            None => partition_records(db)?,
        };
        Ok(self.records.insert(records))
    }
}

impl RocksRowFamilies<'_> {
    /// Allows [`RowFamilyCursor::skip_below`] to also skip the partitions in which no timestamp repeats.
    pub(in crate::rocks) fn skip_partitions_without_repeats(&mut self) {
        self.unchanged.wants_only_repeats = true;
    }
}

/// Skips the partitions that have expired. A directory entry still lists them, and there can be thousands.
#[derive(Default)]
pub(super) struct ExpiredPartitions {
    /// The list has the oldest stored partition of each family that was looked up. The start is `i64::MAX` if the
    /// family has no partition.
    oldest: Vec<Partition>,
}

impl ExpiredPartitions {
    /// The lookup costs a seek, so a search makes it only after this many partitions have lacked the row.
    pub(super) const MISSES_MIN: usize = 2;
}

impl RocksRowFamilies<'_> {
    /// Returns true if `partition` is older than every stored partition of its family.
    pub(super) fn has_expired(&mut self, partition: Partition) -> Result<bool, EngineError> {
        let family = partition.family;
        if let Some(oldest) = self.expired.oldest.iter().find(|oldest| oldest.family == family) {
            return Ok(partition.start < oldest.start);
        }
        let blocks = self.blocks.at(0);
        blocks.seek(&family.0.to_be_bytes())?;
        let first = blocks.key().map(parse_partition).transpose();
        let start = match first.map_err(|e| self.current.malformed(self.db, e))? {
            Some((found_family, start)) if found_family == family => start,
            _ => i64::MAX,
        };
        self.expired.oldest.push(Partition { family, start });
        Ok(partition.start < start)
    }
}

/// Skips the writes that the summary of the head covers, in a read of the newest cell of each column (INV-160).
///
/// The cursor's heads then hold the summary's newest points in place of those writes. A row family needs the covered
/// writes after all if, for example, a tombstone may hide one of its newest points.
#[derive(Default)]
pub(super) struct CoveredWrites<'a> {
    /// This is `None` in every other read, which skips nothing here.
    latest: Option<LatestRead<'a>>,
    decision: Decision,
}

/// Says whether the current row family needs its covered writes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Decision {
    #[default]
    Undecided,
    Read,
    Skip,
}

impl<'a> CoveredWrites<'a> {
    pub(super) fn of(latest: LatestRead<'a>) -> Self {
        CoveredWrites {
            latest: Some(latest),
            decision: Decision::Undecided,
        }
    }

    /// Decides for the current row family, unless that has been done.
    pub(super) fn decide(&mut self, row_family: &[u8]) -> Result<(), EngineError> {
        if let Some(latest) = &mut self.latest
            && self.decision == Decision::Undecided
        {
            self.decision = if latest.needs_covered(row_family)? {
                Decision::Read
            } else {
                Decision::Skip
            };
        }
        Ok(())
    }

    pub(super) fn forget_decision(&mut self) {
        self.decision = Decision::Undecided;
    }

    /// Returns the iterators over the covered writes if the current row family needs them, and otherwise none.
    pub(super) fn needed_heads(&mut self) -> &mut [Head<'a>] {
        match &mut self.latest {
            Some(latest) if self.decision == Decision::Read => &mut latest.covered,
            _ => &mut [],
        }
    }

    /// Lowers `last` past the time blocks whose sealed parts the newest points replace, if it is among them.
    pub(super) fn skip_complete_blocks(&self, family: FamilyId, last: i64) -> i64 {
        if self.decision == Decision::Skip
            && let Some(latest) = &self.latest
            && let Some(complete) = latest.complete_blocks(family)
            && complete.contains(&last)
        {
            complete.start().saturating_sub(1)
        } else {
            last
        }
    }
}
