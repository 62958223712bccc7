//! The text form of times in the arguments of all programs.
//!
//! A time is RFC 3339 (`2013-12-02T21:15:00Z`), a date or a date and time without an offset, `now`, an offset from now
//! (`-15m`, `+1h`), or a Unix time with its unit (`1709251200s`; also `ms`, `us` and `ns`). A bare number is rejected.
//! A Unix time outside 1980 to 2199 is usually a wrong unit or a missing sign, so it requires a leading `@` (`@0s`).
//! Times are printed as RFC 3339 in UTC.

use crate::duration::{DURATION_ADVICE, parse_duration};
use crate::{Error, Reason, Result};
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use std::ops::Range;

const UNIX_UNITS: [&str; 4] = ["s", "ms", "us", "ns"];
/// The years 1980 to 2199, in microseconds. A number falls into them in at most one unit.
const PLAUSIBLE_MICROS: Range<i64> = 315_532_800_000_000..7_258_118_400_000_000;

/// Parses a time into microseconds since the Unix epoch. A time without an offset is in UTC.
pub fn parse_time(text: &str, now_micros: i64) -> Result<i64> {
    parse_time_in(text, now_micros, &TimeZone::UTC)
}

/// Like [`parse_time`], but a time without an offset is in `zone`.
pub fn parse_time_in(text: &str, now_micros: i64, zone: &TimeZone) -> Result<i64> {
    let text = text.trim();
    if text == "now" {
        return Ok(now_micros);
    }
    for (sign, factor) in [('-', -1), ('+', 1)] {
        if let Some(offset) = text.strip_prefix(sign) {
            let micros = duration_micros(offset).ok_or_else(|| not_a_time(text).action(DURATION_ADVICE))?;
            return Ok(now_micros.saturating_add(factor * micros));
        }
    }
    if let Some(micros) = unix_time(text)? {
        return Ok(micros);
    }
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Ok(timestamp.as_microsecond());
    }
    if let Ok(local) = text.parse::<DateTime>()
        && let Ok(timestamp) = zone.to_timestamp(local)
    {
        return Ok(timestamp.as_microsecond());
    }
    if parse_duration(text).is_some() {
        let error = invalid(format!("{text:?} is a duration, not a time"));
        return Err(error.action(format!("write -{text} for {text} ago, or +{text} for {text} from now")));
    }
    Err(not_a_time(text)
        .action("use RFC 3339 (2013-12-02T21:15:00Z), -15m, now, or a Unix time with its unit (1709251200s)"))
}

/// Formats a time as RFC 3339, or as a Unix time if it is outside the calendar's range.
pub fn format_time(micros: i64) -> String {
    match Timestamp::from_microsecond(micros) {
        Ok(time) => time.to_string(),
        Err(_) => format!("@{micros}us"),
    }
}

/// Returns `None` if the text is neither a number nor a number with one of the [`UNIX_UNITS`].
fn unix_time(text: &str) -> Result<Option<i64>> {
    let unmarked = text.strip_prefix('@').unwrap_or(text);
    let number = unmarked.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &unmarked[number.len()..];
    if !is_number(number) {
        return Ok(None);
    }
    if unit.is_empty() {
        return Err(missing_unit(number));
    }
    let Some(micros) = duration_micros(unmarked).filter(|_| UNIX_UNITS.contains(&unit)) else {
        return Ok(None);
    };
    if unmarked != text || PLAUSIBLE_MICROS.contains(&micros) {
        return Ok(Some(micros));
    }
    let error = invalid(format!("{text:?} as a Unix time is {}", format_time(micros)));
    Err(error.action(match likely_unix_time(number) {
        Some(likely) => format!("{likely}; to confirm the unit, write @{text}"),
        None => format!("write -{text} for {text} ago, or @{text} for that Unix time"),
    }))
}

/// True for digits with an optional fraction.
fn is_number(text: &str) -> bool {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    text.splitn(2, '.').all(is_digits)
}

/// A duration in microseconds, rounded down.
fn duration_micros(text: &str) -> Option<i64> {
    i64::try_from(parse_duration(text)?.as_micros()).ok()
}

/// Advice on how to write `number`, if it is a plausible Unix time in some unit.
fn likely_unix_time(number: &str) -> Option<String> {
    UNIX_UNITS.iter().find_map(|unit| {
        let micros = duration_micros(&format!("{number}{unit}")).filter(|micros| PLAUSIBLE_MICROS.contains(micros))?;
        Some(format!("write {number}{unit} for {}", format_time(micros)))
    })
}

