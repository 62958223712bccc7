//! Keeps the blocks of a tablet with many tiny partitions in few files.
//!
//! RocksDB can end a file at every partition or at none, and a column family cannot change that while it is open. So
//! there is one of each kind, and the blocks move between them while they are still few: ten years of daily readings of
//! four meters take one file instead of 3,650. A move only copies until its last write (INV-69).

use super::PARTITIONS_CACHED_MAX;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::SPARSE_KEY;
use crate::rocks::view::ReadMode;
use crate::series::lone_point::Packer;
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, TOTAL_SST_FILES_SIZE};
use std::sync::atomic::Ordering;

/// Blocks move to the sparse column family below this mean size of a partition, and back above four times as much.
const SPARSE_PARTITION_BYTES: u64 = 16 << 10;
/// Larger tablets stay as they are, because spills and imports wait for a move.
const MOVED_BYTES_MAX: u64 = 128 << 20;
/// After all block keys, which begin with a family and a partition.
pub(super) const KEYS_END: [u8; 13] = [u8::MAX; 13];

impl RocksEngine {
    pub(super) fn load_sparse(&self) -> Result<(), EngineError> {
        let stored = self
            .db
            .get_cf(self.state_cf(), SPARSE_KEY)
            .map_err(|e| self.error(&e))?;
        self.series.is_sparse.store(stored.is_some(), Ordering::Release);
        Ok(())
    }

    /// Moves the blocks if the other column family suits them better.
    pub(super) fn fit_files_to_partitions(&self) -> Result<(), EngineError> {
        let is_sparse = self.series.is_sparse.load(Ordering::Acquire);
        if !is_sparse && self.series.partitions.load().len() < PARTITIONS_CACHED_MAX {
            return Ok(());
        }
        let size = |property: &rocksdb::properties::PropName| self.property(self.blocks_cf(), property.as_c_str());
        // A small partition's file is mostly its footer, so that its keys are measured instead.
        let flushed = if is_sparse {
            size(TOTAL_SST_FILES_SIZE)
        } else {
            self.bytes_in(self.blocks_cf(), &[], &KEYS_END)
        };
        let bytes = flushed + size(CUR_SIZE_ALL_MEM_TABLES);
        if bytes > MOVED_BYTES_MAX {
            return Ok(());
        }
        let mean = bytes / (self.partition_records()?.len() as u64).max(1);
        if is_sparse && mean > 4 * SPARSE_PARTITION_BYTES || !is_sparse && mean < SPARSE_PARTITION_BYTES {
            self.move_blocks(!is_sparse)?;
        }
        Ok(())
    }

    pub(super) fn move_blocks(&self, to_sparse: bool) -> Result<(), EngineError> {
        let editing = self.series.editing.lock();
        let (from, to) = (self.blocks_cf_if(!to_sparse), self.blocks_cf_if(to_sparse));
        let mut batch = rocksdb::WriteBatch::default();
        // An interrupted move has left copies that no sweep has edited.
        batch.delete_range_cf(to, &[][..], &KEYS_END[..]);
        let mut blocks = self.block_keys(ReadMode::Bulk);
        let mut packer = Packer::default();
        blocks.seek(&[])?;
        while let Some((key, value)) = blocks.entry() {
            // Whoever decodes a malformed part reports it.
            batch.put_cf(to, key, packer.pack(key, value).unwrap_or(value));
            if batch.size_in_bytes() >= self.shared.settings.batch_bytes {
                self.check_running()?;
                self.write_raw(std::mem::take(&mut batch))?;
            }
            blocks.next()?;
        }
        drop(blocks);
        batch.delete_range_cf(from, &[][..], &KEYS_END[..]);
        if to_sparse {
            batch.put_cf(self.state_cf(), SPARSE_KEY, []);
        } else {
            batch.delete_cf(self.state_cf(), SPARSE_KEY);
        }
        self.wait_for_write_stall()?;
        let snapshot_guard = self.ranges.write();
        self.write_raw(batch)?;
        self.series.is_sparse.store(to_sparse, Ordering::Release);
        drop((snapshot_guard, editing));
        self.flush_memtables()?;
        self.compact_keys(from, None, None);
        Ok(())
    }
}
