//! Writes the edits of a GC sweep. An edit of a series entry rewrites every part that holds it.

use super::partitions::partition_key;
use super::runs::writer::RunWriter;
use super::store::{SeriesEditor, SeriesStore};
use crate::api::EngineError;
use crate::gc::sweep::Edit;
use crate::read::iterator::Placement;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::Merger;
use crate::series::gc::{Edits, Rewrite};
use crate::series::parts::Parts;
use crate::series::record_key::{
    RecordKey, family_of, head_key, partition_micros, partition_start, push_block_prefix, row_family_len,
};
use rocksdb::ColumnFamily;
use std::collections::BTreeSet;
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;

/// Sweep edits buffered before records are rewritten, at about 200 bytes each.
const EDITS_MAX: usize = 64 << 10;

/// Bytes of edits to cell records that are buffered.
const EDIT_BYTES_MAX: usize = 1 << 20;

/// Time blocks rewritten by one editor: a few milliseconds of work.
const REWRITES_PER_LOCK: usize = 64;

/// Consecutive edits of a sweep. They are written atomically, so only a prefix of the sweep is ever visible (INV-14).
#[derive(Default)]
pub(in crate::rocks) struct EditBatch {
    /// The edits to cell records.
    batch: rocksdb::WriteBatch,
    series: Edits,
    series_edits: usize,
    /// The dropped series families that the sweep has met.
    dropped: BTreeSet<FamilyId>,
}

impl EditBatch {
    /// True if the batch should be written before more is added.
    pub(in crate::rocks) fn is_full(&self) -> bool {
        self.batch.size_in_bytes() >= EDIT_BYTES_MAX
            || self.series_edits >= EDITS_MAX
            || self.series.prefixes().len() >= REWRITES_PER_LOCK
    }
}

impl SeriesStore {
    /// Adds one edit of a sweep to `edits`. The entry may be in a series record, in cell records or in both.
    pub(in crate::rocks) fn buffer_edit(
        &self,
        edits: &mut EditBatch,
        edit: Edit,
        family: FamilyId,
        placement: Placement,
    ) -> Result<(), EngineError> {
        if let (Edit::Delete(key), true) = (&edit, placement.series) {
            self.buffer_series_delete(edits, key, family)
                .map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
        }
        if placement.cell || matches!(edit, Edit::Move(..)) {
            self.db.push_edit(&mut edits.batch, edit, family);
        }
        Ok(())
    }

    fn buffer_series_delete(&self, edits: &mut EditBatch, key: &[u8], family: FamilyId) -> Result<(), Malformed> {
        if let Some(length) = self.db.block_micros_of(family) {
            edits.series_edits += 1;
            return edits.series.push(key.to_vec(), length);
        }
        if !self
            .db
            .schema
            .load()
            .as_ref()
            .is_some_and(|schema| schema.is_dropped(family))
        {
            return Err(Malformed("a series record belongs to no series family"));
        }
        edits.dropped.insert(family);
        Ok(())
    }

    /// Writes buffered edits. Records are read again while seals, spills and imports are excluded,
    /// so points written since the sweep read them are preserved. Later points become other parts.
    ///
    /// Heads in memory cannot be edited. Those that the sweep has read, with journal entries before `seen`, are spilled
    /// if they matter.
    pub(in crate::rocks) fn write_edit_batch(&self, edits: EditBatch, seen: u64) -> Result<(), EngineError> {
        let is_unpurged = |family| !self.purged.lock().contains(family);
        let is_in_memory = || self.edit().reader().is_in_memory(edits.series.prefixes(), seen);
        if edits.dropped.iter().any(is_unpurged) || is_in_memory()? {
            self.spill(true)?;
        }
        // An update of the head's summary that is running could copy a cell that these edits remove.
        let _no_updates = self.exclude_spills();
        let mut editor = self.edit();
        if edits.dropped.iter().any(is_unpurged) || editor.reader().is_in_head_summary(edits.series.prefixes())? {
            editor.discard_head_summary();
        }
        editor.write_sweep_edits(edits)
    }
}

