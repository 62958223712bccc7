//! [`MemoryBudget`]: the division of `node.memory`.
//!
//! Memtables and caches fill up and stay full, so together they get at most 71 %. The rest is for the process itself,
//! the replicas, and the buffers. The buffers' limits add up to more than that, because they count the same requests at
//! different stages and are rarely reached together.

use super::machine;
use crate::settings::RawSettings;
use anyhow::{Context, Result, ensure};

const MIB: u64 = 1 << 20;
/// Below this, the process and the largest request leave too little for storage.
const TOTAL_BYTES_MIN: u64 = 256 * MIB;
/// The code, stacks, fixed buffers and allocator slack of a busy process. The percentages apply to the remainder.
const PROCESS_BYTES: u64 = 128 * MIB;

/// The sizes that follow from `node.memory`, in bytes unless their names say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// `node.memory`.
    pub total: u64,
    /// The memtables of all tablets.
    pub memtables: u64,
    /// The block cache, while the process is within `total`.
    pub block_cache: u64,
    /// The row cache.
    pub row_cache: u64,
    /// Recent Raft entries. The queue of the log's writer has the same limit.
    pub log_cache: u64,
    /// The index of the Raft log that is retained for lagging replicas.
    pub log_index: u64,
    /// Entries that each group keeps in that index after a flush, whether or not a replica lags.
    pub log_tail_entries: u64,
    /// Admitted writes that have not completed. Each takes about three times its size on the way to the log.
    pub writes: u64,
    /// Requests and responses of clients and peers.
    pub connections: u64,
    /// Batches from peer regions. Batches to them get half as much.
    pub replication: u64,
    /// Unflushed bytes at which one tablet flushes although memtable memory is left. It bounds replay after a crash.
    pub flush: u64,
    /// The expanded size of the log entries that are being applied. Conditional writes get as much for their
    /// evaluation, and so do the results of large reads.
    pub apply: u64,
    /// The groups of aggregates, and the pages of Flight scans.
    pub groups: u64,
    /// The tombstones that reads hold. Each counts with the most that it can take, which is four times the usual.
    pub tombstones: u64,
    /// The blocks of series that reads hold. Each read counts with the most that it can take, which few reach.
    pub decoding: u64,
    /// The same for backups, restores, copies, comparisons and undos, so that no client's read waits for those.
    pub background_decoding: u64,
    /// The number of concurrent scans. One whose client does not read can hold 16 MiB.
    pub scans: usize,
    /// The number of concurrent point reads. Each may be copying a value of 8 MiB.
    pub reads: usize,
    /// The number of replicas. An idle one takes 1 MiB that no share counts.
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
        ensure!(total >= TOTAL_BYTES_MIN, "node.memory must be at least 256MiB");
        let percent = |share: u64| (total - PROCESS_BYTES) / 100 * share;
        let memtables = raw.storage.memtables.bytes().unwrap_or(percent(30));
        let row_cache = raw.storage.row_cache.bytes().unwrap_or(percent(15));
        ensure!(memtables >= MIB, "storage.memtables must be at least 1MiB");
        let fixed = memtables.saturating_add(row_cache);
        ensure!(
            fixed <= percent(60),
            "storage.memtables and storage.row_cache may take {} MiB together; lower them or raise node.memory",
            percent(60) / MIB
        );
        Ok(MemoryBudget {
            total,
            memtables,
            block_cache: percent(65) - fixed,
            row_cache,
            log_cache: percent(6).min(256 * MIB),
            log_index: total / 16,
            log_tail_entries: (total / (512 << 10)).min(8_192),
            writes: percent(5).clamp(12 * MIB, 1_024 * MIB),
            connections: (total / 4).min(percent(38)),
            replication: (total / 8).min(512 * MIB),
            flush: (memtables / 4).clamp(64 * MIB, 256 * MIB),
            apply: total / 16,
            groups: total / 8,
            tombstones: total / 2,
            decoding: total / 2,
            background_decoding: total / 8,
            reads: (total / (32 * MIB)).clamp(8, 128) as usize,
            replicas: ((total - PROCESS_BYTES / 2) / (2 * MIB)) as usize,
            scans: raw.limits.scans.min((total / (16 * MIB)) as usize),
        })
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

    #[test]
    fn memtables_and_caches_leave_a_quarter_at_every_size() {
        for mib in [256, 1_000, 4_096, 1 << 20] {
            let budget = MemoryBudget::of(&raw(mib)).unwrap();
            let full = budget.memtables + budget.block_cache + budget.row_cache + budget.log_cache;
            assert!((budget.total / 3..budget.total / 4 * 3).contains(&full), "{budget:?}");
            assert!(full + 3 * budget.writes < budget.total, "{budget:?}");
        }
    }

    #[test]
    fn an_override_is_traded_against_the_block_cache() {
        let (mut raw, plain) = (raw(1_024), MemoryBudget::of(&raw(1_024)).unwrap());
        raw.storage.row_cache = AutoSize(Some(ByteSize(0)));
        let budget = MemoryBudget::of(&raw).unwrap();
        assert_eq!(
            (budget.row_cache, budget.block_cache),
            (0, plain.block_cache + plain.row_cache)
        );
        raw.storage.row_cache = AutoSize(Some(ByteSize::mib(512)));
        assert!(MemoryBudget::of(&raw).is_err());
    }
}
