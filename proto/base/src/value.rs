//! Value types: what a column holds, how each type is stored, and its text form (ADR 24).
//!
//! | type | stored as | text |
//! |---|---|---|
//! | `bytes` | itself; the default, also called untyped | itself |
//! | `float64` | IEEE 754 double, 8 bytes, big endian | `21.5`, `1e-7`, `NaN`, `Infinity`, `-Infinity` |
//! | `int64` | two's complement, 8 bytes, big endian | `-42` |
//! | `bool` | one byte, 0 or 1 | `true`, `false` |
//! | `string` | UTF-8 | itself |

pub use crate::column_types::ColumnTypes;

use crate::Reason;
use crate::error::{Error, Result};
use crate::escape::qualifier_in_setting;
use crate::shell::quote;
use bytes::Bytes;
use std::cmp::Ordering;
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

    /// True for `float64` and `int64`.
    pub fn is_numeric(self) -> bool {
        matches!(self, ValueType::Float64 | ValueType::Int64)
    }

    /// True for `string` and `bytes`, whose values are stored as they are and compare bytewise.
    #[inline]
    pub fn is_bytewise(self) -> bool {
        matches!(self, ValueType::String | ValueType::Bytes)
    }

    /// Converts a value of type `given` from its stored form to this type's, using `buffer` if they differ. Returns
    /// `None` unless the value stays the same: bytes are never reinterpreted, and integers are never rounded.
    #[inline]
    pub fn convert<'a>(self, given: ValueType, stored: &'a [u8], buffer: &'a mut [u8; 8]) -> Option<&'a [u8]> {
        if (given, self) == (ValueType::Int64, ValueType::Float64) {
            let integer = i64::from_be_bytes(stored.try_into().ok()?);
            *buffer = (integer as f64).to_be_bytes();
            return (integer as f64 as i128 == i128::from(integer)).then_some(buffer);
        }
        let compatible = given == self || (given.is_bytewise() && self.is_bytewise());
        (compatible && self.accepts(stored)).then_some(stored)
    }

    /// The error for a value of type `given` that cannot be [converted](ValueType::convert) for a column of this type.
    pub fn mismatch(self, given: ValueType, family: &str, qualifier: &[u8]) -> Error {
        let retype = |given| {
            let wanted = if given == ValueType::Bytes {
                ValueType::String
            } else {
                given
            };
            format!("or run: {}", retype_command(family, qualifier, wanted))
        };
        let (what, action) = match (self, given) {
            (ValueType::Float64, ValueType::Int64) => (
                "the integer would be rounded".to_owned(),
                "write it as a float, or to an int64 column".to_owned(),
            ),
            (ValueType::String, ValueType::Bytes) => (
                "the value is not UTF-8".to_owned(),
                "write binary values to a bytes column".to_owned(),
            ),
            (ValueType::Bytes, _) => (
                format!("the value has type {given}"),
                format!(
                    "write it as text, or to a typed family: tidemark table alter TABLE --add-family NAME:type={given}"
                ),
            ),
            _ if given.is_bytewise() => (
                "the value is text or raw bytes".to_owned(),
                format!(
                    "write it as a typed {self} value, without formatting or encoding it; {}",
                    retype(given)
                ),
            ),
            _ => (
                format!("the value has type {given}"),
                format!("convert it to {self}; {}", retype(given)),
            ),
        };
        let column = column_name(family, qualifier);
        Error::invalid(
            Reason::TypeMismatch,
            format!("column {column} has type {self}, but {what}"),
        )
        .object(format!("column {column}"))
        .action(action)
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
            ValueType::Float64 => parse_float(word).map(Value::Float64),
        };
        value.ok_or_else(|| {
            let shown: String = text.chars().take(40).collect();
            Error::invalid(Reason::TypeMismatch, format!("{shown:?} is not a value of type {self}"))
                .action("check the column's type with `tidemark table describe`")
        })
    }
}

