//! [`Writers`]: who has written to this node's tablets in the last minute, and to which rows.
//!
//! All rows count for their principal. A fleet has too many keys to count each of them, though. So keys are hashed to a
//! fixed number of slots, and each slot counts only the key that wins its majority vote (Boyer and Moore). A row with a
//! noticeable share of the node's writes soon wins its slot. It is never credited with the writes of the other rows.

use bytes::Bytes;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tidemark_base::{PackedBatch, RowRef, TableId};
use tidemark_proto::internal as wire;
use tidemark_runtime::recent::Window;

/// The principals that one step of the window keeps.
const PRINCIPALS_MAX: usize = 1_024;
/// The ordinary rows of a slot then add up to a tenth of the least share that is reported.
const SLOTS: usize = 1_024;
/// A larger batch is sampled at even intervals, which bounds the time under the lock. One sample then stands for less
/// than the least share that is reported.
const SAMPLES_MAX: usize = 256;
/// A longer key is cut.
const KEY_BYTES_MAX: usize = 256;
/// A row is reported if it has this share of the node's writes, and at least [`WRITES_MIN`] of them.
const SHARE_PERCENT_MIN: u64 = 1;
const WRITES_MIN: u64 = 3;
/// The principals, and the rows, that a node reports.
const REPORTED_MAX: usize = 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Writer {
    table: u64,
    principal: Bytes,
}

impl Writer {
    fn activity(&self, row: Option<Bytes>, rows_written: u64) -> wire::WriterActivity {
        wire::WriterActivity {
            table: self.table,
            principal: String::from_utf8_lossy(&self.principal).into_owned(),
            row,
            rows_written,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Slot {
    writer: Writer,
    row: Vec<u8>,
    /// The writes of the row since it took the slot.
    writes: u64,
    /// Those writes, less the writes of other rows to this slot.
    lead: u64,
}

impl Slot {
    fn vote(&mut self, writer: &Writer, row: &[u8], writes: u64) {
        if self.row == row && self.writer == *writer {
            self.writes += writes;
            self.lead += writes;
        } else if self.lead >= writes {
            self.lead -= writes;
        } else {
            self.writer.clone_from(writer);
            row.clone_into(&mut self.row);
            self.writes = writes;
            self.lead = writes - self.lead;
        }
    }
}

/// One step of the window.
#[derive(Clone, Debug)]
struct Step {
    writes: BTreeMap<Writer, u64>,
    slots: Vec<Slot>,
}

impl Default for Step {
    fn default() -> Step {
        Step {
            writes: BTreeMap::new(),
            slots: vec![Slot::default(); SLOTS],
        }
    }
}

/// Times are on the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<Window<Step>>);

impl Writers {
    /// Counts a batch that a leader on this node has committed.
    pub(crate) fn count(&self, table: TableId, principal: &Bytes, batch: &PackedBatch, now: Duration) {
        let writer = Writer {
            table: table.0,
            principal: principal.clone(),
        };
        let stride = batch.rows_len().div_ceil(SAMPLES_MAX).max(1);
        // The clock's last digits are random enough to choose the first sample.
        let first = now.subsec_micros() as usize % stride;
        let mut samples = Vec::new();
        for sample in batch.rows().skip(first).step_by(stride) {
            if let RowRef::Mutation { row, .. } = sample {
                let row = &row[..row.len().min(KEY_BYTES_MAX)];
                samples.push((slot_of(table, row), row));
            }
        }

        let mut window = self.0.lock();
        let step = window.current(now);
        for (slot, row) in samples {
            step.slots[slot].vote(&writer, row, stride as u64);
        }
        if step.writes.len() >= PRINCIPALS_MAX {
            let mut busiest = Vec::from_iter(std::mem::take(&mut step.writes));
            busiest.sort_by_key(|(_, writes)| Reverse(*writes));
            step.writes.extend(busiest.into_iter().take(PRINCIPALS_MAX / 2));
        }
        *step.writes.entry(writer).or_default() += batch.rows_len() as u64;
    }

    /// The busiest principals, and then the busiest rows.
    pub(crate) fn report(&self, now: Duration) -> Vec<wire::WriterActivity> {
        // Copied first, because every write waits for the lock.
        let steps: Vec<Step> = self.0.lock().values(now).cloned().collect();
        let mut by_principal: BTreeMap<Writer, u64> = BTreeMap::new();
        let mut by_row: BTreeMap<(Writer, Vec<u8>), u64> = BTreeMap::new();
        for step in steps {
            for (writer, writes) in step.writes {
                *by_principal.entry(writer).or_default() += writes;
            }
            for slot in step.slots {
                *by_row.entry((slot.writer, slot.row)).or_default() += slot.writes;
            }
        }
        let total: u64 = by_principal.values().sum();
        let writes_min = WRITES_MIN.max((total * SHARE_PERCENT_MIN).div_ceil(100));
        by_row.retain(|_, writes| *writes >= writes_min);
        let principals = by_principal.into_iter();
        let mut report = busiest(principals.map(|(writer, writes)| writer.activity(None, writes)));
        let rows = by_row.into_iter();
        let rows = rows.map(|((writer, row), writes)| writer.activity(Some(row.into()), writes));
        report.extend(busiest(rows));
        report
    }
}

fn slot_of(table: TableId, row: &[u8]) -> usize {
    let mut hasher = DefaultHasher::new();
    (table.0, row).hash(&mut hasher);
    hasher.finish() as usize % SLOTS
}

fn busiest(all: impl Iterator<Item = wire::WriterActivity>) -> Vec<wire::WriterActivity> {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|writer| Reverse(writer.rows_written));
    all.truncate(REPORTED_MAX);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{BatchBuilder, FamilyId};

    /// Writes a batch twice a second for half a minute, with one row of each device and `flood` rows of another.
    fn report_after(devices: usize, flood: usize) -> Vec<wire::WriterActivity> {
        let mut rows: Vec<String> = (0..devices).map(|number| format!("device-{number}")).collect();
        rows.extend(std::iter::repeat_n("flooding".to_owned(), flood));
        let mut builder = BatchBuilder::default();
        for row in rows {
            builder.begin_row(row.as_bytes()).unwrap();
            builder.put(FamilyId(1), b"v", 1, b"1").unwrap();
            builder.end_row().unwrap();
        }
        let batch = builder.finish().unwrap();
        let writers = Writers::default();
        for number in 0..60 {
            let now = Duration::from_micros(number * 500_001);
            writers.count(TableId(1), &Bytes::from("gateway"), &batch, now);
        }
        writers.report(Duration::from_secs(30))
    }

    #[test]
    fn no_ordinary_device_stands_out() {
        for devices in [200, 257, 2_000] {
            let report = report_after(devices, 0);
            assert_eq!(report.len(), 1, "{report:?}");
            assert_eq!(report[0].row, None);
            assert_eq!(report[0].rows_written, 60 * devices as u64);
        }
    }

    #[test]
    fn a_flooding_device_is_reported_with_its_own_rate() {
        for (devices, flood) in [(200, 10), (200, 1_000), (2_000, 50)] {
            let report = report_after(devices, flood);
            assert_eq!(report.len(), 2, "{report:?}");
            assert_eq!(report[1].row, Some(Bytes::from("flooding")));
            let expected = 60 * flood as u64;
            assert!(report[1].rows_written.abs_diff(expected) <= expected / 20, "{report:?}");
        }
    }
}
