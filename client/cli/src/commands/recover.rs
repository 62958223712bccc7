//! `tidemark cluster recover`: the unsafe recovery from a majority that is lost for good.

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::Printer;
use crate::syntax::bytes::escape;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_client::{RecoveredTablet, Recovery};

/// Ranges that are named in the question. `--dry-run` lists all.
const RANGES_SHOWN_MAX: usize = 10;

/// The arguments of `cluster recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// The IDs of the nodes that are gone for good; all other nodes must be running. Replicas that are too damaged to
    /// start count as lost too
    #[arg(long, value_delimiter = ',', value_name = "ID,...")]
    lost: Vec<u64>,
    /// Only list the tablets that would be recovered
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Run without asking, but only if the plan still has this ID, which --dry-run prints
    #[arg(long, value_name = "ID", conflicts_with = "dry_run")]
    plan: Option<String>,
    /// Accept the loss without asking
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(command: Recover, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    let plan = admin.plan_recovery(&command.lost).await?;
    let digest = digest(&plan);
    if command.plan.as_ref().is_some_and(|reviewed| *reviewed != digest) {
        let failure = Failure::new(ExitStatus::Rejected, "the plan has changed; nothing was done");
        return Err(failure.hint("repeat the command with --dry-run instead of --plan, and review the new plan"));
    }
    let is_confirmed = command.yes || command.plan.is_some();
    confirm(
        "an unsafe recovery",
        &consequences(&plan),
        is_confirmed || command.dry_run,
    )?;
    if command.dry_run {
        eprintln!("nothing was changed; to run exactly this plan, replace --dry-run with --plan {digest}");
        return print(&plan.tablets, context);
    }
    let mut done = admin.recover(&plan).await?;
    // A retried request reports only the remainder.
    let is_missing = |planned: &RecoveredTablet| done.tablets.iter().all(|tablet| tablet.id != planned.id);
    let earlier: Vec<RecoveredTablet> = plan.tablets.into_iter().filter(is_missing).collect();
    done.tablets.extend(earlier);
    done.tablets.sort_by_key(|tablet| tablet.id);
    print(&done.tablets, context)?;
    if !done.damaged_tables.is_empty() {
        eprintln!("recovered, except for the tablets that cannot start. Next:");
    } else if done.tablets.is_empty() && plan.catalog_node.is_none() {
        eprintln!("nothing was left to recover; every tablet has a leader. Next:");
    } else {
        eprintln!("recovered; every tablet has a leader. Next:");
    }
    if command.lost.is_empty() {
        eprintln!("  - wait for the new replicas: tidemark cluster health --wait 30m")
    } else {
        eprintln!("  - replace the lost nodes: tidemarkd --data-dir DIR --zone ZONE --join ADDRESS")
    }
    let region = admin.cluster_status(false).await.map(|status| status.region);
    let region = region.unwrap_or_else(|_| "THIS_REGION".to_owned());
    let links: BTreeSet<_> = plan.links.into_iter().chain(done.links).collect();
    for (table, peer) in links {
        eprintln!("  - in region {peer}: tidemark replication resync {table} --peer {region}");
    }
    if done.damaged_tables.is_empty() {
        return Ok(());
    }
    let message = format!("rows of {} are still unavailable", done.damaged_tables.join(", "));
    Err(Failure::new(ExitStatus::Rejected, message)
        .hint("repair or rebuild them: see docs/runbooks/disk-failed.md#no-replica-is-intact"))
}

/// Identifies a plan from one invocation to the next.
fn digest(plan: &Recovery) -> String {
    let mut plan = plan.clone();
    plan.lost.sort_unstable();
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(format!("{plan:?}").as_bytes()))
}

fn consequences(plan: &Recovery) -> Vec<String> {
    let names = |nodes: &[u64]| Vec::from_iter(nodes.iter().map(|node| format!("n{node}"))).join(", ");
    let removal = format!(
        "removes {} for good; their data can never be used again",
        names(&plan.lost)
    );
    let mut lines = Vec::from_iter((!plan.lost.is_empty()).then_some(removal));
    lines.push(format!(
        "uses the replicas of {}; if another node has survived, start it and add it to --address",
        names(&plan.survivors)
    ));
    lines.extend(plan.catalog_node.map(|node| {
        format!("the catalog continues from n{node}; the latest changes of tables, families and links may be lost")
    }));
    let mut by_table: BTreeMap<&str, usize> = BTreeMap::new();
    for tablet in plan.tablets.iter().filter(|tablet| !tablet.is_empty) {
        *by_table.entry(&tablet.table).or_default() += 1;
    }
    lines.extend(by_table.iter().map(|(table, count)| {
        format!("table {table}: {count} tablet(s) continue from one replica, and may lose acknowledged writes")
    }));
    let empty: Vec<&RecoveredTablet> = plan.tablets.iter().filter(|tablet| tablet.is_empty).collect();
    lines.extend(empty.iter().take(RANGES_SHOWN_MAX).map(|tablet| {
        let end = tablet.range.end.as_ref();
        let end = end.map_or("the end".to_owned(), |end| format!("'{}'", escape(end)));
        let (table, start) = (&tablet.table, escape(&tablet.range.start));
        format!("table {table}: ALL ROWS from '{start}' to {end} are lost, because no replica has survived")
    }));
    if empty.len() > RANGES_SHOWN_MAX {
        let more = empty.len() - RANGES_SHOWN_MAX;
        lines.push(format!(
            "ALL ROWS of {more} more tablet(s) are lost; --dry-run lists them"
        ));
    }
    lines.extend(plan.damaged_tables.iter().map(|table| {
        format!("table {table}: some rows STAY UNAVAILABLE, because their remaining replicas are too damaged to start")
    }));
    for (table, peer) in &plan.links {
        lines.push(format!("table {table}: the link with {peer} is blocked until a resync"));
    }
    lines
}

fn print(tablets: &[RecoveredTablet], context: &Context) -> Result<()> {
    let mut printer = Printer::stdout(context.format, &["tablet", "table", "start", "end", "node", "loss"])?;
    for tablet in tablets {
        printer.push(vec![
            tablet.id.into(),
            tablet.table.as_str().into(),
            escape(&tablet.range.start).into(),
            tablet.range.end.as_ref().map_or(Value::Null, |end| escape(end).into()),
            tablet.node.into(),
            if tablet.is_empty { "all rows" } else { "latest writes" }.into(),
        ])?;
    }
    printer.finish()
}
