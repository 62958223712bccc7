//! `tidemark export`: writes a table's cells as CSV or JSON lines, in formats that `import` reads.

use super::import::with_suffix;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{CELL_COLUMNS, OutputFormat, Printer, push_row};
use crate::syntax::bytes::escape;
use crate::syntax::selection::Selection;
use crate::syntax::time::format_time;
use clap::Args;
use futures::TryStreamExt;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
use std::io::{BufWriter, Write, stdout};
use std::path::{Path, PathBuf};
use tidemark_client::{Filter, Row, ScanRequest, Table};

/// Maximum number of columns in a wide export.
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
By default, each record is one cell (row,family,qualifier,timestamp,value), which import reads back unchanged. \
With --wide, each record is one row at one timestamp, with a field per column. A wide export scans the table twice."
)]
pub(crate) struct Export {
    /// Table name
    table: String,
    #[command(flatten)]
    selection: Selection,
    /// Write one record per row and timestamp
    #[arg(long)]
    wide: bool,
    /// Write to this file instead of stdout
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

pub(crate) async fn run(export: Export, context: &Context) -> Result<()> {
    let format = context.global.output.unwrap_or(OutputFormat::Csv);
    let request = export.selection.request()?;
    let client = context.client().await?;
    client.admin().get_table(&export.table).await?;
    let table = client.table(&export.table);
    let mut output = export.to.as_deref().map(OutputFile::new);
    let out: Box<dyn Write> = match &mut output {
        Some(output) => Box::new(output.create()?),
        None => Box::new(stdout()),
    };
    let out = BufWriter::new(out);
    let rows = if export.wide {
        wide(&table, request, export.selection.filter()?, format, out).await?
    } else {
        let columns = CELL_COLUMNS.map(str::to_owned).to_vec();
        cells(&table, request, Printer::new(format, columns, out)?).await?
    };
    output.map_or(Ok(()), OutputFile::finish)?;
    context.verbose(&format!("{rows} rows"));
    Ok(())
}

/// The output file. It is written under a temporary name and renamed when complete, because a truncated export would
/// look like a complete one.
struct OutputFile {
    path: PathBuf,
    /// The temporary file, removed on drop unless finished. `None` when writing directly, for example to a pipe.
    temporary: Option<PathBuf>,
}

impl OutputFile {
    fn new(to: &Path) -> OutputFile {
        // Resolve symlinks, or the rename would replace the link itself.
        let path = std::fs::canonicalize(to).unwrap_or_else(|_| to.to_owned());
        let is_file = !path.exists() || path.is_file();
        let temporary = is_file.then(|| with_suffix(&path, ".tidemark-export-draft"));
        OutputFile { path, temporary }
    }

    fn create(&mut self) -> Result<File> {
        let old = std::fs::metadata(&self.path).ok();
        if let Some(temporary) = &self.temporary {
            match File::create(temporary) {
                Ok(file) => {
                    if let Some(old) = old {
                        file.set_permissions(old.permissions())?;
                    }
                    return Ok(file);
                }
                // The file may be writable in a read-only directory; then overwrite it in place. Do not do so for other
                // errors: on a full disk, that would destroy the previous export.
                Err(error) if old.is_some() && matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
                    self.temporary = None;
                }
                Err(error) => return Err(Failure::from(error).context(&temporary.display().to_string())),
            }
        }
        File::create(&self.path).map_err(|e| Failure::from(e).context(&self.path.display().to_string()))
    }

    /// Moves the temporary file into place. On failure it is kept, because it may be the only complete copy.
    fn finish(mut self) -> Result<()> {
        let Some(temporary) = self.temporary.take() else {
            return Ok(());
        };
        // A bind-mounted file cannot be replaced by a rename.
        let copy = |_| std::fs::copy(&temporary, &self.path).and_then(|_| std::fs::remove_file(&temporary));
        std::fs::rename(&temporary, &self.path).or_else(copy).map_err(|error| {
            Failure::from(error)
                .context(&self.path.display().to_string())
                .replace_hint(format!(
                    "the complete export is in {}; move it into place",
                    temporary.display()
                ))
        })
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            // The file may never have been created.
            let _ = std::fs::remove_file(temporary);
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

async fn wide<W: Write>(
    table: &Table,
    request: ScanRequest,
    filter: Filter,
    format: OutputFormat,
    out: W,
) -> Result<u64> {
    let mut columns: BTreeSet<String> = BTreeSet::new();
    let mut scan = table.scan(request.clone().filter(filter.strip_values()));
    while let Some(row) = scan.try_next().await? {
        for cell in &row.cells {
            columns.insert(column(cell));
        }
        if columns.len() > WIDE_COLUMNS_MAX {
            let message = format!(
                "{} has more than {WIDE_COLUMNS_MAX} columns, too many for a wide export",
                table.name()
            );
            return Err(Failure::usage(message).hint("select columns with --column, or omit --wide"));
        }
    }
    let header = ["row".to_owned(), "timestamp".to_owned()]
        .into_iter()
        .chain(columns.iter().cloned());
    let mut printer = Printer::new(format, header.collect(), out)?;
    let mut scan = table.scan(request);
    let mut rows = 0;
    while let Some(row) = scan.try_next().await? {
        if format == OutputFormat::Csv {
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

/// Rejects empty values: wide CSV cannot distinguish them from missing cells, so an import would lose them.
fn check_wide(row: &Row) -> Result<()> {
    if row.cells.iter().all(|cell| !cell.value.is_empty()) {
        return Ok(());
    }
    let message = format!(
        "row {} has an empty value, which wide CSV cannot represent",
        escape(&row.key)
    );
    Err(Failure::new(ExitStatus::Rejected, message).hint("omit --wide, or use --output jsonl"))
}

fn column(cell: &tidemark_client::Cell) -> String {
    format!("{}:{}", cell.family, escape(&cell.qualifier))
}

/// One record per timestamp, ascending. Columns that first appeared between the two scans are omitted.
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
        [key.as_str().into(), format_time(timestamp).into()]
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
    fn the_previous_export_survives_a_failure_to_create_the_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        std::fs::write(&path, "old").unwrap();
        let mut output = OutputFile::new(&path);
        std::fs::create_dir(output.temporary.as_ref().unwrap()).unwrap();
        assert!(output.create().is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn the_temporary_file_is_kept_if_it_cannot_be_moved_into_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        let mut output = OutputFile::new(&path);
        let temporary = output.temporary.clone().unwrap();
        output.create().unwrap().write_all(b"new").unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(output.finish().is_err());
        assert_eq!(std::fs::read(temporary).unwrap(), b"new");
    }

    #[test]
    fn wide_csv_rejects_empty_values() {
        let row = |value: &'static str| Row {
            key: "r".into(),
            cells: vec![Cell {
                family: "m".into(),
                qualifier: "a".into(),
                timestamp: 1,
                value: value.into(),
                value_type: Default::default(),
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
            value_type: Default::default(),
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
