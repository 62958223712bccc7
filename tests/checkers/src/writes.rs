//! Indexes a history's writes by row and decides what a read may return.
//!
//! Commit timestamps decide conflicts (R2), but clients usually do not see them. Two writes are ordered in three cases:
//!
//! ```text
//! both commit timestamps are in the history  their order
//! one region, a ended before b was called    a < b: commit timestamps increase along a tablet's log (O4)
//! two regions, a ended `margin` before b     a < b: the clocks differ by less than the margin (R8)
//! ```
//! Otherwise either write may win. An anomaly is reported only if no order allows the observation.

use crate::history::{Action, Cell, Column, Mutation, Nanos, Octets, Operation, Outcome, Seen, Timestamps};
use crate::plan::Plan;
use crate::read::History;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A cell's family, qualifier and timestamp.
pub type Coordinate<'a> = (&'a str, &'a Octets, i64);

/// The known effect of one write on one row.
#[derive(Clone, Debug)]
pub struct Write<'a> {
    /// The operation.
    pub operation: &'a Operation,
    /// Whether it was acknowledged and, if conditional, its branch is known.
    pub certain: bool,
    /// Cells that it puts, normalised (R5).
    pub puts: BTreeMap<Coordinate<'a>, &'a Octets>,
    /// Its deletes.
    pub deletes: Vec<Delete<'a>>,
    /// Columns in which it may have put an unknown cell: an increment or append without a response.
    pub unseen: Vec<&'a Column>,
}

/// A delete within a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delete<'a> {
    family: Option<&'a str>,
    qualifier: Option<&'a Octets>,
    timestamps: Timestamps,
}

impl Delete<'_> {
    /// Whether it covers the coordinate.
    pub fn covers(&self, at: &Coordinate<'_>) -> bool {
        self.family.is_none_or(|family| family == at.0)
            && self.qualifier.is_none_or(|qualifier| qualifier == at.1)
            && self.timestamps.contains(at.2)
    }
}

impl<'a> Write<'a> {
    /// Whether it puts or deletes the coordinate.
    pub fn touches(&self, at: &Coordinate<'_>) -> bool {
        self.puts.contains_key(at) || self.deletes_at(at)
    }

    /// Whether it deletes the coordinate.
    pub fn deletes_at(&self, at: &Coordinate<'_>) -> bool {
        self.deletes.iter().any(|delete| delete.covers(at))
    }

    fn new(operation: &'a Operation, certain: bool) -> Write<'a> {
        Write {
            operation,
            certain,
            puts: BTreeMap::new(),
            deletes: Vec::new(),
            unseen: Vec::new(),
        }
    }

    fn of_mutations(operation: &'a Operation, certain: bool, mutations: &'a [Mutation]) -> Write<'a> {
        let mut write = Write::new(operation, certain);
        (write.puts, write.deletes) = normalised(mutations);
        write
    }
}

/// The puts and deletes of a row mutation.
pub type Normalised<'a> = (BTreeMap<Coordinate<'a>, &'a Octets>, Vec<Delete<'a>>);

/// Normalises a row mutation (R5): a put replaces an earlier put, and a delete removes the earlier puts that it covers.
pub fn normalised(mutations: &[Mutation]) -> Normalised<'_> {
    let (mut puts, mut deletes) = (BTreeMap::new(), Vec::new());
    for mutation in mutations {
        let delete = match mutation {
            Mutation::Put {
                family,
                qualifier,
                timestamp,
                value,
            } => {
                puts.insert((&**family, qualifier, *timestamp), value);
                continue;
            }
            Mutation::DeleteColumn {
                family,
                qualifier,
                timestamps,
            } => Delete {
                family: Some(family),
                qualifier: Some(qualifier),
                timestamps: *timestamps,
            },
            Mutation::DeleteFamily { family, timestamps } => Delete {
                family: Some(family),
                qualifier: None,
                timestamps: *timestamps,
            },
            Mutation::DeleteRow { timestamps } => Delete {
                family: None,
                qualifier: None,
                timestamps: *timestamps,
            },
        };
        puts.retain(|at, _| !delete.covers(at));
        deletes.push(delete);
    }
    (puts, deletes)
}

/// The writes of one row.
#[derive(Clone, Debug, Default)]
pub struct RowWrites<'a> {
    /// Sorted by call time.
    pub writes: Vec<Write<'a>>,
    /// Maps a coordinate to its writes, as an index into `put_lists`. The indirection lets a lookup use a short-lived
    /// key.
    puts: BTreeMap<Coordinate<'a>, usize>,
    put_lists: Vec<Vec<usize>>,
    /// Indexes of the writes with deletes.
    deletes: Vec<usize>,
    /// Indexes of the writes with unknown cells.
    unseen: Vec<usize>,
}

