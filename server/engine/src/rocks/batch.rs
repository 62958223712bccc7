//! Atomic writes: builds one RocksDB write batch and updates the engine's in-memory state when it commits.

use super::db::{LIMIT_PREFIX, NEWEST_TOMBSTONE_KEY, RANGE_PREFIX, STATE_PREFIX};
use super::feed::FeedChange;
use super::shared::SERIES_CF_INDEX;
use super::tablet::RocksEngine;
use super::time_index::IndexWriter;
use crate::api::{EngineError, Feed, WriteBatch, WriteSize, is_durable_key};
use crate::entry_batch::{EntryBatch, Record};
use crate::key::{self, check_family, scoped_family};
use crate::mutants;
use crate::range_entry::{RangeEntries, RangeTombstone, limit_key};
use crate::row_cache::RowCacheBatch;
use crate::series::builder::{PointEncoder, RecordBuilder};
use crate::series::journal::{Write, Writes};
use crate::series::record_key::time_block;
use crate::series::transfer::{BlockPacker, BlockReader};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::codec::Malformed;
use tidemark_base::{CellRef, CommitTs, FamilyId, PointRef, TombstoneRef, VersionLimit};
use tidemark_runtime::mutant;

/// An uncommitted batch.
pub(super) struct RocksBatch<'a> {
    engine: &'a RocksEngine,
    batch: rocksdb::WriteBatch,
    ranges: RangeEntries,
    /// Bit `n` is set if the batch writes to data column family `n`.
    cf_mask: u8,
    /// Caches the route of the most recently used family.
    route: Route,
    /// Buffers the series cells of the current row mutation.
    builder: RecordBuilder,
    points: PointEncoder,
    /// The time block length of the buffered cells' family.
    block_micros: i64,
    /// The points and blocks for the head.
    writes: Writes,
    /// The blocks of entry batches, which can be stored as they are.
    imported: Writes,
    /// The prefixed keys of written state records that `durable_state` supports.
    state_keys: Vec<Vec<u8>>,
    feed: Vec<FeedChange>,
    size: WriteSize,
    newest_tombstone: CommitTs,
    row_cache: RowCacheBatch<'a>,
    time_index: IndexWriter,
    invalid: Option<String>,
    value: Vec<u8>,
}

