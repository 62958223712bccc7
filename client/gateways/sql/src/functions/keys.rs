//! Parts of row keys: `measurement` and `tag` for those of line protocol, such as `pump,site=oslo`, and `key_text`,
//! `key_int` and `key_time` for those that are built from a salt, a device and a time.
//!
//! A position counts from 1, or from the end if it is negative. A part that a key lacks is NULL.

use super::{Arguments, Entry, invalid};
use crate::error::Result;
use crate::types::Value;
use std::ops::Range;
use tidemark_base::escape::escape;

/// The years 1980 to 2199. Any other number is more likely to be in another unit, or not a time.
const PLAUSIBLE_MS: Range<i64> = 315_532_800_000..7_258_118_400_000;

pub(super) const ALL: &[Entry] = &[
    ("measurement(text) text", |a| Ok(measurement(a[0].text()).into())),
    ("tag(text, text) text", |a| Ok(tag(a[0].text(), a[1].text()).into())),
    ("key_text(bytea, int8, int8) text", key_text),
    ("key_text(text, int8, int8) text", key_text),
    ("key_int(bytea, int8, int8) int8", key_int),
    ("key_int(text, int8, int8) int8", key_int),
    ("key_time(bytea, int8) timestamptz", key_time),
    ("key_time(text, int8) timestamptz", key_time),
];

fn key_text(a: &Arguments) -> Result<Value> {
    Ok(part_of(a, a[2].int()).map(text).transpose()?.into())
}

fn key_int(a: &Arguments) -> Result<Value> {
    Ok(part_of(a, a[2].int()).map(integer).transpose()?.into())
}

fn key_time(a: &Arguments) -> Result<Value> {
    Ok(part_of(a, 8).map(micros).transpose()?.into())
}

fn part_of<'a>(a: &'a Arguments, length: i64) -> Option<&'a [u8]> {
    match &a[0] {
        Value::Text(key) => part(key.as_bytes(), a[1].int(), length),
        key => part(key.bytes(), a[1].int(), length),
    }
}

/// A length of 0 or less takes the rest of the key, without that many bytes at its end.
fn part(key: &[u8], position: i64, length: i64) -> Option<&[u8]> {
    let size = key.len() as i64;
    let start = if position < 0 { size + position } else { position - 1 };
    let end = if length > 0 {
        start.checked_add(length)?
    } else {
        size + length
    };
    key.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
}

/// Returns a part of a key as text, without the zero bytes that pad a field of fixed width.
fn text(mut part: &[u8]) -> Result<&str> {
    while let [rest @ .., 0] = part {
        part = rest;
    }
    let text = std::str::from_utf8(part).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| {
        invalid(format!(
            "key_text: \"{}\" is not text; check its position",
            escape(part)
        ))
    })
}

/// A Java `short`, `int` or `long`. A single byte is usually a salt, and is not signed.
fn integer(part: &[u8]) -> Result<i64> {
    match part {
        [byte] => Ok((*byte).into()),
        [first, rest @ ..] if rest.len() < 8 => {
            let high = i64::from(first.cast_signed());
            Ok(rest.iter().fold(high, |high, byte| high << 8 | i64::from(*byte)))
        }
        _ => Err(invalid(format!("key_int takes 1 to 8 bytes, not {}", part.len()))),
    }
}

/// Milliseconds since 1970, or `Long.MAX_VALUE` less those.
fn micros(part: &[u8]) -> Result<i64> {
    let number = integer(part)?;
    match [number, i64::MAX.wrapping_sub(number)]
        .iter()
        .find(|ms| PLAUSIBLE_MS.contains(ms))
    {
        Some(ms) => Ok(ms * 1_000),
        None => Err(invalid(format!(
            "key_time: {number} is not a time in milliseconds; check its position, or use key_int"
        ))),
    }
}

fn measurement(key: &str) -> Option<String> {
    Some(
        split(key, ',')
            .map_or(key, |(first, _)| first)
            .replace("\\,", ",")
            .replace("\\ ", " "),
    )
}

fn tag(key: &str, name: &str) -> Option<String> {
    let unescape = |text: &str| text.replace("\\,", ",").replace("\\ ", " ").replace("\\=", "=");
    let (_, mut rest) = split(key, ',')?;
    while !rest.is_empty() {
        let pair;
        (pair, rest) = split(rest, ',').unwrap_or((rest, ""));
        if let Some((_, value)) = split(pair, '=').filter(|(found, _)| unescape(found) == name) {
            return Some(unescape(value));
        }
    }
    None
}

/// Splits at the first separator that does not follow a backslash.
fn split(text: &str, separator: char) -> Option<(&str, &str)> {
    let (at, _) = text
        .match_indices(separator)
        .find(|(at, _)| !text[..*at].ends_with('\\'))?;
    Some((&text[..at], &text[at + 1..]))
}
