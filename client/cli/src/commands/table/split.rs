//! `tidemark table split`: splits tablets at given row keys.

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::live_region::Need;
use crate::syntax::bytes::unescape;
use clap::Args;
use tidemark_client::TableInfo;

/// Split a table's tablets at the given rows
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark table split telemetry --at device-5
  tidemark table split telemetry --at device-25 device-5 device-75",
    after_help = "\
Large and busy tablets split by themselves; use this command to prepare for a load that you expect. The table stays \
online, and no data is copied. Keys that already start a tablet are skipped, so the command can be repeated. It affects \
only this region. Tablets are never merged, and many small tablets slow writes down."
)]
pub(crate) struct Split {
    /// Table name
    table: String,
    /// The first row key of a new tablet; repeatable
    #[arg(long, value_name = "KEY", required = true, num_args = 1..)]
    at: Vec<String>,
}

pub(super) async fn run(Split { table, at }: Split, context: &Context) -> Result<TableInfo> {
    let keys = at.iter().map(|key| unescape(key)).collect::<Result<Vec<_>>>()?;
    if keys.iter().any(Vec::is_empty) {
        return Err(Failure::usage("--at needs a row key, which cannot be empty"));
    }
    let split = context
        .live_admin(Need::Schema(&table))
        .await?
        .split_table(&table, keys)
        .await;
    split.map_err(|e| Failure::from(e).context(&format!("splitting table {table}")))
}
