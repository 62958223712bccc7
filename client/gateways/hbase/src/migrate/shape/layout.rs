//! Chooses a family's layout from the shape of its cells. The first rule that fits decides.
//!
//! ```text
//! mostly large values                                           cells
//! long rows with a timestamp for each qualifier                 series, with a qualifier per reading
//! several versions per column, and a limit that allows many     series, with a row per device
//! the time in the row key, or rows in the order of their time   series, with a row per reading
//! a limit that allows many versions                             series
//! anything else, which is overwritten in place                  cells
//! ```

use super::{HOUR_MS, Shape};
use crate::cell::Cell;
use crate::migrate::findings::attribute;
use crate::pb;
use std::time::Duration;
use tidemark_client::Layout;

/// The block lengths to choose from. The first is the server's default.
const BLOCKS_MS: [i64; 5] = [HOUR_MS, 6 * HOUR_MS, 24 * HOUR_MS, 7 * 24 * HOUR_MS, 28 * 24 * HOUR_MS];
/// A block should hold at least this many readings of a device.
const BLOCK_POINTS_MIN: i64 = 50;
/// The TTL must span at least this many blocks, because expired data stays for up to four blocks.
const TTL_BLOCKS_MIN: i64 = 16;
/// A higher version limit keeps a history, and not just the previous values.
const FEW_VERSIONS: i64 = 10;
/// A row with more timestamps than this, and with few versions, is taken to have a qualifier per reading.
const SHORT_ROW_POINTS_MAX: u64 = 32;
/// The years 2000 to 2099, in seconds since the Unix epoch.
const PLAUSIBLE_SECONDS: std::ops::Range<i64> = 946_684_800..4_102_444_800;
const DAY_SECONDS: u64 = 86_400;

impl Shape {
    /// Returns the layout that suits the family, and the reason for the report.
    pub(crate) fn layout(&self, family: &pb::ColumnFamilySchema) -> (Layout, &'static str) {
        // HBase writes "no limit" as the greatest 32-bit integer.
        let limit = |key, default| attribute(family, key, default).parse().unwrap_or(i64::from(i32::MAX));
        let ttl_ms = limit("TTL", "").saturating_mul(1_000);
        let series = |interval_ms: i64| Layout::Series {
            block: block_for(interval_ms, ttl_ms),
        };
        let default_series = Layout::Series { block: None };
        let keeps_history = limit("VERSIONS", "1") > FEW_VERSIONS;
        let has_versions = self.cells >= 2 * self.columns;
        if self.cells == 0 {
            (default_series, "no cells were found")
        } else if self.large_value_bytes > self.value_bytes / 2 {
            (Layout::Cells, "large values")
        } else if !has_versions && self.points > SHORT_ROW_POINTS_MAX * self.rows {
            (default_series, "a qualifier per reading")
        } else if keeps_history && has_versions {
            (series(self.version_steps.median_ms()), "a row per device")
        } else if self.rows_with_time > self.rows / 2 || self.row_steps.have_one_direction() {
            (series(self.row_steps.median_ms()), "a row per reading")
        } else if keeps_history {
            (series(self.version_steps.median_ms()), "many versions are kept")
        } else {
            (Layout::Cells, "rows are overwritten in place")
        }
    }
}

/// Returns the shortest block that holds enough readings at this interval, or else the longest that the TTL allows.
/// `None` stands for the server's default.
fn block_for(interval_ms: i64, ttl_ms: i64) -> Option<Duration> {
    let mut chosen = None;
    for (shorter_ms, longer_ms) in BLOCKS_MS.into_iter().zip(BLOCKS_MS.into_iter().skip(1)) {
        let is_too_short = shorter_ms / BLOCK_POINTS_MIN < interval_ms;
        if is_too_short && longer_ms <= ttl_ms / TTL_BLOCKS_MIN {
            chosen = Some(Duration::from_millis(longer_ms.unsigned_abs()));
        }
    }
    chosen
}

/// Returns whether the cell's row key contains a time, as a binary or decimal number or as a date.
pub(super) fn key_has_time(cell: &Cell) -> bool {
    let key = &cell.row[..];
    let cell_seconds = cell.timestamp_ms / 1_000;
    let is_long = |long: i64| is_time_in_64_bits(long, cell_seconds);
    let is_int = |int: i32| is_time_in_32_bits(int, cell_seconds);
    let is_decimal = |digits: &[u8]| {
        let number = String::from_utf8_lossy(digits).parse();
        number.is_ok_and(is_long) || digits.get(..8).is_some_and(|day| is_date(day, "%Y%m%d"))
    };
    (key.windows(8)).any(|bytes| bytes.try_into().map(i64::from_be_bytes).is_ok_and(is_long))
        || (key.windows(4)).any(|bytes| bytes.try_into().map(i32::from_be_bytes).is_ok_and(is_int))
        || key.split(|byte| !byte.is_ascii_digit()).any(is_decimal)
        || (key.windows(10)).any(|text| text.starts_with(b"20") && is_date(text, "%Y-%m-%d"))
}

/// Returns whether the number is a time in any unit from seconds to nanoseconds. Applications that want the newest row
/// first subtract the time from the greatest number, or negate it.
fn is_time_in_64_bits(number: i64, cell_seconds: i64) -> bool {
    let reversed = i64::MAX.wrapping_sub(number);
    let is_plausible = |time: i64| {
        let units_per_second = [1, 1_000, 1_000_000];
        units_per_second
            .iter()
            .any(|units| PLAUSIBLE_SECONDS.contains(&(time / units)))
    };
    // Most text reads as a plausible number of nanoseconds, so such a time must be near the cell's own.
    let is_near_in_nanos = |time: i64| is_within_a_day(time / 1_000_000_000, cell_seconds);
    [number, reversed, number.wrapping_neg()].into_iter().any(is_plausible)
        || [number, reversed].into_iter().any(is_near_in_nanos)
}

/// Returns whether the number is a time in seconds, which may be subtracted from the greatest number. Most text reads
/// as a plausible time in four bytes, so the time must be near the cell's own.
fn is_time_in_32_bits(number: i32, cell_seconds: i64) -> bool {
    let reversed = i64::from(i32::MAX) - i64::from(number);
    is_within_a_day(number.into(), cell_seconds) || is_within_a_day(reversed, cell_seconds)
}

fn is_within_a_day(seconds: i64, other_seconds: i64) -> bool {
    seconds.abs_diff(other_seconds) < DAY_SECONDS
}

fn is_date(text: &[u8], format: &str) -> bool {
    let date = jiff::civil::Date::strptime(format, text);
    date.is_ok_and(|date| (2000..2100).contains(&date.year()))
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
