//! `tidemark increment`: atomically adds to a counter.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::print_record;
use crate::peer_wait::PeerWait;
use crate::syntax::bytes::{column, escape, unescape};
use clap::Args;
use tidemark_client::Table;

/// Atomically add to a counter and print the new value; the column is int64, or untyped with decimal text
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark increment telemetry device-17 meta:restarts
  tidemark increment telemetry device-17 meta:credit -5
  tidemark increment telemetry device-17 meta:credit 20 --wait-for-peer")]
pub(crate) struct Increment {
    /// Table name
    table: String,
    /// Row key
    row: String,
    /// Column that holds the counter
    #[arg(value_name = "FAMILY:QUALIFIER")]
    column: String,
    /// Amount to add; may be negative
    #[arg(default_value_t = 1, allow_hyphen_values = true)]
    by: i64,
    /// The untyped column holds 8 big-endian bytes, as in HBase; the sum wraps around
    #[arg(long)]
    binary: bool,
    #[command(flatten)]
    peer_wait: PeerWait,
}

pub(crate) async fn run(increment: Increment, context: &Context) -> Result<()> {
    let (family, Some(qualifier)) = column(&increment.column)? else {
        return Err(Failure::usage(format!(
            "{:?} is not FAMILY:QUALIFIER",
            increment.column
        )));
    };
    let row = unescape(&increment.row)?;
    let table = context.table(&increment.table).await?;
    let (key, by, binary) = (&row, increment.by, increment.binary);
    let add = |table: Table| async move {
        if binary {
            table.increment_binary(key, &family, qualifier, by).await
        } else {
            table.increment(key, &family, qualifier, by).await
        }
    };
    let count = increment.peer_wait.run(table, add).await?;
    print_record(
        context.format,
        &[
            ("row", escape(&row).into()),
            ("column", increment.column.into()),
            ("value", count.value.into()),
        ],
    )?;
    Ok(count.peer?)
}
