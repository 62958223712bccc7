//! `tidemark state`: one record for each device, with the newest value of each column.

use crate::columns::{columns_of, warn_of_missing_columns};
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::live_region::warn_if_stale;
use crate::output::{Printer, cell_value};
use crate::syntax::bytes::escape;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::selection::Selection;
use crate::syntax::time::format_time;
use clap::Args;
use futures::TryStreamExt;
use serde_json::Value;
use tidemark_client::{Layout, Row};

/// Show each device's attributes and latest readings side by side
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark state telemetry --attribute meta:site=oslo
  tidemark state telemetry --column meta:site --column m:temperature --output csv
  tidemark state telemetry --silent-since -15m",
    after_help = "The timestamp is that of the newest selected reading. It is empty if the device has no such reading."
)]
#[command(mut_arg("latest", |arg| arg.hide(true)))]
pub(crate) struct State {
    /// Table name
    table: String,
    #[command(flatten)]
    consistency: ConsistencyFlag,
    #[command(flatten)]
    selection: Selection,
}

/// The fields of the records.
struct Fields {
    /// `FAMILY:QUALIFIER`, sorted.
    columns: Vec<String>,
    /// The selected families that hold readings.
    series: Vec<String>,
}

pub(crate) async fn run(mut state: State, context: &Context) -> Result<()> {
    let cells = &mut state.selection.cells;
    if cells.latest.replace(1).is_some_and(|latest| latest != 1) || cells.filters_values() {
        return Err(
            Failure::usage("state shows the newest value of each column, so it does not select cells")
                .hint("select devices by a newest value, as in: --attribute 'm:temperature>90'"),
        );
    }
    let client = context.client().await?;
    let table = client
        .table(&state.table)
        .with_consistency(state.consistency.announce());
    warn_if_stale(&table).await;
    warn_of_missing_columns(&table, &state.selection).await;
    let request = state.selection.request()?;
    let mut fields = Fields {
        columns: state.selection.cells.column_names()?,
        series: Vec::new(),
    };
    if !state.selection.cells.names_all_columns() {
        let found = columns_of(&table, request.clone()).await?;
        fields.columns.extend(found.into_iter().map(|column| column.name));
    }
    fields.columns.sort();
    fields.columns.dedup();
    for family in client.admin().get_table(&state.table).await?.families {
        if family.layout.is_some_and(|layout| layout != Layout::Cells)
            && state.selection.cells.selects_family(&family.name)
        {
            fields.series.push(family.name);
        }
    }
    let names = fields.columns.iter().map(String::as_str);
    let header = Vec::from_iter(["row", "timestamp"].into_iter().chain(names));
    let mut printer = Printer::stdout(context.format, &header)?;
    let mut rows = table.scan(request);
    while let Some(row) = rows.try_next().await? {
        printer.push(fields.record(&row))?;
    }
    printer.finish()
}

impl Fields {
    /// A column that was first written after the header was printed is left out.
    fn record(&self, row: &Row) -> Vec<Value> {
        let mut values = vec![Value::Null; self.columns.len()];
        let mut newest = None;
        for cell in &row.cells {
            let name = format!("{}:{}", cell.family, escape(&cell.qualifier));
            if let Ok(at) = self.columns.binary_search(&name) {
                values[at] = cell_value(cell, &[]);
            }
            if self.series.is_empty() || self.series.iter().any(|family| **family == *cell.family) {
                newest = newest.max(Some(cell.timestamp));
            }
        }
        let timestamp = newest.map(|time| format_time(time.as_micros()));
        [escape(&row.key).into(), timestamp.into()]
            .into_iter()
            .chain(values)
            .collect()
    }
}