/// The command that gives a column a type, for the action of an error.
pub fn retype_command(family: &str, qualifier: &[u8], value_type: impl fmt::Display) -> String {
    // An error's texts have a limited length on the wire, and a shortened name would be that of another column.
    const NAME_BYTES_MAX: usize = 512;
    let mut name = qualifier_in_setting(qualifier);
    if name.len() > NAME_BYTES_MAX {
        name = "QUALIFIER".to_owned();
    }
    let setting = quote(&format!("{family}:type.{name}={value_type}"));
    format!("tidemark table alter TABLE --set-family {setting}")
}

/// `FAMILY:QUALIFIER` for an error message, with the qualifier [shortened](excerpt).
pub fn column_name(family: &str, qualifier: &[u8]) -> String {
    format!("{family}:{}", excerpt(qualifier))
}

/// The start of a key or value in printable form, for an error message.
pub fn excerpt(bytes: &[u8]) -> String {
    let start = &bytes[..bytes.len().min(64)];
    let rest = if start.len() < bytes.len() { "..." } else { "" };
    match std::str::from_utf8(start) {
        Ok(text) if !text.contains(char::is_control) => format!("{text}{rest}"),
        _ => format!("{}{rest}", start.escape_ascii()),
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
    #[inline]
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

macro_rules! value_from {
    ($($source:ty => $variant:ident),*) => {
        $(impl From<$source> for Value {
            #[inline]
            fn from(value: $source) -> Value {
                Value::$variant(value.into())
            }
        })*
    };
}

value_from!(f64 => Float64, i64 => Int64, i32 => Int64, u32 => Int64, bool => Bool);
value_from!(String => String, Bytes => Bytes, Vec<u8> => Bytes);

/// Borrowed text or bytes, which string and bytes columns both accept.
impl<T: AsRef<[u8]> + ?Sized> From<&T> for Value {
    fn from(bytes: &T) -> Value {
        Value::Bytes(Bytes::copy_from_slice(bytes.as_ref()))
    }
}

impl<const N: usize> From<[u8; N]> for Value {
    fn from(bytes: [u8; N]) -> Value {
        Value::from(&bytes)
    }
}

/// An exact integer or a float. `==` tells the two apart and lets a NaN equal itself; [`Number::compare`] is numeric.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    /// An integer. A single value is below 2^64 in magnitude, so no sum can overflow.
    Integer(i128),
    /// A float, possibly infinite. Among aggregates only a sum can be NaN, when it includes both infinities.
    Float(f64),
}

impl PartialEq for Number {
    fn eq(&self, other: &Number) -> bool {
        match (self, other) {
            (Number::Integer(a), Number::Integer(b)) => a == b,
            (Number::Float(a), Number::Float(b)) => a == b || a.to_bits() == b.to_bits(),
            _ => false,
        }
    }
}

impl Eq for Number {}

impl From<i64> for Number {
    #[inline]
    fn from(integer: i64) -> Number {
        Number::Integer(integer.into())
    }
}

impl Number {
    /// Parses text as filters do: exactly if it is an `int64`, and otherwise as a `float64`, which may be `NaN`.
    pub fn parse(text: &[u8]) -> Option<Number> {
        let word = std::str::from_utf8(text).ok()?.trim();
        let integer = word.parse::<i64>().ok().map(Number::from);
        integer.or_else(|| parse_float(word).map(Number::Float))
    }

    /// Reads a stored value of a numeric column, or decimal text of an untyped one.
    #[inline]
    pub fn read(column: ValueType, stored: &[u8]) -> Option<Number> {
        match column {
            ValueType::Float64 => Some(Number::Float(f64::from_be_bytes(stored.try_into().ok()?))),
            ValueType::Int64 => Some(Number::from(i64::from_be_bytes(stored.try_into().ok()?))),
            ValueType::Bytes => Number::parse(stored),
            ValueType::Bool | ValueType::String => None,
        }
    }

    /// Compares exactly, also an integer with a float. Returns `None` if either is NaN.
    #[inline]
    pub fn compare(self, other: Number) -> Option<Ordering> {
        match (self, other) {
            (Number::Integer(a), Number::Integer(b)) => Some(a.cmp(&b)),
            (Number::Float(a), Number::Float(b)) => a.partial_cmp(&b),
            // Rounding preserves order, so only a tie needs a closer look. Then `b` is a whole number.
            (Number::Integer(a), Number::Float(b)) => {
                Some((a as f64).partial_cmp(&b)?.then_with(|| a.cmp(&(b as i128))))
            }
            (Number::Float(_), Number::Integer(_)) => other.compare(self).map(Ordering::reverse),
        }
    }

    /// Parses text such as `-21.5` or `1e3` as aggregates do. Integers below 2^64 in magnitude are exact. Words such as
    /// `inf`, and numbers beyond the range of a float, are not numbers.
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

fn parse_float(word: &str) -> Option<f64> {
    // `1e999` would otherwise become infinity.
    let in_range = |number: &f64| number.is_finite() || !word.contains(|c: char| c.is_ascii_digit());
    word.parse().ok().filter(in_range)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_sets_a_type_has_the_whole_name_or_none() {
        let long = "x".repeat(100);
        let command = retype_command("m", format!("{long} a,b\\").as_bytes(), ValueType::String);
        assert!(
            command.ends_with(&format!(r"'m:type.{long} a\x2cb\\=string'")),
            "{command}"
        );
        assert!(retype_command("m", &[b'x'; 600], ValueType::Bool).ends_with(" m:type.QUALIFIER=bool"));
    }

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
    fn a_value_is_converted_only_if_it_stays_the_same() {
        let convert = |column: ValueType, value: Value| {
            value.with_stored(|stored| {
                let mut buffer = [0; 8];
                let converted = column.convert(value.value_type(), stored, &mut buffer)?;
                column.decode(&Bytes::copy_from_slice(converted))
            })
        };
        assert_eq!(convert(ValueType::Float64, (-3).into()), Some(Value::Float64(-3.0)));
        assert_eq!(convert(ValueType::String, "é".into()), Some("é".to_owned().into()));
        assert_eq!(convert(ValueType::Bytes, "é".to_owned().into()), Some("é".into()));
        for (column, value) in [
            (ValueType::Float64, Value::Int64((1 << 53) + 1)),
            (ValueType::Float64, i64::MAX.into()),
            (ValueType::Float64, "21.50000".into()),
            (ValueType::Int64, 1.5.into()),
            (ValueType::Bool, [1].into()),
            (ValueType::String, [0xff].into()),
            (ValueType::Bytes, 1.5.into()),
        ] {
            assert_eq!(convert(column, value), None, "{column}");
        }
    }

    #[test]
    fn numbers_compare_exactly() {
        use Number::{Float, Integer};
        let ascending = [
            Float(f64::NEG_INFINITY),
            Integer(i64::MIN.into()),
            Float(-0.5),
            Integer(0),
            Float(9_007_199_254_740_992.0),
            Integer((1 << 53) + 1),
            Integer((i64::MAX - 1).into()),
            Integer(i64::MAX.into()),
            Float(9_223_372_036_854_775_808.0),
            Float(f64::INFINITY),
        ];
        for (i, a) in ascending.into_iter().enumerate() {
            assert_eq!(a.compare(Float(f64::NAN)), None);
            for (j, b) in ascending.into_iter().enumerate() {
                assert_eq!(a.compare(b), Some(i.cmp(&j)), "{a:?} {b:?}");
            }
        }
        assert_eq!(Integer(0).compare(Float(-0.0)), Some(Ordering::Equal));
        assert_eq!(Number::parse(b"9007199254740993"), Some(Integer((1 << 53) + 1)));
        assert_eq!(Number::read(ValueType::Bytes, &21.5f64.to_be_bytes()), None);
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
