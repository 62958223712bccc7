//! `tidemark dr failover`: promotes a region whose tables' owner is gone, after showing what may be missing.

use super::status::{complete_through, loss};
use super::tables::{CONCURRENCY, Tables, conclude};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::live_region::{self, Need};
use crate::output::Printer;
use clap::Args;
use futures::StreamExt;
use std::time::Duration;
use tidemark_client::{Admin, CopyUse, FailoverOptions, FailoverOutcome, TableInfo};

/// The default timeout. A request first waits for the lost owner, and then for the tablets.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Promote this region because the owner is gone; writes that the owner has not shipped are missing
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark --profile west dr failover telemetry --dry-run
  tidemark --profile west dr failover --all
  tidemark --address west-1:7311 dr failover --all --to west --yes",
    after_help = "\
The command shows the region that it promotes and what may be missing there, and asks. With a witness, it waits until \
the old owner's lease has ended. Without one, the old owner takes writes until it hears of the failover, so stop it or \
its clients if it still runs. If it is reachable, use `tidemark dr switchover`, which loses nothing."
)]
pub(crate) struct Failover {
    #[command(flatten)]
    tables: Tables,
    /// The region to promote, which must be one of the connection's [default: the first that is available]
    #[arg(long, value_name = "REGION")]
    to: Option<String>,
    /// Show what may be missing, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Proceed although the owner still runs, the witness cannot be reached, or this region's copy is incomplete
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

type Outcomes = Vec<(String, FailoverOutcome)>;

pub(super) async fn run(failover: Failover, context: &Context) -> Result<()> {
    // The client has one region, so the region that is shown is the one that is promoted.
    let tables = &failover.tables.names;
    let need = match &failover.to {
        Some(name) => Need::Region { name, tables },
        None => Need::Tables(tables),
    };
    let admin = live_region::connect(context, context.timeout_or(TIMEOUT), need)
        .await?
        .admin();
    let tables = select(&failover, &admin).await?;
    let (total, force) = (tables.len(), failover.force);
    let mut failures = Vec::new();
    // The server refuses an unsafe plan before the prompt. A dry run lists the same objections as notes.
    let plan = FailoverOptions::default()
        .dry_run(true)
        .force(force || failover.dry_run);
    let mut outcomes = request(&admin, tables, plan, &mut failures).await;
    if let Some((_, first)) = outcomes.first() {
        let action = format!("promoting region {}", first.candidate.region);
        let mut consequences: Vec<String> = outcomes
            .iter()
            .flat_map(|(table, plan)| describe(table, plan))
            .collect();
        let skipped = failures.iter();
        consequences.extend(skipped.map(|(table, failure)| format!("{table} is left out: {failure}")));
        if failover.dry_run {
            confirm(&format!("{action} (dry run)"), &consequences, true)?
        } else {
            confirm(&action, &consequences, failover.yes)?
        }
    }
    if !failover.dry_run {
        let tables = outcomes.into_iter().map(|(table, _)| table).collect();
        outcomes = request(&admin, tables, FailoverOptions::default().force(force), &mut failures).await;
    }
    let printed = print(&outcomes, context);
    conclude("failover", total, failures).and(printed)
}

/// The tables to promote. Without `--force`, `--all` leaves out those that the region owns, unless it owns them all.
async fn select(failover: &Failover, admin: &Admin) -> Result<Vec<String>> {
    let all = failover.tables.resolve(admin, |_| true).await?;
    let region = admin.cluster_status(false).await?.region;
    let is_foreign = |table: &TableInfo| {
        table.ownership.as_ref().is_some_and(|ours| ours.owner != region) || !table.state.allows(CopyUse::Read)
    };
    let foreign = failover.tables.resolve(admin, is_foreign).await;
    let Some(foreign) = foreign.ok().filter(|_| !failover.force) else {
        return Ok(all);
    };
    for table in all.iter().filter(|table| !foreign.contains(table)) {
        eprintln!("{table} is left out: {region} is its owner already");
    }
    Ok(foreign)
}

/// Sends the request for each table. Returns the outcomes of those that succeeded, and adds the others to `failures`.
async fn request(
    admin: &Admin,
    tables: Vec<String>,
    options: FailoverOptions,
    failures: &mut Vec<(String, Failure)>,
) -> Outcomes {
    let requests = tables.iter().map(|table| admin.failover(table, options));
    let results: Vec<_> = futures::stream::iter(requests).buffered(CONCURRENCY).collect().await;
    let mut outcomes = Vec::new();
    for (table, result) in tables.into_iter().zip(results) {
        match result {
            Ok(outcome) => outcomes.push((table, outcome)),
            Err(error) => failures.push((table, error.into())),
        }
    }
    outcomes
}

/// What a failover does to a table, one line for each consequence.
fn describe(table: &str, plan: &FailoverOutcome) -> Vec<String> {
    let (from, candidate) = (&plan.from, &plan.candidate);
    if *from == candidate.region {
        let effect = if plan.notes.is_empty() {
            format!("{from} is the owner already, so nothing changes")
        } else {
            format!("{from} is promoted again, with the data that it has")
        };
        let lines = [effect].into_iter().chain(plan.notes.iter().cloned());
        return lines.map(|line| format!("{table}: {line}")).collect();
    }
    let missing = loss(from, candidate);
    let details = candidate.problems.iter().chain(&plan.notes).cloned();
    let lines = [missing].into_iter().chain(details);
    lines.map(|line| format!("{table}: {line}")).collect()
}

fn print(outcomes: &Outcomes, context: &Context) -> Result<()> {
    if outcomes.is_empty() {
        return Ok(());
    }
    let columns = [
        "table",
        "from",
        "to",
        "owner",
        "mode",
        "epoch",
        "rpo_ms",
        "complete_through",
    ];
    let mut printer = Printer::stdout(context.format, &columns)?;
    for (table, outcome) in outcomes {
        printer.push(vec![
            table.as_str().into(),
            outcome.from.as_str().into(),
            outcome.candidate.region.as_str().into(),
            outcome.ownership.owner.as_str().into(),
            outcome.ownership.mode.to_string().into(),
            outcome.ownership.epoch_number().into(),
            outcome.candidate.rpo_ms.into(),
            complete_through(&outcome.candidate).into(),
        ])?;
    }
    printer.finish()
}
