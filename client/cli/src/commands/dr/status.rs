//! `tidemark dr status`: reports each table's owner, and whether a failover is safe now.

use super::tables::none_replicated;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::live_region::{self, Need};
use crate::output::{OutputFormat, Record, print_report};
use crate::syntax::time::format_time;
use clap::Args;
use std::time::Duration;
use tidemark_base::ClusterVersion;
use tidemark_client::{Candidate, Consistency, FailoverReport, Ownership, Protection, TableDrStatus, TableInfo};

/// The default timeout. The regions are asked twice if an owner lacks a leader.
const TIMEOUT: Duration = Duration::from_secs(30);

const RUNBOOK: &str = "docs/operations/automatic-failover.md#when-writes-have-stopped";

/// The table format prints the problems below these columns.
const COLUMNS: [&str; 12] = [
    "table",
    "mode",
    "owner",
    "epoch",
    "owner_reachable",
    "switching_to",
    "candidate",
    "safe",
    "protected",
    "rpo_ms",
    "max_rpo_ms",
    "complete_through",
];

/// Show who owns each table and what a failover would lose; exit with code 0 only if that is within the limit
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr status
  tidemark dr status telemetry --output json
  tidemark dr status telemetry --failovers",
    after_help = "\
There is one record for each region that could take over. A failover to it is safe if it responds, has a complete \
copy, can take writes, and lacks no more of the owner's writes (rpo_ms) than the table's max-rpo allows. A \
table with a witness must also be protected: its standby would take over by itself. Without table names, every \
table must be replicated or marked as local."
)]
pub(crate) struct Status {
    /// Table names [default: all replicated tables]
    #[arg(value_name = "TABLE")]
    tables: Vec<String>,
    /// List the reports of each table's last 20 failovers instead
    #[arg(long)]
    failovers: bool,
}

pub(super) async fn run(status: Status, context: &Context) -> Result<()> {
    let names: Vec<&str> = status.tables.iter().map(String::as_str).collect();
    let client = live_region::connect(context, context.timeout_or(TIMEOUT), Need::Tables(&status.tables)).await?;
    let admin = client.admin();
    let (lists_failovers, status) = (status.failovers, admin.dr_status(&names).await?);
    if status.tables.is_empty() {
        return Err(none_replicated());
    }
    if lists_failovers {
        return print_failovers(&status.tables, context.format);
    }
    let printed = print(&status.tables, context.format);
    let mut left_behind = None;
    if names.is_empty() {
        // The survivor of a disaster may lack a quorum, and must still show its status.
        let tables = admin.list_tables_with(Consistency::Local).await?;
        left_behind = unreplicated(&tables, &status.region);
    }
    for report @ TableDrStatus { table, .. } in &status.tables {
        if let Some(failback) = Ownership::of(report).failback {
            let cause = if failback.drill { "a drill" } else { "a failover" };
            let home = &failback.to;
            let is_unfit = |candidate: &Candidate| candidate.region == *home && !candidate.safe;
            let when = if report.candidates.iter().any(is_unfit) {
                format!("once {home} has no problem, run")
            } else {
                "run".to_owned()
            };
            eprintln!(
                "{table}: not back to normal after {cause}; it belongs in {home}; {when}: tidemark dr failback {table}"
            );
            if let Some(last) = report.failovers.last().filter(|_| !failback.drill) {
                eprintln!("{table}: {}", summary(last));
            }
        }
    }
    for table in status.tables.iter().filter(|table| table.is_safe() && is_lost(table)) {
        let (owner, name) = (Ownership::of(table).owner, &table.table);
        eprintln!("{owner}, the owner of {name}, is down or cut off; to resume writes: tidemark dr failover {name}");
    }
    // The verdict comes before a printing error, because a closed pipe exits with code 0.
    cut_off(&status.tables)
        .or_else(|| verdict(&status.tables, &status.region))
        .or_else(|| unprotected(&status.tables))
        .or(left_behind)
        .map_or(printed, Err)
}

