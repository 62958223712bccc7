//! Arithmetic on times, their fields, and buckets.

use super::{Arguments, Entry, invalid};
use crate::error::{Error, Result, code};
use crate::types::time::{
    DAY, HOUR, MILLENNIUM, MINUTE, SECOND, add_months, civil, in_range, is_infinite, midnight, out_of_range, unit,
    unit_micros,
};
use crate::types::{Interval, Type, Value, Zone};
use bigdecimal::BigDecimal;
use chrono::Datelike;

/// The first Monday of 2000, at which TimescaleDB's buckets begin.
const MONDAY: i64 = MILLENNIUM + 2 * DAY;
/// What a year counts for in the epoch of an interval.
const YEAR: i64 = 365 * DAY + 6 * HOUR;

pub(super) const ALL: &[Entry] = &[
    ("+(STAMP, interval) STAMP", |a| {
        Ok(a.zone_of(0).add(a[0].int(), a[1].interval())?.into())
    }),
    ("+(interval, STAMP) STAMP", |a| {
        Ok(a.zone_of(1).add(a[1].int(), a[0].interval())?.into())
    }),
    ("-(STAMP, interval) STAMP", |a| {
        Ok(a.zone_of(0).add(a[0].int(), a[1].interval().negated())?.into())
    }),
    ("-(STAMP, STAMP) interval", |a| {
        Ok(Interval::of_length(in_range(a[0].int())? - in_range(a[1].int())?).into())
    }),
    ("+(date, interval) timestamp", |a| {
        Ok(Zone::UTC.add(start(&a[0])?, a[1].interval())?.into())
    }),
    ("+(interval, date) timestamp", |a| {
        Ok(Zone::UTC.add(start(&a[1])?, a[0].interval())?.into())
    }),
    ("-(date, interval) timestamp", |a| {
        Ok(Zone::UTC.add(start(&a[0])?, a[1].interval().negated())?.into())
    }),
    ("+(date, int4) date", |a| Ok((a[0].int() + a[1].int()).into())),
    ("+(int4, date) date", |a| Ok((a[0].int() + a[1].int()).into())),
    ("-(date, int4) date", |a| Ok((a[0].int() - a[1].int()).into())),
    ("-(date, date) int4", |a| Ok((a[0].int() - a[1].int()).into())),
    ("+(date, time) timestamp", |a| Ok((start(&a[0])? + a[1].int()).into())),
    ("+(time, interval) time", |a| {
        Ok((a[0].int() + a[1].interval().micros).rem_euclid(DAY).into())
    }),
    ("-(time, interval) time", |a| {
        Ok((a[0].int() - a[1].interval().micros).rem_euclid(DAY).into())
    }),
    ("-(time, time) interval", |a| {
        Ok(Interval::new(0, 0, a[0].int() - a[1].int()).into())
    }),
    ("+(interval, interval) interval", |a| {
        Ok(a[0].interval().plus(a[1].interval()).into())
    }),
    ("-(interval, interval) interval", |a| {
        Ok(a[0].interval().plus(a[1].interval().negated()).into())
    }),
    ("-(interval) interval", |a| Ok(a[0].interval().negated().into())),
    ("*(interval, float8) interval", |a| {
        Ok(a[0].interval().scaled(|part| part * a[1].float())?.into())
    }),
    ("*(float8, interval) interval", |a| {
        Ok(a[1].interval().scaled(|part| part * a[0].float())?.into())
    }),
    ("/(interval, float8) interval", |a| match a[1].float() {
        0.0 => Err(Error::new(code::DIVISION_BY_ZERO, "division by zero")),
        divisor => Ok(a[0].interval().scaled(|part| part / divisor)?.into()),
    }),
    ("age(STAMP, STAMP) interval", age),
    ("timezone(text, timestamptz) timestamp", |a| {
        Ok(Zone::named(a[0].text())?.local(a[1].int())?.into())
    }),
    ("timezone(text, timestamp) timestamptz", |a| {
        Ok(Zone::named(a[0].text())?.instant(a[1].int())?.into())
    }),
    ("date_trunc(text, STAMP) STAMP", |a| truncate(a, a.zone_of(1))),
    ("date_trunc(text, timestamptz, text) timestamptz", |a| {
        truncate(a, Zone::named(a[2].text())?)
    }),
    ("date_bin(interval, STAMP, STAMP) STAMP", |a| {
        Ok(bin(a[0].interval(), a[1].int(), a[2].int())?.into())
    }),
    ("time_bucket(interval, STAMP) STAMP", |a| {
        Ok(bucket(a[0].interval(), a[1].int())?.into())
    }),
    ("time_bucket(interval, STAMP, STAMP) STAMP", |a| {
        Ok(bin(a[0].interval(), a[1].int(), a[2].int())?.into())
    }),
    ("time_bucket(interval, STAMP, interval) STAMP", |a| {
        let shifted = Zone::UTC.add(a[1].int(), a[2].interval().negated())?;
        Ok(Zone::UTC
            .add(bucket(a[0].interval(), shifted)?, a[2].interval())?
            .into())
    }),
    ("time_bucket(interval, timestamptz, text) timestamptz", |a| {
        let zone = Zone::named(a[2].text())?;
        Ok(zone.instant(bucket(a[0].interval(), zone.local(a[1].int())?)?)?.into())
    }),
    ("extract(text, STAMP) numeric", field),
    ("extract(text, date) numeric", field),
    ("extract(text, time) numeric", field),
    ("extract(text, interval) numeric", field),
    ("date_part(text, STAMP) float8", field),
    ("date_part(text, date) float8", field),
    ("date_part(text, time) float8", field),
    ("date_part(text, interval) float8", field),
    ("to_timestamp(float8) timestamptz", |a| {
        // PostgreSQL rounds after it has subtracted its own epoch.
        let seconds = a[0].float() - (MILLENNIUM / SECOND) as f64;
        Ok(in_range(micros_of(seconds)?.saturating_add(MILLENNIUM))?.into())
    }),
    ("make_date(int4, int4, int4) date", |a| {
        Ok((midnight(a[0].int(), a[1].int(), a[2].int())? / DAY).into())
    }),
    ("make_timestamp(int4, int4, int4, int4, int4, float8) timestamp", |a| {
        Ok(make_time(a)?.into())
    }),
    (
        "make_timestamptz(int4, int4, int4, int4, int4, float8) timestamptz",
        |a| Ok(a.call.zone.instant(make_time(a)?)?.into()),
    ),
    (
        "make_interval(int4, int4, int4, int4, int4, int4, float8) interval",
        |a| {
            let micros = (a[4].int() * HOUR + a[5].int() * MINUTE).saturating_add(micros_of(a[6].float())?);
            Ok(Interval::new(a[0].int() * 12 + a[1].int(), a[2].int() * 7 + a[3].int(), micros).into())
        },
    ),
];

