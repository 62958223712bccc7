//! Times as text in a format such as `YYYY-MM-DD HH24:MI`.

use super::{Arguments, Entry, invalid};
use crate::error::{Error, Result};
use crate::types::Value;
use crate::types::text::format_offset;
use crate::types::time::{DAY, HOUR, MINUTE, SECOND, civil, midnight};
use chrono::Datelike;

pub(super) const ALL: &[Entry] = &[
    ("to_char(STAMP, text) text", to_char),
    ("to_timestamp(text, text) timestamptz", |a| {
        Ok(a.call.zone.instant(parse(a)?)?.into())
    }),
    ("to_date(text, text) date", |a| Ok(parse(a)?.div_euclid(DAY).into())),
];

/// Each pattern, its form in `strftime`, and the time for which it stays the same. Longer ones come first.
const PATTERNS: [(&str, &str, i64); 25] = [
    ("YYYY", "%Y", DAY),
    ("IYYY", "%G", DAY),
    ("YY", "%y", DAY),
    ("MONTH", "%B", DAY),
    ("MON", "%b", DAY),
    ("MM", "%m", DAY),
    ("DDD", "%j", DAY),
    ("DD", "%d", DAY),
    ("DAY", "%A", DAY),
    ("DY", "%a", DAY),
    ("D", "", DAY),
    ("IW", "%V", DAY),
    ("ID", "%u", DAY),
    ("WW", "", DAY),
    ("Q", "%q", DAY),
    ("HH24", "%H", HOUR),
    ("HH12", "%I", HOUR),
    ("HH", "%I", HOUR),
    ("AM", "%p", HOUR),
    ("PM", "%p", HOUR),
    ("OF", "", HOUR),
    ("MI", "%M", MINUTE),
    ("SS", "%S", SECOND),
    ("MS", "%3f", 1_000),
    ("US", "%6f", 1),
];

/// Patterns that would be read as two of ours, and suffixes.
const UNKNOWN: [&str; 5] = ["SSSS", "IDDD", "TH", "TZ", "TM"];

enum Token<'a> {
    Text(&'a str),
    Field {
        /// The field as it was written, because its letter case determines the case of the result.
        written: &'a str,
        pattern: &'static (&'static str, &'static str, i64),
        is_padded: bool,
    },
}

/// The length of the shortest field of a format.
pub fn finest_unit(format: &str) -> Option<i64> {
    let lengths = tokens(format).ok()?.into_iter().map(|token| match token {
        Token::Text(_) => DAY,
        Token::Field { pattern, .. } => pattern.2,
    });
    lengths.min()
}

fn tokens(format: &str) -> Result<Vec<Token<'_>>> {
    let unknown =
        || Error::unsupported(format_args!("the format {format:?}")).hint("use one such as 'YYYY-MM-DD HH24:MI:SS'");
    let (mut tokens, mut rest) = (Vec::new(), format);
    while let Some(first) = rest.chars().next() {
        let is_padded = !rest.starts_with("FM");
        rest = rest.strip_prefix("FM").unwrap_or(rest);
        let begins = |word: &str| rest.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
        if UNKNOWN.iter().any(|it| begins(it)) || first == '\\' {
            return Err(unknown());
        }
        if let Some(pattern) = PATTERNS.iter().find(|it| begins(it.0)) {
            let written;
            (written, rest) = rest.split_at(pattern.0.len());
            let is_title = ["Month", "Mon", "Day", "Dy"].contains(&written);
            if !is_title && written != pattern.0 && written != pattern.0.to_lowercase() {
                return Err(unknown());
            }
            tokens.push(Token::Field {
                written,
                pattern,
                is_padded,
            });
        } else if let Some((text, after)) = rest.strip_prefix('"').and_then(|it| it.split_once('"')) {
            tokens.push(Token::Text(text));
            rest = after;
        } else if is_padded && first != '"' && (!first.is_alphabetic() || "TZ".contains(first)) {
            let text;
            (text, rest) = rest.split_at(first.len_utf8());
            tokens.push(Token::Text(text));
        } else {
            return Err(unknown());
        }
    }
    Ok(tokens)
}

fn to_char(a: &Arguments) -> Result<Value> {
    let local = a.zone_of(0).local(a[0].int())?;
    let (time, mut text) = (civil(local)?, String::new());
    for token in tokens(a[1].text())? {
        let (written, (name, strftime, _), is_padded) = match token {
            Token::Text(literal) => {
                text += literal;
                continue;
            }
            Token::Field {
                written,
                pattern,
                is_padded,
            } => (written, pattern, is_padded),
        };
        let field = match *name {
            "D" => time.weekday().number_from_sunday().to_string(),
            "WW" => format!("{:02}", time.ordinal0() / 7 + 1),
            "OF" => format_offset(local - a[0].int()),
            "MONTH" | "DAY" if is_padded => format!("{:9}", time.format(strftime).to_string()),
            _ => time.format(strftime).to_string(),
        };
        text += &match field.parse::<u32>() {
            Ok(number) if !is_padded && !["MS", "US", "OF"].contains(name) => number.to_string(),
            _ if written == *name => field.to_uppercase(),
            _ if written.starts_with(char::is_lowercase) => field.to_lowercase(),
            _ => field,
        };
    }
    Ok(if a[1].text().is_empty() {
        Value::Null
    } else {
        text.into()
    })
}

/// The local time. It is stricter than PostgreSQL: only numbers are read, and separators must match.
fn parse(a: &Arguments) -> Result<i64> {
    let mismatch = || invalid(format!("{:?} does not have the format {:?}", a[0].text(), a[1].text()));
    let (mut date, mut of_day, mut rest, mut seen) = ([1; 3], 0, a[0].text(), Vec::new());
    for token in tokens(a[1].text())? {
        let (name, _, length) = match token {
            Token::Text(literal) => {
                rest = rest.strip_prefix(literal).ok_or_else(mismatch)?;
                continue;
            }
            Token::Field { pattern, .. } => *pattern,
        };
        let (width, limit) = match name {
            "YYYY" => (4, 10_000),
            "MM" | "DD" => (2, 32),
            "HH24" => (2, 24),
            "MI" | "SS" => (2, 60),
            "MS" => (3, 1_000),
            "US" => (6, SECOND),
            _ => return Err(Error::unsupported(format_args!("reading {name}")).hint("cast the text to timestamptz")),
        };
        let digits = rest
            .get(..width)
            .filter(|it| it.bytes().all(|byte| byte.is_ascii_digit()));
        let number = digits
            .and_then(|it| it.parse().ok())
            .filter(|it| *it < limit && !seen.contains(&name));
        let number: i64 = number.ok_or_else(mismatch)?;
        match ["YYYY", "MM", "DD"].iter().position(|it| *it == name) {
            Some(at) => date[at] = number,
            None => of_day += number * length,
        }
        rest = &rest[width..];
        seen.push(name);
    }
    if !rest.is_empty() || !seen.contains(&"YYYY") {
        return Err(mismatch());
    }
    Ok(midnight(date[0], date[1], date[2])? + of_day)
}
