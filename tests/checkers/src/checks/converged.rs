//! O5: after quiescence all regions have the same content, and it matches the oracle (`tests/oracle`).
//!
//! Regions are compared cell by cell, including commit timestamps where known, and by the servers' digests. The oracle
//! predicts a row exactly if all of its entries are known, from one of two sources:
//!
//! - The Raft logs, for every row of a table that has `decided` and `retention` records.
//! - The clients' operations, for a row whose writes were all acknowledged. Their commit timestamps must be known, or
//!   the writes to each coordinate must be sequential, so that any increasing timestamps give the same result. Under a
//!   version limit that holds for all writes of the row, and the limit must never change.
//!
//! Other rows are covered only by O6.

use crate::history::{Action, Cell, FinalState, Mutation, Octets, Operation, Seen, SeenRow, TableState};
use crate::history::{CommitTs as HistoryCommitTs, Timestamps};
use crate::history::{Family, Retention, RetentionChange};
use crate::writes::{Coordinate, RowWrites, Write, normalised};
use crate::{Evidence, Report};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::row_entry::{OwnedScope, RowEntry, VersionLimit};
use tidemark_base::{CommitTs, FamilyId, FamilySettings, Hlc, RegionId, RowRange, TableSchema, TimestampRange};
use tidemark_oracle::Oracle;

const PROPERTY: &str = "O5 converged";

/// Compares the regions with each other, and the first with the oracle.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for table in evidence.history.run().iter().flat_map(|run| &run.tables) {
        let mut states: Vec<(&FinalState, &TableState)> = Vec::new();
        for state in evidence
            .finals
            .iter()
            .filter(|state| table.regions.contains(&state.region))
        {
            match state.tables.iter().find(|t| t.table == table.name) {
                Some(shown) => states.push((state, shown)),
                None => report.add_finding(
                    PROPERTY,
                    format!("{} has no final state of {}", state.region, table.name),
                    [],
                ),
            }
        }
        for pair in states.windows(2) {
            report.count("pairs of regions compared", 1);
            let (east, a) = pair[0];
            let (west, b) = pair[1];
            compare(&east.region, a, &west.region, b, report);
        }
        if let Some((state, shown)) = states.first() {
            compare_with_oracle(evidence, &table.name, state, shown, report);
            within_limits(&table.families, shown, report);
        }
    }
}

fn compare(region_a: &str, a: &TableState, region_b: &str, b: &TableState, report: &mut Report) {
    let table = &a.table;
    let rows_a = rows(a);
    let rows_b = rows(b);
    let keys: BTreeSet<&Octets> = rows_a.keys().chain(rows_b.keys()).copied().collect();
    report.count("rows compared between regions", keys.len() as u64);
    for key in keys {
        let empty = Vec::new();
        let cells = |rows: &BTreeMap<&Octets, &Vec<Cell>>| -> Vec<Cell> {
            let mut cells = (*rows.get(key).unwrap_or(&&empty)).clone();
            cells.sort();
            cells
        };
        let left = cells(&rows_a);
        let right = cells(&rows_b);
        let differs = left.iter().zip(&right).find(|(l, r)| !same(l, r));
        if left.len() != right.len() || differs.is_some() {
            let only = left.iter().find(|l| !right.iter().any(|r| same(l, r)));
            let other = right.iter().find(|r| !left.iter().any(|l| same(l, r)));
            let what = format!(
                "{table} {key:?} differs: {region_a} has {}, {region_b} has {}",
                shown(only),
                shown(other)
            );
            report.add_finding(PROPERTY, what, []);
        }
    }
    for (name, a, b) in [
        ("content", &a.content_hash, &b.content_hash),
        ("commit timestamp", &a.commit_ts_hash, &b.commit_ts_hash),
    ] {
        if let (Some(left), Some(right)) = (a, b) {
            report.count("digests compared", 1);
            if left != right {
                let what = format!("{table}: the {name} digests of {region_a} and {region_b} differ: {left}, {right}");
                report.add_finding(PROPERTY, what, []);
            }
        }
    }
}

fn rows(state: &TableState) -> BTreeMap<&Octets, &Vec<Cell>> {
    state.rows.iter().map(|row: &SeenRow| (&row.row, &row.cells)).collect()
}

fn same(a: &Cell, b: &Cell) -> bool {
    let commit_timestamps = match (a.commit_ts, b.commit_ts) {
        (Some(a), Some(b)) => a == b,
        _ => true,
    };
    a.coordinate() == b.coordinate() && a.value == b.value && commit_timestamps
}

fn shown(cell: Option<&Cell>) -> String {
    cell.map_or("nothing more".to_owned(), |c| {
        format!("{}:{:?}@{} = {:?}", c.family, c.qualifier, c.timestamp, c.value)
    })
}