/// An impossible observation at a coordinate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// No operation wrote the value there.
    NeverWritten,
    /// The first operation's value is visible although the second certainly overwrote or deleted it.
    Stale(u64, u64),
    /// Neither the operation's value nor a newer one is visible.
    Lost(u64),
}

/// How long a write must end before a write in another region begins to certainly have the lower commit timestamp.
#[derive(Clone, Copy, Debug, Default)]
pub struct Margins {
    /// The general margin.
    pub always: Nanos,
    /// The margin for operations that ended before `calm_until`.
    pub calm: Nanos,
    /// The time of the first clock fault. With 0, `calm` never applies.
    pub calm_until: Nanos,
}

impl From<Nanos> for Margins {
    fn from(always: Nanos) -> Margins {
        Margins {
            always,
            ..Margins::default()
        }
    }
}

impl From<&Plan> for Margins {
    fn from(plan: &Plan) -> Margins {
        Margins {
            always: plan.clock_margin,
            calm: plan.clock_margin_calm,
            calm_until: plan.clock_calm_until.unwrap_or(0),
        }
    }
}

impl Margins {
    /// The margin for operations that had all ended by `ended`.
    pub fn at(&self, ended: Nanos) -> Nanos {
        if ended < self.calm_until {
            self.calm
        } else {
            self.always
        }
    }
}

/// All writes of a history.
#[derive(Clone, Debug)]
pub struct Writes<'a> {
    index: BTreeMap<(&'a str, &'a Octets), usize>,
    rows: Vec<RowWrites<'a>>,
    margins: Margins,
}

impl<'a> Writes<'a> {
    /// Indexes every operation that may have written.
    pub fn of(history: &'a History, margins: impl Into<Margins>) -> Writes<'a> {
        let mut rows: BTreeMap<(&'a str, &'a Octets), RowWrites<'a>> = BTreeMap::new();
        let mut ranges = Vec::new();
        for operation in history.operations.iter().filter(|operation| operation.may_write()) {
            if let Action::DeleteRange { end, timestamps } = &operation.action {
                ranges.push((operation, end.as_ref(), *timestamps));
                continue;
            }
            let row = rows.entry((&operation.table, &operation.row)).or_default();
            row.writes.extend(row_writes(operation));
        }
        for ((table, row), writes) in &mut rows {
            for (operation, end, timestamps) in &ranges {
                if operation.table == *table && operation.row <= **row && end.is_none_or(|end| *row < end) {
                    let mut write = Write::new(operation, operation.outcome == Outcome::Ok);
                    write.deletes.push(Delete {
                        family: None,
                        qualifier: None,
                        timestamps: *timestamps,
                    });
                    writes.writes.push(write);
                }
            }
            writes.index();
        }
        let index = rows.keys().enumerate().map(|(at, key)| (*key, at)).collect();
        let rows = rows.into_values().collect();
        Writes {
            index,
            rows,
            margins: margins.into(),
        }
    }

    /// The writes of a row.
    pub fn row(&self, table: &str, row: &Octets) -> Option<&RowWrites<'a>> {
        let at = *self.index.get(&(table, row))?;
        Some(&self.rows[at])
    }

    /// All rows, by table and key.
    pub fn rows(&self) -> impl Iterator<Item = (&'a str, &'a Octets, &RowWrites<'a>)> {
        self.index
            .iter()
            .map(|((table, row), at)| (*table, *row, &self.rows[*at]))
    }

    /// The margins between regions.
    pub fn margins(&self) -> Margins {
        self.margins
    }

    /// Whether `a` certainly has a lower commit timestamp than `b`.
    pub fn before(&self, a: &Operation, b: &Operation) -> bool {
        if a.id == b.id {
            return false;
        }
        if let (Some(a), Some(b)) = (a.commit_ts, b.commit_ts) {
            return a < b;
        }
        self.ended_before(a, b)
    }

    /// Like [`Writes::before`], but decided by call and return times alone.
    pub fn ended_before(&self, a: &Operation, b: &Operation) -> bool {
        let margin = if a.region == b.region {
            0
        } else {
            self.margins.at(a.end().max(b.end()))
        };
        a.end().saturating_add(margin) < b.call
    }

