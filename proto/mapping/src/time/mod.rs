//! Turns a record's time into a timestamp.
//!
//! `pattern` parses one notation, `detect` chooses it from a sample, `columns` finds the fields that hold the time, and
//! `zone` places local times. Every record is parsed with the notation that was chosen, so one that contradicts the
//! sample is an error.

mod columns;
mod detect;
mod pattern;
mod zone;

pub use self::columns::{
    find_time_columns, has_time_names, is_date_or_time, is_time_name, is_time_part_name, may_hold_time, may_name_time,
};
pub use self::zone::Doubts;
pub(crate) use self::{columns::TimeNames, columns::ambiguous_time, zone::zone_arg};

use self::pattern::{Parsed, Patterns, epoch_nanos};
use self::zone::Zone;
use crate::error::{MappingError, Result, ask, excerpt, invalid};
use crate::options::Options;
use clap::ValueEnum;
use std::ops::Range;
use tidemark_base::shell::quote;

/// Nanosecond timestamps below this (March 1973) are far more likely to be in another unit.
const PLAUSIBLE_NANOS_MIN: i128 = 100_000_000_000_000_000;
/// The years 1980 to 2199. A number falls into them in at most one unit.
const PLAUSIBLE_NANOS: Range<i128> = 315_532_800_000_000_000..7_258_118_400_000_000_000;

/// The unit of times that are numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TimeUnit {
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
pub struct Time {
    /// Microseconds since 1970.
    pub micros: i64,
    /// Below 1,000.
    pub nanos: u16,
}

