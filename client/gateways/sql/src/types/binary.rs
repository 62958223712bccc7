//! The binary form of a value in the protocol.

use super::text::{parse_numeric, shown};
use super::time::{DAY, MILLENNIUM, is_infinite};
use super::{Interval, Type, Value};
use bigdecimal::Signed;
use bytes::{Buf, BufMut, BytesMut};

const NEGATIVE: u16 = 0x4000;

/// Appends the length, which is -1 for NULL, and the value.
pub fn write(value: &Value, of: Type, out: &mut BytesMut) {
    if value.is_null() {
        return out.put_i32(-1);
    }
    let start = out.len();
    out.put_i32(0);
    match (of, value) {
        (Type::Int2, Value::Int(it)) => out.put_i16(*it as i16),
        (Type::Int4 | Type::Oid, Value::Int(it)) => out.put_i32(*it as i32),
        (Type::Date, Value::Int(days)) => out.put_i32((days - MILLENNIUM / DAY) as i32),
        (Type::Timestamp | Type::Timestamptz, Value::Int(time)) if !is_infinite(*time) => {
            out.put_i64(time.saturating_sub(MILLENNIUM));
        }
        (_, Value::Null) => {}
        (_, Value::Int(it)) => out.put_i64(*it),
        (_, Value::Bool(it)) => out.put_u8((*it).into()),
        (_, Value::Float(it)) => out.put_f64(*it),
        (_, Value::Numeric(it)) => write_numeric(&shown(it, of).abs().to_plain_string(), it.is_negative(), out),
        (_, Value::Text(it)) => out.put_slice(it.as_bytes()),
        (_, Value::Bytes(it)) => out.put_slice(it),
        (_, Value::Interval(it)) => {
            out.put_i64(it.micros);
            out.put_i32(it.days as i32);
            out.put_i32(it.months as i32);
        }
        (_, Value::Array(array)) => {
            let element = of.element().unwrap_or(of);
            out.put_i32((!array.is_empty()).into());
            out.put_i32((array.null_count() > 0).into());
            out.put_u32(element.oid());
            if !array.is_empty() {
                out.put_i32(array.len() as i32);
                out.put_i32(1);
            }
            value.elements(of).for_each(|it| write(&it, element, out));
        }
    }
    let length = (out.len() - start - size_of::<i32>()) as i32;
    out[start..][..size_of::<i32>()].copy_from_slice(&length.to_be_bytes());
}

/// `None` if it is malformed.
pub fn read(mut bytes: &[u8], of: Type) -> Option<Value> {
    let value = match (of, bytes.len()) {
        (Type::Unknown | Type::Text, _) => return Some(std::str::from_utf8(bytes).ok()?.into()),
        (Type::Bytea, _) => return Some(bytes.to_vec().into()),
        (Type::Bool, 1) => Value::Bool(bytes.get_u8() != 0),
        (Type::Int2, 2) | (Type::Int4, 4) | (Type::Int8 | Type::Time, 8) => Value::Int(bytes.get_int(bytes.len())),
        (Type::Oid, 4) => Value::Int(bytes.get_u32().into()),
        (Type::Float8, 4) => Value::Float(bytes.get_f32().into()),
        (Type::Float8, 8) => Value::Float(bytes.get_f64()),
        (Type::Date, 4) => Value::Int(i64::from(bytes.get_i32()) + MILLENNIUM / DAY),
        (Type::Timestamp | Type::Timestamptz, 8) => match bytes.get_i64() {
            time if is_infinite(time) => Value::Int(time),
            time => Value::Int(time.checked_add(MILLENNIUM)?),
        },
        (Type::Interval, 16) => {
            let (micros, days, months) = (bytes.get_i64(), bytes.get_i32(), bytes.get_i32());
            Interval::new(months.into(), days.into(), micros).into()
        }
        (Type::Numeric(_), 8..) => read_numeric(&mut bytes)?,
        (Type::Array(element), 12..) => read_array(&mut bytes, *element)?,
        _ => return None,
    };
    bytes.is_empty().then_some(value)
}

/// A number is digits of base 10,000, and the exponent of the first: 12345.6 is 1, 2345, 6000 with the exponent 1.
fn write_numeric(magnitude: &str, is_negative: bool, out: &mut BytesMut) {
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    let (before, after) = (whole.len().next_multiple_of(4), fraction.len().next_multiple_of(4));
    let padded = format!("{whole:0>before$}{fraction:0<after$}");
    let digit = |decimals: &[u8]| decimals.iter().fold(0, |sum, it| sum * 10 + u16::from(it - b'0'));
    let all = Vec::from_iter(padded.as_bytes().chunks(4).map(digit));
    let first = all.iter().position(|it| *it != 0).unwrap_or(0);
    let end = all.iter().rposition(|it| *it != 0).map_or(0, |last| last + 1);
    out.put_u16((end - first) as u16);
    out.put_i16((before / 4) as i16 - 1 - first as i16);
    out.put_u16(if is_negative { NEGATIVE } else { 0 });
    out.put_u16(fraction.len() as u16);
    all[first..end].iter().for_each(|it| out.put_u16(*it));
}

fn read_numeric(bytes: &mut &[u8]) -> Option<Value> {
    let (count, exponent, sign, scale) = (bytes.get_u16(), bytes.get_i16(), bytes.get_u16(), bytes.get_u16());
    let mut text = match sign {
        0 => "0",
        NEGATIVE => "-0",
        _ => return None,
    }
    .to_owned();
    for _ in 0..count {
        text += &format!("{:04}", bytes.try_get_u16().ok()?);
    }
    let number = parse_numeric(&format!("{text}e{}", 4 * (i32::from(exponent) + 1 - i32::from(count))))?;
    Some(number.with_scale(scale.into()).into())
}

fn read_array(bytes: &mut &[u8], element: Type) -> Option<Value> {
    let (dimensions, _has_null, _oid) = (bytes.get_i32(), bytes.get_i32(), bytes.get_u32());
    let count = match dimensions {
        0 => 0,
        1 if bytes.len() >= 8 => (bytes.get_u32(), bytes.get_i32()).0,
        _ => return None,
    };
    let mut values = Vec::new();
    for _ in 0..count {
        let Ok(length) = usize::try_from(bytes.try_get_i32().ok()?) else {
            values.push(Value::Null);
            continue;
        };
        values.push(read(bytes.split_off(..length)?, element)?);
    }
    Some(Value::collect(&values, element).ok()?.into())
}
