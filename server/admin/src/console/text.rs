//! Shows arbitrary bytes as text, and parses that text back. A backslash is `\\`, and `\xNN` is any byte.

use tidemark_base::escape::escape_if;
pub(super) use tidemark_base::escape::unescape;

/// Escapes invalid UTF-8, and the characters that are invisible or reorder the text around them.
pub(super) fn escape(bytes: &[u8]) -> String {
    escape_if(bytes, |c| !matches!(c, '\'' | '"') && c.escape_debug().len() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_cannot_be_read_is_escaped() {
        assert_eq!(escape("größe 'a'/\"1\"".as_bytes()), "größe 'a'/\"1\"");
        assert_eq!(escape(b"a\\\n\xff"), r"a\\\x0a\xff");
        assert_eq!(escape("\u{202e}".as_bytes()), r"\xe2\x80\xae");
    }

    proptest::proptest! {
        #[test]
        fn any_key_survives_the_round_trip(key: Vec<u8>) {
            assert_eq!(unescape(&escape(&key)).unwrap(), key);
        }
    }
}
