//! `tidemark table erase`: removes deleted rows from the files and logs of every node in every region (ADR 101).
//!
//! | module | responsibility |
//! |---|---|
//! | `copies` | finds the table and its rollups in all regions |
//! | `stages` | drives the nodes of one table |
//! | `window` | empties a history window that keeps the rows |

mod copies;
mod stages;
mod window;

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::Printer;
use crate::signals::stop_requests;
use crate::syntax::bytes::unescape;
use crate::syntax::size::format_size;
use crate::syntax::time::format_duration;
use clap::Args;
use copies::{Copies, Survey};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tidemark_client::{EraseRowsResponse, RowRange};

const OUT_OF_REACH: &str = "\
not erased, because this command cannot reach them:
  - backups and exports; take the next backup with --full, or `tidemark backup prune` keeps the older ones for it
  - archives, and whatever else has read the table's changes
  - other tables, such as restored copies and stopped rollups; delete and erase the rows there too
  - regions that no longer replicate the table, and the disks of removed nodes
  - volume snapshots, and the blocks that the file system has freed
  - column names, and keys in audit logs, in the nodes' own logs and in the systems that wrote or read the rows";

/// Erase deleted rows from the disks of all regions
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark delete telemetry device-17 && tidemark table erase telemetry device-17
  tidemark table erase telemetry --rows-from requests.txt --yes",
    after_help = "\
Removes the keys and cells of rows that have been deleted from the files and Raft logs of every node, in every region \
that replicates the table, and does the same in the table's rollups. It rewrites the whole table, so give all rows at \
once. If the history window still keeps the rows, the window of the whole table starts again. It is safe to interrupt \
and to repeat. Exits 0 only if every node has confirmed the erasure, and 5 if a key remains, for example as a split key \
or as a row of a rollup that has not been deleted. It does not reach backups."
)]
pub(crate) struct Erase {
    /// Table name
    table: String,
    /// Row keys
    #[arg(value_name = "ROW", required_unless_present_any = ["prefix", "rows_from"])]
    rows: Vec<String>,
    /// Erase all rows whose key starts with this prefix; may be repeated
    #[arg(long)]
    prefix: Vec<String>,
    /// Read row keys from a file, one per line
    #[arg(long, value_name = "FILE")]
    rows_from: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// A table that has passed the check.
struct Plan<'a> {
    copies: &'a Copies,
    /// What each region has reported last.
    progress: Vec<EraseRowsResponse>,
    /// The length of the history window, if it keeps the rows.
    window: Option<Duration>,
}

