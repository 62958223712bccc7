//! Builds the checkers' expectations for a run: minimum work, required coverage marks, clock margins and the ERROR
//! lines that its faults explain.

use crate::fault::{SNAPSHOT_INSTALLED, STALE_LEADER_REJECTED, UNFINISHED_SEAL_FOUND};
use crate::load::PRIVATE;
use crate::operator::REPLICATED;
use crate::options::Options;
use crate::plan::{Fault, MACHINES, Plan, REGIONS, SKEW_ALLOWED_MS, Target};
use crate::report::FaultReport;
use std::collections::BTreeSet;
use tidemark_checkers::history::{Outcome, PhaseName};
use tidemark_checkers::plan::{AllowedError, CONFLICT_SEEN};
use tidemark_checkers::writes::Writes;
use tidemark_checkers::{Evidence, History, Plan as Expected, Report, checks};

/// Coverage mark for a leader change. The monitor records it, because a killed leader cannot.
pub(crate) const LEADER_CHANGED: &str = "leader changed while clients wrote";
/// Coverage mark for readings that were sealed, have expired and are gone from the disk.
pub(crate) const PARTITION_DROPPED: &str = "partition dropped";
/// Rounding error between two commit timestamps, which have millisecond resolution.
const ROUNDED_MS: u64 = 2;
/// Bound on recovery time and lag in a short run. It detects a hang and does not measure speed.
const SHORT_RUN_LIVENESS_MS: u64 = 300_000;
/// How long a link may stay blocked after the faults of a long run. On a busy machine, a single batch can time out.
const LONG_RUN_BLOCKED_MS: u64 = 10_000;

/// A coverage mark that is required once the plan has that many matching faults. With 0, every run requires it.
type RequiredMark = (&'static str, usize, fn(&Fault) -> bool);

/// The required marks follow from a profile's faults:
///
/// ```text
/// profile       required, in addition to the marks of every run
/// kill          snapshot installed, unfinished seal found
/// partition     stale leader rejected, leader changed under load
/// power-loss    tail torn, unfinished seal found
/// mix           all of them
/// ```
const REQUIRED_MARKS: &[RequiredMark] = &[
    // Both regions write the same rows throughout the run.
    (CONFLICT_SEEN, 0, |_| true),
    // One region writes to a new family before the other has it.
    ("quarantine used", 0, |_| true),
    (PARTITION_DROPPED, 0, |_| true),
    (UNFINISHED_SEAL_FOUND, 1, |fault| {
        matches!(fault, Fault::CrashInSeal { .. })
    }),
    // When a whole region restarts, each tablet may elect its former leader again. A quota needs no election.
    (LEADER_CHANGED, 1, |fault| {
        fault.region().is_some()
            && !matches!(
                fault,
                Fault::Split { .. } | Fault::RegionKill { .. } | Fault::CpuQuota { .. }
            )
    }),
    (SNAPSHOT_INSTALLED, 1, |fault| matches!(fault, Fault::FallBehind { .. })),
    // Only clients can still reach the old leader.
    (STALE_LEADER_REJECTED, 1, isolates_leader),
    ("leader changed under load", 1, isolates_leader),
    // A region loses power during a write.
    ("tail torn", 1, |fault| matches!(fault, Fault::RegionPowerLoss { .. })),
];

fn isolates_leader(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Isolate {
            target: Target::Leader(_),
            total: false,
            ..
        }
    )
}

/// Minimum values of the checkers' counters: a twentieth of what the shortest pass reaches on a busy machine.
const MINIMUM_COUNTS: &[(&str, u64)] = &[
    ("final-state cells compared with acknowledged writes", 100),
    ("row reads compared with acknowledged writes", 25),
    ("rows compared with the oracle", 4),
    ("writes checked against a watermark", 30),
    ("causally ordered writes", 150),
    ("multi-cell mutations observed", 15),
    ("row mutations that crossed a link", 45),
    ("digests compared", 4),
    ("log lines", 30),
];

/// The counters in [`MINIMUM_COUNTS`] that need the final states or the logs, and so are unknown while the load runs.
const COUNTED_AT_END: &[&str] = &[
    "final-state cells compared with acknowledged writes",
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
        ("successful reads", expected.reads_min),
        (checks::conflicts::COUNTED, 1),
    ];
    let minimums = MINIMUM_COUNTS.iter().chain(&operations);
    let mut missing: Vec<String> = minimums
        .filter(|(what, min)| !COUNTED_AT_END.contains(what) && report.counted(what) < *min)
        .map(|(what, min)| format!("{} of {min} {what}", report.counted(what)))
        .collect();
    let all = history.operations.len() as u64;
    let succeeded = history.operations.iter().filter(|o| o.outcome == Outcome::Ok).count() as u64;
    if succeeded * 100 < all * expected.success_percent_min {
        missing.push(format!("{succeeded} of {all} operations succeeded"));
    }
    // O14 needs a read and a write of each table in each region after the heal. The record of the heal may still be
    // buffered.
    let healed = history.phase(PhaseName::Healed).unwrap_or(u64::MAX);
    let served = history
        .operations
        .iter()
        .filter(|o| o.outcome == Outcome::Ok && o.call >= healed);
    let served: BTreeSet<_> = served.map(|o| (&o.table, &o.region, o.may_write())).collect();
    let needed = 2 * REPLICATED.len() * REGIONS.len();
    if served.len() < needed {
        missing.push(format!(
            "{} of {needed} kinds of operation served after the heal",
            served.len()
        ));
    }
    missing
}

