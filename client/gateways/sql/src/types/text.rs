//! The text of a value: in a quoted constant, in a cast and in the protocol.

use super::interval::clock;
use super::time::{DAY, HOUR, MINUTE, SECOND, civil, midnight, out_of_range};
use super::{ANY_SCALE, Interval, Type, Value, Zone};
use crate::error::{Error, Result, code};
use bigdecimal::{BigDecimal, RoundingMode};
use chrono::Datelike;
use regex::Regex;
use std::sync::LazyLock;

/// The least that is shown of a quotient, as in PostgreSQL.
const QUOTIENT_PLACES: i64 = 16;
const QUOTIENT_DIGITS: i64 = 20;

/// Each of the date, the time of day and the zone may be missing.
static TIME: LazyLock<Regex> = LazyLock::new(|| {
    let date = r"(?:([0-9]{4})[-/]([0-9]{1,2})[-/]([0-9]{1,2}))?";
    let time = r"(?:(?:^|[ Tt] *)([0-9]{1,2}):([0-5]?[0-9])(?::([0-5]?[0-9])(\.[0-9]+)?)?)?";
    let zone = r" *(?:([+-])([0-9]{1,2})(?::?([0-9]{2}))?(?::([0-9]{2}))?|([A-Za-z][A-Za-z_/-]*))?";
    Regex::new(&format!("^{date}{time}{zone}$")).expect("the pattern is valid")
});

pub fn parse(text: &str, to: Type, zone: Zone) -> Result<Value> {
    let trimmed = text.trim();
    let value = match to {
        Type::Unknown | Type::Text => Some(text.into()),
        Type::Json => serde_json::from_str::<serde::de::IgnoredAny>(text)
            .ok()
            .map(|_| text.into()),
        Type::Bool => match &*trimmed.to_lowercase() {
            "t" | "true" | "y" | "yes" | "on" | "1" => Some(true.into()),
            "f" | "false" | "n" | "no" | "off" | "0" => Some(false.into()),
            _ => None,
        },
        Type::Float8 => {
            let is_named = !trimmed.contains(|c: char| c.is_ascii_digit());
            trimmed
                .parse()
                .ok()
                .filter(|it: &f64| it.is_finite() || is_named)
                .map(Value::Float)
        }
        Type::Numeric(_) => parse_numeric(trimmed).map(Value::Numeric),
        Type::Bytea => match text.strip_prefix("\\x") {
            Some(digits) => hex::decode(digits).ok().map(Value::Bytes),
            None if text.contains('\\') => None,
            None => Some(text.as_bytes().to_vec().into()),
        },
        Type::Date | Type::Time | Type::Timestamp | Type::Timestamptz => parse_time(trimmed, to, zone).map(Value::Int),
        Type::Interval => Interval::parse(text).map(Value::Interval),
        Type::Array(element) => match split_array(trimmed) {
            Some(texts) => {
                let parse =
                    |text: &Option<String>| text.as_ref().map_or(Ok(Value::Null), |it| parse(it, *element, zone));
                Some(Value::collect(&texts.iter().map(parse).collect::<Result<Vec<_>>>()?, *element)?.into())
            }
            None => None,
        },
        _ => trimmed.parse().ok().map(Value::Int),
    };
    value.ok_or_else(|| {
        let error = Error::new(code::INVALID_TEXT, format!("{text:?} is not a valid {to}"));
        error.hint(match to {
            Type::Date | Type::Timestamp | Type::Timestamptz => "write a time as '2026-03-01 14:30:00+01'",
            Type::Interval => "write an interval as '1 day 2 hours' or '01:30:00'",
            Type::Bytea => "write a bytea in hexadecimal, as in '\\x0361'",
            _ => "",
        })
    })
}

/// A huge exponent is refused, because its digits would be written out.
pub fn parse_numeric(text: &str) -> Option<BigDecimal> {
    text.parse()
        .ok()
        .filter(|number: &BigDecimal| number.fractional_digit_count().abs() < 1_000)
}

