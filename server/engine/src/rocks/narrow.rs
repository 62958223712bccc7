//! A tablet's row range after a split: removes the other rows, and measures sizes and split keys without them.
//!
//! ```text
//! files of the parent    [a..f] [g..k] [l..r] [s..z]
//! narrowed to [a, n)     [a..f] [g..k] [l..r]          s..z is unlinked; a range deletion hides n..r until compaction
//! ```
//! Nothing is rewritten, so both children keep sharing the file that straddles their boundary.

use super::batch::range_keys;
use super::db::{ROWS_KEY, RocksEngine};
use super::shared::{FEED, STATE};
use crate::api::EngineError;
use crate::key;
use crate::range_entry::{encode_rows, read_rows};
use crate::read::inspect;
use crate::row_cache::RowCacheBatch;
use bytes::Bytes;
use rocksdb::properties::TOTAL_SST_FILES_SIZE;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::{FamilyId, RowRange};

/// From this size on, the middle row is estimated from SST boundaries instead of a scan.
const MIDDLE_BY_FILES_BYTES: u64 = 256 << 20;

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
        if let Some(value) = self.db.get_cf(self.state_cf(), ROWS_KEY).map_err(|e| self.error(&e))? {
            let (rows, ..) = read_rows(&value).map_err(|e| self.corruption(format!("row range: {e}")))?;
            self.extent.lock().rows = rows;
        }
        Ok(())
    }

    /// Implements [`crate::Engine::narrow`].
    pub(super) fn narrow_to(&self, rows: &RowRange) -> Result<(), EngineError> {
        self.check()?;
        let mut batch = rocksdb::WriteBatch::default();
        for cf in self.data_cfs_in_use().map(|cf_index| self.data_cf(cf_index)) {
            for (from, to) in outside(rows) {
                // First, because this may uncover older entries, or unlink an earlier range deletion.
                let unlinked = self.db.delete_file_in_range_cf(cf, &from, &to);
                unlinked.map_err(|e| self.error(&e))?;
                batch.delete_range_cf(cf, from, to);
            }
        }
        batch.put_cf(self.state_cf(), ROWS_KEY, encode_rows(rows, FamilyId(0)));
        let mut row_cache = RowCacheBatch::begin(&self.row_cache);
        row_cache.delete_range();
        let _writer = self.lock_writer()?;
        let mut ranges = self.ranges.write();
        let clipped = ranges.clip(rows);
        range_keys(&ranges).for_each(|key| batch.delete_cf(self.state_cf(), key));
        range_keys(&clipped).for_each(|key| batch.put_cf(self.state_cf(), key, []));
        let bytes = batch.size_in_bytes() as u64;
        self.write_raw(batch)?;
        self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.range_count.store(clipped.tombstones.len(), Ordering::Relaxed);
        *ranges = Arc::new(clipped);
        *self.extent.lock() = Extent {
            rows: rows.clone(),
            measured: None,
        };
        row_cache.finish();
        Ok(())
    }

    /// The approximate size of a key range in the files of the data column families.
    pub(super) fn bytes_between(&self, from: &[u8], to: &[u8]) -> u64 {
        let range = [rocksdb::Range::new(from, to)];
        let sizes = |cf_index| self.db.get_approximate_sizes_cf(self.data_cf(cf_index), &range);
        self.data_cfs_in_use().flat_map(sizes).sum()
    }

    /// Implements [`crate::Engine::row_bytes`].
    pub(super) fn measure_rows(&self, rows: &RowRange) -> u64 {
        let rows = rows.intersect(&self.extent.lock().rows);
        let (from, to) = key::bounds(&rows);
        if rows.is_empty() {
            0
        } else {
            self.bytes_between(&from, &to)
        }
    }

    /// Implements [`crate::Engine::disk_bytes`]. Measuring reads index blocks, so it is repeated only when the files
    /// have changed, and not at all once compaction has dropped the other rows.
    pub(super) fn measure_disk(&self) -> u64 {
        let size = |cf| self.property(cf, TOTAL_SST_FILES_SIZE.as_c_str());
        let total = self.all_cfs().into_iter().map(size).sum();
        let mut extent = self.extent.lock();
        let foreign = match extent.measured {
            Some((then, foreign)) if then == total || foreign == 0 => foreign,
            _ => {
                let sizes = outside(&extent.rows).into_iter();
                sizes.map(|(from, to)| self.bytes_between(&from, &to)).sum()
            }
        };
        extent.measured = Some((total, foreign));
        total.saturating_sub(foreign)
    }

    /// Implements [`crate::Engine::middle_row`].
    pub(super) fn find_middle(&self) -> Result<Option<Bytes>, EngineError> {
        let bytes = self.measure_rows(&RowRange::all());
        if bytes >= MIDDLE_BY_FILES_BYTES
            && let Some(row) = self.middle_by_files(bytes)?
        {
            return Ok(Some(row));
        }
        inspect::middle_row(self.full_scan_iterator().0)
    }

    /// The first row of an SST that halves the tablet's `bytes`, unless none comes near.
    pub(super) fn middle_by_files(&self, bytes: u64) -> Result<Option<Bytes>, EngineError> {
        let rows = self.extent.lock().rows.clone();
        let files = self.db.live_files().map_err(|e| self.error(&e))?;
        let mut starts: Vec<Bytes> = files
            .into_iter()
            .filter(|file| ![STATE, FEED].contains(&&file.column_family_name[..]))
            .filter_map(|file| {
                // A file that begins with a range deletion may have no row there.
                let key = file.start_key?;
                Some(key::unescaped(&key[..key::escaped_len(&key).ok()?]))
            })
            .filter(|row| rows.contains(row) && *row != rows.start)
            .collect();
        starts.sort_unstable();
        let start = key::row_prefix(&rows.start);
        let before = |row: &Bytes| self.bytes_between(&start, &key::row_prefix(row));
        let after = starts.partition_point(|row| before(row) < bytes / 2);
        let nearest = starts.iter().skip(after.saturating_sub(1)).take(2);
        let best = nearest.map(|row| (before(row).abs_diff(bytes / 2), row)).min();
        Ok(best
            .filter(|(error, _)| *error <= bytes / 4)
            .map(|(_, row)| row.clone()))
    }
}

#[cfg(test)]
#[path = "narrow_tests.rs"]
mod tests;