/// Fails for the tables that would be lost with `region`, unless an operator has marked them as local.
fn unreplicated(tables: &[TableInfo], region: &str) -> Option<Failure> {
    let is_left_behind = |table: &&TableInfo| {
        // A table cannot be marked before the upgrade is finalized.
        let can_be_marked = table.cluster_version >= ClusterVersion::SAFE_DEFAULTS;
        let is_exempt = table.is_local || table.is_benchmark || table.restore.is_some();
        can_be_marked && table.ownership.is_none() && !is_exempt
    };
    let lost = tables.iter().filter(is_left_behind);
    let names: Vec<&str> = lost.map(|table| table.name.as_str()).collect();
    let first = names.first()?;
    let message = format!(
        "these tables are not replicated, and would be lost with {region}: {}",
        names.join(", ")
    );
    Some(Failure::new(ExitStatus::Rejected, message).hint(format!(
        "tidemark replication enable {first} --peer NAME; or, if that is intended: tidemark table alter {first} --local"
    )))
}

/// Says so if every owner that does not respond still renews its lease, because no failover is needed then.
fn cut_off(tables: &[TableDrStatus]) -> Option<Failure> {
    let silent: Vec<&TableDrStatus> = tables.iter().filter(|table| !table.owner_reachable).collect();
    let owner = Ownership::of(silent.first()?).owner;
    silent.iter().copied().all(owner_renews).then(|| {
        let message = format!("{owner} does not respond, but still renews its lease at the witness");
        Failure::new(ExitStatus::Rejected, message).hint(format!(
            "if clients reach {owner}, only the link has failed: tidemark replication status; if they do not, check its \
             load balancer, and see {RUNBOOK}"
        ))
    })
}

fn is_lost(table: &TableDrStatus) -> bool {
    !table.owner_reachable && !owner_renews(table)
}

fn owner_renews(table: &TableDrStatus) -> bool {
    table.protection.as_ref().is_some_and(|state| state.owner_renews)
}

fn unprotected(tables: &[TableDrStatus]) -> Option<Failure> {
    let unprotected = tables
        .iter()
        .filter(|table| table.protection.as_ref().is_some_and(|state| !state.protected));
    let names: Vec<&str> = unprotected.map(|table| table.table.as_str()).collect();
    let message = format!("automatic failover is not ready for: {}", names.join(", "));
    (!names.is_empty()).then(|| Failure::new(ExitStatus::Rejected, message))
}

fn summary(report: &FailoverReport) -> String {
    let FailoverReport { from, to, cause, .. } = report;
    let after = report
        .duration_ms
        .map(|ms| format!(", after {:.1?}", Duration::from_millis(ms)));
    format!(
        "{to} took over at {}{} ({cause}); writes that {from} took since {} may be missing until it returns",
        time(report.at_ms).unwrap_or_default(),
        after.unwrap_or_default(),
        time(report.complete_through_ms).unwrap_or_else(|| "an unknown time".to_owned()),
    )
}

fn print_failovers(tables: &[TableDrStatus], format: OutputFormat) -> Result<()> {
    let columns = [
        "table",
        "at",
        "from",
        "to",
        "epoch",
        "duration_ms",
        "may_lack_since",
        "cause",
    ];
    let record = |table: &TableDrStatus, report: &FailoverReport| {
        let since = time(report.complete_through_ms).unwrap_or_else(|| "unknown".to_owned());
        Record::of(report)
            .with("table", table.table.as_str())
            .with("epoch", tidemark_base::schema::epoch_number(report.epoch))
            .without("at_ms")
            .with("at", time(report.at_ms))
            .without("complete_through_ms")
            .with("may_lack_since", (!report.drill).then_some(since))
    };
    let records = tables
        .iter()
        .flat_map(|table| table.failovers.iter().map(move |report| record(table, report)));
    print_report(format, &columns, records.collect::<Vec<_>>())
}

