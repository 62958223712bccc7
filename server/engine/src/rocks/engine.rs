//! Implements [`Engine`] for RocksDB, including flushes and the tracking of durable state.
//!
//! The durable state always ends at one batch boundary across entries, feed and state records (INV-11). RocksDB cannot
//! report what its files contain, so the engine keeps the old values of state records:
//! ```text
//! commit         the first overwrite of a record since the last flush saves its old value in `overwritten`
//!                (only for short keys: other records may be numerous and large)
//! flush          moves `overwritten` to `flushing`, flushes, then discards it; on failure, moves it back
//! durable_state  looks in `flushing`, then `overwritten`, then RocksDB
//! ```
//! A flush that RocksDB starts itself (on a full memtable) makes more durable than the engine reports. That is safe,
//! because atomic flush covers all column families together.

use super::aggregate::WalkScope;
use super::batch::{RocksBatch, state_key};
use super::error::io;
use super::read::Versions;
use super::tablet::RocksEngine;
use super::tablet_iterator::TabletIterator;
use super::view::ReadMode;
use crate::api::{
    Access, BlockFiles, CancelCheck, CellCursor, CellVisitor, DiskRatio, Engine, EngineError, Feed, FeedRecord,
    GcReport, GcSafePoint, InlineCheck, Maintenance, OldFiles, OnVerified, RowReader, RowRequest, RowSet, WriteBatch,
    is_durable_key,
};
use crate::entry_batch::{EntryBatch, EntryPage, EntrySpec};
use crate::read::blocks::{BlockCursor, BlockRead};
use crate::read::inspect;
use crate::read::iterator::EntryIterator;
use crate::read::selector::SelectedRead;
use crate::read::undo::{self, DeletedRows, Undone};
use bytes::Bytes;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{ErrorKind, WriteOptions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{CommitTs, FamilyId, ReadSpec, RowRange, TableSchema, TimestampRange, VersionLimit};

impl Engine for RocksEngine {
    fn write_batch(&self) -> Box<dyn WriteBatch + '_> {
        Box::new(RocksBatch::new(self))
    }

    fn build_files(
        &self,
        entry_batch: &EntryBatch,
        stays_inline: InlineCheck<'_>,
        should_continue: CancelCheck<'_>,
    ) -> Result<(EntryBatch, Vec<BlockFiles>), EngineError> {
        self.series
            .build_block_files(entry_batch, stays_inline, should_continue)
    }

    fn ingest(&self, files: &[(Bytes, Option<PathBuf>)]) -> Result<(), EngineError> {
        let cells = self.series.ingest_block_files(files, &self.row_cache)?;
        self.entries_written.fetch_add(cells, Ordering::Release);
        Ok(())
    }

    fn is_write_stalled(&self) -> bool {
        // Under throttling, each write is delayed for the bytes of the previous one. A probe after a small write would
        // succeed, so check the property first.
        let rate = rocksdb::properties::ACTUAL_DELAYED_WRITE_RATE;
        if self.db.property(self.db.state_cf(), rate.as_c_str()) > 0 {
            return true;
        }
        // A stall on too many unflushed memtables starts inside the write that hits it, and no property predicts it.
        // Probe with an empty write that fails instead of waiting.
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(true);
        let probe = self.db.write_opt(rocksdb::WriteBatch::default(), &options);
        // Other errors do not block. The next commit will get and report them.
        probe.is_err_and(|error| error.kind() == ErrorKind::Incomplete)
    }

    fn commit_may_wait(&self) -> bool {
        self.db.writer.is_locked() || self.is_write_stalled()
    }

    fn is_memory_short(&self) -> bool {
        self.db.shared.memtables_bytes() > self.db.shared.memtables_bytes_max() / 2 * 3
    }

    fn set_schema(&self, schema: Arc<TableSchema>) {
        {
            // A finishing flush also updates the compaction filter's schema. The lock orders the two updates.
            let writer = self.db.writer.lock();
            self.db.schema.store(Some(schema.clone()));
            // All writes under the old schema are committed. If none is unflushed, replay after a crash starts at this
            // schema, so it counts as flushed.
            let flushed = match self.unflushed_bytes() {
                0 => Some(schema.clone()),
                _ => self.db.filter.schema(),
            };
            self.db.filter.set_schemas(&writer, flushed, Some(&schema));
        }
        self.series.forget_next_expiry();
        self.row_cache.set_schema(Some(&schema));
    }

    fn set_purge_horizon(&self, horizon: CommitTs) {
        let mut writer = self.db.writer.lock();
        writer.purge_horizon = Some(horizon);
        writer.flushing_horizon = writer.flushing_horizon.min(horizon);
        writer.sweep_horizon = writer.sweep_horizon.min(horizon);
        self.db.filter.set_purge_horizon(horizon, self.unflushed_bytes());
    }

    fn limits(&self) -> Vec<VersionLimit> {
        self.db.ranges.read().limits().to_vec()
    }

    fn state(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.db.get_cf(self.db.state_cf(), state_key(key));
        Ok(found.map_err(|e| self.db.error(&e))?.map(Bytes::from))
    }

    fn state_scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let found = self.db.scan_state(&state_key(prefix), &state_key(from), limit)?;
        Ok(found.into_iter().map(|(key, value)| (key.slice(1..), value)).collect())
    }

    fn flush(&self) -> Result<(), EngineError> {
        if self.needs_spill() {
            self.series.spill(false)?;
        }
        self.series.flush()
    }

    fn durable_state(&self, key: &[u8]) -> Option<Bytes> {
        if !is_durable_key(key) {
            return None;
        }
        let key = state_key(key);
        let writer = self.db.writer.lock();
        let saved = writer.flushing.get(&key).or_else(|| writer.overwritten.get(&key));
        match saved {
            Some(old) => old.clone(),
            // Report an unreadable record as absent. The caller then keeps its log, which is safe.
            None => self.db.get_cf(self.db.state_cf(), &key).ok().flatten().map(Bytes::from),
        }
    }

    fn unflushed_bytes(&self) -> u64 {
        self.db.unflushed_bytes.load(Ordering::Relaxed)
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.series.lend_heads()?;
        self.series.flush()?;
        let checkpoint = Checkpoint::new(&self.db).map_err(|e| self.db.error(&e))?;
        checkpoint.create_checkpoint(dir).map_err(|e| self.db.error(&e))?;
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700)).map_err(|e| io(dir, &e))
    }

    fn narrow(&self, rows: &RowRange) -> Result<(), EngineError> {
        self.narrow_to(rows)
    }

    fn take_corruption(&self) -> Option<String> {
        self.db.corrupt.lock().take()
    }

    fn poisoned(&self) -> Option<String> {
        self.db.poisoned.lock().clone()
    }

    fn cancel_background_work(&self) {
        self.db.cancelled.store(true, Ordering::Relaxed);
        // Cancels compactions, which may take an hour. It does not flush: see `avoid_flush_during_shutdown` in
        // `shared`.
        self.db.cancel_all_background_work(false);
    }
}

