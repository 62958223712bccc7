//! InfluxDB line protocol. The measurement and tags form the row key, and each field is a column.

use crate::envelope::Envelope;
use crate::error::{MappingError, excerpt, invalid};
use crate::number::take_number;
use crate::options::Options;
use crate::record::{Notation, Reading, Record};
use crate::row_key::{StoredTags, Template, series_key};
use crate::time::{Time, TimeReader};
use influxdb_line_protocol::split_lines;
use std::borrow::Cow;
use tidemark_base::value::ValueType;

/// Maximum number of lines that a string field may span.
const STRING_LINES_MAX: usize = 1_000;

/// One point of line protocol. InfluxDB's parser is not used for it, because that rounds numbers before the column's
/// type is known, and has no limit on fields. A property test compares the two.
#[derive(Debug, Default)]
pub struct ParsedPoint<'a> {
    pub(crate) measurement: Cow<'a, str>,
    pub(crate) tags: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    pub(crate) fields: Vec<Field<'a>>,
    pub(crate) timestamp: Option<i64>,
}

#[derive(Debug)]
pub(crate) struct Field<'a> {
    pub(crate) name: Cow<'a, str>,
    /// A number has its digits as they were sent, without the suffix.
    pub(crate) text: Cow<'a, str>,
    pub(crate) declared: ValueType,
}

impl<'a> ParsedPoint<'a> {
    /// Parses text that is exactly one point.
    pub fn parse(text: &'a str) -> Option<ParsedPoint<'a>> {
        let mut point = ParsedPoint::default();
        point.read(text, usize::MAX).map(|()| point)
    }

    /// Replaces this point with that of `text`, reusing its memory. Keeps only the first `kept` tags and fields.
    pub(crate) fn read(&mut self, text: &'a str, kept: usize) -> Option<()> {
        let text = text.trim_end().trim_start_matches([' ', '\t', '\n']);
        if text.starts_with('#') {
            return None;
        }
        let (measurement, mut rest) = take_name(text, b',', b", \\").filter(|(name, _)| !name.contains('\0'))?;
        let (tags, fields) = (&mut self.tags, &mut self.fields);
        tags.clear();
        fields.clear();
        while let Some(tag) = rest.strip_prefix(',') {
            let (name, after) = take_name(tag, b'=', ESCAPED)?;
            let (value, after) = take_name(after.strip_prefix('=')?, b',', ESCAPED)?;
            if tags.len() < kept {
                tags.push((name, value));
            }
            rest = after;
        }
        let mut next = Some(rest.strip_prefix(' ')?.trim_start_matches(' '));
        while let Some(field) = next {
            let (name, after) = take_name(field, b'=', ESCAPED)?;
            let (text, declared, after) = take_value(after.strip_prefix('=')?)?;
            if tags.len() + fields.len() < kept {
                fields.push(Field { name, text, declared });
            }
            (rest, next) = (after, after.strip_prefix(','));
        }
        self.measurement = measurement;
        self.timestamp = match rest {
            "" => None,
            _ => {
                let number = rest.strip_prefix(' ')?.trim_start_matches(' ');
                Some(number.parse().ok().filter(|_| !number.starts_with('+'))?)
            }
        };
        Some(())
    }

    /// The fields, in their order.
    pub(crate) fn readings(&self) -> impl Iterator<Item = Reading<'_>> {
        self.fields.iter().map(|field| Reading {
            family: "",
            name: field.name.as_bytes(),
            text: &field.text,
            notation: Notation::Declared(field.declared),
        })
    }
}

/// What a backslash escapes in a tag and in a field's name.
const ESCAPED: &[u8] = b",= \\";

/// Splits `text` before the first unescaped byte that `is_end` accepts. Removes the backslashes before `escaped`.
#[inline]
fn take_escaped<'a>(text: &'a str, is_end: impl Fn(u8) -> bool, escaped: &[u8]) -> (Cow<'a, str>, &'a str) {
    let bytes = text.as_bytes();
    let plain = bytes.iter().position(|byte| is_end(*byte) || *byte == b'\\');
    let mut at = plain.unwrap_or(bytes.len());
    if bytes.get(at) != Some(&b'\\') {
        let (taken, rest) = text.split_at(at);
        return (Cow::Borrowed(taken), rest);
    }
    let (mut unescaped, mut copied) = (String::new(), 0);
    while at < bytes.len() && !is_end(bytes[at]) {
        if bytes[at] == b'\\' && at + 1 < bytes.len() {
            if escaped.contains(&bytes[at + 1]) {
                unescaped.push_str(&text[copied..at]);
                copied = at + 1;
            }
            at += 1;
        }
        at += 1;
    }
    match copied {
        0 => (Cow::Borrowed(&text[..at]), &text[at..]),
        _ => (Cow::Owned(unescaped + &text[copied..at]), &text[at..]),
    }
}

