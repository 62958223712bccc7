//! Keeps control characters (C0, DEL and C1) out of text that a person reads, because a terminal would obey them.
//!
//! Errors, logs and the output of the programs pass through these functions just before they leave. Unlike
//! [`escape`](crate::escape::escape), they leave backslashes alone, so applying them twice changes nothing more.

use crate::escape::push_hex;
use std::borrow::Cow;
use std::fmt::Write;

/// Writes each control character as `\xNN`, except the line feeds of a message with several lines.
pub fn printable(text: &str) -> Cow<'_, str> {
    replace_controls(text, |out, control| match control {
        '\n' => out.push('\n'),
        _ => push_escaped(out, control),
    })
}

/// Like [`printable`], for text that must stay on one line.
pub fn printable_line(text: &str) -> Cow<'_, str> {
    replace_controls(text, push_escaped)
}

/// Writes DEL and C1 in serialized JSON as `\u00NN`, which keeps its values. A serializer escapes only C0.
pub fn printable_json(json: &str) -> Cow<'_, str> {
    replace_controls(json, |out, control| match control {
        ..' ' => out.push(control),
        // Writing to a string cannot fail.
        _ => _ = write!(out, "\\u{:04x}", u32::from(control)),
    })
}

/// An event of a text log as one line, so that a user's text cannot pass for another event.
pub fn log_line(event: &[u8]) -> String {
    let event = String::from_utf8_lossy(event);
    format!("{}\n", printable_line(event.trim_end_matches('\n')))
}

fn push_escaped(out: &mut String, control: char) {
    push_hex(out, control.encode_utf8(&mut [0; 4]).as_bytes());
}

fn replace_controls(text: &str, push: fn(&mut String, char)) -> Cow<'_, str> {
    // Every field of an export comes here, so most text is not even decoded. In UTF-8, C1 starts with 0xc2.
    let may_have_control = text.bytes().any(|byte| byte.is_ascii_control() || byte == 0xc2);
    if !may_have_control || !text.contains(char::is_control) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() {
            push(&mut out, c);
        } else {
            out.push(c);
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Error, Reason};

    #[test]
    fn no_control_character_is_left() {
        let all: String = ('\0'..='\u{ff}').collect();
        assert!(!printable_line(&all).contains(char::is_control));
        assert_eq!(String::from_iter(printable(&all).matches(char::is_control)), "\n");
        assert_eq!(
            printable("a\u{1b}[0m\r\n\u{9b}\\x00"),
            "a\\x1b[0m\\x0d\n\\xc2\\x9b\\x00"
        );
        assert_eq!(printable_json("\"\u{7f}\u{9b}°\"\n"), "\"\\u007f\\u009b°\"\n");
        assert_eq!(log_line(b"WARN a\nERROR b\x07\n"), "WARN a\\x0aERROR b\\x07\n");
    }

    #[test]
    fn ordinary_text_is_not_copied() {
        assert!(matches!(printable_line("21.5 °C \\x1b"), Cow::Borrowed(_)));
    }

    #[test]
    fn an_error_holds_no_control_character() {
        let error = Error::invalid(Reason::RequestInvalid, "a\u{1b}");
        let error = error.object("b\u{7f}").action("c\r");
        assert_eq!(error.to_string(), r"REQUEST_INVALID: a\x1b (b\x7f); c\x0d");
    }
}