impl<'a> RocksBatch<'a> {
    pub(super) fn new(engine: &'a RocksEngine) -> RocksBatch<'a> {
        RocksBatch {
            engine,
            batch: rocksdb::WriteBatch::default(),
            ranges: RangeEntries::default(),
            cf_mask: 0,
            route: Route::default(),
            builder: RecordBuilder::default(),
            points: PointEncoder::default(),
            block_micros: 1,
            writes: Writes::default(),
            imported: Writes::default(),
            state_keys: Vec::new(),
            feed: Vec::new(),
            size: WriteSize::default(),
            newest_tombstone: CommitTs::MIN,
            row_cache: RowCacheBatch::begin(&engine.row_cache),
            time_index: IndexWriter::default(),
            invalid: None,
            value: Vec::new(),
        }
    }

    /// Writes an entry to the column family that `family` is stored in.
    fn put_entry(&mut self, family: FamilyId, key: &[u8], value: &[u8]) {
        let cf_index = self.route_of(family).cf_index;
        self.cf_mask |= 1 << cf_index;
        self.engine.note_value(value);
        let cf = self.engine.db.entries_cf(cf_index);
        mutant!(TieByArrival => mutants::ties(key, value, |from, to| self.batch.delete_range_cf(cf, from, to)));
        self.batch.put_cf(cf, key, value);
    }

    fn route_of(&mut self, family: FamilyId) -> Route {
        if self.route.family != family {
            self.route = Route {
                family,
                cf_index: self.engine.db.cf_index_of(family),
                block_micros: self.engine.db.block_micros_of(family),
            };
        }
        self.route
    }

    /// Buffers a cell of a series family with the others of its row mutation.
    fn put_series(&mut self, cell: &CellRef<'_>, block_micros: i64) {
        if !self.builder.accepts(cell) {
            self.emit_series();
        }
        self.block_micros = block_micros;
        self.builder.push(cell);
        self.size.entries += 1;
        self.size.bytes += cell.qualifier.len() + cell.value.len() + SERIES_CELL_BYTES;
    }

    /// Encodes the buffered cells as series records.
    fn emit_series(&mut self) {
        self.builder.emit(self.block_micros, |write| {
            self.size.bytes += write.row.len() + SERIES_POINT_BYTES;
            self.writes.push(write);
        });
    }

    /// Adds the cells of an entry batch's record. A block that lies within one of the family's time blocks stays
    /// encoded.
    fn import_cells(
        &mut self,
        record: Record<'_>,
        reader: &mut BlockReader,
        packer: &mut BlockPacker,
    ) -> Result<(), Malformed> {
        let Some(block_micros) = self.route_of(record.family).block_micros else {
            return record.cells(reader, |cell| self.put_cell(cell));
        };
        if let Some(block) = record.block() {
            let summary = reader.summarize(block)?;
            let start = time_block(summary.first, block_micros);
            if start == time_block(summary.last, block_micros) {
                self.put_block(record, start, block, summary.cells, true);
                return Ok(());
            }
        }
        record.cells(reader, |cell| {
            if RecordBuilder::fits(&cell) {
                packer.push(&cell, block_micros)
            } else {
                self.put_cell(cell)
            }
        })?;
        packer.emit(|start, block, cells| self.put_block(record, start, block, cells, false));
        Ok(())
    }

    /// Adds a block with some cells to the time block at `start` of the record's row and family.
    fn put_block(&mut self, record: Record<'_>, start: i64, block: &[u8], cells: usize, is_imported: bool) {
        self.row_cache.delete(record.row, Some(record.family));
        let row = key::row_prefix(record.row);
        let writes = if is_imported {
            &mut self.imported
        } else {
            &mut self.writes
        };
        writes.push(Write::block(&row, record.family, start, block));
        self.count(cells, row.len() + SERIES_POINT_BYTES + block.len());
    }

    fn track_state(&mut self, key: Vec<u8>) {
        if is_durable_key(&key[1..]) {
            self.state_keys.push(key);
        }
    }

    fn count(&mut self, entries: usize, bytes: usize) {
        self.size.entries += entries;
        self.size.bytes += bytes;
    }
}

/// Where and how a family's entries are stored.
#[derive(Clone, Copy, Default)]
struct Route {
    family: FamilyId,
    cf_index: usize,
    /// The length of a time block, if the family is a series family.
    block_micros: Option<i64>,
}

/// Overhead of a cell in a point, beyond its qualifier and value.
const SERIES_CELL_BYTES: usize = 2;
/// Overhead of a point, beyond its row and cells.
const SERIES_POINT_BYTES: usize = 40;

/// A state record's key in the state keyspace.
pub(super) fn state_key(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 1);
    out.push(STATE_PREFIX);
    out.extend_from_slice(key);
    out
}

/// The keys of range entries in the state keyspace.
pub(super) fn range_keys(ranges: &RangeEntries) -> impl Iterator<Item = Vec<u8>> {
    let tombstones = ranges
        .tombstones
        .iter()
        .map(|tombstone| (RANGE_PREFIX, tombstone.key()));
    let limits = ranges.limits().iter().map(|limit| (LIMIT_PREFIX, limit_key(limit)));
    tombstones
        .chain(limits)
        .map(|(prefix, key)| [&[prefix], &key[..]].concat())
}

/// Trims of more feed records than this use a range deletion.
const POINT_DELETES_MAX: u64 = 10_000;

