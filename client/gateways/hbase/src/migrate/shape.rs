//! Chooses a family's layout from a sample of its cells, and estimates its size.
//!
//! ```text
//! mostly large values                                           cells
//! long rows with a timestamp for each qualifier                 series, with a qualifier per reading
//! several versions per column, or a limit that allows many      series, with a row per device
//! the time in the row key, or rows in the order of their time   series, with a row per reading
//! anything else, which is overwritten in place                  cells
//! ```
//! The estimate counts what differs between neighbouring keys and values. Its constants are fitted to the measurements
//! in docs/guides/hbase.md.

use crate::cell::Cell;
use crate::limits::SAMPLED_VALUES_MAX;
use crate::migrate::findings::attribute;
use crate::pb;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;
use tidemark_client::Layout;
use xxhash_rust::xxh3::xxh3_64;

const HOUR_MS: i64 = 3_600_000;
const BLOCKS_MS: [i64; 5] = [HOUR_MS, 6 * HOUR_MS, 24 * HOUR_MS, 7 * 24 * HOUR_MS, 28 * 24 * HOUR_MS];
/// The readings of a device that a block should hold.
const BLOCK_POINTS_MIN: i64 = 50;
/// Expired data stays for up to four blocks.
const TTL_BLOCKS_MIN: i64 = 16;
/// A block gains little on a larger value.
const LARGE_VALUE_BYTES: usize = 512;
/// A higher limit keeps a history, and not just the previous values.
const FEW_VERSIONS: i64 = 10;
/// From 2000 to 2100.
const PLAUSIBLE_SECONDS: std::ops::Range<i64> = 946_684_800..4_102_444_800;

/// The fixed costs on disk, in bytes.
const CELL_COST: f64 = 10.5;
const LONE_ROW_COST: f64 = 12.5;
const LONE_VALUE_COST: f64 = 1.3;
const BLOCK_COST: f64 = 30.0;
const BLOCK_COLUMN_COST: f64 = 7.0;
const POINT_COST: f64 = 1.5;
/// What zstd leaves of the bytes in which a value differs from the previous one, and of those of a longer text.
const ZSTD_RATIO: f64 = 0.7;
const ZSTD_TEXT_RATIO: f64 = 0.45;

/// What the sampled cells of one family have in common.
#[derive(Default)]
pub(crate) struct Shape {
    pub(crate) cells: u64,
    rows: u64,
    /// The distinct timestamps of each row, and its distinct qualifiers.
    points: u64,
    columns: u64,
    rows_with_time: u64,
    value_bytes: u64,
    large_value_bytes: u64,
    /// The size as KeyValues, and with a data block encoding.
    pub(crate) plain_bytes: u64,
    encoded_bytes: u64,
    /// The bytes of each row key that differ from the previous key.
    new_key_bytes: u64,
    /// The cost of the values in a columnar block, in a block of one point, and as cells.
    value_costs: [f64; 3],
    /// Between the versions of a column, and between consecutive rows.
    version_steps_ms: Vec<i64>,
    row_steps_ms: Vec<i64>,
    /// By the hash of the qualifier.
    previous_values: HashMap<u64, Vec<u8>>,
    seen_values: HashSet<u64>,
}

impl Shape {
    /// Adds consecutive cells of the family.
    pub(crate) fn add(&mut self, cells: &[&Cell]) {
        let mut previous: Option<&Cell> = None;
        for row in cells.chunk_by(|a, b| a.row == b.row) {
            let times: BTreeSet<i64> = row.iter().map(|cell| cell.timestamp_ms).collect();
            self.rows += 1;
            self.points += times.len() as u64;
            self.rows_with_time += u64::from(has_time(row[0]));
            self.new_key_bytes += differing(previous.map_or(&[], |cell| &cell.row), &row[0].row) as u64;
            if let Some(previous) = previous {
                remember(&mut self.row_steps_ms, row[0].timestamp_ms - previous.timestamp_ms);
            }
            for cell in row {
                self.add_cell(previous, cell);
                previous = Some(cell);
            }
        }
    }

