//! Faulty logic for this crate's mutants, which only run with the `mutants` feature (see `tidemark_runtime::mutants`).

use crate::batch::corrupt;
use crate::receive::partition::{Decoded, ShipBatch};
use tidemark_base::Result;

/// `QueueStuckOnBadRecord`: rejects the whole batch instead of quarantining its unreadable records.
pub(crate) fn reject_unreadable(batch: &ShipBatch) -> Result<()> {
    let unreadable = |record: &Decoded| matches!(record, Decoded::Unreadable(_));
    if batch.decoded.records.iter().any(unreadable) {
        Err(corrupt("one of its records is unreadable"))
    } else {
        Ok(())
    }
}
