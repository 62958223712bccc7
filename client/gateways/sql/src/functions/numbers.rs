//! Arithmetic and mathematics. Where a float would become infinite or NaN, PostgreSQL has an error.

use super::casts::numeric_of;
use super::{Arguments, Entry, invalid};
use crate::error::{Error, Result, code};
use crate::types::{ANY_SCALE, Value};
use bigdecimal::num_bigint::BigInt;
use bigdecimal::{BigDecimal, RoundingMode, Signed, ToPrimitive, Zero};

/// Up to this whole exponent, a power of a `numeric` is exact.
const EXACT_EXPONENT_MAX: i64 = 64;

pub(super) const ALL: &[Entry] = &[
    ("+(NUMBER, NUMBER) NUMBER", |a| {
        arithmetic(a, i64::checked_add, |x, y| x + y, |x, y| x + y)
    }),
    ("-(NUMBER, NUMBER) NUMBER", |a| {
        arithmetic(a, i64::checked_sub, |x, y| x - y, |x, y| x - y)
    }),
    ("*(NUMBER, NUMBER) NUMBER", |a| {
        arithmetic(a, i64::checked_mul, |x, y| x * y, |x, y| x * y)
    }),
    ("/(NUMBER, NUMBER) NUMBER", |a| {
        arithmetic(dividing(a)?, i64::checked_div, |x, y| x / y, quotient)
    }),
    ("%(INT, INT) INT", remainder),
    ("%(numeric, numeric) numeric", remainder),
    ("mod(INT, INT) INT", remainder),
    ("mod(numeric, numeric) numeric", remainder),
    ("div(numeric, numeric) numeric", |a| {
        Ok(quotient(dividing(a)?[0].numeric(), a[1].numeric()).with_scale(0).into())
    }),
    ("^(float8, float8) float8", power),
    ("^(numeric, numeric) numeric", power),
    ("power(float8, float8) float8", power),
    ("power(numeric, numeric) numeric", power),
    ("&(INT, INT) INT", |a| Ok((a[0].int() & a[1].int()).into())),
    ("|(INT, INT) INT", |a| Ok((a[0].int() | a[1].int()).into())),
    ("#(INT, INT) INT", |a| Ok((a[0].int() ^ a[1].int()).into())),
    (">>(int4, int4) int4", |a| Ok((a[0].int() >> (a[1].int() & 31)).into())),
    (">>(int8, int4) int8", |a| Ok((a[0].int() >> (a[1].int() & 63)).into())),
    ("<<(int4, int4) int4", |a| {
        Ok(i64::from((a[0].int() as i32) << (a[1].int() & 31)).into())
    }),
    ("<<(int8, int4) int8", |a| Ok((a[0].int() << (a[1].int() & 63)).into())),
    ("-(NUMBER) NUMBER", |a| signed(a, i64::checked_neg, |x| -x, |x| -x)),
    ("abs(NUMBER) NUMBER", |a| {
        signed(a, i64::checked_abs, f64::abs, BigDecimal::abs)
    }),
    ("sign(float8) float8", |a| {
        real(a, |x| f64::from(i8::from(x > 0.0) - i8::from(x < 0.0)))
    }),
    ("sign(numeric) numeric", |a| Ok(a[0].numeric().signum().into())),
    ("round(float8) float8", |a| real(a, f64::round_ties_even)),
    ("round(numeric) numeric", |a| rounded(a, RoundingMode::HalfUp)),
    ("round(numeric, int4) numeric", |a| rounded(a, RoundingMode::HalfUp)),
    ("trunc(float8) float8", |a| real(a, f64::trunc)),
    ("trunc(numeric) numeric", |a| rounded(a, RoundingMode::Down)),
    ("trunc(numeric, int4) numeric", |a| rounded(a, RoundingMode::Down)),
    ("floor(float8) float8", |a| real(a, f64::floor)),
    ("floor(numeric) numeric", |a| rounded(a, RoundingMode::Floor)),
    ("ceil(float8) float8", |a| real(a, f64::ceil)),
    ("ceil(numeric) numeric", |a| rounded(a, RoundingMode::Ceiling)),
    ("sqrt(float8) float8", |a| real(a, f64::sqrt)),
    ("sqrt(numeric) numeric", |a| real(a, f64::sqrt)),
    ("cbrt(float8) float8", |a| real(a, f64::cbrt)),
    ("exp(float8) float8", |a| real(a, f64::exp)),
    ("exp(numeric) numeric", |a| real(a, f64::exp)),
    ("ln(float8) float8", |a| real(a, f64::ln)),
    ("ln(numeric) numeric", |a| real(a, f64::ln)),
    ("log(float8) float8", |a| real(a, f64::log10)),
    ("log(numeric) numeric", |a| real(a, f64::log10)),
    ("log(numeric, numeric) numeric", |a| {
        real(a, |base| float(&a[1]).ln() / finite_or_nan(base.ln()))
    }),
    ("sin(float8) float8", |a| real(a, f64::sin)),
    ("cos(float8) float8", |a| real(a, f64::cos)),
    ("tan(float8) float8", |a| real(a, f64::tan)),
    ("asin(float8) float8", |a| real(a, f64::asin)),
    ("acos(float8) float8", |a| real(a, f64::acos)),
    ("atan(float8) float8", |a| real(a, f64::atan)),
    ("atan2(float8, float8) float8", |a| real(a, |y| y.atan2(a[1].float()))),
    ("degrees(float8) float8", |a| real(a, |x| x / 1f64.to_radians())),
    ("radians(float8) float8", |a| real(a, f64::to_radians)),
    ("pi() float8", |_| Ok(std::f64::consts::PI.into())),
    ("width_bucket(float8, float8, float8, int4) int4", width_bucket),
    ("width_bucket(numeric, numeric, numeric, int4) int4", width_bucket),
];

