//! Counts what the sampled cells of a family have in common. The submodules draw conclusions from those counts.
//!
//! | Module | Question |
//! |---|---|
//! | `layout` | Which layout suits the family? |
//! | `size` | How much space will the cells take in Tidemark? |
//! | `hbase_size` | How much space do the cells take in HBase? |

mod hbase_size;
mod layout;
mod size;

use self::hbase_size::HbaseSize;
use self::size::ValueSizes;
use crate::cell::Cell;
use crate::limits::SAMPLED_VALUES_MAX;
use std::collections::BTreeSet;

const HOUR_MS: i64 = 3_600_000;
/// A block gains little on a larger value.
const LARGE_VALUE_BYTES: usize = 512;

/// What the sampled cells of one family have in common.
#[derive(Default)]
pub(crate) struct Shape {
    pub(crate) cells: u64,
    rows: u64,
    /// The distinct timestamps of each row, summed over the rows.
    points: u64,
    /// The distinct qualifiers of each row, summed over the rows.
    columns: u64,
    /// The rows whose key contains a time.
    rows_with_time: u64,
    value_bytes: u64,
    /// The part of `value_bytes` that is in values of more than [`LARGE_VALUE_BYTES`].
    large_value_bytes: u64,
    /// The bytes of each row key that differ from the previous key, summed over the rows.
    new_key_bytes: u64,
    /// The time between consecutive versions of a column.
    version_steps: Steps,
    /// The time from the last cell of a row to the first cell of the next row. It is negative if that cell is older.
    row_steps: Steps,
    values: ValueSizes,
    pub(crate) in_hbase: HbaseSize,
}

impl Shape {
    /// Adds consecutive cells of the family, in the order in which HBase returns them.
    pub(crate) fn add(&mut self, cells: &[&Cell]) {
        let mut previous: Option<&Cell> = None;
        for row in cells.chunk_by(|a, b| a.row == b.row) {
            self.add_row(previous, row);
            for cell in row {
                self.add_cell(previous, cell);
                previous = Some(cell);
            }
        }
    }

    /// Counts a row, but not its cells. `previous` is the last cell of the preceding row.
    fn add_row(&mut self, previous: Option<&Cell>, row: &[&Cell]) {
        let first = row[0];
        let times: BTreeSet<i64> = row.iter().map(|cell| cell.timestamp_ms).collect();
        self.rows += 1;
        self.points += times.len() as u64;
        self.rows_with_time += u64::from(layout::key_has_time(first));
        self.new_key_bytes += differing_bytes(previous.map_or(&[], |cell| &cell.row), &first.row) as u64;
        if let Some(previous) = previous {
            self.row_steps.add(first.timestamp_ms - previous.timestamp_ms);
        }
    }

    fn add_cell(&mut self, previous: Option<&Cell>, cell: &Cell) {
        match previous {
            Some(newer) if newer.row == cell.row && newer.qualifier == cell.qualifier => {
                self.version_steps.add(newer.timestamp_ms - cell.timestamp_ms);
            }
            _ => self.columns += 1,
        }
        self.cells += 1;
        self.value_bytes += cell.value.len() as u64;
        if cell.value.len() > LARGE_VALUE_BYTES {
            self.large_value_bytes += cell.value.len() as u64;
        }
        self.in_hbase.add(previous, cell);
        self.values.add(previous, cell);
    }
}

/// Differences between timestamps. Only the first [`SAMPLED_VALUES_MAX`] are kept.
#[derive(Default)]
struct Steps {
    steps_ms: Vec<i64>,
}

impl Steps {
    fn add(&mut self, step_ms: i64) {
        if self.steps_ms.len() < SAMPLED_VALUES_MAX {
            self.steps_ms.push(step_ms);
        }
    }

    /// Returns the median of the absolute values, or 0 if there are none.
    fn median_ms(&self) -> i64 {
        let mut sorted: Vec<i64> = self.steps_ms.iter().map(|step| step.saturating_abs()).collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or(0)
    }

    /// Returns whether more than three quarters of the steps go a second or more in the same direction. Fewer than ten
    /// steps could do so by chance.
    fn have_one_direction(&self) -> bool {
        let total = self.steps_ms.len();
        let forward = self.steps_ms.iter().filter(|step| **step >= 1_000).count();
        let backward = self.steps_ms.iter().filter(|step| **step <= -1_000).count();
        total >= 10 && forward.max(backward) > total * 3 / 4
    }
}

/// Counts the bytes of `next` that `previous` does not have at the same offset.
fn differing_bytes(previous: &[u8], next: &[u8]) -> usize {
    next.len() - previous.iter().zip(next).filter(|(a, b)| a == b).count()
}
