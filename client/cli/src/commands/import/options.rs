//! The flags that describe a file, and errors that ask for one of them.

use crate::commands::import::delimiter::Delimiter;
use crate::failure::{ExitStatus, Failure};
use clap::{Args, ValueEnum};
use encoding_rs::Encoding;
use jiff::Timestamp;
use tidemark_mapping::number::Numbers;
use tidemark_mapping::{MappingError, NextStep, Options, Syntax};

pub(super) use crate::syntax::command_line::command_with;
pub(super) use tidemark_base::shell::quote;
pub(super) use tidemark_mapping::excerpt;

/// The value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum FileFormat {
    /// Delimited text, including InfluxDB's CSV exports
    Csv,
    /// JSON, and Avro files, whose records are read as JSON
    #[value(aliases = ["json", "avro"])]
    Jsonl,
    /// InfluxDB line protocol
    LineProtocol,
    /// Parquet files, directories and URLs
    Parquet,
}

/// How to read the files. Whatever is not given is detected, or asked for.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct ReadOptions {
    /// File format [default: detected]
    #[arg(long, value_enum, help_heading = "File")]
    pub(super) format: Option<FileFormat>,
    /// Character encoding, such as latin1, utf-16le or shift_jis [default: UTF-8, or that of a byte order mark]
    #[arg(long, value_name = "NAME", value_parser = encoding_arg, help_heading = "File")]
    pub(super) encoding: Option<&'static Encoding>,
    /// Field delimiter: any text, tab, or whitespace for runs of spaces and tabs [default: detected]
    #[arg(long, value_name = "TEXT", help_heading = "File")]
    pub(super) delimiter: Option<Delimiter>,
    /// Read double quotes as ordinary characters
    #[arg(long, help_heading = "File")]
    pub(super) no_quotes: bool,
    /// Number of lines before the header [default: detected]
    #[arg(long, value_name = "N", help_heading = "File")]
    pub(super) skip_lines: Option<u64>,
    /// Number of lines, such as units, between the header and the first record [default: detected]
    #[arg(long, value_name = "N", help_heading = "File")]
    pub(super) skip_after_header: Option<u64>,
    /// Ignore lines that start with this text
    #[arg(long, value_name = "PREFIX", help_heading = "File")]
    pub(super) comment: Option<String>,
    /// The file has no header; its columns are column1, column2, ... unless --names is given
    #[arg(long, help_heading = "File")]
    pub(super) no_header: bool,
    /// Comma-separated names for all columns, which replace those of the header
    #[arg(long, value_delimiter = ',', value_name = "NAME", help_heading = "File")]
    pub(super) names: Vec<String>,

    #[command(flatten)]
    pub(super) mapping: Options,
    /// Time (RFC 3339) for records without a time, and for relative times [default: with --record-time, the time of the
    /// import]
    #[arg(long, value_name = "TIME", help_heading = "Times")]
    pub(super) default_time: Option<Timestamp>,
    /// The time of the import, which is the same for all its files.
    #[arg(skip)]
    pub(super) started: Timestamp,

    /// Decimal mark: '.' or ',' [default: detected]
    #[arg(long, value_name = "MARK", value_parser = decimal_arg, help_heading = "Rows and values")]
    pub(super) decimal: Option<char>,
    /// Thousands separator, such as ','
    #[arg(long, value_name = "MARK", help_heading = "Rows and values")]
    pub(super) thousands: Option<char>,
    /// Do not interpret backslash escapes, which exports have
    #[arg(long, help_heading = "Rows and values")]
    pub(super) literal: bool,
}

impl ReadOptions {
    /// Completes the flags by `--mapping` and the current time.
    pub(super) fn load_mapping(&mut self) -> Result<(), Failure> {
        self.started = Timestamp::now();
        // The `record-time` of a mapping file is meant for live messages, and must not date an old file today.
        if self.mapping.record_time {
            self.default_time.get_or_insert(self.started);
        }
        self.mapping = std::mem::take(&mut self.mapping).with_mapping()?;
        Ok(())
    }

