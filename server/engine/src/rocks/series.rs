//! The series column family: its merge operator, compaction filter, iterators and GC rewrites (ADR 11).
//!
//! ```text
//! write    blind merge operands; flush and compaction merge the operands of a key into a block
//! read     SeriesRecords -> SeriesIterator --+
//!          CellIterator ---------------------+-> TabletIterator: all entries in key order
//! sweep    edits grouped by record -> under the writer lock: read, rewrite, put or delete
//! ```
//! Compaction drops a block entirely or not at all, because the filter API cannot return a value computed per key. Only
//! the GC sweep removes entries inside a block.

use super::db::RocksEngine;
use super::filter::FilterState;
use super::iterator::CellIterator;
use crate::api::EngineError;
use crate::gc::sweep::Edit;
use crate::read::iterator::{EntryIterator, Placement};
use crate::series::gc::{Edits, Rewrite};
use crate::series::iterator::SeriesIterator;
use crate::series::limits::BLOCK_BYTES_TARGET;
use crate::series::merge_operator::{ReadModeGuard, is_joined, merge_values};
use crate::series::merging_iterator::MergingIterator;
use crate::series::record_key::{RecordKey, group_range, record_number};
use crate::series::{Merger, segments_as_blocks};
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{CompactionDecision, DBRawIterator, MergeOperands, Options, ReadOptions};
use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::codec::Malformed;
use tidemark_base::range::prefix_end;
use tidemark_base::{CommitTs, FamilyId, TableSchema, limits};

/// Sweep edits buffered before records are rewritten, at about 200 bytes each.
const EDITS_MAX: usize = 64 << 10;

/// Bytes of edits to cell records that are buffered.
const EDIT_BYTES_MAX: usize = 1 << 20;

/// Persisted by RocksDB, so it must never change.
const MERGE_NAME: &str = "tidemark.series";

/// Installs the merge operator and compaction filter of the series column family.
pub(super) fn configure(options: &mut Options, filter: &Arc<FilterState>) {
    let state = filter.clone();
    let full = move |key: &[u8], existing: Option<&[u8]>, operands: &MergeOperands| {
        let merged = merge_operands(key, existing, operands)?;
        if merged.len() > BLOCK_BYTES_TARGET && !is_joined(&merged) {
            state.queue_split(key);
        }
        Some(merged)
    };
    options.set_merge_operator(MERGE_NAME, full, merge_operands);
    options.set_compaction_filter_factory(SeriesFilterFactory(filter.clone()));
}

/// Returning `None` makes RocksDB keep the inputs and report corruption.
fn merge_operands(_key: &[u8], existing: Option<&[u8]>, operands: &MergeOperands) -> Option<Vec<u8>> {
    let values: Vec<&[u8]> = existing.into_iter().chain(operands.iter()).collect();
    merge_values(values.iter().copied())
}

impl FilterState {
    /// Queues an oversized block for splitting. If the queue is full, the block's next merge queues it again.
    fn queue_split(&self, key: &[u8]) {
        let mut large = self.large.lock();
        if large.len() < SPLIT_QUEUE_MAX {
            large.insert(key.to_vec());
        }
    }
}

/// Creates a filter for each compaction of the series column family.
struct SeriesFilterFactory(Arc<FilterState>);

impl CompactionFilterFactory for SeriesFilterFactory {
    type Filter = SeriesFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> SeriesFilter {
        self.0.compactions.fetch_add(1, Ordering::Relaxed);
        let (now_micros, schema) = self.0.now_and_schema();
        SeriesFilter {
            schema,
            now_micros,
            merger: Merger::new(),
            state: self.0.clone(),
        }
    }

    fn name(&self) -> &CStr {
        c"tidemark.series"
    }
}

/// Drops the records of dropped families and time blocks that have expired entirely.
///
/// The filter sees only full values, never operands. A full value shadows all older data for its key, so dropping it
/// cannot resurrect anything.
struct SeriesFilter {
    schema: Option<Arc<TableSchema>>,
    now_micros: i64,
    /// Used to count the dropped cells.
    merger: Merger,
    state: Arc<FilterState>,
}

impl SeriesFilter {
    fn is_garbage(&self, key: &[u8]) -> bool {
        let (Some(schema), Ok(record)) = (&self.schema, RecordKey::parse(key)) else {
            return false;
        };
        if schema.is_dropped(record.family) {
            return true;
        }
        let Some(family) = schema.family(record.family) else {
            return false;
        };
        let Some(length) = family.layout.block_micros() else {
            return false;
        };
        // As in the GC policy, the block must have expired for every clock within the bounds of R8.
        let now_micros = self.now_micros.saturating_sub(limits::MAX_OFFSET_MS as i64 * 1_000);
        family.expired(record.start.saturating_add(length - 1), now_micros)
    }
}

impl CompactionFilter for SeriesFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if !self.is_garbage(key) {
            return CompactionDecision::Keep;
        }
        let cells = self.merger.union([value]).map_or(0, |column_set| column_set.len());
        self.state.cells_dropped.fetch_add(cells as u64, Ordering::Relaxed);
        CompactionDecision::Remove
    }

    fn name(&self) -> &CStr {
        c"tidemark.series"
    }
}

