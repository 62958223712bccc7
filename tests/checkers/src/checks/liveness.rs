//! O14: after the faults are healed, every region serves requests and the regions converge within a time bound, and
//! replication lag stays bounded.

use crate::history::{Action, Nanos, Operation, Outcome, PhaseName};
use crate::{Evidence, Report};
use std::collections::BTreeMap;

const PROPERTY: &str = "O14 liveness";

/// Applies only to histories with a `healed` phase.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let Some(healed) = evidence.history.phase(PhaseName::Healed) else {
        return;
    };
    report.count("heals", 1);
    served(evidence, healed, report);
    converged(evidence, healed, report);
    lag_bounded(evidence, healed, report);
}

/// Each table must serve a read and a write in each of its regions.
fn served(evidence: &Evidence<'_>, healed: Nanos, report: &mut Report) {
    let bound = healed.saturating_add(evidence.plan.serve_within);
    for table in evidence.history.run().iter().flat_map(|run| &run.tables) {
        for region in &table.regions {
            for (kind, is_write) in [("write", true), ("read", false)] {
                let requests = evidence.history.operations.iter().filter(|o| {
                    let write = !matches!(o.action, Action::Read { .. } | Action::Scan { .. });
                    o.table == table.name && o.region == *region && o.call >= healed && write == is_write
                });
                let successes = requests.clone().filter(|o| o.outcome == Outcome::Ok);
                let first = successes.map(|o| o.end()).min();
                if first.is_none_or(|first| first > bound) {
                    let when = first.map_or("never".to_owned(), |at| {
                        format!("{} ms after the heal", (at - healed) / 1_000_000)
                    });
                    let outcomes = count_outcomes(requests.filter(|o| o.call <= bound));
                    let what = format!(
                        "no {kind} of {} was served in {region} in time: first {when}; the requests that began in \
                         time ended with {outcomes:?}",
                        table.name
                    );
                    report.add_finding(PROPERTY, what, []);
                }
                report.count("availability checks after the heal", 1);
            }
        }
    }
}

/// Counts requests by their error. The counts tell a region that refuses requests from one that responds too slowly.
fn count_outcomes<'a>(requests: impl Iterator<Item = &'a Operation>) -> BTreeMap<&'a str, u64> {
    let mut counts = BTreeMap::new();
    for request in requests {
        let outcome = request.error.as_deref().unwrap_or("a late response");
        *counts.entry(outcome).or_default() += 1;
    }
    counts
}

fn converged(evidence: &Evidence<'_>, healed: Nanos, report: &mut Report) {
    let replicated = evidence
        .history
        .run()
        .is_some_and(|run| run.tables.iter().any(|t| t.regions.len() > 1));
    if !replicated {
        return;
    }
    let quiet = evidence.history.phase(PhaseName::Quiet).unwrap_or(healed).max(healed);
    let bound = quiet.saturating_add(evidence.plan.converge_within);
    match evidence.history.phase(PhaseName::Converged) {
        Some(at) if at <= bound => report.count("convergences in time", 1),
        Some(at) => {
            let late = at.saturating_sub(quiet) / 1_000_000;
            report.add_finding(
                PROPERTY,
                format!("regions converged only {late} ms after the last write"),
                [],
            );
        }
        None => report.add_finding(PROPERTY, "regions never converged", []),
    }
}

/// After recovery, every reported lag must be known and within the bound, and no link may stay blocked.
fn lag_bounded(evidence: &Evidence<'_>, healed: Nanos, report: &mut Report) {
    let plan = evidence.plan;
    let settled = healed.saturating_add(plan.serve_within);
    // Convergence implies recovery, however early it happens.
    let converged = evidence.history.phase(PhaseName::Converged).unwrap_or(settled);
    let from = settled.min(converged).saturating_add(plan.clock_ahead);
    // Skip records that carry only a peer's `complete` watermark.
    let lags = evidence
        .history
        .watermarks
        .iter()
        .filter(|w| w.lag_ms.is_some() || w.complete_hlc.is_none());
    let mut blocked_since = BTreeMap::new();
    for reported in lags.filter(|w| w.call >= from) {
        report.count("lags checked after the heal", 1);
        let (origin, peer) = (&reported.origin, &reported.peer);
        let link = (&reported.table, origin, peer);
        if let Some(cause) = &reported.blocked_by {
            let since = *blocked_since.entry(link).or_insert(reported.call);
            if reported.call.saturating_sub(since) >= plan.blocked_max {
                let what = format!("{origin} -> {peer}: the link is blocked after all faults were healed: {cause}");
                report.add_finding(PROPERTY, what, []);
            }
        } else {
            blocked_since.remove(&link);
        }
        match reported.lag_ms {
            None => report.add_finding(
                PROPERTY,
                format!("{origin} -> {peer}: the lag is unknown after all faults were healed"),
                [],
            ),
            Some(lag) if lag > plan.lag_max_ms => {
                report.add_finding(
                    PROPERTY,
                    format!("{origin} -> {peer}: a lag of {lag} ms after all faults were healed"),
                    [],
                );
            }
            Some(_) => {}
        }
    }
}
