//! [`RocksStats`]: RocksDB's statistics and properties, summed over a node's tablets.

use super::shared::RocksShared;
use super::tablet::RocksEngine;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A flush without a spill must leave room for this fraction of the budget, so that flushes do not get ever smaller.
const FLUSH_ROOM_DIVISOR: u64 = 32;
/// A memtable up to this size holds next to nothing beyond its inline block.
const EMPTY_MEMTABLE_BYTES: u64 = 3 << 10;

/// A measurement of a node's storage. The totals count from the start of the process and include closed tablets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RocksStats {
    /// Total bytes written by flushes.
    pub flush_written_bytes: u64,
    /// Total bytes read by compactions.
    pub compaction_read_bytes: u64,
    /// Total bytes written by compactions.
    pub compaction_written_bytes: u64,
    /// Total microseconds that writes have waited for flushes and compactions. A wait is added when it ends.
    pub stall_micros: u64,
    /// Total lookups that found their block in the block cache.
    pub block_cache_hits: u64,
    /// Total lookups that did not.
    pub block_cache_misses: u64,
    /// Bytes in the block cache.
    pub block_cache_bytes: u64,
    /// Bytes in the row caches.
    pub row_cache_bytes: u64,
    /// Bytes in memtables and in the heads in memory.
    pub memtable_bytes: u64,
    /// The memtable budget in bytes.
    pub memtable_limit_bytes: u64,
    /// Estimated bytes that compactions must rewrite to bring every level under its target size.
    pub pending_compaction_bytes: u64,
    /// Bytes of series writes that have not been sealed into blocks, before compression.
    pub head_bytes: u64,
    /// The part of them that is overdue for sealing.
    pub sealing_backlog_bytes: u64,
    /// The memory of the summaries of the heads. It is a part of `memtable_bytes`.
    pub summary_bytes: u64,
    /// The most level-0 files of any column family.
    pub level0_files_max: u64,
    /// Tablets whose writes are delayed or stopped now.
    pub stalled_tablets: u64,
}

impl RocksShared {
    /// Measures the shared resources and `engines`. Takes each engine's mutex, so call it on a blocking thread.
    pub fn stats(&self, engines: impl Iterator<Item = Arc<RocksEngine>>) -> RocksStats {
        // By name, because the numbers of the tickers differ between builds of the library.
        let text = self.database().get_statistics().unwrap_or_default();
        let ticker = |name: &str| -> u64 {
            let mut counts = text.lines().filter_map(|line| line.split_once(" COUNT : "));
            let count = counts.find(|(ticker, _)| *ticker == name);
            count.and_then(|(_, count)| count.parse().ok()).unwrap_or(0)
        };
        let mut stats = RocksStats {
            flush_written_bytes: ticker("rocksdb.flush.write.bytes"),
            compaction_read_bytes: ticker("rocksdb.compact.read.bytes"),
            compaction_written_bytes: ticker("rocksdb.compact.write.bytes"),
            stall_micros: ticker("rocksdb.stall.micros"),
            block_cache_hits: ticker("rocksdb.block.cache.hit"),
            block_cache_misses: ticker("rocksdb.block.cache.miss"),
            block_cache_bytes: self.block_cache_bytes(),
            row_cache_bytes: self.row_cache_bytes(),
            memtable_bytes: self.memtables_bytes(),
            memtable_limit_bytes: self.memtables_bytes_max(),
            summary_bytes: self.summary_bytes.load(Ordering::Relaxed),
            ..RocksStats::default()
        };
        // The debt of an engine that has stopped compacting must not throttle the others.
        for engine in engines.filter(|engine| engine.db.check().is_ok() && !engine.db.cancelled.load(Ordering::Relaxed))
        {
            let state = |name| engine.db.property(engine.db.state_cf(), name);
            let is_stalled = state(c"rocksdb.is-write-stopped") > 0 || state(c"rocksdb.actual-delayed-write-rate") > 0;
            stats.stalled_tablets += u64::from(is_stalled);
            stats.head_bytes += engine.head_bytes();
            stats.sealing_backlog_bytes += engine.sealing_backlog_bytes();
            for family in engine.db.all_cfs() {
                stats.pending_compaction_bytes +=
                    engine.db.property(family, c"rocksdb.estimate-pending-compaction-bytes");
                let files = engine.db.property(family, c"rocksdb.num-files-at-level0");
                stats.level0_files_max = stats.level0_files_max.max(files);
            }
        }
        stats
    }
}

impl RocksEngine {
    /// True if the node is short of memory, and flushing the memtables alone would not help. The journal takes about as
    /// much as the head, and is never read, while a spilled row costs twice as much to read.
    pub(super) fn needs_spill(&self) -> bool {
        let used = self.db.shared.memtables_bytes();
        let budget = self.db.shared.memtables_bytes_max();
        // The node asks for flushes from two thirds of the budget on.
        let Some(excess) = used.checked_sub(budget / 3 * 2) else {
            return false;
        };
        let head = self.series.head_memory().unsealed_bytes;
        let memtables = self.measure_memtables().0.saturating_sub(head);
        memtables < head.min(excess + budget / FLUSH_ROOM_DIVISOR)
    }

    /// See [`crate::Maintenance::memtable_bytes`].
    pub(super) fn measure_memtables(&self) -> (u64, u64) {
        // RocksDB leaves out the unused part of the last arena block, which adds up over many tablets.
        let allocated = |bytes: u64| {
            if bytes > EMPTY_MEMTABLE_BYTES {
                bytes.next_multiple_of(super::shared::MEMTABLE_BLOCK_BYTES_MAX as u64)
            } else {
                0
            }
        };
        let heads = self.series.head_memory();
        let mut active = heads.unsealed_bytes;
        let mut unflushed = heads.all_bytes;
        for family in self.db.all_cfs() {
            let all = allocated(self.db.property(family, c"rocksdb.cur-size-all-mem-tables"));
            if all > 0 {
                active += allocated(self.db.property(family, c"rocksdb.cur-size-active-mem-table"));
                unflushed += all;
            }
        }
        (active, unflushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Engine, Maintenance};
    use crate::rocks::RocksSettings;
    use tidemark_runtime::ManualClock;

    #[test]
    fn memtables_count_until_they_are_flushed() {
        let dir = tempfile::tempdir().unwrap();
        let shared = RocksShared::new(RocksSettings::default()).unwrap();
        let engine = RocksEngine::open(dir.path(), &shared, ManualClock::new(1_000).shared()).unwrap();
        let mut batch = engine.write_batch();
        batch.put_feed(1, &[7; 200_000]);
        batch.commit().unwrap();
        let (active, unflushed) = engine.memtable_bytes();
        assert!(
            active == unflushed && (200_000..400_000).contains(&active),
            "{active} of {unflushed}"
        );
        engine.flush().unwrap();
        assert_eq!(engine.memtable_bytes(), (0, 0));
    }

    #[test]
    fn a_flush_is_counted_and_outlives_its_engine() {
        let dir = tempfile::tempdir().unwrap();
        let shared = RocksShared::new(RocksSettings::default()).unwrap();
        let engine = Arc::new(RocksEngine::open(dir.path(), &shared, ManualClock::new(1_000).shared()).unwrap());
        let before = shared.stats(std::iter::empty());
        let mut batch = engine.write_batch();
        batch.put_state(b"key", b"value");
        batch.commit().unwrap();
        engine.flush().unwrap();
        assert!(shared.stats([engine].into_iter()).level0_files_max > 0);
        assert!(shared.stats(std::iter::empty()).flush_written_bytes > before.flush_written_bytes);
    }
}
