//! `tidemark count`: counts rows and cells on the servers.

use crate::columns::warn_of_missing_columns;
use crate::context::Context;
use crate::failure::Result;
use crate::output::print_record;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::selection::Selection;
use clap::Args;

/// Count rows and cells
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark count telemetry
  tidemark count telemetry --row device-17 --row device-18
  tidemark count telemetry --prefix device- --since -1h")]
pub(crate) struct Count {
    /// Table name
    table: String,
    #[command(flatten)]
    consistency: ConsistencyFlag,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) async fn run(count: Count, context: &Context) -> Result<()> {
    let request = count.selection.request()?;
    let table = context.table(&count.table).await?;
    warn_of_missing_columns(&table, &count.selection).await;
    let found = table
        .with_consistency(count.consistency.announce())
        .count(request)
        .await?;
    print_record(
        context.format,
        &[("rows", found.rows.into()), ("cells", found.cells.into())],
    )
}
