//! `tidemark increment`: atomically adds to a counter.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{CELL_COLUMNS, print_record, push_row};
use crate::syntax::bytes::{column, escape, unescape};
use clap::Args;
use tidemark_client::Rule;

/// Atomically add to a counter (a 64-bit big-endian integer) and print the new value
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark increment telemetry device-17 meta:restarts
  tidemark increment telemetry device-17 meta:credit -5")]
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
}

pub(crate) async fn run(increment: Increment, context: &Context) -> Result<()> {
    let (family, Some(qualifier)) = column(&increment.column)? else {
        return Err(Failure::usage(format!(
            "{:?} is not FAMILY:QUALIFIER",
            increment.column
        )));
    };
    let rule = Rule::Increment {
        family,
        qualifier: qualifier.into(),
        by: increment.by,
    };
    let table = context.table(&increment.table).await?;
    let row = table.read_modify_write(unescape(&increment.row)?, vec![rule]).await?;
    match row.cells.first().map(|cell| <[u8; 8]>::try_from(&cell.value[..])) {
        Some(Ok(bytes)) => print_record(
            context.format,
            &[
                ("row", escape(&row.key).into()),
                ("column", increment.column.into()),
                ("value", i64::from_be_bytes(bytes).into()),
            ],
        ),
        _ => {
            let mut printer = crate::output::Printer::stdout(context.format, &CELL_COLUMNS)?;
            push_row(&mut printer, &row)?;
            printer.finish()
        }
    }
}
