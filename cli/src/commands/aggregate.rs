//! `tidemark aggregate`: server-side statistics over numeric cells.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::Printer;
use crate::syntax::bytes::escape;
use crate::syntax::selection::Selection;
use crate::syntax::time::{duration_arg, format_time};
use clap::{Args, ValueEnum};
use serde_json::Value;
use std::time::Duration;
use tidemark_client::{AggregateGroup, AggregateRequest, NumberForm};

/// How to parse values as numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Numbers {
    /// Decimal text, such as -21.5
    Text,
    /// 8-byte big-endian float
    Float,
    /// 8-byte big-endian signed integer, as written by increment
    Integer,
}

/// Compute the count, minimum, maximum, mean and sum of each column
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark aggregate telemetry --column m:temperature --since -1d --every 1h
  tidemark aggregate telemetry --prefix device-7 --by-row --numbers float
  tidemark aggregate telemetry --every 15m --output csv")]
pub(crate) struct Aggregate {
    /// Table name
    table: String,
    /// Group by time buckets of this length
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    every: Option<Duration>,
    /// Group by row instead of aggregating across rows
    #[arg(long)]
    by_row: bool,
    /// How to parse values as numbers
    #[arg(long, value_enum, default_value_t = Numbers::Text)]
    numbers: Numbers,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) async fn run(aggregate: Aggregate, context: &Context) -> Result<()> {
    if aggregate.selection.limit.is_some() || aggregate.selection.reverse {
        return Err(Failure::usage("aggregate does not support --limit or --reverse")
            .hint("select rows with --prefix, --start and --end"));
    }
    let mut request = AggregateRequest::of(aggregate.selection.request()?).numbers(match aggregate.numbers {
        Numbers::Text => NumberForm::Text,
        Numbers::Float => NumberForm::Float,
        Numbers::Integer => NumberForm::Integer,
    });
    if let Some(length) = aggregate.every {
        request = request.every(length);
    }
    if aggregate.by_row {
        request = request.by_row();
    }
    let table = context.table(&aggregate.table).await?;
    let groups = table.aggregate(request).await?;
    let (time, row) = (aggregate.every.is_some(), aggregate.by_row);
    let mut columns = vec!["family", "qualifier", "count", "min", "max", "mean", "sum", "others"];
    if time {
        columns.insert(2, "from");
    }
    if row {
        columns.insert(0, "row");
    }
    let mut printer = Printer::stdout(context.format, &columns)?;
    for group in &groups {
        printer.push(record(group, time, row))?;
    }
    printer.finish()?;
    context.verbose(&format!("{} groups", groups.len()));
    Ok(())
}

fn record(group: &AggregateGroup, time: bool, row: bool) -> Vec<Value> {
    let stats = &group.stats;
    let some = |number: f64| match stats.count {
        0 => Value::Null,
        _ => number.into(),
    };
    let mut record: Vec<Value> = vec![
        group.family.clone().into(),
        escape(&group.qualifier).into(),
        stats.count.into(),
        some(stats.min),
        some(stats.max),
        stats.mean().map_or(Value::Null, Value::from),
        some(stats.sum),
        stats.others.into(),
    ];
    if time {
        record.insert(2, format_time(group.bucket).into());
    }
    if row {
        record.insert(0, escape(&group.row).into());
    }
    record
}
