//! O6: every acknowledged write is visible, superseded by a higher commit timestamp, evicted or expired.
//! Raising a TTL excuses nothing, so this covers backfill (R10).
//!
//! ```text
//! a read in region r      reflects every write that r acknowledged before the read was called
//! a final state           reflects every write that any region acknowledged
//! ```
//! Conversely, every visible value must come from a write that was not certainly overwritten or expired.

use crate::history::{Family, FinalState, Octets, Outcome, SeenRow};
use crate::writes::{Anomaly, Coordinate, RowRead, RowWrites, Write};
use crate::{Evidence, Report};
use std::collections::{BTreeSet, HashMap};

const PROPERTY: &str = "O6 acknowledged";

/// Checks every read and every final state.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for read in evidence.history.row_reads(&evidence.writes) {
        check_read(evidence, &read, report);
        check_expiry(evidence, &read, report);
    }
    for state in evidence.finals {
        check_final(evidence, state, report);
    }
}

fn check_read(evidence: &Evidence<'_>, read: &RowRead<'_>, report: &mut Report) {
    let here = &read.operation.region;
    let call = read.operation.call;
    let returned = read.operation.end();
    let known = |w: &Write<'_>| w.certain && w.operation.region == *here && w.operation.end() < call;
    let possible = |w: &Write<'_>| w.operation.call <= returned;
    let anomaly = read_anomalies(evidence, read, &known, &possible);
    report.count("row reads compared with acknowledged writes", 1);
    for (at, anomaly) in anomaly {
        let what = describe(&read.operation.table, read.row, &at, &anomaly);
        report.add_finding(
            PROPERTY,
            format!("operation {} in {here}: {what}", read.operation.id),
            operations(&anomaly).into_iter().chain([read.operation.id]),
        );
    }
}

fn check_expiry(evidence: &Evidence<'_>, read: &RowRead<'_>, report: &mut Report) {
    let operation = read.operation;
    let Some(row) = evidence.writes.row(&operation.table, read.row) else {
        return;
    };
    for at in row.coordinates().filter(|at| read.selects(at)) {
        let family = evidence.history.family(&operation.table, at.0);
        if !family.is_some_and(|family| evidence.plan.has_expired(family, at.2, operation.call)) {
            continue;
        }
        report.count("expired cells looked for", 1);
        if read.shows(at).is_some() {
            let what = format!(
                "operation {} shows the expired cell {:?} {at:?}",
                operation.id, read.row
            );
            report.add_finding(PROPERTY, what, [operation.id]);
        }
    }
}

