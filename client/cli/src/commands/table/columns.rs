//! `tidemark table columns`: lists the columns that have a cell, from the newest cell of each row.

use crate::columns::{FoundColumn, columns_of};
use crate::context::Context;
use crate::failure::Result;
use crate::output::Printer;
use crate::syntax::bytes::{escape, unescape};
use clap::Args;
use tidemark_client::{Filter, RowRange, ScanRequest, Table};

/// List a table's columns, their types, and how many rows have each
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark table columns telemetry
  tidemark table columns telemetry --family meta --prefix pump-
  tidemark table columns telemetry --types",
    after_help = "It reads the newest cell of each column of each row, and none of the older ones."
)]
pub(crate) struct Columns {
    /// Table name
    table: String,
    /// Only this family; repeatable
    #[arg(long = "family", value_name = "FAMILY")]
    families: Vec<String>,
    /// Only rows whose key starts with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// List the columns that have been given a type, whether or not they have cells; reads no cell
    #[arg(long, conflicts_with = "prefix")]
    types: bool,
}

pub(crate) async fn run(columns: Columns, context: &Context) -> Result<()> {
    let table = context.table(&columns.table).await?;
    if columns.types {
        return list_types(&table, &columns.families, context).await;
    }
    let rows = RowRange::prefix(&unescape(columns.prefix.as_deref().unwrap_or_default())?);
    let newest = Filter::new().families(columns.families).latest(1);
    let found = columns_of(&table, ScanRequest::range(rows).filter(newest)).await?;
    let types = table.column_types().await?;
    let mut printer = Printer::stdout(context.format, &["column", "type", "rows"])?;
    for FoundColumn { name, group } in found {
        let value_type = types
            .get(&group.family)
            .map(|types| types.of(&group.qualifier).to_string());
        let rows = group.stats.count + group.stats.nan + group.stats.non_numeric;
        printer.push(vec![name.into(), value_type.into(), rows.into()])?;
    }
    printer.finish()
}

async fn list_types(table: &Table, families: &[String], context: &Context) -> Result<()> {
    let mut printer = Printer::stdout(context.format, &["column", "type", "set_by"])?;
    for (family, types) in table.column_types().await? {
        if !families.is_empty() && !families.contains(&family) {
            continue;
        }
        for (qualifier, added) in &types.added {
            let name = format!("{family}:{}", escape(qualifier));
            let set_by = if added.changes == 0 { "values" } else { "operator" };
            printer.push(vec![name.into(), added.to_string().into(), set_by.into()])?;
        }
    }
    printer.finish()
}