/// Takes a name or a tag's value, which ends before white space or `end`.
#[inline]
fn take_name<'a>(text: &'a str, end: u8, escaped: &[u8]) -> Option<(Cow<'a, str>, &'a str)> {
    let (name, rest) = take_escaped(
        text,
        |byte| byte == end || matches!(byte, b' ' | b'\t' | b'\n'),
        escaped,
    );
    // A final backslash would escape the next separator of the series key.
    (*name.as_bytes().last()? != b'\\').then_some((name, rest))
}

/// Takes a field's value. Returns its text, its type and the rest.
#[inline]
fn take_value(text: &str) -> Option<(Cow<'_, str>, ValueType, &str)> {
    if let Some(inner) = text.strip_prefix('"') {
        let (string, rest) = take_escaped(inner, |byte| byte == b'"', b"\"\\");
        return Some((string, ValueType::String, rest.strip_prefix('"')?));
    }
    let Some((number, rest)) = take_number(text) else {
        let (word, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_alphabetic).count());
        let flag = match word {
            "t" | "T" | "true" | "True" | "TRUE" => "true",
            "f" | "F" | "false" | "False" | "FALSE" => "false",
            _ => return None,
        };
        return Some((Cow::Borrowed(flag), ValueType::Bool, rest));
    };
    let is_valid = match rest.as_bytes().first() {
        Some(b'i') => number.parse::<i64>().is_ok(),
        Some(b'u') => number.parse::<u64>().is_ok(),
        _ => return Some((Cow::Borrowed(number), ValueType::Float64, rest)),
    };
    is_valid.then(|| (Cow::Borrowed(number), ValueType::Int64, &rest[1..]))
}

/// The error for a line that is not a point.
pub fn malformed(line: &str) -> MappingError {
    invalid(format!(
        "{} is not line protocol (measurement,tag=value field=value timestamp)",
        excerpt(line)
    ))
}

/// Finds the end of a point whose string field has line breaks.
#[derive(Debug)]
pub struct Continuation {
    is_in_string: bool,
    lines: usize,
}

impl Continuation {
    /// Starts after the point's first line.
    pub fn after(first: &str) -> Continuation {
        // The space keeps a final backslash from escaping the line break.
        Continuation {
            is_in_string: split_lines(&format!("{first} \n.")).count() == 1,
            lines: 0,
        }
    }

    /// Whether a string is open, and may span another line.
    pub fn needs_line(&self) -> bool {
        self.is_in_string && self.lines < STRING_LINES_MAX
    }

    /// Accounts for the next line.
    pub fn push(&mut self, line: &[u8]) {
        self.lines += 1;
        let mut is_escaped = false;
        for byte in line {
            self.is_in_string ^= *byte == b'"' && !is_escaped;
            is_escaped = *byte == b'\\' && !is_escaped;
        }
    }
}

/// Turns points into records.
#[derive(Debug)]
pub struct PointReader {
    row: Option<Template>,
    stored_tags: StoredTags,
}

impl PointReader {
    /// Without a template, the row key is the series key.
    pub fn new(row: Option<Template>, options: &Options) -> PointReader {
        let stored_tags = StoredTags::new(options);
        let row = row.map(|row| row.watched_as_row(options));
        PointReader { row, stored_tags }
    }

    /// The optional parts of `--row` that no point has had so far.
    pub fn unmatched(&self) -> impl Iterator<Item = &str> {
        self.row.iter().flat_map(Template::unmatched)
    }

    /// Puts a point into the empty `record`. `default_time` is called if it has no timestamp.
    pub fn fill<E: From<MappingError>>(
        &mut self,
        point: &mut ParsedPoint<'_>,
        envelope: Envelope<'_>,
        times: &mut TimeReader,
        default_time: impl FnOnce() -> Result<Time, E>,
        record: &mut Record,
    ) -> Result<(), E> {
        self.locate(point, envelope, times, default_time, record)?;
        for reading in point.readings() {
            record.push(reading.family, reading.name, reading.text, reading.notation);
        }
        self.stored_tags.push(&point.tags, record);
        Ok(())
    }

    /// Fills the record like [`PointReader::fill`], but sets only the row key and the time. The readings stay in the
    /// point.
    pub(crate) fn locate<E: From<MappingError>>(
        &self,
        point: &mut ParsedPoint<'_>,
        envelope: Envelope<'_>,
        times: &mut TimeReader,
        default_time: impl FnOnce() -> Result<Time, E>,
        record: &mut Record,
    ) -> Result<(), E> {
        series_key(
            record,
            self.row.as_ref().map(|row| (row, envelope)),
            &point.measurement,
            &mut point.tags,
        )?;
        record.time = match point.timestamp {
            Some(number) => times.read_number(number)?,
            None => default_time()?,
        };
        Ok(())
    }
}
