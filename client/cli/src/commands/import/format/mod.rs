//! The file formats, and the choice between them. A text format is recognized by its content, not by its name.

pub(super) mod delimited;
mod devices;
mod influx_csv;
mod json;
mod line_protocol;
pub(super) mod parquet;

use super::input::{Line, Lines};
use super::options::{FileFormat, ReadOptions};
use crate::failure::{Failure, Result};
use tidemark_mapping::json::JsonReader;
use tidemark_mapping::number::Numbers;
use tidemark_mapping::record::Record;
use tidemark_mapping::time::TimeReader;
use tidemark_mapping::{MessageFormat, Syntax};

/// A parser of one text format.
pub(super) trait Format {
    /// Reads the next record into the empty `record`, or returns false at the end. After an error that is a rejection,
    /// `record.line` is its line, and reading can continue.
    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool>;

    /// The reader of JSON, which has counters and names of its own.
    fn json(&self) -> Option<&JsonReader> {
        None
    }

    /// The names in the flags of this format that have matched nothing so far.
    fn unmatched(&self) -> Vec<&str> {
        Vec::new()
    }
}

/// A column that a header or a schema names.
#[derive(Clone, Debug)]
pub(crate) struct ColumnName {
    /// The family is empty unless the file is an export.
    pub(crate) family: String,
    pub(crate) name: Vec<u8>,
}

/// A parser, and what was detected about its file.
pub(super) struct Opened<F = Box<dyn Format>> {
    pub(super) format: F,
    pub(super) times: TimeReader,
    pub(super) numbers: Numbers,
    /// All columns, if a header or a schema names them. The parser then applies `--columns` itself.
    pub(super) header: Option<Vec<ColumnName>>,
    /// The format in words.
    pub(super) description: String,
    /// Decisions that the user should know about.
    pub(super) notes: Vec<String>,
}

impl<F> Opened<F> {
    /// Wraps the parser.
    pub(super) fn map<G>(self, wrap: impl FnOnce(F) -> G) -> Opened<G> {
        Opened {
            format: wrap(self.format),
            times: self.times,
            numbers: self.numbers,
            header: self.header,
            description: self.description,
            notes: self.notes,
        }
    }
}

/// Detects the format of text. `stem` is the value of `{file}`.
pub(super) fn open(lines: &mut Lines, stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    lines.skip_through(options.skip_lines.unwrap_or(0))?;
    let sample = lines.sample()?;
    let is_content = |line: &&Line| !line.is_blank() && !line.text.starts_with('#');
    let content: Vec<&Line> = sample.iter().filter(is_content).collect();
    if options.encoding.is_none() {
        // A header can be a comment.
        let comments = sample.iter().take_while(|line| !is_content(line));
        for line in comments.chain(content.iter().copied()) {
            line.check_encoding()
                .map_err(|error| error.context(&format!("line {}", line.number)))?;
        }
    }
    let format = options.format.unwrap_or(match content.first() {
        _ if options.delimiter.is_some() => FileFormat::Csv,
        _ if options.mapping.message_format == Some(MessageFormat::LineProtocol) => FileFormat::LineProtocol,
        Some(first) if json::is_start(&first.text) => FileFormat::Jsonl,
        _ if line_protocol::matches(&content) => FileFormat::LineProtocol,
        _ => FileFormat::Csv,
    });
    let syntax = match format {
        FileFormat::Parquet => return Err(Failure::usage("Parquet cannot be read from a stream")),
        FileFormat::Jsonl => Syntax::Json,
        // This parser accepts a file without records, which has no header to detect.
        _ if content.is_empty() => return line_protocol::open(stem, options),
        FileFormat::LineProtocol => Syntax::LineProtocol,
        FileFormat::Csv if influx_csv::matches(sample) => Syntax::InfluxCsv,
        FileFormat::Csv => Syntax::Delimited,
    };
    options.check_flags(syntax)?;
    let open = match syntax {
        Syntax::Json => return json::open(lines, stem, options),
        Syntax::LineProtocol => line_protocol::open,
        Syntax::InfluxCsv => influx_csv::open,
        _ => return delimited::open(lines, stem, options),
    };
    ask_early(open(stem, options)?, lines.replay_sample()?)?;
    open(stem, options)
}

/// Fails with the question, if any, that one of the first records raises, so that it is asked before anything is
/// written.
fn ask_early(mut opened: Opened, mut sample: Lines) -> Result<()> {
    let mut record = Record::default();
    loop {
        record.clear();
        match opened.format.next(&mut sample, &mut opened.times, &mut record) {
            Ok(false) => return Ok(()),
            Err(error) if error.is_usage() => return Err(error.context(&format!("line {}", record.line))),
            Ok(true) | Err(_) => {}
        }
    }
}
