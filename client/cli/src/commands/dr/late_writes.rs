//! `tidemark dr late-writes`: lists and clears the writes that an old primary had not shipped at a failover.

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::Result;
use crate::output::{Printer, json_value, print_record};
use crate::syntax::bytes::escape;
use crate::syntax::time::format_time;
use clap::Args;
use serde_json::Value;
use tidemark_client::{LateChange, LateTotals, LateWrite, TimestampRange};

pub(super) const COLUMNS: [&str; 10] = [
    "origin",
    "committed",
    "operation",
    "row",
    "family",
    "qualifier",
    "timestamp",
    "value",
    "visible",
    "scope",
];

/// List the writes that the old primary had not shipped at a failover
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr late-writes telemetry
  tidemark dr late-writes telemetry --output jsonl > late.jsonl
  tidemark dr late-writes telemetry --clear",
    after_help = "\
Run it in the region that took over. Late writes are applied below every write since the failover. Each record is a \
put cell or a delete; `visible` says whether a read returns the cell now, and `scope` limits a delete."
)]
pub(crate) struct LateWrites {
    /// Table name
    table: String,
    /// Permanently delete the list instead of printing it. The table's data does not change
    #[arg(long)]
    clear: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "clear")]
    yes: bool,
}

pub(super) async fn run(command: LateWrites, context: &Context) -> Result<()> {
    let (admin, table) = (context.admin().await?, command.table);
    let mut page = admin.late_writes(&table, None).await?;
    let totals = page.totals.unwrap_or_default();
    if command.clear {
        let count = totals.listed + totals.omitted;
        if count > 0 {
            let loss =
                format!("the record of {count} late writes is lost; to keep it: tidemark dr late-writes {table}");
            confirm(&format!("clearing the late writes of {table}"), &[loss], command.yes)?;
            admin.clear_late_writes(&table, totals).await?;
        }
        return print_record(context.format, &[("table", table.into()), ("cleared", count.into())]);
    }
    let (mut printer, mut printed) = (Printer::stdout(context.format, &COLUMNS)?, 0);
    loop {
        printed += page.writes.len() as u64;
        page.writes
            .into_iter()
            .try_for_each(|write| printer.push(record(write)))?;
        let Some(token) = page.next else { break };
        page = admin.late_writes(&table, Some(token)).await?;
    }
    printer.finish()?;
    eprintln!("{}", summary(printed, totals));
    Ok(())
}

fn summary(printed: u64, totals: LateTotals) -> String {
    if totals.omitted > 0 {
        return format!(
            "{printed} late writes listed\nwarning: the list is incomplete: {} more were applied after it was full; \
             they were committed between {} and {}",
            totals.omitted,
            format_time(totals.omitted_from_micros),
            format_time(totals.omitted_through_micros),
        );
    }
    match printed {
        0 => "no late writes have arrived in this region; the old primary sends them when it returns".to_owned(),
        _ => format!("{printed} late writes listed"),
    }
}

/// The values of [`COLUMNS`].
pub(super) fn record(write: LateWrite) -> Vec<Value> {
    let (mut family, mut qualifier, mut scope) = (None, None, Vec::new());
    let mut put = [Value::Null, Value::Null, Value::Null];
    let operation = match write.change {
        LateChange::Put { cell, visible } => {
            put = [
                format_time(cell.timestamp.as_micros()).into(),
                json_value(&cell.typed()),
                visible.into(),
            ];
            (family, qualifier) = (Some(cell.family.to_string()), Some(escape(&cell.qualifier)));
            "put"
        }
        LateChange::Delete {
            family: name,
            qualifier: column,
            timestamps,
        } => {
            (family, qualifier) = (name, column.map(|column| escape(&column)));
            scope.extend(bounds(timestamps));
            match (&family, &qualifier) {
                (None, _) => "delete-row",
                (_, None) => "delete-family",
                _ => "delete-column",
            }
        }
        LateChange::DeleteRange { end, timestamps } => {
            let end = end.map(|end| format!("rows before {}", escape(&end)));
            scope.push(end.unwrap_or_else(|| "rows to the end of the table".to_owned()));
            scope.extend(bounds(timestamps));
            "delete-range"
        }
    };
    let mut record: Vec<Value> = vec![
        write.origin.into(),
        format_time(write.committed_micros).into(),
        operation.into(),
        escape(&write.row).into(),
        family.into(),
        qualifier.into(),
    ];
    record.extend(put);
    record.push((!scope.is_empty()).then(|| scope.join(", ")).into());
    record
}

fn bounds(timestamps: TimestampRange) -> impl Iterator<Item = String> {
    let start = timestamps
        .start
        .map(|start| format!("from {}", format_time(start.as_micros())));
    start.into_iter().chain(
        timestamps
            .end
            .map(|end| format!("until {}", format_time(end.as_micros()))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_delete_shows_its_scope() {
        let write = LateWrite {
            origin: "east".into(),
            committed_micros: 0,
            row: "a".into(),
            change: LateChange::DeleteRange {
                end: Some("m".into()),
                timestamps: TimestampRange::from_micros(..1_000_000),
            },
        };
        let (start, scope) = ("1970-01-01T00:00:00Z", "rows before m, until 1970-01-01T00:00:01Z");
        let expected = json!(["east", start, "delete-range", "a", null, null, null, null, null, scope]);
        assert_eq!(Value::from(record(write)), expected);
    }

    #[test]
    fn a_full_list_is_reported_as_incomplete() {
        let mut totals = LateTotals::default();
        assert_eq!(summary(3, totals), "3 late writes listed");
        totals.omitted = 7;
        assert!(summary(3, totals).contains("incomplete: 7 more"));
    }
}
