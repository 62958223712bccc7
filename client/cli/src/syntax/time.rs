//! Parsing and formatting of times and durations.
//!
//! A time is RFC 3339 (`2013-12-02T21:15:00Z`), a date and time without a zone (read as UTC), `now`, an offset from now
//! (`-15m`, `+1h`), or a Unix time with its unit (`1709251200s`; also `ms`, `us` and `ns`). A bare number is rejected.
//! A Unix time outside 1980 to 2199 is usually a wrong unit or a missing sign, so it requires a leading `@` (`@0s`).
//! Timestamps are printed as RFC 3339 in UTC.

use crate::failure::{Failure, Result};
use jiff::Timestamp;
use std::ops::Range;
use std::time::Duration;
use tidemark_base::duration::parse_duration;

/// The units of a Unix time, with their length in nanoseconds.
const UNIX_UNITS: [(&str, i128); 4] = [("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1_000), ("ns", 1)];
/// The years 1980 to 2199, in microseconds. A number falls into them in at most one unit.
const PLAUSIBLE_MICROS: Range<i64> = 315_532_800_000_000..7_258_118_400_000_000;

/// Parses a time into microseconds since the Unix epoch.
pub(crate) fn parse_time(text: &str, now_micros: i64) -> Result<i64> {
    let text = text.trim();
    let invalid = || {
        Failure::usage(format!("{text:?} is not a time"))
            .hint("use RFC 3339 (2013-12-02T21:15:00Z), -15m, now, or a Unix time with its unit (1709251200s)")
    };
    if text == "now" {
        return Ok(now_micros);
    }
    for (sign, factor) in [('-', -1), ('+', 1)] {
        if let Some(rest) = text.strip_prefix(sign) {
            let micros = duration(rest).map_err(|_| invalid())?.as_micros();
            let micros = i64::try_from(micros).map_err(|_| invalid())?;
            return Ok(now_micros.saturating_add(factor * micros));
        }
    }
    let unmarked = text.strip_prefix('@').unwrap_or(text);
    let number = unmarked.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    if is_number(unmarked) {
        return Err(missing_unit(number));
    }
    let unit = UNIX_UNITS.iter().find(|(name, _)| *name == &unmarked[number.len()..]);
    if let Some(micros) = unit.and_then(|(_, nanos)| unix_micros(number, *nanos)) {
        if unmarked != text || PLAUSIBLE_MICROS.contains(&micros) {
            return Ok(micros);
        }
        let message = format!("{text:?} as a Unix time is {}", format_time(micros));
        return Err(Failure::usage(message).hint(match likely_unix_time(number) {
            Some(likely) => format!("{likely}; to confirm the unit, write @{text}"),
            None => format!("write -{text} for {text} ago, or @{text} for that Unix time"),
        }));
    }
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Ok(timestamp.as_microsecond());
    }
    if duration(text).is_ok() {
        let failure = Failure::usage(format!("{text:?} is a duration, not a time"));
        return Err(failure.hint(format!("write -{text} for {text} ago, or +{text} for {text} from now")));
    }
    let civil = text.parse::<jiff::civil::DateTime>().map_err(|_| invalid())?;
    let zoned = civil
        .to_zoned_datetime(jiff::tz::TimeZone::UTC)
        .map_err(|_| invalid())?;
    Ok(zoned.timestamp().as_microsecond())
}

/// True for digits with an optional fraction.
fn is_number(text: &str) -> bool {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    text.splitn(2, '.').all(is_digits)
}

/// Converts a decimal number of units to microseconds, rounding down.
fn unix_micros(number: &str, unit_nanos: i128) -> Option<i64> {
    if !is_number(number) {
        return None;
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let billionths: i128 = format!("{whole}{fraction:0<9.9}").parse().ok()?;
    i64::try_from(billionths.checked_mul(unit_nanos)? / 1_000_000_000_000).ok()
}

/// Advice on how to write `number`, if it is a plausible Unix time in some unit.
fn likely_unix_time(number: &str) -> Option<String> {
    UNIX_UNITS.iter().find_map(|(unit, nanos)| {
        let micros = unix_micros(number, *nanos).filter(|micros| PLAUSIBLE_MICROS.contains(micros))?;
        Some(format!("write {number}{unit} for {}", format_time(micros)))
    })
}

fn missing_unit(number: &str) -> Failure {
    let date = || {
        Some(format!(
            "write {} for that date",
            number.parse::<jiff::civil::Date>().ok()?
        ))
    };
    let hint = likely_unix_time(number).or_else(date).unwrap_or_else(|| {
        format!("write -{number}s for {number} seconds ago, or @{number}s for a Unix time (units: s, ms, us, ns)")
    });
    Failure::usage(format!("{number} is not a time: it has no unit")).hint(hint)
}

/// Parses a cell's timestamp. It must not be negative, because the protocol reserves a negative value for
/// server-assigned timestamps.
pub(crate) fn timestamp(text: &str, now_micros: i64) -> Result<i64> {
    let micros = parse_time(text, now_micros)?;
    if micros < 0 {
        return Err(
            Failure::usage(format!("{text:?} is before 1970; timestamps cannot be negative"))
                .hint("use a time at or after 1970-01-01T00:00:00Z"),
        );
    }
    Ok(micros)
}

/// [`timestamp`] as a clap value parser. A relative time is resolved once, however many requests use it.
pub(crate) fn time_arg(text: &str) -> std::result::Result<tidemark_client::Timestamp, String> {
    let micros = timestamp(text, tidemark_client::Timestamp::now().as_micros());
    micros
        .map(tidemark_client::Timestamp::from_micros)
        .map_err(|failure| failure.to_string())
}

/// Parses a duration with units: `15m`, `1h30m`, `250ms`.
pub(crate) fn duration(text: &str) -> Result<Duration> {
    parse_duration(text.trim()).ok_or_else(|| {
        Failure::usage(format!("{text:?} is not a duration")).hint("use a number and a unit: 15m, 30d, 500ms")
    })
}

/// [`duration`] as a clap value parser.
pub(crate) fn duration_arg(text: &str) -> std::result::Result<Duration, String> {
    duration(text).map_err(|_| format!("{text:?} is not a duration; use a number and a unit: 15m, 30d, 500ms"))
}

/// Formats a timestamp as RFC 3339, or as a Unix time if it is outside the calendar's range.
pub(crate) fn format_time(timestamp: i64) -> String {
    match Timestamp::from_microsecond(timestamp) {
        Ok(time) => time.to_string(),
        Err(_) => format!("@{timestamp}us"),
    }
}

/// Formats a duration in the syntax that [`duration`] parses.
pub(crate) fn format_duration(duration: Duration) -> String {
    tidemark_base::duration::format_duration(i64::try_from(duration.as_micros()).unwrap_or(i64::MAX))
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
            let failure = format!("{:?}", parse_time(text, 0).unwrap_err());
            assert!(failure.contains(advice), "{text}: {failure}");
        }
        assert!(duration("30").is_err());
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
    fn no_timestamp_is_negative() {
        assert_eq!(timestamp("1970-01-01T00:00:00Z", 0).unwrap(), 0);
        for before in ["1969-12-31T23:59:59.999999Z", "1969-12-31 23:59:59", "-1s", "-1"] {
            assert!(timestamp(before, 0).is_err(), "{before}");
        }
    }

    #[test]
    fn durations_are_shown_as_they_are_typed() {
        for text in ["90d", "1d12h", "1h30m", "5s", "250ms", "1ms5us", "365d", "0s"] {
            assert_eq!(format_duration(duration(text).unwrap()), text);
        }
    }
}
