//! `tidemark review list` and `export`: print the review list, or save it to a file.

use super::record::{Kind, export_columns, list_columns, record};
use crate::commands::export::{format_of, write_file};
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, Printer};
use crate::stderr::say;
use crate::syntax::time::format_time;
use clap::Args;
use std::io::{BufWriter, Write, stdout};
use std::path::{Path, PathBuf};
use tidemark_client::{LateTotals, ReviewKind, ReviewList};

/// Why the server counts an entry but does not return it.
pub(crate) const WHY_OBSOLETE: &str = "because the cells have expired or their family was dropped";

/// The arguments that select entries.
#[derive(Debug, Args)]
struct Selection {
    /// Table name
    table: String,
    /// Only entries of this kind [default: all kinds]
    #[arg(long, value_enum)]
    kind: Option<Kind>,
    /// Only entries that the named region wrote [default: all regions]
    #[arg(long)]
    peer: Option<String>,
}

/// List this region's entries, each with its kind, its cause and the suggested action
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark review list telemetry
  tidemark review list telemetry --kind quarantine --peer west --output json",
    after_help = "\
Quarantined rows are in the region that received them, and are replayed automatically once they can be applied. Late \
writes are in the region that took over; `visible` says whether a read returns the cell now, and `scope` limits a \
delete. Salvaged cells can be in any region."
)]
pub(crate) struct List {
    #[command(flatten)]
    selection: Selection,
    /// Maximum number of entries to show [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

/// Export this region's entries as CSV or JSON lines
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark review export telemetry --to review.jsonl
  tidemark review export telemetry --kind salvage --to salvage.csv",
    after_help = "\
Only an export with --kind salvage can be imported. To restore its cells, remove the records that should stay deleted \
and run: tidemark import FILE --table TABLE"
)]
pub(crate) struct Export {
    #[command(flatten)]
    selection: Selection,
    /// Write to this new file instead of stdout. A name ending in .jsonl or .ndjson selects JSON lines; .gz adds gzip
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

impl List {
    /// `review list TABLE --kind late`.
    pub(crate) fn late_writes(table: String) -> List {
        let (kind, peer) = (Some(Kind::Late), None);
        let selection = Selection { table, kind, peer };
        List { selection, limit: None }
    }
}

impl Selection {
    async fn open(&self, context: &Context) -> Result<ReviewList> {
        let (admin, kind) = (context.admin().await?, self.kind.map(ReviewKind::from));
        Ok(admin.list_review(&self.table, kind, self.peer.as_deref()).await?)
    }

    /// Explains the entries that the server counts but no longer returns (INV-105). Those entries keep the region
    /// unhealthy, so the operator needs to know about them even if the list looks empty.
    fn report_obsolete(&self, printed: Printed, entries: &ReviewList) {
        // The totals include all origins.
        if self.peer.is_some() {
            return;
        }
        let late = entries.late_totals().listed.saturating_sub(printed.late);
        let salvaged = entries.salvaged().saturating_sub(printed.salvaged);
        for (kind, count) in [(Kind::Late, late), (Kind::Salvage, salvaged)] {
            if count > 0 {
                let kind = kind.name();
                say(format_args!(
                    "{count} of the {kind} entries cannot be shown, {WHY_OBSOLETE}; `cluster health` reports them \
                     until you run: tidemark review clear {} --kind {kind}",
                    self.table
                ));
            }
        }
    }
}

/// How many entries a command has printed.
#[derive(Clone, Copy, Debug, Default)]
struct Printed {
    all: u64,
    late: u64,
    salvaged: u64,
}

pub(crate) async fn list(List { selection, limit }: List, context: &Context) -> Result<()> {
    let mut entries = selection.open(context).await?;
    let columns = list_columns(selection.kind, context.format);
    let printed = print(&mut entries, limit, context.format, &columns, stdout()).await?;
    say(summary(printed, &entries, "listed", selection.kind));
    if entries.next_entry().await?.is_some() {
        say("more entries exist; raise --limit to show them");
    } else {
        selection.report_obsolete(printed, &entries);
    }
    check_complete(&entries, "list")
}

pub(super) async fn export(Export { selection, to }: Export, context: &Context) -> Result<()> {
    to.as_deref().map_or(Ok(()), check_destination)?;
    let (named, gzip) = to.as_deref().map_or((OutputFormat::Csv, false), format_of);
    let format = context.global.output.unwrap_or(named);
    let columns = export_columns(selection.kind, format);
    let mut entries = selection.open(context).await?;
    let mut printed = Printed::default();
    let mut write = async |out: &mut dyn Write| -> Result<()> {
        printed = print(&mut entries, None, format, &columns, out).await?;
        Ok(())
    };
    match &to {
        Some(path) => write_file(path, gzip, write).await?,
        None => write(&mut stdout()).await?,
    }
    say(summary(printed, &entries, "exported", selection.kind));
    selection.report_obsolete(printed, &entries);
    check_complete(&entries, "export")
}

/// Fails if the nodes could not return every entry. `output` is the noun for the message.
fn check_complete(entries: &ReviewList, output: &str) -> Result<()> {
    let gaps = gaps(entries);
    if gaps.is_empty() {
        return Ok(());
    }
    let message = format!("the {output} is incomplete: {}", gaps.join("; "));
    Err(Failure::new(ExitStatus::Partial, message))
}

/// Refuses to overwrite a file, because an earlier export may be the only copy of entries that were cleared since.
fn check_destination(path: &Path) -> Result<()> {
    if path
        .extension()
        .is_some_and(|ending| ending.eq_ignore_ascii_case("parquet"))
    {
        return Err(Failure::usage("the review list cannot be exported as Parquet").hint("use a .csv or .jsonl file"));
    }
    if path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0) {
        let failure = Failure::usage(format!("{} already exists", path.display()));
        return Err(failure.hint("choose another name, or remove the file"));
    }
    Ok(())
}