/// The anomalies in one row read, given which writes are certainly applied (`known`) and which may be (`possible`).
pub(crate) fn read_anomalies<'a>(
    evidence: &Evidence<'a>,
    read: &RowRead<'a>,
    known: &dyn Fn(&Write<'a>) -> bool,
    possible: &dyn Fn(&Write<'a>) -> bool,
) -> Vec<(Coordinate<'a>, Anomaly)> {
    let empty = RowWrites::default();
    let row = evidence.writes.row(&read.operation.table, read.row).unwrap_or(&empty);
    let mut anomaly = Vec::new();
    for cell in read.cells {
        let at = cell.coordinate();
        let found = evidence
            .writes
            .check_coordinate(row, &at, Some(&cell.value), known, possible);
        anomaly.extend(found.map(|w| (at, w)));
    }
    for at in row
        .coordinates()
        .filter(|at| read.selects(at) && read.shows(at).is_none())
    {
        let family = evidence.history.family(&read.operation.table, at.0);
        let expires = family.is_some_and(|family| evidence.plan.may_have_expired(family, at.2, read.operation.end()));
        if expires || beyond_limit(row, family, at) {
            continue;
        }
        anomaly.extend(
            evidence
                .writes
                .check_coordinate(row, at, None, known, possible)
                .map(|w| (*at, w)),
        );
    }
    anomaly
}

fn check_final(evidence: &Evidence<'_>, state: &FinalState, report: &mut Report) {
    for table in &state.tables {
        let shown: HashMap<&Octets, &SeenRow> = table.rows.iter().map(|row| (&row.row, row)).collect();
        let rows: BTreeSet<&Octets> = evidence
            .writes
            .rows()
            .filter(|(name, _, _)| *name == table.table)
            .map(|(_, row, _)| row)
            .chain(shown.keys().copied())
            .collect();
        // Skip tables that this region does not have.
        let settings = evidence.history.table(&table.table);
        if settings.is_some_and(|settings| !settings.regions.contains(&state.region)) {
            continue;
        }
        for row in rows {
            check_final_row(evidence, state, &table.table, row, shown.get(row).copied(), report);
        }
    }
}

fn check_final_row(
    evidence: &Evidence<'_>,
    state: &FinalState,
    table: &str,
    row: &Octets,
    shown: Option<&SeenRow>,
    report: &mut Report,
) {
    let known = |w: &Write<'_>| w.certain;
    let possible = |w: &Write<'_>| w.operation.outcome != Outcome::Fail;
    let empty = RowWrites::default();
    let writes = evidence.writes.row(table, row).unwrap_or(&empty);
    let mut find = |at: &Coordinate<'_>, anomaly: Anomaly| {
        let what = describe(table, row, at, &anomaly);
        report.add_finding(
            PROPERTY,
            format!("at the end {}: {what}", state.region),
            operations(&anomaly),
        );
    };
    let cells = shown.map_or(&[][..], |row| &row.cells);
    let mut compared = 0;
    for cell in cells {
        let at = cell.coordinate();
        compared += 1;
        if let Some(anomaly) = evidence
            .writes
            .check_coordinate(writes, &at, Some(&cell.value), &known, &possible)
        {
            find(&at, anomaly);
        }
    }
    let present: BTreeSet<Coordinate<'_>> = cells.iter().map(|cell| cell.coordinate()).collect();
    for at in writes.coordinates().filter(|at| !present.contains(at)) {
        let family = evidence.history.family(table, at.0);
        let expired = family
            .and_then(Family::strictest_ttl_micros)
            .is_some_and(|ttl| at.2.saturating_add(ttl) <= state.now_micros);
        if expired || beyond_limit(writes, family, at) {
            continue;
        }
        compared += 1;
        if let Some(anomaly) = evidence.writes.check_coordinate(writes, at, None, &known, &possible) {
            find(at, anomaly);
        }
    }
    report.count("final-state cells compared with acknowledged writes", compared);
}

/// Whether enough newer versions were written that they may have evicted the cell (R11). Whether they did depends on
/// the commit order, which the linearizability check and the oracle take into account.
pub(crate) fn beyond_limit(row: &RowWrites<'_>, family: Option<&Family>, at: &Coordinate<'_>) -> bool {
    family
        .and_then(Family::strictest_limit)
        .is_some_and(|n| row.versions_above(at) >= n as usize)
}

pub(crate) fn describe(table: &str, row: &Octets, at: &Coordinate<'_>, anomaly: &Anomaly) -> String {
    let place = format!("{table} {:?} {}:{:?}@{}", row, at.0, at.1, at.2);
    match anomaly {
        Anomaly::NeverWritten => format!("{place} shows a value that was never written there"),
        Anomaly::Stale(put, by) => format!("{place} shows the value of {put}, which {by} certainly supersedes"),
        Anomaly::Lost(put) => {
            format!("{place} shows nothing; {put} was acknowledged and nothing later can have hidden it")
        }
    }
}

pub(crate) fn operations(anomaly: &Anomaly) -> Vec<u64> {
    match anomaly {
        Anomaly::NeverWritten => Vec::new(),
        Anomaly::Stale(put, by) => vec![*put, *by],
        Anomaly::Lost(put) => vec![*put],
    }
}
