//! Recognizes the expressions that group by time.

use crate::scan::is_timestamp;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, Operator};

const SECOND: i64 = 1_000_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// A length in microseconds, such that the expression is constant in each bucket of that length since the Unix epoch.
/// It can then be computed from the start of the bucket. For days that begin at 06:00, the length is six hours.
pub(super) fn length(expr: &Expr, schema: &DFSchema) -> Option<i64> {
    let Expr::ScalarFunction(function) = expr else {
        return None;
    };
    let length = match (function.name(), &function.args[..]) {
        ("date_bin", [stride, time]) if is_timestamp(time) => micros(stride)?,
        ("date_bin", [stride, time, origin]) if is_timestamp(time) => {
            gcd(micros(stride)?, micros(origin)?.checked_abs()?)
        }
        ("date_trunc" | "date_part", [unit, time]) if is_timestamp(time) => {
            let DataType::Timestamp(_, Some(zone)) = time.get_type(schema).ok()? else {
                return None;
            };
            // Since 1980, every time zone has been a multiple of 15 minutes from UTC.
            let in_zone = if ["UTC", "Etc/UTC", "+00:00"].contains(&&*zone) {
                DAY
            } else {
                15 * MINUTE
            };
            in_zone.min(match &*word(unit)? {
                "second" if function.name() == "date_trunc" => SECOND,
                "minute" => MINUTE,
                "hour" => HOUR,
                "day" | "dow" | "week" | "month" | "quarter" | "year" => DAY,
                _ => return None,
            })
        }
        // Grafana's $__timeGroup.
        (
            "floor",
            [
                Expr::BinaryExpr(BinaryExpr {
                    left,
                    op: Operator::Divide,
                    right,
                }),
            ],
        ) if is_epoch(left) => match right.as_literal()? {
            ScalarValue::Float64(Some(seconds)) if seconds.fract() == 0.0 => (*seconds as i64).checked_mul(SECOND)?,
            _ => return None,
        },
        ("floor", [seconds]) if is_epoch(seconds) => SECOND,
        _ => return None,
    };
    (1..=100 * 365 * DAY).contains(&length).then_some(length)
}

pub(super) fn gcd(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

fn is_epoch(expr: &Expr) -> bool {
    let Expr::ScalarFunction(function) = expr else {
        return false;
    };
    let is_of_time =
        matches!(&function.args[..], [unit, time] if is_timestamp(time) && word(unit).as_deref() == Some("epoch"));
    function.name() == "date_part" && is_of_time
}

fn word(expr: &Expr) -> Option<String> {
    Some(expr.as_literal()?.try_as_str()??.to_lowercase())
}

/// A constant interval or time, if it is a whole number of microseconds.
fn micros(expr: &Expr) -> Option<i64> {
    let (days, nanos) = match *expr.as_literal()? {
        ScalarValue::IntervalMonthDayNano(Some(interval)) if interval.months == 0 => {
            (interval.days, interval.nanoseconds)
        }
        ScalarValue::TimestampNanosecond(Some(nanos), _) => (0, nanos),
        _ => return None,
    };
    i64::from(days)
        .checked_mul(DAY)?
        .checked_add(nanos / 1_000)
        .filter(|_| nanos % 1_000 == 0)
}