/// Iterates over raw series records, with the merge operator in read mode.
pub(super) struct SeriesRecords<'a> {
    engine: &'a RocksEngine,
    iterator: DBRawIterator<'a>,
}

impl<'a> SeriesRecords<'a> {
    pub(super) fn new(engine: &'a RocksEngine, iterator: DBRawIterator<'a>) -> SeriesRecords<'a> {
        SeriesRecords { engine, iterator }
    }
}

impl EntryIterator for SeriesRecords<'_> {
    fn seek(&mut self, key: &[u8]) {
        let _read_mode = ReadModeGuard::begin();
        self.iterator.seek(key);
    }

    fn seek_before(&mut self, key: &[u8]) {
        let _read_mode = ReadModeGuard::begin();
        // This seeks to at or before `key`, but a row prefix is never a complete key.
        self.iterator.seek_for_prev(key);
    }

    fn seek_last(&mut self) {
        let _read_mode = ReadModeGuard::begin();
        self.iterator.seek_to_last();
    }

    fn next(&mut self) {
        let _read_mode = ReadModeGuard::begin();
        if self.iterator.valid() {
            self.iterator.next();
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.iterator.item()
    }

    fn status(&self) -> Result<(), EngineError> {
        self.iterator.status().map_err(|e| self.engine.error(&e))
    }

    fn corruption(&self, message: String) -> EngineError {
        self.engine.corruption(message)
    }
}

/// Iterates over all entries of a tablet. A tablet without series records skips the merging iterator.
pub(super) enum TabletIterator<'a> {
    Cells(CellIterator<'a>),
    Both(Box<MergingIterator<CellIterator<'a>, SeriesIterator<SeriesRecords<'a>>>>),
}

/// Delegates a call to the active variant.
macro_rules! on {
    ($self:ident, $iter:ident => $call:expr) => {
        match $self {
            TabletIterator::Cells($iter) => $call,
            TabletIterator::Both($iter) => $call,
        }
    };
}

impl EntryIterator for TabletIterator<'_> {
    fn seek(&mut self, key: &[u8]) {
        on!(self, iter => iter.seek(key))
    }

    fn seek_before(&mut self, key: &[u8]) {
        on!(self, iter => iter.seek_before(key))
    }

    fn seek_last(&mut self) {
        on!(self, iter => iter.seek_last())
    }

    fn next(&mut self) {
        on!(self, iter => iter.next())
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        on!(self, iter => iter.entry())
    }

    fn status(&self) -> Result<(), EngineError> {
        on!(self, iter => iter.status())
    }

    fn corruption(&self, message: String) -> EngineError {
        on!(self, iter => iter.corruption(message))
    }

    fn placement(&self) -> Placement {
        on!(self, iter => iter.placement())
    }

    fn run(&mut self) -> usize {
        on!(self, iter => iter.run())
    }

    fn run_cell(&self, n: usize, value: &mut Vec<u8>) -> Option<(i64, CommitTs)> {
        on!(self, iter => iter.run_cell(n, value))
    }

    fn skip_run(&mut self, n: usize) {
        on!(self, iter => iter.skip_run(n))
    }

    fn skip_column(&mut self) {
        on!(self, iter => iter.skip_column())
    }

    fn misplaced(&self, family: FamilyId) -> bool {
        on!(self, iter => iter.misplaced(family))
    }
}

/// Consecutive edits of a sweep. They are written atomically, so only a prefix of the sweep is ever visible (INV-14).
#[derive(Default)]
pub(super) struct EditBatch {
    /// The edits to cell records, and the deletions of dropped families.
    batch: rocksdb::WriteBatch,
    series: Edits,
    series_edits: usize,
    /// The series records that were last deleted as a whole: those of one row in a dropped family.
    dropped: Option<(Vec<u8>, Vec<u8>)>,
}

impl EditBatch {
    /// True if the batch should be written before more is added.
    pub(super) fn is_full(&self) -> bool {
        self.batch.size_in_bytes() >= EDIT_BYTES_MAX
            || self.series_edits >= EDITS_MAX
            || self.series.prefixes().len() >= REWRITES_PER_LOCK
    }
}

impl RocksEngine {
    /// Adds one edit of a sweep to `edits`. The entry may be in a series record, in cell records or in both.
    pub(super) fn buffer_edit(
        &self,
        edits: &mut EditBatch,
        edit: Edit,
        family: FamilyId,
        placement: Placement,
    ) -> Result<(), EngineError> {
        if let (Edit::Delete(key), true) = (&edit, placement.series) {
            self.buffer_series_delete(edits, key, family)
                .map_err(|e| self.corruption(format!("{e}: {key:02x?}")))?;
        }
        if placement.cell || matches!(edit, Edit::Move(..)) {
            self.push_edit(&mut edits.batch, edit, family);
        }
        Ok(())
    }

