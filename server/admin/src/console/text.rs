//! Shows arbitrary bytes as text, and parses that text back. A backslash is `\\`, and `\xNN` is any byte.

use tidemark_base::escape::escape_if;
pub(super) use tidemark_base::escape::unescape;

const EXCERPT_BYTES_MAX: usize = 200;

/// Escapes invalid UTF-8, control characters, and the invisible characters that no script needs, such as those that
/// reorder the text around them. Combining marks and joiners are parts of ordinary words and emoji.
pub(super) fn escape(bytes: &[u8]) -> String {
    escape_if(bytes, |c| {
        c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
    })
}

/// Like [`escape`], but truncates a long value between two characters.
pub(super) fn excerpt(bytes: &[u8]) -> String {
    if bytes.len() <= EXCERPT_BYTES_MAX {
        return escape(bytes);
    }
    let mut end = EXCERPT_BYTES_MAX;
    // A character has up to three continuation bytes.
    while end > EXCERPT_BYTES_MAX - 3 && matches!(bytes[end], 0x80..=0xbf) {
        end -= 1;
    }
    format!("{}… ({} bytes)", escape(&bytes[..end]), bytes.len())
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

    #[test]
    fn text_in_any_script_stays_text() {
        let words = ["ปั๊มน้ำ-1", "पंप-मुंबई", "தண்ணீர்", "مِضَخَّة", "cafe\u{301}", "東\u{3000}京"];
        let emoji = ["\u{2764}\u{fe0f}", "\u{1f469}\u{200d}\u{1f527}"];
        for text in words.into_iter().chain(emoji) {
            assert_eq!(escape(text.as_bytes()), text);
        }
    }

    #[test]
    fn a_long_value_is_cut_between_characters() {
        let text = "水".repeat(100);
        assert_eq!(excerpt(text.as_bytes()), format!("{}… (300 bytes)", "水".repeat(66)));
        assert_eq!(excerpt(&[0x80; 201]), format!("{}… (201 bytes)", r"\x80".repeat(197)));
    }

    proptest::proptest! {
        #[test]
        fn any_key_survives_the_round_trip(key: Vec<u8>) {
            assert_eq!(unescape(&escape(&key)).unwrap(), key);
        }
    }
}
