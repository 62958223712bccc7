//! `tidemark delete`: deletes cells, columns, families, rows or key ranges.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::peer_wait::PeerWait;
use crate::syntax::bytes::{column, unescape};
use crate::syntax::selection::{CellSelection, NamedRows, Selection};
use crate::syntax::time;
use clap::Args;
use tidemark_client::{Durable, RowMutation, Timestamp, TimestampRange, Written};

/// Delete a row, part of a row, or a range of rows
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark delete telemetry device-17                               # a row
  tidemark delete telemetry device-17 m                             # a family
  tidemark delete telemetry device-17 m:temperature                 # a column
  tidemark delete telemetry device-17 m:temperature --until -90d    # a column's old cells
  tidemark delete telemetry device-17 m:temperature --timestamp 2013-12-02T21:15:00Z
  tidemark delete telemetry --prefix test- --yes                    # a range of rows
  tidemark delete telemetry --all-rows --until 2024-01-01 --yes     # old cells of the whole table")]
pub(crate) struct Delete {
    /// Table name
    table: String,
    /// Row key
    #[arg(required_unless_present_any = ["prefix", "start", "end", "all_rows"])]
    row: Option<String>,
    /// Families or columns to delete [default: the whole row]
    #[arg(value_name = "FAMILY[:QUALIFIER]")]
    columns: Vec<String>,
    /// Delete all rows whose key starts with this prefix
    #[arg(long, conflicts_with_all = ["row", "start", "end"])]
    prefix: Option<String>,
    /// Start key of the range to delete (inclusive)
    #[arg(long, conflicts_with = "row")]
    start: Option<String>,
    /// End key of the range to delete (exclusive)
    #[arg(long, conflicts_with = "row")]
    end: Option<String>,
    /// Delete from every row of the table
    #[arg(long, conflicts_with_all = ["row", "prefix", "start", "end"])]
    all_rows: bool,
    /// Delete only cells with exactly this timestamp
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with_all = ["since", "until"])]
    timestamp: Option<String>,
    /// Delete only cells with a timestamp at or after this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// Delete only cells with a timestamp before this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    until: Option<String>,
    /// Confirm deleting a range of rows or all rows
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    peer_wait: PeerWait,
}

pub(crate) async fn run(delete: Delete, context: &Context) -> Result<()> {
    let timestamps = timestamps(&delete)?;
    let Some(row) = &delete.row else {
        return delete_range(delete, timestamps, context).await;
    };
    let mut mutation = RowMutation::new(unescape(row)?);
    if delete.columns.is_empty() {
        mutation = mutation.delete_row(timestamps);
    }
    for text in &delete.columns {
        mutation = match column(text)? {
            (family, Some(qualifier)) => mutation.delete_column_timestamps(&family, qualifier, timestamps),
            (family, None) => mutation.delete_family(&family, timestamps),
        };
    }
    let table = context.table(&delete.table).await?;
    let write = delete
        .peer_wait
        .run(table, |table| async move { table.mutate_row(mutation).await });
    let deleted = Selection {
        named: NamedRows {
            keys: vec![row.clone()],
        },
        cells: deleted_cells(&delete.columns, timestamps),
        ..Selection::default()
    };
    report(&delete.table, &deleted, write.await?)
}

/// The cells of a delete, with absolute times, so that an undo selects the same cells later.
fn deleted_cells(columns: &[String], timestamps: TimestampRange) -> CellSelection {
    // No cell has a negative timestamp, and `undo` takes none.
    let text = |time: Timestamp| time::format_time(time.as_micros().max(0));
    CellSelection {
        columns: columns.to_vec(),
        since: timestamps.start.map(text),
        until: timestamps.end.map(text),
        ..CellSelection::default()
    }
}

/// Prints the command that undoes the delete, if the table keeps history.
fn report(table: &str, deleted: &Selection, written: Durable<Written>) -> Result<()> {
    if let Some(committed) = &written.value.committed {
        eprintln!("to undo it: {}", super::undo::command(table, deleted, committed));
    }
    Ok(written.peer?)
}

fn timestamps(delete: &Delete) -> Result<TimestampRange> {
    if let Some(text) = &delete.timestamp {
        return Ok(TimestampRange::one(Timestamp::from_micros(time::timestamp(
            text,
            Timestamp::now().as_micros(),
        )?)));
    }
    let cells = CellSelection {
        since: delete.since.clone(),
        until: delete.until.clone(),
        ..CellSelection::default()
    };
    cells.timestamps()
}

async fn delete_range(delete: Delete, timestamps: TimestampRange, context: &Context) -> Result<()> {
    // An empty key, typically from an unset shell variable, would remove a bound.
    for (flag, key) in [
        ("--prefix", &delete.prefix),
        ("--start", &delete.start),
        ("--end", &delete.end),
    ] {
        if key.as_deref() == Some("") {
            return Err(Failure::usage(format!("{flag} is empty; nothing was deleted"))
                .hint("give a key; omit --start or --end for an open range, or use --all-rows for the whole table"));
        }
    }
    let selection = Selection {
        prefix: delete.prefix,
        start: delete.start,
        end: delete.end,
        cells: deleted_cells(&[], timestamps),
        ..Selection::default()
    };
    let range = selection.range()?;
    if !delete.yes {
        let rows = if delete.all_rows { "all rows" } else { "a range of rows" };
        return Err(
            Failure::usage(format!("deleting {rows} from {} requires confirmation", delete.table))
                .hint("check the range with tidemark count, then rerun with --yes"),
        );
    }
    let table = context.table(&delete.table).await?;
    let all_rows = delete.all_rows;
    let write = delete.peer_wait.run(table, |table| async move {
        if all_rows {
            table.delete_all_rows(timestamps).await
        } else {
            table.delete_range(range, timestamps).await
        }
    });
    report(&delete.table, &selection, write.await?)
}