    fn buffer_series_delete(&self, edits: &mut EditBatch, key: &[u8], family: FamilyId) -> Result<(), Malformed> {
        if let Some(length) = self.block_micros_of(family) {
            edits.series_edits += 1;
            return edits.series.push(key.to_vec(), length);
        }
        if !self
            .schema
            .load()
            .as_ref()
            .is_some_and(|schema| schema.is_dropped(family))
        {
            return Err(Malformed("a series record belongs to no series family"));
        }
        let range = group_range(key)?;
        if edits.dropped.as_ref() != Some(&range) {
            edits.batch.delete_range_cf(self.series_cf(), &range.0, &range.1);
            edits.dropped = Some(range);
        }
        Ok(())
    }

    /// Writes buffered edits. Series records are re-read under the writer lock, so points written since the sweep read
    /// them are preserved. Later points are merged on top of the new value.
    pub(super) fn write_edit_batch(&self, mut edits: EditBatch) -> Result<(), EngineError> {
        let _writer = (edits.series_edits > 0).then(|| self.lock_writer()).transpose()?;
        let mut merger = Merger::new();
        for prefix in edits.series.prefixes() {
            self.rewrite(&edits.series, prefix, &mut merger, &mut edits.batch)?;
        }
        self.write_edits(edits.batch)
    }

    fn rewrite(
        &self,
        edits: &Edits,
        prefix: &[u8],
        merger: &mut Merger,
        batch: &mut rocksdb::WriteBatch,
    ) -> Result<(), EngineError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_verify_checksums(true);
        if let Some(end) = prefix_end(prefix) {
            options.set_iterate_upper_bound(end);
        }
        let mut records = SeriesRecords::new(self, self.db.raw_iterator_cf_opt(self.series_cf(), options));
        records.seek(prefix);
        while let Some((key, value)) = records.entry() {
            let rewrite = edits
                .rewrite(merger, prefix, key, value)
                .map_err(|e| self.corruption(format!("{e}: series record {key:02x?}")))?;
            match rewrite {
                Rewrite::Unchanged => {}
                Rewrite::Replace(value) => batch.put_cf(self.series_cf(), key, value),
                Rewrite::Delete => batch.delete_cf(self.series_cf(), key),
            }
            records.next();
        }
        records.status()
    }

    /// Splits oversized blocks: every segment but the newest moves to its own numbered record. Reads merge all records
    /// of a time block, so their results do not change. A crash loses at most the split.
    pub(super) fn split_large_blocks(&self) -> Result<(), EngineError> {
        let large = std::mem::take(&mut *self.filter.large.lock());
        let mut merger = Merger::new();
        for key in large {
            // A numbered record came from an earlier split and no longer grows.
            if record_number(&key).is_none() {
                let _writer = self.lock_writer()?;
                self.split_block(&key, &mut merger)?;
            }
        }
        Ok(())
    }

    fn split_block(&self, key: &[u8], merger: &mut Merger) -> Result<(), EngineError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        if let Some(end) = prefix_end(key) {
            options.set_iterate_upper_bound(end);
        }
        let mut records = SeriesRecords::new(self, self.db.raw_iterator_cf_opt(self.series_cf(), options));
        records.seek(key);
        let mut number = 0;
        let mut block = None;
        while let Some((found, value)) = records.entry() {
            match record_number(found) {
                None => block = Some(value.to_vec()),
                Some(taken) => number = number.max(taken.saturating_add(1)),
            }
            records.next();
        }
        records.status()?;
        let Some(block) = block else { return Ok(()) };
        let corrupt = |e| self.corruption(format!("{e}: series record {key:02x?}"));
        // In read mode the merge operator may return concatenated values instead of one block.
        let block = merger.merge([&block[..]]).map_err(corrupt)?;
        let mut parts = segments_as_blocks(&block).map_err(corrupt)?;
        let Some(newest) = parts.pop().filter(|_| !parts.is_empty()) else {
            return Ok(());
        };
        let mut batch = rocksdb::WriteBatch::default();
        for part in parts {
            batch.put_cf(self.series_cf(), [key, &number.to_be_bytes()].concat(), part);
            number = number.saturating_add(1);
        }
        batch.put_cf(self.series_cf(), key, newest);
        self.write_edits(batch)
    }

    /// A family's time block length; `None` if it uses the cell layout or is unknown.
    pub(super) fn block_micros_of(&self, family: FamilyId) -> Option<i64> {
        let schema = self.schema.load();
        schema.as_ref()?.family(family)?.layout.block_micros()
    }

    pub(super) fn series_cf(&self) -> &rocksdb::ColumnFamily {
        self.db
            .cf_handle(super::shared::SERIES)
            .expect("opened with this column family")
    }
}

/// The most blocks queued for splitting, at about 100 bytes each.
const SPLIT_QUEUE_MAX: usize = 1_024;
/// Records rewritten per acquisition of the writer lock: a few milliseconds of work.
const REWRITES_PER_LOCK: usize = 64;

#[cfg(test)]
#[path = "series_tests.rs"]
mod tests;
