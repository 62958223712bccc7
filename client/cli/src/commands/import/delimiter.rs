//! The delimiter of a text file, as `--delimiter` names it.

use std::fmt;
use std::str::FromStr;

/// What separates fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Delimiter {
    Byte(u8),
    Text(String),
    /// A run of spaces and tabs.
    Whitespace,
}

impl FromStr for Delimiter {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Delimiter, Self::Err> {
        Ok(match text {
            "tab" | "\\t" => Delimiter::Byte(b'\t'),
            "space" => Delimiter::Byte(b' '),
            "whitespace" => Delimiter::Whitespace,
            _ if text.is_empty() || text.contains(['"', '\n', '\r']) => {
                return Err("a delimiter cannot be empty or contain a double quote or a line break");
            }
            _ if text.len() == 1 => Delimiter::Byte(text.as_bytes()[0]),
            _ => Delimiter::Text(text.to_owned()),
        })
    }
}

impl fmt::Display for Delimiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Delimiter::Byte(b'\t') => f.write_str("tab"),
            Delimiter::Byte(byte) => write!(f, "'{}'", char::from(*byte)),
            Delimiter::Text(text) => write!(f, "'{text}'"),
            Delimiter::Whitespace => f.write_str("whitespace"),
        }
    }
}
