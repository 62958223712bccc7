//! InfluxDB line protocol. The measurement and tags form the row key, and each field is a column.

use crate::error::{MappingError, excerpt, invalid};
use crate::record::{Notation, Record};
use crate::row_key::{Template, series_key};
use crate::time::{Time, TimeReader};
use influxdb_line_protocol::{FieldValue, ParsedLine, parse_lines, split_lines};
use std::fmt::Write;
use tidemark_base::value::ValueType;

/// Maximum number of lines that a string field may span.
const STRING_LINES_MAX: usize = 1_000;

/// One point of line protocol.
#[derive(Debug)]
pub struct ParsedPoint<'a>(ParsedLine<'a>);

impl<'a> ParsedPoint<'a> {
    /// Parses text that is exactly one point.
    pub fn parse(text: &'a str) -> Option<ParsedPoint<'a>> {
        let mut points = parse_lines(text.trim_end());
        points.next()?.ok().filter(|_| points.next().is_none()).map(ParsedPoint)
    }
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
    /// The text of the current field.
    text: String,
}

impl PointReader {
    /// Without a template, the row key is the series key.
    pub fn new(row: Option<Template>) -> PointReader {
        PointReader {
            row,
            text: String::new(),
        }
    }

    /// Puts a point into the empty `record`. `default_time` is called if it has no timestamp.
    pub fn fill<E: From<MappingError>>(
        &mut self,
        ParsedPoint(point): &ParsedPoint<'_>,
        times: &mut TimeReader,
        default_time: impl FnOnce() -> Result<Time, E>,
        record: &mut Record,
    ) -> Result<(), E> {
        let tags = point.series.tag_set.iter().flatten();
        let mut tags: Vec<(&str, &str)> = tags.map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let measurement = point.series.measurement.as_str();
        series_key(record, self.row.as_ref(), measurement, &mut tags)?;
        record.time = match point.timestamp {
            Some(number) => times.read_number(number)?,
            None => default_time()?,
        };
        for (name, value) in &point.field_set {
            let text = &mut self.text;
            text.clear();
            let (written, declared) = match value {
                // The protocol has no infinity, so the parser has overflowed.
                FieldValue::F64(number) if number.is_infinite() => {
                    let message = format!("the field {} is out of the range of float64", excerpt(name.as_str()));
                    return Err(invalid(message).into());
                }
                FieldValue::F64(number) => (write!(text, "{number:?}"), ValueType::Float64),
                FieldValue::I64(number) => (write!(text, "{number}"), ValueType::Int64),
                FieldValue::U64(number) => (write!(text, "{number}"), ValueType::Int64),
                FieldValue::Boolean(flag) => (write!(text, "{flag}"), ValueType::Bool),
                FieldValue::String(string) => (text.write_str(string.as_str()), ValueType::String),
            };
            written.expect("writing to a string cannot fail");
            record.push("", name.as_str().as_bytes(), text, Notation::Declared(declared));
        }
        Ok(())
    }
}