impl RowReader for RocksEngine {
    fn read_with<'a>(
        &'a self,
        spec: &ReadSpec,
        now_micros: i64,
        access: Access<'a>,
    ) -> Result<Box<dyn CellCursor + 'a>, EngineError> {
        if !spec.filter.selector.selects_all() {
            let schema = self.db.schema.load_full();
            return Ok(Box::new(
                SelectedRead::new(self, schema, spec, now_micros, access)?.into_cursor()?,
            ));
        }
        Ok(match access {
            Access::Blocking => Box::new(self.scanner(spec, now_micros, ReadMode::Normal)?),
            Access::Cancellable(should_continue) => {
                let cancellable = |iter: TabletIterator<'a>| iter.cancellable(should_continue);
                let versions = Versions::wanted_by(spec);
                Box::new(self.scanner_with(spec, versions, now_micros, ReadMode::Normal, cancellable)?)
            }
            Access::InMemory => Box::new(self.scanner(spec, now_micros, ReadMode::MemoryOnly)?),
            Access::Undo(undone, should_continue) => {
                let cancellable = |iter: TabletIterator<'a>| iter.cancellable(should_continue);
                Box::new(
                    self.scanner_with(spec, Versions::All, now_micros, ReadMode::Normal, cancellable)?
                        .with_undone(undone),
                )
            }
            Access::AsOf(cut, should_continue) => Box::new(
                self.bulk_scanner(spec, Versions::All, now_micros, should_continue)?
                    .with_cut(cut),
            ),
        })
    }

    fn read_cached_row(&self, row: &RowRequest<'_>, each: CellVisitor<'_>) -> bool {
        let schema = self.db.schema.load();
        self.row_cache.get(row, schema.as_deref(), each)
    }

    fn read_latest_row(&self, row: &RowRequest<'_>, in_memory: bool, each: CellVisitor<'_>) -> Result<(), EngineError> {
        let mode = if in_memory {
            ReadMode::MemoryOnly
        } else {
            ReadMode::Normal
        };
        let scanner = |spec: &ReadSpec| self.scanner(spec, row.now_micros, mode);
        self.row_cache.read_through(row, scanner, each)
    }

    fn aggregate(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        if !spec.filter.selector.selects_all() || out.by_attribute().is_some() {
            let schema = self.db.schema.load_full();
            let read = SelectedRead::new(self, schema, spec, now_micros, Access::Cancellable(should_continue))?;
            return read.aggregate(out, should_continue);
        }
        self.aggregate_read(spec, now_micros, false, out, should_continue)
    }

    fn aggregate_in_memory(&self, spec: &ReadSpec, now: i64, out: &mut dyn Accumulator) -> Result<(), EngineError> {
        self.aggregate_read(spec, now, true, out, &|| true)
    }

    fn read_blocks<'a>(
        &'a self,
        read: &BlockRead,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn BlockCursor + 'a>, EngineError> {
        let scope = WalkScope {
            rows: std::slice::from_ref(&read.rows),
            timestamps: read.timestamps,
            mode: ReadMode::Bulk,
            reads_cells: true,
            cut: read.cut,
            now_micros: read.now_micros,
        };
        read.open(self.walk_source(&scope, should_continue))
    }

    fn read_entries(
        &self,
        spec: &EntrySpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<EntryPage, EngineError> {
        self.read_entry_page(spec, cursor, should_continue)
    }

    fn stored_timestamps(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        times: TimestampRange,
    ) -> Result<Vec<(i64, CommitTs)>, EngineError> {
        inspect::timestamps(self.family_iterator(row, family, times), row, family, qualifier, times)
    }

    fn find_deletes(&self, rows: &RowRange, undone: Undone) -> Result<DeletedRows, EngineError> {
        let (iter, ranges) = self.tombstone_iterator();
        undo::find_deletes(iter, &ranges, rows, undone)
    }

    fn column_tombstones(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
    ) -> Result<Vec<(TimestampRange, CommitTs)>, EngineError> {
        let (iter, ranges) = self.tombstone_iterator();
        inspect::tombstones(iter, &ranges, row, family, qualifier)
    }

    fn is_empty(&self) -> Result<bool, EngineError> {
        if self.range_tombstones() > 0 {
            return Ok(false);
        }
        let (mut iter, _) = self.full_scan_iterator();
        iter.seek(&[]);
        let empty = iter.entry().is_none();
        iter.status().map(|()| empty)
    }

    fn range_tombstones(&self) -> usize {
        self.db.range_count.load(Ordering::Relaxed)
    }

    fn entries(&self) -> Result<Vec<RowEntry>, EngineError> {
        let (iter, ranges) = self.full_scan_iterator();
        inspect::all_entries(iter, &ranges)
    }

    fn middle_row(&self) -> Result<Option<Bytes>, EngineError> {
        self.find_middle()
    }

    fn has_family_entries(&self, family: FamilyId) -> Result<bool, EngineError> {
        inspect::has_family(self.full_scan_iterator().0, family)
    }
}