/// The value is not NULL.
pub fn format(value: &Value, of: Type, zone: Zone) -> Result<String> {
    Ok(match (of, value) {
        (Type::Timestamp | Type::Timestamptz, Value::Int(i64::MAX)) => "infinity".to_owned(),
        (Type::Timestamp | Type::Timestamptz, Value::Int(i64::MIN)) => "-infinity".to_owned(),
        (Type::Date, Value::Int(days)) => format_date(days.saturating_mul(DAY))?,
        (Type::Time, Value::Int(time)) => clock(*time),
        (Type::Timestamp, Value::Int(time)) => format!("{} {}", format_date(*time)?, clock(time.rem_euclid(DAY))),
        (Type::Timestamptz, Value::Int(instant)) => {
            let offset = zone.offset(*instant)?;
            format(&Value::Int(instant + offset), Type::Timestamp, zone)? + &format_offset(offset)
        }
        (_, Value::Null) => "NULL".to_owned(),
        (_, Value::Bool(flag)) => if *flag { "t" } else { "f" }.to_owned(),
        (_, Value::Int(integer)) => integer.to_string(),
        (_, Value::Float(float)) => format_float(*float),
        (_, Value::Numeric(number)) => shown(number, of).to_plain_string(),
        (_, Value::Text(text)) => text.clone(),
        (_, Value::Bytes(bytes)) => format!("\\x{}", hex::encode(bytes)),
        (_, Value::Interval(interval)) => interval.to_string(),
        (_, Value::Array(_)) => {
            let element = |it: Value| {
                let text = format(&it, of.element().unwrap_or(of), zone)?;
                let is_special = |c: char| c.is_ascii_whitespace() || "{},\"\\".contains(c);
                if !it.is_null() && (text.is_empty() || text.eq_ignore_ascii_case("null") || text.contains(is_special))
                {
                    return Ok(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")));
                }
                Ok(text)
            };
            format!(
                "{{{}}}",
                value.elements(of).map(element).collect::<Result<Vec<_>>>()?.join(",")
            )
        }
    })
}

/// A number with the decimal places that clients see.
pub fn shown(number: &BigDecimal, of: Type) -> BigDecimal {
    if of.scale() != ANY_SCALE {
        return number.with_scale_round(of.scale().into(), RoundingMode::HalfUp);
    }
    let places = QUOTIENT_PLACES.max(QUOTIENT_DIGITS - 1 - number.order_of_magnitude());
    let trimmed = number.with_scale_round(places, RoundingMode::HalfUp).normalized();
    trimmed.with_scale(trimmed.fractional_digit_count().max(0))
}

/// `+01`, or `+05:45`.
pub fn format_offset(offset: i64) -> String {
    let sign = if offset < 0 { '-' } else { '+' };
    let text = clock(offset.abs());
    format!("{sign}{}", text.trim_end_matches(":00"))
}

fn format_date(time: i64) -> Result<String> {
    let date = civil(time)?;
    if date.year() < 1 {
        return Err(out_of_range());
    }
    Ok(format!("{:04}-{:02}-{:02}", date.year(), date.month(), date.day()))
}

fn format_float(float: f64) -> String {
    if float.is_infinite() {
        return if float < 0.0 { "-Infinity" } else { "Infinity" }.to_owned();
    }
    if float == 0.0 || float.is_nan() || (1e-4..1e15).contains(&float.abs()) {
        return float.to_string();
    }
    let text = format!("{float:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    format!("{digits}e{:+03}", exponent.parse::<i32>().unwrap_or(0))
}

fn parse_time(text: &str, to: Type, zone: Zone) -> Option<i64> {
    match (to, &*text.to_lowercase()) {
        (Type::Timestamp | Type::Timestamptz, "infinity") => return Some(i64::MAX),
        (Type::Timestamp | Type::Timestamptz, "-infinity") => return Some(i64::MIN),
        (Type::Date | Type::Timestamp | Type::Timestamptz, "epoch") => return Some(0),
        _ => {}
    }
    let parts = TIME.captures(text)?;
    let number = |at| parts.get(at).and_then(|it| it.as_str().parse::<i64>().ok());
    let clock =
        |at| Some(number(at)? * HOUR + number(at + 1).unwrap_or(0) * MINUTE + number(at + 2).unwrap_or(0) * SECOND);
    let fraction = parts.get(7).map_or(Ok(0.0), |it| it.as_str().parse::<f64>()).ok()?;
    let of_day = clock(4).unwrap_or(0) + (fraction * 1e6).round_ties_even() as i64;
    // This also refuses AM, PM and BC.
    let zone = parts.get(12).map_or(Ok(zone), |name| Zone::named(name.as_str())).ok()?;
    if of_day > DAY {
        return None;
    }
    if to == Type::Time {
        return clock(4).map(|_| of_day);
    }
    let day = midnight(number(1)?, number(2)?, number(3)?).ok()?;
    match (to, clock(9)) {
        (Type::Date, _) => Some(day / DAY),
        (Type::Timestamp, _) => Some(day + of_day),
        (_, Some(offset)) => Some(day + of_day + if &parts[8] == "-" { offset } else { -offset }),
        (_, None) => zone.instant(day + of_day).ok(),
    }
}

/// The elements of `{a,"b c",NULL}`.
fn split_array(text: &str) -> Option<Vec<Option<String>>> {
    let mut rest = text.strip_prefix('{')?.strip_suffix('}')?.trim();
    let mut elements = Vec::new();
    while !rest.is_empty() {
        if let Some(quoted) = rest.strip_prefix('"') {
            let (mut element, mut chars) = (String::new(), quoted.chars());
            loop {
                match chars.next()? {
                    '"' => break,
                    '\\' => element.push(chars.next()?),
                    other => element.push(other),
                }
            }
            elements.push(Some(element));
            rest = chars.as_str().trim_start();
        } else {
            let element;
            (element, rest) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
            if element.is_empty() || element.contains(['{', '}', '"', '\\']) {
                return None;
            }
            elements.push(Some(element.trim().to_owned()).filter(|it| !it.eq_ignore_ascii_case("null")));
        }
        if !rest.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start();
        }
    }
    Some(elements)
}
