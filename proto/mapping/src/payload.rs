//! Splits a message into its objects or points, in time that is linear in its size.
//!
//! Both functions call `each` with the line on which an item starts, counted from 1. They can be stopped, and then
//! break with the first line that was not handled.

use crate::error::{MappingError, Result, excerpt, invalid};
use crate::json::{Object, take};
use crate::line_protocol::{Continuation, ParsedPoint, malformed};
use serde::de::IgnoredAny;
use std::ops::ControlFlow::{self, Break, Continue};

/// The most members of an object, or tags and fields of a point. Parsed, each takes up to 100 times its text.
pub(crate) const VALUES_MAX: usize = 10_000;
/// One more is kept to notice the excess.
const KEPT: usize = VALUES_MAX + 1;

/// Some Windows libraries start every message with it.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The remaining lines of a payload.
#[derive(Clone, Copy)]
struct Lines<'a> {
    rest: &'a [u8],
    /// The number of the line that was returned last.
    number: u64,
}

impl<'a> Lines<'a> {
    fn new(payload: &'a [u8]) -> Lines<'a> {
        Lines {
            rest: payload.strip_prefix(BYTE_ORDER_MARK).unwrap_or(payload),
            number: 0,
        }
    }

    /// The next line, with its line break.
    fn read(&mut self) -> Option<&'a [u8]> {
        let end = memchr::memchr(b'\n', self.rest).map_or(self.rest.len(), |at| at + 1);
        let (line, rest) = self.rest.split_at(end);
        self.rest = rest;
        self.number += 1;
        (!line.is_empty()).then_some(line)
    }
}

fn utf8(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| invalid("the text is not UTF-8"))
}

fn too_many(what: &str) -> MappingError {
    invalid(format!("the record has more than {VALUES_MAX} {what}; split it"))
}

fn bounded(object: Object<'_>) -> Result<Object<'_>> {
    match object.members_len() > VALUES_MAX {
        true => Err(too_many("members")),
        false => Ok(object),
    }
}

fn line_breaks(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

/// Splits a payload that is one object, an array of objects, or one object per line.
pub(crate) fn objects(
    payload: &[u8],
    mut each: impl FnMut(u64, Result<Object<'_>>) -> ControlFlow<u64>,
) -> ControlFlow<u64> {
    let mut lines = Lines::new(payload);
    let document = lines.rest.trim_ascii_start();
    let first = 1 + line_breaks(&lines.rest[..lines.rest.len() - document.len()]);
    if let Some((object, "")) = std::str::from_utf8(document)
        .ok()
        .and_then(|text| Object::take(text, KEPT))
    {
        return each(first, bounded(object));
    }
    // The lines of a malformed document are not read one by one, because a nested object could pass for a record.
    let is_indented = Lines::new(document)
        .read()
        .is_some_and(|line| line.trim_ascii() == b"{");
    if is_indented || document.starts_with(b"[") {
        return match utf8(document).and_then(check_syntax) {
            Ok(array) => elements(array, first, each),
            Err(error) => each(first, Err(error)),
        };
    }
    while let Some(line) = lines.read() {
        let line = line.trim_ascii();
        if !line.is_empty() {
            let object = utf8(line).and_then(|text| Object::parse_first(text, KEPT));
            each(lines.number, object.and_then(bounded))?;
        }
    }
    Continue(())
}

/// Fails unless the document is a well-formed array.
fn check_syntax(document: &str) -> Result<&str> {
    match serde_json::from_str::<IgnoredAny>(document) {
        Ok(_) if document.starts_with('[') => Ok(document),
        Ok(_) => Err(invalid("the message has a string that is not valid Unicode")),
        Err(error) => Err(invalid(format!("the message is not valid JSON: {error}"))),
    }
}

/// Splits a well-formed array that starts on `line`.
fn elements(
    array: &str,
    mut line: u64,
    mut each: impl FnMut(u64, Result<Object<'_>>) -> ControlFlow<u64>,
) -> ControlFlow<u64> {
    let (mut rest, mut previous) = (array, array);
    while let Some(element) = rest.strip_prefix(['[', ',']).map(str::trim_ascii_start)
        && !element.starts_with(']')
    {
        line += line_breaks(&previous.as_bytes()[..previous.len() - element.len()]);
        previous = element;
        if let Some((object, after)) = Object::take(element, KEPT) {
            each(line, bounded(object))?;
            rest = after;
        } else {
            let (text, after) = take::<IgnoredAny>(element).map_or((element, ""), |(_, text, after)| (text, after));
            each(
                line,
                Err(invalid(format!("the element is not a JSON object: {}", excerpt(text)))),
            )?;
            rest = after;
        }
    }
    Continue(())
}

/// Splits a payload of line protocol. A malformed line does not affect the following ones. Before any text is parsed,
/// `admit` gets its length.
pub(crate) fn points(
    payload: &[u8],
    mut admit: impl FnMut(usize) -> bool,
    mut each: impl FnMut(u64, Result<&mut ParsedPoint<'_>>),
) -> ControlFlow<u64> {
    let mut lines = Lines::new(payload);
    // The last line that was searched in vain for the end of a string. Searching again would take quadratic time.
    let mut searched = 0;
    let mut point = ParsedPoint::default();
    loop {
        let start = lines.rest;
        let Some(line) = lines.read() else { return Continue(()) };
        let number = lines.number;
        if matches!(line.trim_ascii_start().first(), None | Some(b'#')) {
            continue;
        }
        if !admit(line.len()) {
            return Break(number);
        }
        let text = match utf8(line) {
            Ok(text) => text.trim_end(),
            Err(error) => {
                each(number, Err(error));
                continue;
            }
        };
        let mut parsed = point.read(text, KEPT);
        if parsed.is_none() && number >= searched && text.contains('"') {
            let (mut continuation, mut ahead) = (Continuation::after(text), lines);
            while continuation.needs_line()
                && let Some(line) = ahead.read()
            {
                continuation.push(line);
            }
            let joined = &start[..start.len() - ahead.rest.len()];
            if !admit(joined.len()) {
                return Break(number);
            }
            parsed = utf8(joined).ok().and_then(|text| point.read(text, KEPT));
            match parsed {
                Some(()) => lines = ahead,
                None => searched = ahead.number,
            }
        }
        let result = match parsed {
            Some(()) if point.tags.len() + point.fields.len() > VALUES_MAX => Err(too_many("tags and fields")),
            Some(()) => Ok(&mut point),
            None => Err(malformed(text)),
        };
        each(number, result);
    }
}
