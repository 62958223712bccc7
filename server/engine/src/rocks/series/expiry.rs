//! Works on whole partitions for GC: drops expired ones, finds overwrites in one, and prunes the directory (ADR 44).

use super::partitions::partition_key;
use super::store::{SeriesEditor, SeriesStore};
use crate::api::EngineError;
use crate::gc::policy::OFFSET_MICROS;
use crate::key;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::directory::DirectoryEntry;
use crate::series::overwrites::OverwriteDetector;
use crate::series::parts::Parts;
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, parse_partition, partition_micros, partition_prefix, partition_start,
};
use std::sync::atomic::Ordering;
use tidemark_base::codec::Malformed;
use tidemark_base::{FamilyId, RowRange, TableSchema, TimestampRange};
use tidemark_runtime::{CoverageMark, mark, mutant};

/// Row families examined by one editor: some milliseconds of work.
const PRUNED_ROW_FAMILIES_PER_LOCK: usize = 512;

/// The partitions of a family that start before the result are garbage at `now_micros`, for every clock within the
/// bounds of R8.
fn first_live_partition(schema: &TableSchema, family: FamilyId, now_micros: i64) -> Option<i64> {
    if schema.is_dropped(family) {
        return Some(i64::MAX);
    }
    let family = schema.family(family)?;
    let expired = now_micros.checked_sub(OFFSET_MICROS)?.checked_sub(family.ttl_micros?)?;
    mutant!(PartitionDroppedEarly => return Some(expired + 1));
    Some(partition_start(
        expired + 1,
        partition_micros(family.layout.block_micros()?),
    ))
}

/// The time from which the partition at `start` is garbage.
fn garbage_micros(schema: &TableSchema, family: FamilyId, start: i64) -> Option<i64> {
    if schema.is_dropped(family) {
        return Some(0);
    }
    let family = schema.family(family)?;
    let last = start.checked_add(partition_micros(family.layout.block_micros()?) - 1)?;
    last.checked_add(family.ttl_micros?)?.checked_add(OFFSET_MICROS)
}

impl SeriesStore {
    /// Implements [`crate::Maintenance::drop_expired`].
    pub(in crate::rocks) fn drop_expired_partitions(&self, now_micros: i64) -> Result<usize, EngineError> {
        self.db.check()?;
        self.fit_rewrite_age();
        let cut = self
            .edit()
            .cut_families(now_micros)
            .inspect_err(|_| self.forget_next_expiry())?;
        for (family, _) in cut.iter().filter(|(_, is_empty)| *is_empty) {
            // Files in level 0 wait for a compaction, which further writes to this family may never cause.
            let [from, to] = [i64::MIN, i64::MAX].map(|start| partition_prefix(*family, start));
            self.db.compact_keys(self.blocks_cf(), Some(&from), Some(&to));
        }
        Ok(cut.len())
    }

    /// Calls `each` with the row, the timestamps and the number of points of every time block in a partition that may
    /// hold overwritten cells. Returns the number of points in the partition.
    pub(in crate::rocks) fn find_overwrites(
        &self,
        family: FamilyId,
        start: i64,
        mut each: impl FnMut(&[u8], TimestampRange, u64) -> Result<(), EngineError>,
    ) -> Result<u64, EngineError> {
        let prefix = partition_prefix(family, start);
        let (mut blocks, mut detector) = (self.block_keys(ReadMode::Bulk), OverwriteDetector::default());
        let (mut time_block, mut total) = (Vec::new(), 0);
        blocks.seek(&prefix)?;
        while let Some(key) = blocks.key().filter(|key| key.starts_with(&prefix)) {
            self.db.check_running()?;
            time_block.clear();
            time_block.extend_from_slice(&key[..key.len().saturating_sub(BLOCK_SUFFIX_BYTES).max(prefix.len())]);
            let malformed = |e: Malformed| self.db.corruption(format!("{e}: series block {time_block:02x?}"));
            while let Some((_, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&time_block)) {
                detector.add(part).map_err(malformed)?;
                blocks.next()?;
            }
            let (points, repeated) = detector.finish().map_err(malformed)?;
            total += points;
            if let Some(timestamps) = repeated {
                let row = &time_block[prefix.len()..];
                let row = &row[..key::escaped_len(row).map_err(malformed)?];
                each(&key::unescaped(row), timestamps, points)?;
            }
        }
        Ok(total)
    }

