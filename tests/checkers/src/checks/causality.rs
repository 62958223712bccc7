//! O8: if a client reads x in region r and then writes y there, y supersedes x everywhere. This needs no clock, because
//! a region's commit timestamps exceed those of everything that it has returned (R7).
//!
//! ```text
//! region r   |--- read returns x ---|
//!                                     |--- y overwrites x ---|                so x < y
//! any final state                                                             must not contain x
//! any one region                      a read returns y, a later one x         must not happen
//! region r                            y is acknowledged, a later read x       must not happen
//! ```
//! Each value identifies its write, so a read identifies the writes that it observed. Values that two operations wrote
//! are ignored.

use crate::history::{Nanos, Octets, Operation};
use crate::writes::{Coordinate, RowRead, RowWrites, Write};
use crate::{Evidence, Report};
use std::collections::{BTreeMap, HashMap};

const PROPERTY: &str = "O8 causality";

type Authors<'a, 'w> = HashMap<(Coordinate<'a>, &'a Octets), &'w Write<'a>>;

/// A read that observed a write at a coordinate.
struct Observation<'a> {
    read: &'a Operation,
    author: u64,
}

/// The writes that certainly supersede a write.
struct Superseded<'w> {
    /// One of them.
    by: u64,
    /// For each region, the earliest time at which one of them was visible there, and its ID.
    hidden: BTreeMap<&'w str, (Nanos, u64)>,
}

/// For each write and region, the earliest time at which the region acknowledged or returned it.
type VisibleSince<'w> = BTreeMap<u64, BTreeMap<&'w str, Nanos>>;

/// Checks every row.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let mut reads: BTreeMap<(&str, &Octets), Vec<RowRead<'_>>> = BTreeMap::new();
    for read in evidence.history.row_reads(&evidence.writes) {
        reads.entry((&read.operation.table, read.row)).or_default().push(read);
    }
    for (table, name, row) in evidence.writes.rows() {
        let authors = row.authors();
        let reads = reads.get(&(table, name)).map_or(&[][..], |reads| reads);
        check_row(evidence, table, name, row, &authors, reads, report);
    }
}

fn check_row<'a>(
    evidence: &Evidence<'a>,
    table: &str,
    name: &Octets,
    row: &RowWrites<'a>,
    authors: &Authors<'a, '_>,
    reads: &[RowRead<'a>],
    report: &mut Report,
) {
    let mut observations: BTreeMap<Coordinate<'a>, Vec<Observation<'a>>> = BTreeMap::new();
    for read in reads {
        for cell in read.cells {
            let at = cell.coordinate();
            if let Some(author) = authors.get(&(at, &cell.value)) {
                let author = author.operation.id;
                let read = read.operation;
                observations.entry(at).or_default().push(Observation { read, author });
            }
        }
    }
    for at in row.coordinates() {
        let Some(seen) = observations.get(at) else {
            continue;
        };
        let superseded = superseded(row, at, seen, report);
        if superseded.is_empty() {
            continue;
        }
        let place = describe_place(table, name, at);
        check_finals(evidence, table, name, at, authors, &superseded, report);
        check_reads(seen, &superseded, &place, report);
    }
}

fn visible_since<'w>(row: &'w RowWrites<'_>, at: &Coordinate<'_>, seen: &[Observation<'w>]) -> VisibleSince<'w> {
    let writes = row.writes.iter().filter(|w| w.certain && w.touches(at));
    let acknowledged = writes.map(|w| (w.operation.id, w.operation));
    let shown = seen.iter().map(|observation| (observation.author, observation.read));
    let mut visible_since = VisibleSince::new();
    for (write, operation) in acknowledged.chain(shown) {
        let since = visible_since
            .entry(write)
            .or_default()
            .entry(&*operation.region)
            .or_insert(Nanos::MAX);
        *since = operation.end().min(*since);
    }
    visible_since
}

/// Maps each write that was read in a region before another was called there to the writes that supersede it.
fn superseded<'w>(
    row: &'w RowWrites<'_>,
    at: &Coordinate<'_>,
    seen: &[Observation<'w>],
    report: &mut Report,
) -> BTreeMap<u64, Superseded<'w>> {
    let visible_since = visible_since(row, at, seen);
    let mut all: BTreeMap<u64, Superseded<'w>> = BTreeMap::new();
    for later in row.writes.iter().filter(|w| w.certain && w.touches(at)) {
        let by = later.operation.id;
        for observation in seen {
            let first =
                observation.read.region == later.operation.region && observation.read.end() < later.operation.call;
            if !first || observation.author == by {
                continue;
            }
            report.count("causally ordered writes", 1);
            let hidden = BTreeMap::new();
            let superseded = all.entry(observation.author).or_insert(Superseded { by, hidden });
            for (region, since) in visible_since.get(&by).into_iter().flatten() {
                let first = superseded.hidden.entry(*region).or_insert((*since, by));
                *first = (*first).min((*since, by));
            }
        }
    }
    all
}

fn describe_place(table: &str, name: &Octets, at: &Coordinate<'_>) -> String {
    format!("{table} {name:?} {}:{:?}@{}", at.0, at.1, at.2)
}

fn check_finals(
    evidence: &Evidence<'_>,
    table: &str,
    name: &Octets,
    at: &Coordinate<'_>,
    authors: &Authors<'_, '_>,
    superseded: &BTreeMap<u64, Superseded<'_>>,
    report: &mut Report,
) {
    let place = describe_place(table, name, at);
    for state in evidence.finals {
        let rows = state.tables.iter().filter(|t| t.table == table).flat_map(|t| &t.rows);
        let cells = rows.filter(|row| row.row == *name).flat_map(|row| &row.cells);
        for cell in cells.filter(|cell| cell.coordinate() == *at) {
            let author = authors.get(&(cell.coordinate(), &cell.value)).map(|w| w.operation.id);
            if let Some((x, y)) = author.and_then(|x| Some((x, superseded.get(&x)?.by))) {
                let what = format!(
                    "at the end {} shows at {place} the value of {x}, which {y} read before it wrote",
                    state.region
                );
                report.add_finding(PROPERTY, what, [x, y]);
            }
        }
    }
}

/// Once y is visible or acknowledged in a region, x must never reappear there.
fn check_reads(seen: &[Observation<'_>], superseded: &BTreeMap<u64, Superseded<'_>>, place: &str, report: &mut Report) {
    for back in seen {
        let (region, x) = (&back.read.region, back.author);
        let hidden = superseded
            .get(&x)
            .and_then(|superseded| superseded.hidden.get(&**region));
        if let Some((_, y)) = hidden.filter(|(since, _)| *since < back.read.call) {
            let what =
                format!("{region} shows at {place} the value of {x} again after that of {y}, which supersedes it");
            report.add_finding(PROPERTY, what, [x, *y, back.read.id]);
        }
    }
}