impl WriteBatch for RocksBatch<'_> {
    fn put_cell(&mut self, cell: CellRef<'_>) {
        if self.invalid.is_none() {
            self.invalid = check_family(cell.family);
        }
        self.row_cache.put(&cell);
        if let Some(block_micros) = self.route_of(cell.family).block_micros
            && RecordBuilder::fits(&cell)
        {
            return self.put_series(&cell, block_micros);
        }
        let key = key::cell_key(
            cell.row,
            cell.family,
            cell.qualifier,
            cell.timestamp,
            cell.commit_ts,
            cell.value,
        );
        let mut value = std::mem::take(&mut self.value);
        value.clear();
        value.push(key::VALUE_LIVE);
        value.extend_from_slice(cell.value);
        self.put_entry(cell.family, &key, &value);
        self.time_index
            .add(&self.engine.db, &mut self.batch, cell.row, cell.timestamp);
        self.value = value;
        self.count(1, key.len() + cell.value.len() + 1);
    }

    fn put_point(&mut self, row: &[u8], commit_ts: CommitTs, point: PointRef<'_>) {
        let prepared = self.points.prepare(&point);
        let block_micros = prepared.and_then(|(family, _)| self.route_of(family).block_micros);
        let Some(((family, qualifier_bytes), block_micros)) = prepared.zip(block_micros) else {
            return point.cells(row, commit_ts).for_each(|cell| self.put_cell(cell));
        };
        if self.row_cache.needs_puts(row, family) {
            point.cells(row, commit_ts).for_each(|cell| self.row_cache.put(&cell));
        }
        self.emit_series();
        let (write, cells) = (
            self.points.encode(row, commit_ts, &point, block_micros),
            point.values().len(),
        );
        self.size.entries += cells;
        self.size.bytes += write.row.len() + SERIES_POINT_BYTES + qualifier_bytes + cells * (8 + SERIES_CELL_BYTES);
        self.writes.push(write);
    }

    fn put_tombstone(&mut self, tombstone: TombstoneRef<'_>) {
        self.newest_tombstone = self.newest_tombstone.max(tombstone.commit_ts);
        match key::tombstone_key(tombstone) {
            Some(key) => {
                let family = scoped_family(tombstone);
                self.row_cache.delete(tombstone.row, family);
                self.put_entry(family.unwrap_or(FamilyId(0)), &key, &[key::VALUE_TOMBSTONE]);
                self.count(1, key.len() + 1);
            }
            None => {
                self.row_cache.delete_range();
                let range = RangeTombstone::new(tombstone);
                self.count(1, range.key().len() + 1);
                self.ranges.tombstones.insert(range);
            }
        }
    }

    fn put_limit(&mut self, limit: &VersionLimit) {
        self.row_cache.delete_range();
        self.count(1, limit_key(limit).len() + 1);
        self.ranges.insert_limit(limit.clone());
    }

    fn import(&mut self, entry_batch: &EntryBatch) {
        let schema = self.engine.db.schema.load_full();
        let (mut reader, mut packer) = (BlockReader::default(), BlockPacker::default());
        let imported = entry_batch.import(self, schema.as_deref(), |batch, record| {
            batch.import_cells(record, &mut reader, &mut packer)
        });
        if let Err(e) = imported {
            self.invalid.get_or_insert(format!("invalid entry batch: {e}"));
        }
    }

    fn put_feed(&mut self, seq: u64, bytes: &[u8]) {
        let previous = self.feed.iter().rev().find_map(|change| match change {
            FeedChange::Put { end, .. } => Some(*end),
            FeedChange::Trim { .. } => None,
        });
        let offset = previous.unwrap_or_else(|| self.engine.db.writer.lock().feed.end);
        self.value.clear();
        self.value.extend_from_slice(&offset.to_le_bytes());
        self.value.extend_from_slice(bytes);
        self.batch
            .put_cf(self.engine.db.feed_cf(), seq.to_be_bytes(), &self.value);
        self.count(0, self.value.len());
        let end = offset + self.value.len() as u64;
        self.feed.push(FeedChange::Put { seq, offset, end });
    }

    fn trim_feed(&mut self, below_seq: u64) {
        // Prefer point deletes. The feed is trimmed on every acknowledgement, and each read after a range deletion
        // re-sorts all range deletions in the memtable. Only a large backlog uses a range deletion.
        let stored = self.engine.feed_bounds().ok().flatten().map(|(first, _)| first);
        let put = self.feed.iter().filter_map(|change| match change {
            FeedChange::Put { seq, .. } => Some(*seq),
            FeedChange::Trim { .. } => None,
        });
        let first = put.chain(stored).min().unwrap_or(below_seq);
        if below_seq.saturating_sub(first) <= POINT_DELETES_MAX {
            for seq in first..below_seq {
                self.batch.delete_cf(self.engine.db.feed_cf(), seq.to_be_bytes());
            }
        } else {
            self.batch
                .delete_range_cf(self.engine.db.feed_cf(), first.to_be_bytes(), below_seq.to_be_bytes());
        }
        self.feed.push(FeedChange::Trim { below: below_seq });
    }

    fn put_change(&mut self, seq: u64, bytes: &[u8]) {
        self.batch.put_cf(self.engine.db.changes_cf(), seq.to_be_bytes(), bytes);
        self.count(0, bytes.len());
    }

    fn put_state(&mut self, key: &[u8], value: &[u8]) {
        let key = state_key(key);
        self.batch.put_cf(self.engine.db.state_cf(), &key, value);
        self.count(0, key.len() + value.len());
        self.track_state(key);
    }

    fn delete_state(&mut self, key: &[u8]) {
        let key = state_key(key);
        self.batch.delete_cf(self.engine.db.state_cf(), &key);
        self.count(0, key.len());
        self.track_state(key);
    }

    fn delete_states(&mut self, from: &[u8], below: &[u8]) {
        self.batch
            .delete_range_cf(self.engine.db.state_cf(), state_key(from), state_key(below));
        self.count(0, from.len() + below.len());
    }

    fn size(&self) -> WriteSize {
        self.size
    }

    fn commit(mut self: Box<Self>) -> Result<(), EngineError> {
        self.emit_series();
        match self.invalid {
            Some(invalid) => Err(EngineError::Invalid(invalid)),
            None => self.engine.commit(*self),
        }
    }
}

