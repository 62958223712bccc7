//! A tablet's row range after a split: removes the other rows, and measures sizes and split keys without them.
//!
//! ```text
//! files of the parent    [a..f] [g..k] [l..r] [s..z]
//! narrowed to [a, n)     [a..f] [g..k] [l..r]          s..z is unlinked; a range deletion hides n..r until compaction
//! ```
//! Nothing is rewritten, so both children keep sharing the file that straddles their boundary. They also share the
//! heads in memory, whose cursors hide the other rows.

use super::batch::range_keys;
use super::db::ROWS_KEY;
use super::tablet::RocksEngine;
use crate::api::EngineError;
use crate::key;
use crate::range_entry::{encode_rows, read_rows};
use crate::read::inspect;
use crate::read::iterator::EntryIterator;
use crate::row_cache::RowCacheBatch;
use bytes::Bytes;
use rocksdb::properties::TOTAL_SST_FILES_SIZE;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::{FamilyId, RowRange};

/// From this size on, the middle row is estimated from the files' indexes instead of a scan.
const MIDDLE_BY_SIZES_BYTES: u64 = 4 << 20;

/// The estimate examines at most this many bytes of row keys.
const MIDDLE_KEY_BYTES_MAX: usize = 256;

/// The rows of a tablet, and what the others still cost.
#[derive(Default)]
pub(super) struct Extent {
    rows: RowRange,
    /// The size of all files at the last measurement, and of the other rows in them.
    measured: Option<(u64, u64)>,
}

/// The key ranges of all other rows.
fn outside(rows: &RowRange) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (start, end) = key::bounds(rows);
    let before = (!rows.start.is_empty()).then(|| (vec![0], start));
    let after = rows.end.is_some().then(|| (end, key::bounds(&RowRange::all()).1));
    before.into_iter().chain(after).collect()
}

impl RocksEngine {
    pub(super) fn load_extent(&self) -> Result<(), EngineError> {
        if let Some(value) = self
            .db
            .get_cf(self.db.state_cf(), ROWS_KEY)
            .map_err(|e| self.db.error(&e))?
        {
            let (rows, ..) = read_rows(&value).map_err(|e| self.db.corruption(format!("row range: {e}")))?;
            self.series.edit().set_rows(&self.db.ranges.write(), &rows);
            self.extent.lock().rows = rows;
        }
        Ok(())
    }

    /// The rows that the last split has left to this tablet.
    pub(super) fn own_rows(&self) -> RowRange {
        self.extent.lock().rows.clone()
    }

    /// Implements [`crate::Engine::narrow`].
    pub(super) fn narrow_to(&self, rows: &RowRange) -> Result<(), EngineError> {
        self.db.check()?;
        // A seal or a spill must not copy foreign rows to where they have already been deleted.
        let _no_spills = self.series.exclude_spills();
        let mut editor = self.series.edit();
        editor.discard_head_summary();
        let mut batch = rocksdb::WriteBatch::default();
        for (cf, prefix) in editor.row_ordered_ranges()? {
            for (from, to) in outside(rows) {
                let (from, to) = ([&prefix[..], &from].concat(), [&prefix[..], &to].concat());
                // First, because this may uncover older entries, or unlink an earlier range deletion.
                let unlinked = self.db.delete_file_in_range_cf(cf, &from, &to);
                unlinked.map_err(|e| self.db.error(&e))?;
                batch.delete_range_cf(cf, from, to);
            }
        }
        editor.narrow_runs(rows, &mut batch)?;
        batch.put_cf(self.db.state_cf(), ROWS_KEY, encode_rows(rows, FamilyId(0)));
        let mut row_cache = RowCacheBatch::begin(&self.row_cache);
        row_cache.delete_range();
        let _writer = self.db.lock_writer()?;
        let mut ranges = self.db.ranges.write();
        let clipped = ranges.clip(rows);
        range_keys(&ranges).for_each(|key| batch.delete_cf(self.db.state_cf(), key));
        range_keys(&clipped).for_each(|key| batch.put_cf(self.db.state_cf(), key, []));
        let bytes = batch.size_in_bytes() as u64;
        self.db.write_raw(batch)?;
        self.db.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.db.range_count.store(clipped.tombstones.len(), Ordering::Relaxed);
        *ranges = Arc::new(clipped);
        editor.set_rows(&ranges, rows);
        *self.extent.lock() = Extent {
            rows: rows.clone(),
            measured: None,
        };
        row_cache.finish();
        Ok(())
    }

