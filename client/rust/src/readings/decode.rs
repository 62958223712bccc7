//! The deserializers that turn the cells of one timestamp into a struct.

use super::{Names, in_field};
use crate::model::row::Cell;
use crate::model::time_types::SERDE_NAME;
use crate::model::timestamp::Timestamp;
use bytes::Bytes;
use serde::de::value::{Error, MapAccessDeserializer};
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess, Visitor};
use std::borrow::Cow;
use tidemark_base::Value;

/// A float holds every integer up to this magnitude.
const EXACT_MAX: f64 = (1u64 << 53) as f64;

pub(super) fn reading<T: DeserializeOwned>(names: Names, key: &Bytes, cells: &[&Cell]) -> Result<T, Error> {
    debug_assert!(!cells.is_empty(), "a reading has at least one cell");
    let key = || Field::Value(Value::Bytes(key.clone()));
    let whole = |value| match value {
        Value::Float64(_) => Field::Value(value).into_integer(),
        _ => Field::Value(value),
    };
    // serde does not tell the type of a flattened field, so integers are offered if nothing else fits.
    attempt(names, key(), cells, Field::Value).or_else(|error| {
        attempt(names, key(), cells, whole)
            .or_else(|_| attempt(names, key().into_integer(), cells, whole))
            .or(Err(error))
    })
}

fn attempt<T: DeserializeOwned>(
    names: Names,
    key: Field,
    cells: &[&Cell],
    field: fn(Value) -> Field,
) -> Result<T, Error> {
    let coordinates = [
        (Cow::Borrowed(names.key), key),
        (Cow::Borrowed(names.time), Field::Time(cells[0].timestamp)),
    ];
    let columns = cells
        .iter()
        .map(|cell| (String::from_utf8_lossy(&cell.qualifier), field(cell.typed())));
    let fields = Fields {
        rest: coordinates.into_iter().chain(columns),
        current: None,
    };
    T::deserialize(MapAccessDeserializer::new(fields))
}

/// Unlike serde's `MapDeserializer`, it names the field in an error.
struct Fields<'a, I> {
    rest: I,
    current: Option<(Cow<'a, str>, Field)>,
}

impl<'de, 'a, I: Iterator<Item = (Cow<'a, str>, Field)>> MapAccess<'de> for Fields<'a, I> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.current = self.rest.next();
        let name = self.current.as_ref().map(|(name, _)| &**name);
        name.map(|name| seed.deserialize(name.into_deserializer())).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let (name, field) = self
            .current
            .take()
            .ok_or_else(|| Error::custom("a value without a name"))?;
        seed.deserialize(field).map_err(|error| in_field(&name, error))
    }
}

enum Field {
    Value(Value),
    Time(Timestamp),
}

impl Field {
    fn into_integer(self) -> Field {
        self.integer().map_or(self, |number| Field::Value(Value::Int64(number)))
    }

    fn text(&self) -> Option<&str> {
        match self {
            Field::Value(Value::String(text)) => Some(text),
            Field::Value(Value::Bytes(bytes)) => std::str::from_utf8(bytes).ok(),
            _ => None,
        }
    }

    /// An integer is stored as a float in a `float64` column, and as text in a key.
    fn integer(&self) -> Option<i64> {
        match self {
            Field::Value(Value::Float64(number)) if number.fract() == 0.0 && number.abs() <= EXACT_MAX => {
                Some(*number as i64)
            }
            _ => self.text()?.parse().ok(),
        }
    }
}

macro_rules! integers {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.integer() {
                Some(number) => visitor.visit_i64(number),
                None => self.deserialize_any(visitor),
            }
        })*
    };
}

impl<'de> Deserializer<'de> for Field {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Field::Time(time) => visitor.visit_string(time.to_rfc3339().map_err(Error::custom)?),
            Field::Value(Value::Float64(number)) => visitor.visit_f64(number),
            Field::Value(Value::Int64(number)) => visitor.visit_i64(number),
            Field::Value(Value::Bool(flag)) => visitor.visit_bool(flag),
            Field::Value(Value::String(text)) => visitor.visit_string(text),
            Field::Value(Value::Bytes(bytes)) => match std::str::from_utf8(&bytes) {
                Ok(text) => visitor.visit_str(text),
                Err(_) => visitor.visit_bytes(&bytes),
            },
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &str, visitor: V) -> Result<V::Value, Error> {
        match self {
            Field::Time(time) if name == SERDE_NAME => {
                visitor.visit_newtype_struct(time.as_micros().into_deserializer())
            }
            other => visitor.visit_newtype_struct(other),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        match self.text() {
            Some(variant) => visitor.visit_enum(variant.into_deserializer()),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        !matches!(self, Field::Time(_))
    }

    integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
    }

    serde::forward_to_deserialize_any! {
        bool f32 f64 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map struct identifier
    }
}
