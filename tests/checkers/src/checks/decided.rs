//! O6, checked against the Raft logs: the outcome that a client saw must match its region's log. Applies only to
//! histories with `decided` records.
//!
//! ```text
//! acknowledged     in the log, at least as often as it was acknowledged
//! rejected         not in the log
//! unknown          either
//! ```
//! Final states cannot prove this for an overwritten put or for a delete.

use crate::history::{Action, Mutation, Octets, Operation, Outcome};
use crate::writes::{Normalised, normalised};
use crate::{Evidence, Report};
use std::collections::{BTreeMap, BTreeSet};

const PROPERTY: &str = "O6 decided";

/// Region, table, row and mutations. Identical requests are indistinguishable, so they are counted.
type Request<'a> = (&'a str, &'a str, &'a Octets, Normalised<'a>);

#[derive(Default)]
struct Outcomes {
    acknowledged: Vec<u64>,
    rejected: Vec<u64>,
    unknown: u64,
}

/// Checks every unconditional write to a table that has `decided` records.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let history = evidence.history;
    let known: BTreeSet<&str> = history.decided.iter().map(|decided| &*decided.table).collect();
    let mut committed: BTreeMap<Request<'_>, usize> = BTreeMap::new();
    for decided in &history.decided {
        let request = (
            &*decided.region,
            &*decided.table,
            &decided.row,
            normalised(&decided.mutations),
        );
        *committed.entry(request).or_default() += 1;
    }
    report.count("row mutations seen in the logs", history.decided.len() as u64);
    let mut outcomes: BTreeMap<Request<'_>, Outcomes> = BTreeMap::new();
    for operation in history
        .operations
        .iter()
        .filter(|operation| known.contains(&*operation.table))
    {
        let Some(mutations) = plain(operation) else { continue };
        let request = (
            &*operation.region,
            &*operation.table,
            &operation.row,
            normalised(mutations),
        );
        let outcomes = outcomes.entry(request).or_default();
        match operation.outcome {
            Outcome::Ok => outcomes.acknowledged.push(operation.id),
            Outcome::Fail => outcomes.rejected.push(operation.id),
            Outcome::Unknown => outcomes.unknown += 1,
        }
    }
    for (request, outcomes) in outcomes {
        let committed = committed.get(&request).copied().unwrap_or(0);
        let (region, table, row, _) = request;
        report.count(
            "acknowledged writes checked against the logs",
            outcomes.acknowledged.len() as u64,
        );
        if committed < outcomes.acknowledged.len() {
            let what = format!(
                "{table} {row:?}: {region} acknowledged {} writes and its log has {committed} of them",
                outcomes.acknowledged.len()
            );
            report.add_finding(PROPERTY, what, outcomes.acknowledged);
        } else if committed > 0 && outcomes.acknowledged.is_empty() && outcomes.unknown == 0 {
            let what = format!("{table} {row:?}: {region} rejected a write and its log has it");
            report.add_finding(PROPERTY, what, outcomes.rejected);
        }
    }
}

fn plain(operation: &Operation) -> Option<&[Mutation]> {
    match &operation.action {
        Action::Write { mutations } => Some(mutations),
        _ => None,
    }
}