impl Feed for RocksEngine {
    fn feed(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError> {
        // Seek no lower than the first record, to avoid stepping over the deletions left by trims.
        let Some((first, _)) = self.feed_bounds()? else {
            return Ok(Vec::new());
        };
        let mut iterator = self.db.raw_iterator_cf(self.db.feed_cf());
        iterator.seek(first.max(from_seq).to_be_bytes());
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some((key, value)) = iterator.item() {
            let (seq, _, record) = self.parse_feed_item(key, value)?;
            bytes += record.len();
            if !records.is_empty() && bytes > bytes_max {
                break;
            }
            records.push(FeedRecord {
                seq,
                bytes: Bytes::copy_from_slice(record),
            });
            iterator.next();
        }
        iterator.status().map_err(|e| self.db.error(&e))?;
        Ok(records)
    }

    fn feed_bounds(&self) -> Result<Option<(u64, u64)>, EngineError> {
        Ok(self.db.writer.lock().feed.bounds)
    }

    fn feed_bytes(&self) -> u64 {
        self.db.writer.lock().feed.bytes()
    }

    fn feed_bytes_from(&self, seq: u64) -> u64 {
        self.measure_feed_from(seq)
    }

    fn feed_disk_ratio(&self) -> Option<DiskRatio> {
        self.measure_feed_ratio()
    }

    fn feed_disk_bytes(&self) -> u64 {
        self.db
            .property(self.db.feed_cf(), rocksdb::properties::TOTAL_SST_FILES_SIZE.as_c_str())
    }

    fn trimmed_feed_bytes(&self) -> u64 {
        self.measure_trimmed_feed()
    }

    fn compact_feed(&self) -> Result<(), EngineError> {
        self.drop_trimmed_feed()
    }
}

impl Maintenance for RocksEngine {
    fn evict_row_cache(&self) {
        self.row_cache.evict();
    }

