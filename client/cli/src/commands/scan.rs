//! `tidemark scan`: streams rows in key order.

use crate::columns::warn_of_missing_columns;
use crate::context::Context;
use crate::failure::Result;
use crate::listing::{Progress, SeriesTable, for_each_chunk, resumed, shows_series};
use crate::output::{CELL_COLUMNS, Printer, push_row};
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::selection::Selection;
use clap::Args;
use std::io::{BufWriter, stdout};

/// Scan rows in key order
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark scan telemetry --prefix device- --since -15m --latest 1
  tidemark scan telemetry --start device-100 --end device-200 --column m:temperature
  tidemark scan telemetry --reverse --limit 10 --output json")]
pub(crate) struct Scan {
    /// Table name
    table: String,
    /// Continue an interrupted scan with the token that it printed. The selection must be the same, with absolute times
    #[arg(long, value_name = "TOKEN")]
    resume: Option<String>,
    #[command(flatten)]
    consistency: ConsistencyFlag,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) async fn run(scan: Scan, context: &Context) -> Result<()> {
    let request = resumed(scan.selection.request()?, scan.resume.as_deref())?;
    let client = context.client().await?;
    let table = client.table(&scan.table).with_consistency(scan.consistency.announce());
    warn_of_missing_columns(&table, &scan.selection).await;
    let mut progress = Progress::default();
    // The cells received before an error are printed too: they are valid and show how far the scan got.
    if scan.resume.is_none() && shows_series(context, &client, &scan.table, &scan.selection.cells).await? {
        let mut out = SeriesTable::new(BufWriter::new(stdout()));
        let wide = scan.selection.wide_scan()?;
        let rows = wide.run(&table, &mut |key, cells| out.push(key, cells)).await;
        out.finish()?;
        progress.rows = rows.map_err(|failure| failure.context(&format!("scan of {}", scan.table)))?;
    } else {
        let mut printer = Printer::stdout(context.format, &CELL_COLUMNS)?;
        let outcome = for_each_chunk(&table, request, &mut progress, |row| push_row(&mut printer, row)).await;
        printer.finish()?;
        let operation = format!("scan of {} after {} rows", scan.table, progress.rows);
        outcome.map_err(|failure| progress.explain(failure).context(&operation))?;
    }
    context.verbose(&format!("{} rows", progress.rows));
    Ok(())
}
