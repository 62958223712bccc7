//! The text form of durations in settings, flags and messages: `250ms`, `1h30m`, `1.5d`, `2 weeks`.
//!
//! Release 0.2.0 took this syntax from the crate `humantime`, which is no longer maintained. Existing settings and
//! scripts may have forms such as `1.5d`, `1M` and `30m 1h`, which jiff's parser rejects.

use std::time::Duration;

const MICROSECOND: u128 = 1_000;
const MILLISECOND: u128 = 1_000 * MICROSECOND;
const SECOND: u128 = 1_000 * MILLISECOND;
const MINUTE: u128 = 60 * SECOND;
const HOUR: u128 = 60 * MINUTE;
const DAY: u128 = 24 * HOUR;

/// Parses a sum of one or more terms, each of which is a decimal number and a unit. Only `0` needs no unit.
///
/// The units are `ns`, `us`, `ms`, `s`, `m`, `h`, `d`, `w`, `M` and `y`, or longer names such as `min` and `days`. A
/// month has 30.44 days, and a year has 365.25 days.
///
/// Returns `None` for any other text, for a fraction of a nanosecond, and for a sum that a [`Duration`] cannot hold.
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos: u128 = 0;
    let mut rest = text;
    loop {
        let (number, from_unit) = rest.split_at(rest.find(char::is_alphabetic)?);
        let unit_end = from_unit.find(|c: char| !c.is_alphabetic());
        let (unit, after_unit) = from_unit.split_at(unit_end.unwrap_or(from_unit.len()));
        nanos = nanos.checked_add(multiply(number, nanos_of(unit)?)?)?;
        rest = after_unit.trim_start();
        if rest.is_empty() {
            let seconds = u64::try_from(nanos / SECOND).ok()?;
            return Some(Duration::new(seconds, (nanos % SECOND) as u32));
        }
    }
}

fn nanos_of(unit: &str) -> Option<u128> {
    Some(match unit {
        "ns" | "nsec" | "nanos" => 1,
        "us" | "µs" | "usec" => MICROSECOND,
        "ms" | "msec" | "millis" => MILLISECOND,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => MINUTE,
        "h" | "hr" | "hrs" | "hour" | "hours" => HOUR,
        "d" | "day" | "days" => DAY,
        "w" | "wk" | "wks" | "week" | "weeks" => 7 * DAY,
        "M" | "month" | "months" => 3_044 * DAY / 100,
        "y" | "yr" | "yrs" | "year" | "years" => 36_525 * DAY / 100,
        _ => return None,
    })
}

/// Multiplies a decimal number such as `1.5` or `10 000` by `factor`. Returns `None` unless the product is an integer.
fn multiply(number: &str, factor: u128) -> Option<u128> {
    let number = number.replace(char::is_whitespace, "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let fraction = fraction.trim_end_matches('0');
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let scaled = digits.checked_mul(factor)?;
    scaled.is_multiple_of(divisor).then_some(scaled / divisor)
}

/// Formats microseconds exactly, as [`parse_duration`] accepts them: `90d`, `1h30m`, `250ms`. The largest unit is days,
/// because months vary in length.
pub fn format_duration(micros: i64) -> String {
    let units = [
        ("d", DAY),
        ("h", HOUR),
        ("m", MINUTE),
        ("s", SECOND),
        ("ms", MILLISECOND),
        ("us", MICROSECOND),
    ];
    let mut text = String::new();
    let mut rest = u128::try_from(micros).unwrap_or(0) * MICROSECOND;
    for (unit, length) in units {
        if rest >= length {
            text += &format!("{}{unit}", rest / length);
            rest %= length;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_release_0_2_0_keep_their_lengths() {
        let seconds = [
            ("0", 0),
            ("1h30m", 5_400),
            (" 30min 1 hour ", 5_400),
            ("1.5d", 129_600),
            ("2 weeks", 1_209_600),
            ("1M", 2_630_016),
            ("1y", 31_557_600),
            ("10 000ms", 10),
            ("500ms 500000µs", 1),
            ("18446744073709551615s", u64::MAX),
        ];
        for (text, expected) in seconds {
            assert_eq!(parse_duration(text), Some(Duration::from_secs(expected)), "{text}");
        }
        assert_eq!(parse_duration("1.0000000010s"), Some(Duration::new(1, 1)));
    }

    #[test]
    fn other_text_is_rejected() {
        let malformed = ["", " ", "15", "h", "1h30", "1m s", "1H", "1h,2m", "1e3s"];
        let bad_numbers = ["-1s", "+1s", ".5s", "1.s", "1.2.3s", "0.5ns", "18446744073709551616s"];
        for text in malformed.into_iter().chain(bad_numbers) {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn a_formatted_duration_parses_to_the_same_length() {
        assert_eq!(format_duration(5_400_000_000), "1h30m");
        for micros in [0, 1, 1_001, 86_400_000_000, i64::MAX] {
            let expected = Duration::from_micros(micros.unsigned_abs());
            assert_eq!(parse_duration(&format_duration(micros)), Some(expected));
        }
    }
}
