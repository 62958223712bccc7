//! The serializers that turn a struct into a mutation.

use super::{Names, in_field};
use crate::model::mutation::RowMutation;
use crate::model::time_types::SERDE_NAME;
use crate::model::timestamp::Timestamp;
use bytes::Bytes;
use serde::de::value::Error;
use serde::ser::{Error as _, Impossible, Serialize, SerializeMap, SerializeStruct, Serializer};
use tidemark_base::Value;

/// The usual size of a qualifier and its value.
const CELL_BYTES: usize = 24;

/// Implements the listed methods of `Serializer`, and those of lists and of enums with data, as errors.
macro_rules! refuse {
    ($message:literal: $($method:ident($($argument:ty),*) -> $output:ident;)*) => {
        type SerializeSeq = Impossible<Self::Ok, Error>;
        type SerializeTuple = Impossible<Self::Ok, Error>;
        type SerializeTupleStruct = Impossible<Self::Ok, Error>;
        type SerializeTupleVariant = Impossible<Self::Ok, Error>;
        type SerializeStructVariant = Impossible<Self::Ok, Error>;

        fn serialize_newtype_variant<T>(self, _: &str, _: u32, _: &str, _: &T) -> Result<Self::Ok, Error>
        where
            T: Serialize + ?Sized,
        {
            Err(Error::custom($message))
        }

        refuse! { @each $message:
            serialize_seq(Option<usize>) -> SerializeSeq;
            serialize_tuple(usize) -> SerializeTuple;
            serialize_tuple_struct(&str, usize) -> SerializeTupleStruct;
            serialize_tuple_variant(&str, u32, &str, usize) -> SerializeTupleVariant;
            serialize_struct_variant(&str, u32, &str, usize) -> SerializeStructVariant;
            serialize_unit_struct(&str) -> Ok;
            $($method($($argument),*) -> $output;)*
        }
    };
    (@each $message:literal: $($method:ident($($argument:ty),*) -> $output:ident;)*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<Self::$output, Error> {
            Err(Error::custom($message))
        })*
    };
}

/// Serializes a whole reading.
pub(super) struct Reading(pub(super) Names);

impl Serializer for Reading {
    type Ok = RowMutation;
    type Error = Error;
    type SerializeMap = Fields;
    type SerializeStruct = Fields;

    #[inline]
    fn serialize_struct(self, _: &str, fields: usize) -> Result<Fields, Error> {
        let cells = fields.saturating_sub(2);
        Ok(Fields {
            names: self.0,
            mutation: RowMutation::with_capacity([], cells, cells * CELL_BYTES),
            key: None,
            time: None,
            map_key: String::new(),
        })
    }

    fn serialize_map(self, fields: Option<usize>) -> Result<Fields, Error> {
        self.serialize_struct("", fields.unwrap_or(0))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, inner: &T) -> Result<RowMutation, Error> {
        inner.serialize(self)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, inner: &T) -> Result<RowMutation, Error> {
        inner.serialize(self)
    }

    refuse! { "it is not a struct or a map":
        serialize_bool(bool) -> Ok; serialize_char(char) -> Ok; serialize_f32(f32) -> Ok; serialize_f64(f64) -> Ok;
        serialize_i8(i8) -> Ok; serialize_i16(i16) -> Ok; serialize_i32(i32) -> Ok; serialize_i64(i64) -> Ok;
        serialize_u8(u8) -> Ok; serialize_u16(u16) -> Ok; serialize_u32(u32) -> Ok; serialize_u64(u64) -> Ok;
        serialize_str(&str) -> Ok; serialize_bytes(&[u8]) -> Ok; serialize_none() -> Ok; serialize_unit() -> Ok;
        serialize_unit_variant(&str, u32, &str) -> Ok;
    }
}

pub(super) struct Fields {
    names: Names,
    mutation: RowMutation,
    key: Option<Bytes>,
    time: Option<Timestamp>,
    /// The name of the next value of a map.
    map_key: String,
}

