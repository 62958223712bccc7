//! Splits a message into its documents or points, in time that is linear in its size.
//!
//! Both functions call `each` with the line on which an item starts, counted from 1. They can be stopped, and then
//! break with the first line that was not handled.

use crate::error::{MappingError, Result, invalid};
use crate::json::document::{Document, Unreadable, take};
use crate::line_protocol::{Continuation, ParsedPoint, malformed};
use serde::de::IgnoredAny;
use std::ops::ControlFlow::{self, Break, Continue};

/// The most members of an object, or tags and fields of a point. Parsed, each takes up to 100 times its text.
pub(crate) const VALUES_MAX: usize = 10_000;
/// What the flattened names of a record may take beyond the length of its message.
pub(crate) const NAMES_BYTES_MAX: usize = 1 << 20;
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

pub(crate) fn too_many(what: &str) -> MappingError {
    invalid(format!("the record has more than {VALUES_MAX} {what}; split it"))
}

fn line_breaks(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

/// Splits a payload that is one JSON value, an array of them, or one per line.
pub(crate) fn documents(
    payload: &[u8],
    mut each: impl FnMut(u64, Result<Document<'_>>) -> ControlFlow<u64>,
) -> ControlFlow<u64> {
    let mut lines = Lines::new(payload);
    let whole = lines.rest.trim_ascii_start();
    let first = 1 + line_breaks(&lines.rest[..lines.rest.len() - whole.len()]);
    if whole.starts_with(b"[") {
        return match utf8(whole).and_then(check_array) {
            Ok(array) => elements(array, first, each),
            Err(error) => each(first, Err(error)),
        };
    }
    // The lines of a malformed document are not read one by one, because a nested object could pass for a record.
    let is_indented = Lines::new(whole).read().is_some_and(|line| line.trim_ascii() == b"{");
    match std::str::from_utf8(whole).map(Document::take) {
        Ok(Ok((document, ""))) => return each(first, Ok(document)),
        Ok(Err(error @ Unreadable::TooLarge)) if is_indented => return each(first, Err(error.explain(""))),
        _ if is_indented => return each(first, Err(utf8(whole).map_or_else(|error| error, syntax_error))),
        _ => {}
    }
    while let Some(line) = lines.read() {
        let line = line.trim_ascii();
        if !line.is_empty() {
            each(lines.number, utf8(line).and_then(Document::parse))?;
        }
    }
    Continue(())
}

/// An upper bound of the length of the text that [`documents`] parses at a time.
pub(crate) fn longest_document(payload: &[u8]) -> usize {
    let whole = Lines::new(payload).rest.trim_ascii_start();
    if whole.starts_with(b"[") {
        return utf8(whole).ok().and_then(longest_element).unwrap_or(whole.len());
    }
    let mut lines = whole.split(|byte| *byte == b'\n');
    match lines.next() {
        Some(first) if first.len() < whole.len() && serde_json::from_slice::<IgnoredAny>(first).is_ok() => {
            lines.map(<[u8]>::len).fold(first.len(), usize::max)
        }
        _ => whole.len(),
    }
}

/// Returns `None` unless the array is standard JSON.
fn longest_element(array: &str) -> Option<usize> {
    let mut longest = 0;
    let mut rest = array.strip_prefix('[')?;
    loop {
        let (_, after) = take::<IgnoredAny>(rest)?;
        longest = longest.max(rest.len() - after.len());
        match after.trim_ascii_start().strip_prefix(',') {
            Some(next) => rest = next,
            None => return (after.trim_ascii() == "]").then_some(longest),
        }
    }
}

/// Whether a payload is an array without elements.
pub(crate) fn is_empty_array(payload: &[u8]) -> bool {
    let inner = Lines::new(payload).rest.trim_ascii().strip_prefix(b"[");
    inner.is_some_and(|inner| inner.trim_ascii() == b"]")
}

pub(crate) fn no_cell() -> MappingError {
    invalid("the message yields no cell: it is empty, or all its values are null or excluded")
}

fn syntax_error(text: &str) -> MappingError {
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => invalid("the message has a string that is not valid Unicode"),
        Err(error) => invalid(format!("the message is not valid JSON: {error}")),
    }
}

/// Fails unless the text is a well-formed array. `serde_json` is faster at that, but does not know `NaN`.
fn check_array(text: &str) -> Result<&str> {
    if serde_json::from_str::<IgnoredAny>(text).is_ok() || Document::parse(text).is_ok() {
        Ok(text)
    } else {
        Err(syntax_error(text))
    }
}

/// Splits a well-formed array that starts on `line`.
fn elements(
    array: &str,
    mut line: u64,
    mut each: impl FnMut(u64, Result<Document<'_>>) -> ControlFlow<u64>,
) -> ControlFlow<u64> {
    let (mut rest, mut previous) = (array, array);
    while let Some(element) = rest.strip_prefix(['[', ',']).map(str::trim_ascii_start)
        && !element.starts_with(']')
    {
        line += line_breaks(&previous.as_bytes()[..previous.len() - element.len()]);
        previous = element;
        let (document, after) = match Document::take(element) {
            Ok((document, after)) => (Ok(document), after),
            Err(error) => (
                Err(error.explain(element)),
                take::<IgnoredAny>(element).map_or("", |(_, after)| after),
            ),
        };
        each(line, document)?;
        rest = after.trim_ascii_start();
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
