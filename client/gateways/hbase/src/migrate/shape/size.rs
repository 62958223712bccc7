//! Estimates the space that the sampled cells will take in one replica, once they are sealed or compacted.
//!
//! The estimate is a fixed cost for each stored item, plus the cost of what differs between neighbouring keys and
//! values. Which items are stored depends on the layout and on the points that a row has in one block:
//!
//! ```text
//! cells                                 cell * cells                                  + keys + values
//! series, about one point per block     lone point * points + lone value * cells      + keys + values
//! series, more points per block         (block + column * columns) * blocks + point * points + values
//! ```
//!
//! The constants do not follow from the formats. They are averages after compression, fitted so that the estimate
//! matches the table of measured sizes in docs/guides/hbase.md. Fit them again if those measurements change.

use super::{HOUR_MS, Shape, differing_bytes};
use crate::cell::Cell;
use crate::limits::SAMPLED_VALUES_MAX;
use std::collections::{HashMap, HashSet};
use tidemark_client::Layout;
use xxhash_rust::xxh3::xxh3_64;

/// A cell of the `cells` layout costs this much without its row key and its value.
const CELL_BYTES: f64 = 10.5;
/// A point that is alone in its block costs this much without its row key and its values.
const LONE_POINT_BYTES: f64 = 12.5;
/// Each value of such a point costs this much more than its content.
const LONE_VALUE_BYTES: f64 = 1.3;
/// A block of several points costs this much, including its key.
const BLOCK_BYTES: f64 = 30.0;
/// Each column of such a block adds this much.
const BLOCK_COLUMN_BYTES: f64 = 7.0;
/// Each point of such a block adds this much, without its values.
const BLOCK_POINT_BYTES: f64 = 1.5;
/// With fewer points per block on average, all points are estimated as lone points.
const POINTS_PER_BLOCK_MIN: f64 = 1.5;

/// zstd leaves this share of the bytes in which a value differs from the previous value of its column.
const ZSTD_RATIO: f64 = 0.7;
/// zstd leaves this smaller share of an ASCII text that is longer than [`SHORT_TEXT_BYTES_MAX`].
const ZSTD_TEXT_RATIO: f64 = 0.45;
const SHORT_TEXT_BYTES_MAX: usize = 32;
/// A value that occurred earlier in its column compresses to a reference, which costs at most this much.
const REPEATED_BYTES_MAX: f64 = 2.0;
/// In a block, such a value costs this much unless it is a number.
const REPEATED_IN_BLOCK_BYTES: f64 = 0.5;
/// A value that equals the previous value of its column costs almost nothing.
const UNCHANGED: ValueBytes = ValueBytes {
    in_block: 0.05,
    in_lone_point: 0.1,
    in_cell: 0.1,
};

/// A number counts as a decimal if it has at most this many decimal places and is below [`DECIMAL_MAX`].
const DECIMAL_PLACES_MAX: i32 = 6;
const DECIMAL_MAX: f64 = 1e12;

/// The space for values, in each of the three ways to store them.
#[derive(Clone, Copy, Default)]
struct ValueBytes {
    in_block: f64,
    in_lone_point: f64,
    in_cell: f64,
}

/// Sums the space for the values of a family, by comparing each value with the earlier values of its column.
#[derive(Default)]
pub(super) struct ValueSizes {
    total: ValueBytes,
    /// The last value of each column, by the hash of the qualifier.
    last_values: HashMap<u64, Vec<u8>>,
    /// The hash of each value so far, combined with the hash of its qualifier.
    seen: HashSet<u64>,
}

impl Shape {
    /// Returns the estimated size of the sampled cells in this layout.
    pub(crate) fn expected_bytes(&self, layout: Layout) -> f64 {
        let cells = self.cells as f64;
        let rows = self.rows as f64;
        let points = self.points as f64;
        let key_bytes = self.new_key_bytes as f64;
        let values = self.values.total;
        let Layout::Series { block } = layout else {
            return CELL_BYTES * cells + key_bytes + values.in_cell;
        };
        // The first point of a row opens a block, and the later points open another one for each block length.
        let block_ms = block.map_or(HOUR_MS, |block| block.as_millis() as i64);
        let spanned_ms = (points - rows) * self.version_steps.median_ms() as f64;
        let blocks = (rows + spanned_ms / block_ms as f64).min(points);
        if points < POINTS_PER_BLOCK_MIN * blocks {
            return LONE_POINT_BYTES * points + LONE_VALUE_BYTES * cells + key_bytes + values.in_lone_point;
        }
        let bytes_per_block = BLOCK_BYTES + BLOCK_COLUMN_BYTES * self.columns as f64 / rows;
        bytes_per_block * blocks + BLOCK_POINT_BYTES * points + values.in_block
    }
}

