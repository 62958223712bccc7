//! The feed in RocksDB: its size, and the release of its disk space after a trim.
//!
//! ```text
//! value := offset u64 little endian | the record
//! ```
//! The offset is the total size of the records before this one, before compression. The size of any suffix of the feed
//! therefore takes one lookup, also after a restart. The bounds are kept in memory: they are queried often, and a
//! RocksDB seek would have to step over the deletions left by trims.

use super::db::FEED_FLOOR_KEY;
use super::feed_meter::FeedMeter;
use super::shared::{LOG_BLOCK_BYTES, LOG_ZSTD_LEVEL};
use super::tablet::RocksEngine;
use crate::api::{DiskRatio, Engine, EngineError, Feed};
use rocksdb::{AsColumnFamilyRef, BottommostLevelCompaction, CompactOptions, ReadTier};
use std::ops::Range;

/// A shorter sample says little about how a whole block compresses.
const SAMPLE_BYTES_MIN: usize = 4 << 10;

/// A change to the feed.
pub(super) enum FeedChange {
    Put { seq: u64, offset: u64, end: u64 },
    Trim { below: u64 },
}

/// Parses a feed key.
pub(super) fn sequence(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

/// Splits a feed value into its offset and its record.
pub(super) fn split_value(value: &[u8]) -> Option<(u64, &[u8])> {
    let (offset, record) = value.split_first_chunk()?;
    Some((u64::from_le_bytes(*offset), record))
}

impl RocksEngine {
    /// Finds the feed on disk, when the engine opens.
    pub(super) fn load_feed(&self) -> Result<FeedMeter, EngineError> {
        let floor = self.db.get_cf(self.db.state_cf(), FEED_FLOOR_KEY);
        let floor = floor.map_err(|e| self.db.error(&e))?.and_then(|bytes| sequence(&bytes));
        let mut meter = FeedMeter {
            floor: floor.unwrap_or(0),
            ..FeedMeter::default()
        };
        let mut options = rocksdb::ReadOptions::default();
        options.set_iterate_lower_bound(meter.floor.to_be_bytes());
        let mut feed = self.db.raw_iterator_cf_opt(self.db.feed_cf(), options);
        for is_first in [true, false] {
            if is_first {
                feed.seek_to_first()
            } else {
                feed.seek_to_last()
            }
            feed.status().map_err(|e| self.db.error(&e))?;
            if let Some((key, value)) = feed.item() {
                let (seq, offset, _) = self.parse_feed_item(key, value)?;
                meter.put(seq, offset, offset.saturating_add(value.len() as u64));
            }
        }
        Ok(meter)
    }

    /// The sequence number, offset and record of a stored item.
    pub(super) fn parse_feed_item<'a>(&self, key: &[u8], value: &'a [u8]) -> Result<(u64, u64, &'a [u8]), EngineError> {
        let parsed = sequence(key).zip(split_value(value));
        let (seq, (offset, record)) =
            parsed.ok_or_else(|| self.db.corruption(format!("invalid feed item {key:02x?}")))?;
        Ok((seq, offset, record))
    }

    /// The meter after `changes`, which `batch` is about to make. Adds the new floor to the batch.
    pub(super) fn feed_after(
        &self,
        before: FeedMeter,
        changes: &[FeedChange],
        batch: &mut rocksdb::WriteBatch,
    ) -> FeedMeter {
        let mut meter = before;
        for change in changes {
            match *change {
                FeedChange::Put { seq, offset, end } => meter.put(seq, offset, end),
                FeedChange::Trim { below } => meter.trim(below),
            }
        }
        if meter.floor == before.floor {
            return meter;
        }
        batch.put_cf(self.db.state_cf(), FEED_FLOOR_KEY, meter.floor.to_be_bytes());
        if let Some((first, _)) = meter.bounds {
            let in_batch = changes.iter().find_map(|change| match *change {
                FeedChange::Put { seq, offset, .. } if seq == first => Some(offset),
                _ => None,
            });
            meter.start = in_batch.or_else(|| self.feed_offset(first)).unwrap_or(meter.start);
        }
        meter
    }

    /// `None` if the record cannot be read. Sizes are then too large, and the stream that needs it reports the error.
    fn feed_offset(&self, seq: u64) -> Option<u64> {
        let value = self.db.get_pinned_cf(self.db.feed_cf(), seq.to_be_bytes()).ok()??;
        split_value(&value).map(|(offset, _)| offset)
    }

    /// Implements [`crate::Feed::feed_bytes_from`].
    pub(super) fn measure_feed_from(&self, seq: u64) -> u64 {
        let offset = self.feed_offset(seq);
        // Read second, so that a record that a concurrent trim has removed counts as below the first.
        let meter = self.db.writer.lock().feed;
        match (meter.bounds, offset) {
            (Some((first, last)), Some(offset)) if (first..=last).contains(&seq) => meter.end.saturating_sub(offset),
            (Some((first, _)), _) if seq <= first => meter.bytes(),
            // The record may have been appended between the two reads.
            (Some((_, last)), None) if seq <= last => {
                let offset = self.feed_offset(seq).unwrap_or(meter.start);
                meter.end.saturating_sub(offset)
            }
            _ => 0,
        }
    }

    /// Implements [`crate::Feed::trimmed_feed_bytes`].
    pub(super) fn measure_trimmed_feed(&self) -> u64 {
        let floor = self.db.writer.lock().feed.floor;
        self.log_disk_bytes(self.db.feed_cf(), 0..floor)
    }

    /// The space that these records of the feed or of the change log take in files, to within a block.
    pub(super) fn log_disk_bytes(&self, log: &impl AsColumnFamilyRef, sequences: Range<u64>) -> u64 {
        let start = sequences.start.to_be_bytes();
        let end = sequences.end.to_be_bytes();
        let keys = rocksdb::Range::new(&start, &end);
        self.db.get_approximate_sizes_cf(log, &[keys]).iter().sum()
    }

    /// Implements [`crate::Feed::feed_disk_ratio`].
    pub(super) fn measure_feed_ratio(&self) -> Option<DiskRatio> {
        let meter = self.db.writer.lock().feed;
        let (first, last) = meter.bounds?;
        let (end_seq, end_offset) = self.first_unflushed_feed(first).unwrap_or((last + 1, meter.end));
        let disk_bytes = self.log_disk_bytes(self.db.feed_cf(), first..end_seq);
        // Records that a trim has just deleted from a memtable would pass for flushed ones that take no space.
        if self.db.writer.lock().feed.floor != meter.floor {
            return None;
        }
        DiskRatio::of_files(disk_bytes, end_offset.saturating_sub(meter.start)).or_else(|| self.predict_feed_ratio())
    }

    /// The sequence number and the offset of the first record from `seq` on that is in a memtable.
    fn first_unflushed_feed(&self, seq: u64) -> Option<(u64, u64)> {
        let mut options = rocksdb::ReadOptions::default();
        options.set_read_tier(ReadTier::Memtable);
        let mut memtables = self.db.raw_iterator_cf_opt(self.db.feed_cf(), options);
        memtables.seek(seq.to_be_bytes());
        let (key, value) = memtables.item()?;
        let (seq, offset, _) = self.parse_feed_item(key, value).ok()?;
        Some((seq, offset))
    }

    /// Compresses the first block of the feed as a flush would. The feed of a healthy link hardly reaches a file, and
    /// the node must still tell how long an outage its budget covers.
    fn predict_feed_ratio(&self) -> Option<DiskRatio> {
        let mut block = Vec::new();
        for record in self.feed(0, LOG_BLOCK_BYTES).ok()? {
            block.extend_from_slice(&record.bytes[..record.bytes.len().min(LOG_BLOCK_BYTES)]);
        }
        if block.len() < SAMPLE_BYTES_MIN {
            return None;
        }
        let compressed = zstd::bulk::compress(&block, LOG_ZSTD_LEVEL).ok()?;
        Some(DiskRatio(compressed.len() as f64 / block.len() as f64))
    }

    /// Implements [`crate::Feed::compact_feed`].
    pub(super) fn drop_trimmed_feed(&self) -> Result<(), EngineError> {
        let floor = self.db.writer.lock().feed.floor;
        let Some(last) = floor.checked_sub(1) else {
            return Ok(());
        };
        // INV-11: the trim must be durable first, because log replay reads the records that it acknowledges.
        self.flush()?;
        let feed = self.db.feed_cf();
        let from = [0; 8];
        let to = last.to_be_bytes();
        // Whole files go without being read, and without needing space.
        self.db
            .delete_file_in_range_cf(feed, from, to)
            .map_err(|e| self.db.error(&e))?;
        // They may have held the deletions of records in other files. Meanwhile nothing reads below the floor.
        self.db
            .write(|batch| batch.delete_range_cf(feed, from, floor.to_be_bytes()))?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_cf_opt(feed, Some(from), Some(to), &options);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Maintenance;
    use crate::rocks::{RocksSettings, RocksShared};
    use std::path::Path;
    use tidemark_runtime::ManualClock;
    use xxhash_rust::xxh3::xxh3_64;

    const RECORD: u64 = 8 + 4_096;

    fn open(dir: &Path) -> RocksEngine {
        let shared = RocksShared::new(RocksSettings::default()).unwrap();
        RocksEngine::open(dir, &shared, ManualClock::new(1_000).shared()).unwrap()
    }

    /// Appends incompressible records, and flushes.
    fn append(engine: &RocksEngine, sequences: Range<u64>) {
        let mut batch = engine.write_batch();
        for seq in sequences {
            let words = (0..512).flat_map(|n: u64| xxh3_64(&(seq * 512 + n).to_le_bytes()).to_le_bytes());
            batch.put_feed(seq, &words.collect::<Vec<u8>>());
        }
        batch.commit().unwrap();
        engine.flush().unwrap();
    }

    fn trim(engine: &RocksEngine, below: u64) {
        let mut batch = engine.write_batch();
        batch.trim_feed(below);
        batch.commit().unwrap();
    }

    /// INV-54.
    #[test]
    fn trimmed_records_leave_the_disk_and_sizes_survive_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("t");
        let engine = open(&dir);
        (0..6).for_each(|file| append(&engine, 1 + file * 200..201 + file * 200));
        assert_eq!(engine.trimmed_feed_bytes(), 0);
        trim(&engine, 901);
        assert!(engine.trimmed_feed_bytes() > 800 * RECORD);
        engine.compact_feed().unwrap();
        assert!(engine.trimmed_feed_bytes() < 20 * RECORD && engine.disk_bytes() < 350 * RECORD);
        drop(engine);

        let engine = open(&dir);
        assert_eq!(engine.feed_bounds().unwrap(), Some((901, 1_200)));
        assert_eq!(engine.feed(0, usize::MAX).unwrap().len(), 300);
        assert_eq!(engine.feed_bytes(), 300 * RECORD);
        let sizes = [0, 901, 1_101, 1_201].map(|seq| engine.feed_bytes_from(seq) / RECORD);
        assert_eq!(sizes, [300, 300, 100, 0]);
        trim(&engine, 1_201);
        engine.flush().unwrap();
        drop(engine);

        let engine = open(&dir);
        assert_eq!((engine.feed_bounds().unwrap(), engine.feed_bytes()), (None, 0));
        engine.compact_feed().unwrap();
        assert!(engine.disk_bytes() < 10 * RECORD);
        append(&engine, 1_201..1_203);
        assert_eq!(engine.feed_bytes(), 2 * RECORD);
    }
}
