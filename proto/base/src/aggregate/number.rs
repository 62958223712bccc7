//! How aggregates read a column's values as numbers.

use crate::value::{Number, ValueType};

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
    /// The values are decoded as `float64`.
    Float,
    /// The values are decoded as `int64`.
    Integer,
    /// The values are decoded as `bool`, and count as 0 or 1.
    Bool,
    /// The values are decoded with [`Number::from_decimal`].
    Decimal,
    /// The values are decoded as `string`. Such a column has only a count, a first and a last value.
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
