//! [`PageMemory`]: what a page holds until it has been sent (INV-66).
//!
//! A scan does not wait for memory: with less, its pages are smaller. But a page has at least one record. If that
//! exceeds the reservation, the page takes one of the few slots for scans of large cells.

use super::Scan;
use std::sync::atomic::Ordering::Relaxed;
use tidemark_arrow::page::Limits;
use tidemark_base::Result;
use tidemark_services::rpc::admission;

/// The copies of a row while its page is built: the buffer, the arrays and the encoded batches, and room to grow.
const COPIES: usize = 4;
/// The limit for a row when no memory is left. The connection's budget covers pages of that size.
const ROW_BYTES_MIN: usize = 1 << 20;

#[derive(Default)]
pub(super) struct PageMemory {
    reserved: Option<tidemark_runtime::Permit>,
    slot: Option<admission::Permit>,
}

impl PageMemory {
    /// After a large page, it takes the slot before the next one is read. Fails with `NODE_BUSY`.
    pub(super) async fn reserve(scan: &Scan) -> Result<PageMemory> {
        let mut memory = PageMemory::default();
        if scan.was_large.load(Relaxed) {
            memory.take_slot(scan).await?;
        }
        let admission = &scan.query.context.admission;
        memory.reserved = admission.working_memory(COPIES * Limits::default().row_bytes);
        Ok(memory)
    }

    async fn take_slot(&mut self, scan: &Scan) -> Result<()> {
        let query = &scan.query;
        self.slot = Some(query.context.admission.large_scan(&query.call.principal).await?);
        Ok(())
    }

    pub(super) fn limits(&self) -> Limits {
        let reserved = self.reserved.as_ref().map_or(0, tidemark_runtime::Permit::bytes);
        let (most, row_bytes) = (Limits::default(), ROW_BYTES_MIN.max(reserved / COPIES));
        Limits {
            batch_bytes: most.batch_bytes.min(row_bytes),
            page_bytes: most.page_bytes.min(row_bytes),
            row_bytes,
        }
    }

    /// Makes room for a page of this size, or fails with `NODE_BUSY`.
    pub(super) async fn cover(&mut self, scan: &Scan, bytes: usize) -> Result<()> {
        let limits = self.limits();
        let is_large = bytes > limits.page_bytes + limits.row_bytes;
        scan.was_large.store(is_large, Relaxed);
        if is_large && self.slot.is_none() {
            self.take_slot(scan).await?;
        }
        Ok(())
    }

    /// Releases what the finished page does not need.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        self.reserved.iter_mut().for_each(|permit| permit.shrink_to(bytes));
    }

    pub(super) fn is_large(&self) -> bool {
        self.slot.is_some()
    }
}
