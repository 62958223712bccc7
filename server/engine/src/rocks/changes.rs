//! The change log in RocksDB. Its keys only ascend and are never deleted one by one, so compaction moves its files
//! without rewriting them.

use super::feed::sequence;
use super::tablet::RocksEngine;
use crate::api::{Changes, EngineError, FeedRecord};
use bytes::Bytes;
use rocksdb::properties::TOTAL_SST_FILES_SIZE;
use rocksdb::{BottommostLevelCompaction, CompactOptions, ReadOptions};
use std::ops::Range;

impl Changes for RocksEngine {
    fn changes(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError> {
        // A reader that catches up would evict the blocks that other reads use again.
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut iterator = self.db.raw_iterator_cf_opt(self.db.changes_cf(), options);
        iterator.seek(from_seq.to_be_bytes());
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some((key, record)) = iterator.item() {
            bytes += record.len();
            if !records.is_empty() && bytes > bytes_max {
                break;
            }
            records.push(FeedRecord {
                seq: sequence(key).ok_or_else(|| self.db.corruption(format!("invalid change log key {key:02x?}")))?,
                bytes: Bytes::copy_from_slice(record),
            });
            iterator.next();
        }
        iterator.status().map_err(|e| self.db.error(&e))?;
        Ok(records)
    }

    fn changes_disk_bytes(&self) -> u64 {
        self.db.property(self.db.changes_cf(), TOTAL_SST_FILES_SIZE.as_c_str())
    }

    fn changes_disk_bytes_in(&self, sequences: Range<u64>) -> u64 {
        self.log_disk_bytes(self.db.changes_cf(), sequences)
    }

    fn drop_changes(&self, through_seq: u64, all: bool) -> Result<(), EngineError> {
        let changes = self.db.changes_cf();
        let first = [0; 8];
        let last = through_seq.to_be_bytes();
        let deleted = self.db.delete_file_in_range_cf(changes, first, last);
        deleted.map_err(|e| self.db.error(&e))?;
        if !all
            || self
                .changes(0, 0)?
                .first()
                .is_none_or(|oldest| oldest.seq > through_seq)
        {
            return Ok(());
        }
        self.db
            .write(|batch| batch.delete_range_cf(changes, first, (through_seq + 1).to_be_bytes()))?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_cf_opt(changes, Some(first), Some(last), &options);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Engine;
    use crate::rocks::{RocksSettings, RocksShared};
    use tidemark_runtime::ManualClock;
    use xxhash_rust::xxh3::xxh3_64;

    const RECORD: u64 = 4_096;

    #[test]
    fn dropped_records_leave_the_disk_and_the_others_stay() {
        let root = tempfile::tempdir().unwrap();
        let shared = RocksShared::new(RocksSettings::default()).unwrap();
        let engine = RocksEngine::open(&root.path().join("t"), &shared, ManualClock::new(1_000).shared()).unwrap();
        for file in 0..12 {
            let mut batch = engine.write_batch();
            for seq in 1 + file * 100..101 + file * 100 {
                let words = (0..512).flat_map(|n: u64| xxh3_64(&(seq * 512 + n).to_le_bytes()).to_le_bytes());
                batch.put_change(seq, &words.collect::<Vec<u8>>());
            }
            batch.commit().unwrap();
            engine.flush().unwrap();
        }
        let sequences = |from| Vec::from_iter(engine.changes(from, usize::MAX).unwrap().iter().map(|it| it.seq));
        engine.drop_changes(950, false).unwrap();
        assert_eq!(sequences(951), Vec::from_iter(951..=1_200));
        engine.drop_changes(950, true).unwrap();
        assert_eq!(sequences(0), Vec::from_iter(951..=1_200));
        assert!((250 * RECORD..270 * RECORD).contains(&engine.changes_disk_bytes()));
    }
}
