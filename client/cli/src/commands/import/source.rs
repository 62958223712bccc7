//! An open input: its parser, and what was detected about it.

use super::format::parquet::{self, Parquet};
use super::format::{self, Format, Opened};
use super::input::{Input, Lines};
use super::options::{ReadOptions, quote};
use crate::failure::{Failure, Result};
use indicatif::ProgressBar;
use tidemark_mapping::ColumnRules;
use tidemark_mapping::json::JsonReader;
use tidemark_mapping::number::Numbers;
use tidemark_mapping::record::{Reading, Record};
use tidemark_mapping::time::{Time, TimeReader};

enum Parser {
    Text(Box<Lines>, Box<dyn Format>),
    Parquet(Box<Parquet>),
}

/// Reads the records of one input.
pub(super) struct Source {
    name: String,
    opened: Opened<Parser>,
    columns: ColumnRules,
    /// `--force-time-unit`.
    is_time_forced: bool,
    /// The time of the import, and that of `--default-time`, in microseconds.
    started: i64,
    default_micros: i64,
    has_records: bool,
}

impl Source {
    /// Opens an input and detects its format. Fails if the flags leave a question open.
    pub(super) fn open(input: &Input, options: &ReadOptions, bar: &ProgressBar) -> Result<Source> {
        let (name, stem) = (input.name(), input.stem());
        let source = match input.parquet() {
            Some(file) => parquet::open(file, stem.as_deref(), options, bar)
                .and_then(|opened| Source::of(&name, opened.map(|file| Parser::Parquet(Box::new(file))), options)),
            None => input
                .open(options.encoding, bar)
                .and_then(|lines| Source::new(&name, stem.as_deref(), lines, options)),
        };
        source.map_err(|error| error.context(&name))
    }

    /// Opens text.
    pub(super) fn new(name: &str, stem: Option<&str>, mut lines: Lines, options: &ReadOptions) -> Result<Source> {
        let opened = format::open(&mut lines, stem, options)?;
        Source::of(
            name,
            opened.map(|format| Parser::Text(Box::new(lines), format)),
            options,
        )
    }

    fn of(name: &str, opened: Opened<Parser>, options: &ReadOptions) -> Result<Source> {
        let mut columns = ColumnRules::new(&options.mapping, opened.header.is_none())?;
        // A column counts even if it is always empty.
        for column in opened.header.iter().flatten() {
            columns.mention(&column.name);
            if !column.family.is_empty() {
                columns.mention(&[column.family.as_bytes(), b":", &column.name].concat());
            }
        }
        Ok(Source {
            name: name.to_owned(),
            columns,
            opened,
            is_time_forced: options.mapping.force_time_unit,
            started: options.started.as_microsecond(),
            default_micros: options.default_time.unwrap_or(options.started).as_microsecond(),
            has_records: false,
        })
    }

    /// A reading without text for each column, if the file states all its columns and their types.
    pub(super) fn declared(&self) -> Option<Vec<Reading<'_>>> {
        match &self.opened.format {
            Parser::Parquet(file) if self.columns.is_empty() => file.declared(),
            _ => None,
        }
    }

    /// Reads the next record, or returns false at the end. Reading can continue after an error that is a rejection.
    pub(super) fn next(&mut self, record: &mut Record) -> Result<bool> {
        record.clear();
        let Opened { format, times, .. } = &mut self.opened;
        let mut result = match format {
            Parser::Text(lines, format) => format.next(lines, times, record),
            Parser::Parquet(file) => file.next(times, record),
        };
        self.columns.apply(record);
        if matches!(result, Ok(true)) {
            self.has_records = true;
            result = record
                .check_time(self.is_time_forced)
                .map(|()| true)
                .map_err(Failure::from);
        }
        result.map_err(|error| {
            if error.is_rejection() {
                self.locate(error, record.line)
            } else {
                error.context(&self.name)
            }
        })
    }

    /// Prefixes an error with the file and line.
    pub(super) fn locate(&self, error: impl Into<Failure>, line: u64) -> Failure {
        let unit = match self.opened.format {
            Parser::Text(..) => "line",
            Parser::Parquet(_) => "record",
        };
        error.into().context(&format!("{}, {unit} {line}", self.name))
    }

    /// Whether a record has been read.
    pub(super) fn has_records(&self) -> bool {
        self.has_records
    }

    /// Whether all columns are known without reading a record.
    pub(super) fn has_header(&self) -> bool {
        self.opened.header.is_some()
    }

    /// Whether a record states no time of its own.
    pub(super) fn is_undated(&self, record: &Record) -> bool {
        record.time.micros == self.default_micros
    }

    /// A record's time as the next run of the import would read it too, so that `--resume` recognizes the record.
    pub(super) fn repeatable_time(&self, record: &Record) -> Time {
        if record.time.micros == self.started {
            return Time::default();
        }
        record.time
    }

    pub(super) fn times(&mut self) -> &mut TimeReader {
        &mut self.opened.times
    }

    /// The flags, each with a name, that have matched nothing so far.
    pub(super) fn unmatched(&self) -> Vec<String> {
        let mut names: Vec<String> = self.columns.unmatched().map(String::from).collect();
        if let Parser::Text(_, format) = &self.opened.format {
            names.extend(format.unmatched().into_iter().map(String::from));
        }
        names
    }

    /// How many messages `--skip` has matched so far.
    pub(super) fn routine_messages(&self) -> u64 {
        self.json().map_or(0, JsonReader::skipped)
    }

    /// How many values their own payload has marked as bad or missing so far.
    pub(super) fn withheld_values(&self) -> u64 {
        self.json().map_or(0, JsonReader::withheld)
    }

    fn json(&self) -> Option<&JsonReader> {
        match &self.opened.format {
            Parser::Text(_, format) => format.json(),
            Parser::Parquet(_) => None,
        }
    }

    /// True if the next record may be long in coming.
    pub(super) fn is_live(&self) -> bool {
        matches!(&self.opened.format, Parser::Text(lines, _) if lines.is_live())
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn numbers(&self) -> &Numbers {
        &self.opened.numbers
    }

    pub(super) fn description(&self) -> &str {
        &self.opened.description
    }

    /// The decisions made so far that the user should know about.
    pub(super) fn notes(&self) -> Vec<String> {
        let Opened { times, numbers, .. } = &self.opened;
        let mut notes = self.opened.notes.clone();
        if numbers.has_decimal_comma() {
            notes.push("numbers are read with a decimal comma".to_owned());
        }
        if let Some(format) = times.detected_format() {
            notes.push(format!("times are read as {}", quote(format)));
        }
        if times.assumed_utc() {
            notes.push("times without a zone are read as UTC; use --timezone if they are local times".to_owned());
        }
        if times.used_order() {
            let note = "times in the hour that repeats when clocks go back are placed by the order of the records";
            notes.push(note.to_owned());
        }
        notes
    }
}
