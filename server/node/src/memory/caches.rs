//! [`CacheSizes`]: how the block cache and the row cache give way when the process nears `node.memory` (INV-161).
//!
//! The caches follow the measured size of the process, not the reservations of the other shares. A reservation is for
//! the worst case, so following those would empty the caches for memory that is rarely used.

use super::MemoryBudget;
use super::budget::CACHE_SHRINK_MAX;

/// The capacities or the contents of both caches, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CacheSizes {
    pub(super) block: u64,
    pub(super) row: u64,
}

impl CacheSizes {
    /// The capacities while memory is plentiful.
    pub(super) fn full(budget: &MemoryBudget) -> CacheSizes {
        CacheSizes {
            block: budget.block_cache,
            row: budget.row_cache,
        }
    }

    /// The size of the process to aim for. It leaves room for the growth between two rounds.
    pub(super) fn process_target(budget: &MemoryBudget) -> u64 {
        budget.total - budget.total / 8
    }

    /// The next capacities, if the caches hold `used` and the process has `process_bytes`.
    ///
    /// The block cache shrinks first and grows last, because the page cache still has its blocks. The caches shrink by
    /// the whole excess, but grow by only a quarter of the room, because they fill later.
    pub(super) fn resized(self, budget: &MemoryBudget, used: CacheSizes, process_bytes: u64) -> CacheSizes {
        let full = CacheSizes::full(budget);
        let target = CacheSizes::process_target(budget);
        if process_bytes <= target {
            let growth = (target - process_bytes) / 4;
            let row = full.row.min(self.row + growth);
            let block = full.block.min(self.block + growth - (row - self.row));
            return CacheSizes { block, row };
        }
        let excess = process_bytes - target;
        let block_bytes = used.block.min(self.block);
        let block = block_bytes.saturating_sub(excess).max(full.block / CACHE_SHRINK_MAX);
        let row = match excess - block_bytes.saturating_sub(block) {
            0 => self.row,
            rest => used
                .row
                .min(self.row)
                .saturating_sub(rest)
                .max(full.row / CACHE_SHRINK_MAX),
        };
        CacheSizes { block, row }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::RawSettings;

    fn sizes(block: u64, row: u64) -> CacheSizes {
        CacheSizes { block, row }
    }

    /// INV-161.
    #[test]
    fn the_caches_absorb_an_excess_in_turn_and_grow_back() {
        let budget = MemoryBudget {
            total: 16_000,
            block_cache: 3_200,
            row_cache: 1_600,
            ..MemoryBudget::of(&RawSettings::default()).unwrap()
        };
        let full = CacheSizes::full(&budget);
        assert_eq!(full.resized(&budget, full, 8_000), full);
        assert_eq!(full.resized(&budget, full, 15_000), sizes(2_200, 1_600));
        assert_eq!(full.resized(&budget, sizes(500, 900), 15_000), sizes(100, 300));
        let least = full.resized(&budget, full, 30_000);
        assert_eq!(least, sizes(100, 50));
        assert_eq!(least.resized(&budget, least, 13_000), sizes(100, 300));
        assert_eq!(least.resized(&budget, least, 6_000), sizes(550, 1_600));
    }
}
