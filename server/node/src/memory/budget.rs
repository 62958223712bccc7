//! [`MemoryBudget`]: the division of `node.memory` (INV-161, ADR 108).
//!
//! ```text
//! memtables and the Raft log     about 45 %, at their largest
//! requests, writes and peers     about 25 %
//! reads                          the rest
//! block cache and row cache      35 %, which they give up when the others need the memory; see `control`
//! ```
//! Each stage of a request has a share of its own, and the stages come in a fixed order. A request therefore never
//! waits for memory that it holds itself, and neither background work nor a slow client can take a read's share.

use super::machine;
use crate::settings::RawSettings;
use anyhow::{Context, Result, ensure};

const MIB: u64 = 1 << 20;
/// Below this, the process and the largest request leave too little for storage.
const TOTAL_BYTES_MIN: u64 = 256 * MIB;
/// The percentages of memtables and caches apply to what exceeds this, so that a small node has room for buffers.
const BASE_BYTES: u64 = 128 * MIB;
/// The stacks, fixed buffers and allocator slack of a busy process.
const PROCESS_BYTES: u64 = 64 * MIB;
/// A smaller memtable budget fills within a round of the control loop even if flushes keep up.
const THROTTLE_BYTES_MIN: u64 = 32 * MIB;
/// A cache never shrinks below its size divided by this.
pub(super) const CACHE_SHRINK_MAX: u64 = 32;

/// The sizes that follow from `node.memory`, in bytes unless their names say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// `node.memory`.
    pub total: u64,
    /// The memtables of all tablets.
    pub memtables: u64,
    /// The block cache, while the process is well within `total`.
    pub block_cache: u64,
    /// The row cache, under the same condition.
    pub row_cache: u64,
    /// Recent Raft entries. The queue of the log's writer gets as much again.
    pub log_cache: u64,
    /// The index of the Raft log that is retained for lagging replicas.
    pub log_index: u64,
    /// Entries that each group keeps in that index after a flush, whether or not a replica lags.
    pub log_tail_entries: u64,
    /// Unflushed bytes at which one tablet flushes although memtable memory is left. It bounds replay after a crash.
    pub flush: u64,
    /// The gRPC requests and responses of clients and peers.
    pub connections: u64,
    /// The requests of the line protocol listener; 0 if that is off.
    pub line_protocol: u64,
    /// The requests and responses of the admin listener.
    pub admin_pages: u64,
    /// Admitted writes that have not completed. Each exists twice before it reaches the queue of the log.
    pub writes: u64,
    /// The expanded size of the log entries that are being applied. Conditional writes get as much again.
    pub apply: u64,
    /// Batches from peer regions. Batches to a peer get as much again.
    pub replication: u64,
    /// The memory for a table's copy from peer regions. A copy to a peer gets as much again.
    pub copies: u64,
    /// What clients' reads of series or of large cells hold in the engine. Each counts with the most that it can take.
    pub decoding: u64,
    /// The memory that backups, restores, copies, change streams, comparisons and undos hold in the engine. It is
    /// counted like `decoding`.
    pub background_decoding: u64,
    /// What reads collect: large results, the groups of aggregates, the pages of Flight scans, and tombstones.
    pub results: u64,
    /// Cells of over 1 MiB that wait for the client of a stream.
    pub large_cells: u64,
    /// The number of concurrent scans. What one buffers for its client counts towards `connections`.
    pub scans: usize,
    /// The number of concurrent point reads.
    pub reads: usize,
    /// The number of replicas. An idle one takes 1 MiB.
    pub replicas: usize,
}

impl MemoryBudget {
    /// Validates the settings, and asks the machine if `node.memory` is `auto`.
    pub(crate) fn of(raw: &RawSettings) -> Result<MemoryBudget> {
        let total = match raw.node.memory.bytes() {
            Some(bytes) => bytes,
            None => {
                let available = machine::available_bytes();
                // The other half is for the page cache, which holds the compressed files.
                (available.context("cannot read the machine's memory size; set node.memory")? / 2).max(TOTAL_BYTES_MIN)
            }
        };
        Ok(MemoryBudget::divide(total, raw)?.with_minimums())
    }

    /// Shares that add up to `total`.
    fn divide(total: u64, raw: &RawSettings) -> Result<MemoryBudget> {
        ensure!(total >= TOTAL_BYTES_MIN, "node.memory must be at least 256MiB");
        let percent = |share: u64| (total - BASE_BYTES) / 100 * share;
        let memtables = raw.storage.memtables.bytes().unwrap_or(percent(30));
        let row_cache = raw.storage.row_cache.bytes().unwrap_or(percent(15));
        ensure!(memtables >= MIB, "storage.memtables must be at least 1MiB");
        let fixed = memtables.saturating_add(row_cache);
        ensure!(
            fixed <= percent(60),
            "storage.memtables and storage.row_cache may take {} MiB together; lower them or raise node.memory",
            percent(60) / MIB
        );
        // A request that exceeds its listener's share is refused, so a small node gives the listeners much.
        let listeners = (total / 4).min(percent(38));
        let line_protocol = if raw.influx.listen.is_empty() { 0 } else { listeners / 4 };
        let mut budget = MemoryBudget {
            total,
            memtables,
            block_cache: percent(65) - fixed,
            row_cache,
            log_cache: percent(2).min(256 * MIB),
            log_index: total / 16,
            log_tail_entries: (total / (512 << 10)).min(8_192),
            flush: (memtables / 4).clamp(64 * MIB, 256 * MIB),
            connections: (listeners - line_protocol).min((total / 8).clamp(256 * MIB, 1_024 * MIB)),
            line_protocol,
            admin_pages: (total / 64).min(64 * MIB),
            writes: (total / 40).min(256 * MIB),
            apply: (total / 64).min(256 * MIB),
            replication: (total / 64).min(256 * MIB),
            copies: (total / 64).min(64 * MIB),
            decoding: 0,
            background_decoding: (total / 32).min(256 * MIB),
            results: 0,
            large_cells: 0,
            reads: (total / (32 * MIB)).clamp(8, 128) as usize,
            replicas: ((total - PROCESS_BYTES) / (2 * MIB)) as usize,
            scans: raw.limits.scans.min((total / (16 * MIB)) as usize),
        };
        let for_reads = total.checked_sub(budget.held_bytes_max());
        let for_reads =
            for_reads.context("storage.memtables leaves no memory for reads; lower it or raise node.memory")?;
        budget.results = for_reads / 4;
        budget.large_cells = (for_reads / 4).min(512 * MIB);
        budget.decoding = for_reads - budget.results - budget.large_cells;
        Ok(budget)
    }

