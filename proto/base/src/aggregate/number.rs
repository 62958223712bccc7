//! The numbers that aggregates work with, and how a column's values are read as numbers.

use crate::value::{Value, ValueType};
use std::cmp::Ordering;
use std::fmt;

/// An exact integer or a float.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// An integer. A single value is below 2^64 in magnitude, so no sum can overflow.
    Integer(i128),
    /// A float, possibly infinite. Only a sum can be NaN, when it includes both infinities.
    Float(f64),
}

impl Number {
    /// Parses decimal text such as `-21.5` or `1e3`. Integers below 2^64 in magnitude are exact. Words such as `inf`,
    /// and numbers beyond the range of a float, are not numbers.
    pub fn from_decimal(text: &[u8]) -> Option<Number> {
        let text = std::str::from_utf8(text).ok()?.trim();
        match text.parse::<i128>() {
            Ok(integer) if integer.unsigned_abs() <= u128::from(u64::MAX) => Some(Number::Integer(integer)),
            _ => text
                .parse()
                .ok()
                .filter(|float: &f64| float.is_finite())
                .map(Number::Float),
        }
    }

    /// The nearest float.
    pub fn to_f64(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Float(float) => float,
        }
    }

    /// Orders by exact value, and an integer before the equal float, so that no result depends on the order of cells.
    #[inline]
    pub fn total_cmp(self, other: Number) -> Ordering {
        match (self, other) {
            (Number::Integer(a), Number::Integer(b)) => a.cmp(&b),
            (Number::Float(a), Number::Float(b)) => a.total_cmp(&b),
            (Number::Integer(a), Number::Float(b)) => {
                let rounded = (a as f64).total_cmp(&b);
                rounded.then_with(|| a.cmp(&(b as i128))).then(Ordering::Less)
            }
            (Number::Float(_), Number::Integer(_)) => other.total_cmp(self).reverse(),
        }
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Number::Integer(integer) => integer.fmt(f),
            Number::Float(float) => Value::Float64(*float).fmt(f),
        }
    }
}

/// How the values of untyped columns are read as numbers. Typed columns are always read by their type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum NumberForm {
    /// Decimal text: `-21.5`, `1e3`.
    #[default]
    Text,
    /// An IEEE 754 double, eight bytes, big endian.
    Float,
    /// A signed integer, eight bytes, big endian.
    Integer,
}

/// How the values of one column are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoding {
    /// As `float64`.
    Float,
    /// As `int64`.
    Integer,
    /// As `bool`, which counts as 0 or 1.
    Bool,
    /// With [`Number::from_decimal`].
    Decimal,
    /// As `string`, which has only a count, a first and a last value.
    String,
    /// The values are not needed.
    Skip,
}

impl Decoding {
    /// The decoding of a column with this type.
    pub fn of(value_type: ValueType, form: NumberForm) -> Decoding {
        match (value_type, form) {
            (ValueType::Float64, _) | (ValueType::Bytes, NumberForm::Float) => Decoding::Float,
            (ValueType::Int64, _) | (ValueType::Bytes, NumberForm::Integer) => Decoding::Integer,
            (ValueType::Bytes, NumberForm::Text) => Decoding::Decimal,
            (ValueType::Bool, _) => Decoding::Bool,
            (ValueType::String, _) => Decoding::String,
        }
    }

    /// Decodes a stored value. Returns `None` if it is not a number in this decoding.
    #[inline]
    pub fn number(self, stored: &[u8]) -> Option<Number> {
        match (self, stored) {
            (Decoding::Float, _) => Some(Number::Float(f64::from_be_bytes(stored.try_into().ok()?))),
            (Decoding::Integer, _) => Some(Number::Integer(i64::from_be_bytes(stored.try_into().ok()?).into())),
            (Decoding::Bool, [flag @ (0 | 1)]) => Some(Number::Integer((*flag).into())),
            (Decoding::Decimal, _) => Number::from_decimal(stored),
            (Decoding::Bool | Decoding::String | Decoding::Skip, _) => None,
        }
    }
}