fn start(date: &Value) -> Result<i64> {
    in_range(date.int().saturating_mul(DAY))
}

fn micros_of(seconds: f64) -> Result<i64> {
    if seconds.abs() < 9e12 {
        Ok((seconds * 1e6).round_ties_even() as i64)
    } else {
        Err(out_of_range())
    }
}

fn make_time(a: &Arguments) -> Result<i64> {
    let (hour, minute, micros) = (a[3].int(), a[4].int(), micros_of(a[5].float())?);
    if !(0..24).contains(&hour) || !(0..60).contains(&minute) || !(0..=MINUTE).contains(&micros) {
        return Err(out_of_range());
    }
    Ok(midnight(a[0].int(), a[1].int(), a[2].int())? + hour * HOUR + minute * MINUTE + micros)
}

fn unknown_unit(a: &Arguments) -> Error {
    Error::unsupported(format_args!("the unit {:?} of {}", a[0].text(), a.call.parameters[1]))
}

/// Below a day, the result keeps the offset of the time, so that the hour which occurs twice is two buckets.
fn truncate(a: &Arguments, zone: Zone) -> Result<Value> {
    let (unit, time) = (unit(a[0].text()).ok_or_else(|| unknown_unit(a))?, a[1].int());
    if is_infinite(time) {
        return Ok(time.into());
    }
    let local = zone.local(time)?;
    if let Some(length @ ..DAY) = unit_micros(unit) {
        return Ok((time - local.rem_euclid(length)).into());
    }
    let (date, day) = (civil(local)?, local - local.rem_euclid(DAY));
    let (year, month0) = (i64::from(date.year()), i64::from(date.month0()));
    let truncated = match unit {
        "day" => day,
        "week" => day - i64::from(date.weekday().num_days_from_monday()) * DAY,
        "month" => midnight(year, month0 + 1, 1)?,
        "quarter" => midnight(year, month0 / 3 * 3 + 1, 1)?,
        "year" => midnight(year, 1, 1)?,
        "decade" => midnight(year / 10 * 10, 1, 1)?,
        _ => return Err(unknown_unit(a)),
    };
    Ok(zone.instant(truncated)?.into())
}

fn bin(stride: Interval, time: i64, origin: i64) -> Result<i64> {
    if stride.months != 0 || stride.length() <= 0 {
        return Err(invalid("the length of a bucket must be positive, and without months").hint("use date_trunc"));
    }
    if is_infinite(time) {
        return Ok(time);
    }
    in_range(time.saturating_sub((in_range(time)? - in_range(origin)?).rem_euclid(stride.length())))
}

