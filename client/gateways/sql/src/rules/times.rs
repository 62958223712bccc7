//! What an expression makes of `timestamp`. One analysis gives both the buckets of an aggregate and the bounds of a
//! scan.

use crate::functions::{Call, finest_unit};
use crate::scan::TIMESTAMP;
use crate::types::time::{DAY, HOUR, MILLENNIUM, MINUTE, SECOND, unit, unit_micros};
use crate::types::{Type, Value, Zone};
use datafusion::logical_expr::Expr;
use std::ops::Range;

/// Since 1980, every zone has been a multiple of this from UTC, and has changed its offset at such a time.
const ZONE_STEP: i64 = 15 * MINUTE;
/// More than a clock has ever been set back.
const SETBACK_MAX: i64 = 25 * HOUR;
const BUCKET_MAX: i64 = 100 * 365 * DAY;
/// The years 1000 to 9000, in which bounds are searched.
const SEARCHED: Range<i64> = -970 * 365 * DAY..7_030 * 365 * DAY;

#[derive(Clone, Copy)]
pub struct Analysis {
    shape: Shape,
    /// If the expression never falls, except when a clock is set back: by how much time that can be.
    setback: Option<i64>,
}

#[derive(Clone, Copy)]
enum Shape {
    /// The time plus an offset. Both the offset and the times at which it changes are multiples of `step`; 0 means
    /// none.
    Moved {
        step: i64,
    },
    /// The time plus an offset, as in `Moved`, but as a number that grows by 1 every `unit` microseconds.
    Counted {
        step: i64,
        unit: i64,
    },
    /// Constant in each bucket of this length since 1970.
    Steps(i64),
    Other,
}

/// `None` unless the expression is a function of `timestamp` and constants.
pub fn analyze(expr: &Expr) -> Option<Analysis> {
    if let Expr::Column(column) = expr {
        return (column.name == TIMESTAMP).then_some(Analysis {
            shape: Shape::Moved { step: 0 },
            setback: Some(0),
        });
    }
    if let Expr::Cast(widening) = expr {
        return analyze(&widening.expr);
    }
    let (call, arguments) = Call::of(expr)?;
    let (at, constants) = split(call, arguments)?;
    let inner = analyze(&arguments[at])?;
    let is_zoned = zone(call, &constants, at) != Some(Zone::UTC);
    let shape = match inner.shape {
        Shape::Moved { step } => of_time(call, &constants, at, if is_zoned { gcd(step, ZONE_STEP) } else { step }),
        Shape::Counted { step, unit } => of_number(call, &constants, at, step, unit),
        same => Some(same),
    };
    let setback = if ascends(call, &constants, at) {
        inner.setback
    } else {
        None
    };
    Some(Analysis {
        shape: shape.unwrap_or(Shape::Other),
        setback: setback.map(|it| if is_zoned { it + SETBACK_MAX } else { it }),
    })
}

impl Analysis {
    /// A length such that the expression can be computed from the start of each bucket. For days that begin at 06:00,
    /// it is six hours.
    pub fn bucket(self) -> Option<i64> {
        match self.shape {
            Shape::Steps(length @ 1..=BUCKET_MAX) => Some(length),
            _ => None,
        }
    }
}

/// The times outside of which `expr` is certainly below `value`, and certainly above it. For `timestamp::date` and
/// March 5 in UTC, they are the midnights before and after that day. `None` is no bound.
pub fn bounds(expr: &Expr, value: &Value) -> Option<[Option<i64>; 2]> {
    let setback = analyze(expr)?.setback?;
    let first_where = |holds: fn(std::cmp::Ordering) -> bool| {
        let holds_at = |time| Some(holds(evaluate(expr, time)?.compare(value)?));
        let (mut before, mut after) = (SEARCHED.start, SEARCHED.end);
        if holds_at(before)? || !holds_at(after)? {
            return None;
        }
        while after - before > 1 {
            let middle = before.midpoint(after);
            *(if holds_at(middle)? { &mut after } else { &mut before }) = middle;
        }
        Some(after)
    };
    let (since, until) = (
        first_where(std::cmp::Ordering::is_ge),
        first_where(std::cmp::Ordering::is_gt),
    );
    Some([since.map(|it| it - setback), until.map(|it| it + setback)])
}

pub fn gcd(a: i64, b: i64) -> i64 {
    if b == 0 { a.abs() } else { gcd(b, a % b) }
}

fn evaluate(expr: &Expr, time: i64) -> Option<Value> {
    let Some((call, arguments)) = Call::of(expr) else {
        return match expr {
            Expr::Column(_) => Some(time.into()),
            // Only a wider scale keeps the value as it is.
            Expr::Cast(widening) if widening.field.data_type().is_decimal() => {
                evaluate(&widening.expr, time).filter(|it| matches!(it, Value::Numeric(_)))
            }
            _ => None,
        };
    };
    let (at, mut values) = split(call, arguments)?;
    values[at] = evaluate(&arguments[at], time)?;
    Value::of_scalar(
        &call.evaluate(&values).ok()?.into_scalar(call.result).ok()?,
        call.result,
    )
    .ok()
}

