//! InfluxDB line protocol. The measurement and tags form the row key, and each field is a column.

use super::{Format, Opened};
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::number::Numbers;
use crate::commands::import::options::{ReadOptions, ask, excerpt, invalid};
use crate::commands::import::record::{Notation, Record};
use crate::commands::import::row_key::{Template, series_key};
use crate::commands::import::time::{Time, TimeReader};
use crate::failure::Result;
use influxdb_line_protocol::{FieldValue, ParsedLine, parse_lines, split_lines};
use jiff::Timestamp;
use std::fmt::Write;
use tidemark_base::value::ValueType;

/// Maximum number of lines that a string field may span.
const STRING_LINES_MAX: usize = 1_000;

struct LineProtocol {
    row: Option<Template>,
    default_time: Option<Timestamp>,
    /// The text of the current field.
    text: String,
}

/// `influx_inspect export` starts with the statement that creates the database.
fn is_statement(line: &Line) -> bool {
    line.text.starts_with("CREATE DATABASE ")
}

fn parse_point(text: &str) -> Option<ParsedLine<'_>> {
    let mut points = parse_lines(text.trim_end());
    points.next()?.ok().filter(|_| points.next().is_none())
}

/// Whether at least half of the first lines are points.
pub(super) fn matches(content: &[&Line]) -> bool {
    let first = &content[..content.len().min(20)];
    let is_valid = |line: &&&Line| is_statement(line) || parse_point(&line.text).is_some();
    let is_header = |line: &&Line| !line.text.contains('=') && !is_statement(line);
    !first.first().is_some_and(is_header) && first.iter().filter(is_valid).count() * 2 >= first.len()
}

pub(super) fn open(stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    Ok(Opened {
        format: Box::new(LineProtocol {
            row: options.row.as_deref().map(|row| Template::new(row, stem)).transpose()?,
            default_time: options.default_time,
            text: String::new(),
        }),
        times: TimeReader::influx(options),
        numbers: Numbers::new(options),
        selects_columns: false,
        description: "line protocol".to_owned(),
        notes: Vec::new(),
    })
}

/// Joins `first` with the following lines if they complete a string field. Otherwise they stay unread.
fn join_string(first: &Line, lines: &mut Lines) -> Result<Option<String>> {
    let is_open = |text: &str| split_lines(&format!("{text}\n.")).count() == 1;
    let mut text = first.text.clone();
    let mut more: Vec<Line> = Vec::new();
    while more.len() < STRING_LINES_MAX
        && is_open(&text)
        && let Some(line) = lines.next()?
    {
        text.extend([more.last().unwrap_or(first).ending, &line.text]);
        // A complete point is not part of a string: the quote before it was never closed.
        let is_point = parse_point(&line.text).is_some() || line.check_encoding().is_err();
        more.push(line);
        if is_point {
            break;
        }
        if parse_point(&text).is_some() {
            return Ok(Some(text));
        }
    }
    lines.unread(more);
    Ok(None)
}

impl LineProtocol {
    fn fill(&mut self, point: &ParsedLine<'_>, times: &mut TimeReader, record: &mut Record) -> Result<()> {
        let tags = point.series.tag_set.iter().flatten();
        let mut tags: Vec<(&str, &str)> = tags.map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let measurement = point.series.measurement.as_str();
        series_key(&mut record.row, self.row.as_ref(), measurement, &mut tags)?;
        record.time = match (point.timestamp, self.default_time) {
            (Some(number), _) => times.read_number(number)?,
            (None, Some(time)) => Time::from_nanos(time.as_nanosecond())?,
            (None, None) => {
                let now = format!("{:.0}", Timestamp::now());
                let message = "the point has no timestamp; give one with --default-time";
                return Err(ask(message, &["--default-time", &now]));
            }
        };
        for (name, value) in &point.field_set {
            let text = &mut self.text;
            text.clear();
            let (written, declared) = match value {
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

impl Format for LineProtocol {
    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        while let Some(line) = lines.next()? {
            if line.is_blank() || line.text.trim_start().starts_with('#') || is_statement(&line) {
                continue;
            }
            record.line = line.number;
            line.check_encoding()?;
            if let Some(point) = parse_point(&line.text) {
                return self.fill(&point, times, record).map(|()| true);
            }
            let joined = join_string(&line, lines)?;
            let point = joined.as_deref().and_then(parse_point).ok_or_else(|| {
                invalid(format!(
                    "{} is not line protocol (measurement,tag=value field=value timestamp)",
                    excerpt(&line.text)
                ))
            })?;
            return self.fill(&point, times, record).map(|()| true);
        }
        Ok(false)
    }
}