/// Says what a failover would lose, unless every table is safe. `here` is the region that has responded.
fn verdict(tables: &[TableDrStatus], here: &str) -> Option<Failure> {
    let at_risk: Vec<&TableDrStatus> = tables.iter().filter(|table| !table.is_safe()).collect();
    let lost = at_risk.iter().filter(|table| is_lost(table));
    let losses = lost.filter_map(|table| {
        let (owner, name) = (Ownership::of(table).owner, &table.table);
        let candidate = table.candidates.iter().find(|candidate| candidate.region == here)?;
        Some(format!(
            "{owner}, the owner of {name}, is down or cut off; after a failover to {here}, {}",
            loss(&owner, candidate)
        ))
    });
    let losses: Vec<String> = losses.collect();
    let failure = match (&at_risk[..], &losses[..]) {
        ([], _) => return None,
        (_, []) => {
            let names: Vec<&str> = at_risk.iter().map(|table| table.table.as_str()).collect();
            Failure::new(
                ExitStatus::Rejected,
                format!("a failover is not safe now for: {}", names.join(", ")),
            )
        }
        _ => Failure::new(ExitStatus::Rejected, losses.join("\n       ")).hint(format!(
            "to resume writes, run in region {here}: tidemark dr failover --all"
        )),
    };
    Some(failure.at(&format!("region {here}")))
}

/// What `candidate` may lack of the writes of `owner`.
pub(super) fn loss(owner: &str, candidate: &Candidate) -> String {
    match (complete_through(candidate), candidate.rpo_ms.map(Duration::from_millis)) {
        (Some(time), Some(rpo)) => {
            format!("writes that {owner} took since {time} may be missing (an RPO of up to {rpo:.1?})")
        }
        _ => format!("an unknown amount of the writes that {owner} took may be missing"),
    }
}

fn print(tables: &[TableDrStatus], format: OutputFormat) -> Result<()> {
    let (mut records, mut notes) = (Vec::new(), Vec::new());
    for table in tables {
        let unprotected = table.protection.iter().filter(|state| !state.protected);
        notes.extend(unprotected.map(|state| format!("{}: not protected: {}", table.table, state.cause)));
        let verdicts = table.protection.iter().filter(|state| !state.verdict.is_empty());
        notes.extend(verdicts.map(|state| format!("{}: witness: {}", table.table, state.verdict)));
        let none = table.candidates.is_empty().then_some(None);
        for candidate in table.candidates.iter().map(Some).chain(none) {
            let problems = candidate.map_or_else(|| vec![no_candidate(table)], |c| c.problems.clone());
            notes.extend(problems.iter().map(|problem| format!("{}: {problem}", table.table)));
            records.push(record(table, candidate).with("problems", problems));
        }
    }
    print_report(format, &COLUMNS, records)?;
    if format == OutputFormat::Table {
        for note in notes {
            eprintln!("{note}");
        }
    }
    Ok(())
}

fn no_candidate(table: &TableDrStatus) -> String {
    format!(
        "no other region has the table; run: tidemark replication enable {} --peer NAME",
        table.table
    )
}

fn record(table: &TableDrStatus, candidate: Option<&Candidate>) -> Record {
    let ownership = Ownership::of(table);
    let protection = table.protection.as_ref();
    let is_standby = |state: &Protection| candidate.is_some_and(|candidate| candidate.region == state.standby);
    Record::of(table)
        .without("ownership")
        .with("mode", ownership.mode.to_string())
        .with("epoch", ownership.epoch_number())
        .with("owner", ownership.owner)
        .with("switching_to", ownership.switching_to)
        .without("candidates")
        .without("protection")
        .with(
            "protected",
            protection.is_some_and(|state| state.protected && is_standby(state)),
        )
        .with("witness", protection.map(|state| state.witness.as_str()))
        .with("witness_verdict", protection.map(|state| state.verdict.as_str()))
        .with(
            "unprotected_cause",
            protection
                .filter(|state| !state.protected)
                .map(|state| state.cause.as_str()),
        )
        .without("failovers")
        .with_part("", candidate)
        .renamed("region", "candidate")
        .with("safe", candidate.is_some_and(|candidate| candidate.safe))
        .without("complete_through_ms")
        .with("complete_through", candidate.and_then(complete_through))
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The time before which the candidate has all of the owner's writes, if it is known.
pub(super) fn complete_through(candidate: &Candidate) -> Option<String> {
    time(candidate.complete_through_ms)
}

fn time(ms: u64) -> Option<String> {
    let ms = i64::try_from(ms).ok().filter(|ms| *ms > 0)?;
    Some(format_time(ms.saturating_mul(1_000)))
}