    /// The layout that suits the family, and why.
    pub(crate) fn layout(&self, family: &pb::ColumnFamilySchema) -> (Layout, &'static str) {
        let number = |key, default| attribute(family, key, default).parse().unwrap_or(i64::from(i32::MAX));
        let ttl_ms = number("TTL", "").saturating_mul(1_000);
        let series = |steps_ms: &[i64]| {
            let block = block_for(median(steps_ms), ttl_ms);
            Layout::Series { block }
        };
        let keeps_history = number("VERSIONS", "1") > FEW_VERSIONS;
        let has_versions = self.cells >= 2 * self.columns;
        if self.cells == 0 {
            (series(&[]), "no cells were found")
        } else if self.large_value_bytes > self.value_bytes / 2 {
            (Layout::Cells, "large values")
        } else if !has_versions && self.points > 32 * self.rows {
            (series(&[]), "a qualifier per reading")
        } else if keeps_history && has_versions {
            (series(&self.version_steps_ms), "a row per device")
        } else if self.rows_with_time > self.rows / 2 || self.follows_time() {
            (series(&self.row_steps_ms), "a row per reading")
        } else if keeps_history {
            (series(&self.version_steps_ms), "many versions are kept")
        } else {
            (Layout::Cells, "rows are overwritten in place")
        }
    }

    /// The size of the sampled cells in one replica, once they are sealed or compacted.
    pub(crate) fn expected_bytes(&self, layout: Layout) -> f64 {
        let [cells, rows, points, keys] = [self.cells, self.rows, self.points, self.new_key_bytes].map(|n| n as f64);
        let [in_blocks, in_lone_points, in_cells] = self.value_costs;
        let Layout::Series { block } = layout else {
            return CELL_COST * cells + keys + in_cells;
        };
        let block_ms = block.map_or(HOUR_MS, |block| block.as_millis() as i64);
        let blocks = (rows + (points - rows) * median(&self.version_steps_ms) as f64 / block_ms as f64).min(points);
        if points < 1.5 * blocks {
            return LONE_ROW_COST * points + LONE_VALUE_COST * cells + keys + in_lone_points;
        }
        let block_cost = BLOCK_COST + BLOCK_COLUMN_COST * self.columns as f64 / rows;
        block_cost * blocks + POINT_COST * points + in_blocks
    }

    /// The size of the sampled cells in HBase's files, before compression.
    pub(crate) fn hbase_bytes(&self, family: &pb::ColumnFamilySchema) -> u64 {
        match attribute(family, "DATA_BLOCK_ENCODING", "NONE").to_uppercase().as_str() {
            "FAST_DIFF" | "DIFF" => self.encoded_bytes,
            "PREFIX" => self.encoded_bytes + 7 * self.cells,
            _ => self.plain_bytes,
        }
    }

    fn add_cell(&mut self, previous: Option<&Cell>, cell: &Cell) {
        let in_row = previous.filter(|previous| previous.row == cell.row);
        match in_row.filter(|previous| previous.qualifier == cell.qualifier) {
            Some(newer) => remember(&mut self.version_steps_ms, newer.timestamp_ms - cell.timestamp_ms),
            None => self.columns += 1,
        }
        self.cells += 1;
        self.value_bytes += cell.value.len() as u64;
        if cell.value.len() > LARGE_VALUE_BYTES {
            self.large_value_bytes += cell.value.len() as u64;
        }
        // In a file, a KeyValue has a sequence number in place of the length that it has in a cell block.
        self.plain_bytes += cell.encoded_len() as u64 - 3;
        self.encoded_bytes += previous.map_or(cell.encoded_len(), |previous| fast_diff_len(previous, cell)) as u64;
        self.add_value(cell, previous.map_or(&[], |previous| &previous.value));
    }

    /// The first value of a column is compared with its `neighbour`.
    fn add_value(&mut self, cell: &Cell, neighbour: &[u8]) {
        let (column, value) = (xxh3_64(&cell.qualifier), &cell.value);
        if self.previous_values.len() >= SAMPLED_VALUES_MAX || self.seen_values.len() >= SAMPLED_VALUES_MAX {
            (self.previous_values, self.seen_values) = Default::default();
        }
        let previous = self.previous_values.entry(column).or_insert_with(|| neighbour.to_vec());
        let is_repeated = !self.seen_values.insert(xxh3_64(value) ^ column);
        let is_text = value.len() > 32 && value.is_ascii();
        let ratio = if is_text { ZSTD_TEXT_RATIO } else { ZSTD_RATIO };
        let mut as_bytes = ratio * differing(previous, value) as f64;
        if is_repeated {
            as_bytes = as_bytes.min(2.0);
        }
        let costs = match distance(previous, value) {
            _ if previous[..] == value[..] => [0.05, 0.1, 0.1],
            Some(distance) => {
                let as_number = ((1.0 + 2.0 * distance).log2() + 1.0) / 8.0;
                [as_number, as_number.max(1.0), as_bytes]
            }
            None if is_repeated => [0.5, as_bytes, as_bytes],
            None => [as_bytes; 3],
        };
        *previous = value.to_vec();
        for (total, cost) in self.value_costs.iter_mut().zip(costs) {
            *total += cost;
        }
    }

