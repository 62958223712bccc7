//! `tidemark state`: one record for each device, with the newest value of each column.

use crate::columns::{columns_of, warn_of_missing_columns};
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{Printer, cell_value};
use crate::syntax::bytes::escape;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::selection::Selection;
use crate::syntax::time::format_time;
use clap::Args;
use futures::TryStreamExt;
use serde_json::Value;
use tidemark_client::{Family, Layout, Row};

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
#[command(mut_arg("since", |arg| arg.hide(true)), mut_arg("until", |arg| arg.hide(true)))]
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
    /// The families that hold readings.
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
    if cells.since.is_some() || cells.until.is_some() {
        let failure = Failure::usage("state takes no time range, because that would hide the older attributes");
        return Err(failure.hint("use --silent-since, --as-of, or: tidemark scan --latest 1"));
    }
    let client = context.client().await?;
    let table = client
        .table(&state.table)
        .with_consistency(state.consistency.announce());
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
    let families = client.admin().get_table(&state.table).await?.families;
    let series = families.iter().filter(|family| is_series(family));
    fields.series.extend(series.map(|family| family.name.clone()));
    check_silence(&state.selection, &families)?;
    let names = fields.columns.iter().map(String::as_str);
    let header = Vec::from_iter(["row", "timestamp"].into_iter().chain(names));
    let mut printer = Printer::stdout(context.format, &header)?;
    let mut rows = table.scan(request);
    while let Some(row) = rows.try_next().await? {
        printer.push(fields.record(&row))?;
    }
    printer.finish()
}

fn is_series(family: &Family) -> bool {
    family.layout.is_some_and(|layout| layout != Layout::Cells)
}

/// A device that has never reported has no reading, so it gets a record only through another selected column.
fn check_silence(selection: &Selection, families: &[Family]) -> Result<()> {
    let holds_readings = |family: &Family| match &selection.silent_in {
        Some(name) => family.name == *name,
        None => is_series(family),
    };
    let mut others = families.iter().filter(|family| !holds_readings(family)).peekable();
    let may_omit = selection.silent_since.is_some() && others.peek().is_some();
    if may_omit && !others.any(|family| selection.cells.selects_family(&family.name)) {
        let failure = Failure::usage("with only readings selected, the devices that never reported would be missing");
        return Err(failure.hint("also select an attribute that every device has, as in: --column meta:site"));
    }
    Ok(())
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
            if self.series.iter().any(|family| **family == *cell.family) {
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
