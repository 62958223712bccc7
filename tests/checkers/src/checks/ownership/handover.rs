//! The guarantees of a planned change of the owner (R22): to its clients, the owners act as one region.

use super::{HANDED_OVER, LATE, MOVED_COUNTER, Owners};
use crate::checks::acknowledged::{describe, operations, read_anomalies};
use crate::checks::linearizable::model::{Input, Model};
use crate::checks::linearizable::search::{Verdict, search};
use crate::history::{Action, Nanos, Octets, Operation, Outcome};
use crate::writes::{RowRead, Write};
use crate::{Evidence, Report};
use std::collections::{BTreeMap, BTreeSet};

const PROPERTY: &str = "O9 handover";

/// Checks the order of the primaries' writes, and the reads at each primary.
pub(super) fn check_primaries(evidence: &Evidence<'_>, owners: &Owners, report: &mut Report) {
    let with_epoch = |op| Some((op, primary_epoch(op, owners)?));
    let writes: Vec<(&Operation, u32)> = evidence.history.operations.iter().filter_map(with_epoch).collect();
    // The first acknowledged write of a region as primary in a later epoch than this one.
    let successor = |epoch: u32, wanted: &dyn Fn(&Operation) -> bool| {
        let later = writes.iter().filter(|(op, of)| *of > epoch && wanted(op));
        later.map(|(op, _)| *op).min_by_key(|op| op.end())
    };
    for (write, epoch) in &writes {
        let precedes = |op: &Operation| op.region != write.region && op.end() < write.call;
        let Some(first) = successor(*epoch, &precedes) else {
            continue;
        };
        if owners.is_forced(write.call, write.end()) {
            report.count(LATE, 1);
        } else {
            let (old, new) = (&write.region, &first.region);
            let what = format!("{old} took a write in epoch {epoch} after {new} had acknowledged one in a later epoch");
            report.add_finding(PROPERTY, what, [first.id, write.id]);
        }
    }

    let epochs: BTreeMap<u64, u32> = writes.iter().map(|(op, epoch)| (op.id, *epoch)).collect();
    for read in evidence.history.row_reads(&evidence.writes) {
        let reader = read.operation;
        let known = |write: &Write<'_>| {
            let is_here = |op: &Operation| op.region == reader.region && op.end() < reader.call;
            let write = write.operation;
            let epoch = epochs.get(&write.id).filter(|_| write.region != reader.region);
            epoch.is_some_and(|epoch| successor(*epoch, &is_here).is_some())
                && !owners.is_forced(write.call, reader.end())
        };
        let row = evidence.writes.row(&reader.table, read.row);
        if !row.is_some_and(|row| row.writes.iter().any(&known)) {
            continue;
        }
        report.count(HANDED_OVER, 1);
        let possible = |write: &Write<'_>| write.operation.call <= reader.end();
        for (at, anomaly) in read_anomalies(evidence, &read, &known, &possible) {
            let what = describe(&reader.table, read.row, &at, &anomaly);
            let what = format!("operation {} in the new primary {}: {what}", reader.id, reader.region);
            report.add_finding(PROPERTY, what, operations(&anomaly).into_iter().chain([reader.id]));
        }
    }
}

/// The epoch of an acknowledged write, if the table was certainly active-passive for it.
fn primary_epoch(operation: &Operation, owners: &Owners) -> Option<u32> {
    let commit_ts = operation.commit_ts.filter(|_| operation.outcome == Outcome::Ok)?;
    let candidates = owners.candidates(&operation.region, &operation.row, commit_ts);
    let is_passive = candidates.iter().all(|tenure| tenure.active_passive);
    is_passive.then_some(commit_ts.epoch)
}

/// Searches for an order of a row's conditional writes that explains their responses and the row's final value.
pub(super) fn check_conditional(evidence: &Evidence<'_>, row: &Octets, owners: &Owners, report: &mut Report) {
    let all = evidence.history.operations.iter();
    let writes: Vec<&Operation> = all.filter(|op| op.row == *row && op.may_write()).collect();
    let (Some(first), Some(state)) = (writes.first(), evidence.finals.first()) else {
        return;
    };
    if owners.is_forced(first.call, writes.iter().map(|op| op.end()).max().unwrap_or(0)) {
        report.count("conditional rows not searched: a forced failover", 1);
        return;
    }
    let (latest, column) = (None, None);
    let (action, end) = (Action::Read { latest, column }, Nanos::MAX - 1);
    let last = Operation {
        returned: Some(end),
        outcome: Outcome::Ok,
        ..Operation::begun(u64::MAX, 0, &state.region, &first.table, &row.0, action, end)
    };
    let mut rows = state.tables.iter().flat_map(|table| &table.rows);
    let read = RowRead {
        operation: &last,
        row,
        cells: rows.find(|seen| seen.row == *row).map_or(&[], |seen| &seen.cells[..]),
        latest: None,
        column: None,
    };
    let mut inputs: Vec<Input<'_>> = writes.iter().map(|op| Input::write(op)).collect();
    inputs.push(Input::read(&read));

    let committed = evidence.history.decided.iter().filter(|write| write.row == *row);
    let regions: BTreeSet<&str> = committed.map(|write| &*write.region).collect();
    report.count(MOVED_COUNTER, u64::from(regions.len() > 1));
    report.count("conditional writes checked for linearizability", writes.len() as u64);
    match search(&mut Model::new(&inputs), &inputs, evidence.plan.search_steps_max) {
        Verdict::Linearizable => {}
        Verdict::Undecided => report.add_finding(PROPERTY, format!("{row:?} is too long to search"), []),
        Verdict::Violated { stuck, .. } if stuck == last.id => {
            let what = format!("{row:?} ends with {:?}, which its writes do not explain", read.cells);
            report.add_finding(PROPERTY, what, writes.iter().map(|op| op.id));
        }
        Verdict::Violated { stuck, concurrent } => {
            let what = format!("{row:?}: no order of the conditional writes in {regions:?} explains {stuck}");
            report.add_finding(PROPERTY, what, [stuck].into_iter().chain(concurrent));
        }
    }
}