    /// Whether most rows are seconds later than the one before them, or most are earlier.
    fn follows_time(&self) -> bool {
        let steps = &self.row_steps_ms;
        let count = |sign: i64| steps.iter().filter(|step| step.saturating_mul(sign) >= 1_000).count();
        steps.len() >= 10 && count(1).max(count(-1)) > steps.len() * 3 / 4
    }
}

fn remember(steps_ms: &mut Vec<i64>, step_ms: i64) {
    if steps_ms.len() < SAMPLED_VALUES_MAX {
        steps_ms.push(step_ms);
    }
}

/// Of the magnitudes. 0 if there are none.
fn median(steps_ms: &[i64]) -> i64 {
    let mut sorted: Vec<i64> = steps_ms.iter().map(|step| step.saturating_abs()).collect();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or(0)
}

/// `None` is the default.
fn block_for(interval_ms: i64, ttl_ms: i64) -> Option<Duration> {
    let mut chosen = None;
    for pair in BLOCKS_MS.windows(2) {
        if pair[0] / BLOCK_POINTS_MIN < interval_ms && pair[1] <= ttl_ms / TTL_BLOCKS_MIN {
            chosen = Some(Duration::from_millis(pair[1].unsigned_abs()));
        }
    }
    chosen
}

/// Whether the row key holds a time: as a number in binary or decimal, perhaps reversed, or as a date.
fn has_time(cell: &Cell) -> bool {
    let is_time = |number: i64| {
        let forms = [number, i64::MAX.wrapping_sub(number), number.wrapping_neg()];
        let units = [1, 1_000, 1_000_000];
        (forms.iter()).any(|form| units.iter().any(|unit| PLAUSIBLE_SECONDS.contains(&(form / unit))))
    };
    // Most text is a plausible number of nanoseconds or of four bytes, so these must be near the cell's own time.
    let is_near = |seconds: i64| seconds.abs_diff(cell.timestamp_ms / 1_000) < 86_400;
    let is_long = |long: i64| {
        is_time(long)
            || [long, i64::MAX.wrapping_sub(long)]
                .iter()
                .any(|ns| is_near(ns / 1_000_000_000))
    };
    let is_int = |int: i32| is_near(int.into()) || is_near(i64::from(i32::MAX) - i64::from(int));
    let is_date = |text: &[u8], format| {
        let date = jiff::civil::Date::strptime(format, text);
        date.is_ok_and(|date| (2000..2100).contains(&date.year()))
    };
    let is_decimal = |digits: &[u8]| {
        let number = String::from_utf8_lossy(digits).parse();
        number.is_ok_and(is_long) || digits.get(..8).is_some_and(|day| is_date(day, "%Y%m%d"))
    };
    let key = &cell.row[..];
    (key.windows(8)).any(|bytes| bytes.try_into().map(i64::from_be_bytes).is_ok_and(is_long))
        || (key.windows(4)).any(|bytes| bytes.try_into().map(i32::from_be_bytes).is_ok_and(is_int))
        || key.split(|byte| !byte.is_ascii_digit()).any(is_decimal)
        || (key.windows(10)).any(|text| text.starts_with(b"20") && is_date(text, "%Y-%m-%d"))
}

/// The bytes of `next` that `previous` does not have at the same distance from the start.
fn differing(previous: &[u8], next: &[u8]) -> usize {
    next.len() - previous.iter().zip(next).filter(|(a, b)| a == b).count()
}

