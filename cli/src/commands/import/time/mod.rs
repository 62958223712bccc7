//! Turns a record's time into a timestamp.
//!
//! `pattern` parses one notation, `detect` chooses it from a sample, `columns` finds the fields that hold the time, and
//! `zone` places local times. Every record is parsed with the notation that was chosen, so one that contradicts the
//! sample is an error.

mod columns;
mod detect;
mod pattern;
mod zone;

pub(super) use self::columns::{find_time_columns, is_time_name};
pub(super) use self::zone::zone_arg;

use self::pattern::{Parsed, Patterns, epoch_nanos};
use self::zone::Zone;
use super::options::{ReadOptions, ask, excerpt, invalid};
use crate::failure::{Failure, Result};
use clap::ValueEnum;

/// Nanosecond timestamps below this (March 1973) are far more likely to be in another unit.
const PLAUSIBLE_NANOS_MIN: i128 = 100_000_000_000_000_000;

/// The unit of times that are numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TimeUnit {
    /// Seconds since 1970
    S,
    /// Milliseconds since 1970
    Ms,
    /// Microseconds since 1970
    Us,
    /// Nanoseconds since 1970
    Ns,
}

impl TimeUnit {
    fn nanos(self) -> i128 {
        match self {
            TimeUnit::S => 1_000_000_000,
            TimeUnit::Ms => 1_000_000,
            TimeUnit::Us => 1_000,
            TimeUnit::Ns => 1,
        }
    }
}

/// A cell's timestamp, and the part of the record's time that it cannot hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Time {
    pub(super) micros: i64,
    /// Below 1,000.
    pub(super) nanos: u16,
}

impl Time {
    pub(super) fn from_nanos(nanos: i128) -> Result<Time> {
        match i64::try_from(nanos / 1_000) {
            _ if nanos < 0 => Err(invalid("the time is before 1970, and timestamps cannot be negative")),
            Ok(micros) => Ok(Time {
                micros,
                nanos: (nanos % 1_000) as u16,
            }),
            Err(_) => Err(invalid("the time is too far in the future").hint("check --time-unit")),
        }
    }
}

/// Reads the times of one file, in file order.
pub(super) struct TimeReader {
    patterns: Patterns,
    unit: Option<TimeUnit>,
    /// Whether the format defines numbers as nanoseconds.
    defaults_to_nanos: bool,
    zone: Zone,
}

impl TimeReader {
    /// A reader for the notation that the flags give, or else for the one of `sample`.
    pub(super) fn detect(options: &ReadOptions, sample: &[String]) -> Result<TimeReader> {
        let mut reader = TimeReader::new(options, false);
        if options.time_format.is_empty() && options.time_unit.is_none() && !sample.is_empty() {
            reader.patterns = detect::patterns(sample)?.ok_or_else(|| {
                Failure::usage(format!(
                    "the format of times such as {} is not known",
                    excerpt(&sample[0])
                ))
                .hint("describe it with --time-format, as in '%d/%m/%Y %H:%M:%S', or choose another --time-column")
            })?;
        }
        Ok(reader)
    }

    /// A reader for InfluxDB's formats, which have RFC 3339 or nanoseconds.
    pub(super) fn influx(options: &ReadOptions) -> TimeReader {
        TimeReader::new(options, true)
    }

    fn new(options: &ReadOptions, defaults_to_nanos: bool) -> TimeReader {
        TimeReader {
            patterns: match options.time_format.is_empty() {
                true => Patterns::iso(),
                false => Patterns::given(&options.time_format),
            },
            unit: options.time_unit,
            defaults_to_nanos,
            zone: Zone::new(options.timezone.clone()),
        }
    }

    /// Parses a time. `series` identifies the records whose order resolves a repeated local time.
    pub(super) fn read(&mut self, text: &str, series: &[&[u8]]) -> Result<Time> {
        let text = text.trim();
        if !self.patterns.is_given()
            && let Some(nanos) = epoch_nanos(text, self.unit.unwrap_or(TimeUnit::Ns))
        {
            return self.checked(nanos, || text.to_owned());
        }
        match self.patterns.parse(text) {
            Some(Parsed::Instant(nanos)) => Time::from_nanos(nanos),
            Some(Parsed::Local(local)) => Time::from_nanos(self.zone.place(local, series)?),
            None if text.is_empty() => Err(invalid("the record has no time")),
            None => Err(invalid(format!(
                "{} is not a time in the format {}",
                excerpt(text),
                self.patterns.first()
            ))),
        }
    }

    /// Converts a time that the format has already parsed as an integer.
    pub(super) fn read_number(&self, number: i64) -> Result<Time> {
        let nanos = i128::from(number) * self.unit.map_or(1, TimeUnit::nanos);
        self.checked(nanos, || number.to_string())
    }

    fn checked(&self, nanos: i128, text: impl Fn() -> String) -> Result<Time> {
        if self.unit.is_some() || (self.defaults_to_nanos && nanos >= PLAUSIBLE_NANOS_MIN) {
            return Time::from_nanos(nanos);
        }
        Err(ask_for_unit(&text()))
    }

    /// The format of the last time read, unless it is ISO 8601 or was given.
    pub(super) fn detected_format(&self) -> Option<&str> {
        Some(self.patterns.first()).filter(|first| !self.patterns.is_given() && *first != pattern::ISO)
    }

    /// Whether a time without a zone was read as UTC for lack of `--timezone`.
    pub(super) fn assumed_utc(&self) -> bool {
        self.zone.assumed_utc()
    }
}

/// The error for a time that is a number. It suggests the unit that puts the time closest to the present.
fn ask_for_unit(number: &str) -> Failure {
    let unit = match number.bytes().take_while(u8::is_ascii_digit).count() {
        ..=11 => "s",
        12..=14 => "ms",
        15..=17 => "us",
        _ => "ns",
    };
    let message = format!("the time {number} is a bare number; give its unit since 1970 with --time-unit");
    ask(message, &["--time-unit", unit])
}
