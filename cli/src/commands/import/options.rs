//! The flags that describe a file, and errors that ask for one of them.

use super::format::delimited::Delimiter;
use super::time::{TimeUnit, zone_arg};
use crate::failure::{ExitStatus, Failure};
use clap::{Args, ValueEnum};
use encoding_rs::Encoding;
use jiff::Timestamp;
use jiff::tz::TimeZone;

/// The value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum FileFormat {
    /// Delimited text, including InfluxDB's CSV exports
    Csv,
    /// One JSON object per line
    #[value(alias = "json")]
    Jsonl,
    /// InfluxDB line protocol
    LineProtocol,
}

/// How to read the files. Whatever is not given is detected, or asked for.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct ReadOptions {
    /// File format [default: detected]
    #[arg(long, value_enum, help_heading = "File")]
    pub(super) format: Option<FileFormat>,
    /// Character encoding, such as latin1, utf-16le or shift_jis [default: UTF-8 or UTF-16, detected]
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

    /// Column that holds the time, by name or position. Several, such as Date,Time, are joined with spaces [default:
    /// detected]
    #[arg(long, value_name = "NAME", help_heading = "Times")]
    pub(super) time_column: Vec<String>,
    /// Format in strftime syntax, such as '%d/%m/%Y %H:%M'; repeat it for alternatives [default: detected]
    #[arg(long, value_name = "FORMAT", conflicts_with = "time_unit", help_heading = "Times")]
    pub(super) time_format: Vec<String>,
    /// Unit of times that are numbers since 1970 [default: none; ns for InfluxDB's formats]
    #[arg(long, visible_alias = "precision", value_enum, help_heading = "Times")]
    pub(super) time_unit: Option<TimeUnit>,
    /// Accept --time-unit although it gives implausible times
    #[arg(long, requires = "time_unit")]
    pub(super) force_time_unit: bool,
    /// Zone of times that have none, such as Europe/Berlin or +05:30 [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = zone_arg, allow_hyphen_values = true, help_heading = "Times")]
    pub(super) timezone: Option<TimeZone>,
    /// Time (RFC 3339) for line protocol without a timestamp
    #[arg(long, value_name = "TIME", help_heading = "Times")]
    pub(super) default_time: Option<Timestamp>,

    /// Row key template: {NAME} is the value of a column or tag, and {file} is the file name without its extension
    /// [default: {row} if that column exists, the series key for InfluxDB's formats, otherwise {file}]
    #[arg(long, value_name = "TEMPLATE", help_heading = "Rows and values")]
    pub(super) row: Option<String>,
    /// Import only these comma-separated columns
    #[arg(long, value_name = "NAME", help_heading = "Rows and values")]
    pub(super) columns: Vec<String>,
    /// Value that marks a missing reading, such as -999; repeatable
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        help_heading = "Rows and values"
    )]
    pub(super) missing: Vec<String>,
    /// Decimal mark: '.' or ',' [default: detected]
    #[arg(long, value_name = "MARK", value_parser = decimal_arg, help_heading = "Rows and values")]
    pub(super) decimal: Option<char>,
    /// Thousands separator, such as ','
    #[arg(long, value_name = "MARK", help_heading = "Rows and values")]
    pub(super) thousands: Option<char>,
    /// Do not interpret backslash escapes, which exports and values of untyped columns may have
    #[arg(long, help_heading = "Rows and values")]
    pub(super) literal: bool,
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

/// The current command line with `flags` appended, quoted for a shell.
pub(super) fn command_with(flags: &[&str]) -> String {
    let given = std::env::args_os().skip(1).map(|word| quote(&word.to_string_lossy()));
    let words: Vec<String> = given.chain(flags.iter().map(|flag| quote(flag))).collect();
    format!("tidemark {}", words.join(" "))
}

/// Quotes a word for a POSIX shell, if necessary.
pub(super) fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,+@".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    }
}

/// The start of `text` in double quotes, for a message.
pub(super) fn excerpt(text: &str) -> String {
    let start: String = text.chars().take(60).collect();
    let more = if start.len() < text.len() { "..." } else { "" };
    format!("\"{}{more}\"", start.replace(char::is_control, " "))
}

/// A count with its noun: `1 cell`, `2 cells`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