/// The difference between two numbers, in units of their last digit.
fn distance(a: &[u8], b: &[u8]) -> Option<f64> {
    let number = |bytes: &[u8]| {
        let text = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
        text.or_else(|| bytes.try_into().ok().map(f64::from_be_bytes))
    };
    if let (Some(x), Some(y)) = (number(a), number(b)) {
        let has_digits = |scale: &f64| {
            [x, y]
                .iter()
                .all(|n| (n * scale).round() / scale == *n && n.abs() < 1e12)
        };
        if let Some(scale) = (0..=6).map(|digits| 10_f64.powi(digits)).find(has_digits) {
            return Some((x - y).abs() * scale);
        }
    }
    let integer = |bytes: &[u8]| bytes.iter().fold(0_i64, |sum, byte| sum << 8 | i64::from(*byte));
    let is_text = b.iter().all(u8::is_ascii_graphic);
    (a.len() == b.len() && b.len() <= 8 && !is_text).then(|| integer(a).abs_diff(integer(b)) as f64)
}

/// About what `FAST_DIFF` needs for a cell after `previous`.
fn fast_diff_len(previous: &Cell, cell: &Cell) -> usize {
    let after_prefix = |a: &[u8], b: &[u8]| b.len() - a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let names = match after_prefix(&previous.row, &cell.row) {
        0 => after_prefix(&previous.qualifier, &cell.qualifier),
        row => row + cell.qualifier.len(),
    };
    let time = after_prefix(&previous.timestamp_ms.to_be_bytes(), &cell.timestamp_ms.to_be_bytes());
    let value = if previous.value == cell.value {
        0
    } else {
        cell.value.len()
    };
    let lengths = usize::from(previous.encoded_len() != cell.encoded_len());
    3 + lengths + names + time.max(1) + value
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: i64 = 1_700_000_000_000;

    /// The layout for 200 cells, which `cell` makes from their numbers.
    fn layout(attributes: &[(&'static str, &'static str)], cell: impl Fn(i64) -> (Vec<u8>, i64, usize)) -> Layout {
        let put = |(row, time, bytes): (Vec<u8>, i64, usize)| {
            Cell::put(row.into(), "d".into(), "q".into(), time, vec![7; bytes].into())
        };
        let cells: Vec<Cell> = (0..200).map(cell).map(put).collect();
        let pair = |&(first, second): &(&'static str, &'static str)| pb::BytesBytesPair {
            first: first.into(),
            second: second.into(),
        };
        let family = pb::ColumnFamilySchema {
            attributes: attributes.iter().map(pair).collect(),
            ..Default::default()
        };
        let mut shape = Shape::default();
        shape.add(&cells.iter().collect::<Vec<_>>());
        shape.layout(&family).0
    }

    fn series(hours: Option<u64>) -> Layout {
        let block = hours.map(|hours| Duration::from_secs(hours * 3_600));
        Layout::Series { block }
    }

    #[test]
    fn readings_get_blocks_that_suit_their_interval_and_ttl() {
        let every = |interval_ms: i64| move |n| (b"pump".to_vec(), START_MS - n * interval_ms, 8);
        let all = ("VERSIONS", "2147483647");
        assert_eq!(layout(&[all], every(60_000)), series(None));
        assert_eq!(layout(&[all], every(HOUR_MS)), series(Some(168)));
        assert_eq!(layout(&[all, ("TTL", "2592000")], every(HOUR_MS)), series(Some(24)));
        let numbered = |n| (format!("pump#{n:04}").into_bytes(), START_MS + n * 300_000, 8);
        assert_eq!(layout(&[], numbered), series(Some(6)));
    }

    #[test]
    fn a_time_in_the_key_is_found_whenever_the_cells_were_written() {
        let keys: [fn(i64) -> Vec<u8>; 5] = [
            |ms| [&b"\x03pump"[..], &(i64::MAX - ms).to_be_bytes()].concat(),
            |ms| [&b"pump"[..], &((ms / 1_000) as i32).to_be_bytes()].concat(),
            |ms| format!("pump-7-{ms}").into_bytes(),
            |ms| format!("pump_20231114{}", ms % 999_983).into_bytes(),
            |ms| format!("pump/2023-11-14T{}", ms % 999_983).into_bytes(),
        ];
        for key in keys {
            assert_eq!(layout(&[], |n| (key(START_MS + n * 60_000), START_MS, 8)), series(None));
        }
    }

    #[test]
    fn state_and_documents_get_cells() {
        let state = |n| (format!("user-{n:06}").into_bytes(), START_MS + n * n % 97 * 60_000, 8);
        assert_eq!(layout(&[], state), Layout::Cells);
        let documents = |n| (format!("d-{}", START_MS + n).into_bytes(), START_MS, 2_000);
        assert_eq!(layout(&[], documents), Layout::Cells);
    }
}
