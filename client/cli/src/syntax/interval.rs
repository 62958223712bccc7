//! The syntax of bucket lengths: a fixed duration (`15m`, `1h30m`) or calendar units (`1d`, `2w`, `1month`, `year`).

use tidemark_base::duration::parse_duration;
use tidemark_client::Interval;

/// Parses a bucket length, as a clap value parser.
pub(crate) fn interval_arg(text: &str) -> Result<Interval, String> {
    match interval(text.trim()) {
        Some(Interval::Micros(0) | Interval::Days(0) | Interval::Weeks(0) | Interval::Months(0)) => {
            Err("a bucket cannot be empty; omit --every for a single bucket".to_owned())
        }
        Some(interval) => Ok(interval),
        None => Err("use a duration (10s, 15m, 1h) or whole calendar units (1d, 1w, 1month, 1quarter, 1y)".to_owned()),
    }
}

fn interval(text: &str) -> Option<Interval> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let count = || {
        if digits.is_empty() {
            Some(1)
        } else {
            digits.parse::<u32>().ok()
        }
    };
    if let Some(of_one) = calendar_unit(unit.trim_start()) {
        return Some(match of_one {
            Interval::Months(months) => Interval::Months(count()?.checked_mul(months)?),
            Interval::Weeks(_) => Interval::Weeks(count()?),
            _ => Interval::Days(count()?),
        });
    }
    // In a duration such as `1month 2h`, a month or a year would get its average length.
    let mut units = text.split(|c: char| !c.is_ascii_alphabetic());
    if units.any(|unit| matches!(calendar_unit(unit), Some(Interval::Months(_)))) {
        return None;
    }
    let length = parse_duration(text)?;
    let micros = i64::try_from(length.as_micros()).ok()?;
    length
        .subsec_nanos()
        .is_multiple_of(1_000)
        .then_some(Interval::Micros(micros))
}

fn calendar_unit(unit: &str) -> Option<Interval> {
    Some(match unit {
        "d" | "day" | "days" => Interval::Days(1),
        "w" | "wk" | "wks" | "week" | "weeks" => Interval::Weeks(1),
        "M" | "mo" | "month" | "months" => Interval::Months(1),
        "q" | "quarter" | "quarters" => Interval::Months(3),
        "y" | "yr" | "yrs" | "year" | "years" => Interval::Months(12),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calendar_units_never_become_average_lengths() {
        for (text, expected) in [
            ("1m", Interval::Micros(60_000_000)),
            ("1h30m", Interval::Micros(5_400_000_000)),
            ("7d", Interval::Days(7)),
            ("week", Interval::Weeks(1)),
            ("1month", Interval::Months(1)),
            ("2 quarters", Interval::Months(6)),
            ("10y", Interval::Months(120)),
        ] {
            assert_eq!(interval_arg(text), Ok(expected));
        }
        for text in ["0s", "0d", "15", "", "1month 2h", "1.5y", "1ns", "4000000000y"] {
            assert!(interval_arg(text).is_err(), "{text}");
        }
    }
}