/// The oracle knows only the limit entries that were committed, so it would miss a setting that produced none.
fn within_limits(families: &[Family], state: &TableState, report: &mut Report) {
    for row in &state.rows {
        let mut versions: BTreeMap<(&str, &Octets), u32> = BTreeMap::new();
        for cell in &row.cells {
            *versions.entry((&cell.family, &cell.qualifier)).or_default() += 1;
        }
        for ((name, qualifier), count) in versions {
            let family = families.iter().find(|family| family.name == name);
            if let Some(limit) = family
                .and_then(|family| family.max_versions)
                .filter(|limit| count > *limit)
            {
                let (table, row) = (&state.table, &row.row);
                let what = format!("{table} {row:?} {name}:{qualifier:?} has {count} versions, the limit is {limit}");
                report.add_finding(PROPERTY, what, []);
            }
        }
    }
}

fn compare_with_oracle(
    evidence: &Evidence<'_>,
    table: &str,
    state: &FinalState,
    shown: &TableState,
    report: &mut Report,
) {
    let schema = schema(evidence, table);
    let rows_shown = rows(shown);
    for (name, oracle) in oracles(evidence, table, &rows_shown) {
        report.count("rows compared with the oracle", 1);
        let expected: BTreeMap<(FamilyId, Bytes, i64), Bytes> = oracle
            .visible(&schema, state.now_micros)
            .into_iter()
            .map(|cell| ((cell.family, cell.qualifier, cell.timestamp), cell.value))
            .collect();
        let cells = rows_shown.get(name).map_or(&[][..], |cells| &cells[..]);
        let actual: BTreeMap<(FamilyId, Bytes, i64), Bytes> = cells
            .iter()
            .map(|cell| {
                (
                    (id(&cell.family), bytes(&cell.qualifier), cell.timestamp),
                    bytes(&cell.value),
                )
            })
            .collect();
        if expected != actual {
            let what = format!(
                "{table} {name:?} in {}: {} cells, the oracle has {}",
                state.region,
                actual.len(),
                expected.len()
            );
            let lost = expected.iter().find(|(at, value)| actual.get(at) != Some(value));
            let more = actual.iter().find(|(at, value)| expected.get(at) != Some(value));
            report.add_finding(PROPERTY, format!("{what}; expected {lost:?}, shown {more:?}"), []);
        }
    }
}

/// An oracle for each row whose entries are all known.
fn oracles<'a>(
    evidence: &Evidence<'a>,
    table: &str,
    shown: &BTreeMap<&'a Octets, &Vec<Cell>>,
) -> BTreeMap<&'a Octets, Oracle> {
    let history = evidence.history;
    if !history.decided.iter().any(|decided| decided.table == table) {
        let rows = evidence.writes.rows().filter(|(of, _, _)| *of == table);
        return rows
            .filter_map(|(_, name, row)| Some((name, row_entries(evidence, table, name, row)?)))
            .collect();
    }
    // A row that is in no log must be empty.
    let mut oracles: BTreeMap<&Octets, Oracle> = shown.keys().map(|name| (*name, Oracle::new())).collect();
    for decided in history.decided.iter().filter(|decided| decided.table == table) {
        let oracle = oracles.entry(&decided.row).or_default();
        let (puts, _) = normalised(&decided.mutations);
        add(oracle, &decided.row, &decided.mutations, &puts, decided.commit_ts);
    }
    for retention in history.retention.iter().filter(|retention| retention.table == table) {
        let entry = retention_entry(retention);
        oracles.values_mut().for_each(|oracle| oracle.add(entry.clone()));
    }
    oracles
}

fn retention_entry(retention: &Retention) -> RowEntry {
    let (start, end) = (bytes(&retention.start), retention.end.as_ref().map(bytes));
    let (family, commit_ts) = (id(&retention.family), base_commit_ts(retention.commit_ts));
    match retention.change {
        RetentionChange::MaxVersions(max_versions) => RowEntry::Limit(VersionLimit {
            rows: RowRange { start, end },
            family,
            max_versions,
            commit_ts,
        }),
        RetentionChange::ExpiredThrough(to) => RowEntry::Tombstone {
            row: start,
            scope: OwnedScope::RowRange {
                end,
                family: Some(family),
            },
            timestamps: TimestampRange { from: i64::MIN, to },
            commit_ts,
        },
    }
}

