//! Parsing and formatting of times and durations.
//!
//! A time is RFC 3339 (`2013-12-02T21:15:00Z`), a date and time without a zone (read as UTC), `now`, an offset from now
//! (`-15m`, `+1h`), or an integer number of microseconds since the Unix epoch. Timestamps are printed as RFC 3339 in
//! UTC.

use crate::failure::{Failure, Result};
use jiff::Timestamp;
use std::time::Duration;

/// Parses a time into microseconds since the Unix epoch.
pub(crate) fn parse_time(text: &str, now_micros: i64) -> Result<i64> {
    let text = text.trim();
    let invalid = || {
        Failure::usage(format!("{text:?} is not a time"))
            .hint("use RFC 3339 (2013-12-02T21:15:00Z), -15m, now, or microseconds since 1970")
    };
    if text == "now" {
        return Ok(now_micros);
    }
    if let Ok(micros) = text.parse::<i64>() {
        // `-15` is almost always a missing unit, and timestamps are never negative.
        return if micros >= 0 && !text.starts_with('+') {
            Ok(micros)
        } else {
            Err(invalid())
        };
    }
    for (sign, factor) in [('-', -1), ('+', 1)] {
        if let Some(rest) = text.strip_prefix(sign) {
            let micros = duration(rest).map_err(|_| invalid())?.as_micros();
            let micros = i64::try_from(micros).map_err(|_| invalid())?;
            return Ok(now_micros.saturating_add(factor * micros));
        }
    }
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Ok(timestamp.as_microsecond());
    }
    let civil = text.parse::<jiff::civil::DateTime>().map_err(|_| invalid())?;
    let zoned = civil.to_zoned(jiff::tz::TimeZone::UTC).map_err(|_| invalid())?;
    Ok(zoned.timestamp().as_microsecond())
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

/// Parses a duration with units: `15m`, `1h30m`, `250ms`.
pub(crate) fn duration(text: &str) -> Result<Duration> {
    humantime::parse_duration(text.trim()).map_err(|_| {
        Failure::usage(format!("{text:?} is not a duration")).hint("use a number and a unit: 15m, 30d, 500ms")
    })
}

/// [`duration`] as a clap value parser.
pub(crate) fn duration_arg(text: &str) -> std::result::Result<Duration, String> {
    duration(text).map_err(|_| format!("{text:?} is not a duration; use a number and a unit: 15m, 30d, 500ms"))
}

/// Formats a timestamp as RFC 3339, or as an integer if it is outside the calendar's range.
pub(crate) fn format_time(timestamp: i64) -> String {
    match Timestamp::from_microsecond(timestamp) {
        Ok(time) => time.to_string(),
        Err(_) => timestamp.to_string(),
    }
}

/// Formats a duration in the syntax that [`duration`] parses. The largest unit is days, because months vary in length.
pub(crate) fn format_duration(duration: Duration) -> String {
    let units = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1_000),
        ("ms", 1),
    ];
    let mut rest_ms = duration.as_millis();
    let mut out = String::new();
    for (unit, ms) in units {
        if rest_ms >= ms {
            out.push_str(&format!("{}{unit}", rest_ms / ms));
            rest_ms %= ms;
        }
    }
    if out.is_empty() { "0s".to_owned() } else { out }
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
        assert_eq!(at("1386018900000000"), Some(1_386_018_900_000_000));
        for bad in ["", "-15", "yesterday", "2013-13-02", "-", "12:00"] {
            assert_eq!(at(bad), None, "{bad}");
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
    fn no_timestamp_is_negative() {
        assert_eq!(timestamp("1970-01-01T00:00:00Z", 0).unwrap(), 0);
        for before in ["1969-12-31T23:59:59.999999Z", "1969-12-31 23:59:59", "-1s", "-1"] {
            assert!(timestamp(before, 0).is_err(), "{before}");
        }
    }

    #[test]
    fn durations_are_shown_as_they_are_typed() {
        for text in ["90d", "1d12h", "1h30m", "5s", "250ms", "365d", "0s"] {
            assert_eq!(format_duration(duration(text).unwrap()), text);
        }
    }
}
