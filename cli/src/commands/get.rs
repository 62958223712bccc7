//! `tidemark get`: reads one row.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{CELL_COLUMNS, Printer, push_row};
use crate::syntax::bytes::unescape;
use crate::syntax::selection::CellSelection;
use clap::Args;
use std::io::Write;

/// Read a row
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark get telemetry device-17
  tidemark get telemetry device-17 --column m:temperature --latest 1
  tidemark get telemetry device-17 --column m:image --latest 1 --raw > image.png")]
pub(crate) struct Get {
    /// Table name
    table: String,
    /// Row key
    row: String,
    #[command(flatten)]
    cells: CellSelection,
    /// Print only the values, as raw bytes
    #[arg(long)]
    raw: bool,
}

pub(crate) async fn run(get: Get, context: &Context) -> Result<()> {
    let filter = get.cells.filter()?;
    let key = unescape(&get.row)?;
    let table = context.table(&get.table).await?;
    let row = table.get_filtered(key, filter).await?.ok_or_else(|| {
        Failure::new(
            ExitStatus::Rejected,
            format!("row {} of table {} has no matching cells", get.row, get.table),
        )
        .hint(format!("tidemark scan {} --limit 10", get.table))
    })?;
    if get.raw {
        let mut out = std::io::stdout().lock();
        for cell in &row.cells {
            out.write_all(&cell.value)?;
        }
        out.flush()?;
        return Ok(());
    }
    let mut printer = Printer::stdout(context.format, &CELL_COLUMNS)?;
    push_row(&mut printer, &row)?;
    printer.finish()
}
