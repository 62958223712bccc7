//! O6 by the logs: what a client was told, and what its region's log made of it. Needs a run that saw the logs.
//!
//! ```text
//! acknowledged     stands in the log, as often as it was acknowledged
//! rejected          does not stand there
//! unknown          either
//! ```
//! The final states cannot say this of a write that a later one hides, and of a delete never.

use crate::history::{Action, Mutation, Octets, Operation, Outcome};
use crate::writes::{Normalised, normalised};
use crate::{Evidence, Report};
use std::collections::{BTreeMap, BTreeSet};

const PROPERTY: &str = "O6 decided";

/// What was asked of a row of a region's table: equal ones cannot be told apart, so they are counted.
type Asked<'a> = (&'a str, &'a str, &'a Octets, Normalised<'a>);

#[derive(Default)]
struct Told {
    acknowledged: Vec<u64>,
    rejected: Vec<u64>,
    unknown: u64,
}

/// Every plain write of a table whose decisions are known.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let history = evidence.history;
    let known: BTreeSet<&str> = history.decided.iter().map(|decided| &*decided.table).collect();
    let mut made: BTreeMap<Asked<'_>, usize> = BTreeMap::new();
    for decided in &history.decided {
        let asked = (
            &*decided.region,
            &*decided.table,
            &decided.row,
            normalised(&decided.mutations),
        );
        *made.entry(asked).or_default() += 1;
    }
    report.count("row mutations seen in the logs", history.decided.len() as u64);
    let mut told: BTreeMap<Asked<'_>, Told> = BTreeMap::new();
    for operation in history
        .operations
        .iter()
        .filter(|operation| known.contains(&*operation.table))
    {
        let Some(mutations) = plain(operation) else { continue };
        let asked = (
            &*operation.region,
            &*operation.table,
            &operation.row,
            normalised(mutations),
        );
        let told = told.entry(asked).or_default();
        match operation.outcome {
            Outcome::Ok => told.acknowledged.push(operation.id),
            Outcome::Fail => told.rejected.push(operation.id),
            Outcome::Unknown => told.unknown += 1,
        }
    }
    for (asked, told) in told {
        let made = made.get(&asked).copied().unwrap_or(0);
        let (region, table, row, _) = asked;
        report.count(
            "acknowledged writes looked for in the logs",
            told.acknowledged.len() as u64,
        );
        if made < told.acknowledged.len() {
            let what = format!(
                "{table} {row:?}: {region} acknowledged {} writes and its log has {made} of them",
                told.acknowledged.len()
            );
            report.find(PROPERTY, what, told.acknowledged);
        } else if made > 0 && told.acknowledged.is_empty() && told.unknown == 0 {
            let what = format!("{table} {row:?}: {region} rejected a write and its log has it");
            report.find(PROPERTY, what, told.rejected);
        }
    }
}

fn plain(operation: &Operation) -> Option<&[Mutation]> {
    match &operation.action {
        Action::Write { mutations } => Some(mutations),
        _ => None,
    }
}
