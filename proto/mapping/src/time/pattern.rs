//! Parses the text of a time: ISO 8601, strftime formats, and numbers since 1970.

use super::TimeUnit;
use clap::ValueEnum;
use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime;
use jiff::fmt::temporal::Pieces;
use std::borrow::Cow;

/// Stands for ISO 8601 and RFC 3339 in a list of formats.
pub(super) const ISO: &str = "ISO 8601";
/// The value of `--time-format` for the serial dates of spreadsheets.
pub(super) const SPREADSHEET: &str = "spreadsheet";

/// What may follow a detected date. One file can have several: spreadsheets omit midnight and zero seconds.
const TIMES_OF_DAY: [&str; 18] = [
    " %H:%M:%S%.f",
    " %H:%M",
    "",
    " %H.%M.%S",
    " %I:%M:%S%.f %p",
    " %I:%M %p",
    " %I:%M:%S%p",
    " %I:%M%p",
    " %H",
    " %H %M",
    " %H %M %S%.f",
    " %H:%M:%S%.f %z",
    " %H:%M:%S%.f %:z",
    " %H:%M:%S%.f%z",
    " %H:%M:%S%.f%:z",
    "T%H:%M:%S%.f",
    " %H:%M %:z",
    " %H:%M %z",
];

/// A parsed time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parsed {
    /// Nanoseconds since 1970.
    Instant(i128),
    /// A time without a zone.
    Local(DateTime),
}

/// The formats that a file's times may have.
#[derive(Clone, Debug)]
pub(super) struct Patterns {
    /// Each format with its number of words.
    formats: Vec<(String, usize)>,
    /// Whether the formats are those of `--time-format`.
    is_given: bool,
    /// Whether the format that matched last is tried first.
    adapts: bool,
}

impl Patterns {
    pub(super) fn given(formats: &[String]) -> Patterns {
        Patterns {
            formats: formats.iter().cloned().map(with_words).collect(),
            is_given: true,
            adapts: false,
        }
    }

    /// ISO 8601, and its date with any time of day.
    pub(super) fn iso() -> Patterns {
        let mut patterns = Patterns::of_date("%Y-%m-%d");
        patterns.formats.insert(0, with_words(ISO.to_owned()));
        patterns
    }

    /// One format of dates with any time of day.
    pub(super) fn of_date(date: &str) -> Patterns {
        Patterns {
            formats: TIMES_OF_DAY.map(|time| with_words(format!("{date}{time}"))).into(),
            is_given: false,
            adapts: true,
        }
    }

    /// Makes the result of parsing independent of earlier times.
    pub(super) fn in_fixed_order(self) -> Patterns {
        Patterns { adapts: false, ..self }
    }

    pub(super) fn is_given(&self) -> bool {
        self.is_given
    }

    /// The first given format, or the detected format that matched last.
    pub(super) fn first(&self) -> &str {
        self.formats.first().map_or(ISO, |(format, _)| format)
    }

    pub(super) fn parse(&mut self, text: &str) -> Option<Parsed> {
        self.parse_exactly(text).or_else(|| self.parse_variant(text))
    }

    fn parse_exactly(&mut self, text: &str) -> Option<Parsed> {
        let parse = |(format, words): &(String, usize)| match format.as_str() {
            ISO => parse_iso(text),
            SPREADSHEET => parse_serial(text).map(Parsed::Local),
            // A space in a format also matches nothing, so `%H %M` would read 130 as 13:00.
            _ if !self.is_given && text.split_ascii_whitespace().count() != *words => None,
            _ => parse_strftime(format, text),
        };
        let mut formats = self.formats.iter().enumerate();
        let (at, parsed) = formats.find_map(|(at, format)| Some((at, parse(format)?)))?;
        if self.adapts {
            self.formats[..=at].rotate_right(1);
        }
        Some(parsed)
    }

    /// Handles what the parsers do not: a trailing `UTC`, a date that is written as its midnight before the time
    /// of day, and 24:00 for the end of a day.
    fn parse_variant(&mut self, text: &str) -> Option<Parsed> {
        if let Some(rest) = text.strip_suffix("UTC").or_else(|| text.strip_suffix("GMT")) {
            return Some(match self.parse_exactly(rest.trim_end())? {
                Parsed::Local(local) => Parsed::Instant(nanos_at(local, 0)),
                instant => instant,
            });
        }
        for midnight in [" 00:00:00 ", "T00:00:00 ", " 00:00 ", " 0:00 ", " 12:00:00 AM "] {
            if let Some((date, time)) = text.split_once(midnight)
                && time.starts_with(|c: char| c.is_ascii_digit())
                && time.contains(':')
            {
                return self.parse_exactly(&format!("{date} {time}"));
            }
        }
        let (date, time) = text.rsplit_once([' ', 'T'])?;
        let zeros = time.strip_prefix("24")?;
        let midnight = format!("{}00{zeros}", &text[..=date.len()]);
        match self.parse_exactly(&midnight)? {
            Parsed::Local(local) if local.time() == Time::midnight() => local.tomorrow().ok().map(Parsed::Local),
            _ => None,
        }
    }
}

