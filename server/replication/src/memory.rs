//! Memory for ship batches: a budget that all tables share, and a private reserve for each table.
//!
//! On a slow link one table's backlog holds the shared budget for minutes. The reserve lets every other table proceed.

use crate::settings::TABLE_RESERVE_BYTES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::TableId;
use tidemark_runtime::{ByteBudget, OverCapacity, Permit};

/// The shared budget and the reserves of the tables that use it.
pub(crate) struct BatchMemory {
    shared: ByteBudget,
    reserves: Mutex<BTreeMap<TableId, Arc<ByteBudget>>>,
}

impl BatchMemory {
    pub(crate) fn new(shared_bytes: usize) -> BatchMemory {
        BatchMemory {
            shared: ByteBudget::new(shared_bytes),
            reserves: Mutex::default(),
        }
    }

    /// The memory that `table` may use.
    pub(crate) fn for_table(&self, table: TableId) -> TableMemory {
        let mut reserves = self.reserves.lock();
        reserves.retain(|id, reserve| *id == table || Arc::strong_count(reserve) > 1 || reserve.used() > 0);
        let reserve = reserves
            .entry(table)
            .or_insert_with(|| Arc::new(ByteBudget::new(TABLE_RESERVE_BYTES)));
        TableMemory {
            shared: self.shared.clone(),
            reserve: reserve.clone(),
        }
    }

    /// Bytes in use, including the reserves.
    pub(crate) fn used(&self) -> usize {
        let reserves = self.reserves.lock();
        self.shared.used() + reserves.values().map(|reserve| reserve.used()).sum::<usize>()
    }
}

/// One table's access to memory. The shared budget is preferred, so reserves are used only when it is exhausted.
#[derive(Clone, Debug)]
pub struct TableMemory {
    shared: ByteBudget,
    reserve: Arc<ByteBudget>,
}

impl TableMemory {
    /// Acquires `bytes` from whichever budget has them first.
    pub(crate) async fn acquire(&self, bytes: usize) -> Result<Permit, OverCapacity> {
        tokio::select! {
            biased;
            permit = self.shared.acquire(bytes) => permit,
            permit = self.reserve.acquire(bytes) => permit,
        }
    }

    /// Acquires `bytes` if either budget has them now.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<Permit> {
        let shared = self.shared.try_acquire(bytes);
        shared.or_else(|| self.reserve.try_acquire(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{SHIP_BATCH_BYTES_MAX, SHIP_BATCH_MEMORY_BYTES_MAX};
    use futures::FutureExt;

    #[test]
    fn a_table_that_exhausts_its_memory_does_not_block_another() {
        const BATCH: usize = SHIP_BATCH_MEMORY_BYTES_MAX;
        let memory = BatchMemory::new(2 * BATCH);
        let table = |id| memory.for_table(TableId(id));
        let held: Vec<Permit> = std::iter::from_fn(|| table(1).try_acquire(BATCH)).take(9).collect();
        assert_eq!((held.len(), memory.used()), (3, 3 * BATCH));
        assert!(table(2).try_acquire(SHIP_BATCH_BYTES_MAX).is_some());

        let backlog = table(1);
        let mut queued = Box::pin(backlog.acquire(BATCH));
        assert!((&mut queued).now_or_never().is_none());
        assert!(table(2).acquire(BATCH).now_or_never().is_some());
        drop(held);
        assert!(queued.now_or_never().is_some());
        assert_eq!(memory.used(), 0);
    }
}
