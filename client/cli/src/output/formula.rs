//! Keeps spreadsheets from running a device's text as a formula.
//!
//! The sign that would start the formula is written as `\xNN`, which `import` reads back. The usual remedy, a leading
//! apostrophe, would change the value.

use std::borrow::Cow;
use tidemark_base::escape::push_hex;
use tidemark_base::terminal::printable_line;

/// The characters that start a formula. Spreadsheets in East Asian locales also take the full-width and small forms.
const SIGNS: [char; 12] = ['=', '+', '-', '@', '＝', '＋', '－', '＠', '﹦', '﹢', '﹣', '﹫'];

/// A text as a CSV field, without control characters or formulas. Ordinary text is not copied.
pub(super) fn inert(text: &str) -> Cow<'_, str> {
    let text = printable_line(text);
    // Where the decimal mark is a comma, a spreadsheet starts a cell after each semicolon.
    let is_ordinary =
        matches!(text.as_bytes(), [b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z', ..]) && !text.as_bytes().contains(&b';');
    if is_ordinary || !text.split(';').any(|cell| sign_of(cell).is_some()) || is_negative_number(&text) {
        return text;
    }
    let mut escaped = String::with_capacity(text.len());
    for cell in text.split_inclusive(';') {
        match sign_of(cell) {
            Some(at) => {
                let end = cell.ceil_char_boundary(at + 1);
                escaped.push_str(&cell[..at]);
                push_hex(&mut escaped, &cell.as_bytes()[at..end]);
                escaped.push_str(&cell[end..]);
            }
            None => escaped.push_str(cell),
        }
    }
    Cow::Owned(escaped)
}

/// The offset of the sign with which a cell starts. A spreadsheet may drop spaces and quotes before it.
fn sign_of(cell: &str) -> Option<usize> {
    let rest = cell.trim_start_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\u{feff}'));
    rest.starts_with(SIGNS).then(|| cell.len() - rest.len())
}

/// True for the numbers that reach the output as text: those of untyped columns, and those that JSON cannot hold.
fn is_negative_number(text: &str) -> bool {
    let has_digits = text.contains(|c: char| c.is_ascii_digit());
    text == "-Infinity" || (text.starts_with('-') && has_digits && text.parse::<f64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cell_starts_with_a_sign() {
        for (text, expected) in [
            ("=1+1", r"\x3d1+1"),
            ("@x", r"\x40x"),
            ("+1", r"\x2b1"),
            ("-2+3", r"\x2d2+3"),
            ("-inf", r"\x2dinf"),
            ("\t=1", r"\x09=1"),
            ("\r\n=1", r"\x0d\x0a=1"),
            ("  =1", r"  \x3d1"),
            ("＝1", r"\xef\xbc\x9d1"),
            ("a;=1;b;\"@c", r#"a;\x3d1;b;"\x40c"#),
        ] {
            assert_eq!(inert(text), expected);
        }
    }

    #[test]
    fn numbers_and_ordinary_text_are_not_even_copied() {
        for text in [
            "-3.5",
            "-1e-7",
            "-Infinity",
            "pump-1",
            "a=b; c",
            "2024-05-01T12:00:00Z",
            "°C",
            "",
        ] {
            assert!(matches!(inert(text), Cow::Borrowed(same) if same == text), "{text}");
        }
    }
}
