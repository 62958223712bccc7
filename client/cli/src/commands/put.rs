//! `tidemark put`: writes cells to one row.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::peer_wait::PeerWait;
use crate::syntax::bytes::unescape;
use crate::syntax::time;
use crate::syntax::value::{Assignment, TableTypes};
use clap::Args;
use tidemark_client::{ClientError, RowMutation, SERVER_TIMESTAMP, Timestamp};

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
    /// Cells to write; each value is parsed as its column's type
    #[arg(value_name = "FAMILY:QUALIFIER=VALUE", required = true)]
    cells: Vec<String>,
    /// Timestamp of the cells: a time, or `server` to use the leader's clock [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    timestamp: Option<String>,
    #[command(flatten)]
    peer_wait: PeerWait,
}

pub(crate) async fn run(put: Put, context: &Context) -> Result<()> {
    let now = Timestamp::now();
    let timestamp = match put.timestamp.as_deref() {
        None => now,
        Some("server") => SERVER_TIMESTAMP,
        Some(text) => Timestamp::from_micros(time::timestamp(text, now.as_micros())?),
    };
    let (row, cells) = (unescape(&put.row)?, assignments(&put.cells)?);
    let table = context.table(&put.table).await?;
    let failed = |error: ClientError| Failure::from(error).context(&format!("put into {}", put.table));
    let types = table.column_types().await.map_err(failed)?;
    let mutation = mutation(&row, &cells, &types, timestamp)?;
    let write = put
        .peer_wait
        .run(table, |table| async move { table.mutate_row(mutation).await });
    let written = write.await.map_err(failed)?;
    context.verbose(&format!("written in region {}", written.value.region));
    written.peer.map_err(failed)
}

/// Parses `FAMILY:QUALIFIER=VALUE` arguments.
pub(crate) fn assignments(cells: &[String]) -> Result<Vec<Assignment>> {
    cells.iter().map(|cell| Assignment::parse(cell)).collect()
}

/// Builds a mutation that writes the cells in the types of their columns.
pub(crate) fn mutation(
    row: &[u8],
    cells: &[Assignment],
    types: &TableTypes,
    timestamp: Timestamp,
) -> Result<RowMutation> {
    let mut mutation = RowMutation::new(row);
    for cell in cells {
        mutation = mutation.put(&cell.family, &cell.qualifier, timestamp, cell.value(types)?);
    }
    Ok(mutation)
}
