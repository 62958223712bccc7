//! Refuses times that are evidently not in microseconds. A range in another unit would select or delete the wrong
//! cells, and succeed.

use std::ops::Range;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::{Error, Reason, Result, TimestampRange};
use tidemark_proto::v1;

/// The years 1980 to 2199. A current time in seconds, milliseconds or nanoseconds is outside them.
const PLAUSIBLE_MICROS: Range<i64> = 315_532_800_000_000..7_258_118_400_000_000;

/// Whether an integer can be taken for microseconds since the Unix epoch without a confirmation.
pub fn is_plausible_time(micros: i64) -> bool {
    micros == 0 || PLAUSIBLE_MICROS.contains(&micros)
}

/// Checks the unit of a range. An absent range has no bounds.
pub(super) fn checked_range(range: Option<v1::TimestampRange>) -> Result<v1::TimestampRange> {
    let range = range.unwrap_or_default();
    if range.any_year || (range.start, range.end) == (Some(0), Some(SERVER_TIMESTAMP)) {
        return Ok(range);
    }
    let mut bounds = range.start.into_iter().chain(range.end);
    let Some(bound) = bounds.find(|bound| !is_plausible_time(*bound)) else {
        return Ok(range);
    };
    let message = format!("an integer time is in microseconds, and {bound} is not in the years 1980 to 2199");
    Err(Error::invalid(Reason::RequestInvalid, message)
        .action("convert seconds, milliseconds or nanoseconds, or confirm the unit with the range's field any_year"))
}

/// The timestamps that a read selects.
pub fn read_timestamps(range: Option<v1::TimestampRange>) -> Result<TimestampRange> {
    let range = checked_range(range)?;
    TimestampRange::for_read(range.start, range.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_in_another_unit_needs_a_confirmation() {
        let passes = |start, end, any_year| checked_range(Some(v1::TimestampRange { start, end, any_year })).is_ok();
        let seconds = 1_800_000_000;
        for wrong in [seconds, seconds * 1_000, seconds * 1_000_000_000].map(Some) {
            assert!(!passes(wrong, None, false) && !passes(Some(0), wrong, false));
            assert!(passes(wrong, None, true));
        }
        assert!(passes(Some(0), Some(seconds * 1_000_000), false));
        assert!(passes(Some(0), Some(SERVER_TIMESTAMP), false));
    }
}
