//! `tidemark table erase`: removes deleted rows from the files and logs of every node in every region (ADR 101).

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::Printer;
use crate::syntax::bytes::unescape;
use crate::syntax::size::format_size;
use clap::Args;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, EraseRowsResponse, EraseStage, Erasure, RowRange};

const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node may be away once the work has begun. A restart should not waste hours of it.
const ABSENCE_MAX: Duration = Duration::from_secs(300);
/// How long a stage may make no progress. One step rewrites a whole replica.
const STALL_MAX: Duration = Duration::from_secs(6 * 3_600);
/// The same for the check, which only waits.
const CHECK_STALL_MAX: Duration = Duration::from_secs(90);
const FAILURES_SHOWN: usize = 10;

const OUT_OF_REACH: &str = "\
not erased, because this command cannot reach them:
  - backups and exports; take the next backup with --full, or `tidemark backup prune` keeps the older ones for it
  - archives, and whatever else has read the table's changes
  - other tables, such as restored copies and rollups by row; delete and erase the rows there too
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
that replicates the table. It rewrites the whole table, so give all rows at once. It is safe to interrupt and to \
repeat. Exits 0 only if every node has confirmed the erasure, and 5 if a key remains, for example as a split key. It \
does not reach backups."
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

struct Region {
    name: String,
    admin: Admin,
}

