//! Drops the repeats of a delete. Each step of a backfill delivers the deletes that overlap it, so a range delete can
//! arrive 30 times, and each copy slows every query down.

use crate::record::{DELETE, DELETE_RANGE, Record, UNDO, ValueRef, from_batch};
use delta_kernel::KernelResult;
use delta_kernel::arrow::array::{BooleanArray, RecordBatch};
use delta_kernel::arrow::compute::filter_record_batch;
use std::collections::BTreeMap;

/// Keeps the copy from the latest snapshot, which hides every put that the other copies hide.
pub fn without_repeated_deletes(batch: &RecordBatch) -> KernelResult<RecordBatch> {
    let Some(records) = from_batch(batch) else {
        return Ok(batch.clone());
    };
    let mut is_kept = vec![true; records.len()];
    let mut best = BTreeMap::new();
    for (index, record) in records.iter().enumerate() {
        if ![DELETE, DELETE_RANGE, UNDO].contains(&record.operation) {
            continue;
        }
        let kept: &mut usize = best.entry(identity(*record)).or_insert(index);
        is_kept[*kept] = false;
        is_kept[index] = false;
        if record.snapshot > records[*kept].snapshot {
            *kept = index;
        }
        is_kept[*kept] = true;
    }
    Ok(filter_record_batch(batch, &BooleanArray::from(is_kept))?)
}

/// Every column but `snapshot`.
fn identity(record: Record<'_>) -> impl Ord {
    let after_hlc = match record.value {
        ValueRef::Int64(hlc) => Some(hlc),
        _ => None,
    };
    let cells = (record.row, record.end_row, record.family, record.qualifier);
    (
        record.commit,
        record.operation,
        cells,
        record.since,
        record.until,
        after_hlc,
    )
}
