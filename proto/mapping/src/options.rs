//! The flags that `tidemark import` and `tidemark-kafka` share.

use crate::time::{TimeUnit, zone_arg};
use clap::Args;
use jiff::tz::TimeZone;

/// How records become cells.
#[derive(Clone, Debug, Default, Args)]
#[group(skip)]
pub struct Options {
    /// Column that holds the time, by name or, in delimited text, by position. Several, such as Date,Time, are joined
    /// with spaces [default: detected]
    #[arg(long, value_name = "NAME", help_heading = "Times")]
    pub time_column: Vec<String>,
    /// Format in strftime syntax, such as '%d/%m/%Y %H:%M'; repeat it for alternatives [default: ISO 8601;
    /// detected in files]
    #[arg(long, value_name = "FORMAT", conflicts_with = "time_unit", help_heading = "Times")]
    pub time_format: Vec<String>,
    /// Unit of times that are numbers since 1970 [default: none; ns for InfluxDB's formats]
    #[arg(long, visible_alias = "precision", value_enum, help_heading = "Times")]
    pub time_unit: Option<TimeUnit>,
    /// Accept implausible times that --time-unit or the unit of a Parquet timestamp gives
    #[arg(long, help_heading = "Times")]
    pub force_time_unit: bool,
    /// Zone of times that have none, such as Europe/Berlin or +05:30 [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = zone_arg, allow_hyphen_values = true, help_heading = "Times")]
    pub timezone: Option<TimeZone>,

    /// Row key template: {NAME} is the value of a column or tag, {file} is an imported file's name without its
    /// extension, and {key} is a Kafka record's key [default: {row} if that column exists, the series key for
    /// InfluxDB's formats, otherwise {file} or {key}]
    #[arg(long, value_name = "TEMPLATE", help_heading = "Rows and values")]
    pub row: Option<String>,
    /// Family for columns that do not name one [default: the table's only family; m with import --create]
    #[arg(long, help_heading = "Rows and values")]
    pub family: Option<String>,
    /// Store only these comma-separated columns
    #[arg(long, value_name = "NAME", help_heading = "Rows and values")]
    pub columns: Vec<String>,
    /// Value that marks a missing reading, such as -999; repeatable
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        help_heading = "Rows and values"
    )]
    pub missing: Vec<String>,
}

/// The names in repeated, comma-separated arguments.
pub fn split_lists(lists: &[String]) -> Vec<String> {
    lists
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::to_owned)
        .collect()
}
