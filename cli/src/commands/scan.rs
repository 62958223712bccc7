//! `tidemark scan`: streams rows in key order.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{CELL_COLUMNS, Printer, push_row};
use crate::syntax::selection::Selection;
use clap::Args;
use futures::TryStreamExt;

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
    #[command(flatten)]
    selection: Selection,
}

pub(crate) async fn run(scan: Scan, context: &Context) -> Result<()> {
    let request = scan.selection.request()?;
    let table = context.table(&scan.table).await?;
    let mut printer = Printer::stdout(context.format, &CELL_COLUMNS)?;
    let mut rows = table.scan(request);
    let (mut count, mut failed) = (0u64, None);
    loop {
        match rows.try_next().await {
            Ok(Some(row)) => push_row(&mut printer, &row)?,
            Ok(None) => break,
            Err(error) => {
                failed = Some(error);
                break;
            }
        }
        count += 1;
    }
    // Print the rows received before an error: they are valid and show how far the scan got.
    printer.finish()?;
    context.verbose(&format!("{count} rows"));
    match failed {
        Some(error) => Err(Failure::from(error).context(&format!("scan of {} after {count} rows", scan.table))),
        None => Ok(()),
    }
}
