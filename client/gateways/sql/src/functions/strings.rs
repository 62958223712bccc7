//! Text, regular expressions and JSON. Positions count characters from 1.

use super::{Arguments, Entry, invalid};
use crate::error::{Error, Result};
use crate::types::{Type, Value};
use regex::{Captures, Regex, RegexBuilder};
use std::cell::RefCell;

/// PostgreSQL's limit for a value.
const TEXT_BYTES_MAX: usize = 1 << 30;

pub(super) const ALL: &[Entry] = &[
    ("||(text, text) text", |a| {
        Ok([a[0].text(), a[1].text()].concat().into())
    }),
    ("length(text) int4", |a| Ok(length(a[0].text()).into())),
    ("length(bytea) int4", |a| Ok((a[0].bytes().len() as i64).into())),
    ("octet_length(text) int4", |a| Ok((a[0].text().len() as i64).into())),
    ("octet_length(bytea) int4", |a| Ok((a[0].bytes().len() as i64).into())),
    ("lower(text) text", |a| {
        Ok(String::from_iter(a[0].text().chars().map(|c| c.to_lowercase().next().unwrap_or(c))).into())
    }),
    ("upper(text) text", |a| {
        Ok(String::from_iter(a[0].text().chars().map(|c| single(c, c.to_uppercase()))).into())
    }),
    ("initcap(text) text", initcap),
    ("reverse(text) text", |a| {
        Ok(String::from_iter(a[0].text().chars().rev()).into())
    }),
    ("left(text, int4) text", |a| {
        Ok(chars(a[0].text(), 0, counted(a, 1)).into())
    }),
    ("right(text, int4) text", |a| {
        Ok(chars(a[0].text(), length(a[0].text()) - counted(a, 1), i64::MAX).into())
    }),
    ("substring(text, int4) text", substring),
    ("substring(text, int4, int4) text", substring),
    ("btrim(text) text", |a| Ok(a[0].text().trim_matches(' ').into())),
    ("ltrim(text) text", |a| Ok(a[0].text().trim_start_matches(' ').into())),
    ("rtrim(text) text", |a| Ok(a[0].text().trim_end_matches(' ').into())),
    ("btrim(text, text) text", |a| {
        Ok(a[0].text().trim_matches(|c| a[1].text().contains(c)).into())
    }),
    ("ltrim(text, text) text", |a| {
        Ok(a[0].text().trim_start_matches(|c| a[1].text().contains(c)).into())
    }),
    ("rtrim(text, text) text", |a| {
        Ok(a[0].text().trim_end_matches(|c| a[1].text().contains(c)).into())
    }),
    ("lpad(text, int4) text", |a| {
        padded(a).map(|(text, fill)| (fill + text).into())
    }),
    ("lpad(text, int4, text) text", |a| {
        padded(a).map(|(text, fill)| (fill + text).into())
    }),
    ("rpad(text, int4) text", |a| {
        padded(a).map(|(text, fill)| (text.to_owned() + &fill).into())
    }),
    ("rpad(text, int4, text) text", |a| {
        padded(a).map(|(text, fill)| (text.to_owned() + &fill).into())
    }),
    ("repeat(text, int4) text", |a| {
        Ok(a[0].text().repeat(bounded(a[1].int(), a[0].text().len())?).into())
    }),
    ("replace(text, text, text) text", |a| match a[1].text() {
        "" => Ok(a[0].clone()),
        from => Ok(a[0].text().replace(from, a[2].text()).into()),
    }),
    ("translate(text, text, text) text", translate),
    ("strpos(text, text) int4", |a| {
        Ok(a[0]
            .text()
            .find(a[1].text())
            .map_or(0, |at| length(&a[0].text()[..at]) + 1)
            .into())
    }),
    ("starts_with(text, text) bool", |a| {
        Ok(a[0].text().starts_with(a[1].text()).into())
    }),
    ("split_part(text, text, int4) text", split_part),
    ("string_to_array(text, text) text[]?", string_to_array),
    ("ascii(text) int4", |a| {
        Ok(a[0].text().chars().next().map_or(0, |c| i64::from(u32::from(c))).into())
    }),
    ("chr(int4) text", |a| {
        let character = char::from_u32(a[0].int() as u32).filter(|c| *c != '\0');
        Ok(character
            .ok_or_else(|| invalid("there is no such character"))?
            .to_string()
            .into())
    }),
    ("encode(bytea, text) text", |a| {
        expect(a, "hex").map(|()| hex::encode(a[0].bytes()).into())
    }),
    ("convert_from(bytea, text) text", |a| {
        expect(a, "UTF8")?;
        let text = std::str::from_utf8(a[0].bytes())
            .ok()
            .filter(|text| !text.contains('\0'));
        Ok(text
            .ok_or_else(|| invalid("a value is not UTF-8").hint("use encode(value, 'hex')"))?
            .into())
    }),
    ("~(text, text) bool", |a| Ok(is_match(a, "")?.into())),
    ("~*(text, text) bool", |a| Ok(is_match(a, "i")?.into())),
    ("!~(text, text) bool", |a| Ok((!is_match(a, "")?).into())),
    ("!~*(text, text) bool", |a| Ok((!is_match(a, "i")?).into())),
    ("substring(text, text) text", |a| {
        with_match(a, |groups| Ok(groups[0].clone()))
    }),
    ("regexp_match(text, text) text[]", |a| {
        with_match(a, |groups| Ok(Value::collect(groups, Type::Text)?.into()))
    }),
    ("regexp_replace(text, text, text) text", regexp_replace),
    ("regexp_replace(text, text, text, text) text", regexp_replace),
    ("->(jsonb, text) jsonb", |a| {
        Ok(member(a)?.map(|it| it.to_string()).into())
    }),
    ("->(jsonb, int4) jsonb", |a| {
        Ok(member(a)?.map(|it| it.to_string()).into())
    }),
    ("->>(jsonb, text) text", member_text),
    ("->>(jsonb, int4) text", member_text),
];

