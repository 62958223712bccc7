//! `tidemark export`: writes a table's cells as CSV, JSON lines or Parquet, in forms that `import` reads.

mod file;
mod parquet;

pub(super) use self::file::write_file;

use crate::columns::warn_of_missing_columns;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::listing::{Progress, WideColumns, for_each_chunk, resumed};
use crate::output::{CELL_COLUMNS, OutputFormat, Printer, push_exported_row};
use crate::signals::unless_stopped;
use crate::syntax::bytes::escape;
use crate::syntax::consistency::ConsistencyFlag;
use crate::syntax::selection::Selection;
use crate::wide::WideScan;
use clap::{Args, ValueEnum};
use std::io::{BufWriter, Write, stdout};
use std::path::{Path, PathBuf};
use tidemark_client::{Cell, Family, Table};
use tidemark_parquet::layout::COLUMNS_MAX as WIDE_COLUMNS_MAX;

/// The value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
    Csv,
    Jsonl,
    Parquet,
}

/// The value of `--partition-by`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Partition {
    Day,
}

/// The value of `--row-type`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum RowKeyType {
    String,
    Binary,
}

/// Export cells as CSV, JSON lines or Parquet
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark export telemetry > telemetry.csv
  tidemark export telemetry --prefix device- --since -1d --to device.jsonl.gz
  tidemark export telemetry --row device-17 --row device-18 --to two.csv
  tidemark export telemetry --consistency local --to rescued.csv.gz
  tidemark export telemetry --wide --column m:temperature --column m:humidity
  tidemark export telemetry --wide --to telemetry.parquet
  tidemark export telemetry --wide --partition-by day --to s3://lake/telemetry/",
    after_help = "\
By default, each record is one cell (row,family,qualifier,timestamp,value), which import reads back unchanged. \
With --wide, each record is one row at one timestamp, with a field per column. A wide export first scans for \
columns.

A Parquet export is one file or a directory, which must be empty. Either can be local or in an object store (s3://, \
az://, gs://), with the credentials in the environment. A failed export leaves the destination as it was."
)]
pub(crate) struct Export {
    /// Table name
    table: String,
    #[command(flatten)]
    consistency: ConsistencyFlag,
    #[command(flatten)]
    selection: Selection,
    /// Write one record per row and timestamp
    #[arg(long)]
    wide: bool,
    /// Write to this file instead of stdout. A name ending in .jsonl or .ndjson selects JSON lines; .gz adds gzip.
    /// A name ending in .parquet, a directory and a URL select Parquet
    #[arg(long, value_name = "FILE|DIR/|URL")]
    to: Option<PathBuf>,
    /// File format [default: by --output or --to, otherwise csv]
    #[arg(long, value_enum)]
    format: Option<ExportFormat>,
    /// Write Parquet files to one directory per UTC day, named date=YYYY-MM-DD
    #[arg(long, value_enum, value_name = "UNIT", conflicts_with_all = ["limit", "latest"])]
    partition_by: Option<Partition>,
    /// Type of the row field in Parquet; keys that are not UTF-8 need binary [default: by the first keys]
    #[arg(long, value_enum, value_name = "TYPE")]
    row_type: Option<RowKeyType>,
    /// Continue an interrupted export to stdout with the token that it printed. The selection must be the same, with
    /// absolute times
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["wide", "to"])]
    resume: Option<String>,
}

impl Export {
    /// Whether the format is Parquet. Fails if it is not, although the flags need it.
    fn is_parquet(&self) -> Result<bool> {
        let to = self.to.as_deref().unwrap_or(Path::new(""));
        let name = to.to_string_lossy().to_ascii_lowercase();
        let is_dataset = self.partition_by.is_some() || name.contains("://") || name.ends_with('/') || to.is_dir();
        // Such as the prefix s3://bucket/t.csv, which is hardly meant as a directory.
        let is_named_text = [".csv", ".jsonl", ".ndjson", ".json", ".gz"]
            .iter()
            .any(|end| name.ends_with(end));
        if name.ends_with(".parquet.gz") {
            return Err(Failure::usage("Parquet files are already compressed").hint("remove .gz from --to"));
        }
        let is_parquet = match self.format {
            Some(format) => format == ExportFormat::Parquet,
            None => name.ends_with(".parquet") || (is_dataset && !is_named_text),
        };
        if !is_parquet && (is_dataset || self.row_type.is_some()) {
            let message = "only Parquet supports directories, URLs, --partition-by and --row-type";
            return Err(Failure::usage(message).hint("use --format parquet, or write to a local file"));
        }
        Ok(is_parquet)
    }
}

pub(crate) async fn run(export: Export, context: &Context) -> Result<()> {
    if export.to.is_none() {
        return run_to_end(export, context).await;
    }
    // Dropping the export removes what it has written.
    let stopped = || Failure::new(ExitStatus::Rejected, "the export was interrupted").hint("repeat the command");
    unless_stopped(run_to_end(export, context)).await?.ok_or_else(stopped)?
}