    /// Fails if a flag is given that this format would ignore.
    pub(super) fn check_flags(&self, syntax: Syntax) -> Result<(), Failure> {
        self.mapping.check_flags(syntax)?;
        let is_text = !matches!(syntax, Syntax::Parquet);
        let is_delimited = matches!(syntax, Syntax::Delimited);
        let is_influx_csv = matches!(syntax, Syntax::InfluxCsv);
        let has_escapes = matches!(syntax, Syntax::Delimited | Syntax::Json);
        // Each flag, whether it is given, and whether it applies.
        let flags = [
            ("--encoding", self.encoding.is_some(), is_text),
            ("--skip-lines", self.skip_lines.is_some(), is_text),
            ("--delimiter", self.delimiter.is_some(), is_delimited),
            ("--skip-after-header", self.skip_after_header.is_some(), is_delimited),
            ("--comment", self.comment.is_some(), is_delimited),
            ("--no-header", self.no_header, is_delimited),
            ("--names", !self.names.is_empty(), is_delimited),
            ("--decimal", self.decimal.is_some(), is_delimited),
            ("--thousands", self.thousands.is_some(), is_delimited),
            ("--no-quotes", self.no_quotes, is_delimited || is_influx_csv),
            ("--literal", self.literal, has_escapes),
            (
                "--default-time or --record-time",
                self.default_time.is_some(),
                !is_influx_csv,
            ),
        ];
        let format = match syntax {
            Syntax::Json => "JSON",
            Syntax::LineProtocol => "line protocol",
            Syntax::InfluxCsv => "InfluxDB's CSV",
            Syntax::Delimited => "delimited text",
            Syntax::Parquet => "Parquet",
        };
        match flags.iter().find(|(_, is_given, applies)| *is_given && !applies) {
            Some((flag, ..)) => Err(Failure::usage(format!("{flag} does not apply to {format}"))
                .hint("omit it, or name the file's format with --format")),
            None => Ok(()),
        }
    }

    /// The notation of numbers that the flags give.
    pub(super) fn numbers(&self) -> Numbers {
        Numbers::new(&self.mapping.missing, self.decimal, self.thousands)
    }
}

impl From<MappingError> for Failure {
    fn from(error: MappingError) -> Failure {
        let failure = if error.is_usage {
            Failure::usage(error.message)
        } else {
            invalid(error.message)
        };
        match error.next {
            None => failure,
            Some(NextStep::Hint(hint)) => failure.hint(hint),
            Some(NextStep::Flags(flags)) => {
                failure.hint(command_with(&flags.iter().map(String::as_str).collect::<Vec<_>>()))
            }
        }
    }
}

fn encoding_arg(label: &str) -> Result<&'static Encoding, String> {
    let find = |label: &str| Encoding::for_label_no_replacement(label.as_bytes());
    find(label)
        .or_else(|| find(&label.replace(['-', '_'], "")))
        .ok_or_else(|| "unknown encoding; examples are utf-8, utf-16le, latin1, windows-1251 and shift_jis".to_owned())
}

fn decimal_arg(mark: &str) -> Result<char, String> {
    match mark {
        "." | "point" => Ok('.'),
        "," | "comma" => Ok(','),
        _ => Err("use '.' or ','".to_owned()),
    }
}

/// An error about one record or reading, which `--on-error skip` skips.
pub(super) fn invalid(message: impl Into<String>) -> Failure {
    Failure::new(ExitStatus::Rejected, message)
}

/// An error after which the rest of the file cannot be read.
pub(super) fn fatal(message: impl Into<String>) -> Failure {
    std::io::Error::other(message.into()).into()
}

/// An error that `flags` resolve. Its next step is the current command line with them.
pub(super) fn ask(message: impl Into<String>, flags: &[&str]) -> Failure {
    Failure::usage(message).hint(command_with(flags))
}

/// A count with its noun: `1 cell`, `2 cells`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
