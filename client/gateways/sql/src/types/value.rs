//! [`Value`]: what a function computes with. Its [`Type`] is kept apart.

use super::{ANY_SCALE, Interval, Type};
use crate::error::{Error, Result, code};
use bigdecimal::num_bigint::BigInt;
use bigdecimal::{BigDecimal, RoundingMode, Zero};
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, BooleanArray, ListArray, PrimitiveArray, StringArray, new_empty_array,
};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::concat;
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, Date32Type, Decimal256Type, Field, Float64Type, Int16Type, Int32Type, Int64Type,
    IntervalMonthDayNano, IntervalMonthDayNanoType, Time64MicrosecondType, TimestampMicrosecondType, i256,
};
use datafusion::common::ScalarValue;
use std::cmp::Ordering;
use std::sync::Arc;

/// Leaves room for a sum of ten billion values.
const NUMERIC_DIGITS_MAX: u64 = 66;
/// A smaller quotient would have fewer digits than in PostgreSQL.
const NUMERIC_MAGNITUDE_MIN: i64 = 16 - ANY_SCALE as i64;

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Bool(bool),
    /// An integer, a date in days since 1970, or a time in microseconds since 1970 or since midnight.
    Int(i64),
    Float(f64),
    Numeric(BigDecimal),
    Text(String),
    Bytes(Vec<u8>),
    Interval(Interval),
    Array(ArrayRef),
}

macro_rules! variants {
    ($($variant:ident($native:ty) $accessor:ident -> $returned:ty = |$it:ident| $get:expr;)*) => {$(
        impl From<$native> for Value {
            fn from(native: $native) -> Value {
                Value::$variant(native)
            }
        }

        impl Value {
            /// Panics on another variant, which the types of a function's parameters rule out.
            pub fn $accessor(&self) -> $returned {
                match self {
                    Value::$variant($it) => $get,
                    other => unreachable!("{other:?} is not {}", stringify!($variant)),
                }
            }
        }
    )*};
}

variants! {
    Bool(bool) bool -> bool = |it| *it;
    Int(i64) int -> i64 = |it| *it;
    Float(f64) float -> f64 = |it| *it;
    Numeric(BigDecimal) numeric -> &BigDecimal = |it| it;
    Text(String) text -> &str = |it| it;
    Bytes(Vec<u8>) bytes -> &[u8] = |it| it;
    Interval(Interval) interval -> Interval = |it| *it;
    Array(ArrayRef) array -> &ArrayRef = |it| it;
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(text.to_owned())
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Value {
        value.map_or(Value::Null, Into::into)
    }
}

impl Value {
    pub fn is_null(&self) -> bool {
        matches!(self, Value::Null)
    }

    /// An element of an array whose data type is that of `of`.
    pub fn at(array: &dyn Array, of: Type, at: usize) -> Value {
        // The optimizer passes an untyped NULL to find out what a filter does with one.
        if array.is_null(at) || array.data_type().is_null() {
            return Value::Null;
        }
        match of {
            Type::Bool => array.as_boolean().value(at).into(),
            Type::Int2 => Value::Int(array.as_primitive::<Int16Type>().value(at).into()),
            Type::Int4 => Value::Int(array.as_primitive::<Int32Type>().value(at).into()),
            Type::Date => Value::Int(array.as_primitive::<Date32Type>().value(at).into()),
            Type::Time => array.as_primitive::<Time64MicrosecondType>().value(at).into(),
            Type::Timestamp | Type::Timestamptz => array.as_primitive::<TimestampMicrosecondType>().value(at).into(),
            Type::Float8 => array.as_primitive::<Float64Type>().value(at).into(),
            Type::Numeric(scale) => {
                let bytes = array.as_primitive::<Decimal256Type>().value(at).to_le_bytes();
                BigDecimal::new(BigInt::from_signed_bytes_le(&bytes), scale.into()).into()
            }
            Type::Unknown | Type::Text | Type::Json => array.as_string::<i32>().value(at).into(),
            Type::Bytea => array.as_binary::<i32>().value(at).to_vec().into(),
            Type::Interval => {
                let stored = array.as_primitive::<IntervalMonthDayNanoType>().value(at);
                Interval::new(stored.months.into(), stored.days.into(), stored.nanoseconds / 1_000).into()
            }
            Type::Array(_) => array.as_list::<i32>().value(at).into(),
            _ => array.as_primitive::<Int64Type>().value(at).into(),
        }
    }

    pub fn of_scalar(scalar: &ScalarValue, of: Type) -> Result<Value> {
        Ok(Value::at(&scalar.to_array()?, of, 0))
    }

    pub fn into_scalar(self, of: Type) -> Result<ScalarValue> {
        Ok(ScalarValue::try_from_array(&Value::collect(&[self], of)?, 0)?)
    }

