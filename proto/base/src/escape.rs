//! The text form of keys, qualifiers and binary values, used in arguments, files, field names and output.
//!
//! ```text
//! printable UTF-8 is literal, except for the backslash
//! \\    a backslash
//! \xNN  one byte, as two hexadecimal digits
//! ```

use crate::value::{ValueType, excerpt};
use crate::{Error, Reason, Result};
use std::fmt::Write;

/// Formats bytes as text. Escapes backslashes, invalid UTF-8 and control characters, which include line breaks.
pub fn escape(bytes: &[u8]) -> String {
    escape_if(bytes, char::is_control)
}

/// Formats bytes as text. Escapes backslashes, invalid UTF-8 and the characters that `needs_escape` selects.
pub fn escape_if(bytes: &[u8], needs_escape: impl Fn(char) -> bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                _ if needs_escape(c) => push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(c),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// A qualifier in the name of a field: [escaped](escape), and never ending in a [type](split_type).
pub fn qualifier_name(qualifier: &[u8]) -> String {
    let name = escape(qualifier);
    match split_type(&name) {
        Some((start, value_type)) => format!("{start}\\x23{value_type}"),
        None => name,
    }
}

/// A qualifier in the setting `type.QUALIFIER=TYPE`: [escaped](escape), and without the separators of settings.
pub fn qualifier_in_setting(qualifier: &[u8]) -> String {
    escape_if(qualifier, |c| c.is_control() || matches!(c, ',' | '='))
}

/// Splits a name such as `co2#string`, which stands for the values of that type in a column of another.
pub fn split_type(name: &str) -> Option<(&str, ValueType)> {
    let (column, value_type) = name.rsplit_once('#')?;
    Some((column, value_type.parse().ok()?))
}

/// Appends each byte as `\xNN`.
pub fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "\\x{byte:02x}");
    }
}

/// The inverse of [`escape`] and [`escape_if`]. Fails with `REQUEST_INVALID` at any other backslash.
pub fn unescape(text: &str) -> Result<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let malformed = || {
        let message = format!("\"{}\" has an incomplete escape sequence", excerpt(text.as_bytes()));
        Error::invalid(Reason::RequestInvalid, message).action(r"write a backslash as \\ and any other byte as \xNN")
    };
    let (mut bytes, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
    loop {
        let (byte, tail) = match rest {
            [] => return Ok(bytes),
            [b'\\', b'\\', tail @ ..] => (b'\\', tail),
            [b'\\', b'x', high, low, tail @ ..] => {
                let (high, low) = digit(high).zip(digit(low)).ok_or_else(malformed)?;
                ((high * 16 + low) as u8, tail)
            }
            [b'\\', ..] => return Err(malformed()),
            [byte, tail @ ..] => (*byte, tail),
        };
        bytes.push(byte);
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_bytes_are_each_others_inverse() {
        let cases: [(&[u8], &str); 6] = [
            (b"plain 21.5", "plain 21.5"),
            ("grad °C".as_bytes(), "grad °C"),
            (b"a\\b", "a\\\\b"),
            (b"a\nb\0", "a\\x0ab\\x00"),
            (b"\xff\xfeok", "\\xff\\xfeok"),
            (b"", ""),
        ];
        for (bytes, text) in cases {
            assert_eq!(escape(bytes), text);
            assert_eq!(unescape(text).unwrap(), bytes);
        }
        for byte in 0..=255 {
            let bytes = [byte, b'x', byte];
            assert_eq!(unescape(&escape(&bytes)).unwrap(), bytes);
        }
        for bad in ["\\", "\\x", "\\x1", "\\xzz", "\\n", "a\\x+1"] {
            assert!(unescape(bad).is_err(), "{bad}");
        }
    }
}