pub(super) async fn run(erase: Erase, context: &Context) -> Result<()> {
    let (table, ranges) = (&erase.table, ranges(&erase)?);
    let regions = regions_of(table, context).await?;
    let checked = run_stage(table, &regions, &Erasure::new(table, &ranges), EraseStage::Check).await?;
    let mut consequences = Vec::new();
    for (region, progress) in regions.iter().zip(&checked) {
        let (name, size) = (&region.name, format_size(progress.bytes));
        consequences.push(format!(
            "{name} rewrites and reopens {} replicas, {size} in all",
            progress.replicas
        ));
    }
    consequences.extend(remains(&checked).iter().map(|key| format!("a key will remain: {key}")));
    confirm(&format!("erasing rows of {table}"), &consequences, erase.yes)?;

    // A new one, because the nodes may have abandoned the first while the question was open.
    let (erasure, mut last) = (Erasure::new(table, &ranges), checked);
    for stage in [
        EraseStage::Check,
        EraseStage::Rewrite,
        EraseStage::Reopen,
        EraseStage::Confirm,
    ] {
        last = run_stage(table, &regions, &erasure, stage).await?;
    }
    let now = regions_of(table, context).await?;
    if !now
        .iter()
        .all(|region| regions.iter().any(|known| known.name == region.name))
    {
        let message = format!("the erasure is not confirmed: {table} has been copied to another region meanwhile");
        return Err(Failure::new(ExitStatus::Rejected, message).hint("run the command again"));
    }
    let mut printer = Printer::stdout(context.format, &["region", "replicas_erased"])?;
    for (region, progress) in regions.iter().zip(&last) {
        printer.push(vec![
            region.name.clone().into(),
            u64::from(progress.replicas_done).into(),
        ])?;
    }
    printer.finish()?;
    eprintln!("{OUT_OF_REACH}");
    let remains = Vec::from_iter(remains(&last));
    if !remains.is_empty() {
        let message = format!("the cells are erased, but keys remain:\n  {}", remains.join("\n  "));
        return Err(Failure::new(ExitStatus::Partial, message)
            .hint("no command removes such keys; see docs/operations/erase.md"));
    }
    eprintln!("confirmed: no node has the rows in the files or the Raft log of {table}");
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

/// The first region, and all that a chain of links connects it with.
async fn regions_of(table: &str, context: &Context) -> Result<Vec<Region>> {
    let admin = context.admin_with_timeout(TIMEOUT).await?;
    let name = admin.cluster_status(false).await?.region;
    let mut regions = vec![Region { name, admin }];
    let mut next = 0;
    while let Some(admin) = regions.get(next).map(|region| region.admin.clone()) {
        let (linked, peers) = (admin.get_table(table).await?.peers, admin.list_peers().await?);
        for name in linked {
            if regions.iter().any(|known| known.name == name) {
                continue;
            }
            let peer = peers.iter().find(|peer| peer.name == name);
            let peer = peer.ok_or_else(|| Failure::usage(format!("the addresses of region {name} are unknown")))?;
            let client = context.client_of_peer(TIMEOUT, peer).await;
            let client = client.map_err(|failure| failure.context(&format!("cannot erase the rows in {name}")))?;
            let admin = client.admin();
            regions.push(Region { name, admin });
        }
        next += 1;
    }
    Ok(regions)
}

/// Polls all regions until they have finished the stage at the same time (INV-152).
async fn run_stage(
    table: &str,
    regions: &[Region],
    erasure: &Erasure,
    stage: EraseStage,
) -> Result<Vec<EraseRowsResponse>> {
    let (absence_max, stall_max) = match stage {
        EraseStage::Check => (Duration::ZERO, CHECK_STALL_MAX),
        _ => (ABSENCE_MAX, STALL_MAX),
    };
    let began = Instant::now();
    let (mut shown_at, mut complete_at, mut advanced_at, mut most_done) = (began, began, began, 0);
    loop {
        let polled = try_join_all(regions.iter().map(|region| region.admin.erase_rows(erasure, stage))).await;
        let polled = polled.map_err(|error| Failure::from(error).context("the erasure is not confirmed"))?;
        if polled.iter().all(|progress| progress.done) {
            return Ok(polled);
        }
        let lines = |of: fn(&EraseRowsResponse) -> &Vec<String>| {
            let mut lines = Vec::new();
            for (region, progress) in regions.iter().zip(&polled) {
                lines.extend(of(progress).iter().map(|line| format!("{}, {line}", region.name)));
            }
            lines
        };
        let (failures, absent) = (lines(|it| &it.failures), lines(|it| &it.unreachable));
        let waiting = lines(|it| &it.waiting);
        let done: u32 = polled.iter().map(|progress| progress.replicas_done).sum();
        if done > most_done {
            most_done = done;
            advanced_at = Instant::now();
        }
        if !failures.is_empty() {
            let failure = not_confirmed(ExitStatus::Rejected, &failures);
            if regions.len() > 1 && failures.iter().any(|line| line.contains("has cells")) {
                let hint = "if another region has deleted the rows, first wait for that: tidemark replication wait";
                return Err(failure.hint(format!("{hint} {table}")));
            }
            return Err(failure);
        }
        if absent.is_empty() {
            complete_at = Instant::now();
        } else if complete_at.elapsed() >= absence_max {
            let hint = "every node must take part: start it, or remove it and destroy its disk; then try again";
            return Err(not_confirmed(ExitStatus::Unavailable, &absent).hint(hint));
        }
        if advanced_at.elapsed() >= stall_max {
            let hint = "check `tidemark cluster health`, and try again";
            return Err(not_confirmed(ExitStatus::Unavailable, &waiting).hint(hint));
        }
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            shown_at = Instant::now();
            let all: u32 = polled.iter().map(|progress| progress.replicas).sum();
            let name = stage.as_str_name().trim_start_matches("ERASE_STAGE_").to_lowercase();
            let first = absent.iter().chain(&waiting).next().map_or("", String::as_str);
            eprintln!("{name}: {done} of {all} replicas; {first}");
        }
        tokio::time::sleep((began.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

fn not_confirmed(status: ExitStatus, causes: &[String]) -> Failure {
    let shown = &causes[..causes.len().min(FAILURES_SHOWN)];
    Failure::new(status, format!("the rows are not erased:\n  {}", shown.join("\n  ")))
}

fn remains(polled: &[EraseRowsResponse]) -> BTreeSet<String> {
    polled.iter().flat_map(|progress| progress.remains.clone()).collect()
}