fn with_words(format: String) -> (String, usize) {
    let words = format.split_ascii_whitespace().count();
    (format, words)
}

/// Nanoseconds since 1970 of a local time that is `offset_seconds` ahead of UTC.
pub(super) fn nanos_at(local: DateTime, offset_seconds: i32) -> i128 {
    let since_epoch = local.duration_since(DateTime::constant(1970, 1, 1, 0, 0, 0, 0));
    since_epoch.as_nanos() - i128::from(offset_seconds) * 1_000_000_000
}

fn parse_iso(text: &str) -> Option<Parsed> {
    let Ok(pieces) = Pieces::parse(text) else {
        // A number with its unit, as on the command line.
        let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
        return epoch_nanos(number, TimeUnit::from_str(unit, false).ok()?).map(Parsed::Instant);
    };
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    match (pieces.to_numeric_offset(), pieces.time_zone_annotation()) {
        (Some(offset), _) => Some(Parsed::Instant(nanos_at(local, offset.seconds()))),
        (None, None) => Some(Parsed::Local(local)),
        (None, Some(_)) => None,
    }
}

/// Parses days since 30 December 1899, as in `46095.25`. The time of day may follow by itself, as `0.25` or `06:00`,
/// and the date may then be in ISO 8601.
pub(super) fn parse_serial(text: &str) -> Option<DateTime> {
    const START: DateTime = DateTime::constant(1899, 12, 30, 0, 0, 0, 0);
    let (days, time) = text.split_once(' ').unwrap_or((text, "0"));
    let time = if time.contains(':') {
        let Parsed::Local(local) = Patterns::of_date("%Y-%m-%d").parse_exactly(&format!("1970-01-01 {time}"))? else {
            return None;
        };
        nanos_at(local, 0)
    } else {
        days_as_nanos(time)?
    };
    let (start, days) = match days.parse::<Date>() {
        Ok(date) if days.contains('-') => (date.to_datetime(Time::midnight()), 0),
        _ => (START, days_as_nanos(days)?),
    };
    let micros = i64::try_from((days + time) / 1_000).ok()?;
    start.checked_add(SignedDuration::from_micros(micros)).ok()
}

/// Few times of day are exact as a decimal fraction, so this rounds to the millisecond, or with fewer digits than that
/// needs to the second.
fn days_as_nanos(text: &str) -> Option<i128> {
    let nanos = epoch_nanos(text, TimeUnit::S)? * 86_400;
    let digits = text.split_once(['.', ',']).map_or(0, |(_, fraction)| fraction.len());
    let step = if digits >= 8 { 1_000_000 } else { 1_000_000_000 };
    Some((nanos + step / 2) / step * step)
}

fn parse_strftime(format: &str, text: &str) -> Option<Parsed> {
    // Loggers write 00:30 as 30 in an hhmm column.
    let text = match text.rsplit_once(' ') {
        Some((date, time)) if format.ends_with(" %H%M") => Cow::Owned(format!("{date} {time:0>4}")),
        _ => Cow::Borrowed(text),
    };
    let mut fields = strtime::parse(format, &*text).ok()?;
    // `%Y` also accepts the two digits of a day or of a short year.
    if fields.year().is_some_and(|year| year < 1000) {
        return None;
    }
    if fields.month().is_some() && fields.day().is_none() {
        fields.set_day(Some(1)).ok()?;
    }
    if fields.iana_time_zone().is_some() {
        return Some(Parsed::Instant(
            fields.to_zoned_datetime().ok()?.timestamp().as_nanosecond(),
        ));
    }
    if fields.offset().is_some() || fields.timestamp().is_some() {
        return Some(Parsed::Instant(fields.to_timestamp().ok()?.as_nanosecond()));
    }
    fields.to_datetime().ok().map(Parsed::Local)
}

/// Converts a decimal number of `unit`s to nanoseconds, without the rounding of floating point.
pub(super) fn epoch_nanos(text: &str, unit: TimeUnit) -> Option<i128> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    if !text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b',')) {
        return None;
    }
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let mut nanos = i128::from(whole.parse::<u64>().ok()?) * unit.nanos();
    let mut scale = unit.nanos();
    for digit in fraction.chars() {
        scale /= 10;
        nanos += i128::from(digit.to_digit(10)?) * scale;
    }
    Some(sign * nanos)
}