impl SeriesEditor<'_> {
    fn write_sweep_edits(&self, mut edits: EditBatch) -> Result<(), EngineError> {
        edits.dropped.iter().try_for_each(|family| self.purge_family(*family))?;
        let mut merger = Merger::new();
        let mut runs = RunWriter::new(self);
        let mut old = Parts::default();
        let mut new = Parts::default();
        for record in edits.series.prefixes() {
            let mut has_changed_blocks = false;
            old.clear();
            new.clear();
            self.for_each_part(record, |cf, key, value| {
                let rewrite = edits.series.rewrite(&mut merger, record, record, value)?;
                let rest = match &rewrite {
                    Rewrite::Unchanged => Some(value),
                    Rewrite::Replace(rest) => {
                        edits.batch.put_cf(cf, key, rest);
                        Some(&rest[..])
                    }
                    Rewrite::Delete => {
                        edits.batch.delete_cf(cf, key);
                        None
                    }
                };
                if std::ptr::eq(cf, self.blocks_cf()) {
                    has_changed_blocks |= rewrite != Rewrite::Unchanged;
                    old.push(value);
                    rest.into_iter().for_each(|rest| new.push(rest));
                }
                Ok(())
            })?;
            if has_changed_blocks {
                runs.replace(record, &old, &new)?;
            }
        }
        runs.finish(&mut edits.batch)?;
        self.db.write_edits(edits.batch)
    }

    /// Calls `each` with the column family, key and value of every part of the time block with the key `record`.
    fn for_each_part(
        &self,
        record: &[u8],
        mut each: impl FnMut(&ColumnFamily, &[u8], &[u8]) -> Result<(), Malformed>,
    ) -> Result<(), EngineError> {
        let malformed = |e: Malformed| self.db.corruption(format!("{e}: series record {record:02x?}"));
        let reader = self.reader();
        for key in reader.version.slices.iter().map(|slice| head_key(slice.number, record)) {
            if let Some(value) = self
                .db
                .get_pinned_cf(self.db.head_cf(), &key)
                .map_err(|e| self.db.error(&e))?
            {
                each(self.db.head_cf(), &key, &value).map_err(malformed)?;
            }
        }
        let RecordKey { family, start } = RecordKey::parse(record).map_err(malformed)?;
        // The family has been dropped since the sweep began, so all of its blocks are garbage.
        let Some(length) = self.db.block_micros_of(family).map(partition_micros) else {
            return Ok(());
        };
        let (mut prefix, row_family) = (Vec::new(), &record[..row_family_len(record).map_err(malformed)?]);
        push_block_prefix(&mut prefix, row_family, partition_start(start, length), start);
        let mut blocks = reader.block_keys(ReadMode::Normal);
        blocks.seek(&prefix)?;
        while let Some((key, value)) = blocks.entry().filter(|(key, _)| key.starts_with(&prefix)) {
            each(self.blocks_cf(), key, value).map_err(malformed)?;
            blocks.next()?;
        }
        Ok(())
    }

    /// Deletes the series data of a dropped family without decoding it. No head in memory holds any.
    fn purge_family(&self, family: FamilyId) -> Result<(), EngineError> {
        // A dropped family receives no more series writes.
        if self.store.purged.lock().contains(&family) {
            return Ok(());
        }
        let mut batch = rocksdb::WriteBatch::default();
        let from = family.0.to_be_bytes();
        batch.delete_range_cf(self.blocks_cf(), &from[..], &[&from[..], &[u8::MAX; 9]].concat()[..]);
        batch.delete_range_cf(
            self.db.state_cf(),
            partition_key(family, i64::MIN),
            partition_key(family, i64::MAX),
        );
        let view = ReadView::all(ReadMode::Bulk);
        self.delete_runs(&mut batch, family, i64::MAX);
        let reader = self.reader();
        let heads = reader
            .version
            .slices
            .iter()
            .map(|slice| slice.number)
            .map(|n| (self.db.head_cf(), n.to_be_bytes().to_vec(), reader.head_keys(n, &view)));
        for (cf, prefix, mut keys) in heads.chain([(self.db.directory_cf(), Vec::new(), reader.directory_keys(&view))])
        {
            keys.seek(&[])?;
            while let Some(key) = keys.key() {
                if row_family_len(key).is_ok_and(|length| family_of(&key[..length]) == family) {
                    batch.delete_cf(cf, [&prefix, key].concat());
                }
                if batch.size_in_bytes() >= EDIT_BYTES_MAX {
                    self.db.write_edits(std::mem::take(&mut batch))?;
                }
                keys.next()?;
            }
        }
        self.db.write_edits(batch)?;
        self.store.purged.lock().insert(family);
        Ok(())
    }
}
