//! Reads single values from arrays of any supported type.
//!
//! Dictionaries and views are read in place: expanding them would let a small batch take any amount of memory.

use arrow_array::cast::AsArray;
use arrow_array::types::{
    Float16Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type, TimestampMicrosecondType,
    TimestampMillisecondType, TimestampNanosecondType, TimestampSecondType, UInt8Type, UInt16Type, UInt32Type,
    UInt64Type,
};
use arrow_array::{
    Array, ArrowPrimitiveType, BinaryArray, BinaryViewArray, BooleanArray, FixedSizeBinaryArray, LargeBinaryArray,
    LargeStringArray, StringArray, StringViewArray,
};
use arrow_buffer::{NullBuffer, ScalarBuffer};
use arrow_schema::{DataType, TimeUnit};
use bytes::Bytes;
use tidemark_base::value::column_name;
use tidemark_base::{Error, Reason, Result, Value, ValueType};

/// Above this, a float may be the result of rounding an integer.
const EXACT_INTEGER_MAX: f64 = ((1_u64 << 53) - 1) as f64;

/// The values of one field.
#[derive(Debug)]
pub(super) struct Values {
    nulls: Option<NullBuffer>,
    data: Data,
}

#[derive(Debug)]
enum Data {
    Null,
    Float(ScalarBuffer<f64>),
    Int(ScalarBuffer<i64>),
    Unsigned(ScalarBuffer<u64>),
    Bool(BooleanArray),
    Utf8(StringArray),
    LargeUtf8(LargeStringArray),
    Utf8View(StringViewArray),
    Binary(BinaryArray),
    LargeBinary(LargeBinaryArray),
    BinaryView(BinaryViewArray),
    FixedBinary(FixedSizeBinaryArray),
    Dictionary(Vec<usize>, Box<Values>),
}

/// A value that is not null.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scalar<'a> {
    Float(f64),
    Int(i64),
    /// Greater than any `i64`.
    Huge(u64),
    Bool(bool),
    Text(&'a str),
    Binary(&'a [u8]),
}

impl Values {
    /// The decoder has checked the array's type. Timestamps are read as integers in their unit.
    pub(super) fn new(array: &dyn Array) -> Values {
        fn same<T: ArrowPrimitiveType>(array: &dyn Array) -> ScalarBuffer<T::Native> {
            array.as_primitive::<T>().values().clone()
        }
        fn widen<T: ArrowPrimitiveType, U: From<T::Native>>(array: &dyn Array) -> Vec<U> {
            array.as_primitive::<T>().values().iter().map(|n| U::from(*n)).collect()
        }
        let data = match array.data_type() {
            DataType::Float64 => Data::Float(same::<Float64Type>(array)),
            DataType::Float32 => Data::Float(widen::<Float32Type, f64>(array).into()),
            DataType::Float16 => Data::Float(widen::<Float16Type, f64>(array).into()),
            DataType::Int64 => Data::Int(same::<Int64Type>(array)),
            DataType::Int32 => Data::Int(widen::<Int32Type, i64>(array).into()),
            DataType::Int16 => Data::Int(widen::<Int16Type, i64>(array).into()),
            DataType::Int8 => Data::Int(widen::<Int8Type, i64>(array).into()),
            DataType::UInt64 => Data::Unsigned(same::<UInt64Type>(array)),
            DataType::UInt32 => Data::Int(widen::<UInt32Type, i64>(array).into()),
            DataType::UInt16 => Data::Int(widen::<UInt16Type, i64>(array).into()),
            DataType::UInt8 => Data::Int(widen::<UInt8Type, i64>(array).into()),
            DataType::Timestamp(TimeUnit::Second, _) => Data::Int(same::<TimestampSecondType>(array)),
            DataType::Timestamp(TimeUnit::Millisecond, _) => Data::Int(same::<TimestampMillisecondType>(array)),
            DataType::Timestamp(TimeUnit::Microsecond, _) => Data::Int(same::<TimestampMicrosecondType>(array)),
            DataType::Timestamp(TimeUnit::Nanosecond, _) => Data::Int(same::<TimestampNanosecondType>(array)),
            DataType::Boolean => Data::Bool(array.as_boolean().clone()),
            DataType::Utf8 => Data::Utf8(array.as_string::<i32>().clone()),
            DataType::LargeUtf8 => Data::LargeUtf8(array.as_string::<i64>().clone()),
            DataType::Utf8View => Data::Utf8View(array.as_string_view().clone()),
            DataType::Binary => Data::Binary(array.as_binary::<i32>().clone()),
            DataType::LargeBinary => Data::LargeBinary(array.as_binary::<i64>().clone()),
            DataType::BinaryView => Data::BinaryView(array.as_binary_view().clone()),
            DataType::FixedSizeBinary(_) => Data::FixedBinary(array.as_fixed_size_binary().clone()),
            DataType::Dictionary(..) if !array.as_any_dictionary().values().is_empty() => {
                let dictionary = array.as_any_dictionary();
                let values = Values::new(dictionary.values().as_ref());
                Data::Dictionary(dictionary.normalized_keys(), Box::new(values))
            }
            _ => Data::Null,
        };
        let nulls = array.nulls().cloned();
        Values { nulls, data }
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<Scalar<'_>> {
        if self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(index)) {
            return None;
        }
        Some(match &self.data {
            Data::Null => return None,
            Data::Float(values) => Scalar::Float(values[index]),
            Data::Int(values) => Scalar::Int(values[index]),
            Data::Unsigned(values) => i64::try_from(values[index]).map_or(Scalar::Huge(values[index]), Scalar::Int),
            Data::Bool(array) => Scalar::Bool(array.value(index)),
            Data::Utf8(array) => Scalar::Text(array.value(index)),
            Data::LargeUtf8(array) => Scalar::Text(array.value(index)),
            Data::Utf8View(array) => Scalar::Text(array.value(index)),
            Data::Binary(array) => Scalar::Binary(array.value(index)),
            Data::LargeBinary(array) => Scalar::Binary(array.value(index)),
            Data::BinaryView(array) => Scalar::Binary(array.value(index)),
            Data::FixedBinary(array) => Scalar::Binary(array.value(index)),
            Data::Dictionary(keys, values) => return values.get(keys[index]),
        })
    }
}

