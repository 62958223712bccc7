//! The escaped text form of keys, qualifiers and values, used in arguments, files and output.
//!
//! ```text
//! printable UTF-8 is literal, except for the backslash
//! \\    a backslash
//! \xNN  one byte, as two hexadecimal digits
//! ```
//! Apart from the backslash, only control characters (including line breaks) and invalid UTF-8 are escaped.

use crate::failure::{Failure, Result};
use std::fmt::Write;

/// Formats bytes as escaped text.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c == '\\' {
                out.push_str("\\\\");
            } else if c.is_control() {
                let mut buffer = [0; 4];
                push_hex(&mut out, c.encode_utf8(&mut buffer).as_bytes());
            } else {
                out.push(c);
            }
        }
        push_hex(&mut out, chunk.invalid());
    }
    out
}

fn push_hex(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(out, "\\x{byte:02x}").expect("writing to a string cannot fail");
    }
}

/// Parses escaped text; the inverse of [`escape`].
pub(crate) fn unescape(text: &str) -> Result<Vec<u8>> {
    Ok(tidemark_mapping::export::unescape(text)?)
}

/// Parses `FAMILY:QUALIFIER=VALUE`, unescaping the qualifier and value. A `=` in the qualifier must be written `\x3d`.
pub(crate) fn assignment(text: &str) -> Result<(String, Vec<u8>, Vec<u8>)> {
    let invalid = || Failure::usage(format!("{text:?} is not FAMILY:QUALIFIER=VALUE"));
    let (column, value) = text.split_once('=').ok_or_else(invalid)?;
    let (family, qualifier) = column.split_once(':').ok_or_else(invalid)?;
    if family.is_empty() {
        return Err(invalid());
    }
    Ok((family.to_owned(), unescape(qualifier)?, unescape(value)?))
}

/// Parses `FAMILY` or `FAMILY:QUALIFIER`, unescaping the qualifier.
pub(crate) fn column(text: &str) -> Result<(String, Option<Vec<u8>>)> {
    let (family, qualifier) = match text.split_once(':') {
        Some((family, qualifier)) => (family, Some(unescape(qualifier)?)),
        None => (text, None),
    };
    if family.is_empty() {
        return Err(Failure::usage(format!("{text:?} is not FAMILY or FAMILY:QUALIFIER")));
    }
    Ok((family.to_owned(), qualifier))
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

    #[test]
    fn assignments_and_columns() {
        let (family, qualifier, value) = assignment("m:temp=a=b").unwrap();
        assert_eq!(
            (family.as_str(), &qualifier[..], &value[..]),
            ("m", &b"temp"[..], &b"a=b"[..])
        );
        let (_, qualifier, _) = assignment("m:a\\x3db=").unwrap();
        assert_eq!(qualifier, b"a=b");
        for bad in ["m", "m:temp", "=x", ":q=v"] {
            assert!(assignment(bad).is_err(), "{bad}");
        }
        assert_eq!(column("m").unwrap(), ("m".to_owned(), None));
        assert_eq!(column("m:a:b").unwrap(), ("m".to_owned(), Some(b"a:b".to_vec())));
    }
}
