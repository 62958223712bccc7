//! [`Interval`], and its text.

use super::time::{DAY, HOUR, MINUTE, SECOND, out_of_range, unit, unit_micros};
use crate::error::Result;
use regex::Regex;
use std::fmt;
use std::sync::LazyLock;

const MONTH_DAYS: i64 = 30;

/// A clock time, or a number with an optional unit.
static PART: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^\s*([+-]?)(?:([0-9]+):([0-5]?[0-9])(?::([0-5]?[0-9](?:\.[0-9]+)?))?|([0-9]*\.?[0-9]+)\s*([a-z]*))")
        .expect("the pattern is valid")
});

/// The three parts are separate, because months and days have no fixed length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interval {
    pub months: i64,
    pub days: i64,
    pub micros: i64,
}

impl Interval {
    pub fn new(months: i64, days: i64, micros: i64) -> Interval {
        Interval { months, days, micros }
    }

    /// Whole days and the rest, like the difference between two times.
    pub fn of_length(micros: i64) -> Interval {
        Interval::new(0, micros / DAY, micros % DAY)
    }

    /// The microseconds by which intervals are compared.
    pub fn length(self) -> i64 {
        (self.months * MONTH_DAYS + self.days)
            .saturating_mul(DAY)
            .saturating_add(self.micros)
    }

    pub fn negated(self) -> Interval {
        Interval::new(-self.months, -self.days, -self.micros)
    }

    pub fn plus(self, other: Interval) -> Interval {
        let micros = self.micros.saturating_add(other.micros);
        Interval::new(self.months + other.months, self.days + other.days, micros)
    }

    /// Multiplies or divides each part. A fraction of a month becomes days, and one of a day becomes time.
    pub fn scaled(self, scale: impl Fn(f64) -> f64) -> Result<Interval> {
        let to_micro = |number: f64| (number * 1e6).round_ties_even() / 1e6;
        let (months, days) = (scale(self.months as f64), scale(self.days as f64));
        let spilled_days = to_micro(months.fract() * MONTH_DAYS as f64);
        let seconds = to_micro((days.fract() + spilled_days.fract()) * (DAY / SECOND) as f64);
        let whole_days = (seconds / (DAY / SECOND) as f64).trunc();
        let micros = scale(self.micros as f64) + (seconds - whole_days * (DAY / SECOND) as f64) * 1e6;
        let days = days.trunc() + spilled_days.trunc() + whole_days;
        if !(months.abs() < 2e9 && days.abs() < 2e9 && micros.abs() < 9e18) {
            return Err(out_of_range());
        }
        Ok(Interval::new(
            months as i64,
            days as i64,
            micros.round_ties_even() as i64,
        ))
    }

    /// Reads `1 day 02:30`, `1.5h`, `5 minutes ago` or `PT5M`.
    pub fn parse(text: &str) -> Option<Interval> {
        let text = text.trim().to_lowercase();
        if let Some(rest) = text.strip_prefix('p') {
            let (date, time) = rest.split_once('t').unwrap_or((rest, ""));
            return Interval::parse(&format!("{} {time}", date.replace('m', "mon")));
        }
        if let Some(rest) = text.strip_suffix(" ago") {
            return Interval::parse(rest).map(Interval::negated);
        }
        let (mut rest, mut sum) = (text.trim_start_matches('@'), Interval::default());
        loop {
            let part = PART.captures(rest)?;
            rest = &rest[part.get(0)?.end()..];
            let number = |at| part.get(at).and_then(|it| it.as_str().parse::<f64>().ok());
            let amount = match (number(2), number(5)) {
                (Some(hours), _) => {
                    let seconds = (hours * 60.0 + number(3)?) * 60.0 + number(4).unwrap_or(0.0);
                    Interval::of_unit(seconds, "second")?
                }
                (_, Some(count)) if part[6].is_empty() && rest.is_empty() => Interval::of_unit(count, "second")?,
                (_, count) => Interval::of_unit(count?, unit(&part[6])?)?,
            };
            sum = sum.plus(if &part[1] == "-" { amount.negated() } else { amount });
            if rest.is_empty() {
                return Some(sum);
            }
        }
    }

    fn of_unit(count: f64, unit: &str) -> Option<Interval> {
        let (one, count) = match unit {
            "year" => (
                Interval::new(1, 0, 0),
                count.trunc() * 12.0 + (count.fract() * 12.0).round_ties_even(),
            ),
            "month" => (Interval::new(1, 0, 0), count),
            "week" => (Interval::new(0, 7, 0), count),
            "day" => (Interval::new(0, 1, 0), count),
            _ => (Interval::new(0, 0, unit_micros(unit)?), count),
        };
        one.scaled(|part| part * count).ok()
    }
}

/// `13:05:09.25`, of at least zero microseconds.
pub fn clock(micros: i64) -> String {
    let (hours, minutes, seconds) = (micros / HOUR, micros % HOUR / MINUTE, micros % MINUTE / SECOND);
    let fraction = format!(".{:06}", micros % SECOND);
    format!(
        "{hours:02}:{minutes:02}:{seconds:02}{}",
        fraction.trim_end_matches('0').trim_end_matches('.')
    )
}

/// `1 year 2 mons -3 days +04:05:06`: a part after a negative one has its sign.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut parts, mut plus) = (Vec::new(), "");
        for (count, unit) in [
            (self.months / 12, "year"),
            (self.months % 12, "mon"),
            (self.days, "day"),
        ] {
            if count != 0 {
                let (sign, plural) = (if count > 0 { plus } else { "" }, if count == 1 { "" } else { "s" });
                parts.push(format!("{sign}{count} {unit}{plural}"));
                plus = if count < 0 { "+" } else { "" };
            }
        }
        if self.micros != 0 || parts.is_empty() {
            let sign = if self.micros < 0 { "-" } else { plus };
            parts.push(format!("{sign}{}", clock(self.micros.saturating_abs())));
        }
        f.write_str(&parts.join(" "))
    }
}