fn length(text: &str) -> i64 {
    text.chars().count() as i64
}

/// The characters in `from..to`, which count from 0 and may lie outside the text.
fn chars(text: &str, from: i64, to: i64) -> &str {
    let offset = |at: i64| {
        text.char_indices()
            .nth(at.max(0) as usize)
            .map_or(text.len(), |(offset, _)| offset)
    };
    &text[offset(from)..offset(to.max(from))]
}

/// A negative count means all characters but that many.
fn counted(a: &Arguments, at: usize) -> i64 {
    let count = a[at].int();
    if count < 0 { length(a[0].text()) + count } else { count }
}

fn bounded(count: i64, bytes: usize) -> Result<usize> {
    let count = count.max(0) as usize;
    if count.saturating_mul(bytes) > TEXT_BYTES_MAX {
        return Err(invalid("the text would be too long"));
    }
    Ok(count)
}

fn expect(a: &Arguments, format: &str) -> Result<()> {
    if a[1].text().replace('-', "").eq_ignore_ascii_case(format) {
        return Ok(());
    }
    Err(Error::unsupported(format_args!("{} with {:?}", a.call.name, a[1].text())).hint(&format!("use '{format}'")))
}

/// PostgreSQL keeps a character whose other case has several, such as ß.
fn single(original: char, mut converted: impl ExactSizeIterator<Item = char>) -> char {
    if converted.len() == 1 {
        converted.next().unwrap_or(original)
    } else {
        original
    }
}

fn initcap(a: &Arguments) -> Result<Value> {
    let (mut text, mut is_in_word) = (String::new(), false);
    for c in a[0].text().chars() {
        text.push(if is_in_word {
            c.to_lowercase().next().unwrap_or(c)
        } else {
            single(c, c.to_uppercase())
        });
        is_in_word = c.is_alphanumeric();
    }
    Ok(text.into())
}

