//! Server-side aggregation and counting (ADR 26).
//!
//! ```text
//! cells (row, family, qualifier, timestamp, value)   ->   groups ([row,] bucket, family, qualifier) -> Stats
//! ```
//! The engine feeds cells to an [`Accumulator`]: [`Aggregates`] for statistics, or [`Counter`] for counts. Partial
//! results merge, so each tablet aggregates its own cells. A result of any size is computed in [`Passes`], each of
//! which covers a [`Window`] of the group order in bounded memory.

mod buckets;
mod extremes;
mod groups;
mod number;
mod packed;
mod passes;
mod records;
mod stats;
mod table;
#[cfg(test)]
mod tests;

pub use crate::value::Number;
pub use buckets::{Buckets, Interval, time_zone};
pub use extremes::Extremes;
pub use groups::{AggregateSpec, Aggregates, GroupKey, PassResult, Window};
pub use number::{Decoding, NumberForm};
pub use packed::{pack_groups, unpack_groups};
pub use passes::Passes;
pub use records::RecordCounter;
pub use stats::{Sample, SampleValue, Stats, Sum, Summary};

use crate::ids::FamilyId;
use crate::range::TimestampRange;
use crate::selector::Attribute;

/// The decoded values of a column, one per timestamp.
#[derive(Clone, Copy, Debug)]
pub enum Values<'a> {
    /// The values of a column with [`Decoding::Float`].
    Floats(&'a [f64]),
    /// The values of a column with [`Decoding::Integer`].
    Integers(&'a [i64]),
    /// The values of a column with [`Decoding::Decimal`]. `None` stands for text that is not a number.
    Decimals(&'a [Option<Number>]),
    /// No values are decoded, because the column has [`Decoding::Skip`].
    Skipped,
}

/// Receives the visible cells of a read. The cells of one row arrive together, in any order.
pub trait Accumulator {
    /// The timestamps that are still needed from `row`, as a hint for skipping data. `None` means that neither this
    /// row nor a greater one is needed.
    fn needs(&self, row: &[u8]) -> Option<TimestampRange>;
    /// Selects the column that the following values belong to, and returns how to decode them.
    fn select(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) -> Decoding;
    /// Adds one value in its stored form.
    fn add_stored(&mut self, timestamp: i64, value: &[u8]);
    /// Adds decoded values, whose timestamps strictly increase.
    fn add_decoded(&mut self, timestamps: &[i64], values: Values<'_>);
    /// Adds values by their summary. Adds nothing and returns false if the values themselves are needed.
    fn add_summary(&mut self, summary: &Summary) -> bool;

    /// No further cell of the selected row and family has one of the timestamps that were added so far.
    fn end_times(&mut self) {}

    /// The attribute whose value the accumulator expects in place of each row key.
    fn by_attribute(&self) -> Option<&Attribute> {
        None
    }

    /// The accumulator itself if it does not tell rows apart, so that it can take the statistics of many at once.
    fn across_rows(&mut self) -> Option<&mut Aggregates> {
        None
    }

    /// Adds one cell.
    fn add(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8], timestamp: i64, value: &[u8]) {
        self.select(row, family, qualifier);
        self.add_stored(timestamp, value);
    }
}

/// Counts cells, and the rows that have any.
#[derive(Debug, Default)]
pub struct Counter {
    /// Rows with at least one cell.
    pub rows: u64,
    /// Cells.
    pub cells: u64,
    row: Vec<u8>,
    row_counted: bool,
}

impl Counter {
    fn count(&mut self, cells: usize) {
        self.cells += cells as u64;
        if cells > 0 && !self.row_counted {
            self.rows += 1;
            self.row_counted = true;
        }
    }
}

impl Accumulator for Counter {
    fn needs(&self, _: &[u8]) -> Option<TimestampRange> {
        Some(TimestampRange::ALL)
    }

    fn select(&mut self, row: &[u8], _: FamilyId, _: &[u8]) -> Decoding {
        if self.row != row {
            row.clone_into(&mut self.row);
            self.row_counted = false;
        }
        Decoding::Skip
    }

    fn add_stored(&mut self, _: i64, _: &[u8]) {
        self.count(1);
    }

    fn add_decoded(&mut self, timestamps: &[i64], _: Values<'_>) {
        self.count(timestamps.len());
    }

    fn add_summary(&mut self, summary: &Summary) -> bool {
        self.count(summary.count as usize);
        true
    }
}
