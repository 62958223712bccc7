//! `tidemark get`: reads one row.

use crate::columns::warn_of_missing_columns;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::listing::{Progress, SeriesTable, for_each_chunk, shows_series};
use crate::output::{CELL_COLUMNS, Printer, push_row};
use crate::syntax::bytes::unescape;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::selection::{CellSelection, Selection};
use crate::wide::{WideScan, visit_lines};
use clap::Args;
use std::io::{BufWriter, IsTerminal, Stdout, Write, stdout};
use tidemark_base::terminal::printable;
use tidemark_client::{Cell, Reason, Row, RowRange, Table};

/// Read a row: the latest value of each column, or its history
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark get telemetry device-17
  tidemark get telemetry device-17 --column m:temperature --since -1h
  tidemark get telemetry device-17 --column m:image --raw > image.png",
    after_help = "Shows only the latest version of each column, unless --all-versions, --latest, --since or --until is \
given."
)]
pub(crate) struct Get {
    /// Table name
    table: String,
    /// Row key
    row: String,
    /// Print only the values, as raw bytes. A terminal gets their control characters escaped
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    consistency: ConsistencyFlag,
    #[command(flatten)]
    cells: CellSelection,
    /// Every version of each column
    #[arg(long, conflicts_with = "latest", help_heading = "Selection")]
    all_versions: bool,
}

pub(crate) async fn run(mut get: Get, context: &Context) -> Result<()> {
    let cells = &mut get.cells;
    let is_default = !get.all_versions && cells.latest.is_none() && cells.since.is_none() && cells.until.is_none();
    if is_default {
        cells.latest = Some(1);
    }
    let scan = get.cells.wide_scan(vec![RowRange::row(&unescape(&get.row)?)])?;
    let client = context.client().await?;
    let table = client.table(&get.table).with_consistency(get.consistency.announce());
    let row = Selection {
        start: Some(get.row.clone()),
        end: Some(format!("{}\\x00", get.row)),
        cells: get.cells.clone(),
        ..Selection::default()
    };
    warn_of_missing_columns(&table, &row).await;
    let found = if get.raw {
        let mut out = BufWriter::new(stdout());
        let found = read(&table, &scan, |row| write_raw(&mut out, row)).await?;
        out.flush()?;
        found
    } else if shows_series(context, &client, &get.table, &get.cells).await? {
        print_series(&table, scan).await?
    } else {
        print_cells(&table, &scan, context).await?
    };
    if found {
        return Ok(());
    }
    let message = format!("row {} of table {} has no matching cells", get.row, get.table);
    Err(
        Failure::new(ExitStatus::Rejected, message).hint(if is_default && get.cells.filters_values() {
            "only the latest values were compared; add --all-versions or --since".to_owned()
        } else {
            format!("tidemark scan {} --latest 1 --limit 10", get.table)
        }),
    )
}

fn write_raw(out: &mut BufWriter<Stdout>, row: &Row) -> Result<()> {
    let is_terminal = out.get_ref().is_terminal();
    for cell in &row.cells {
        if is_terminal {
            out.write_all(printable(&String::from_utf8_lossy(&cell.value)).as_bytes())?;
        } else {
            out.write_all(&cell.value)?;
        }
    }
    Ok(())
}

/// Returns false, and prints nothing, if the row has no cells.
async fn print_cells(table: &Table, scan: &WideScan, context: &Context) -> Result<bool> {
    let mut printer = None;
    let found = read(table, scan, |row| {
        let printer = match &mut printer {
            Some(printer) => printer,
            none => none.insert(Printer::stdout(context.format, &CELL_COLUMNS)?),
        };
        push_row(printer, row)
    })
    .await;
    printer.map_or(Ok(()), Printer::finish)?;
    found
}

/// Returns false, and prints nothing, if the row has no cells.
async fn print_series(table: &Table, scan: WideScan) -> Result<bool> {
    let mut out = SeriesTable::new(BufWriter::new(stdout()));
    let mut push = |key: &[u8], cells: &[Cell]| out.push(key, cells);
    let found = match read_latest(table, &scan).await? {
        Some(Some(row)) => visit_lines(&row.key, row.cells, &mut push).map(|()| true)?,
        Some(None) => false,
        None => scan.run(table, &mut push).await? > 0,
    };
    if found {
        out.finish()?;
    }
    Ok(found)
}

/// Passes the row to `each`, in chunks if it may be long. Returns false if it has no cells.
async fn read(table: &Table, scan: &WideScan, mut each: impl FnMut(&Row) -> Result<()>) -> Result<bool> {
    if let Some(row) = read_latest(table, scan).await? {
        return row.map_or(Ok(false), |row| each(&row).map(|()| true));
    }
    let mut progress = Progress::default();
    for_each_chunk(table, scan.request(), &mut progress, each).await?;
    Ok(progress.rows > 0)
}

/// Reads the latest values with a unary read, which uses the row cache and does not wait for other scans. Returns
/// `None` if the row must be streamed instead.
async fn read_latest(table: &Table, scan: &WideScan) -> Result<Option<Option<Row>>> {
    if scan.latest != Some(1) {
        return Ok(None);
    }
    match table
        .get_filtered(&scan.ranges[0].start, scan.filter.clone().latest(1))
        .await
    {
        Err(error) if error.reason() == Reason::ResponseTooLarge => Ok(None),
        row => Ok(Some(row?)),
    }
}
