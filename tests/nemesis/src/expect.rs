//! What a run must have done, met and looked at, so that one which did not fails; and which lines of which logs its faults excuse.

use crate::fault::{SNAPSHOT_INSTALLED, STALE_LEADER_REJECTED};
use crate::load::PRIVATE;
use crate::plan::{Fault, NODES, Plan, REGIONS, SKEW_ALLOWED_MS, Target};
use crate::report::FaultReport;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_checkers::plan::{AllowedError, CONFLICT_SEEN};
use tidemark_checkers::writes::Writes;
use tidemark_checkers::{Evidence, History, Plan as Expected, Report, checks};

/// The mark that a tablet got another leader, as seen from outside: a leader that is killed can say nothing of it.
pub(crate) const LEADER_CHANGED: &str = "leader changed while clients wrote";
/// A stamp rounds to milliseconds, and so do two.
const ROUNDED_MS: u64 = 2;

/// Which marks a run must have met: after so many faults of that kind in its plan. With 0 the load causes it in every run.
type Demand = (&'static str, usize, fn(&Fault) -> bool);

/// What each profile demands comes from the faults that it has:
///
/// ```text
/// profile       demands, beside what every run does
/// kill          snapshot installed
/// partition     stale leader rejected, leader changed under load
/// power-loss    tail torn
/// mix           all of it
/// ```
const DEMANDS: &[Demand] = &[
    // Both regions write the rivals' rows all the time.
    (CONFLICT_SEEN, 0, |_| true),
    // One region has a family first and writes to it; the other gets it when it holds something back.
    ("quarantine used", 0, |_| true),
    (LEADER_CHANGED, 1, |fault| fault.region().is_some()),
    (SNAPSHOT_INSTALLED, 1, |fault| matches!(fault, Fault::FallBehind { .. })),
    // Clients still reach it, and nobody else does.
    (STALE_LEADER_REJECTED, 1, left_alone),
    ("leader changed under load", 1, left_alone),
    // A region loses its power in the middle of a write.
    ("tail torn", 1, |fault| matches!(fault, Fault::RegionPowerLoss { .. })),
];

fn left_alone(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Isolate {
            target: Target::Leader(_),
            everybody: false,
            ..
        }
    )
}

/// What the checkers must have looked at in any run, by the words under which they count it: a twentieth of what the shortest pass gives
/// them on a busy machine.
const LOOKED_AT: &[(&str, u64)] = &[
    ("coordinates of final states compared with acknowledged writes", 100),
    ("row reads compared with acknowledged writes", 25),
    ("rows compared with the oracle", 4),
    ("promised writes looked for at a peer", 30),
    ("writes after a read of what they overwrite", 150),
    ("mutations of several cells seen by a read", 15),
    ("row mutations that crossed a link", 45),
    ("digests compared", 4),
    ("log lines", 30),
];

/// The counts of [`LOOKED_AT`] that need the final states or the logs, and so are unknown while the load runs.
const COUNTED_AT_END: &[&str] = &[
    "coordinates of final states compared with acknowledged writes",
    "rows compared with the oracle",
    "row mutations that crossed a link",
    "digests compared",
    "log lines",
];

/// The minimums of client work that an unfinished history has not reached yet.
///
/// Uses the checkers' own counts. Their findings are ignored, because the history lacks the operations in flight.
pub(crate) fn missing_work(history: &History, expected: &Expected) -> Vec<String> {
    let evidence = Evidence {
        history,
        finals: &[],
        logs: &[],
        plan: expected,
        writes: Writes::of(history, expected),
    };
    let mut report = Report::new(history.run());
    checks::acknowledged::check(&evidence, &mut report);
    checks::watermark::check(&evidence, &mut report);
    checks::causality::check(&evidence, &mut report);
    checks::atomic::check(&evidence, &mut report);
    checks::conflicts::check(&evidence, &mut report);
    checks::vacuity::check(&evidence, &mut report);
    let operations = [
        ("acknowledged writes", expected.writes_min),
        ("answered reads", expected.reads_min),
        (checks::conflicts::COUNTED, 1),
    ];
    let minimums = LOOKED_AT.iter().chain(&operations);
    minimums
        .filter(|(what, min)| !COUNTED_AT_END.contains(what) && report.counted(what) < *min)
        .map(|(what, min)| format!("{} of {min} {what}", report.counted(what)))
        .collect()
}

/// What the checkers hold the run to. `faults` are those that were done.
pub(crate) fn of(plan: &Plan, faults: &[FaultReport], history: &History, equal_within: Duration) -> Expected {
    let seconds = plan.length().as_secs().max(1);
    let jumped = history.faults.iter().filter(|fault| fault.kind == "clock");
    Expected {
        clock_margin: margin(plan),
        clock_calm_until: jumped.map(|fault| fault.began).min(),
        clock_margin_calm: nanos(2 * plan.offset_max_ms() + ROUNDED_MS),
        // A tenth of what the load asks for: a run in which less succeeds was not under load.
        writes_min: 10 * seconds,
        reads_min: 2 * seconds,
        success_percent_min: 30,
        linearizable_rows_min: 2,
        undecided_rows_max: 0,
        faults: plan.ids().collect(),
        marks: marks(plan),
        finals: REGIONS.len(),
        links_counted: true,
        converge_within: equal_within.as_nanos() as u64,
        errors_allowed: errors_allowed(faults),
        secrets: vec![PRIVATE.to_owned()],
        logs_needed: true,
        counted_min: LOOKED_AT.iter().map(|(what, min)| ((*what).to_owned(), *min)).collect(),
        ..Expected::default()
    }
}