impl ValueSizes {
    /// Adds a cell's value. The first value of a column is compared with the value of the `previous` cell.
    pub(super) fn add(&mut self, previous: Option<&Cell>, cell: &Cell) {
        if self.last_values.len() >= SAMPLED_VALUES_MAX || self.seen.len() >= SAMPLED_VALUES_MAX {
            self.last_values.clear();
            self.seen.clear();
        }
        let column = xxh3_64(&cell.qualifier);
        let neighbour = || previous.map_or_else(Vec::new, |previous| previous.value.to_vec());
        let last_value = self.last_values.entry(column).or_insert_with(neighbour);
        let is_repeated = !self.seen.insert(xxh3_64(&cell.value) ^ column);
        let bytes = value_bytes(last_value, &cell.value, is_repeated);
        *last_value = cell.value.to_vec();
        self.total.in_block += bytes.in_block;
        self.total.in_lone_point += bytes.in_lone_point;
        self.total.in_cell += bytes.in_cell;
    }
}

/// Estimates the space for `value` after `previous`. `is_repeated` says that the column has had this value before.
fn value_bytes(previous: &[u8], value: &[u8], is_repeated: bool) -> ValueBytes {
    if previous == value {
        return UNCHANGED;
    }
    let is_long_text = value.len() > SHORT_TEXT_BYTES_MAX && value.is_ascii();
    let ratio = if is_long_text { ZSTD_TEXT_RATIO } else { ZSTD_RATIO };
    let mut compressed = ratio * differing_bytes(previous, value) as f64;
    if is_repeated {
        compressed = compressed.min(REPEATED_BYTES_MAX);
    }
    match decimal_distance(previous, value).or_else(|| integer_distance(previous, value)) {
        Some(distance) => {
            // The estimate is the bits for any difference from -distance to +distance, and one more.
            let delta = ((1.0 + 2.0 * distance).log2() + 1.0) / 8.0;
            ValueBytes {
                in_block: delta,
                in_lone_point: delta.max(1.0),
                in_cell: compressed,
            }
        }
        None => ValueBytes {
            in_block: if is_repeated {
                REPEATED_IN_BLOCK_BYTES
            } else {
                compressed
            },
            in_lone_point: compressed,
            in_cell: compressed,
        },
    }
}

/// Returns the difference between two decimals, in units of their last digit. For example, 20.5 and 20.8 are 3 apart.
/// Each decimal is a text or a big-endian double.
fn decimal_distance(a: &[u8], b: &[u8]) -> Option<f64> {
    let number = |bytes: &[u8]| -> Option<f64> {
        let from_text = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
        from_text.or_else(|| bytes.try_into().ok().map(f64::from_be_bytes))
    };
    let x = number(a)?;
    let y = number(b)?;
    let is_exact = |number: f64, scale: f64| (number * scale).round() / scale == number && number.abs() < DECIMAL_MAX;
    let mut scales = (0..=DECIMAL_PLACES_MAX).map(|places| 10_f64.powi(places));
    let scale = scales.find(|scale| is_exact(x, *scale) && is_exact(y, *scale))?;
    Some((x - y).abs() * scale)
}

/// Returns the difference between two big-endian integers of the same length. A printable `b` is not an integer.
fn integer_distance(a: &[u8], b: &[u8]) -> Option<f64> {
    if a.len() != b.len() || b.len() > 8 || b.iter().all(u8::is_ascii_graphic) {
        return None;
    }
    let integer = |bytes: &[u8]| bytes.iter().fold(0_i64, |sum, byte| sum << 8 | i64::from(*byte));
    Some(integer(a).abs_diff(integer(b)) as f64)
}
