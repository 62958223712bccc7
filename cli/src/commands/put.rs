//! `tidemark put`: writes cells to one row.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::syntax::bytes::{assignment, unescape};
use crate::syntax::time;
use clap::Args;
use tidemark_client::{RowMutation, SERVER_TIMESTAMP, now_micros};

/// Atomically write cells to a row
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark put telemetry device-17 m:temperature=21.5 m:humidity=40
  tidemark put telemetry device-17 m:temperature=20.9 --timestamp -15m
  tidemark put telemetry device-17 m:raw='\\x00\\xff'")]
pub(crate) struct Put {
    /// Table name
    table: String,
    /// Row key
    row: String,
    /// Cells to write
    #[arg(value_name = "FAMILY:QUALIFIER=VALUE", required = true)]
    cells: Vec<String>,
    /// Timestamp of the cells: a time, or `server` to use the leader's clock [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    timestamp: Option<String>,
}

pub(crate) async fn run(put: Put, context: &Context) -> Result<()> {
    let now = now_micros();
    let timestamp = match put.timestamp.as_deref() {
        None => now,
        Some("server") => SERVER_TIMESTAMP,
        Some(text) => time::timestamp(text, now)?,
    };
    let row = mutation(&put.row, &put.cells, timestamp)?;
    let table = context.table(&put.table).await?;
    let written = table.mutate_row(row).await;
    let written = written.map_err(|e| Failure::from(e).context(&format!("put into {}", put.table)))?;
    context.verbose(&format!("written in the {} region", written.region));
    Ok(())
}

/// Builds a mutation from `FAMILY:QUALIFIER=VALUE` arguments.
pub(crate) fn mutation(row: &str, cells: &[String], timestamp: i64) -> Result<RowMutation> {
    let mut mutation = RowMutation::new(unescape(row)?);
    for cell in cells {
        let (family, qualifier, value) = assignment(cell)?;
        mutation = mutation.put(&family, qualifier, timestamp, value);
    }
    Ok(mutation)
}
