//! Runs the history checkers on a finished run, with the minimum coverage that every run must reach.

use crate::control::Control;
use crate::plan::{self, Kind, Planned};
use crate::run::{AUDIT_LIMIT, Outcome, SERVE_LIMIT};
use crate::scenario::Scenario;
use crate::site::Shape;
use crate::{failover, retention, workload};
use anyhow::{Result, anyhow, bail, ensure};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_checkers::history::PhaseName;
use tidemark_checkers::plan::CONFLICT_SEEN;
use tidemark_checkers::{AllowedError, History, NodeLog, Plan};

/// The minimum of each checker counter, regardless of the faults.
const NEEDED: [(&str, u64); 8] = [
    ("acknowledged writes checked against the logs", 50),
    ("rows compared with the oracle", 8),
    ("rows compared between regions", 8),
    ("digests compared", 2),
    ("commit timestamps compared", 50),
    ("writes checked against a watermark", 1),
    ("causally ordered writes", 1),
    ("multi-cell mutations observed", 1),
];

/// How many reads a client may fail after the heal because of an unknown family: one to discover it, and a few more if
/// the node that it then asks is lagging.
const UNKNOWN_FAMILY_READS_MAX: u64 = 6;

/// What the two sides log when a link of the synced table expires.
const EXPIRY_ERRORS: [&str; 2] = [
    "exceeds the budget; when the peer is back: tidemark replication resync synced",
    "this region needs a resync table=\"synced\"",
];

/// Part of the error of each read of a replica that the run has damaged.
const INJECTED: &str = "injected checksum mismatch";

/// Checks the history and the regions' final states.
pub(crate) fn verify(
    scenario: &Scenario,
    history: &[u8],
    logs: &[NodeLog],
    control: &Control,
    outcome: &mut Outcome,
) -> Result<()> {
    let (shape, faults) = (&scenario.shape, &scenario.plan());
    let history = History::read(history);
    let clock_margin = clock_margin(shape, faults);
    let plan = Plan {
        clock_margin: clock_margin.as_nanos() as u64,
        clock_ahead: (plan::greatest_lead(faults) + shape.skew).as_nanos() as u64,
        writes_min: 100,
        reads_min: 30,
        success_percent_min: 10,
        linearizable_rows_min: 4,
        faults: faults.iter().map(|planned| planned.id.clone()).collect(),
        finals: shape.regions,
        links_counted: true,
        serve_within: SERVE_LIMIT.as_nanos() as u64,
        converge_within: AUDIT_LIMIT.as_nanos() as u64,
        errors_allowed: errors_allowed(scenario),
        // User data must never appear in a log.
        secrets: vec![workload::PRIVATE.to_owned()],
        logs_needed: true,
        counted_min: NEEDED.map(|(what, min)| (what.to_owned(), min)).into(),
        ..Plan::default()
    };
    let report = tidemark_checkers::check(&history, &control.finals(), logs, &plan);
    outcome.checker_counts = report.counts.iter().map(|(what, n)| ((*what).to_owned(), *n)).collect();
    let conflicts = report.counted(tidemark_checkers::checks::conflicts::COUNTED);
    outcome.add_mark(CONFLICT_SEEN, conflicts);
    for (name, count) in retention::marks(&history) {
        outcome.add_mark(name, count);
    }
    ensure!(report.passed(), "{report}");
    let preferred = scenario.preferred_region();
    let deleted = failover::check::once(&control.puts(), &control.final_rows(), preferred, clock_margin)?;
    outcome.add_mark(failover::check::STAYED_DELETED, deleted);
    clients_learn(&history)
}

/// Writes in different regions that are further apart than this have their commit timestamps in real-time order.
pub(crate) fn clock_margin(shape: &Shape, faults: &[Planned]) -> Duration {
    2 * (plan::greatest_offset(faults) + shape.skew) + Duration::from_millis(2)
}

/// O14: clients learn of a new family. A client that does not would fail only some rows, while the region looks
/// healthy.
fn clients_learn(history: &History) -> Result<()> {
    let healed = history.phase(PhaseName::Healed).unwrap_or(0);
    let mut failed_reads: BTreeMap<u64, u64> = BTreeMap::new();
    for operation in history.operations.iter().filter(|operation| operation.call >= healed) {
        let (client, error) = (operation.client, operation.error.as_deref().unwrap_or_default());
        let reads = failed_reads.entry(client).or_default();
        *reads += u64::from(error.contains("ROUTING_OUTDATED"));
        ensure!(
            *reads <= UNKNOWN_FAMILY_READS_MAX,
            "O14 liveness: client {client} has failed {reads} times since the heal with {error}"
        );
    }
    Ok(())
}

/// The ERROR lines that the planned faults explain. Only the affected node may log them.
fn errors_allowed(scenario: &Scenario) -> Vec<AllowedError> {
    let mut allowed = vec![AllowedError::anywhere(INJECTED)];
    if scenario.sync.as_ref().is_some_and(|story| story.expires_a_link()) {
        allowed.extend(EXPIRY_ERRORS.map(AllowedError::anywhere));
    }
    for planned in scenario.plan() {
        let (node, lines) = match &planned.kind {
            Kind::FailedSync(node) => (
                node,
                &[
                    "log store poisoned",
                    "log store is poisoned",
                    "this node cannot use its disk: the Raft log is poisoned",
                    "replica poisoned",
                    "state machine fault: poisoned: the disk failed",
                    "a tablet of this node cannot start",
                    "garbage collection failed",
                ][..],
            ),
            Kind::FullDisk(node) => (node, &["no space for the log", "garbage collection failed"][..]),
            _ => continue,
        };
        allowed.extend(lines.iter().map(|line| AllowedError::at(node, *line)));
    }
    allowed
}

/// INV-60: a node may find only the damage that the run has injected. Its reseed would otherwise hide a false alarm of
/// the scrub, or a replica that has really diverged.
pub(crate) fn no_false_alarm(logs: &[NodeLog]) -> Result<()> {
    for log in logs {
        let is_alarm = |line: &&str| line.contains("a replica is damaged") && !line.contains(INJECTED);
        if let Some(line) = log.text.lines().find(is_alarm) {
            bail!("{} reports damage that was not injected: {line}", log.node);
        }
    }
    Ok(())
}

/// Closes the history, and fails if any record was lost.
pub(crate) fn close(control: &Control) -> Result<()> {
    let closed = control.recorder.close();
    closed.map_err(|error| anyhow!("the history is incomplete: {error}"))
}