    /// Implements [`crate::Maintenance::row_bytes`].
    pub(super) fn measure_rows(&self, rows: &RowRange) -> u64 {
        let rows = rows.intersect(&self.extent.lock().rows);
        let (from, to) = key::bounds(&rows);
        if rows.is_empty() {
            0
        } else {
            self.series.bytes_between(&from, &to)
        }
    }

    /// Implements [`crate::Maintenance::disk_bytes`]. Measuring reads index blocks, so it is repeated only when the
    /// files have changed, and not at all once compaction has dropped the other rows.
    pub(super) fn measure_disk(&self) -> u64 {
        let size = |cf| self.db.property(cf, TOTAL_SST_FILES_SIZE.as_c_str());
        let total = self.db.all_cfs().into_iter().map(size).sum();
        let mut extent = self.extent.lock();
        let foreign = match extent.measured {
            Some((then, foreign)) if then == total || foreign == 0 => foreign,
            _ => {
                let sizes = outside(&extent.rows).into_iter();
                sizes.map(|(from, to)| self.series.bytes_between(&from, &to)).sum()
            }
        };
        extent.measured = Some((total, foreign));
        total.saturating_sub(foreign)
    }

    /// Implements [`crate::Maintenance::cell_bytes`].
    pub(super) fn measure_cells(&self) -> u64 {
        let (from, to) = key::bounds(&self.extent.lock().rows);
        let size = |at| self.db.bytes_in(self.db.entries_cf(at), &from, &to);
        self.db.cell_cfs_in_use().map(size).sum()
    }

    /// Implements [`crate::RowReader::middle_row`].
    pub(super) fn find_middle(&self) -> Result<Option<Bytes>, EngineError> {
        // Only files have sizes by row.
        if self.series.head_memory().all_bytes >= MIDDLE_BY_SIZES_BYTES {
            self.series.spill(true)?;
            self.series.flush()?;
        }
        let bytes = self.measure_rows(&RowRange::all());
        if bytes >= MIDDLE_BY_SIZES_BYTES
            && let Some(row) = self.middle_by_sizes(bytes)?
        {
            return Ok(Some(row));
        }
        inspect::middle_row(self.full_scan_iterator().0)
    }

    /// A row that halves the tablet's `bytes`, unless none comes near. Bisects the row key one byte at a time.
    pub(super) fn middle_by_sizes(&self, bytes: u64) -> Result<Option<Bytes>, EngineError> {
        let before = |row: &[u8]| {
            self.measure_rows(&RowRange {
                start: Bytes::new(),
                end: Some(Bytes::copy_from_slice(row)),
            })
        };
        let candidates = Vec::from_iter(0..=u8::MAX);
        let mut middle = Vec::new();
        while middle.len() < MIDDLE_KEY_BYTES_MAX && before(&middle) < bytes / 2 - bytes / 128 {
            let fitting = candidates.partition_point(|byte| before(&[&middle[..], &[*byte]].concat()) <= bytes / 2);
            middle.push(candidates[fitting.saturating_sub(1)]);
        }
        let (mut entries, _) = self.full_scan_iterator();
        entries.seek(&key::row_prefix(&middle));
        entries.status()?;
        let row = entries
            .entry()
            .and_then(|(key, _)| Some(key::unescaped(&key[..key::escaped_len(key).ok()?])));
        Ok(row.filter(|row| before(row).abs_diff(bytes / 2) <= bytes / 4))
    }
}

#[cfg(test)]
#[path = "narrow_tests.rs"]
mod tests;
