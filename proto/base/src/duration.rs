//! The text form of durations in settings, flags and messages: `250ms`, `1h30m`, `30d`, `2 weeks`.

use jiff::fmt::friendly::SpanParser;
use jiff::{Span, SpanRelativeTo};
use std::time::Duration;

const MILLISECOND: i64 = 1_000;
const SECOND: i64 = 1_000 * MILLISECOND;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
/// The most days that a [`Span`] holds, which are about 20,000 years.
const DAYS_MAX: i64 = 7_304_484;

/// What to write instead of a text that [`parse_duration`] rejects.
pub const DURATION_ADVICE: &str =
    "use a number and a unit: 15m, 30d, 500ms (m is minutes; give months and years in days)";

/// Parses numbers with the units `w`, `d`, `h`, `m`, `s`, `ms`, `us` and `ns`, or with longer names such as `min` and
/// `days`, from the largest unit to the smallest. A day has 24 hours. Only `0` needs no unit.
///
/// Returns `None` for any other text. That includes months and years, which have no fixed length.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    if text == "0" {
        return Some(Duration::ZERO);
    }
    if !is_plain(text) {
        return None;
    }
    // This parser takes no days, but has a larger range than a span.
    if let Ok(duration) = SpanParser::new().parse_unsigned_duration(text) {
        return Some(duration);
    }
    let duration = parse_span(text)?.to_duration(SpanRelativeTo::days_are_24_hours());
    duration.ok()?.try_into().ok()
}

/// Parses the same syntax, but keeps the units apart and takes months and years too.
pub(crate) fn parse_span(text: &str) -> Option<Span> {
    let span = SpanParser::new().parse_span(text).ok()?;
    (is_plain(text) && !span.is_negative()).then_some(span)
}

/// False for a sign, and for a comma, with which jiff would read `1,500s` as one and a half seconds.
fn is_plain(text: &str) -> bool {
    !text.contains(['+', '-', ','])
}

/// Formats microseconds exactly, as [`parse_duration`] accepts them: `90d`, `1h30m`, `250ms`.
pub fn format_duration(micros: i64) -> String {
    let units = [
        ("d", DAY),
        ("h", HOUR),
        ("m", MINUTE),
        ("s", SECOND),
        ("ms", MILLISECOND),
        ("us", 1),
    ];
    let has_too_many_days = micros / DAY >= DAYS_MAX;
    let mut text = String::new();
    let mut rest = micros;
    for (unit, length) in units {
        if rest >= length && !(length == DAY && has_too_many_days) {
            text += &format!("{}{unit}", rest / length);
            rest %= length;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn each_unit_has_its_length() {
        let seconds = [
            ("0", 0),
            ("0s", 0),
            ("10m", 600),
            ("1h30m", 5_400),
            (" 1 hour 30min ", 5_400),
            ("1.5h", 5_400),
            ("1d12h", 129_600),
            ("2 weeks", 1_209_600),
            ("500ms 500000µs", 1),
            ("1000000000ns", 1),
        ];
        for (text, expected) in seconds {
            assert_eq!(parse_duration(text), Some(Duration::from_secs(expected)), "{text}");
        }
    }

    #[test]
    fn other_text_is_rejected() {
        let no_fixed_length = ["10M", "1M", "1mo", "1month", "1y", "1y 1d"];
        let malformed = [
            "", " ", "15", "h", "1h30", "1m s", "1H", "1e3s", "P1D", "1h ago", "1d ago",
        ];
        let bad_numbers = ["-1s", "+1s", "1,500s", "1.2.3s", "0.5ns", "18446744073709551616s"];
        for text in no_fixed_length.into_iter().chain(malformed).chain(bad_numbers) {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    fn assert_round_trip(micros: i64) {
        let text = format_duration(micros);
        let expected = Duration::from_micros(micros.unsigned_abs());
        assert_eq!(parse_duration(&text), Some(expected), "{text}");
    }

    #[test]
    fn the_extreme_durations_parse_as_they_are_printed() {
        assert_eq!(format_duration(5_400_000_000), "1h30m");
        for micros in [0, 1, 1_001, DAY, DAYS_MAX * DAY - 1, DAYS_MAX * DAY, i64::MAX] {
            assert_round_trip(micros);
        }
    }

    proptest! {
        #[test]
        fn every_duration_parses_as_it_is_printed(micros in 0..i64::MAX, shift in 0..63) {
            assert_round_trip(micros >> shift);
        }
    }
}
