//! Finds the keys of the rows that a command selects, for `limit`, `reverse`, the row type and `parts_per_tablet`.

use crate::aggregate::value_filter;
use crate::columns::{families, named, whole_families};
use crate::command::{Command, Condition, Key};
use bytes::Bytes;
use futures::StreamExt;
use std::time::Duration;
use tidemark_arrow::layout::RowType;
use tidemark_base::{Error, Reason, Result, RowRange};
use tidemark_proto::v1;
use tidemark_services::context::TableView;
use tidemark_services::data::scan::scan;
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::from_status;
use tidemark_services::{Failure, ServiceContext};

/// How many keys decide the type of the row field, and how long they may take.
const SAMPLE_ROWS: u64 = 8;
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
/// One row in 16 is a candidate for a split key, so a tablet of a few rows stays whole.
const SPLIT_SAMPLE_PER_MILLION: u32 = 62_500;
/// The candidates that are kept of one tablet: at most 4 MiB.
const SPLIT_KEYS_MAX: usize = 1_024;

/// Binary if one of the first keys is not UTF-8. A failure is left to the read itself, and so is a later binary key.
pub(crate) async fn row_type(context: &ServiceContext, call: &Call, command: &Command) -> RowType {
    let (mut keys, has_rows) = (
        Vec::new(),
        command.aggregate.as_ref().is_none_or(|it| it.by_row && it.by.is_none()),
    );
    match &command.rows {
        Some(rows) => keys.extend(rows.iter().map(|row| row.0.clone())),
        None if has_rows => {
            // Without the filters, which could make it search the table.
            let sample = Command {
                prefix: command.prefix.clone(),
                start: command.start.clone(),
                end: command.end.clone(),
                consistency: command.consistency,
                ..Command::table(&command.table)
            };
            let read = for_each(context, call, &sample, &[], SAMPLE_ROWS, |key| keys.push(key));
            let _left_to_the_read = tokio::time::timeout(SAMPLE_TIMEOUT, read).await;
        }
        None => {}
    }
    RowType::of(keys.iter().map(|key| &key[..]))
}

/// Calls `each` with the first `count` keys in the command's order. The rows have a cell that satisfies `conditions`.
pub(crate) async fn for_each(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    conditions: &[Condition],
    count: u64,
    each: impl FnMut(Bytes) + Send,
) -> std::result::Result<(), Failure> {
    let filter = |table: &TableView| Ok(filter(table, command, conditions)?);
    let filter = context.with_table(&command.table, filter).await?;
    scan_keys(context, call, command, filter, count, each).await
}

/// Divides the selected rows of a command into at most `parts` ranges of about equal size. Returns the keys between
/// the ranges, in ascending order.
pub(crate) async fn split_keys(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    parts: usize,
) -> std::result::Result<Vec<Bytes>, Failure> {
    let filter = v1::Filter {
        row_sample_per_million: Some(SPLIT_SAMPLE_PER_MILLION),
        latest: Some(1),
        cells_per_row: Some(1),
        strip_values: true,
        ..command.base_filter()?
    };
    let mut keys = Vec::new();
    let mut seen = 0;
    let mut stride = 1;
    let keep_evenly = |key: Bytes| {
        if seen % stride == 0 {
            keys.push(Bytes::copy_from_slice(&key));
        }
        seen += 1;
        if keys.len() == SPLIT_KEYS_MAX {
            keys = keys.iter().step_by(2).cloned().collect();
            stride *= 2;
        }
    };
    scan_keys(context, call, command, filter, 0, keep_evenly).await?;
    keys.sort();
    let parts = parts.min(keys.len());
    Ok((1..parts).map(|part| keys[part * keys.len() / parts].clone()).collect())
}

/// Calls `each` with the keys of the first `count` rows that match `filter`; 0 stands for all rows.
pub(crate) async fn scan_keys(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    filter: v1::Filter,
    count: u64,
    mut each: impl FnMut(Bytes) + Send,
) -> std::result::Result<(), Failure> {
    let request = v1::ScanRequest {
        table: command.table.clone(),
        ranges: command.ranges()?,
        filter: Some(filter),
        rows_limit: count,
        reverse: command.reverse,
        consistency: v1::Consistency::from(command.consistency).into(),
        ..v1::ScanRequest::default()
    };
    let mut messages = scan(context, call, request).await?;
    while let Some(message) = messages.next().await {
        let rows = message.map_err(|status| from_status(&status))?.rows;
        rows.into_iter().for_each(|row| each(row.key));
    }
    Ok(())
}

fn filter(table: &TableView, command: &Command, conditions: &[Condition]) -> Result<v1::Filter> {
    let families = families(table, command)?;
    let (mut columns, mut whole) = (named(&families, command)?, whole_families(&families, command));
    whole.extend(command.records_of.clone());
    if conditions.len() > 1 {
        let error = Error::invalid(Reason::FilterInvalid, "a scan with a limit takes only one condition");
        return Err(error.action("omit the limit, and stop reading early"));
    }
    let mut conditions = conditions.to_vec();
    if let Some(name) = conditions.first_mut().and_then(|condition| condition.column.take()) {
        (columns, whole) = (vec![families.resolve(&name, None)?], Vec::new());
    }
    let columns = columns.into_iter().map(|column| v1::Column {
        family: column.family,
        qualifier: column.qualifier,
    });
    Ok(v1::Filter {
        families: whole,
        columns: columns.collect(),
        value: value_filter(&conditions)?,
        cells_per_row: Some(1),
        strip_values: true,
        ..command.base_filter()?
    })
}

/// Replaces a command's limit by the bounds of the rows within it, so that each tablet's ticket stands alone.
pub(crate) async fn apply_limit(
    context: &ServiceContext,
    call: &Call,
    mut command: Command,
) -> std::result::Result<Command, Failure> {
    let Some(limit) = command.limit.take() else {
        return Ok(command);
    };
    let (mut count, mut last) = (0, None);
    let each = |key| (count, last) = (count + 1, Some(key));
    for_each(context, call, &command, &command.conditions, limit, each).await?;
    match last.filter(|_| count == limit) {
        Some(last) if command.reverse => command.start = Some(Key(last)),
        Some(last) => command.end = RowRange::row(&last).end.map(Key),
        None => {}
    }
    Ok(command)
}
