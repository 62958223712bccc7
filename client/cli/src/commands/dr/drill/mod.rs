//! `tidemark dr drill`: rehearses a switchover and its return, and measures both.
//!
//! ```text
//! check ─> start probes ─> switch over ─> verify ─> switch back ─> check the probes ─> remove them
//!   └─ fails: nothing changed   └──── fails or is interrupted ────┘
//! ```

mod probes;
mod report;

pub(super) use probes::remove_family as remove_probes;

use super::witness::wait_until_protected;
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::stderr::say;
use crate::syntax::time::duration_arg;
use clap::Args;
use probes::Probes;
use report::Report;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Client, Ownership, Protection, SwitchoverOutcome, TableDrStatus, Verification};

/// The timeout of one request. It exceeds a switchover's catch-up timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The RPO objective of a table without a max-rpo.
const RPO_DEFAULT: Duration = Duration::from_secs(5);
/// How long the probes run before the first switchover and after the last one.
const SETTLE: Duration = Duration::from_secs(2);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(45);
const SWITCH_BACK_ATTEMPTS: u32 = 2;

/// Rehearse a switchover and its return under live traffic; exit with code 1 unless every check passes
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr drill telemetry
  tidemark dr drill telemetry --automatic
  tidemark dr drill telemetry --to west --rto 2s --rpo 1s --report drill.json --yes",
    after_help = "\
The drill adds the family _drill for its probes, and drops it at the end. After a failed check, Ctrl-C or the loss of \
its terminal it also returns the table to its owner. If it is killed, run: tidemark dr failback TABLE"
)]
pub(crate) struct Drill {
    /// Table name
    table: String,
    /// The region to switch to [default: the standby of the table's witness, or its only other region]
    #[arg(long, value_name = "REGION")]
    to: Option<String>,
    /// Rehearse automatic failover: the owner ships everything, and then acts as if it had failed
    #[arg(long, conflicts_with = "to")]
    automatic: bool,
    /// Objective for the longest pause of writes; with --automatic, the default is 15s
    #[arg(long, value_parser = duration_arg, default_value = "5s", default_value_if("automatic", "true", "15s"))]
    rto: Duration,
    /// Objective for the longest replication delay [default: the table's max-rpo, or 5s]
    #[arg(long, value_parser = duration_arg)]
    rpo: Option<Duration>,
    /// How long the other region stays the owner, at least
    #[arg(long, value_parser = duration_arg, default_value = "3s")]
    hold: Duration,
    /// How long to compare the regions; the report says how far the comparison came
    #[arg(long, value_parser = duration_arg, default_value = "15s")]
    verify_for: Duration,
    /// Also write the report to this file, as JSON
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Start without asking
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(drill: Drill, context: &Context) -> Result<()> {
    let timeout = context.timeout_or(TIMEOUT);
    let admin = context.admin_with_timeout(timeout).await?;
    let status = status_of(&admin, &drill.table).await?;
    let ownership = Ownership::of(&status);
    let (from, to) = (ownership.owner.clone(), target(&drill, &status)?);
    // The drill's switchovers would replace the record of where the table belongs.
    if ownership.failback.is_some() {
        let message = format!(
            "{} is not back to normal after a failover or another drill",
            drill.table
        );
        return Err(failed(message).hint(format!("tidemark dr failback {}", drill.table)));
    }
    probes::check_name_is_free(&admin, &drill.table).await?;
    let pause = if drill.automatic {
        "for about 6 s"
    } else {
        "briefly both times"
    };
    let consequences = [
        format!("{to} takes over from {from} and then gives the table back; writes pause {pause}"),
        format!("clients that know only {from} cannot make the writes that need the owner meanwhile"),
        format!(
            "the family {} is added for probe rows, and dropped at the end",
            probes::FAMILY
        ),
    ];
    confirm(&format!("a drill of {}", drill.table), &consequences, drill.yes)?;
    // Created first, so that a wrong path does not cost a drill.
    let create = |path: &PathBuf| File::create(path).map_err(|e| Failure::from(e).at(&path.display().to_string()));
    let file = drill.report.as_ref().map(create).transpose()?;

    let max_rpo = status.max_rpo_ms.map(Duration::from_millis);
    let rpo = drill.rpo.or(max_rpo).unwrap_or(RPO_DEFAULT);
    let mut report = Report::new(&drill.table, &from, &to, drill.rto, rpo);
    let connected = async {
        check_ready(&status, &to)?;
        let client = context.client_in_regions(timeout, &[&from, &to]).await?;
        check_health(&client, &[&from, &to]).await?;
        Ok::<_, Failure>(client)
    };
    if let Some(client) = report.step("check", connected.await, |_| format!("{to} can take over")) {
        rehearse(&drill, &client, ownership.epoch, &mut report).await?;
        let was_protected = status.protection.as_ref().is_some_and(|state| state.protected);
        if was_protected && report.returned {
            let protected = wait_until_protected(&admin, &drill.table, FAILOVER_TIMEOUT).await;
            report.step("protect", protected, |()| format!("{to} would take over again"));
        }
    }
    report.finish();
    let written = file.map_or(Ok(()), |file| report.write_json(file));
    let printed = report.print(context.format);
    // The verdict comes before a printing error, because a closed pipe exits with code 0.
    report.verdict().and(written).and(printed)
}

async fn status_of(admin: &Admin, table: &str) -> Result<TableDrStatus> {
    let status = admin.dr_status(&[table]).await?.tables.into_iter().next();
    status.ok_or_else(|| {
        failed(format!("table {table} is not replicated"))
            .hint(format!("tidemark replication enable {table} --peer REGION"))
    })
}

fn failed(message: String) -> Failure {
    Failure::new(ExitStatus::Rejected, message)
}

fn target(drill: &Drill, status: &TableDrStatus) -> Result<String> {
    let table = &drill.table;
    match status.protection.as_ref() {
        Some(state) if drill.automatic && !state.protected => {
            return Err(failed(format!("{table} is not protected: {}", state.cause)));
        }
        Some(state) if !state.standby.is_empty() => return standby(drill, state),
        None if drill.automatic => {
            let hint = format!("tidemark dr witness {table} --at URL");
            return Err(failed(format!("{table} has no witness")).hint(hint));
        }
        _ => {}
    }
    let names: Vec<&str> = status
        .candidates
        .iter()
        .map(|candidate| &candidate.region[..])
        .collect();
    match (&drill.to, &names[..]) {
        (_, []) => Err(failed(format!("table {} has no other region", drill.table))),
        (None, [only]) => Ok((*only).to_owned()),
        (Some(to), _) if names.contains(&to.as_str()) => Ok(to.clone()),
        _ => Err(Failure::usage(format!("--to must be one of: {}", names.join(", ")))),
    }
}

/// The target for a table with a witness. A third region would remain the standby after the drill.
fn standby(drill: &Drill, protection: &Protection) -> Result<String> {
    let table = &drill.table;
    let standby = &protection.standby;
    match &drill.to {
        Some(to) if to != standby => {
            let message = format!("the standby of {table} is {standby}, and a drill with {to} would replace it");
            Err(failed(message).hint(format!(
                "tidemark dr drill {table} --to {standby}; or first choose another standby: tidemark dr witness --help"
            )))
        }
        _ => Ok(standby.clone()),
    }
}

fn check_ready(status: &TableDrStatus, to: &str) -> Result<()> {
    let candidate = status.candidates.iter().find(|candidate| candidate.region == to);
    let ownership = Ownership::of(status);
    if let Some(target) = &ownership.switching_to {
        Err(failed(format!("a switchover to {target} is in progress")))
    } else if !status.owner_reachable {
        Err(failed(format!("the owner {} does not respond", ownership.owner)))
    } else if let Some(candidate) = candidate.filter(|candidate| !candidate.safe) {
        Err(failed(format!(
            "{to} cannot take over: {}",
            candidate.problems.join("; ")
        )))
    } else {
        Ok(())
    }
}

/// A drill adds risk, so it does not start in a region that already has a problem with its nodes or tablets.
async fn check_health(client: &Client, regions: &[&str]) -> Result<()> {
    for region in regions {
        let health = client.admin().in_region(region)?.health().await?;
        // `check_ready` has judged this table's links, and those of other tables do not matter.
        if let Some(problem) = health
            .problems
            .iter()
            .find(|problem| problem.blocks_maintenance() && !problem.kind.starts_with("LINK_"))
        {
            return Err(failed(format!(
                "{region} is not healthy: {problem}; {}",
                problem.action
            )));
        }
    }
    Ok(())
}

async fn rehearse(drill: &Drill, client: &Client, epoch: u32, report: &mut Report) -> Result<()> {
    let (table, from, to) = (&drill.table, report.from.clone(), report.to.clone());
    // Sent to the original owner, whose view decides whether it has the table back.
    let admin = client.admin().in_region(&from)?;
    let mut interrupt = std::pin::pin!(interrupted());
    let started = Probes::start(client, table, [&from, &to]).await;
    let Some(probes) = report.step("start probes", started, Probes::describe) else {
        report_removal(report, remove_probes(&admin, table).await);
        return Ok(());
    };
    let mut is_interrupted = tokio::select! {
        () = tokio::time::sleep(SETTLE) => false,
        () = &mut interrupt => true,
    };
    let mut switches = Vec::new();
    if !is_interrupted {
        // Never abandoned midway: a switchover that completed later would undo the return.
        switches.push(probes.elapsed());
        let (step, outcome) = if drill.automatic {
            ("fail over", fail_over(&admin, table, &from, epoch).await)
        } else {
            ("switch over", switch_away(&admin, table, &to, epoch).await)
        };
        if let Some(switched) = report.step(step, outcome, |_| format!("{to} is the owner")) {
            let away = async {
                let (compared, ()) = tokio::join!(compare(&admin, drill, &to), tokio::time::sleep(drill.hold));
                check_unchanged(&admin, table, &switched).await.and(compared)
            };
            tokio::select! {
                compared = away => drop(report.step("verify", compared, String::clone)),
                () = &mut interrupt => is_interrupted = true,
            }
        }
        switches.push(probes.elapsed());
        let returned = switch_back(&admin, table, &from).await;
        report.returned = report
            .step("switch back", returned, |()| format!("{from} is the owner"))
            .is_some();
        tokio::time::sleep(SETTLE).await;
    }
    if is_interrupted {
        report.step("finish", Err::<(), _>(failed("interrupted".to_owned())), |()| {
            String::new()
        });
    }
    if !report.returned {
        // The table may have no working owner. Waiting for the probes would only delay the operator.
        probes.abandon();
        return Ok(());
    }
    let (observed, rows) = probes.stop().await;
    report.measure(&observed, &switches);
    let counted = rows.check(&observed).await;
    report.step("check probes", counted, |count| {
        format!("both regions have all {count} probe writes, each once")
    });
    let deleted = rows.remove().await;
    let dropped = remove_probes(&admin, table).await;
    report_removal(report, deleted.and(dropped));
    Ok(())
}

fn report_removal(report: &mut Report, removed: Result<()>) {
    let later = format!("to remove the probes later: tidemark dr failback {}", report.table);
    let removed = removed.map_err(|failure| failure.hint(later));
    report.step("remove probes", removed, |()| "deleted".to_owned());
}

/// Records the drill first, so that `dr failback` returns the table if this process is killed.
async fn switch_away(admin: &Admin, table: &str, to: &str, epoch: u32) -> Result<SwitchoverOutcome> {
    admin.begin_drill(table, epoch).await?;
    Ok(admin.switchover(table, to, None).await?)
}

/// Waits for longer than the owner yields, so that no failover follows the drill.
async fn fail_over(admin: &Admin, table: &str, from: &str, epoch: u32) -> Result<SwitchoverOutcome> {
    admin.begin_automatic_drill(table, epoch).await?;
    let started = Instant::now();
    while started.elapsed() < FAILOVER_TIMEOUT {
        let ownership = admin.get_table(table).await.ok().and_then(|info| info.ownership);
        if let Some(ownership) = ownership.filter(|now| now.owner != from) {
            // Returns once the new owner's tablets have the epoch.
            let confirmed = admin.switchover(table, &ownership.owner, None).await?;
            return Ok(SwitchoverOutcome {
                from: from.to_owned(),
                ..confirmed
            });
        }
        tokio::time::sleep(SETTLE / 10).await;
    }
    let cause = status_of(admin, table).await?.protection.unwrap_or_default().cause;
    Err(failed(format!(
        "the standby has not taken over within {FAILOVER_TIMEOUT:?}; {cause}"
    )))
}

/// Resolves on SIGINT, SIGTERM, SIGHUP or SIGQUIT. From the call on, these signals no longer end the process.
fn interrupted() -> impl Future<Output = ()> {
    let requests = crate::signals::stop_requests_and_hangups();
    async move {
        match requests {
            Ok(mut requests) => _ = futures::StreamExt::next(&mut requests).await,
            Err(_) => std::future::pending().await,
        }
    }
}

/// Compares the regions' cells until the table ends or `--verify-for` has passed.
async fn compare(admin: &Admin, drill: &Drill, peer: &str) -> Result<String> {
    let (request, started, mut resume) = (Verification::new(&drill.table, peer), Instant::now(), Vec::new());
    loop {
        let page = admin.verify_replication(&request, &resume).await?;
        let (cells, differing, unreadable) = (page.totals.cells, page.totals.differing(), page.totals.unreadable);
        if differing + unreadable > 0 || (page.next.is_none() && !page.equal) {
            return Err(failed(format!(
                "{differing} cells differ and {unreadable} ranges are unreadable; list them with: tidemark \
                 replication verify {} --peer {peer}",
                drill.table
            )));
        }
        match page.next {
            None => return Ok(format!("all {cells} cells are equal")),
            Some(_) if started.elapsed() >= drill.verify_for => {
                let (done, all) = (page.tablets_done, page.tablets);
                return Ok(format!(
                    "partial: the first {cells} cells are equal ({done} of {all} tablets)"
                ));
            }
            Some(next) => resume = next,
        }
    }
}

/// Fails if another command has moved the table, so that the drill did not measure its own switchover.
async fn check_unchanged(admin: &Admin, table: &str, switched: &SwitchoverOutcome) -> Result<()> {
    let now = admin.get_table(table).await?.ownership;
    // The target owned the table already if another drill or switchover came first.
    let was_ours = switched.from != switched.ownership.owner;
    if was_ours && now.is_some_and(|now| now.epoch <= switched.ownership.epoch) {
        Ok(())
    } else {
        Err(failed(
            "another command changed the table's owner during the drill".to_owned(),
        ))
    }
}

/// Only removes the record of the drill if the first switchover was rolled back.
async fn switch_back(admin: &Admin, table: &str, owner: &str) -> Result<()> {
    let mut attempts = 1;
    loop {
        match admin.switchover(table, owner, None).await {
            Ok(SwitchoverOutcome { ownership, .. }) => {
                if ownership.failback.is_some_and(|failback| failback.drill) {
                    admin.end_failback(table, ownership.epoch).await?;
                }
                return Ok(());
            }
            Err(error) if attempts == SWITCH_BACK_ATTEMPTS => return Err(error.into()),
            Err(error) => say(format_args!("switch back: {error}; retrying")),
        }
        attempts += 1;
        tokio::time::sleep(SETTLE).await;
    }
}
