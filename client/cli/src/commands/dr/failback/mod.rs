//! `tidemark dr failback`: brings the tables that a failover or a drill has moved back to normal (ADR 64).
//!
//! ```text
//! each table:  wait, or resync ─> verify ─> save and clear the late writes ─┐
//! together:    restore max-rpo ─> switch over, which removes the record  <──┘
//! ```
//!
//! The command keeps no state. It derives each step from what the regions report, and the table's record of the
//! failover goes last, so that a later run finds whatever is left to do.

mod late;
mod regions;
mod select;
mod state;
mod steps;

use super::tables::{CONCURRENCY, Tables, conclude};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::Printer;
use crate::stderr::say;
use clap::Args;
use futures::StreamExt;
use regions::Regions;
use select::{Task, select};
use serde_json::Value;
use std::path::PathBuf;
use steps::{Job, Outcome};
use tokio::time::Instant;

/// Return the tables that a failover moved: wait for the region or rebuild it, verify, and switch back
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr failback --all --dry-run
  tidemark dr failback --all
  tidemark dr failback telemetry --late-writes /srv/late --timeout 2h --yes",
    after_help = "\
Run it with the addresses of any region that has the tables. It shows its plan and asks once. It gives up on a table \
that makes no progress for a minute (10 during a copy), or at --timeout if one is given, and continues with the \
others. It is safe to interrupt, and to repeat on any machine."
)]
pub(crate) struct Failback {
    #[command(flatten)]
    tables: Tables,
    /// Directory in which the late writes are saved, one JSON lines file per list
    #[arg(long, value_name = "DIR", default_value = "late-writes")]
    late_writes: PathBuf,
    /// Do everything but switch back: the tables belong to their present owner from now on
    #[arg(long)]
    stay: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(command: Failback, context: &Context) -> Result<()> {
    let (regions, names) = (Regions::new(context)?, &command.tables.names);
    let selection = select(&regions.survey().await?, names, command.stay)?;
    selection
        .notes
        .iter()
        .for_each(|note| say(format_args!("warning: {note}")));
    if selection.tasks.is_empty() {
        return nothing_to_do(&selection.doubts);
    }
    let (tasks, total) = (&selection.tasks, selection.tasks.len());
    let plans = futures::stream::iter(tasks).map(|task| Job::new(task, &regions).plan());
    let plans: Vec<String> = plans.buffered(CONCURRENCY).collect().await;
    if command.dry_run {
        confirm("failing back (dry run)", &consequences(tasks, &plans, &command), true)?;
        let record = |(task, plan): (&Task, String)| [&task.table, &task.owner, &task.to, &plan].map(String::clone);
        let records = tasks
            .iter()
            .zip(plans)
            .map(|planned| record(planned).map(Value::from).to_vec());
        return print(&["table", "from", "to", "plan"], records.collect(), context);
    }
    confirm("failing back", &consequences(tasks, &plans, &command), command.yes)?;

    let (records, mut failures) = execute(tasks, &regions, &command, context).await;
    if failures.is_empty() {
        // A region that was down when the plan was made may have taken over other tables.
        let left = select(&regions.survey().await?, names, command.stay)?.tasks;
        let unplanned = left.into_iter().filter(|task| task.record.is_some()).map(|task| {
            let failure = Failure::new(ExitStatus::Partial, format!("{} still needs a failback", task.table));
            (task.table.clone(), failure.hint(task.command()))
        });
        failures.extend(unplanned);
    }
    let printed = print(&Outcome::COLUMNS, records, context);
    let total = total
        + failures
            .iter()
            .filter(|(name, _)| tasks.iter().all(|task| task.table != *name))
            .count();
    conclude("failback", total, failures).and(printed)
}

fn nothing_to_do(doubts: &[String]) -> Result<()> {
    if let Some(doubt) = doubts.first() {
        let message = format!("found nothing to fail back, but {doubt}");
        return Err(Failure::new(ExitStatus::Unavailable, message).hint("tidemark dr status"));
    }
    say("nothing to fail back: no failover or drill is left to undo");
    Ok(())
}

fn consequences(tasks: &[Task], plans: &[String], command: &Failback) -> Vec<String> {
    let plans = tasks.iter().zip(plans);
    let mut lines: Vec<String> = plans.map(|(task, plan)| format!("{}: {plan}", task.table)).collect();
    lines.extend([
        "a region that turns out to be rolled back, expired or redeployed is resynced from the owner: writes that only \
         it has are merged or salvaged, and a history window starts again, so undo any mistaken delete first"
            .to_owned(),
        "a redeployed region takes the place of the old cluster; its peers are registered there and granted the tables"
            .to_owned(),
        format!("late writes are saved in {}, and then cleared", command.late_writes.display()),
    ]);
    lines.extend((!command.stay).then(|| "writes that need the owner pause briefly at the switchover".to_owned()));
    lines
}

/// Returns the output records of the tables that are back to normal, and the failures of the others.
async fn execute(
    tasks: &[Task],
    regions: &Regions<'_>,
    command: &Failback,
    context: &Context,
) -> (Vec<Vec<Value>>, Vec<(String, Failure)>) {
    let deadline = context
        .global
        .timeout
        .and_then(|timeout| Instant::now().checked_add(timeout));
    let prepare = async |task| {
        let mut job = Job::new(task, regions);
        let prepared = job.prepare(deadline, &command.late_writes).await;
        (job, prepared)
    };
    let prepared: Vec<_> = futures::stream::iter(tasks)
        .map(prepare)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    // No table moves before all are ready or have failed, because an application's tables should move together.
    let finished = futures::stream::iter(prepared).map(|(mut job, prepared)| async move {
        let finished = match prepared {
            Ok(()) => job.finish().await,
            failed => failed,
        };
        (job, finished)
    });
    let mut finished: Vec<_> = finished.buffer_unordered(CONCURRENCY).collect().await;
    finished.sort_by(|(one, _), (other, _)| one.task.table.cmp(&other.task.table));
    let (mut records, mut failures) = (Vec::new(), Vec::new());
    for (job, result) in finished {
        match result {
            Ok(()) => records.extend(job.outcome.record(job.task)),
            Err(failure) => failures.push((job.task.table.clone(), failure.hint(job.task.command()))),
        }
    }
    (records, failures)
}

fn print(columns: &[&str], records: Vec<Vec<Value>>, context: &Context) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let mut printer = Printer::stdout(context.format, columns)?;
    records.into_iter().try_for_each(|record| printer.push(record))?;
    printer.finish()
}
