//! `tidemark export`: a table's cells as CSV or JSON lines, in the form that `import` reads.

use super::import_state::beside;
use super::scan::{COLUMNS, push_row};
use crate::connect::Context;
use crate::failure::{Code, Failure, Result};
use crate::output::{Form, Printer};
use crate::select::Selection;
use crate::text::escape;
use crate::times::show;
use clap::Args;
use futures::TryStreamExt;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
use std::io::{BufWriter, Write, stdout};
use std::path::{Path, PathBuf};
use tidemark_client::{Filter, Row, ScanRequest, Table};

/// Columns of a wide file.
const WIDE_COLUMNS_MAX: usize = 4_096;

/// Export cells as CSV or JSON lines
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark export telemetry > telemetry.csv
  tidemark export telemetry --prefix device- --since -1d --output jsonl --to device.jsonl
  tidemark export telemetry --wide --column m:temperature --column m:humidity",
    after_help = "\
By default one record a cell (row,family,qualifier,timestamp,value), which import reads back as it was. With --wide one
record a row and version, with a column for each column of the table; the table is then read twice."
)]
pub(crate) struct Export {
    /// The table
    table: String,
    #[command(flatten)]
    selection: Selection,
    /// One record a row and version
    #[arg(long)]
    wide: bool,
    /// Write to this file instead of stdout
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

/// Runs it.
pub(crate) async fn run(export: Export, context: &Context) -> Result<()> {
    let form = context.global.output.unwrap_or(Form::Csv);
    let request = export.selection.request()?;
    let client = context.client().await?;
    client.admin().get_table(&export.table).await?;
    let table = client.table(&export.table);
    let mut target = export.to.as_deref().map(Target::new);
    let out: Box<dyn Write> = match &mut target {
        Some(target) => Box::new(target.create()?),
        None => Box::new(stdout()),
    };
    let out = BufWriter::new(out);
    let rows = if export.wide {
        wide(&table, request, export.selection.filter()?, form, out).await?
    } else {
        let columns = COLUMNS.map(str::to_owned).to_vec();
        cells(&table, request, Printer::new(form, columns, out)?).await?
    };
    target.map_or(Ok(()), Target::finish)?;
    context.say(&format!("{rows} rows"));
    Ok(())
}

/// The file of an export. What stands there stays until the new one is whole: half of it could not be told from all.
struct Target {
    path: PathBuf,
    /// Taken away where it was not finished. None for what is no file, as a pipe.
    draft: Option<PathBuf>,
}

impl Target {
    fn new(to: &Path) -> Target {
        // Through a link, or the link would be replaced.
        let path = std::fs::canonicalize(to).unwrap_or_else(|_| to.to_owned());
        let is_file = !path.exists() || path.is_file();
        let draft = is_file.then(|| beside(&path, ".tidemark-export-draft"));
        Target { path, draft }
    }

    fn create(&mut self) -> Result<File> {
        let old = std::fs::metadata(&self.path).ok();
        if let Some(draft) = &self.draft {
            match File::create(draft) {
                Ok(file) => {
                    if let Some(old) = old {
                        file.set_permissions(old.permissions())?;
                    }
                    return Ok(file);
                }
                // The file may be written although its directory may not: then there is no other way. Not so on a full disk, where
                // the old export would be given up for one that fails.
                Err(error) if old.is_some() && matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
                    self.draft = None;
                }
                Err(error) => return Err(Failure::from(error).doing(&draft.display().to_string())),
            }
        }
        File::create(&self.path).map_err(|e| Failure::from(e).doing(&self.path.display().to_string()))
    }

    /// Where this fails the draft stays: it is whole, and the file may no longer be.
    fn finish(mut self) -> Result<()> {
        let Some(draft) = self.draft.take() else { return Ok(()) };
        // A file that is a mount of its own cannot be replaced.
        let copy = |_| std::fs::copy(&draft, &self.path).and_then(|_| std::fs::remove_file(&draft));
        std::fs::rename(&draft, &self.path).or_else(copy).map_err(|error| {
            Failure::from(error)
                .doing(&self.path.display().to_string())
                .next_is(format!("the whole export is in {}: move it", draft.display()))
        })
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Some(draft) = self.draft.take() {
            // It may never have been made.
            let _ = std::fs::remove_file(draft);
        }
    }
}

async fn cells<W: Write>(table: &Table, request: ScanRequest, mut printer: Printer<W>) -> Result<u64> {
    let mut scan = table.scan(request);
    let mut rows = 0;
    while let Some(row) = scan.try_next().await? {
        push_row(&mut printer, &row)?;
        rows += 1;
    }
    printer.finish()?;
    Ok(rows)
}