impl<'a> Plan<'a> {
    async fn new(copies: &'a Copies, ranges: &[RowRange]) -> Result<Plan<'a>> {
        let progress = stages::check(copies, ranges).await?;
        let mut window = None;
        if progress.iter().any(stages::is_held) {
            window = Some(window::length_to_restart(copies, ranges).await?);
        }
        Ok(Plan {
            copies,
            progress,
            window,
        })
    }

    fn consequences(&self) -> Vec<String> {
        let table = &self.copies.table;
        let mut lines = Vec::new();
        for (region, progress) in self.copies.regions.iter().zip(&self.progress) {
            let (replicas, size) = (progress.replicas, format_size(progress.bytes));
            lines.push(format!(
                "{} rewrites and reopens {replicas} replicas of {table}, {size} in all",
                region.name
            ));
        }
        if let Some(length) = self.window {
            lines.push(format!(
                "no earlier delete or overwrite of any row of {table} can be undone any more; its history window of {} \
                 then starts again",
                format_duration(length)
            ));
        }
        lines.extend(self.remains().iter().map(|key| format!("a key will remain {key}")));
        lines
    }

    fn remains(&self) -> BTreeSet<String> {
        let keys = self.progress.iter().flat_map(|progress| &progress.remains);
        keys.map(|key| format!("in {}: {key}", self.copies.table)).collect()
    }
}

pub(super) async fn run(erase: Erase, context: &Context) -> Result<()> {
    let (table, ranges) = (&erase.table, ranges(&erase)?);
    let survey = Survey::of(table, context).await?;
    let mut plans = vec![Plan::new(&survey.tables[0], &ranges).await?];
    let mut left_out = survey.left_out.clone();
    // Nothing is deleted from a rollup: its row may hold years of totals, which the operator has not asked to lose.
    for rollup in &survey.tables[1..] {
        match Plan::new(rollup, &ranges).await {
            Ok(plan) => plans.push(plan),
            Err(failure) => left_out.push(format!("rollup {}: {failure}", rollup.table)),
        }
    }
    let mut consequences = Vec::from_iter(plans.iter().flat_map(Plan::consequences));
    consequences.extend(left_out.iter().map(|why| format!("the erasure leaves out {why}")));
    confirm(&format!("erasing rows of {table}"), &consequences, erase.yes)?;

    let mut stops = stop_requests()?;
    for plan in &mut plans {
        if let Some(length) = plan.window {
            window::restart(plan.copies, &ranges, length, &mut stops).await?;
        }
        plan.progress = tokio::select! {
            confirmed = stages::run_all(plan.copies, &ranges) => confirmed?,
            _ = stops.next() => return Err(interrupted()),
        };
    }
    let now = Survey::of(table, context).await?;
    check_nothing_is_new(&survey, &now)?;
    left_out.extend(now.left_out);
    report(&plans, BTreeSet::from_iter(left_out), context)
}

fn interrupted() -> Failure {
    Failure::new(ExitStatus::Rejected, "interrupted; the erasure is not confirmed").hint("run the command again")
}

fn check_nothing_is_new(before: &Survey, now: &Survey) -> Result<()> {
    for Copies { table, regions, .. } in &now.tables {
        if let Some(new) = regions.iter().find(|region| !before.includes(table, region)) {
            let message = format!(
                "the erasure is not confirmed: it has not covered {table} in {}",
                new.name
            );
            return Err(Failure::new(ExitStatus::Rejected, message).hint("run the command again"));
        }
    }
    Ok(())
}

/// INV-182: confirms the erasure only if no key remains, and no rollup was `left_out`.
fn report(plans: &[Plan<'_>], left_out: BTreeSet<String>, context: &Context) -> Result<()> {
    let mut printer = Printer::stdout(context.format, &["region", "replicas_erased", "table"])?;
    for plan in plans {
        for (region, progress) in plan.copies.regions.iter().zip(&plan.progress) {
            printer.push(vec![
                region.name.clone().into(),
                u64::from(progress.replicas_done).into(),
                plan.copies.table.clone().into(),
            ])?;
        }
    }
    printer.finish()?;
    eprintln!("{OUT_OF_REACH}");
    let hint = if left_out.is_empty() {
        "no command removes such keys; see docs/operations/erase.md"
    } else {
        "delete the rows in each such rollup, and then run this command with the rollup's name in place of the table's"
    };
    let remains = Vec::from_iter(plans.iter().flat_map(Plan::remains).chain(left_out));
    let erased = Vec::from_iter(plans.iter().map(|plan| plan.copies.table.as_str())).join(", ");
    if !remains.is_empty() {
        let message = format!(
            "the cells of {erased} are erased, but keys remain:\n  {}",
            remains.join("\n  ")
        );
        return Err(Failure::new(ExitStatus::Partial, message).hint(hint));
    }
    eprintln!("confirmed: no node has the rows in the files or the Raft log of {erased}");
    Ok(())
}

fn ranges(erase: &Erase) -> Result<Vec<RowRange>> {
    let listed = match &erase.rows_from {
        Some(path) => std::fs::read_to_string(path)
            .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?,
        None => String::new(),
    };
    // An empty key typically comes from an unset shell variable.
    if erase.rows.iter().chain(&erase.prefix).any(String::is_empty) {
        return Err(Failure::usage("a row key or prefix is empty"));
    }
    let lines = listed
        .trim_start_matches('\u{feff}')
        .lines()
        .filter(|line| !line.is_empty());
    let mut ranges = Vec::new();
    for row in erase.rows.iter().map(String::as_str).chain(lines) {
        ranges.push(RowRange::row(&unescape(row)?));
    }
    for prefix in &erase.prefix {
        ranges.push(RowRange::prefix(&unescape(prefix)?));
    }
    Ok(ranges)
}