impl RocksEngine {
    /// Commits a batch, first saving the old values that `durable_state` needs.
    fn commit(&self, mut batch: RocksBatch<'_>) -> Result<(), EngineError> {
        self.db.check()?;
        let is_import = !batch.imported.bytes().is_empty();
        let mut editor = is_import.then(|| self.series.edit());
        let has_new_partition = match &mut editor {
            Some(editor) => editor.place_blocks(&batch.imported, &mut batch.batch, &mut batch.writes)?,
            None => false,
        };
        let mut writer = self.db.lock_writer()?;
        let writes = Some(batch.writes.bytes()).filter(|writes| !writes.is_empty());
        if let Some(writes) = writes {
            self.series.journal(&writer, &mut batch.batch, writes);
        }
        batch.cf_mask |= u8::from(is_import || writes.is_some()) << SERIES_CF_INDEX;
        for key in &batch.state_keys {
            if !writer.overwritten.contains_key(key) {
                let old = self.db.get_cf(self.db.state_cf(), key).map_err(|e| self.db.error(&e))?;
                writer.overwritten.insert(key.clone(), old.map(Bytes::from));
            }
        }
        for key in range_keys(&batch.ranges) {
            batch.batch.put_cf(self.db.state_cf(), key, []);
        }
        let newest_tombstone = writer.newest_tombstone.max(batch.newest_tombstone);
        if newest_tombstone > writer.newest_tombstone {
            batch
                .batch
                .put_cf(self.db.state_cf(), NEWEST_TOMBSTONE_KEY, newest_tombstone.encode());
        }
        let feed = self.feed_after(writer.feed, &batch.feed, &mut batch.batch);
        if batch.ranges.is_empty() && self.db.is_single_cf(batch.cf_mask) {
            self.db.write_raw(batch.batch)?;
        } else {
            let mut ranges = self.db.ranges.write();
            self.db.cf_mask.fetch_or(batch.cf_mask, Ordering::Release);
            self.db.write_raw(batch.batch)?;
            if let Some(writes) = writes {
                self.series.append_to_head(&ranges, writes)?;
            }
            if !batch.ranges.is_empty() {
                Arc::make_mut(&mut ranges).insert_all(batch.ranges);
                self.db.range_count.store(ranges.tombstones.len(), Ordering::Relaxed);
            }
        }
        writer.newest_tombstone = newest_tombstone;
        writer.feed = feed;
        self.db
            .unflushed_bytes
            .fetch_add(batch.size.bytes as u64, Ordering::Relaxed);
        let written = batch.size.entries as u64;
        self.entries_written.fetch_add(written, Ordering::Release);
        batch.row_cache.finish();
        drop(writer);
        // The commit has succeeded, and these are only hints.
        if has_new_partition
            && let Some(editor) = &mut editor
            && let Err(error) = editor.refresh_partitions()
        {
            tracing::debug!(dir = %self.db.dir.display(), %error, "cannot list the partitions");
        }
        Ok(())
    }
}