impl Time {
    /// Converts nanoseconds since 1970. Fails if they are negative or too many for a timestamp.
    pub fn from_nanos(nanos: i128) -> Result<Time> {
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

/// Parses the times of records.
pub trait ReadTime {
    /// Parses a time. `series` identifies the records whose order resolves a repeated local time.
    fn read(&mut self, text: &str, series: &[&[u8]]) -> Result<Time>;
}

impl ReadTime for TimeReader {
    fn read(&mut self, text: &str, series: &[&[u8]]) -> Result<Time> {
        TimeReader::read(self, text, series)
    }
}

/// Collects a sample for [`TimeReader::detect`], and returns an arbitrary time.
impl ReadTime for Vec<String> {
    fn read(&mut self, text: &str, _: &[&[u8]]) -> Result<Time> {
        self.push(text.to_owned());
        Time::from_nanos(PLAUSIBLE_NANOS.start)
    }
}

/// Converts a JSON number of seconds, which may have an exponent.
pub(crate) fn seconds_as_nanos(text: &str) -> Option<i128> {
    epoch_nanos(text, TimeUnit::S).or_else(|| epoch_nanos(&text.parse::<f64>().ok()?.to_string(), TimeUnit::S))
}

/// Whether text starts like a date, or is a number that is a plausible time in some unit.
pub(crate) fn looks_like_time(text: &str) -> bool {
    let fits = |unit: &TimeUnit| epoch_nanos(text, *unit).is_some_and(|nanos| PLAUSIBLE_NANOS.contains(&nanos));
    let separators = text
        .bytes()
        .take(10)
        .filter(|byte| matches!(byte, b'-' | b'/' | b'.' | b':'));
    let is_date = text.starts_with(|c: char| c.is_ascii_digit()) && separators.count() >= 2;
    is_date || TimeUnit::value_variants().iter().any(fits)
}

/// Reads the times of one file, in file order, or those of independent messages.
#[derive(Debug)]
pub struct TimeReader {
    patterns: Patterns,
    unit: Option<TimeUnit>,
    /// Whether the format defines numbers as nanoseconds.
    defaults_to_nanos: bool,
    /// The given unit, until the first numbers have confirmed it.
    unchecked_unit: Option<TimeUnit>,
    /// Whether each time is read on its own, so that the result never depends on earlier ones.
    is_stateless: bool,
    /// Whether the mapping has local times, and `--timezone` is missing.
    lacks_zone: bool,
    zone: Zone,
}

impl TimeReader {
    /// A reader for the notation that the flags give, or else for the one of `sample`.
    pub fn detect(options: &Options, sample: &[String]) -> Result<TimeReader> {
        let mut reader = TimeReader::new(options, false);
        if options.time_format.is_empty() && options.time_unit.is_none() && !sample.is_empty() {
            reader.patterns = detect::patterns(sample)?.ok_or_else(|| {
                MappingError::usage(format!(
                    "the format of times such as {} is not known",
                    excerpt(&sample[0])
                ))
                .hint("describe it with --time-format, as in '%d/%m/%Y %H:%M:%S', or choose another --time-column")
            })?;
        }
        reader.check_unit(sample)?;
        Ok(reader)
    }

    /// A reader for InfluxDB's formats, which have RFC 3339 or nanoseconds.
    pub fn influx(options: &Options) -> TimeReader {
        TimeReader::new(options, true)
    }

    /// A reader for messages. It detects nothing, checks the unit of every number, and rejects repeated local times.
    pub(crate) fn stateless(options: &Options, defaults_to_nanos: bool) -> TimeReader {
        let reader = TimeReader::new(options, defaults_to_nanos);
        TimeReader {
            patterns: reader.patterns.in_fixed_order(),
            is_stateless: true,
            zone: Zone::new(options.timezone.clone(), false),
            ..reader
        }
    }

    fn new(options: &Options, defaults_to_nanos: bool) -> TimeReader {
        TimeReader {
            patterns: if options.time_format.is_empty() {
                Patterns::iso()
            } else {
                Patterns::given(&options.time_format)
            },
            unit: options.time_unit,
            defaults_to_nanos,
            unchecked_unit: options.time_unit.filter(|_| !options.force_time_unit),
            is_stateless: false,
            lacks_zone: options.local_times && options.timezone.is_none(),
            zone: Zone::new(options.timezone.clone(), true),
        }
    }

    /// Parses a time. `series` identifies the records whose order resolves a repeated local time.
    pub fn read(&mut self, text: &str, series: &[&[u8]]) -> Result<Time> {
        let text = text.trim();
        if !self.patterns.is_given()
            && let Some(nanos) = epoch_nanos(text, self.unit.unwrap_or(TimeUnit::Ns))
        {
            return self.checked(nanos, || text.to_owned());
        }
        // Some JSON libraries write every large number with an exponent.
        if let Some(unit) = self.unit.filter(|_| text.contains(['e', 'E']))
            && let Some(nanos) = text
                .parse::<f64>()
                .ok()
                .and_then(|number| epoch_nanos(&number.to_string(), unit))
        {
            return self.checked(nanos, || (nanos / unit.nanos()).to_string());
        }
        match self.patterns.parse(text) {
            Some(Parsed::Instant(nanos)) => Time::from_nanos(nanos),
            Some(Parsed::Local(_)) if self.lacks_zone => Err(MappingError::usage(
                "the mapping's times are local, and this one has no UTC offset",
            )
            .hint("give the devices' zone with --timezone")),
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
    pub fn read_number(&mut self, number: i64) -> Result<Time> {
        let nanos = i128::from(number) * self.unit.map_or(1, TimeUnit::nanos);
        self.checked(nanos, || number.to_string())
    }

    /// Fails if the given unit puts most of the first times outside [`PLAUSIBLE_NANOS`], and another reading does not.
    fn check_unit(&mut self, first: &[String]) -> Result<()> {
        let is_number = |text: &&str| epoch_nanos(text, TimeUnit::S).is_some();
        let numbers: Vec<&str> = first.iter().map(String::as_str).filter(is_number).collect();
        let Some(given) = self.unchecked_unit.filter(|_| !numbers.is_empty()) else {
            return Ok(());
        };
        if !self.is_stateless {
            self.unchecked_unit = None;
        }
        let fits = |text: &str, unit| epoch_nanos(text, unit).is_some_and(|nanos| PLAUSIBLE_NANOS.contains(&nanos));
        let fits_most = |unit: &&TimeUnit| numbers.iter().filter(|text| fits(text, **unit)).count() * 2 > numbers.len();
        let Some(example) = numbers
            .iter()
            .find(|text| !fits(text, given))
            .filter(|_| !fits_most(&&given))
        else {
            return Ok(());
        };
        let unit = TimeUnit::value_variants()
            .iter()
            .find(fits_most)
            .and_then(TimeUnit::to_possible_value);
        let instead = match (detect::compact_format(&numbers), unit) {
            (Some(format), _) => format!("--time-format {}", quote(format)),
            (None, Some(unit)) => format!("--time-unit {}", unit.get_name()),
            (None, None) => return Ok(()),
        };
        Err(MappingError::usage(format!(
            "in the given unit, the time {example} is not between 1980 and 2199"
        ))
        .hint(format!(
            "use {instead} instead, or add --force-time-unit if the unit is right"
        )))
    }

    fn checked(&mut self, nanos: i128, text: impl Fn() -> String) -> Result<Time> {
        // InfluxDB's formats have no sample of times.
        if self.unchecked_unit.is_some() && !(self.is_stateless && PLAUSIBLE_NANOS.contains(&nanos)) {
            self.check_unit(&[text()])?;
        }
        if self.unit.is_some() || (self.defaults_to_nanos && nanos >= PLAUSIBLE_NANOS_MIN) {
            return Time::from_nanos(nanos);
        }
        Err(ask_for_unit(&text()))
    }

    /// The format of the last time read, unless it is ISO 8601 or was given.
    pub fn detected_format(&self) -> Option<&str> {
        Some(self.patterns.first()).filter(|first| !self.patterns.is_given() && *first != pattern::ISO)
    }

    /// Whether the order of records decided between the two occurrences of a local time.
    pub fn used_order(&self) -> bool {
        self.zone.used_order()
    }

    /// Whether a local time has been read in a zone whose clocks may go back.
    pub fn follows_order(&self) -> bool {
        self.zone.follows_order()
    }

    /// Stops taking two successive records with the same local time for the two passes through a repeated hour.
    pub fn distrust_pairs(&mut self) {
        self.zone.distrust_pairs();
    }

    /// Ends the file, and returns the repeated hours that the order of its records has not resolved.
    pub fn take_doubts(&mut self) -> Doubts {
        self.zone.take_doubts()
    }

    /// Rejects the times about which an earlier reader of the same file had doubts.
    pub fn refuse(&mut self, doubts: Doubts) {
        self.zone.refuse(doubts);
    }

    /// Whether a time without a zone was read as UTC for lack of `--timezone`.
    pub fn assumed_utc(&self) -> bool {
        self.zone.assumed_utc()
    }
}

/// The error for a time that is a number. It suggests the unit that makes the time plausible, if there is one.
fn ask_for_unit(number: &str) -> MappingError {
    let fits = |unit: &&TimeUnit| epoch_nanos(number, **unit).is_some_and(|nanos| PLAUSIBLE_NANOS.contains(&nanos));
    let unit = TimeUnit::value_variants().iter().find(fits);
    let Some(unit) = unit.and_then(TimeUnit::to_possible_value) else {
        let message = format!("the time {number} is a bare number, and in no unit a time between 1980 and 2199");
        return MappingError::usage(message).hint(
            "if it counts from the start of a recording, convert it to a date; if it counts from 1970, give \
             --time-unit and --force-time-unit",
        );
    };
    let message = format!("the time {number} is a bare number; give its unit since 1970 with --time-unit");
    ask(message, &["--time-unit", unit.get_name()])
}
