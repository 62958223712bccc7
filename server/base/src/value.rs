//! Value types: what a column holds, how each type is stored, and its text form (ADR 24).
//!
//! | type | stored as | text |
//! |---|---|---|
//! | `bytes` | itself; the default, also called untyped | itself |
//! | `float64` | IEEE 754 double, 8 bytes, big endian | `21.5`, `1e-7`, `NaN`, `Infinity`, `-Infinity` |
//! | `int64` | two's complement, 8 bytes, big endian | `-42` |
//! | `bool` | one byte, 0 or 1 | `true`, `false` |
//! | `string` | UTF-8 | itself |

use crate::Reason;
use crate::error::{Error, Result};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use strum::{Display, EnumIter, EnumString, FromRepr, IntoStaticStr};

/// The type of a column's values. The discriminant is its code in the schema format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Display, EnumIter, EnumString, FromRepr, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum ValueType {
    /// Any bytes.
    #[default]
    Bytes = 0,
    /// A 64-bit floating-point number, including NaN and the infinities.
    Float64 = 1,
    /// A 64-bit signed integer.
    Int64 = 2,
    /// True or false.
    Bool = 3,
    /// UTF-8 text.
    String = 4,
}

impl ValueType {
    /// True if `stored` is the stored form of a value of this type.
    #[inline]
    pub fn accepts(self, stored: &[u8]) -> bool {
        match self {
            ValueType::Bytes => true,
            ValueType::Float64 | ValueType::Int64 => stored.len() == 8,
            ValueType::Bool => matches!(stored, [0 | 1]),
            ValueType::String => std::str::from_utf8(stored).is_ok(),
        }
    }

    /// Decodes a stored value. Returns `None` unless the type [accepts](ValueType::accepts) it.
    pub fn decode(self, stored: &Bytes) -> Option<Value> {
        Some(match self {
            ValueType::Bytes => Value::Bytes(stored.clone()),
            ValueType::Float64 => Value::Float64(f64::from_be_bytes(stored[..].try_into().ok()?)),
            ValueType::Int64 => Value::Int64(i64::from_be_bytes(stored[..].try_into().ok()?)),
            ValueType::Bool => Value::Bool(self.accepts(stored).then(|| stored[0] == 1)?),
            ValueType::String => Value::String(std::str::from_utf8(stored).ok()?.to_owned()),
        })
    }

    /// Parses the text form. Fails with `TYPE_MISMATCH`, also for a number that is too large for the type.
    pub fn parse(self, text: &str) -> Result<Value> {
        let word = text.trim();
        let value = match self {
            ValueType::Bytes => Some(Value::Bytes(Bytes::copy_from_slice(text.as_bytes()))),
            ValueType::String => Some(Value::String(text.to_owned())),
            ValueType::Int64 => word.parse().ok().map(Value::Int64),
            ValueType::Bool => word.to_ascii_lowercase().parse().ok().map(Value::Bool),
            ValueType::Float64 => {
                // `1e999` would otherwise become infinity.
                let in_range = |number: &f64| number.is_finite() || !word.contains(|c: char| c.is_ascii_digit());
                word.parse().ok().filter(in_range).map(Value::Float64)
            }
        };
        value.ok_or_else(|| {
            let shown: String = text.chars().take(40).collect();
            Error::invalid(Reason::TypeMismatch, format!("{shown:?} is not a value of type {self}"))
                .action("check the column's type with `tidemark table describe`")
        })
    }
}

/// A typed value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// See [`ValueType::Bytes`].
    Bytes(Bytes),
    /// See [`ValueType::Float64`].
    Float64(f64),
    /// See [`ValueType::Int64`].
    Int64(i64),
    /// See [`ValueType::Bool`].
    Bool(bool),
    /// See [`ValueType::String`].
    String(String),
}

impl Value {
    /// The value's type.
    pub fn value_type(&self) -> ValueType {
        match self {
            Value::Bytes(_) => ValueType::Bytes,
            Value::Float64(_) => ValueType::Float64,
            Value::Int64(_) => ValueType::Int64,
            Value::Bool(_) => ValueType::Bool,
            Value::String(_) => ValueType::String,
        }
    }

    /// Calls `use_bytes` with the stored form, without allocating.
    #[inline]
    pub fn with_stored<T>(&self, use_bytes: impl FnOnce(&[u8]) -> T) -> T {
        match self {
            Value::Bytes(bytes) => use_bytes(bytes),
            Value::Float64(number) => use_bytes(&number.to_be_bytes()),
            Value::Int64(number) => use_bytes(&number.to_be_bytes()),
            Value::Bool(flag) => use_bytes(&[u8::from(*flag)]),
            Value::String(text) => use_bytes(text.as_bytes()),
        }
    }
}

/// The text form. A float has the fewest digits that parse back to it. Bytes that are not UTF-8 are shown lossily.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Bytes(bytes) => f.write_str(&String::from_utf8_lossy(bytes)),
            Value::Float64(f64::INFINITY) => f.write_str("Infinity"),
            Value::Float64(f64::NEG_INFINITY) => f.write_str("-Infinity"),
            Value::Float64(number) => write!(f, "{number:?}"),
            Value::Int64(number) => write!(f, "{number}"),
            Value::Bool(flag) => write!(f, "{flag}"),
            Value::String(text) => f.write_str(text),
        }
    }
}

/// The types of a family's columns. They never change after the family is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnTypes {
    /// The type of every column without an override.
    pub default: ValueType,
    /// The columns of another type, by qualifier. At most [`crate::limits::TYPE_OVERRIDES_MAX`].
    pub overrides: BTreeMap<Bytes, ValueType>,
}

impl ColumnTypes {
    /// The same type for all columns.
    pub fn all(default: ValueType) -> ColumnTypes {
        ColumnTypes {
            default,
            overrides: BTreeMap::new(),
        }
    }

    /// The type of one column.
    #[inline]
    pub fn of(&self, qualifier: &[u8]) -> ValueType {
        self.overrides.get(qualifier).copied().unwrap_or(self.default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_their_text_and_stored_forms() {
        let floats = [0.1, -0.0, 1e-7, 1e300, f64::INFINITY, f64::NEG_INFINITY].map(Value::Float64);
        let others = [
            Value::Int64(i64::MIN),
            Value::Bool(true),
            Value::String(" é ".to_owned()),
        ];
        for value in floats.into_iter().chain(others) {
            let value_type = value.value_type();
            assert_eq!(value_type.parse(&value.to_string()).unwrap(), value);
            let stored = value.with_stored(Bytes::copy_from_slice);
            assert_eq!(value_type.decode(&stored), Some(value));
        }
    }

    #[test]
    fn text_that_does_not_fit_the_type_is_rejected() {
        for (value_type, text) in [
            (ValueType::Float64, "1e999"),
            (ValueType::Float64, "2,5"),
            (ValueType::Float64, ""),
            (ValueType::Int64, "1.5"),
            (ValueType::Int64, "9223372036854775808"),
            (ValueType::Bool, "2"),
        ] {
            assert_eq!(value_type.parse(text).unwrap_err().reason(), Reason::TypeMismatch);
        }
    }
}
