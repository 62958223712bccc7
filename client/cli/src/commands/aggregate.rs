//! `tidemark aggregate`: statistics that the servers compute, printed as they arrive.

use crate::columns::warn_of_missing_columns;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::Printer;
use crate::syntax::bytes::escape;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::interval::interval_arg;
use crate::syntax::selection::{Selection, attribute_column};
use crate::syntax::time::format_time;
use clap::{Args, ValueEnum};
use futures::TryStreamExt;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;
use tidemark_base::aggregate::time_zone;
use tidemark_base::time::parse_time_in;
use tidemark_client::{AggregateGroup, AggregateRequest, Interval, Number, NumberForm, Sample, SampleValue};

/// The columns that follow those of a group's key.
const STATISTICS: [&str; 11] = [
    "count",
    "min",
    "max",
    "mean",
    "sum",
    "first",
    "last",
    "first_time",
    "last_time",
    "nan",
    "non_numeric",
];

/// How to read untyped values as numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Numbers {
    /// Decimal text, such as -21.5
    Text,
    /// 8-byte big-endian float
    Float,
    /// 8-byte big-endian signed integer
    Integer,
}

/// Compute the count, minimum, maximum, mean, sum, first and last value of each column
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark aggregate telemetry --column m:temperature --since -1d --every 1h
  tidemark aggregate telemetry --column m:temperature --since -1d --every 1h --by meta:site
  tidemark aggregate telemetry --prefix device-7 --by-row
  tidemark aggregate telemetry --every 1month --timezone Europe/Paris --output csv")]
#[command(mut_arg("limit", |arg| arg.hide(true)), mut_arg("reverse", |arg| arg.hide(true)))]
pub(crate) struct Aggregate {
    /// Table name
    table: String,
    /// Group by time: a duration (15m, 1h) or calendar units (1d, 1w from Monday, 1month, 1quarter, 1y)
    #[arg(long, value_name = "INTERVAL", value_parser = interval_arg)]
    every: Option<Interval>,
    /// Time zone of buckets, printed times, and --since and --until without an offset: Europe/Paris, +05:30 [default:
    /// UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<String>,
    /// Group by row instead of aggregating across rows
    #[arg(long)]
    by_row: bool,
    /// Group the rows by the newest value of an attribute. Rows without it form the group "(none)"
    #[arg(long, value_name = "FAMILY:QUALIFIER", conflicts_with = "by_row")]
    by: Option<String>,
    /// How to read untyped columns as numbers; typed columns are read by their type
    #[arg(long, value_enum, default_value_t = Numbers::Text)]
    numbers: Numbers,
    #[command(flatten)]
    consistency: ConsistencyFlag,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) async fn run(mut aggregate: Aggregate, context: &Context) -> Result<()> {
    let zone = aggregate.timezone.as_deref().map(time_zone).transpose();
    let zone = zone.map_err(Failure::of_argument)?;
    if let Some(zone) = &zone {
        let now = Timestamp::now().as_microsecond();
        let Selection {
            cells, silent_since, ..
        } = &mut aggregate.selection;
        for bound in [&mut cells.since, &mut cells.until, silent_since].into_iter().flatten() {
            // In UTC, `--since 2024-04-01` would cut off a part of the local day.
            *bound = format_time(parse_time_in(bound, now, zone).map_err(Failure::of_argument)?);
        }
    }
    let request = aggregate.request()?;
    let table = context.table(&aggregate.table).await?;
    // The grouping column gets the same warning as a selected column.
    aggregate.selection.cells.columns.extend(aggregate.by.clone());
    warn_of_missing_columns(&table, &aggregate.selection).await;
    let mut groups = table
        .with_consistency(aggregate.consistency.announce())
        .aggregate(request);
    // A request that is rejected prints no header.
    let mut next = groups.try_next().await?;
    let row = aggregate.by.as_deref().or(aggregate.by_row.then_some("row"));
    let key = [row, Some("family"), Some("qualifier"), aggregate.every.map(|_| "from")];
    let columns: Vec<&str> = key.into_iter().flatten().chain(STATISTICS).collect();
    let mut printer = Printer::stdout(context.format, &columns)?;
    let mut printed = 0u64;
    while let Some(group) = next {
        printer.push(aggregate.record(group, zone.as_ref()))?;
        printed += 1;
        let incomplete = |error| Failure::from(error).context(&format!("incomplete result after {printed} groups"));
        next = groups.try_next().await.map_err(incomplete)?;
    }
    printer.finish()?;
    context.verbose(&format!("{printed} groups"));
    Ok(())
}

impl Aggregate {
    fn request(&self) -> Result<AggregateRequest> {
        if self.selection.limit.is_some() || self.selection.reverse {
            return Err(Failure::usage("aggregate does not support --limit or --reverse")
                .hint("select rows with --row, --prefix, --start and --end"));
        }
        let mut request = AggregateRequest::of(self.selection.request()?)
            .timezone(self.timezone.clone().unwrap_or_default())
            .numbers(match self.numbers {
                Numbers::Text => NumberForm::Text,
                Numbers::Float => NumberForm::Float,
                Numbers::Integer => NumberForm::Integer,
            });
        if let Some(interval) = self.every {
            request = request.interval(interval);
        }
        if let Some(by) = &self.by {
            let (family, qualifier) = attribute_column(by)?;
            request = request.by_attribute(family, qualifier);
        }
        Ok(if self.by_row { request.by_row() } else { request })
    }

    fn record(&self, group: AggregateGroup, zone: Option<&TimeZone>) -> Vec<Value> {
        let stats = group.stats;
        let time = |sample: &Option<Sample>| sample.as_ref().map(|sample| local_time(sample.timestamp, zone));
        let value = |sample: &Option<Sample>| match sample.as_ref().map(|sample| &sample.value) {
            Some(SampleValue::Number(found)) => number(Some(*found)),
            Some(SampleValue::String(text)) => escape(text.as_bytes()).into(),
            None => Value::Null,
        };
        let key = [
            (self.by_row || self.by.is_some()).then(|| escape(&group.row)),
            Some(group.family),
            Some(escape(&group.qualifier)),
            self.every.map(|_| local_time(group.bucket.as_micros(), zone)),
        ];
        let statistics: [Value; STATISTICS.len()] = [
            stats.count.into(),
            number(stats.min),
            number(stats.max),
            number(stats.mean().map(Number::Float)),
            number(stats.sum.map(|sum| sum.value())),
            value(&stats.first),
            value(&stats.last),
            time(&stats.first).into(),
            time(&stats.last).into(),
            stats.nan.into(),
            stats.non_numeric.into(),
        ];
        key.into_iter().flatten().map(Value::from).chain(statistics).collect()
    }
}

/// A JSON number, or a string for infinities, NaN and integers beyond 64 bits. Only a missing result is null.
fn number(number: Option<Number>) -> Value {
    let Some(number) = number else { return Value::Null };
    let json = match number {
        Number::Integer(integer) => serde_json::Number::from_i128(integer),
        Number::Float(float) => serde_json::Number::from_f64(float),
    };
    json.map_or_else(|| number.to_string().into(), Value::Number)
}

fn local_time(micros: i64, zone: Option<&TimeZone>) -> String {
    match (zone, Timestamp::from_microsecond(micros)) {
        (Some(zone), Ok(time)) => time.display_with_offset(zone.to_offset(time)).to_string(),
        _ => format_time(micros),
    }
}