/// The expectations for a run. `faults` are the faults that were injected.
///
/// Only an explicit long run (`--minutes`, `--kills`) keeps the checkers' tighter default bounds on recovery time and
/// lag.
pub(crate) fn of(plan: &Plan, faults: &[FaultReport], history: &History, options: &Options) -> Expected {
    let seconds = plan.length().as_secs().max(1);
    let defaults = Expected::default();
    let is_long = options.is_long();
    let jumped = history.faults.iter().filter(|fault| fault.kind == "clock");
    Expected {
        clock_margin: margin(plan),
        clock_calm_until: jumped.map(|fault| fault.began).min(),
        clock_margin_calm: nanos(2 * plan.offset_max_ms() + ROUNDED_MS),
        // A tenth of the offered load. A run with fewer successes was not under load.
        writes_min: 10 * seconds,
        reads_min: 2 * seconds,
        success_percent_min: 30,
        linearizable_rows_min: 2,
        undecided_rows_max: 0,
        faults: plan.ids().collect(),
        marks: marks(plan),
        finals: REGIONS.len(),
        links_counted: true,
        converge_within: options.equal_within().as_nanos() as u64,
        serve_within: if is_long {
            defaults.serve_within
        } else {
            nanos(SHORT_RUN_LIVENESS_MS)
        },
        lag_max_ms: if is_long {
            defaults.lag_max_ms
        } else {
            SHORT_RUN_LIVENESS_MS
        },
        blocked_max: if is_long {
            nanos(LONG_RUN_BLOCKED_MS)
        } else {
            nanos(SHORT_RUN_LIVENESS_MS)
        },
        errors_allowed: errors_allowed(faults),
        secrets: vec![PRIVATE.to_owned()],
        logs_needed: true,
        counted_min: MINIMUM_COUNTS
            .iter()
            .map(|(what, min)| ((*what).to_owned(), *min))
            .collect(),
        ..defaults
    }
}

/// The maximum clock difference between two writes: twice the largest offset of a node that assigns commit timestamps.
///
/// A node beyond the allowed skew stops assigning them, unless other faults keep it from reaching the other nodes.
fn margin(plan: &Plan) -> u64 {
    let detected = plan.faults().all(|fault| matches!(fault, Fault::Clock { .. }));
    let most = if detected { SKEW_ALLOWED_MS } else { u64::MAX };
    nanos(2 * (jump_max_ms(plan).min(most) + plan.offset_max_ms()) + ROUNDED_MS)
}

/// Bounds on the servers' wall clocks minus the run's clock, which started at `started_micros`.
pub(crate) fn wall_clock(plan: &Plan, started_micros: i64) -> std::ops::RangeInclusive<i64> {
    let error_micros = (jump_max_ms(plan) + plan.offset_max_ms() + SKEW_ALLOWED_MS) as i64 * 1_000;
    started_micros - error_micros..=started_micros + error_micros
}

fn jump_max_ms(plan: &Plan) -> u64 {
    let jumps = plan.faults().filter_map(|fault| match fault {
        Fault::Clock { offset_ms, .. } => Some(offset_ms.unsigned_abs()),
        _ => None,
    });
    jumps.max().unwrap_or(0)
}

fn nanos(ms: u64) -> u64 {
    ms * 1_000_000
}

fn marks(plan: &Plan) -> Vec<String> {
    let due = REQUIRED_MARKS
        .iter()
        .filter(|(_, least, causes)| plan.faults().filter(|fault| causes(fault)).count() >= *least);
    due.map(|(mark, ..)| (*mark).to_owned()).collect()
}