async fn run_to_end(export: Export, context: &Context) -> Result<()> {
    // A plain name such as out.dat is clearly a file here.
    if let Some(to) = export.to.as_deref().map(Path::to_string_lossy)
        && to.contains(['/', '=', '@'])
    {
        tidemark_parquet::check_location(&to)?;
    }
    if export.is_parquet()? {
        return parquet::run(export, context).await;
    }
    let (named, gzip) = export.to.as_deref().map_or((OutputFormat::Csv, false), format_of);
    let format = match export.format {
        Some(ExportFormat::Csv) => OutputFormat::Csv,
        Some(ExportFormat::Jsonl) => OutputFormat::Jsonl,
        _ => context.global.output.unwrap_or(named),
    };
    let request = resumed(export.selection.request()?, export.resume.as_deref())?;
    let client = context.client().await?;
    let families = client.admin().get_table(&export.table).await?.families;
    let table = client
        .table(&export.table)
        .with_consistency(export.consistency.announce());
    warn_of_missing_columns(&table, &export.selection).await;
    let mut progress = Progress::default();
    let write = async |out: &mut dyn Write| {
        let out = BufWriter::new(out);
        if export.wide {
            progress.rows = wide(&table, &families, &export.selection, format, out).await?;
            return Ok(());
        }
        let mut printer = Printer::new(format, CELL_COLUMNS.map(str::to_owned).to_vec(), out)?;
        for_each_chunk(&table, request, &mut progress, |row| {
            push_exported_row(&mut printer, row, &families)
        })
        .await?;
        printer.finish()
    };
    match &export.to {
        Some(path) => write_file(path, gzip, write).await?,
        None => write(&mut stdout())
            .await
            .map_err(|failure| progress.explain(failure))?,
    }
    context.verbose(&format!("{} rows", progress.rows));
    Ok(())
}

/// The format that a file's name stands for, and whether it is compressed.
pub(super) fn format_of(path: &Path) -> (OutputFormat, bool) {
    let name = path.to_string_lossy().to_ascii_lowercase();
    let plain = name.strip_suffix(".gz");
    let format = match plain.unwrap_or(&name).rsplit_once('.') {
        Some((_, "jsonl" | "ndjson" | "json")) => OutputFormat::Jsonl,
        _ => OutputFormat::Csv,
    };
    (format, plain.is_some())
}

/// Writes one record per row and timestamp. Returns the number of rows.
async fn wide<W: Write>(
    table: &Table,
    families: &[Family],
    selection: &Selection,
    format: OutputFormat,
    out: W,
) -> Result<u64> {
    let scan = selection.wide_scan()?;
    let columns = find_columns(table, selection, &scan).await?;
    let mut printer = Printer::new(format, columns.header(), out)?;
    let mut write_line = |key: &[u8], cells: &[Cell]| {
        if format == OutputFormat::Csv {
            check_wide(key, cells)?;
        }
        let (record, unknown) = columns.record(key, cells, families);
        if unknown > 0 {
            return Err(new_column(key));
        }
        printer.push(record)
    };
    let rows = scan.run(table, &mut write_line).await?;
    printer.finish()?;
    Ok(rows)
}

/// The error for a cell that a wide export has no field for. Without the cell, the export would not be complete.
fn new_column(key: &[u8]) -> Failure {
    let message = format!(
        "row {} has a column that appeared after the export had chosen its fields",
        escape(key)
    );
    Failure::new(ExitStatus::Unavailable, message)
        .hint("repeat the export; if new columns keep arriving, add --until or --column, or omit --wide")
}

async fn find_columns(table: &Table, selection: &Selection, scan: &WideScan) -> Result<WideColumns> {
    // One version shows that a column exists, unless the value filter could reject that version.
    let filter = match scan.latest {
        _ if !selection.cells.filters_values() => scan.filter.clone().latest(1),
        Some(latest) => scan.filter.clone().latest(latest),
        None => scan.filter.clone(),
    };
    let request = scan.request().filter(filter.strip_values());
    let mut columns = WideColumns::default();
    let mut widest_row = String::new();
    let mut added_max = 0;
    for_each_chunk(table, request, &mut Progress::default(), |row| {
        let before = columns.len();
        columns.add(&row.cells);
        if columns.len() - before > added_max {
            added_max = columns.len() - before;
            widest_row = crate::syntax::bytes::escape(&row.key);
        }
        if columns.len() <= WIDE_COLUMNS_MAX {
            return Ok(());
        }
        let name = table.name();
        let message = format!(
            "{name} has more than {WIDE_COLUMNS_MAX} columns, too many for a wide export; the row with the most \
             columns is {widest_row}"
        );
        Err(Failure::usage(message).hint("select columns with --column, or omit --wide"))
    })
    .await?;
    Ok(columns)
}

/// Rejects empty values: wide CSV cannot distinguish them from missing cells, so an import would lose them.
fn check_wide(key: &[u8], cells: &[Cell]) -> Result<()> {
    if cells.iter().all(|cell| !cell.value.is_empty()) {
        return Ok(());
    }
    let message = format!(
        "row {} has an empty value, which wide CSV cannot represent",
        escape(key)
    );
    Err(Failure::new(ExitStatus::Rejected, message).hint("omit --wide, or use --output jsonl"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_follows_the_file_name() {
        for (name, format, gzip) in [
            ("t.csv", OutputFormat::Csv, false),
            ("a.jsonl/t", OutputFormat::Csv, false),
            ("t.gz", OutputFormat::Csv, true),
            ("t.ndjson", OutputFormat::Jsonl, false),
            ("T.JSONL.GZ", OutputFormat::Jsonl, true),
        ] {
            assert_eq!(format_of(Path::new(name)), (format, gzip), "{name}");
        }
    }
}
