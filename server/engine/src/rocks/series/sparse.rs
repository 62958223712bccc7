//! Keeps the blocks of a tablet with many tiny partitions in few files.
//!
//! RocksDB can end a file at every partition or at none, and a column family cannot change that while it is open. So
//! there is one of each kind, and the blocks move between them while they are still few: ten years of daily readings of
//! four meters take one file instead of 3,650. A move only copies until its last write (INV-69).

use super::partitions::{PARTITIONS_CACHED_MAX, partition_records};
use super::store::SeriesStore;
use crate::api::EngineError;
use crate::rocks::db::SPARSE_KEY;
use crate::rocks::view::ReadMode;
use crate::series::lone_point::Packer;
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, TOTAL_SST_FILES_SIZE};

/// Blocks move to the sparse column family below this mean size of a partition, and back above four times as much.
const SPARSE_PARTITION_BYTES: u64 = 16 << 10;
/// Larger tablets stay as they are, because spills and imports wait for a move.
const MOVED_BYTES_MAX: u64 = 128 << 20;
/// After all block keys, which begin with a family and a partition.
pub(super) const KEYS_END: [u8; 13] = [u8::MAX; 13];

impl SeriesStore {
    /// Moves the blocks if the other column family suits them better.
    pub(super) fn fit_files_to_partitions(&self) -> Result<(), EngineError> {
        let is_sparse = self.version().is_sparse;
        if !is_sparse && self.version().partitions.len() < PARTITIONS_CACHED_MAX {
            return Ok(());
        }
        let size = |property: &rocksdb::properties::PropName| self.db.property(self.blocks_cf(), property.as_c_str());
        // A small partition's file is mostly its footer, so that its keys are measured instead.
        let flushed = if is_sparse {
            size(TOTAL_SST_FILES_SIZE)
        } else {
            self.db.bytes_in(self.blocks_cf(), &[], &KEYS_END)
        };
        let bytes = flushed + size(CUR_SIZE_ALL_MEM_TABLES);
        if bytes > MOVED_BYTES_MAX {
            return Ok(());
        }
        let mean = bytes / (partition_records(&self.db)?.len() as u64).max(1);
        if is_sparse && mean > 4 * SPARSE_PARTITION_BYTES || !is_sparse && mean < SPARSE_PARTITION_BYTES {
            self.move_blocks(!is_sparse)?;
        }
        Ok(())
    }

    pub(super) fn move_blocks(&self, to_sparse: bool) -> Result<(), EngineError> {
        let mut editor = self.edit();
        let from = self.db.blocks_cf(!to_sparse);
        let to = self.db.blocks_cf(to_sparse);
        let mut batch = rocksdb::WriteBatch::default();
        // An interrupted move has left copies that no sweep has edited.
        batch.delete_range_cf(to, &[][..], &KEYS_END[..]);
        let mut blocks = editor.reader().block_keys(ReadMode::Bulk);
        let mut packer = Packer::default();
        blocks.seek(&[])?;
        while let Some((key, value)) = blocks.entry() {
            // Whoever decodes a malformed part reports it.
            batch.put_cf(to, key, packer.pack(key, value).unwrap_or(value));
            if batch.size_in_bytes() >= self.db.shared.settings.batch_bytes {
                self.db.check_running()?;
                self.db.write_raw(std::mem::take(&mut batch))?;
            }
            blocks.next()?;
        }
        drop(blocks);
        batch.delete_range_cf(from, &[][..], &KEYS_END[..]);
        if to_sparse {
            batch.put_cf(self.db.state_cf(), SPARSE_KEY, []);
        } else {
            batch.delete_cf(self.db.state_cf(), SPARSE_KEY);
        }
        editor.commit(batch, |next| next.is_sparse = to_sparse)?;
        drop(editor);
        self.flush()?;
        self.db.compact_keys(from, None, None);
        Ok(())
    }
}
