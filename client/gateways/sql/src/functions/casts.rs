//! Conversions between types.

use super::{Arguments, Body};
use crate::error::{Error, Result, code};
use crate::types::text::{format, parse, parse_numeric};
use crate::types::time::{DAY, MILLENNIUM, in_range};
use crate::types::{ANY_SCALE, Interval, Type, Value, Zone};
use bigdecimal::{BigDecimal, RoundingMode, ToPrimitive};

/// The types between which a value is converted, and the session's time zone.
#[derive(Clone, Copy)]
struct Cast {
    from: Type,
    to: Type,
    zone: Zone,
}

type Convert = fn(&Value, Cast) -> Result<Value>;

/// The body of a function that converts its argument to the type of its result.
pub fn body(from: Type, to: Type) -> Result<Body> {
    conversion(from, to)?;
    Ok(|a: &Arguments| {
        let cast = Cast {
            from: a.call.parameters[0],
            to: a.call.result,
            zone: a.call.zone,
        };
        conversion(cast.from, cast.to)?(&a[0], cast)
    })
}

/// With 15 digits, as in PostgreSQL, so that 0.1 + 0.2 becomes 0.3.
pub fn numeric_of(float: f64) -> Result<BigDecimal> {
    let number = parse_numeric(&format!("{float:.14e}"));
    number.ok_or_else(|| Error::unsupported(format_args!("{float} as a numeric")))
}

/// Fails for a type whose text could differ from PostgreSQL's.
pub fn check_text(of: Type) -> Result<()> {
    match of.element().unwrap_or(of) {
        Type::Numeric(ANY_SCALE) => {
            Err(Error::unsupported("the text of a numeric without fixed decimal places").hint("use round(value, 2)"))
        }
        Type::Json => Err(Error::unsupported("the text of a JSON value").hint("take a field out with ->>")),
        _ => Ok(()),
    }
}

/// `timestamp(3)`, with the unit as the second argument. A half is rounded away from PostgreSQL's epoch.
pub fn round_time(a: &Arguments) -> Result<Value> {
    let (since, unit) = (in_range(a[0].int())? - MILLENNIUM, a[1].int());
    Ok((MILLENNIUM + since.signum() * ((since.abs() + unit / 2) / unit * unit)).into())
}

fn integer(number: Option<i64>, to: Type) -> Result<Value> {
    let error = || Error::new(code::OUT_OF_RANGE, format!("a value is out of the range of {to}"));
    number.map(Value::Int).ok_or_else(error)
}

fn conversion(from: Type, to: Type) -> Result<Convert> {
    use Type::{Array, Bool, Bytea, Date, Float8, Int4, Json, Numeric, Text, Time, Timestamp, Timestamptz};
    let is_whole = |of: Type| of.is_integer() || of.is_oid();
    Ok(match (from, to) {
        (Text, _) => |value, cast| parse(value.text(), cast.to, cast.zone),
        (Bool, Text) => |value, _| Ok(value.bool().to_string().into()),
        // An untyped column holds decimal text more often than bytes that anyone wants in hexadecimal.
        (Bytea, Text) => {
            return Err(Error::unsupported("a cast of bytea to text").hint("use convert_from(value, 'UTF8')"));
        }
        (_, Text) => {
            check_text(from)?;
            |value, cast| Ok(format(value, cast.from, cast.zone)?.into())
        }
        (Numeric(_), Numeric(_)) | (Json, Json) => |value, _| Ok(value.clone()),
        _ if is_whole(from) && is_whole(to) => |value, _| Ok(value.clone()),
        (_, Float8) if from.is_integer() => |value, _| Ok((value.int() as f64).into()),
        (_, Numeric(_)) if from.is_integer() => |value, _| Ok(BigDecimal::from(value.int()).into()),
        (Float8, _) if to.is_integer() => |value, cast| integer(value.float().round_ties_even().to_i64(), cast.to),
        (Float8, Numeric(_)) => |value, _| Ok(numeric_of(value.float())?.into()),
        (Numeric(_), Float8) => |value, cast| parse(&value.numeric().to_scientific_notation(), Float8, cast.zone),
        (Numeric(_), _) if to.is_integer() => |value, cast| {
            integer(
                value.numeric().with_scale_round(0, RoundingMode::HalfUp).to_i64(),
                cast.to,
            )
        },
        (Bool, Int4) => |value, _| Ok(i64::from(value.bool()).into()),
        (Int4, Bool) => |value, _| Ok((value.int() != 0).into()),
        (Date | Timestamp | Timestamptz, Date | Timestamp | Timestamptz) | (Timestamp | Timestamptz, Time) => {
            convert_time
        }
        (Time, Type::Interval) => |value, _| Ok(Interval::new(0, 0, value.int()).into()),
        (Array(from), Array(to)) => {
            conversion(*from, *to)?;
            convert_array
        }
        _ => return Err(Error::unsupported(format_args!("a cast of {from} to {to}"))),
    })
}

fn convert_time(value: &Value, cast: Cast) -> Result<Value> {
    let Cast { from, to, zone } = cast;
    let local = match from {
        Type::Date => in_range(value.int().saturating_mul(DAY))?,
        Type::Timestamptz => zone.local(value.int())?,
        _ => value.int(),
    };
    Ok(Value::Int(match to {
        Type::Date => in_range(local)?.div_euclid(DAY),
        Type::Time => in_range(local)?.rem_euclid(DAY),
        Type::Timestamptz => zone.instant(local)?,
        _ => local,
    }))
}

fn convert_array(value: &Value, cast: Cast) -> Result<Value> {
    let of_elements = Cast {
        from: cast.from.element().unwrap_or(cast.from),
        to: cast.to.element().unwrap_or(cast.to),
        zone: cast.zone,
    };
    let convert = conversion(of_elements.from, of_elements.to)?;
    let elements = value.elements(cast.from).map(|element| {
        if element.is_null() {
            Ok(element)
        } else {
            convert(&element, of_elements)
        }
    });
    Ok(Value::collect(&elements.collect::<Result<Vec<_>>>()?, of_elements.to)?.into())
}