fn substring(a: &Arguments) -> Result<Value> {
    let from = a[1].int() - 1;
    match a.optional(2).map(Value::int) {
        Some(..0) => Err(invalid("the length of a substring is negative")),
        count => Ok(chars(a[0].text(), from, count.map_or(i64::MAX, |count| from + count)).into()),
    }
}

/// The text, cut to the width, and what fills the rest.
fn padded<'a>(a: &'a Arguments) -> Result<(&'a str, String)> {
    let (text, fill) = (
        chars(a[0].text(), 0, a[1].int()),
        a.optional(2).map_or(" ", Value::text),
    );
    Ok((
        text,
        fill.chars()
            .cycle()
            .take(bounded(a[1].int() - length(text), 4)?)
            .collect(),
    ))
}

fn translate(a: &Arguments) -> Result<Value> {
    let replace = |c| match a[1].text().chars().position(|from| from == c) {
        Some(at) => a[2].text().chars().nth(at),
        None => Some(c),
    };
    Ok(String::from_iter(a[0].text().chars().filter_map(replace)).into())
}

fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    if separator.is_empty() {
        vec![text]
    } else {
        text.split(separator).collect()
    }
}

fn split_part(a: &Arguments) -> Result<Value> {
    let parts = split(a[0].text(), a[1].text());
    let at = match a[2].int() {
        0 => return Err(invalid("the position of a part cannot be 0")),
        position @ 1.. => position - 1,
        position => parts.len() as i64 + position,
    };
    Ok(parts.get(at as usize).copied().unwrap_or_default().into())
}

fn string_to_array(a: &Arguments) -> Result<Value> {
    let parts: Vec<Value> = match (&a[0], &a[1]) {
        (Value::Null, _) => return Ok(Value::Null),
        (text, _) if text.text().is_empty() => Vec::new(),
        (text, Value::Null) => text.text().chars().map(|c| c.to_string().into()).collect(),
        (text, separator) => split(text.text(), separator.text())
            .into_iter()
            .map(Value::from)
            .collect(),
    };
    Ok(Value::collect(&parts, Type::Text)?.into())
}

/// Translates the syntax that both libraries have. PostgreSQL takes the longest of several matches, and the crate
/// `regex` the first, so a pattern that extracts text may not have alternatives.
fn translate_pattern(pattern: &str, extracts: bool) -> Option<String> {
    let plain = pattern.replace("(?:", "(").replace("[:", "").replace(":]", "");
    let is_lazy = ["*?", "+?", "??", "}?"].iter().any(|it| plain.contains(it));
    let has_set_operator = ["&&", "--", "~~", "[[", "[.", "[="].iter().any(|it| plain.contains(it));
    if plain.contains("(?") || has_set_operator || (extracts && (is_lazy || plain.contains('|'))) {
        return None;
    }
    let (mut translated, mut chars) = (String::new(), pattern.chars());
    while let Some(c) = chars.next() {
        if c != '\\' {
            translated.push(c);
            continue;
        }
        match chars.next()? {
            'd' => translated += "[0-9]",
            'D' => translated += "[^0-9]",
            'y' => translated += r"\b",
            class @ ('s' | 'S' | 'w' | 'W' | 'n' | 't' | 'r') => translated.extend(['\\', class]),
            other if other.is_alphanumeric() => return None,
            other => translated += &regex::escape(&other.to_string()),
        }
    }
    Some(translated)
}

/// Calls `apply` with the second argument as a regular expression. The last one is kept.
fn with_regex<T>(a: &Arguments, flags: &str, apply: impl FnOnce(&Regex) -> Result<T>) -> Result<T> {
    thread_local! {
        static LAST: RefCell<Option<(String, [bool; 2], Regex)>> = const { RefCell::new(None) };
    }
    let (pattern, options) = (a[1].text(), [flags.contains('i'), a.call.result != Type::Bool]);
    LAST.with_borrow_mut(|last| {
        if let Some((_, _, regex)) = last.as_ref().filter(|it| it.0 == pattern && it.1 == options) {
            return apply(regex);
        }
        let build = |it: String| {
            RegexBuilder::new(&it)
                .case_insensitive(options[0])
                .dot_matches_new_line(true)
                .build()
        };
        let regex = translate_pattern(pattern, options[1]).and_then(|it| build(it).ok());
        let regex = regex.ok_or_else(|| Error::unsupported(format_args!("the regular expression {pattern:?}")))?;
        apply(&last.insert((pattern.to_owned(), options, regex)).2)
    })
}

