//! Per-row linearizability: some order of a row's operations respects real time and explains every response.
//!
//! Rows are independent, so each is searched separately ([`mod@search`]) against a sequential specification
//! ([`model`]).
//!
//! ```text
//! a row is searched if   one region makes all its writes: across regions only O8 holds
//!                        its families have no TTL, and their version limits never change
//! operations             that region's; a scan is a read of each of its rows; failed reads are ignored
//! unknown outcomes       may take effect at any time after their call, or never
//! ```
//! Skipped rows are counted by reason, and the plan sets a minimum number of searched rows.

pub mod model;
pub mod search;

use crate::history::{Family, Octets, Operation, Outcome};
use crate::writes::RowRead;
use crate::{Evidence, Report};
use model::{Input, Model};
use search::{Verdict, search};
use std::collections::{BTreeMap, BTreeSet};

const PROPERTY: &str = "linearizable";

/// The input of the search for one row.
pub struct Problem<'a> {
    /// The table.
    pub table: &'a str,
    /// The row.
    pub row: &'a Octets,
    /// The operations, sorted by call time.
    pub inputs: Vec<Input<'a>>,
    /// The version limits of the row's families.
    pub limits: BTreeMap<&'a str, u32>,
}

/// Checks every row that can be searched.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let mut undecided = 0;
    for problem in problems(evidence, report) {
        let steps_max = evidence.plan.search_steps_max;
        report.count("rows checked for linearizability", 1);
        report.count("operations checked for linearizability", problem.inputs.len() as u64);
        let mut model = Model::new(&problem.inputs).with_limits(problem.limits);
        match search(&mut model, &problem.inputs, steps_max) {
            Verdict::Linearizable => {}
            Verdict::Undecided => undecided += 1,
            Verdict::Violated { stuck, concurrent } => {
                let (table, row) = (problem.table, problem.row);
                let what =
                    format!("{table} {row:?}: no order of the concurrent operations explains the result of {stuck}");
                report.add_finding(PROPERTY, what, [stuck].into_iter().chain(concurrent));
            }
        }
    }
    if undecided > 0 {
        report.count("rows that hit the search limit", undecided);
    }
    if undecided > evidence.plan.undecided_rows_max {
        let what =
            format!("{undecided} rows were too long to search: use fewer operations per row or raise the step limit");
        report.add_finding(PROPERTY, what, []);
    }
}

/// Partitions the history by row.
pub fn problems<'a>(evidence: &Evidence<'a>, report: &mut Report) -> Vec<Problem<'a>> {
    let mut reads: BTreeMap<(&str, &Octets), Vec<RowRead<'a>>> = BTreeMap::new();
    for read in evidence.history.row_reads(&evidence.writes) {
        reads.entry((&read.operation.table, read.row)).or_default().push(read);
    }
    let mut problems = Vec::new();
    for (table, name, row) in evidence.writes.rows() {
        let regions: BTreeSet<&str> = row.writes.iter().map(|write| &*write.operation.region).collect();
        let Some(region) = regions.first().filter(|_| regions.len() == 1) else {
            report.count("rows not searched: written in several regions", 1);
            continue;
        };
        let families = row.families().into_iter();
        let families: Vec<&Family> = families
            .filter_map(|name| evidence.history.family(table, name))
            .collect();
        let is_timed = |family: &&Family| family.may_expire() || family.max_versions_min.is_some();
        if families.iter().any(is_timed) {
            report.count("rows not searched: a TTL or a changing limit", 1);
            continue;
        }
        let limits = families
            .iter()
            .filter_map(|family| Some((&*family.name, family.max_versions?)));
        let limits: BTreeMap<&str, u32> = limits.collect();
        let mut operations: BTreeMap<u64, &Operation> = BTreeMap::new();
        operations.extend(row.writes.iter().map(|write| (write.operation.id, write.operation)));
        let writes = operations
            .into_values()
            .filter(|operation| operation.outcome != Outcome::Fail)
            .map(Input::write);
        let reads = reads
            .get(&(table, name))
            .into_iter()
            .flatten()
            .filter(|read| read.operation.region == *region);
        let mut inputs: Vec<Input<'a>> = writes.chain(reads.map(Input::read)).collect();
        inputs.sort_by_key(|input| (input.call, input.id));
        if let Err(reason) = model::check(&inputs) {
            report.count(reason, 1);
            continue;
        }
        // Under a limit, a put that nobody saw may still have evicted another.
        if limits.is_empty() {
            model::drop_unseen(&mut inputs);
        }
        if !inputs.iter().any(Input::depends_on_state) {
            report.count("rows not searched: no response depends on the order", 1);
            continue;
        }
        let row = name;
        problems.push(Problem {
            table,
            row,
            inputs,
            limits,
        });
    }
    problems
}

#[cfg(test)]
mod porcupine_tests;
#[cfg(test)]
mod tests;