/// By how much the clocks of two writes may differ: twice as much as one that stamps is wrong at most. A clock that is further off than
/// allowed does not stamp, unless a neighbour cannot be asked, which faults of other kinds may do.
fn margin(plan: &Plan) -> u64 {
    let jumps = plan.faults().filter_map(|fault| match fault {
        Fault::Clock { offset_ms, .. } => Some(offset_ms.unsigned_abs()),
        _ => None,
    });
    let noticed = plan.faults().all(|fault| matches!(fault, Fault::Clock { .. }));
    let most = if noticed { SKEW_ALLOWED_MS } else { u64::MAX };
    nanos(2 * (jumps.max().unwrap_or(0).min(most) + plan.offset_max_ms()) + ROUNDED_MS)
}

fn nanos(ms: u64) -> u64 {
    ms * 1_000_000
}

fn marks(plan: &Plan) -> Vec<String> {
    let due = DEMANDS
        .iter()
        .filter(|(_, least, causes)| plan.faults().filter(|fault| causes(fault)).count() >= *least);
    due.map(|(mark, ..)| (*mark).to_owned()).collect()
}

/// ERROR lines that belong to what was done, of the nodes to which it was done.
fn errors_allowed(faults: &[FaultReport]) -> Vec<AllowedError> {
    // openraft says so where whoever asked has given up waiting: a heartbeat whose sender timed out.
    let mut allowed = vec![AllowedError::anywhere("to-Raft tx send error")];
    let mut hit: BTreeSet<(&str, &str)> = BTreeSet::new();
    for fault in faults {
        let texts: &[&str] = match fault.kind {
            "power-loss" | "region-power-loss" | "sync-fails" => &DISK_GONE,
            "disk-full" => &["no space for the log", "garbage collection failed"],
            _ => &[],
        };
        hit.extend(texts.iter().map(|text| (&*fault.whom, *text)));
    }
    for (whom, text) in hit {
        // A region's fault is one of each of its nodes.
        let nodes = if REGIONS.contains(&whom) {
            (1..=NODES).map(|node| format!("{whom}/n{node}")).collect()
        } else {
            vec![whom.to_owned()]
        };
        allowed.extend(nodes.into_iter().map(|node| AllowedError::at(node, text)));
    }
    allowed
}

/// What a node says whose disk went while it ran.
const DISK_GONE: [&str; 13] = [
    "log store poisoned",
    "log store is poisoned",
    "failed to receive from RaftCore",
    "failed to send RaftMsg to RaftCore",
    "failed to send HeartbeatProgress",
    "RaftCore::main error",
    "RaftCore received Notification::StorageError",
    "takes no more writes",
    "replica poisoned",
    // A disk that went under an apply; a fault of another kind, such as damage, is a finding.
    "state machine fault: I/O: ",
    "state machine fault: poisoned: I/O: ",
    "a tablet of this node cannot start",
    "garbage collection failed",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;
    use clap::Parser;

    fn plan(line: &str) -> Plan {
        Plan::of(&Options::try_parse_from(format!("n {line}").split(' ')).unwrap())
    }

    #[test]
    fn each_profile_demands_what_it_causes() {
        let always = [CONFLICT_SEEN, "quarantine used"];
        for (line, more) in [
            ("--profile wan-cut", &[][..]),
            ("--profile region-kill", &[LEADER_CHANGED]),
            ("--profile kill", &[LEADER_CHANGED, SNAPSHOT_INSTALLED]),
            (
                "--profile partition",
                &[LEADER_CHANGED, STALE_LEADER_REJECTED, "leader changed under load"],
            ),
            ("--profile power-loss", &[LEADER_CHANGED, "tail torn"]),
            ("--profile fsync", &[LEADER_CHANGED]),
        ] {
            assert_eq!(marks(&plan(line)), [&always, more].concat(), "{line}");
        }
        assert_eq!(marks(&plan("--profile mix")).len(), DEMANDS.len());
    }

    #[test]
    fn an_error_is_excused_where_its_fault_was() {
        let fault = |kind, whom: &str| FaultReport {
            kind,
            whom: whom.to_owned(),
            ..FaultReport::default()
        };
        let allowed = errors_allowed(&[fault("power-loss", "east/n2"), fault("region-power-loss", "west")]);
        let excused = |node: &str, line: &str| allowed.iter().any(|error| error.covers(node, line));
        let line = "ERROR tidemark: log store poisoned: EIO";
        assert!(excused("east/n2", line) && excused("west/n1", line) && excused("west/n3", line));
        assert!(!excused("east/n1", line) && !excused("east/n2", "ERROR no space for the log"));
        assert!(excused("east/n1", "ERROR openraft: to-Raft tx send error"));
        assert!(
            !errors_allowed(&[fault("kill", "east/n2")])
                .iter()
                .any(|error| error.covers("east/n2", line))
        );
    }

    #[test]
    fn a_clock_that_may_not_commit_ts_does_not_widen_the_margin() {
        assert_eq!(margin(&plan("--profile kill")), nanos(ROUNDED_MS));
        let clock = plan("--profile clock");
        let most = 2 * (SKEW_ALLOWED_MS + clock.offset_max_ms()) + ROUNDED_MS;
        assert_eq!(margin(&clock), nanos(most));
        assert!(margin(&plan("--profile mix")) > nanos(2 * 3_600_000));
    }
}
