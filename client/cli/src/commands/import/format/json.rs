//! Files of JSON messages: one per line, indented over many lines, or as the elements of an array. The mapping crate
//! reads each message as it does for Kafka and HTTP.

use super::devices::{self, Sampled};
use super::{Format, Opened};
use crate::commands::import::input::{Brackets, LINE_BYTES_MAX, Lines};
use crate::commands::import::options::{ReadOptions, fatal};
use crate::failure::{Failure, Result};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use tidemark_mapping::json::JsonReader;
use tidemark_mapping::record::Record;
use tidemark_mapping::time::{ReadTime, TimeReader};
use tidemark_mapping::{Envelope, MappingError, MessageFormat};

/// The most records, and names in them, among which a device is looked for.
const SAMPLE_RECORDS: usize = 1_000;
const SAMPLE_NAMES: usize = 1_000;

/// Whether a file with this first line is JSON.
pub(super) fn is_start(first: &str) -> bool {
    let rest = first.trim().trim_start_matches(['[', ' ']);
    rest.starts_with('{') || matches!(rest, "" | "]") || first.trim_start().starts_with("[[")
}

/// How many more brackets a line opens than it closes.
fn balance(line: &str) -> i64 {
    let mut brackets = Brackets::default();
    line.bytes().for_each(|byte| brackets.push(byte));
    brackets.depth
}

/// Splits a file into messages.
#[derive(Default)]
struct Splitter {
    /// An array is one message, because its elements depend on each other.
    keeps_arrays: bool,
    /// Whether the first message spans lines. Otherwise a truncated line must not take the following ones with it.
    is_indented: Option<bool>,
    /// Whether an array has been opened and not closed.
    is_in_array: bool,
}

impl Splitter {
    /// The next message. `number` gets its first line.
    fn next(&mut self, lines: &mut Lines, number: &mut u64) -> Result<Option<String>> {
        while let Some(line) = lines.next()? {
            let (mut text, was_in_array) = (line.text.trim(), self.is_in_array);
            if line.is_blank() || text.starts_with('#') {
                continue;
            }
            *number = line.number;
            line.check_encoding()?;
            if self.is_indented == Some(false) && !was_in_array && text.starts_with('{') {
                return Ok(Some(line.text));
            }
            let mut depth = balance(text);
            if !was_in_array
                && !self.keeps_arrays
                && depth > 0
                && text.starts_with('[')
                && self.is_indented != Some(false)
            {
                (text, depth, self.is_in_array) = (text[1..].trim_start(), depth - 1, true);
            }
            if text.is_empty() {
                continue;
            }
            let mut message = text.to_owned();
            let is_indented = *self
                .is_indented
                .get_or_insert(depth > 0 && text.ends_with(['{', '[', ',']));
            while (is_indented || matches!(text, "{" | "["))
                && depth > 0
                && let Some(more) = lines.next()?
            {
                more.check_encoding()?;
                depth += balance(&more.text);
                message.extend([if more.number > *number { "\n" } else { "" }, &more.text]);
                if message.len() > LINE_BYTES_MAX {
                    let limit = LINE_BYTES_MAX >> 20;
                    let message = format!("the message on line {number} is longer than the limit of {limit} MiB");
                    return Err(fatal(message).hint("divide it into several messages"));
                }
            }
            if !self.is_in_array {
                return Ok(Some(message));
            }
            let closed = message.trim_end().strip_suffix(']').filter(|_| depth < 0);
            self.is_in_array = closed.is_none();
            let elements = closed.unwrap_or(&message).trim().trim_matches(',');
            if !elements.is_empty() {
                return Ok(Some(format!("[{elements}]")));
            }
        }
        if std::mem::take(&mut self.is_in_array) {
            Err(fatal("the file ends before its JSON array is closed").hint("check whether it is truncated"))
        } else {
            Ok(None)
        }
    }
}

struct Json {
    splitter: Splitter,
    reader: JsonReader,
    /// The value of `#key`.
    stem: Option<String>,
    /// The value of `#time`.
    default_micros: Option<i64>,
    /// The remaining records of the current message.
    ready: VecDeque<(Record, std::result::Result<(), MappingError>)>,
    spare: Record,
}

