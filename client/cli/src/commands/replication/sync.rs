//! `tidemark replication enable`, `resync` and `set`: start a sync round, follow its copy and report the salvage.

use super::progress::CopyDisplay;
use super::{Link, link, print_warnings, resolve_peer};
use crate::commands::dr::mode::Mode;
use crate::commands::review::clear::count_salvaged;
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::print_record;
use crate::syntax::size::{rate_arg, size_arg};
use clap::Args;
use serde_json::Value;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Client, LinkOptions, LinkStatus, Peer, ResyncPlan};

/// The default timeout of a request that starts a round. It involves the catalogs and tablets of all regions.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another region has to report its salvage list. Its addresses may be unreachable from this machine.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Replicate a table in both directions, with its rollups, creating it in the peer region if necessary
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark replication enable telemetry --peer west
  tidemark replication enable orders --peer west --mode active-passive
  tidemark replication enable telemetry --peer west --copy-rate 50MiB --backlog-budget 100GiB
  tidemark replication enable telemetry --peer north --no-wait",
    after_help = "\
If both regions have rows, or if the link would end a history window, the command shows its plan and asks. It follows \
the copy until it ends, or until --timeout if one is given. Ctrl-C leaves the copy running; run the command again to \
follow it."
)]
pub(crate) struct Enable {
    #[command(flatten)]
    link: Link,
    #[command(flatten)]
    options: Options,
    /// The table's mode; for active-passive, run it in the owner [default: unchanged, at first active-active]
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Merge copies whose link was disabled, even if that may undo increments or locks
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Return once the copy has started
    #[arg(long)]
    no_wait: bool,
}

/// Bring back a wiped, rolled-back or expired peer, or make two regions equal; run it in the intact region
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark replication resync telemetry --peer east
  tidemark replication resync telemetry --peer east --copy-rate 200MiB --yes --no-wait",
    after_help = "\
The command shows its plan and asks. It then follows the copy until it ends, or until --timeout if one is given. \
Ctrl-C leaves the copy running; to follow it again, run: tidemark replication enable TABLE --peer PEER"
)]
pub(crate) struct Resync {
    #[command(flatten)]
    link: Link,
    #[command(flatten)]
    options: Options,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Return once the copy has started
    #[arg(long)]
    no_wait: bool,
}

/// Change the copy rate or the backlog budget of a link
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark replication set telemetry --peer west --copy-rate 200MiB
  tidemark replication set telemetry --peer west --backlog-budget 500GiB")]
pub(crate) struct Set {
    #[command(flatten)]
    link: Link,
    #[command(flatten)]
    options: Options,
    /// Do not ask before a budget below the present backlog expires the link
    #[arg(long)]
    yes: bool,
}

/// The settings of a link.
#[derive(Clone, Copy, Debug, Args)]
struct Options {
    /// Copy existing data to the peer at no more than this many bytes per second, such as 50MiB
    #[arg(long, value_name = "SIZE", value_parser = rate_arg)]
    copy_rate: Option<u64>,
    /// Let the link expire when the writes that wait for the peer exceed this size, such as 100GiB
    #[arg(long, value_name = "SIZE", value_parser = size_arg)]
    backlog_budget: Option<u64>,
}

impl From<Options> for LinkOptions {
    fn from(options: Options) -> LinkOptions {
        LinkOptions::default()
            .copy_rate(options.copy_rate)
            .backlog_budget(options.backlog_budget)
    }
}

pub(super) async fn enable(enable: Enable, context: &Context) -> Result<()> {
    let admin = context.admin_with_timeout(context.timeout_or(START_TIMEOUT)).await?;
    let (table, peer) = (&enable.link.table, resolve_peer(&admin, &enable.link, false).await?);
    let mode = enable.mode.map(tidemark_client::ReplicationMode::from);
    let options = LinkOptions::from(enable.options).mode(mode).force(enable.force);
    let outcome = link::enable(&admin, table, &peer, options, enable.yes).await?;
    print_warnings(&outcome.warnings);
    let mut fields = vec![
        ("table", table.as_str().into()),
        ("peer", peer.as_str().into()),
        ("created_at_peer", outcome.created_at_peer.into()),
        ("families_added", outcome.families_added.into()),
        ("families_added_here", outcome.families_added_here.into()),
    ];
    if !enable.no_wait {
        fields.extend(follow(&admin, table, &peer, context).await?);
    }
    let rollups = link::enable_rollups(&admin, table, &peer, enable.yes || enable.force).await?;
    if !enable.no_wait {
        for rollup in &rollups {
            follow(&admin, rollup, &peer, context).await?;
        }
    }
    fields.push(("rollups", rollups.into()));
    print_record(context.format, &fields)
}

pub(super) async fn resync(resync: Resync, context: &Context) -> Result<()> {
    let admin = context.admin_with_timeout(context.timeout_or(START_TIMEOUT)).await?;
    let (table, peer) = (&resync.link.table, resolve_peer(&admin, &resync.link, false).await?);
    let plan = admin.plan_resync(table, &peer).await?;
    let action = format!("resyncing {table} with {peer}");
    let mut consequences = describe(&plan, table, &peer);
    if admin
        .get_table(table)
        .await
        .is_ok_and(|info| info.history_window.is_some())
    {
        let unless = "its length differs between the regions, or it includes a raise of a TTL or a version limit";
        consequences.push(format!("the table's history stays, unless {unless}"));
    }
    confirm(&action, &consequences, resync.yes)?;
    let done = admin.resync_replication(table, &peer, resync.options.into()).await?;
    print_warnings(done.notes.iter().filter(|note| !plan.notes.contains(note)));
    let mut fields = vec![
        ("table", table.as_str().into()),
        ("peer", peer.as_str().into()),
        ("regions", done.members.into()),
        ("created_at_peer", done.creates_table.into()),
    ];
    if !resync.no_wait {
        fields.extend(follow(&admin, table, &peer, context).await?);
    }
    print_record(context.format, &fields)
}

