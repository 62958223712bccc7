//! `tidemark replication salvage`: exports and clears the cells that a resync kept out of the table.

use crate::commands::export::{format_of, write_file};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::Result;
use crate::output::{OutputFormat, Printer, SALVAGE_COLUMNS, json_value, print_record};
use crate::syntax::bytes::escape;
use crate::syntax::time::format_time;
use clap::{Args, Subcommand};
use std::io::{BufWriter, Write, stdout};
use std::path::PathBuf;
use tidemark_client::{Admin, SalvagedCell};

/// The `replication salvage` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Export(Export),
    Clear(Clear),
}

/// Export this region's salvage list as CSV or JSON lines
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark replication salvage export telemetry --output table
  tidemark replication salvage export telemetry --to salvage.csv",
    after_help = "\
Each record is one cell, with the region that accepted the write and its commit time. To restore cells, remove the \
records that should stay deleted and run: tidemark import FILE --table TABLE"
)]
pub(crate) struct Export {
    /// Table name
    table: String,
    /// Write to this file instead of stdout. A name ending in .jsonl or .ndjson selects JSON lines; .gz adds gzip
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

/// Permanently delete this region's salvage list
#[derive(Debug, Args)]
#[command(before_help = "Examples:\n  tidemark replication salvage clear telemetry --yes")]
pub(crate) struct Clear {
    /// Table name
    table: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(command: Command, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    match command {
        Command::Export(export) => export_list(export, &admin, context).await,
        Command::Clear(clear) => clear_list(clear, &admin, context).await,
    }
}

async fn export_list(export: Export, admin: &Admin, context: &Context) -> Result<()> {
    let (named, gzip) = export.to.as_deref().map_or((OutputFormat::Csv, false), format_of);
    let format = context.global.output.unwrap_or(named);
    admin.get_table(&export.table).await?;
    let mut cells = 0;
    let mut write = async |out: &mut dyn Write| {
        let mut printer = Printer::new(format, SALVAGE_COLUMNS.map(str::to_owned).to_vec(), BufWriter::new(out))?;
        let print = |salvaged: SalvagedCell| {
            printer.push(vec![
                escape(&salvaged.row).into(),
                (*salvaged.cell.family).into(),
                escape(&salvaged.cell.qualifier).into(),
                format_time(salvaged.cell.timestamp.as_micros()).into(),
                json_value(&salvaged.cell.typed()),
                salvaged.origin.into(),
                format_time(salvaged.committed_micros).into(),
            ])
        };
        cells = for_each_cell(admin, &export.table, print).await?;
        printer.finish()
    };
    match &export.to {
        Some(path) => write_file(path, gzip, write).await?,
        None => write(&mut stdout()).await?,
    }
    eprintln!("exported {cells} cells; each region has its own salvage list");
    Ok(())
}

async fn clear_list(Clear { table, yes }: Clear, admin: &Admin, context: &Context) -> Result<()> {
    if !yes {
        let cells = count(admin, &table).await?;
        let loss = format!("{cells} cells are lost; to keep them: tidemark replication salvage export {table}");
        confirm(&format!("clearing the salvage list of {table}"), &[loss], false)?;
    }
    let cells = admin.clear_salvage(&table).await?;
    print_record(
        context.format,
        &[("table", table.into()), ("cells_cleared", cells.into())],
    )
}

/// Counts the cells by reading the list.
pub(super) async fn count(admin: &Admin, table: &str) -> Result<u64> {
    for_each_cell(admin, table, |_| Ok(())).await
}

/// Reads the list page by page. Returns the number of cells.
async fn for_each_cell(admin: &Admin, table: &str, mut each: impl FnMut(SalvagedCell) -> Result<()>) -> Result<u64> {
    let (mut cells, mut token) = (0, None);
    loop {
        let page = admin.read_salvage(table, token).await?;
        cells += page.cells.len() as u64;
        page.cells.into_iter().try_for_each(&mut each)?;
        token = page.next;
        if token.is_none() {
            return Ok(cells);
        }
    }
}