/// The position of the only argument that is not constant, and the values of the others.
fn split(call: &Call, arguments: &[Expr]) -> Option<(usize, Vec<Value>)> {
    let at = arguments.iter().position(|it| it.as_literal().is_none())?;
    let mut values = vec![Value::Null; arguments.len()];
    for other in (0..arguments.len()).filter(|other| *other != at) {
        let value = Value::of_scalar(arguments[other].as_literal()?, call.parameters[other]).ok();
        values[other] = value.filter(|it| !it.is_null())?;
    }
    Some((at, values))
}

/// The zone that a call depends on. It is UTC if there is none.
fn zone(call: &Call, constants: &[Value], at: usize) -> Option<Zone> {
    let has_instant = call.parameters[at] == Type::Timestamptz || call.result == Type::Timestamptz;
    match (call.name, constants) {
        ("timezone", [Value::Text(name), _]) | ("date_trunc" | "time_bucket", [_, _, Value::Text(name)]) => {
            Zone::named(name).ok()
        }
        ("date_bin" | "time_bucket" | "to_timestamp", _) => Some(Zone::UTC),
        ("extract" | "date_part", [Value::Text(field), _]) if unit(field) == Some("epoch") => Some(Zone::UTC),
        ("+" | "-", [_, Value::Interval(it)]) if it.months == 0 && it.days == 0 => Some(Zone::UTC),
        _ => Some(if has_instant { call.zone } else { Zone::UTC }),
    }
}

fn of_time(call: &Call, constants: &[Value], at: usize, step: i64) -> Option<Shape> {
    let steps = |length: i64| Some(Shape::Steps(gcd(step, length)));
    let of_field = |field: &str| steps(unit_micros(unit(field)?).unwrap_or(DAY));
    match (call.name, at, constants) {
        ("timezone", 1, _) => Some(Shape::Moved { step }),
        ("cast", ..) if matches!(call.result, Type::Timestamp | Type::Timestamptz) => Some(Shape::Moved { step }),
        ("cast", ..) if call.result == Type::Date => steps(DAY),
        ("+" | "-", 0, [_, Value::Interval(it)]) => Some(Shape::Moved {
            step: gcd(gcd(step, DAY), it.micros),
        }),
        ("date_trunc", 1, [Value::Text(field), ..]) => of_field(field),
        ("extract" | "date_part", 1, [Value::Text(field), _]) => match unit(field)? {
            "epoch" => Some(Shape::Counted { step, unit: SECOND }),
            "second" | "millisecond" | "microsecond" => None,
            _ => of_field(field),
        },
        ("to_char", 0, [_, Value::Text(format)]) => steps(finest_unit(format)?),
        ("date_bin" | "time_bucket", 1, [Value::Interval(width), _, rest @ ..]) => {
            let origin = match rest {
                [Value::Int(origin)] => *origin,
                [Value::Interval(offset)] => gcd(DAY, offset.micros),
                _ => MILLENNIUM + 2 * DAY,
            };
            steps(gcd(if width.months == 0 { width.length() } else { DAY }, origin))
        }
        _ => None,
    }
}

/// Grafana's `floor(extract(epoch FROM timestamp) / 600)`.
fn of_number(call: &Call, constants: &[Value], at: usize, step: i64, unit: i64) -> Option<Shape> {
    match (call.name, at, constants) {
        ("/", 0, [_, divisor]) if !call.result.is_integer() => Some(Shape::Counted {
            step,
            unit: unit.checked_mul(positive_integer(divisor)?)?,
        }),
        ("floor", ..) => Some(Shape::Steps(gcd(step, unit))),
        _ => None,
    }
}

/// Whether a greater argument never gives a lesser result, apart from changes of a zone's offset.
fn ascends(call: &Call, constants: &[Value], at: usize) -> bool {
    match (call.name, at, constants) {
        ("cast", ..) => {
            matches!(
                call.result,
                Type::Date | Type::Timestamp | Type::Timestamptz | Type::Float8 | Type::Int4 | Type::Int8
            ) && call.parameters[0] != Type::Text
        }
        // January 30 at 23:00 and January 31 at 01:00 become February 28.
        ("+" | "-", 0, [_, Value::Interval(it)]) => it.months == 0,
        ("+" | "-", 0, _) | ("timezone" | "date_trunc" | "date_bin" | "time_bucket", 1, _) | ("floor" | "ceil", ..) => {
            call.result != Type::Time
        }
        ("*" | "/", 0, [_, factor]) => positive_integer(factor).is_some(),
        ("extract" | "date_part", 1, [Value::Text(field), _]) => {
            matches!(unit(field), Some("epoch" | "year" | "isoyear")) && call.parameters[1] != Type::Interval
        }
        _ => false,
    }
}

fn positive_integer(value: &Value) -> Option<i64> {
    use bigdecimal::ToPrimitive;
    let integer = match value {
        Value::Int(it) => Some(*it),
        Value::Float(it) if it.fract() == 0.0 => it.to_i64(),
        Value::Numeric(it) if it.is_integer() => it.to_i64(),
        _ => None,
    };
    integer.filter(|it| *it > 0)
}
