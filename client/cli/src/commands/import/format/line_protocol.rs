//! Files of InfluxDB line protocol.

use super::{Format, Opened};
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::options::ReadOptions;
use crate::failure::{Failure, Result};
use jiff::Timestamp;
use tidemark_mapping::line_protocol::{Continuation, ParsedPoint, PointReader, malformed};
use tidemark_mapping::record::Record;
use tidemark_mapping::time::{Time, TimeReader};
use tidemark_mapping::{Envelope, Template};

struct LineProtocol {
    points: PointReader,
    stem: Option<String>,
    default_time: Option<Timestamp>,
}

/// `influx_inspect export` starts with the statement that creates the database.
fn is_statement(line: &Line) -> bool {
    line.text.starts_with("CREATE DATABASE ")
}

/// Whether at least half of the first lines are points.
pub(super) fn matches(content: &[&Line]) -> bool {
    let first = &content[..content.len().min(20)];
    let is_valid = |line: &&&Line| is_statement(line) || ParsedPoint::parse(&line.text).is_some();
    let is_header = |line: &&Line| !line.text.contains('=') && !is_statement(line);
    !first.first().is_some_and(is_header) && first.iter().filter(is_valid).count() * 2 >= first.len()
}

pub(super) fn open(stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    let row = options.mapping.row.as_deref().map(|row| Template::new(row, stem));
    Ok(Opened {
        format: Box::new(LineProtocol {
            points: PointReader::new(row.transpose()?, &options.mapping),
            stem: stem.map(str::to_owned),
            default_time: options.default_time,
        }),
        times: TimeReader::influx(&options.mapping),
        numbers: options.numbers(),
        header: None,
        description: "line protocol".to_owned(),
        notes: Vec::new(),
    })
}

/// Joins `first` with the following lines if they complete a string field. Otherwise they stay unread.
fn join_string(first: &Line, lines: &mut Lines) -> Result<Option<String>> {
    let mut continuation = Continuation::after(&first.text);
    let mut text = first.text.clone();
    let mut more: Vec<Line> = Vec::new();
    while continuation.needs_line()
        && let Some(line) = lines.next()?
    {
        text.extend([more.last().unwrap_or(first).ending, &line.text]);
        continuation.push(line.text.as_bytes());
        // A complete point is not part of a string: the quote before it was never closed.
        let is_point = ParsedPoint::parse(&line.text).is_some() || line.check_encoding().is_err();
        more.push(line);
        if is_point {
            break;
        }
        if !continuation.needs_line() && ParsedPoint::parse(&text).is_some() {
            return Ok(Some(text));
        }
    }
    lines.unread(more);
    Ok(None)
}

impl LineProtocol {
    fn fill(&mut self, point: &mut ParsedPoint<'_>, times: &mut TimeReader, record: &mut Record) -> Result<()> {
        let given = self.default_time;
        let default_time = || -> Result<Time> {
            let time = given.ok_or_else(|| {
                Failure::usage("the point has no timestamp")
                    .hint("add timestamps, or use --default-time or --record-time if each series has only one point")
            })?;
            Ok(Time::from_nanos(time.as_nanosecond())?)
        };
        let envelope = Envelope {
            key: self.stem.as_deref().map(str::as_bytes),
            ..Envelope::default()
        };
        self.points.fill(point, envelope, times, default_time, record)
    }
}

impl Format for LineProtocol {
    fn unmatched(&self) -> Vec<&str> {
        self.points.unmatched().collect()
    }

    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        while let Some(line) = lines.next()? {
            if line.is_blank() || line.text.trim_start().starts_with('#') || is_statement(&line) {
                continue;
            }
            record.line = line.number;
            line.check_encoding()?;
            if let Some(mut point) = ParsedPoint::parse(&line.text) {
                return self.fill(&mut point, times, record).map(|()| true);
            }
            let joined = join_string(&line, lines)?;
            let mut point = joined
                .as_deref()
                .and_then(ParsedPoint::parse)
                .ok_or_else(|| malformed(&line.text))?;
            return self.fill(&mut point, times, record).map(|()| true);
        }
        Ok(false)
    }
}