/// An oracle for the row, if every write was acknowledged and either its commit timestamp or its order is known.
fn row_entries(evidence: &Evidence<'_>, table: &str, name: &Octets, row: &RowWrites<'_>) -> Option<Oracle> {
    let with_commit_ts = row.writes.iter().all(|write| write.operation.commit_ts.is_some());
    if !row.writes.iter().all(|write| write.certain) || !(with_commit_ts || totally_ordered(evidence, row)) {
        return None;
    }
    let mut oracle = Oracle::new();
    for family in row
        .families()
        .into_iter()
        .filter_map(|name| evidence.history.family(table, name))
    {
        if family.ttl_micros_min.is_some() || family.max_versions_min.is_some() {
            return None;
        }
        let before = |pair: &[Write<'_>]| evidence.writes.before(pair[0].operation, pair[1].operation);
        if family.max_versions.is_some() && !(with_commit_ts || row.writes.windows(2).all(before)) {
            return None;
        }
        oracle.add(RowEntry::Limit(VersionLimit {
            rows: RowRange::all(),
            family: id(&family.name),
            max_versions: family.max_versions,
            commit_ts: CommitTs::MIN,
        }));
    }
    // Writes are sorted by call time, which is consistent with their real-time order.
    for (place, write) in (1..).zip(&row.writes) {
        let by_place = HistoryCommitTs {
            epoch: 0,
            hlc: place,
            region: 1,
        };
        let commit_ts = write.operation.commit_ts.filter(|_| with_commit_ts).unwrap_or(by_place);
        add(&mut oracle, name, mutations(write.operation)?, &write.puts, commit_ts);
    }
    Some(oracle)
}

/// Whether the writes to each coordinate are totally ordered. The order is transitive, so adjacent pairs suffice.
fn totally_ordered(evidence: &Evidence<'_>, row: &RowWrites<'_>) -> bool {
    row.coordinates().all(|at| {
        let meeting: Vec<_> = row.touching(at).collect();
        let before = |pair: &[&Write<'_>]| evidence.writes.before(pair[0].operation, pair[1].operation);
        meeting.windows(2).all(before)
    })
}

/// Adds one row mutation. `puts` must be normalised (R5).
fn add(
    oracle: &mut Oracle,
    name: &Octets,
    mutations: &[Mutation],
    puts: &BTreeMap<Coordinate<'_>, &Octets>,
    commit_ts: HistoryCommitTs,
) {
    let tombstones = mutations
        .iter()
        .filter_map(|mutation| tombstone(name, mutation, commit_ts));
    tombstones.for_each(|row_entry| oracle.add(row_entry));
    puts.iter()
        .for_each(|(at, value)| oracle.add(cell(name, at, value, commit_ts)));
}

/// The mutations that an acknowledged operation applied, if they share one commit timestamp.
fn mutations(operation: &Operation) -> Option<&[Mutation]> {
    match (&operation.action, &operation.seen) {
        (Action::Write { mutations }, _) => Some(mutations),
        (Action::CheckAndMutate { on_match, .. }, Some(Seen::Matched(true))) => Some(on_match),
        (Action::CheckAndMutate { on_mismatch, .. }, Some(Seen::Matched(false))) => Some(on_mismatch),
        (Action::Increment { .. } | Action::Append { .. }, _) => Some(&[]),
        // A range delete gets a separate commit timestamp in each tablet.
        _ => None,
    }
}

/// The tombstone of a delete; `None` for a put.
fn tombstone(row: &Octets, mutation: &Mutation, commit_ts: HistoryCommitTs) -> Option<RowEntry> {
    let (scope, timestamps) = match mutation {
        Mutation::Put { .. } => return None,
        Mutation::DeleteColumn {
            family,
            qualifier,
            timestamps,
        } => {
            let (family, qualifier) = (id(family), bytes(qualifier));
            (OwnedScope::Column { family, qualifier }, timestamps)
        }
        Mutation::DeleteFamily { family, timestamps } => (OwnedScope::Family { family: id(family) }, timestamps),
        Mutation::DeleteRow { timestamps } => (OwnedScope::Row, timestamps),
    };
    let Timestamps { from, to } = *timestamps;
    Some(RowEntry::Tombstone {
        row: bytes(row),
        scope,
        timestamps: TimestampRange { from, to },
        commit_ts: base_commit_ts(commit_ts),
    })
}

fn cell(row: &Octets, at: &Coordinate<'_>, value: &Octets, commit_ts: HistoryCommitTs) -> RowEntry {
    RowEntry::Cell {
        row: bytes(row),
        family: id(at.0),
        qualifier: bytes(at.1),
        timestamp: at.2,
        commit_ts: base_commit_ts(commit_ts),
        value: bytes(value),
    }
}

fn schema(evidence: &Evidence<'_>, table: &str) -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    for family in evidence.history.table(table).iter().flat_map(|table| &table.families) {
        let mut settings = FamilySettings::new(&family.name, 0);
        settings.ttl_micros = family.ttl_micros;
        schema.families.push(settings);
    }
    schema
}

fn id(family: &str) -> FamilyId {
    FamilyId::derive(family, 0)
}

fn bytes(octets: &Octets) -> Bytes {
    Bytes::copy_from_slice(&octets.0)
}

fn base_commit_ts(commit_ts: HistoryCommitTs) -> CommitTs {
    CommitTs {
        epoch: commit_ts.epoch,
        hlc: Hlc(commit_ts.hlc),
        region: RegionId(commit_ts.region),
    }
}