/// Prints up to `limit` entries, and returns their number.
async fn print(
    entries: &mut ReviewList,
    limit: Option<u64>,
    format: OutputFormat,
    columns: &[&str],
    out: impl Write,
) -> Result<Printed> {
    let names = columns.iter().map(|name| (*name).to_owned()).collect();
    let mut printer = Printer::new(format, names, BufWriter::new(out))?;
    let mut printed = Printed::default();
    while limit != Some(printed.all) {
        let Some(entry) = entries.next_entry().await? else {
            break;
        };
        printed.all += 1;
        match entry.kind() {
            ReviewKind::Late => printed.late += 1,
            ReviewKind::Salvage => printed.salvaged += 1,
            _ => {}
        }
        printer.push(record(entry, columns))?;
    }
    printer.finish()?;
    Ok(printed)
}

fn summary(printed: Printed, entries: &ReviewList, verb: &str, kind: Option<Kind>) -> String {
    let late = entries.late_totals();
    match (printed.all, kind) {
        (0, Some(Kind::Late)) if late.listed + late.omitted == 0 => {
            "no late writes have arrived in this region; the old owner sends them when it returns".to_owned()
        }
        (1, _) => format!("{verb} 1 entry; each region has its own list"),
        (count, _) => format!("{verb} {count} entries; each region has its own list"),
    }
}

/// Describes what the list lacks.
fn gaps(entries: &ReviewList) -> Vec<String> {
    let mut gaps = Vec::from_iter(omitted(entries.late_totals()));
    if entries.is_truncated() {
        gaps.push("a tablet has more quarantined records than it lists at a time".to_owned());
    }
    gaps
}

/// Describes the late writes that were not listed, if there are any.
pub(crate) fn omitted(totals: LateTotals) -> Option<String> {
    (totals.omitted > 0).then(|| {
        format!(
            "{} more late writes were applied after the list was full; committed between {} and {}",
            totals.omitted,
            format_time(totals.omitted_from_micros),
            format_time(totals.omitted_through_micros),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_overwrites_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(check_destination(file.path()).is_ok(), "it is empty");
        std::fs::write(&file, "an earlier export").unwrap();
        assert!(check_destination(file.path()).is_err());
        assert!(check_destination(Path::new("salvage.parquet")).is_err());
    }

    #[test]
    fn a_full_list_is_reported_as_incomplete() {
        let mut totals = LateTotals::default();
        assert_eq!(omitted(totals), None);
        totals.omitted = 7;
        assert!(omitted(totals).unwrap().starts_with("7 more late writes"));
    }
}