impl Json {
    fn new(stem: Option<&str>, options: &ReadOptions) -> Result<Json> {
        let mut mapping = options.mapping.clone();
        mapping.record_time |= options.default_time.is_some();
        Ok(Json {
            splitter: Splitter {
                keeps_arrays: mapping.message_format == Some(MessageFormat::Senml),
                ..Splitter::default()
            },
            reader: JsonReader::new(&mapping, Some(stem), options.literal)?,
            stem: if mapping.needs_key {
                None
            } else {
                stem.map(str::to_owned)
            },
            default_micros: options.default_time.map(|time| time.as_microsecond()),
            ready: VecDeque::new(),
            spare: Record::default(),
        })
    }

    /// Reads the next message into `ready`, or returns false at the end.
    fn read(&mut self, lines: &mut Lines, times: &mut dyn ReadTime, number: &mut u64) -> Result<bool> {
        let Some(message) = self.splitter.next(lines, number)? else {
            return Ok(false);
        };
        let envelope = Envelope {
            time_micros: self.default_micros,
            key: self.stem.as_deref().map(str::as_bytes),
            ..Envelope::default()
        };
        let _ = self
            .reader
            .read(message.as_bytes(), envelope, times, &mut |record, result| {
                let mut record = std::mem::replace(record, std::mem::take(&mut self.spare));
                record.line += *number - 1;
                self.ready.push_back((record, result));
                ControlFlow::Continue(())
            });
        Ok(true)
    }
}

pub(super) fn open(lines: &mut Lines, stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    let mut sample = lines.replay_sample()?;
    let (mut probe, mut times) = (Json::new(stem, options)?, Vec::<String>::new());
    let (mut has_record, mut first_error) = (false, None);
    // The sample may end within a message.
    while probe.read(&mut sample, &mut times, &mut 0).unwrap_or(false) {
        for (record, result) in probe.ready.drain(..) {
            has_record |= result.is_ok();
            first_error = first_error.or(result
                .err()
                .map(|error| error.context(&format!("line {}", record.line))));
        }
    }
    // If no record can be read, the flags are the likely cause.
    if let Some(error) = first_error.filter(|error| !has_record && error.next.is_some()) {
        return Err(MappingError {
            is_usage: true,
            ..error
        }
        .into());
    }
    if let Some(stem) = stem.filter(|_| options.mapping.row.is_none()) {
        let times = TimeReader::detect(&options.mapping, &times)?;
        check_no_device(lines.replay_sample()?, times, stem, options)?;
    }
    Ok(Opened {
        times: TimeReader::detect(&options.mapping, &times)?,
        numbers: options.numbers(),
        header: None,
        description: "JSON".to_owned(),
        notes: Vec::new(),
        format: Box::new(Json::new(stem, options)?),
    })
}

/// Looks for a device among the members of the first records that get the file's name as their row key.
fn check_no_device(mut sample: Lines, mut times: TimeReader, stem: &str, options: &ReadOptions) -> Result<()> {
    let mut json = Json::new(Some(stem), options)?;
    let mut records = Vec::new();
    for _ in 0..SAMPLE_RECORDS {
        let mut record = Record::default();
        match json.next(&mut sample, &mut times, &mut record) {
            Ok(true) if record.row == stem.as_bytes() && !record.is_exported => records.push(record),
            Ok(false) => break,
            Ok(true) | Err(_) => {}
        }
    }
    let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (at, record) in records.iter().enumerate() {
        for reading in record.readings() {
            let name = str::from_utf8(reading.name).unwrap_or_default();
            if members.len() < SAMPLE_NAMES || members.contains_key(name) {
                members.entry(name).or_insert_with(|| vec![""; records.len()])[at] = reading.text;
            }
        }
    }
    let columns: Vec<Sampled<'_>> = members
        .into_iter()
        .map(|(name, values)| Sampled { name, values })
        .collect();
    let times: Vec<String> = records.iter().map(|record| record.time.micros.to_string()).collect();
    devices::check_none(&columns, &times, Some(stem))
}

impl Format for Json {
    fn unmatched(&self) -> Vec<&str> {
        self.reader.unmatched().collect()
    }

    fn json(&self) -> Option<&JsonReader> {
        Some(&self.reader)
    }

    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        loop {
            if let Some((next, result)) = self.ready.pop_front() {
                self.spare = std::mem::replace(record, next);
                return result.map(|()| true).map_err(Failure::from);
            }
            if !self.read(lines, times, &mut record.line)? {
                return Ok(false);
            }
        }
    }
}
