//! [`Writers`]: who has written to this node's tablets in the last minute, and to which rows.
//!
//! All rows count for their principal. A fleet has too many keys to count each of them, though, so one row of each
//! batch is sampled, and stands for all rows of that batch. A row that takes a noticeable share is soon sampled often.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{PackedBatch, RowRef, TableId};
use tidemark_proto::internal as wire;
use tidemark_runtime::recent::Window;

/// The principals and rows that one step of the window keeps.
const STEP_ENTRIES_MAX: usize = 1_024;
/// A longer key is cut.
const KEY_BYTES_MAX: usize = 256;
/// A row with fewer samples is most likely an ordinary row of a large batch.
const SAMPLES_MIN: u64 = 3;
/// The principals, and the rows, that a node reports.
const REPORTED_MAX: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Writer {
    table: TableId,
    principal: Bytes,
    /// `None` stands for all rows.
    row: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    rows: u64,
    batches: u64,
}

/// Times are on the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<Window<BTreeMap<Writer, Count>>>);

impl Writers {
    /// Counts a batch that a leader on this node has committed.
    pub(crate) fn count(&self, table: TableId, principal: &Bytes, batch: &PackedBatch, now: Duration) {
        let all_rows = Writer {
            table,
            principal: principal.clone(),
            row: None,
        };
        let rows = batch.rows_len();
        // The clock's last digits are random enough to choose the sample.
        let sample = batch.rows().nth(now.subsec_micros() as usize % rows.max(1));
        let mut writers = vec![all_rows.clone()];
        if let Some(RowRef::Mutation { row, .. }) = sample {
            let row = Some(Bytes::copy_from_slice(&row[..row.len().min(KEY_BYTES_MAX)]));
            writers.push(Writer { row, ..all_rows });
        }
        let mut window = self.0.lock();
        let step = window.current(now);
        if step.len() >= STEP_ENTRIES_MAX {
            step.retain(|writer, count| writer.row.is_none() || count.batches > 1);
            if step.len() >= STEP_ENTRIES_MAX / 2 {
                let mut busiest = Vec::from_iter(std::mem::take(step));
                busiest.sort_by_key(|(_, count)| std::cmp::Reverse(count.rows));
                step.extend(busiest.into_iter().take(STEP_ENTRIES_MAX / 2));
            }
        }
        for writer in writers {
            let count = step.entry(writer).or_default();
            count.rows += rows as u64;
            count.batches += 1;
        }
    }

    /// The busiest principals, and then the busiest rows.
    pub(crate) fn report(&self, now: Duration) -> Vec<wire::WriterActivity> {
        // Copied first, because every write waits for the lock.
        let steps: Vec<_> = self.0.lock().values(now).cloned().collect();
        let mut sums: BTreeMap<Writer, Count> = BTreeMap::new();
        for (writer, count) in steps.into_iter().flatten() {
            let sum = sums.entry(writer).or_default();
            sum.rows += count.rows;
            sum.batches += count.batches;
        }
        let mut all = Vec::new();
        for (writer, count) in sums {
            if writer.row.is_none() || count.batches >= SAMPLES_MIN {
                all.push(wire::WriterActivity {
                    table: writer.table.0,
                    principal: String::from_utf8_lossy(&writer.principal).into_owned(),
                    row: writer.row,
                    rows_written: count.rows,
                });
            }
        }
        all.sort_by_key(|writer| std::cmp::Reverse(writer.rows_written));
        let principals = all.iter().filter(|writer| writer.row.is_none()).take(REPORTED_MAX);
        let rows = all.iter().filter(|writer| writer.row.is_some()).take(REPORTED_MAX);
        principals.chain(rows).cloned().collect()
    }
}