fn missing_unit(number: &str) -> Error {
    let advice = if let Some(likely) = likely_unix_time(number) {
        likely
    } else if let Ok(date) = number.parse::<Date>() {
        format!("write {date} for that date")
    } else {
        format!("write -{number}s for {number} seconds ago, or @{number}s for a Unix time (units: s, ms, us, ns)")
    };
    invalid(format!("{number} is not a time: it has no unit")).action(advice)
}

fn not_a_time(text: &str) -> Error {
    invalid(format!("{text:?} is not a time"))
}

fn invalid(message: String) -> Error {
    Error::invalid(Reason::RequestInvalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times() {
        let now = 1_700_000_000_000_000;
        let at = |text: &str| parse_time(text, now).ok();
        assert_eq!(at("2013-12-02T21:15:00Z"), Some(1_386_018_900_000_000));
        assert_eq!(at("2013-12-02 21:15:00"), Some(1_386_018_900_000_000));
        assert_eq!(at("2013-12-02 21:15:00.000000"), Some(1_386_018_900_000_000));
        assert_eq!(at("2013-12-02T22:15:00+01:00"), Some(1_386_018_900_000_000));
        assert_eq!(at("2013-12-02"), Some(1_385_942_400_000_000));
        assert_eq!(at("-15m"), Some(now - 900_000_000));
        assert_eq!(at("+1h"), Some(now + 3_600_000_000));
        assert_eq!(at("now"), Some(now));
        for unix in [
            "1386018900s",
            "@1386018900s",
            "1386018900000ms",
            "1386018900000000us",
            "1386018900000000999ns",
        ] {
            assert_eq!(at(unix), Some(1_386_018_900_000_000), "{unix}");
        }
        assert_eq!(at("1386018900.25s"), Some(1_386_018_900_250_000));
        assert_eq!(at("@5us"), Some(5));
        for bad in [
            "",
            "-15",
            "-10M",
            "-1month",
            "yesterday",
            "2013-13-02",
            "-",
            "12:00",
            "@",
            "@s",
            "@-1s",
            "@5m",
            "s",
        ] {
            assert_eq!(at(bad), None, "{bad}");
        }
    }

    #[test]
    fn an_ambiguous_number_is_rejected_with_its_likely_meaning() {
        for (text, advice) in [
            ("1709251200", "write 1709251200s for 2024-03-01T00:00:00Z"),
            ("@1709251200.5", "write 1709251200.5s for 2024-03-01T00:00:00.5Z"),
            ("1709251200000", "write 1709251200000ms for 2024-03-01T00:00:00Z"),
            ("1709251200000000", "write 1709251200000000us for"),
            ("1709251200000000000", "write 1709251200000000000ns for"),
            ("1709251200ms", "write 1709251200s for"),
            ("1709251200000s", "write 1709251200000ms for"),
            ("20240301", "write 2024-03-01 for"),
            ("0", "@0s"),
            ("5s", "write -5s for"),
            ("15m", "write -15m for"),
        ] {
            let failure = parse_time(text, 0).unwrap_err().to_string();
            assert!(failure.contains(advice), "{text}: {failure}");
        }
    }

    #[test]
    fn timestamps_round_trip_through_what_is_shown() {
        for timestamp in [
            0,
            1,
            1_386_018_900_000_000,
            1_386_018_900_000_001,
            1_386_018_900_123_000,
            i64::MAX,
        ] {
            assert_eq!(
                parse_time(&format_time(timestamp), 0).unwrap(),
                timestamp,
                "{}",
                format_time(timestamp)
            );
        }
        assert_eq!(format_time(1_386_018_900_000_000), "2013-12-02T21:15:00Z");
    }

    #[test]
    fn only_a_time_without_an_offset_is_in_the_zone() {
        let paris = crate::aggregate::time_zone("Europe/Paris").unwrap();
        let at = |text: &str| format_time(parse_time_in(text, 0, &paris).unwrap());
        assert_eq!(at("2024-04-01"), "2024-03-31T22:00:00Z");
        assert_eq!(at("2024-04-01T00:00:00Z"), "2024-04-01T00:00:00Z");
    }
}
