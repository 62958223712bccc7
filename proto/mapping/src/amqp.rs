//! Values in the encoding of AMQP 1.0 (part 1, section 1.6), in which Event Hubs and IoT Hub give Kafka consumers the
//! properties of other protocols' senders. A value is a type code, followed by a big-endian number or by a length and
//! that many bytes:
//! ```text
//! 54 4d            the int 77, but also the text "TM"
//! a1 02 70 31      the string "p1"
//! ```

use jiff::Timestamp;
use std::borrow::Cow;

/// The text of a header. Unless `is_amqp` states the encoding, only a value that cannot be text is decoded. Returns
/// `None` for an AMQP value that has no text, such as a list.
pub(crate) fn header_text(value: &[u8], is_amqp: bool) -> Option<Cow<'_, [u8]>> {
    let is_text = std::str::from_utf8(value).is_ok_and(|text| !text.contains(char::is_control));
    if is_text && !is_amqp {
        return Some(Cow::Borrowed(value));
    }
    match decode(value) {
        None if is_text || !is_amqp => Some(Cow::Borrowed(value)),
        decoded => decoded,
    }
}

/// The contents of a string, a symbol or a binary.
pub(crate) fn contents(value: &[u8]) -> Option<&[u8]> {
    match value {
        [0xa0 | 0xa1 | 0xa3, length, rest @ ..] if rest.len() == usize::from(*length) => Some(rest),
        [0xb0 | 0xb1 | 0xb3, a, b, c, d, rest @ ..] if rest.len() == u32::from_be_bytes([*a, *b, *c, *d]) as usize => {
            Some(rest)
        }
        _ => None,
    }
}

fn decode(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    // .NET puts a symbol that names the type before a URI or a time span.
    let value = match value {
        [0x00, 0xa3, length, rest @ ..] => rest.get(usize::from(*length)..)?,
        _ => value,
    };
    if let Some(bytes) = contents(value) {
        return Some(Cow::Borrowed(bytes));
    }
    let (code, bytes) = value.split_first()?;
    fixed_width(*code, bytes).map(|text| Cow::Owned(text.into_bytes()))
}

fn fixed_width(code: u8, bytes: &[u8]) -> Option<String> {
    let width = match code >> 4 {
        0x4 => 0,
        half @ 0x5..=0x9 => 1usize << (half - 0x5),
        _ => return None,
    };
    if bytes.len() != width {
        return None;
    }
    let bits = bytes.iter().fold(0u128, |bits, byte| bits << 8 | u128::from(*byte));
    Some(match code {
        0x40 => String::new(),
        0x41 => "true".to_owned(),
        0x42 => "false".to_owned(),
        0x56 => (bits != 0).to_string(),
        0x43 | 0x44 | 0x50 | 0x52 | 0x53 | 0x60 | 0x70 | 0x80 => bits.to_string(),
        0x51 | 0x54 | 0x55 => (bits as i8).to_string(),
        0x61 => (bits as i16).to_string(),
        0x71 => (bits as i32).to_string(),
        0x81 => (bits as i64).to_string(),
        // The notation of Avro's floats, so that a Capture file gives the same row.
        0x72 => format!("{:?}", f32::from_bits(bits as u32)),
        0x82 => format!("{:?}", f64::from_bits(bits as u64)),
        0x73 => char::from_u32(bits as u32)?.to_string(),
        0x83 => Timestamp::from_millisecond(bits as i64).ok()?.to_string(),
        0x74 => decimal(bits, 32, 8, 101)?,
        0x84 => decimal(bits, 64, 10, 398)?,
        0x94 => decimal(bits, 128, 14, 6_176)?,
        0x98 => {
            let hex = format!("{bits:032x}");
            [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
        }
        _ => return None,
    })
}

/// A finite decimal of IEEE 754 with a binary significand.
fn decimal(bits: u128, width: u32, exponent_bits: u32, bias: i32) -> Option<String> {
    let sign = if bits >> (width - 1) == 1 { "-" } else { "" };
    // After the bits 11, the exponent comes two bits later, and the significand starts with an implied 100.
    let (low_bits, implied) = match (bits >> (width - 5)) & 0b1111 {
        0b1111 => return None,
        0b1100.. => (width - 3 - exponent_bits, 0b100u128),
        _ => (width - 1 - exponent_bits, 0),
    };
    let significand = implied << low_bits | bits & ((1 << low_bits) - 1);
    let exponent = ((bits >> low_bits) & ((1 << exponent_bits) - 1)) as i32 - bias;
    let places = exponent.unsigned_abs() as usize;
    if exponent >= 0 {
        return Some(format!("{sign}{significand}{}", "0".repeat(places)));
    }
    let digits = format!("{significand:0length$}", length = places + 1);
    let (whole, fraction) = digits.split_at(digits.len() - places);
    Some(format!("{sign}{whole}.{fraction}"))
}
