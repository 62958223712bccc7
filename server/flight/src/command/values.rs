//! The JSON forms of keys, times, operators and operands.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidemark_arrow::layout::{Form, RowType};
use tidemark_base::read::CompareOp;
use tidemark_services::convert::is_plausible_time;

/// Bytes, written as a string or as `{"hex": "00ff"}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "KeyJson", into = "KeyJson")]
pub struct Key(pub Bytes);

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "a key must be a string, or an object with its bytes in \"hex\"")]
enum KeyJson {
    Text(String),
    Hex { hex: String },
}

impl TryFrom<KeyJson> for Key {
    type Error = &'static str;

    fn try_from(json: KeyJson) -> Result<Key, &'static str> {
        match json {
            KeyJson::Text(text) => Ok(Key(text.into())),
            KeyJson::Hex { hex } => hex::decode(hex)
                .map(|bytes| Key(bytes.into()))
                .map_err(|_| "\"hex\" must have two hexadecimal digits per byte"),
        }
    }
}

impl From<Key> for KeyJson {
    fn from(key: Key) -> KeyJson {
        match std::str::from_utf8(&key.0) {
            Ok(text) => KeyJson::Text(text.to_owned()),
            Err(_) => KeyJson::Hex {
                hex: hex::encode(&key.0),
            },
        }
    }
}

/// Microseconds since the Unix epoch, written in RFC 3339 or as `{"micros": 7}`. A bare integer must be 0 or in the
/// years 1980 to 2199.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "TimeJson", into = "TimeJson")]
pub struct Time(pub i64);

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "a time must be an integer of microseconds, or a string in RFC 3339")]
enum TimeJson {
    Bare(i64),
    Text(String),
    Micros { micros: i64 },
}

impl From<Time> for TimeJson {
    fn from(time: Time) -> TimeJson {
        TimeJson::Micros { micros: time.0 }
    }
}

impl TryFrom<TimeJson> for Time {
    type Error = &'static str;

    fn try_from(json: TimeJson) -> Result<Time, &'static str> {
        const EXPECTED: &str = "a time needs a date, a time of day and an offset, as in 2026-01-31T12:00:00Z";
        const IMPLAUSIBLE: &str = "an integer time is in microseconds, and this one is not in the years 1980 to 2199 \
            (convert seconds, milliseconds or nanoseconds, or confirm the unit with {\"micros\": N})";
        let time: jiff::Timestamp = match json {
            TimeJson::Bare(micros) if !is_plausible_time(micros) => return Err(IMPLAUSIBLE),
            TimeJson::Bare(micros) | TimeJson::Micros { micros } => return Ok(Time(micros)),
            TimeJson::Text(text) => text.parse().map_err(|_| EXPECTED)?,
        };
        // Rounding up keeps the meaning of both an inclusive start and an exclusive end.
        let micros = (time.as_nanosecond() + 999).div_euclid(1_000);
        i64::try_from(micros).map(Time).map_err(|_| EXPECTED)
    }
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Op {
    #[serde(rename = "=", alias = "==")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = "<=")]
    LessOrEqual,
    #[serde(rename = ">")]
    Greater,
    #[serde(rename = ">=")]
    GreaterOrEqual,
}

impl From<Op> for CompareOp {
    fn from(op: Op) -> CompareOp {
        match op {
            Op::Equal => CompareOp::Equal,
            Op::NotEqual => CompareOp::NotEqual,
            Op::Less => CompareOp::Less,
            Op::LessOrEqual => CompareOp::LessOrEqual,
            Op::Greater => CompareOp::Greater,
            Op::GreaterOrEqual => CompareOp::GreaterOrEqual,
        }
    }
}

/// The right-hand side of a comparison.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "OperandJson", into = "OperandJson")]
pub enum Operand {
    /// `true` or `false`.
    Bool(bool),
    /// A 64-bit integer.
    Integer(i64),
    /// Any other number, or `{"float": "0.1"}`, which is parsed exactly and may be infinite or NaN.
    Float(f64),
    /// Text or bytes.
    Bytes(Key),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "a value must be a number, a bool, a string, or an object with \"hex\" or \"float\"")]
enum OperandJson {
    Bool(bool),
    Integer(i64),
    Number(f64),
    Float { float: String },
    Bytes(Key),
}

impl TryFrom<OperandJson> for Operand {
    type Error = std::num::ParseFloatError;

    fn try_from(json: OperandJson) -> Result<Operand, Self::Error> {
        Ok(match json {
            OperandJson::Bool(flag) => Operand::Bool(flag),
            OperandJson::Integer(number) => Operand::Integer(number),
            OperandJson::Number(number) => Operand::Float(number),
            OperandJson::Float { float } => Operand::Float(float.parse()?),
            OperandJson::Bytes(bytes) => Operand::Bytes(bytes),
        })
    }
}

impl From<Operand> for OperandJson {
    fn from(operand: Operand) -> OperandJson {
        match operand {
            Operand::Bool(flag) => OperandJson::Bool(flag),
            Operand::Integer(number) => OperandJson::Integer(number),
            // The JSON parser may round a long number differently, and a ticket must keep its meaning.
            Operand::Float(number) => OperandJson::Float {
                float: format!("{number:?}"),
            },
            Operand::Bytes(bytes) => OperandJson::Bytes(bytes),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Form", rename_all = "lowercase")]
pub(super) enum FormName {
    Wide,
    Long,
    State,
}

/// The type of the row field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyType(#[serde(with = "RowTypeName")] pub RowType);

#[derive(Serialize, Deserialize)]
#[serde(remote = "RowType", rename_all = "lowercase")]
pub(super) enum RowTypeName {
    String,
    Binary,
}