    /// Removes from the directory the row families in `rows` that have no block left, and the columns that have no cell
    /// left, for which a read of latest values would search the whole history (INV-68, INV-75).
    pub(in crate::rocks) fn prune_directory(&self, rows: &RowRange) -> Result<(), EngineError> {
        let (lower, upper) = key::bounds(rows);
        let mut from = self.db.uses_series().then_some(lower);
        while let Some(lower) = from {
            self.db.check_running()?;
            let editor = self.edit();
            let view = ReadView {
                mode: ReadMode::Bulk,
                lower: Some(&lower),
                upper: Some(&upper),
            };
            let mut row_families = self
                .reader(&self.db.ranges.read())
                .row_families(&view, TimestampRange::ALL);
            let mut batch = rocksdb::WriteBatch::default();
            row_families.seek(&lower)?;
            for _ in 0..PRUNED_ROW_FAMILIES_PER_LOCK {
                let Some(row_family) = row_families.row_family().map(<[u8]>::to_vec) else {
                    break;
                };
                match pruned_entry(&mut row_families)? {
                    Pruned::Unchanged => {}
                    Pruned::Empty => batch.delete_cf(self.db.directory_cf(), row_family),
                    Pruned::Entry(entry) => batch.put_cf(self.db.directory_cf(), row_family, entry),
                }
                row_families.next_row_family()?;
            }
            if !batch.is_empty() {
                self.db.write_edits(batch)?;
            }
            from = row_families.row_family().map(<[u8]>::to_vec);
            editor.hand_over();
        }
        Ok(())
    }
}

impl SeriesEditor<'_> {
    /// Drops the expired partitions and finds the next expiry. Returns the families cut, and whether each is now empty.
    fn cut_families(&mut self, now_micros: i64) -> Result<Vec<(FamilyId, bool)>, EngineError> {
        self.store.next_expiry_micros.store(i64::MAX, Ordering::SeqCst);
        // INV-70: no seal adds blocks meanwhile, so none of them was written under a TTL that was raised after this.
        let flushed = self.db.filter.schema();
        let applied = self.db.schema.load_full();
        let flushed = mutant!(UnflushedTtlTrusted => applied.clone(), else flushed);
        let mut blocks = self.reader().block_keys(ReadMode::Normal);
        let mut first_from = |key: &[u8]| {
            blocks.seek(key)?;
            let found = blocks.key().map(parse_partition).transpose();
            found.map_err(|e| self.db.corruption(format!("{e}: after {key:02x?}")))
        };
        let mut cut = Vec::new();
        let mut next = first_from(&[])?;
        while let Some((family, oldest)) = next {
            let live = flushed
                .as_ref()
                .and_then(|schema| first_live_partition(schema, family, now_micros));
            if let Some(live) = live.filter(|live| oldest < *live) {
                self.drop_partitions(family, live)?;
                next = first_from(&partition_prefix(family, live))?;
                cut.push((family, next.is_none_or(|(next, _)| next != family)));
                continue;
            }
            let due = applied
                .as_ref()
                .and_then(|schema| garbage_micros(schema, family, oldest));
            let next_expiry = &self.store.next_expiry_micros;
            next_expiry.fetch_min(due.unwrap_or(i64::MAX), Ordering::SeqCst);
            next = first_from(&partition_prefix(family, i64::MAX))?;
        }
        if !cut.is_empty() {
            self.cache_partitions()?;
        }
        Ok(cut)
    }

    fn drop_partitions(&self, family: FamilyId, live: i64) -> Result<(), EngineError> {
        let records = [i64::MIN, live].map(|start| partition_key(family, start));
        let [from, to] = [i64::MIN, live].map(|start| partition_prefix(family, start));
        // The files go first, because deleting them can uncover older keys. The range deletion covers those, and the
        // files that RocksDB skips: those in level 0 or in a compaction.
        let deleted = self.db.delete_file_in_range_cf(self.blocks_cf(), from, to);
        deleted.map_err(|e| self.db.on_write_error(&e))?;
        self.db.write(|batch| {
            batch.delete_range_cf(self.blocks_cf(), from, to);
            batch.delete_range_cf(self.db.state_cf(), &records[0], &records[1]);
            self.delete_runs(batch, family, live);
        })?;
        self.db.request_flush();
        mark(CoverageMark::PartitionDropped);
        Ok(())
    }
}

enum Pruned {
    Unchanged,
    Empty,
    Entry(Vec<u8>),
}

/// Looks for the newest block of each column that the current row family's entry lists. That is usually the first.
fn pruned_entry(row_families: &mut impl RowFamilyCursor) -> Result<Pruned, EngineError> {
    let mut listed = row_families.directory()?.clone();
    if listed.newest_start().is_none() {
        return Ok(Pruned::Unchanged);
    }
    let (mut found, mut parts) = (DirectoryEntry::new(), Parts::default());
    let mut through = Some(i64::MAX);
    while let Some(last) = through {
        parts.clear();
        let Some(start) = row_families.time_block(i64::MIN..=last, Tier::Sealed, &mut |part| parts.push(part))? else {
            break;
        };
        let added = parts.iter().try_for_each(|part| found.add_part(start, 1, part));
        added.map_err(|e| row_families.corruption(format!("{e}: the series block at {start}")))?;
        found.normalize();
        through = listed.newest_missing_from(&found).min(start.checked_sub(1));
    }
    if found.newest_start().is_none() {
        return Ok(Pruned::Empty);
    }
    if !listed.replace_columns(found) {
        return Ok(Pruned::Unchanged);
    }
    let mut entry = Vec::new();
    listed.encode(&mut entry);
    Ok(Pruned::Entry(entry))
}

#[cfg(test)]
#[path = "expiry_tests.rs"]
mod tests;