impl Scalar<'_> {
    /// The same value in the type of a column. Fails with `TYPE_MISMATCH` if there is none.
    #[inline]
    pub(super) fn convert(self, column: ValueType, family: &str, qualifier: &[u8]) -> Result<Value> {
        let converted = match (self, column) {
            (Scalar::Float(number), ValueType::Float64) => Some(Value::Float64(number)),
            (Scalar::Int(number), ValueType::Int64) => Some(Value::Int64(number)),
            (Scalar::Int(number), ValueType::Float64) => {
                (number as f64 as i128 == i128::from(number)).then_some(Value::Float64(number as f64))
            }
            // pandas turns an integer column with missing values into floats.
            (Scalar::Float(number), ValueType::Int64) => {
                (number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX).then_some(Value::Int64(number as i64))
            }
            (Scalar::Bool(flag), ValueType::Bool) => Some(Value::Bool(flag)),
            (Scalar::Text(text), ValueType::String) => Some(Value::String(text.to_owned())),
            (Scalar::Text(text), ValueType::Bytes) => Some(Value::Bytes(Bytes::copy_from_slice(text.as_bytes()))),
            (Scalar::Binary(bytes), ValueType::Bytes) => Some(Value::Bytes(Bytes::copy_from_slice(bytes))),
            (Scalar::Binary(bytes), ValueType::String) => String::from_utf8(bytes.to_vec()).ok().map(Value::String),
            _ => None,
        };
        converted.ok_or_else(|| self.mismatch(column, family, qualifier))
    }

    #[cold]
    fn mismatch(self, column: ValueType, family: &str, qualifier: &[u8]) -> Error {
        let given = match self {
            Scalar::Float(_) => ValueType::Float64,
            Scalar::Int(_) => ValueType::Int64,
            Scalar::Bool(_) => ValueType::Bool,
            Scalar::Text(_) => ValueType::String,
            Scalar::Binary(_) => ValueType::Bytes,
            Scalar::Huge(number) => {
                let name = column_name(family, qualifier);
                let message = format!("the value {number} for column {name} exceeds the range of int64");
                return Error::invalid(Reason::TypeMismatch, message).action("write it as a float or as text");
            }
        };
        column.mismatch(given, family, qualifier)
    }
}