/// The ERROR lines that the injected faults explain. Only the affected nodes may log them.
fn errors_allowed(faults: &[FaultReport]) -> Vec<AllowedError> {
    let mut allowed = Vec::new();
    let mut hit: BTreeSet<(&str, &str)> = BTreeSet::new();
    for fault in faults {
        let texts: &[&str] = match fault.kind {
            "power-loss" | "region-power-loss" | "sync-fails" | "disk-fails" | "disk-hangs" => &DISK_FAILURE_ERRORS,
            "disk-full" => &["no space for the log", "garbage collection failed"],
            _ => &[],
        };
        hit.extend(texts.iter().map(|text| (&*fault.victim, *text)));
    }
    for (victim, text) in hit {
        // A fault of a region affects each of its nodes.
        let nodes = if REGIONS.contains(&victim) {
            (1..=MACHINES).map(|node| format!("{victim}/n{node}")).collect()
        } else {
            vec![victim.to_owned()]
        };
        allowed.extend(nodes.into_iter().map(|node| AllowedError::at(node, text)));
    }
    allowed
}

/// The errors that a node logs when its disk fails.
const DISK_FAILURE_ERRORS: [&str; 10] = [
    "this node cannot use its disk",
    "this node exits, so that it is restarted or replaced",
    "log store poisoned",
    "log store is poisoned",
    "accepts no more writes",
    "replica poisoned",
    // An I/O error during apply. Any other state machine fault, such as corruption, is a finding.
    "state machine fault: I/O: ",
    "state machine fault: poisoned: I/O: ",
    "a tablet of this node cannot start",
    "garbage collection failed",
];

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn plan(line: &str) -> Plan {
        Plan::of(&Options::try_parse_from(format!("n {line}").split(' ')).unwrap())
    }

    #[test]
    fn work_is_missing_until_every_table_is_served_after_the_heal() {
        use tidemark_checkers::history::{Action, Operation, Phase, Record};
        let mut records = vec![Record::Phase(Phase {
            name: PhaseName::Healed,
            at: 10,
        })];
        let is_missing = |records: &[Record], text: &str| {
            let missing = missing_work(&History::of(records.to_vec()), &Expected::default());
            missing.iter().any(|what| what.contains(text))
        };
        assert!(is_missing(&records, "0 of 1 acknowledged writes"));
        for (table, region) in REPLICATED
            .iter()
            .flat_map(|table| REGIONS.map(|region| (table, region)))
        {
            for action in [Action::Scan { end: None }, Action::Write { mutations: Vec::new() }] {
                assert!(is_missing(&records, "after the heal"));
                let mut operation = Operation::begun(records.len() as u64, 1, region, table, "r", action, 20);
                (operation.outcome, operation.returned) = (Outcome::Ok, Some(21));
                records.push(Record::Op(operation));
            }
        }
        assert!(!is_missing(&records, "after the heal") && !is_missing(&records, "of 1 acknowledged writes"));
    }

    #[test]
    fn each_profile_requires_the_marks_of_its_faults() {
        let always = [CONFLICT_SEEN, "quarantine used", PARTITION_DROPPED];
        for (line, more) in [
            ("--profile wan-cut", &[][..]),
            ("--profile region-kill", &[]),
            (
                "--profile kill",
                &[UNFINISHED_SEAL_FOUND, LEADER_CHANGED, SNAPSHOT_INSTALLED],
            ),
            (
                "--profile partition",
                &[LEADER_CHANGED, STALE_LEADER_REJECTED, "leader changed under load"],
            ),
            (
                "--profile power-loss",
                &[UNFINISHED_SEAL_FOUND, LEADER_CHANGED, "tail torn"],
            ),
            ("--profile fsync", &[LEADER_CHANGED]),
        ] {
            assert_eq!(marks(&plan(line)), [&always, more].concat(), "{line}");
        }
        assert_eq!(marks(&plan("--profile mix")).len(), REQUIRED_MARKS.len());
    }

    #[test]
    fn an_error_is_allowed_only_on_the_affected_node() {
        let fault = |kind, victim: &str| FaultReport {
            kind,
            victim: victim.to_owned(),
            ..FaultReport::default()
        };
        let allowed = errors_allowed(&[fault("power-loss", "east/n2"), fault("region-power-loss", "west")]);
        let is_allowed = |node: &str, line: &str| allowed.iter().any(|error| error.covers(node, line));
        let line = "ERROR tidemark: log store poisoned: EIO";
        assert!(is_allowed("east/n2", line) && is_allowed("west/n1", line) && is_allowed("west/n3", line));
        assert!(!is_allowed("east/n1", line) && !is_allowed("east/n2", "ERROR no space for the log"));
        assert!(
            !errors_allowed(&[fault("kill", "east/n2")])
                .iter()
                .any(|error| error.covers("east/n2", line))
        );
    }

    #[test]
    fn an_untrusted_clock_does_not_widen_the_margin() {
        assert_eq!(margin(&plan("--profile kill")), nanos(ROUNDED_MS));
        let clock = plan("--profile clock");
        let most = 2 * (SKEW_ALLOWED_MS + clock.offset_max_ms()) + ROUNDED_MS;
        assert_eq!(margin(&clock), nanos(most));
        assert!(margin(&plan("--profile mix")) > nanos(2 * 3_600_000));
    }
}
