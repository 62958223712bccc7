//! [Times](tidemark_base::time) and [durations](tidemark_base::duration) as arguments.

use crate::failure::{Failure, Result};
use std::time::Duration;
use tidemark_base::duration::{DURATION_ADVICE, parse_duration};
pub(crate) use tidemark_base::time::format_time;

/// Parses a time into microseconds since the Unix epoch.
pub(crate) fn parse_time(text: &str, now_micros: i64) -> Result<i64> {
    tidemark_base::time::parse_time(text, now_micros).map_err(Failure::of_argument)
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
        .map_err(|failure| failure.with_next_step())
}

/// Parses a duration with units: `15m`, `1h30m`, `250ms`.
pub(crate) fn duration(text: &str) -> Result<Duration> {
    parse_duration(text).ok_or_else(|| Failure::usage(format!("{text:?} is not a duration")).hint(DURATION_ADVICE))
}

/// [`duration`] as a clap value parser.
pub(crate) fn duration_arg(text: &str) -> std::result::Result<Duration, String> {
    duration(text).map_err(|failure| failure.with_next_step())
}

/// Formats a duration in the syntax that [`duration`] parses.
pub(crate) fn format_duration(duration: Duration) -> String {
    tidemark_base::duration::format_duration(i64::try_from(duration.as_micros()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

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