    /// Checks the value, or its absence, at a coordinate. `known` selects the writes that are certainly applied and
    /// `possible` those that may be. The caller handles TTLs and version limits.
    pub fn check_coordinate(
        &self,
        row: &RowWrites<'a>,
        at: &Coordinate<'_>,
        shown: Option<&Octets>,
        known: &dyn Fn(&Write<'a>) -> bool,
        possible: &dyn Fn(&Write<'a>) -> bool,
    ) -> Option<Anomaly> {
        match shown {
            Some(value) => self.check_value(row, at, value, known, possible),
            None => {
                let lost = row.puts_at(at).find(|put| {
                    known(put) && self.superseded(row, at, put, known).is_none() && {
                        let mut deletes = row.deletes.iter().map(|index| &row.writes[*index]);
                        !deletes.any(|delete| {
                            possible(delete)
                                && delete.deletes_at(at)
                                && !self.before(delete.operation, put.operation)
                                // A mutation's delete does not remove its own put (R5).
                                && delete.operation.id != put.operation.id
                        })
                    }
                });
                lost.map(|put| Anomaly::Lost(put.operation.id))
            }
        }
    }

    fn check_value(
        &self,
        row: &RowWrites<'a>,
        at: &Coordinate<'_>,
        value: &Octets,
        known: &dyn Fn(&Write<'a>) -> bool,
        possible: &dyn Fn(&Write<'a>) -> bool,
    ) -> Option<Anomaly> {
        let mut stale = None;
        for put in row
            .puts_at(at)
            .filter(|put| put.puts.get(at) == Some(&value) && possible(put))
        {
            let by = self.superseded(row, at, put, known)?;
            stale = Some(Anomaly::Stale(put.operation.id, by));
        }
        let unseen = row.unseen.iter().map(|index| &row.writes[*index]).any(|write| {
            possible(write)
                && write
                    .unseen
                    .iter()
                    .any(|column| column.family == at.0 && column.qualifier == *at.1)
        });
        if unseen {
            None
        } else {
            stale.or(Some(Anomaly::NeverWritten))
        }
    }

    /// Finds a known write that certainly supersedes `put`.
    fn superseded(
        &self,
        row: &RowWrites<'a>,
        at: &Coordinate<'_>,
        put: &Write<'a>,
        known: &dyn Fn(&Write<'a>) -> bool,
    ) -> Option<u64> {
        let deletes = row
            .deletes
            .iter()
            .map(|index| &row.writes[*index])
            .filter(|write| write.deletes_at(at));
        row.puts_at(at)
            .chain(deletes)
            .find(|other| self.before(put.operation, other.operation) && known(other))
            .map(|other| other.operation.id)
    }
}

impl<'a> RowWrites<'a> {
    /// Writes that put at a coordinate.
    pub fn puts_at(&self, at: &Coordinate<'_>) -> impl Iterator<Item = &Write<'a>> + use<'_, 'a> {
        let list = self.puts.get(at).copied();
        list.into_iter()
            .flat_map(|list| &self.put_lists[list])
            .map(|index| &self.writes[*index])
    }

    /// Writes that put or delete at a coordinate, by call time.
    pub fn touching(&self, at: &Coordinate<'_>) -> impl Iterator<Item = &Write<'a>> + use<'_, 'a> {
        let mut found: Vec<usize> = match self.puts.get(at) {
            Some(list) => self.put_lists[*list].clone(),
            None => Vec::new(),
        };
        let deletes = self.deletes.iter().copied();
        found.extend(deletes.filter(|index| self.writes[*index].deletes_at(at)));
        found.sort_unstable();
        found.dedup();
        found.into_iter().map(|index| &self.writes[index])
    }

    /// Every coordinate that some write puts.
    pub fn coordinates(&self) -> impl Iterator<Item = &Coordinate<'a>> {
        self.puts.keys()
    }

    /// The families that some write may put a cell in.
    pub fn families(&self) -> BTreeSet<&'a str> {
        let unseen = self.writes.iter().flat_map(|write| &write.unseen);
        let unseen = unseen.map(|column| &*column.family);
        self.puts.keys().map(|at| at.0).chain(unseen).collect()
    }

    /// How many newer versions of the column may ever have been written.
    pub fn versions_above(&self, at: &Coordinate<'_>) -> usize {
        let above: BTreeSet<i64> = self
            .puts
            .keys()
            .filter(|key| key.0 == at.0 && key.1 == at.1 && key.2 > at.2)
            .map(|key| key.2)
            .collect();
        above.len() + self.unseen.len()
    }

    /// Maps each coordinate and value to the write that put it. Omits values that two operations put.
    pub fn authors(&self) -> HashMap<(Coordinate<'a>, &'a Octets), &Write<'a>> {
        let mut authors: HashMap<(Coordinate<'a>, &'a Octets), Option<&Write<'a>>> = HashMap::new();
        for write in &self.writes {
            for (at, value) in &write.puts {
                authors
                    .entry((*at, value))
                    .and_modify(|author| {
                        if author.is_some_and(|author| author.operation.id != write.operation.id) {
                            *author = None;
                        }
                    })
                    .or_insert(Some(write));
            }
        }
        authors
            .into_iter()
            .filter_map(|(key, author)| Some((key, author?)))
            .collect()
    }

    fn index(&mut self) {
        self.writes
            .sort_by_key(|write| (write.operation.call, write.operation.id));
        for (index, write) in self.writes.iter().enumerate() {
            for at in write.puts.keys() {
                let list = *self.puts.entry(*at).or_insert_with(|| {
                    self.put_lists.push(Vec::new());
                    self.put_lists.len() - 1
                });
                self.put_lists[list].push(index);
            }
            if !write.deletes.is_empty() {
                self.deletes.push(index);
            }
            if !write.unseen.is_empty() {
                self.unseen.push(index);
            }
        }
    }
}

/// What an operation may have written to its row. A conditional write without a response yields both branches.
fn row_writes(operation: &Operation) -> Vec<Write<'_>> {
    let ok = operation.outcome == Outcome::Ok;
    match (&operation.action, &operation.seen) {
        (Action::Write { mutations }, _) => vec![Write::of_mutations(operation, ok, mutations)],
        (
            Action::CheckAndMutate {
                on_match, on_mismatch, ..
            },
            seen,
        ) => match seen {
            Some(Seen::Matched(true)) if ok => vec![Write::of_mutations(operation, true, on_match)],
            Some(Seen::Matched(false)) if ok => vec![Write::of_mutations(operation, true, on_mismatch)],
            _ => [on_match, on_mismatch]
                .into_iter()
                .map(|mutations| Write::of_mutations(operation, false, mutations))
                .collect(),
        },
        (Action::Increment { column, .. } | Action::Append { column, .. }, seen) => {
            let mut write = Write::new(operation, ok);
            match seen {
                Some(Seen::Cells(cells)) if ok => {
                    write
                        .puts
                        .extend(cells.iter().map(|cell| (cell.coordinate(), &cell.value)));
                }
                _ => {
                    write.certain = false;
                    write.unseen.push(column);
                }
            }
            vec![write]
        }
        _ => Vec::new(),
    }
}

impl Cell {
    /// The cell's coordinate.
    pub fn coordinate(&self) -> Coordinate<'_> {
        (&self.family, &self.qualifier, self.timestamp)
    }
}

/// The result of reading all or part of one row.
#[derive(Clone, Copy, Debug)]
pub struct RowRead<'a> {
    /// The operation: a read or a scan.
    pub operation: &'a Operation,
    /// The row.
    pub row: &'a Octets,
    /// The returned cells.
    pub cells: &'a [Cell],
    /// The requested version limit.
    pub latest: Option<u32>,
    /// The requested column.
    pub column: Option<&'a Column>,
}

impl<'a> RowRead<'a> {
    /// The returned value at a coordinate.
    pub fn shows(&self, at: &Coordinate<'_>) -> Option<&'a Octets> {
        self.cells
            .iter()
            .find(|cell| cell.coordinate() == *at)
            .map(|cell| &cell.value)
    }

    /// Whether the read would return the coordinate if it were visible: it is in the requested column and within the
    /// version limit.
    pub fn selects(&self, at: &Coordinate<'_>) -> bool {
        let asked = self
            .column
            .is_none_or(|column| column.family == at.0 && column.qualifier == *at.1);
        let newer = self
            .cells
            .iter()
            .filter(|cell| cell.family == at.0 && cell.qualifier == *at.1 && cell.timestamp > at.2);
        asked && self.latest.is_none_or(|n| newer.count() < n as usize)
    }
}

impl History {
    /// Every successful row read. A scan yields one for each written or returned row in its range.
    pub fn row_reads<'a>(&'a self, writes: &Writes<'a>) -> Vec<RowRead<'a>> {
        let mut reads = Vec::new();
        for operation in self
            .operations
            .iter()
            .filter(|operation| operation.outcome == Outcome::Ok)
        {
            match (&operation.action, &operation.seen) {
                (Action::Read { latest, column }, Some(Seen::Cells(cells))) => reads.push(RowRead {
                    operation,
                    row: &operation.row,
                    cells,
                    latest: *latest,
                    column: column.as_ref(),
                }),
                (Action::Scan { end }, Some(Seen::Rows(rows))) => {
                    let shown: HashMap<&Octets, &Vec<Cell>> = rows.iter().map(|row| (&row.row, &row.cells)).collect();
                    let in_range = |row: &Octets| *row >= operation.row && end.as_ref().is_none_or(|end| row < end);
                    let written = writes
                        .rows()
                        .filter(|(table, row, _)| *table == operation.table && in_range(row))
                        .map(|(_, row, _)| row);
                    let unwritten = rows
                        .iter()
                        .map(|row| &row.row)
                        .filter(|row| writes.row(&operation.table, row).is_none());
                    reads.extend(written.chain(unwritten).map(|row| RowRead {
                        operation,
                        row,
                        cells: shown.get(row).map_or(&[], |cells| &cells[..]),
                        latest: None,
                        column: None,
                    }));
                }
                _ => {}
            }
        }
        reads
    }
}