    /// Raises each share to what the largest operations need, and to a few of them at a time. That changes nothing
    /// from 2 GiB on. A smaller node relies on the shares not all being full at once.
    fn with_minimums(self) -> MemoryBudget {
        MemoryBudget {
            admin_pages: self.admin_pages.max(32 * MIB),
            writes: self.writes.max(12 * MIB),
            apply: self.apply.max(16 * MIB),
            replication: self.replication.max(32 * MIB),
            copies: self.copies.max(32 * MIB),
            decoding: self.decoding.max(128 * MIB),
            background_decoding: self.background_decoding.max(32 * MIB),
            results: self.results.max(64 * MIB),
            large_cells: self.large_cells.max(64 * MIB),
            ..self
        }
    }

    /// The unflushed bytes over which the write rate falls from its highest value to its lowest (INV-74).
    pub(super) fn throttled_memtables(&self) -> std::ops::Range<u64> {
        let start = self.memtables.max(THROTTLE_BYTES_MIN);
        start..start + (start / 5).max(THROTTLE_BYTES_MIN / 2)
    }

    /// What the node holds when every share is full and the caches have shrunk.
    fn held_bytes_max(&self) -> u64 {
        // One replica for each 64 MiB. Further ones displace the caches.
        let process = PROCESS_BYTES + self.total / 64;
        let caches = (self.block_cache + self.row_cache) / CACHE_SHRINK_MAX;
        let storage = self.throttled_memtables().end + 2 * self.log_cache + self.log_index;
        let listeners = self.connections + self.line_protocol + self.admin_pages;
        let writes = 2 * self.writes + 2 * self.apply;
        let peers = 2 * self.replication + 2 * self.copies;
        let reads = self.decoding + self.background_decoding + self.results + self.large_cells;
        process + caches + storage + listeners + writes + peers + reads
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::AutoSize;
    use bytesize::ByteSize;

    fn raw(mib: u64) -> RawSettings {
        let mut raw = RawSettings::default();
        raw.node.memory = AutoSize(Some(ByteSize::mib(mib)));
        raw
    }

    /// INV-161.
    #[test]
    fn the_shares_add_up_to_the_setting_at_every_size() {
        for listen in ["", "127.0.0.1:8086"] {
            let mut raw = RawSettings::default();
            raw.influx.listen = listen.to_owned();
            for mib in (256..32 << 10).chain([1 << 16, 1 << 20]) {
                let shares = MemoryBudget::divide(mib * MIB, &raw).unwrap();
                assert_eq!(shares.held_bytes_max(), mib * MIB, "{shares:?}");
                if mib >= 2_048 {
                    assert_eq!(shares.with_minimums(), shares);
                }
            }
        }
    }

    /// The figures of the sizing guide.
    #[test]
    fn the_recommended_node_keeps_large_caches_and_runs_many_reads() {
        let budget = MemoryBudget::of(&raw(16 << 10)).unwrap();
        assert!(budget.row_cache > 2_000_000 << 10, "{budget:?}");
        assert!(budget.memtables > 4_800 * MIB, "{budget:?}");
        assert!(budget.decoding > 200 * 16 * MIB, "{budget:?}");
    }

    #[test]
    fn an_override_is_traded_against_the_block_cache() {
        let plain = MemoryBudget::of(&raw(1_024)).unwrap();
        let mut raw = raw(1_024);
        raw.storage.row_cache = AutoSize(Some(ByteSize(0)));
        let budget = MemoryBudget::of(&raw).unwrap();
        assert_eq!(budget.row_cache, 0);
        assert_eq!(budget.block_cache, plain.block_cache + plain.row_cache);
        raw.storage.row_cache = AutoSize(Some(ByteSize::mib(512)));
        assert!(MemoryBudget::of(&raw).is_err());
    }

    /// INV-161. Unlike a cache, memtables cannot give way.
    #[test]
    fn larger_memtables_take_memory_from_reads() {
        let mut raw = raw(8_192);
        raw.storage.row_cache = AutoSize(Some(ByteSize(0)));
        raw.storage.memtables = AutoSize(Some(ByteSize::gib(3)));
        assert_eq!(MemoryBudget::of(&raw).unwrap().held_bytes_max(), 8_192 * MIB);
        raw.storage.memtables = AutoSize(Some(ByteSize::mib(4_500)));
        let error = MemoryBudget::of(&raw).unwrap_err();
        assert!(error.to_string().contains("no memory for reads"), "{error}");
    }
}