/// TimescaleDB's `time_bucket`.
fn bucket(width: Interval, time: i64) -> Result<i64> {
    if width.months <= 0 || (width.days, width.micros) != (0, 0) || is_infinite(time) {
        return bin(width, time, MONDAY);
    }
    let date = civil(time)?;
    let months = (i64::from(date.year()) - 2000) * 12 + i64::from(date.month0());
    add_months(MILLENNIUM, months - months.rem_euclid(width.months))
}

/// Subtracts field by field. A day that is borrowed comes from the month of the earlier time.
fn age(a: &Arguments) -> Result<Value> {
    let is_negative = a[0].int() < a[1].int();
    let [later, earlier] = if is_negative { [1, 0] } else { [0, 1] }.map(|at| a.zone_of(at).local(a[at].int()));
    let (later, earlier) = (later?, earlier?);
    let (to, from) = (civil(later)?, civil(earlier)?);
    let mut age = Interval::new(
        i64::from(to.year() - from.year()) * 12 + i64::from(to.month()) - i64::from(from.month()),
        i64::from(to.day()) - i64::from(from.day()),
        later.rem_euclid(DAY) - earlier.rem_euclid(DAY),
    );
    if age.micros < 0 {
        age = age.plus(Interval::new(0, -1, DAY));
    }
    if age.days < 0 {
        age = age.plus(Interval::new(-1, from.num_days_in_month().into(), 0));
    }
    Ok(if is_negative { age.negated() } else { age }.into())
}

fn field(a: &Arguments) -> Result<Value> {
    let unit = unit(a[0].text()).ok_or_else(|| unknown_unit(a))?;
    let found = match a.call.parameters[1] {
        Type::Interval => interval_field(unit, a[1].interval()),
        Type::Time if unit == "epoch" => Some((a[1].int(), 6)),
        Type::Time => clock_field(unit, a[1].int()),
        Type::Date if unit == "epoch" => Some((start(&a[1])? / SECOND, 0)),
        Type::Date => date_field(unit, start(&a[1])?)?.map(|it| (it, 0)),
        of => {
            let (time, local) = (in_range(a[1].int())?, a.zone_of(1).local(a[1].int())?);
            let offset = (of == Type::Timestamptz).then_some(local - time);
            match (unit, offset) {
                ("epoch", _) => Some((time, 6)),
                ("timezone", Some(offset)) => Some((offset / SECOND, 0)),
                ("timezone_hour", Some(offset)) => Some((offset / HOUR, 0)),
                ("timezone_minute", Some(offset)) => Some((offset % HOUR / MINUTE, 0)),
                _ => clock_field(unit, local.rem_euclid(DAY)).or(date_field(unit, local)?.map(|it| (it, 0))),
            }
        }
    };
    let (digits, places) = found.ok_or_else(|| unknown_unit(a))?;
    if a.call.result == Type::Float8 {
        return Ok((digits as f64 / 10f64.powi(places)).into());
    }
    Ok(BigDecimal::new(digits.into(), places.into()).into())
}

/// The digits and the decimal places.
fn clock_field(unit: &str, micros: i64) -> Option<(i64, i32)> {
    Some(match unit {
        "hour" => (micros / HOUR, 0),
        "minute" => (micros % HOUR / MINUTE, 0),
        "second" => (micros % MINUTE, 6),
        "millisecond" => (micros % MINUTE, 3),
        "microsecond" => (micros % MINUTE, 0),
        _ => return None,
    })
}

fn interval_field(unit: &str, Interval { months, days, micros }: Interval) -> Option<(i64, i32)> {
    Some(match unit {
        "epoch" => (
            (months / 12)
                .checked_mul(YEAR)?
                .checked_add(Interval::new(months % 12, days, micros).length())?,
            6,
        ),
        "year" => (months / 12, 0),
        "month" => (months % 12, 0),
        "day" => (days, 0),
        _ => return clock_field(unit, micros),
    })
}

fn date_field(unit: &str, local: i64) -> Result<Option<i64>> {
    let date = civil(local)?;
    Ok(Some(match unit {
        "day" => date.day().into(),
        "dow" => date.weekday().num_days_from_sunday().into(),
        "isodow" => date.weekday().number_from_monday().into(),
        "doy" => date.ordinal().into(),
        "week" => date.iso_week().week().into(),
        "month" => date.month().into(),
        "quarter" => date.quarter().into(),
        "year" if date.year() > 0 => date.year().into(),
        "isoyear" if date.year() > 1 => date.iso_week().year().into(),
        _ => return Ok(None),
    }))
}