impl Fields {
    #[inline]
    fn add<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        let is_time = name == self.names.time;
        match value.serialize(Field { is_time })? {
            scalar if is_time => self.set_time(scalar),
            scalar if name == self.names.key => self.set_key(scalar),
            Scalar::Value(value) => {
                let unknown = Timestamp::from_micros(0);
                self.mutation
                    .push_put(self.names.family, name.as_bytes(), unknown, &value);
                Ok(())
            }
            Scalar::Absent | Scalar::Time(_) => Ok(()),
        }
    }

    fn set_time(&mut self, scalar: Scalar) -> Result<(), Error> {
        let time = match scalar {
            Scalar::Time(time) => time,
            Scalar::Value(Value::String(text)) => Timestamp::from_rfc3339(&text).map_err(Error::custom)?,
            _ => {
                return Err(Error::custom(
                    "the time must be a Timestamp or RFC 3339 text, because a number has no unit",
                ));
            }
        };
        once(self.time.replace(time))
    }

    fn set_key(&mut self, scalar: Scalar) -> Result<(), Error> {
        let key = match scalar {
            Scalar::Value(Value::String(text)) => text.into(),
            Scalar::Value(Value::Bytes(bytes)) => bytes,
            Scalar::Value(Value::Int64(number)) => number.to_string().into(),
            _ => return Err(Error::custom("the key must be text, bytes or an integer")),
        };
        once(self.key.replace(key))
    }
}

/// A flattened map must not move the reading to another device or time.
fn once<T>(previous: Option<T>) -> Result<(), Error> {
    match previous {
        Some(_) => Err(Error::custom("it occurs twice")),
        None => Ok(()),
    }
}

impl SerializeStruct for Fields {
    type Ok = RowMutation;
    type Error = Error;

    #[inline]
    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
        self.add(name, value).map_err(|error| in_field(name, error))
    }

    fn end(mut self) -> Result<RowMutation, Error> {
        let missing = <Error as serde::de::Error>::missing_field;
        let key = self.key.ok_or_else(|| missing(self.names.key))?;
        let time = self.time.ok_or_else(|| missing(self.names.time))?;
        self.mutation.place(key, time);
        Ok(self.mutation)
    }
}

impl SerializeMap for Fields {
    type Ok = RowMutation;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        let Scalar::Value(Value::String(name)) = key.serialize(Field { is_time: false })? else {
            return Err(Error::custom("the keys of a map must be text"));
        };
        self.map_key = name;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let name = std::mem::take(&mut self.map_key);
        self.add(&name, value).map_err(|error| in_field(&name, error))
    }

    fn end(self) -> Result<RowMutation, Error> {
        SerializeStruct::end(self)
    }
}

enum Scalar {
    Absent,
    Value(Value),
    /// The value of the time field. In any other field, a timestamp is text.
    Time(Timestamp),
}

/// Serializes one field.
struct Field {
    is_time: bool,
}

macro_rules! values {
    ($($method:ident($source:ty) => $variant:ident;)*) => {
        $(#[inline]
        fn $method(self, value: $source) -> Result<Scalar, Error> {
            Ok(Scalar::Value(Value::$variant(value.into())))
        })*
    };
}

impl Serializer for Field {
    type Ok = Scalar;
    type Error = Error;
    type SerializeMap = Impossible<Scalar, Error>;
    type SerializeStruct = Impossible<Scalar, Error>;

    values! {
        serialize_bool(bool) => Bool; serialize_f32(f32) => Float64; serialize_f64(f64) => Float64;
        serialize_i8(i8) => Int64; serialize_i16(i16) => Int64; serialize_i32(i32) => Int64;
        serialize_u8(u8) => Int64; serialize_u16(u16) => Int64; serialize_u32(u32) => Int64;
        serialize_i64(i64) => Int64; serialize_char(char) => String; serialize_str(&str) => String;
    }

    fn serialize_u64(self, value: u64) -> Result<Scalar, Error> {
        let too_large = |_| Error::custom(format_args!("{value} exceeds the range of int64"));
        self.serialize_i64(value.try_into().map_err(too_large)?)
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Scalar, Error> {
        Ok(Scalar::Value(Value::Bytes(Bytes::copy_from_slice(value))))
    }

    fn serialize_none(self) -> Result<Scalar, Error> {
        Ok(Scalar::Absent)
    }

    fn serialize_unit(self) -> Result<Scalar, Error> {
        Ok(Scalar::Absent)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, inner: &T) -> Result<Scalar, Error> {
        inner.serialize(self)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result<Scalar, Error> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, inner: &T) -> Result<Scalar, Error> {
        Ok(match inner.serialize(self)? {
            Scalar::Value(Value::Int64(micros)) if name == SERDE_NAME => Scalar::Time(Timestamp::from_micros(micros)),
            other => other,
        })
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        !self.is_time
    }

    refuse! { "a cell holds one value; flatten a struct or a map, use Timestamp for a time, serde_bytes for Vec<u8>":
        serialize_map(Option<usize>) -> SerializeMap;
        serialize_struct(&str, usize) -> SerializeStruct;
    }
}
