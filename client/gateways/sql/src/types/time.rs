//! Times as microseconds since 1970. An *instant* is in UTC; a *local* time is what a clock in some zone shows.

use super::Interval;
use crate::error::{Error, Result, code};
use chrono::{DateTime, Datelike, Months, NaiveDate, NaiveDateTime, Offset, TimeZone};
use chrono_tz::{TZ_VARIANTS, Tz};
use std::collections::HashMap;
use std::sync::LazyLock;

pub const SECOND: i64 = 1_000_000;
pub const MINUTE: i64 = 60 * SECOND;
pub const HOUR: i64 = 60 * MINUTE;
pub const DAY: i64 = 24 * HOUR;
/// 2000-01-01, from which PostgreSQL counts.
pub const MILLENNIUM: i64 = 10_957 * DAY;
/// The last year for which the zone database lists daylight saving time.
const LISTED_YEAR_MAX: i32 = 2099;

static ZONES: LazyLock<HashMap<String, Tz>> = LazyLock::new(|| {
    TZ_VARIANTS
        .iter()
        .map(|zone| (zone.name().to_lowercase(), *zone))
        .collect()
});

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Zone(Tz);

impl Zone {
    pub const UTC: Zone = Zone(Tz::UTC);

    /// Offsets and abbreviations are refused. PostgreSQL reads `+02` as west of Greenwich, and `CET` as a fixed offset.
    pub fn named(name: &str) -> Result<Zone> {
        let lower = name.to_lowercase();
        match (&*lower, ZONES.get(&lower)) {
            ("utc" | "gmt" | "z" | "etc/utc", _) => Ok(Zone::UTC),
            (_, Some(zone)) if name.contains('/') => Ok(Zone(*zone)),
            _ => {
                let error = Error::new(
                    code::INVALID_PARAMETER_VALUE,
                    format!("the time zone {name:?} is not known"),
                );
                Err(error.hint("use a name such as Europe/Oslo"))
            }
        }
    }

    pub fn name(self) -> &'static str {
        self.0.name()
    }

    /// Returns the zone's offset at `instant`, in microseconds east of Greenwich.
    pub fn offset(self, instant: i64) -> Result<i64> {
        if self == Zone::UTC {
            return Ok(0);
        }
        let mut time = civil(instant)?;
        if time.year() > LISTED_YEAR_MAX {
            let mut listed = (0..40).filter_map(|back| time.with_year(LISTED_YEAR_MAX - back));
            time = listed.find(|it| it.weekday() == time.weekday()).unwrap_or(time);
        }
        Ok(i64::from(self.0.offset_from_utc_datetime(&time).fix().local_minus_utc()) * SECOND)
    }

    pub fn local(self, instant: i64) -> Result<i64> {
        if is_infinite(instant) {
            return Ok(instant);
        }
        Ok(instant + self.offset(instant)?)
    }

    /// Converts a local time to an instant. As in PostgreSQL, a time that occurs twice is the later instant, and a time
    /// that is skipped is moved forward: in Oslo, 02:30 is 01:30 UTC on both of those days.
    pub fn instant(self, local: i64) -> Result<i64> {
        if is_infinite(local) {
            return Ok(local);
        }
        let after = self.offset(local.saturating_add(DAY))?;
        if self.offset(local - after)? == after {
            return Ok(local - after);
        }
        Ok(local - self.offset(local - DAY)?)
    }

    /// Months and days move the clock, and the rest moves the instant.
    pub fn add(self, mut instant: i64, interval: Interval) -> Result<i64> {
        if is_infinite(instant) {
            return Ok(instant);
        }
        if interval.months != 0 {
            instant = self.instant(add_months(self.local(instant)?, interval.months)?)?;
        }
        if interval.days != 0 {
            instant = self.instant(in_range(
                self.local(instant)?.saturating_add(interval.days.saturating_mul(DAY)),
            )?)?;
        }
        in_range(instant.saturating_add(interval.micros))
    }
}

/// `infinity` or `-infinity`, which can be compared but have no fields.
pub fn is_infinite(time: i64) -> bool {
    time == i64::MAX || time == i64::MIN
}

pub fn out_of_range() -> Error {
    Error::new(code::DATETIME_OVERFLOW, "a time or an interval is out of range")
}

pub fn in_range(time: i64) -> Result<i64> {
    civil(time).map(|_| time)
}

pub fn civil(time: i64) -> Result<NaiveDateTime> {
    Ok(DateTime::from_timestamp_micros(time)
        .ok_or_else(out_of_range)?
        .naive_utc())
}

/// The start of a day.
pub fn midnight(year: i64, month: i64, day: i64) -> Result<i64> {
    let date = || NaiveDate::from_ymd_opt(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?);
    let date = date().filter(|date| date.year() > 0).ok_or_else(out_of_range)?;
    Ok(i64::from(date.to_epoch_days()) * DAY)
}

/// The day is lowered to the last of a shorter month.
pub fn add_months(local: i64, months: i64) -> Result<i64> {
    let count = Months::new(months.unsigned_abs().try_into().map_err(|_| out_of_range())?);
    let time = civil(local)?;
    let moved = if months < 0 {
        time.checked_sub_months(count)
    } else {
        time.checked_add_months(count)
    };
    Ok(moved.ok_or_else(out_of_range)?.and_utc().timestamp_micros())
}

/// A unit of `date_trunc`, `extract` or an interval, by any of its spellings.
pub fn unit(word: &str) -> Option<&'static str> {
    const SPELLINGS: [&[&str]; 12] = [
        &["hour", "hours", "h", "hr", "hrs"],
        &["day", "days", "d"],
        &["minute", "minutes", "m", "min", "mins"],
        &["second", "seconds", "s", "sec", "secs"],
        &["week", "weeks", "w"],
        &["month", "months", "mon", "mons"],
        &["quarter"],
        &["year", "years", "y", "yr", "yrs"],
        &["millisecond", "milliseconds", "ms", "msec", "msecs"],
        &["microsecond", "microseconds", "us", "usec", "usecs"],
        &["decade", "decades"],
        &["century", "centuries"],
    ];
    const FIELDS: [&str; 8] = [
        "epoch",
        "dow",
        "isodow",
        "doy",
        "isoyear",
        "timezone",
        "timezone_hour",
        "timezone_minute",
    ];
    let matches = |spelling: &&str| spelling.eq_ignore_ascii_case(word);
    let found = SPELLINGS.iter().find(|all| all.iter().any(matches));
    found.map(|all| all[0]).or_else(|| FIELDS.into_iter().find(matches))
}

/// The length of a day or a shorter unit.
pub fn unit_micros(unit: &str) -> Option<i64> {
    Some(match unit {
        "microsecond" => 1,
        "millisecond" => 1_000,
        "second" => SECOND,
        "minute" => MINUTE,
        "hour" => HOUR,
        "day" => DAY,
        _ => return None,
    })
}