    /// The elements of an array of the type `of`.
    pub fn elements(&self, of: Type) -> impl Iterator<Item = Value> {
        let (array, element) = (self.array(), of.element().unwrap_or(of));
        (0..array.len()).map(move |at| Value::at(array, element, at))
    }

    /// Fails if a value is out of the type's range.
    pub fn collect(values: &[Value], of: Type) -> Result<ArrayRef> {
        let present = || values.iter().map(|value| Some(value).filter(|value| !value.is_null()));
        Ok(match of {
            Type::Bool => Arc::new(BooleanArray::from_iter(present().map(|it| it.map(Value::bool)))),
            Type::Int2 => primitives::<Int16Type>(values, of, |it| it.int().try_into().ok())?,
            Type::Int4 => primitives::<Int32Type>(values, of, |it| it.int().try_into().ok())?,
            Type::Date => primitives::<Date32Type>(values, of, |it| it.int().try_into().ok())?,
            Type::Time => primitives::<Time64MicrosecondType>(values, of, |it| Some(it.int()))?,
            Type::Timestamp | Type::Timestamptz => {
                primitives::<TimestampMicrosecondType>(values, of, |it| Some(it.int()))?
            }
            Type::Float8 => primitives::<Float64Type>(values, of, |it| Some(canonical(it.float())))?,
            Type::Numeric(scale) => primitives::<Decimal256Type>(values, of, |it| fixed_point(it.numeric(), scale))?,
            Type::Unknown | Type::Text | Type::Json => {
                Arc::new(StringArray::from_iter(present().map(|it| it.map(Value::text))))
            }
            Type::Bytea => Arc::new(BinaryArray::from_iter(present().map(|it| it.map(Value::bytes)))),
            Type::Interval => primitives::<IntervalMonthDayNanoType>(values, of, |it| {
                let Interval { months, days, micros } = it.interval();
                let nanos = micros.checked_mul(1_000)?;
                Some(IntervalMonthDayNano::new(
                    months.try_into().ok()?,
                    days.try_into().ok()?,
                    nanos,
                ))
            })?,
            Type::Array(element) => {
                let empty = new_empty_array(&element.data_type());
                let arrays = Vec::from_iter(present().map(|it| &**it.map_or(&empty, Value::array)));
                let lengths = OffsetBuffer::from_lengths(arrays.iter().map(|array| array.len()));
                let elements = if arrays.is_empty() {
                    empty.clone()
                } else {
                    concat(&arrays)?
                };
                let field = Arc::new(Field::new_list_field(element.data_type(), true));
                let nulls = present().map(|it| it.is_some()).collect();
                Arc::new(ListArray::try_new(field, lengths, elements, Some(nulls))?)
            }
            _ => primitives::<Int64Type>(values, of, |it| Some(it.int()))?,
        })
    }

    /// `None` if either is NULL.
    pub fn compare(&self, other: &Value) -> Option<Ordering> {
        Some(match (self, other) {
            (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
            (Value::Int(a), Value::Int(b)) => a.cmp(b),
            (Value::Float(a), Value::Float(b)) => canonical(*a).total_cmp(&canonical(*b)),
            (Value::Numeric(a), Value::Numeric(b)) => a.cmp(b),
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (Value::Bytes(a), Value::Bytes(b)) => a.cmp(b),
            (Value::Interval(a), Value::Interval(b)) => a.length().cmp(&b.length()),
            _ => return None,
        })
    }
}

/// Arrow orders floats by their bits. It then agrees with PostgreSQL, for which -0 is 0 and NaN is greatest.
fn canonical(float: f64) -> f64 {
    if float.is_nan() { f64::NAN } else { float + 0.0 }
}

fn fixed_point(number: &BigDecimal, scale: i8) -> Option<i256> {
    let rounded = number.with_scale_round(scale.into(), RoundingMode::HalfUp);
    let is_tiny = scale == ANY_SCALE && rounded != *number && number.order_of_magnitude() < NUMERIC_MAGNITUDE_MIN;
    if is_tiny || rounded.digits() > NUMERIC_DIGITS_MAX {
        return None;
    }
    let (digits, _) = rounded.into_bigint_and_exponent();
    let mut bytes = [if digits < BigInt::zero() { u8::MAX } else { 0 }; 32];
    let significant = digits.to_signed_bytes_le();
    bytes[..significant.len()].copy_from_slice(&significant);
    Some(i256::from_le_bytes(bytes))
}

fn primitives<T: ArrowPrimitiveType>(
    values: &[Value],
    of: Type,
    native: impl Fn(&Value) -> Option<T::Native>,
) -> Result<ArrayRef> {
    let out_of_range = || Error::new(code::OUT_OF_RANGE, format!("a value is out of the range of {of}"));
    let natives = values.iter().map(|value| match value {
        Value::Null => Ok(None),
        _ => native(value).map(Some).ok_or_else(out_of_range),
    });
    let array: PrimitiveArray<T> = natives.collect::<Result<_>>()?;
    Ok(Arc::new(array.with_data_type(of.data_type())))
}