async fn wide<W: Write>(table: &Table, request: ScanRequest, filter: Filter, form: Form, out: W) -> Result<u64> {
    let mut columns: BTreeSet<String> = BTreeSet::new();
    let mut scan = table.scan(request.clone().filter(filter.strip_values()));
    while let Some(row) = scan.try_next().await? {
        for cell in &row.cells {
            columns.insert(column(cell));
        }
        if columns.len() > WIDE_COLUMNS_MAX {
            let what = format!(
                "{} has more than {WIDE_COLUMNS_MAX} columns, too many for one wide file",
                table.name()
            );
            return Err(Failure::usage(what).next("choose some with --column, or leave --wide away"));
        }
    }
    let header = ["row".to_owned(), "timestamp".to_owned()]
        .into_iter()
        .chain(columns.iter().cloned());
    let mut printer = Printer::new(form, header.collect(), out)?;
    let mut scan = table.scan(request);
    let mut rows = 0;
    while let Some(row) = scan.try_next().await? {
        if form == Form::Csv {
            check_wide(&row)?;
        }
        for record in wide_records(&row, &columns) {
            printer.push(record)?;
        }
        rows += 1;
    }
    printer.finish()?;
    Ok(rows)
}

/// In a wide CSV file an empty value would look like no cell, and an import would lose it.
fn check_wide(row: &Row) -> Result<()> {
    if row.cells.iter().all(|cell| !cell.value.is_empty()) {
        return Ok(());
    }
    let what = format!(
        "row {} has an empty value, which a wide CSV file cannot show",
        escape(&row.key)
    );
    Err(Failure::new(Code::Rejected, what).next("leave --wide away, or take --output jsonl"))
}

fn column(cell: &tidemark_client::Cell) -> String {
    format!("{}:{}", cell.family, escape(&cell.qualifier))
}

/// One record a version, ascending. A column that came into being between the two readings of the table is left out.
fn wide_records(row: &Row, columns: &BTreeSet<String>) -> Vec<Vec<Value>> {
    let key = escape(&row.key);
    let mut timestamps: BTreeMap<i64, BTreeMap<String, String>> = BTreeMap::new();
    for cell in &row.cells {
        timestamps
            .entry(cell.timestamp)
            .or_default()
            .insert(column(cell), escape(&cell.value));
    }
    let record = |(timestamp, cells): (i64, BTreeMap<String, String>)| {
        let fields = columns
            .iter()
            .map(|c| cells.get(c).map_or(Value::Null, |v| v.as_str().into()));
        [key.as_str().into(), show(timestamp).into()]
            .into_iter()
            .chain(fields)
            .collect()
    };
    timestamps.into_iter().map(record).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::Cell;

    #[test]
    fn the_last_export_stays_where_no_draft_can_be_made() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        std::fs::write(&path, "old").unwrap();
        let mut target = Target::new(&path);
        std::fs::create_dir(target.draft.as_ref().unwrap()).unwrap();
        assert!(target.create().is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn a_whole_draft_stays_where_it_cannot_become_the_export() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        let mut target = Target::new(&path);
        let draft = target.draft.clone().unwrap();
        target.create().unwrap().write_all(b"new").unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(target.finish().is_err());
        assert_eq!(std::fs::read(draft).unwrap(), b"new");
    }

    #[test]
    fn an_empty_value_is_not_taken_for_no_cell() {
        let row = |value: &'static str| Row {
            key: "r".into(),
            cells: vec![Cell {
                family: "m".into(),
                qualifier: "a".into(),
                timestamp: 1,
                value: value.into(),
            }],
        };
        assert!(check_wide(&row("1")).is_ok() && check_wide(&row("")).is_err());
    }

    #[test]
    fn wide_records_are_by_timestamp() {
        let cell = |qualifier: &'static str, timestamp, value: &'static str| Cell {
            family: "m".into(),
            qualifier: qualifier.into(),
            timestamp,
            value: value.into(),
        };
        let row = Row {
            key: "r".into(),
            cells: vec![
                cell("a", 2_000_000, "1"),
                cell("a", 1_000_000, "2"),
                cell("b", 2_000_000, "3"),
            ],
        };
        let columns = BTreeSet::from(["m:a".to_owned(), "m:b".to_owned()]);
        let expected = [
            ["r".into(), "1970-01-01T00:00:01Z".into(), "2".into(), Value::Null],
            ["r".into(), "1970-01-01T00:00:02Z".into(), "1".into(), "3".into()],
        ];
        assert_eq!(wide_records(&row, &columns), expected);
    }
}
