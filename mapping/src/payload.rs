//! Splits a message into its objects or points, in time that is linear in its size.
//!
//! Both functions call `each` with the line on which an item starts, counted from 1.

use crate::error::{Result, excerpt, invalid};
use crate::json::{Object, take};
use crate::line_protocol::{Continuation, ParsedPoint, malformed};
use serde::de::IgnoredAny;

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

fn line_breaks(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

/// Splits a payload that is one object, an array of objects, or one object per line.
pub(crate) fn objects(payload: &[u8], mut each: impl FnMut(u64, Result<Object<'_>>)) {
    let mut lines = Lines::new(payload);
    let document = lines.rest.trim_ascii_start();
    let first = 1 + line_breaks(&lines.rest[..lines.rest.len() - document.len()]);
    if let Some((object, "")) = std::str::from_utf8(document).ok().and_then(Object::take) {
        return each(first, Ok(object));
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
            each(lines.number, utf8(line).and_then(Object::parse));
        }
    }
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
fn elements(array: &str, mut line: u64, mut each: impl FnMut(u64, Result<Object<'_>>)) {
    let (mut rest, mut previous) = (array, array);
    while let Some(element) = rest.strip_prefix(['[', ',']).map(str::trim_ascii_start)
        && !element.starts_with(']')
    {
        line += line_breaks(&previous.as_bytes()[..previous.len() - element.len()]);
        previous = element;
        if let Some((object, after)) = Object::take(element) {
            each(line, Ok(object));
            rest = after;
        } else {
            let (text, after) = take::<IgnoredAny>(element).map_or((element, ""), |(_, text, after)| (text, after));
            each(
                line,
                Err(invalid(format!("the element is not a JSON object: {}", excerpt(text)))),
            );
            rest = after;
        }
    }
}

/// Splits a payload of line protocol. A malformed line does not affect the following ones.
pub(crate) fn points(payload: &[u8], mut each: impl FnMut(u64, Result<ParsedPoint<'_>>)) {
    let mut lines = Lines::new(payload);
    // The last line that was searched in vain for the end of a string. Searching again would take quadratic time.
    let mut searched = 0;
    loop {
        let start = lines.rest;
        let Some(line) = lines.read() else { return };
        let number = lines.number;
        if matches!(line.trim_ascii_start().first(), None | Some(b'#')) {
            continue;
        }
        let point = utf8(line).and_then(|text| {
            if let Some(point) = ParsedPoint::parse(text) {
                return Ok(point);
            }
            let text = text.trim_end();
            if number < searched {
                return Err(malformed(text));
            }
            let (mut continuation, mut ahead) = (Continuation::after(text), lines);
            while continuation.needs_line()
                && let Some(line) = ahead.read()
            {
                continuation.push(line);
            }
            let joined = std::str::from_utf8(&start[..start.len() - ahead.rest.len()]);
            let point = joined.ok().and_then(ParsedPoint::parse);
            match point {
                Some(_) => lines = ahead,
                None => searched = ahead.number,
            }
            point.ok_or_else(|| malformed(text))
        });
        each(number, point);
    }
}
