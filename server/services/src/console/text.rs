//! Shows arbitrary bytes as text, and parses that text back. A backslash is `\\`, and `\xNN` is any byte.

use std::fmt::Write;
use tidemark_base::{Error, Reason, Result};

/// Escapes invalid UTF-8, and the characters that are invisible or reorder the text around them.
pub(super) fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                '\'' | '"' => text.push(c),
                _ if c.escape_debug().len() == 1 => text.push(c),
                _ => push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        let _ = write!(text, "\\x{byte:02x}");
    }
}

/// The inverse of [`escape`].
pub(super) fn unescape(text: &str) -> Result<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let malformed = || {
        Error::invalid(Reason::RequestRejected, "the key has an incomplete escape sequence")
            .action(r"write a backslash as \\ and any other byte as \xNN")
    };
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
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
    fn only_what_cannot_be_read_is_escaped() {
        assert_eq!(escape("größe 'a'/\"1\"".as_bytes()), "größe 'a'/\"1\"");
        assert_eq!(escape(b"a\\\n\xff"), r"a\\\x0a\xff");
        assert_eq!(escape("\u{202e}".as_bytes()), r"\xe2\x80\xae");
        for malformed in [r"\", r"\x1", r"\xzz", r"\n"] {
            assert!(unescape(malformed).is_err(), "{malformed}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_key_survives_the_round_trip(key: Vec<u8>) {
            assert_eq!(unescape(&escape(&key)).unwrap(), key);
        }
    }
}
