//! The words of a suggested command, in the form that a POSIX shell passes on unchanged.
//!
//! A name that has passed [`check_name`](crate::names::check_name) needs none of this. Keys, qualifiers, principals,
//! addresses, paths and URLs do.

use crate::escape::escape;
use std::fmt::Write;

/// Quotes a word, if a shell would interpret any part of it.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,+@".contains(c);
    // zsh replaces =NAME by the path of that program.
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.to_owned();
    }
    if !word.contains(char::is_control) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    // A control character cannot be printed, and only these quotes have escapes.
    let mut quoted = String::from("$'");
    for c in word.chars() {
        if c.is_control() || matches!(c, '\'' | '\\' | '!') {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                // Writing to a string cannot fail.
                let _ = write!(quoted, "\\{byte:03o}");
            }
        } else {
            quoted.push(c);
        }
    }
    quoted + "'"
}

/// A flag with its value. A value that starts with a dash is attached, or it would be taken for another flag.
pub fn option(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", quote(value))
}

/// A row key as a positional argument. A leading dash is escaped, or the key would be taken for a flag.
pub fn key(bytes: &[u8]) -> String {
    match bytes.strip_prefix(b"-") {
        Some(rest) => quote(&format!("\\x2d{}", escape(rest))),
        None => quote(&escape(bytes)),
    }
}

/// Flags and their values. A word with a single leading dash is the value of the flag before it.
pub fn flags(words: &[impl AsRef<str>]) -> String {
    let mut text = String::new();
    for word in words.iter().map(AsRef::as_ref) {
        if !text.is_empty() {
            let is_dashed_value = word.starts_with('-') && !word.starts_with("--");
            text.push(if is_dashed_value { '=' } else { ' ' });
        }
        text += &quote(word);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_passes_every_quoted_word_on_unchanged() {
        let mut words: Vec<String> = ('\u{1}'..='\u{a0}').map(|c| format!("{c}1'\\{c}")).collect();
        words.extend((' '..='~').map(String::from));
        words.extend(["", "m:Energy (kWh)", "hall 1;pump", "$(exit 1)", "[::1]:7311", "{a,b}"].map(String::from));
        let quoted: Vec<String> = words.iter().map(|word| quote(word)).collect();
        let script = format!(r"printf '%s\0' {}", quoted.join(" "));
        assert!(!script.contains(char::is_control));
        let output = std::process::Command::new("bash").args(["-c", &script]).output();
        let printed = String::from_utf8(output.unwrap().stdout).unwrap();
        assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words);
    }

    #[test]
    fn a_value_with_a_leading_dash_is_no_flag() {
        assert_eq!(option("--row", "pump-1"), "--row pump-1");
        assert_eq!(option("--row", "--a b"), "--row='--a b'");
        assert_eq!(key(b"-1\n"), r"'\x2d1\x0a'");
        assert_eq!(flags(&["--missing", "-", "--row", "{id}"]), "--missing=- --row '{id}'");
    }
}