fn out_of_range(a: &Arguments) -> Error {
    let message = format!(
        "the result of {} is undefined or out of the range of {}",
        a.call.name, a.call.result
    );
    Error::new(code::OUT_OF_RANGE, message)
}

fn float(value: &Value) -> f64 {
    match value {
        Value::Numeric(number) => number.to_f64().unwrap_or(f64::NAN),
        other => other.float(),
    }
}

fn finite_or_nan(number: f64) -> f64 {
    if number.is_finite() { number } else { f64::NAN }
}

fn dividing<'a, 'b>(a: &'a Arguments<'b>) -> Result<&'a Arguments<'b>> {
    let is_zero = match &a[1] {
        Value::Int(divisor) => *divisor == 0,
        Value::Float(divisor) => *divisor == 0.0 && !a[0].float().is_nan(),
        divisor => divisor.numeric().is_zero(),
    };
    if is_zero {
        return Err(Error::new(code::DIVISION_BY_ZERO, "division by zero").hint("divide by nullif(divisor, 0)"));
    }
    Ok(a)
}

/// Truncated to one place more than is stored.
fn quotient(dividend: &BigDecimal, divisor: &BigDecimal) -> BigDecimal {
    let (divisor, scale) = divisor.as_bigint_and_scale();
    let places = i64::from(ANY_SCALE) + 1;
    let (digits, _) = dividend.with_scale(places + scale).into_bigint_and_exponent();
    BigDecimal::new(digits / &*divisor, places)
}

fn remainder(a: &Arguments) -> Result<Value> {
    arithmetic(dividing(a)?, |x, y| Some(x.wrapping_rem(y)), |x, y| x % y, |x, y| x % y)
}

fn arithmetic(
    a: &Arguments,
    integers: fn(i64, i64) -> Option<i64>,
    floats: fn(f64, f64) -> f64,
    numerics: fn(&BigDecimal, &BigDecimal) -> BigDecimal,
) -> Result<Value> {
    match (&a[0], &a[1]) {
        (Value::Int(x), Value::Int(y)) => integers(*x, *y).map(Value::Int).ok_or_else(|| out_of_range(a)),
        (Value::Float(_), Value::Float(y)) => real(a, |x| floats(x, *y)),
        (x, y) => Ok(numerics(x.numeric(), y.numeric()).into()),
    }
}

fn signed(
    a: &Arguments,
    integer: fn(i64) -> Option<i64>,
    float: fn(f64) -> f64,
    numeric: fn(&BigDecimal) -> BigDecimal,
) -> Result<Value> {
    match &a[0] {
        Value::Int(x) => integer(*x).map(Value::Int).ok_or_else(|| out_of_range(a)),
        Value::Float(x) => Ok(float(*x).into()),
        x => Ok(numeric(x.numeric()).into()),
    }
}

/// Applies a function of floats to the first argument. For a `numeric`, the result has 15 digits.
fn real(a: &Arguments, function: impl Fn(f64) -> f64) -> Result<Value> {
    let result = function(float(&a[0]));
    if !result.is_finite() && a.values.iter().all(|it| float(it).is_finite()) {
        return Err(out_of_range(a));
    }
    Ok(if matches!(a[0], Value::Numeric(_)) {
        numeric_of(result)?.into()
    } else {
        result.into()
    })
}

fn power(a: &Arguments) -> Result<Value> {
    if let (Value::Numeric(base), Value::Numeric(exponent)) = (&a[0], &a[1])
        && exponent.is_integer()
        && let Some(exponent @ 0..=EXACT_EXPONENT_MAX) = exponent.to_i64()
    {
        let (digits, scale) = base.as_bigint_and_scale();
        return Ok(BigDecimal::new(BigInt::pow(&digits, exponent as u32), scale * exponent).into());
    }
    real(a, |base| base.powf(float(&a[1])))
}

fn rounded(a: &Arguments, mode: RoundingMode) -> Result<Value> {
    let places = a.optional(1).map_or(0, Value::int).clamp(-100, 100);
    Ok(a[0].numeric().with_scale_round(places, mode).into())
}

fn width_bucket(a: &Arguments) -> Result<Value> {
    let count = a[3].int();
    let [value, low, high] = [0, 1, 2].map(|at| float(&a[at]));
    if count <= 0 || low == high || value.is_nan() || !(high - low).is_finite() {
        return Err(invalid(
            "width_bucket needs a number, two different bounds and a positive count",
        ));
    }
    let position = match (&a[0], &a[1], &a[2]) {
        (Value::Numeric(value), Value::Numeric(low), Value::Numeric(high)) => {
            let position = quotient(&((value - low) * count), &(high - low));
            float(&position.with_scale_round(0, RoundingMode::Floor).into())
        }
        _ => (count as f64 * ((value - low) / (high - low))).floor(),
    };
    Ok((position.clamp(-1.0, count as f64) as i64 + 1).into())
}