    fn has_large_cells(&self) -> bool {
        self.has_large_cells.load(Ordering::Relaxed)
    }

    fn settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError> {
        self.run_settle(id, horizon)
    }

    fn is_settled(&self, id: u64) -> bool {
        *self.settled.lock() >= Some(id)
    }

    fn memtable_bytes(&self) -> (u64, u64) {
        self.measure_memtables()
    }

    fn needs_head_summary(&self, now: Duration) -> bool {
        self.series.is_head_summary_due(now)
    }

    fn summarize_head(&self, now: Duration) -> Result<(), EngineError> {
        self.series.summarize_head_if_due(now)
    }

    fn needs_sealing(&self, now: Duration) -> bool {
        self.series.is_seal_due(now)
    }

    fn seal_head(&self, now: Duration) -> Result<bool, EngineError> {
        self.series.seal_if_due(now, || self.sweeping.is_locked())
    }

    fn merge_small_files(&self) -> Result<usize, EngineError> {
        self.series.merge_runs()
    }

    fn verify_files(&self, from: u64, on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        self.verify_live_files(from, on_verified)
    }

    fn collect_garbage(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError> {
        self.run_gc(safe_point)
    }

    fn is_gc_due(&self, safe_point: GcSafePoint) -> Result<bool, EngineError> {
        self.has_gc_work(safe_point)
    }

    fn expect_garbage(&self) {
        self.expects_garbage.store(true, Ordering::SeqCst);
    }

    fn drop_expired(&self, now_micros: i64) -> Result<usize, EngineError> {
        self.series.drop_expired_partitions(now_micros)
    }

    fn next_expiry_micros(&self) -> Option<i64> {
        self.series.known_expiry_micros()
    }

    fn newest_delete(&self, rows: &RowSet) -> Result<Option<CommitTs>, EngineError> {
        self.find_newest_delete(rows)
    }

    fn erase(&self, rows: &RowSet, safe_point: GcSafePoint) -> Result<OldFiles, EngineError> {
        self.erase_rows(rows, safe_point)
    }

    fn confirm_erased(&self, rows: &RowSet, old: &OldFiles) -> Result<(), EngineError> {
        self.confirm_rows_erased(rows, old)
    }

    fn row_bytes(&self, rows: &RowRange) -> u64 {
        self.measure_rows(rows)
    }

    fn disk_bytes(&self) -> u64 {
        self.measure_disk()
    }

    fn cell_bytes(&self) -> u64 {
        self.measure_cells()
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
