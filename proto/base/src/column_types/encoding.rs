//! Reads and writes the values of an untyped column in the forms of HBase's `Bytes.toBytes` (ADR 94).
//!
//! | Java | Type | Stored as | Read as |
//! |---|---|---|---|
//! | `double`, `float` | `float64`, `float32` | 8 or 4 bytes, big endian | `float64`, exactly |
//! | `long`, `int`, `short` | `int64`, `int32`, `int16` | 8, 4 or 2 bytes, big endian | `int64` |
//! | `BigDecimal` | `decimal` | the scale in 4 bytes, then the digits in two's complement | the nearest `float64` |
//! | `boolean` | `bool` | one byte: 0, or any other for true | `bool` |
//! | `String` | `string` | UTF-8 | `string` |

use crate::value::ValueType;
use strum::{EnumIter, FromRepr};

/// A longer decimal has over 150 digits, and is more likely to be something else.
const DECIMAL_BYTES_MAX: usize = 64;
/// The limit on the absolute value of a decimal's scale. The limit keeps most text and most doubles from passing for a
/// decimal.
const DECIMAL_SCALE_MAX: u32 = 1_100;

/// How a number is stored in an untyped column. The discriminant is its code in the schema formats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, EnumIter, FromRepr)]
#[repr(u8)]
pub enum Encoding {
    /// The number is stored in the same way as the column's type is stored elsewhere.
    #[default]
    Plain = 0,
    /// A Java `float`.
    Float32 = 1,
    /// A Java `int`.
    Int32 = 2,
    /// A Java `short`.
    Int16 = 3,
    /// A Java `BigDecimal`.
    Decimal = 4,
}

impl Encoding {
    /// Returns the encoding's name and the type that its values are read as. Returns `None` for [`Encoding::Plain`],
    /// which suits every type.
    pub fn describe(self) -> Option<(&'static str, ValueType)> {
        match self {
            Encoding::Plain => None,
            Encoding::Float32 => Some(("float32", ValueType::Float64)),
            Encoding::Int32 => Some(("int32", ValueType::Int64)),
            Encoding::Int16 => Some(("int16", ValueType::Int64)),
            Encoding::Decimal => Some(("decimal", ValueType::Float64)),
        }
    }

    /// The plain form of a stored value in type `to`; `None` if it does not have this encoding.
    pub(super) fn decode<'a>(self, to: ValueType, stored: &'a [u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        let word = match (self, stored) {
            (Encoding::Plain, [flag]) if to == ValueType::Bool => return Some(if *flag == 0 { &[0] } else { &[1] }),
            (Encoding::Plain, _) => return to.accepts(stored).then_some(stored),
            (Encoding::Float32, _) => f64::from(f32::from_be_bytes(stored.try_into().ok()?)).to_be_bytes(),
            (Encoding::Int32, _) => i64::from(i32::from_be_bytes(stored.try_into().ok()?)).to_be_bytes(),
            (Encoding::Int16, _) => i64::from(i16::from_be_bytes(stored.try_into().ok()?)).to_be_bytes(),
            (Encoding::Decimal, _) => decode_decimal(stored)?.to_be_bytes(),
        };
        buffer.clear();
        buffer.extend_from_slice(&word);
        Some(buffer)
    }

    /// Replaces `out` with the stored form of a plain value of type `of`; `None` if it does not fit.
    pub(super) fn encode(self, of: ValueType, plain: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let word = <[u8; 8]>::try_from(plain).ok();
        let (float, integer) = (word.map(f64::from_be_bytes), word.map(i64::from_be_bytes));
        out.clear();
        match self {
            Encoding::Plain if (of, plain) == (ValueType::Bool, &[1]) => out.push(0xff),
            Encoding::Plain => out.extend_from_slice(plain),
            Encoding::Float32 => out.extend(narrow(float?)?.to_be_bytes()),
            Encoding::Int32 => out.extend(i32::try_from(integer?).ok()?.to_be_bytes()),
            Encoding::Int16 => out.extend(i16::try_from(integer?).ok()?.to_be_bytes()),
            Encoding::Decimal => encode_decimal(float?, out)?,
        }
        Some(())
    }
}

/// The 32-bit float with the same value or the same digits: 21.3 fits, but 21.300001 does not.
fn narrow(number: f64) -> Option<f32> {
    let narrow = number as f32;
    (number.is_nan() || f64::from(narrow) == number || narrow.to_string().parse() == Ok(number)).then_some(narrow)
}

fn decode_decimal(stored: &[u8]) -> Option<f64> {
    let (scale, unscaled) = stored.split_first_chunk()?;
    let (scale, is_negative) = (i32::from_be_bytes(*scale), *unscaled.first()? >= 0x80);
    if unscaled.len() > DECIMAL_BYTES_MAX || scale.unsigned_abs() > DECIMAL_SCALE_MAX {
        return None;
    }
    // Decimal digits, the lowest first. The magnitude of a negative number is its complement plus one.
    let mut digits = vec![0u8];
    let mut shift_in = |factor: u32, mut carry: u32| {
        let mut at = 0;
        while at < digits.len() || carry > 0 {
            digits.resize(digits.len().max(at + 1), 0);
            carry += u32::from(digits[at]) * factor;
            digits[at] = (carry % 10) as u8;
            carry /= 10;
            at += 1;
        }
    };
    for byte in unscaled {
        shift_in(256, u32::from(if is_negative { !byte } else { *byte }));
    }
    shift_in(1, is_negative.into());
    let text: String = digits.iter().rev().map(|digit| char::from(b'0' + digit)).collect();
    let magnitude: f64 = format!("{text}e{}", -scale).parse().ok()?;
    magnitude
        .is_finite()
        .then_some(if is_negative { -magnitude } else { magnitude })
}

/// Writes the shortest digits that give this float, as `BigDecimal.valueOf` does, but without trailing zeros.
fn encode_decimal(number: f64, out: &mut Vec<u8>) -> Option<()> {
    let text = format!("{number:e}");
    let (mantissa, exponent) = text.split_once('e')?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let unscaled: i64 = format!("{whole}{fraction}").parse().ok()?;
    out.extend((fraction.len() as i32 - exponent.parse::<i32>().ok()?).to_be_bytes());
    let sign_bits = unscaled.leading_zeros().max(unscaled.leading_ones()) as usize;
    out.extend_from_slice(&unscaled.to_be_bytes()[(sign_bits - 1) / 8..]);
    Some(())
}