fn is_match(a: &Arguments, flags: &str) -> Result<bool> {
    with_regex(a, flags, |regex| Ok(regex.is_match(a[0].text())))
}

/// `apply` gets the groups of the first match, or the match itself if there are none.
fn with_match(a: &Arguments, apply: fn(&[Value]) -> Result<Value>) -> Result<Value> {
    with_regex(a, "", |regex| {
        let Some(found) = regex.captures(a[0].text()) else {
            return Ok(Value::Null);
        };
        let groups = found.iter().skip(usize::from(found.len() > 1));
        apply(&Vec::from_iter(groups.map(|group| group.map(|it| it.as_str()).into())))
    })
}

fn regexp_replace(a: &Arguments) -> Result<Value> {
    let flags = a.optional(3).map_or("", Value::text);
    if flags.contains(|c| c != 'g' && c != 'i') {
        return Err(Error::unsupported(format_args!("the flags {flags:?}")).hint("use g and i"));
    }
    let expand = |found: &Captures| {
        let (mut text, mut chars) = (String::new(), a[2].text().chars().peekable());
        while let Some(c) = chars.next() {
            match chars.next_if(|next| c == '\\' && matches!(next, '1'..='9' | '&' | '\\')) {
                Some('\\') | None => text.push(c),
                Some(group) => text.extend(
                    found
                        .get(group.to_digit(10).unwrap_or(0) as usize)
                        .map(|it| it.as_str()),
                ),
            }
        }
        text
    };
    with_regex(a, flags, |regex| {
        // PostgreSQL also finds an empty match directly after another one.
        if flags.contains('g') && regex.is_match("") {
            return Err(Error::unsupported(
                "replacing all matches of a pattern that can be empty",
            ));
        }
        Ok(regex
            .replacen(a[0].text(), usize::from(!flags.contains('g')), expand)
            .into_owned()
            .into())
    })
}

fn member(a: &Arguments) -> Result<Option<serde_json::Value>> {
    let mut json: serde_json::Value = serde_json::from_str(a[0].text()).map_err(invalid)?;
    let found = match (&mut json, &a[1]) {
        (serde_json::Value::Object(members), Value::Text(name)) => members.get_mut(name),
        (serde_json::Value::Array(elements), Value::Int(at)) => {
            let at = if *at < 0 { elements.len() as i64 + at } else { *at };
            elements.get_mut(at as usize)
        }
        (serde_json::Value::Array(_) | serde_json::Value::Object(_), _) | (_, Value::Text(_)) => None,
        _ => return Err(Error::unsupported("an element of a JSON value that is not an array")),
    };
    // The parser does not keep the digits of a fraction: 1.50 would become 1.5.
    if let Some(found) = found
        .as_deref()
        .filter(|it| it.is_f64() || it.is_object() || it.is_array())
    {
        let mut numbers = a[0]
            .text()
            .split(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c));
        let is_changed = |text: &str| {
            text.parse::<serde_json::Number>()
                .is_ok_and(|it| it.to_string() != text)
        };
        if numbers.any(is_changed) {
            return Err(Error::unsupported(format_args!(
                "{found}, in JSON with a number such as 1.50 or 1e3,"
            )));
        }
    }
    Ok(found.map(serde_json::Value::take))
}

fn member_text(a: &Arguments) -> Result<Value> {
    Ok(match member(a)? {
        None | Some(serde_json::Value::Null) => Value::Null,
        Some(serde_json::Value::String(text)) => text.into(),
        Some(scalar @ (serde_json::Value::Bool(_) | serde_json::Value::Number(_))) => scalar.to_string().into(),
        Some(_) => return Err(Error::unsupported("the text of a JSON object or array")),
    })
}
