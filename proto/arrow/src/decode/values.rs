//! Reads single values from arrays of any supported type.
//!
//! Every array is read in place. Widening numbers would multiply the memory of a batch by up to eight, and expanding
//! dictionaries or views by any amount.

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
use tidemark_base::column_types::ColumnType;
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
    Float32(ScalarBuffer<f32>),
    Float16(ScalarBuffer<<Float16Type as ArrowPrimitiveType>::Native>),
    Int(ScalarBuffer<i64>),
    Int32(ScalarBuffer<i32>),
    Int16(ScalarBuffer<i16>),
    Int8(ScalarBuffer<i8>),
    Unsigned(ScalarBuffer<u64>),
    UInt32(ScalarBuffer<u32>),
    UInt16(ScalarBuffer<u16>),
    UInt8(ScalarBuffer<u8>),
    Bool(BooleanArray),
    Utf8(StringArray),
    LargeUtf8(LargeStringArray),
    Utf8View(StringViewArray),
    Binary(BinaryArray),
    LargeBinary(LargeBinaryArray),
    BinaryView(BinaryViewArray),
    FixedBinary(FixedSizeBinaryArray),
    /// The keys and the values.
    Dictionary(Box<(Values, Values)>),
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
        let data = match array.data_type() {
            DataType::Float64 => Data::Float(same::<Float64Type>(array)),
            DataType::Float32 => Data::Float32(same::<Float32Type>(array)),
            DataType::Float16 => Data::Float16(same::<Float16Type>(array)),
            DataType::Int64 => Data::Int(same::<Int64Type>(array)),
            DataType::Int32 => Data::Int32(same::<Int32Type>(array)),
            DataType::Int16 => Data::Int16(same::<Int16Type>(array)),
            DataType::Int8 => Data::Int8(same::<Int8Type>(array)),
            DataType::UInt64 => Data::Unsigned(same::<UInt64Type>(array)),
            DataType::UInt32 => Data::UInt32(same::<UInt32Type>(array)),
            DataType::UInt16 => Data::UInt16(same::<UInt16Type>(array)),
            DataType::UInt8 => Data::UInt8(same::<UInt8Type>(array)),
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
                Data::Dictionary(Box::new((Values::new(dictionary.keys()), values)))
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
            Data::Float32(values) => Scalar::Float(values[index].into()),
            Data::Float16(values) => Scalar::Float(values[index].into()),
            Data::Int(values) => Scalar::Int(values[index]),
            Data::Int32(values) => Scalar::Int(values[index].into()),
            Data::Int16(values) => Scalar::Int(values[index].into()),
            Data::Int8(values) => Scalar::Int(values[index].into()),
            Data::UInt32(values) => Scalar::Int(values[index].into()),
            Data::UInt16(values) => Scalar::Int(values[index].into()),
            Data::UInt8(values) => Scalar::Int(values[index].into()),
            Data::Unsigned(values) => i64::try_from(values[index]).map_or(Scalar::Huge(values[index]), Scalar::Int),
            Data::Bool(array) => Scalar::Bool(array.value(index)),
            Data::Utf8(array) => Scalar::Text(array.value(index)),
            Data::LargeUtf8(array) => Scalar::Text(array.value(index)),
            Data::Utf8View(array) => Scalar::Text(array.value(index)),
            Data::Binary(array) => Scalar::Binary(array.value(index)),
            Data::LargeBinary(array) => Scalar::Binary(array.value(index)),
            Data::BinaryView(array) => Scalar::Binary(array.value(index)),
            Data::FixedBinary(array) => Scalar::Binary(array.value(index)),
            // Arrow has checked that the keys are in range.
            Data::Dictionary(dictionary) => match dictionary.0.get(index)? {
                Scalar::Int(key) => return dictionary.1.get(key as usize),
                _ => return None,
            },
        })
    }
}

fn is_exact_integer(number: f64) -> bool {
    number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX
}

impl Scalar<'_> {
    /// Converts the scalar to the same value in the type of a column. Fails with `TYPE_MISMATCH` if the type has no
    /// such value.
    #[inline]
    pub(super) fn convert(self, column: ColumnType, family: &str, qualifier: &[u8]) -> Result<Value> {
        let column = match self {
            // pandas turns an integer column with missing values into floats.
            Scalar::Float(number) if column.current == ValueType::Int64 && is_exact_integer(number) => ValueType::Int64,
            Scalar::Float(number) if column.takes_any && column.current == ValueType::Int64 && number.is_finite() => {
                ValueType::Float64
            }
            Scalar::Float(number) => column.type_for(ValueType::Float64, &number.to_be_bytes()),
            Scalar::Int(number) => column.type_for(ValueType::Int64, &number.to_be_bytes()),
            Scalar::Bool(flag) => column.type_for(ValueType::Bool, &[flag.into()]),
            Scalar::Text(text) => column.type_for(ValueType::String, text.as_bytes()),
            Scalar::Binary(_) if column.is_open => ValueType::Bytes,
            Scalar::Binary(bytes) => column.type_for(ValueType::Bytes, bytes),
            Scalar::Huge(_) => column.current,
        };
        let converted = match (self, column) {
            (Scalar::Float(number), ValueType::Float64) => Some(Value::Float64(number)),
            (Scalar::Int(number), ValueType::Int64) => Some(Value::Int64(number)),
            (Scalar::Int(number), ValueType::Float64) => {
                (number as f64 as i128 == i128::from(number)).then_some(Value::Float64(number as f64))
            }
            (Scalar::Float(number), ValueType::Int64) => {
                is_exact_integer(number).then_some(Value::Int64(number as i64))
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