pub(super) async fn set(set: Set, context: &Context) -> Result<()> {
    let options = LinkOptions::from(set.options);
    if options == LinkOptions::default() {
        return Err(Failure::usage("nothing to change").hint("give --copy-rate or --backlog-budget"));
    }
    let admin = context.admin().await?;
    let peer = resolve_peer(&admin, &set.link, true).await?;
    if let Some(budget) = set.options.backlog_budget {
        confirm_budget(&admin, &set.link.table, &peer, budget, set.yes).await?;
    }
    admin.set_link_options(&set.link.table, &peer, options).await?;
    eprintln!("changed the link of {} to {peer}", set.link.table);
    Ok(())
}

/// Asks before a backlog budget that would expire the link at once. A budget of 0 selects the default.
async fn confirm_budget(admin: &Admin, table: &str, peer: &str, budget: u64, yes: bool) -> Result<()> {
    let links = admin.replication_status(Some(table), false).await?;
    let link = links.iter().find(|link| link.peer == peer);
    let backlog = link.map_or(0, |link| link.backlog_node_bytes);
    if budget == 0 || backlog <= budget {
        return Ok(());
    }
    let consequences = [
        format!("a node already keeps {backlog} bytes for {peer}, so the link expires at once"),
        format!("{peer} gets no further write of this region until a resync"),
    ];
    confirm(&format!("lowering the backlog budget of {table}"), &consequences, yes)
}

/// What a resync does, one line for each consequence.
fn describe(plan: &ResyncPlan, table: &str, peer: &str) -> Vec<String> {
    let mut lines = Vec::new();
    if plan.new_cluster {
        lines.push(format!(
            "{peer} is a new cluster and takes the place of the old one, whose unshipped writes are lost"
        ));
    }
    if plan.creates_table {
        lines.push(format!("{table} is created in {peer} and filled"));
    } else {
        lines.push("writes and deletes that only one region has are merged into the others".to_owned());
        lines.push("a cell that a purged delete may have covered leaves the table for a salvage list".to_owned());
    }
    if plan.replaces_link {
        lines.push(
            "the old link is discarded; the copy carries the writes of its backlog and its quarantine".to_owned(),
        );
    }
    lines.push(format!(
        "until the copy ends, deleted data is not purged in {}",
        plan.members.join(", ")
    ));
    lines.extend(plan.notes.iter().cloned());
    lines
}

/// Shows the copy until the round has ended, and reports the salvage lists. Returns the output fields.
async fn follow(admin: &Admin, table: &str, peer: &str, context: &Context) -> Result<[(&'static str, Value); 2]> {
    let started = Instant::now();
    let mut display = CopyDisplay::new();
    let timeout = context.timeout_or(Duration::MAX);
    let link = admin
        .wait_for_sync(table, peer, timeout, |links| display.show(links))
        .await;
    drop(display);
    let waited_ms = started.elapsed().as_millis() as u64;
    let salvaged = report_salvage(admin, &link?, context).await;
    Ok([("waited_ms", waited_ms.into()), ("salvaged_cells", salvaged.into())])
}

/// Prints how to export each region's salvage list, unless it is empty. Returns the total of their cells, if every
/// region has reported. A region salvages the cells that it receives, so any of them may have some.
async fn report_salvage(admin: &Admin, link: &LinkStatus, context: &Context) -> Option<u64> {
    let table = &link.table;
    let report = |region: &str, option: &str, cells: Option<u64>| {
        let export = format!("tidemark{option} review export {table} --kind salvage");
        match cells {
            Some(0) => {}
            Some(cells) => eprintln!("the salvage list of {region} has {cells} cells; export them: {export}"),
            None => eprintln!("warning: the salvage list of {region} could not be checked; run: {export}"),
        }
        cells
    };
    let mut cells = vec![report("this region", "", salvaged_cells(admin, link).await)];
    let (Ok(info), Ok(peers)) = (admin.get_table(table).await, admin.list_peers().await) else {
        return report("each peer", " --address HOST:PORT", None);
    };
    for peer in peers.iter().filter(|peer| info.peers.contains(&peer.name)) {
        let there = tokio::time::timeout(PEER_TIMEOUT, salvaged_at(peer, table, context)).await;
        let option = format!(" {}", context.peer_flags(peer));
        cells.push(report(&peer.name, &option, there.ok().flatten()));
    }
    cells.into_iter().sum()
}

/// The size of the region's salvage list. The status of a link that is not shipping may lack some tablet's count.
async fn salvaged_cells(admin: &Admin, link: &LinkStatus) -> Option<u64> {
    if link.is_shipping() {
        return Some(link.salvaged_cells);
    }
    count_salvaged(admin, &link.table).await.ok()
}

async fn salvaged_at(peer: &Peer, table: &str, context: &Context) -> Option<u64> {
    let options = context.peer_options(peer).ok()?;
    let options = options.startup_timeout(PEER_TIMEOUT / 4).build().ok()?;
    let admin = Client::connect(options).await.ok()?.admin();
    let links = admin.replication_status(Some(table), false).await.ok()?;
    salvaged_cells(&admin, links.first()?).await
}
