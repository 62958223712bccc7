//! The time index: the rows that have recent cell records, so that a scan of the last hours passes over the others.
//!
//! ```text
//! key := bucket (8) | esc(row) -> empty          a bucket is four hours of timestamps; the last takes the far future
//! ```
//! Cell records are ordered by row, and compaction mixes all ages in each file. The index covers only the last three
//! days, because a row that is overwritten would otherwise gain six keys a day for ever.
//!
//! INV-139: every cell record from the *floor* on has its row in the index, from the same write. The index may list
//! more: deleted cells, and the rows that a split has given away. A read from below the floor does not use it.

use super::db::{Database, TIME_FLOOR_KEY};
use super::keys::Keys;
use super::view::ReadMode;
use crate::api::EngineError;
use crate::key;
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering;
use tidemark_base::TimestampRange;

const BUCKET_MICROS: i64 = 4 * 3_600 * 1_000_000;
const KEPT_MICROS: i64 = 18 * BUCKET_MICROS;
/// Later timestamps share one bucket, so that a wrong clock cannot make a read merge thousands.
const AHEAD_MICROS: i64 = 6 * BUCKET_MICROS;
const FAR_FUTURE: i64 = i64::MAX;
/// A read of more buckets scans all rows.
const BUCKETS_MAX: usize = 32;

fn bucket_of(timestamp: i64) -> i64 {
    timestamp.div_euclid(BUCKET_MICROS)
}

fn prefix(bucket: i64) -> [u8; 8] {
    (bucket ^ i64::MIN).to_be_bytes()
}

/// Adds the rows of one write batch to the index.
#[derive(Default)]
pub(super) struct IndexWriter {
    /// The bucket and row of the last key. The cells of a row mutation usually share it.
    last: (i64, Vec<u8>),
    now_micros: Option<i64>,
}

impl IndexWriter {
    /// Lists the row of a cell record.
    pub(super) fn add(&mut self, db: &Database, batch: &mut rocksdb::WriteBatch, row: &[u8], timestamp: i64) {
        // The floor only rises, so no later read expects what is left out here.
        if timestamp < db.time_floor.load(Ordering::SeqCst) {
            return;
        }
        let now_micros = *self.now_micros.get_or_insert_with(|| db.filter.now_micros());
        let is_far = timestamp > now_micros.saturating_add(AHEAD_MICROS);
        let bucket = if is_far { FAR_FUTURE } else { bucket_of(timestamp) };
        if self.last.0 != bucket || self.last.1 != row {
            self.last.0 = bucket;
            row.clone_into(&mut self.last.1);
            let mut key = prefix(bucket).to_vec();
            key::push_escaped(&mut key, row);
            batch.put_cf(db.times_cf(), key, []);
        }
    }
}

/// A superset of the rows that have a cell record within a time range.
pub(super) struct IndexedRows<'a> {
    db: &'a Database,
    mode: ReadMode,
    times: TimestampRange,
    /// Opened on first use. It then has at least the rows of the read's own, earlier snapshot.
    keys: Option<Keys<'a>>,
    /// The buckets that have rows left, each with the first of them.
    buckets: Vec<(i64, Vec<u8>)>,
    /// The key of the last search. The buckets only move forwards.
    last_from: Vec<u8>,
}

impl<'a> IndexedRows<'a> {
    /// The prefix of the first row at or after `from`, or a key after all rows. `None` if the index cannot tell.
    pub(super) fn first_from(&mut self, from: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        debug_assert!(self.last_from[..] <= *from, "the search has moved backwards");
        from.clone_into(&mut self.last_from);
        if self.keys.is_none() {
            self.buckets.clear();
            self.keys = self.open()?;
        }
        let Some(keys) = &mut self.keys else { return Ok(None) };
        let end = key::bounds(&tidemark_base::RowRange::all()).1;
        for (bucket, first) in self.buckets.iter_mut().filter(|(_, first)| first[..] < *from) {
            let prefix = prefix(*bucket);
            keys.seek(&[&prefix, from].concat())?;
            let found = keys.key().and_then(|key| key.strip_prefix(&prefix));
            found.unwrap_or(&end).clone_into(first);
        }
        Ok(Some(
            self.buckets
                .iter()
                .map(|(_, first)| first)
                .min()
                .unwrap_or(&end)
                .clone(),
        ))
    }

    fn open(&mut self) -> Result<Option<Keys<'a>>, EngineError> {
        let mut keys = self.db.time_keys(self.mode);
        // After the snapshot, because a trim raises the floor before it deletes.
        if self.times.from < self.db.time_floor.load(Ordering::SeqCst) {
            return Ok(None);
        }
        keys.seek(&prefix(bucket_of(self.times.from)))?;
        while let Some((bucket, row)) = keys.key().and_then(<[u8]>::split_first_chunk) {
            let bucket = i64::from_be_bytes(*bucket) ^ i64::MIN;
            if bucket == FAR_FUTURE {
                self.buckets.push((bucket, row.to_vec()));
                break;
            }
            if bucket > bucket_of(self.times.to) {
                keys.seek(&prefix(FAR_FUTURE))?;
                continue;
            }
            if self.buckets.len() == BUCKETS_MAX {
                return Ok(None);
            }
            self.buckets.push((bucket, row.to_vec()));
            keys.seek(&prefix(bucket + 1))?;
        }
        Ok(Some(keys))
    }
}

impl Database {
    fn time_keys(&self, mode: ReadMode) -> Keys<'_> {
        Keys::new(
            self,
            self.raw.raw_iterator_cf_opt(self.times_cf(), mode.options()),
            &[],
            2,
        )
    }

    /// `None` if the index does not cover `times`.
    pub(super) fn indexed_rows(&self, mode: ReadMode, times: TimestampRange) -> Option<IndexedRows<'_>> {
        let is_covered = times.from > i64::MIN && times.from >= self.time_floor.load(Ordering::SeqCst);
        is_covered.then(|| IndexedRows {
            db: self,
            mode,
            times,
            keys: None,
            buckets: Vec::new(),
            last_from: Vec::new(),
        })
    }

    pub(super) fn load_time_floor(&self) -> Result<(), EngineError> {
        let stored = self.raw.get_cf(self.state_cf(), TIME_FLOOR_KEY);
        if let Some(stored) = stored.map_err(|e| self.error(&e))? {
            let invalid = |bytes| self.corruption(format!("invalid floor of the time index: {bytes:02x?}"));
            let floor = i64::from_be_bytes(stored.try_into().map_err(invalid)?);
            self.time_floor.store(floor, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Deletes the buckets that have grown old.
    pub(super) fn trim_time_index(&self, _flushing: &MutexGuard<'_, ()>) -> Result<(), EngineError> {
        let first = bucket_of(self.filter.now_micros().saturating_sub(KEPT_MICROS));
        let (floor, end) = (first.saturating_mul(BUCKET_MICROS), prefix(first));
        if floor <= self.time_floor.load(Ordering::SeqCst) {
            return Ok(());
        }
        let mut keys = self.time_keys(ReadMode::Bulk);
        keys.seek(&[])?;
        if keys.key().is_none_or(|key| *key >= end[..]) {
            return Ok(());
        }
        // The stored floor comes first: a crash must not keep a cell that was left out, and lose the floor.
        self.write(|batch| batch.put_cf(self.state_cf(), TIME_FLOOR_KEY, floor.to_be_bytes()))?;
        self.time_floor.store(floor, Ordering::SeqCst);
        self.write(|batch| batch.delete_range_cf(self.times_cf(), [0; 8], end))
    }
}

#[cfg(test)]
#[path = "time_index_tests.rs"]
mod tests;
