//! The reference model of a table, which the tests of every layer compare against.
//!
//! It keeps all row entries in a plain list and implements the rules (R3, R4, R5, R9, R10, R11) as directly as
//! possible, with no index and no GC. It uses the product's types but deliberately reimplements tombstone coverage,
//! conflict resolution, expiry, version limits and filters.
//!
//! ```text
//! lib        row entries, scopes and expiry             R3, R5, R9, R10
//! replay     a column's versions, in commit order       R3, R4, R11
//! filter     read filters
//! digest     the hash used to compare regions           R25
//! batch      packed batches as row entries              R2, R5
//! ```
//!
//! When a rule changes, implement it here first, from docs/internals/rules.md rather than from the engine's code.
//!
//! **May not know:** the engine, logs, nodes or the system clock.

pub mod batch;
mod digest;
mod filter;
mod replay;

pub use batch::row_entries_of;
pub use digest::Digest;

use bytes::Bytes;
use replay::Step;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, ReadSpec, RowRange, TableSchema};

/// A visible cell.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VisibleCell {
    /// Row.
    pub row: Bytes,
    /// Family.
    pub family: FamilyId,
    /// Qualifier.
    pub qualifier: Bytes,
    /// Timestamp in microseconds.
    pub timestamp: i64,
    /// Commit timestamp of the winning write.
    pub commit_ts: CommitTs,
    /// Value.
    pub value: Bytes,
}

impl VisibleCell {
    /// The borrowed form.
    pub fn borrow(&self) -> CellRef<'_> {
        CellRef {
            row: &self.row,
            family: self.family,
            qualifier: &self.qualifier,
            timestamp: self.timestamp,
            commit_ts: self.commit_ts,
            value: &self.value,
        }
    }
}

/// A set of row entries (R3), stored as a list. Merging is concatenation.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    entries: Vec<RowEntry>,
}

/// A column's row, family and qualifier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Column<'a> {
    row: &'a Bytes,
    family: FamilyId,
    qualifier: &'a Bytes,
}

impl Oracle {
    /// Creates an empty table.
    pub fn new() -> Oracle {
        Oracle::default()
    }

    /// Adds an entry. Duplicates have no effect.
    pub fn add(&mut self, entry: RowEntry) {
        self.entries.push(entry);
    }

    /// Adds all entries of `other`.
    pub fn merge(&mut self, other: &Oracle) {
        self.entries.extend(other.entries.iter().cloned());
    }

    /// The entries, sorted and deduplicated.
    pub fn row_entries(&self) -> Vec<RowEntry> {
        let mut entries = self.entries.clone();
        entries.sort();
        entries.dedup();
        entries
    }

    /// Finds a violation of R5: two cells with the same coordinate and commit timestamp but different values.
    pub fn corruption(&self) -> Option<(RowEntry, RowEntry)> {
        let entries = self.row_entries();
        let same_place = |pair: &&[RowEntry]| match pair {
            [
                RowEntry::Cell {
                    row: r,
                    family: f,
                    qualifier: q,
                    timestamp: v,
                    commit_ts: s,
                    ..
                },
                RowEntry::Cell {
                    row,
                    family,
                    qualifier,
                    timestamp,
                    commit_ts,
                    ..
                },
            ] => (r, f, q, v, s) == (row, family, qualifier, timestamp, commit_ts),
            _ => false,
        };
        // Entries sort by coordinate, commit timestamp and value, so such cells are adjacent.
        let pair = entries.windows(2).find(same_place)?;
        Some((pair[0].clone(), pair[1].clone()))
    }

    /// Every visible cell, ordered by row, family name, qualifier and descending timestamp.
    ///
    /// The schema supplies the families and their TTLs (R10). Its `max_versions` is ignored, because only limit entries
    /// limit versions (R11).
    pub fn visible(&self, schema: &TableSchema, now_micros: i64) -> Vec<VisibleCell> {
        let mut cells = self.alive();
        cells.retain(|cell| {
            let family = schema.families.iter().find(|settings| settings.id == cell.family);
            family.is_some_and(|family| {
                let expires = |ttl| i128::from(cell.timestamp) + i128::from(ttl);
                family
                    .ttl_micros
                    .is_none_or(|ttl| expires(ttl) > i128::from(now_micros))
            })
        });
        // The sort is stable, so a family's cells keep their order.
        cells.sort_by_cached_key(|cell| (cell.row.clone(), schema.family(cell.family).map(|family| &family.name)));
        cells
    }

    /// The cells that remain when every column is replayed in commit order, whatever the schema and the time.
    pub fn alive(&self) -> Vec<VisibleCell> {
        let mut puts: BTreeMap<Column<'_>, Vec<(CommitTs, Step)>> = BTreeMap::new();
        let mut others = Vec::new();
        for entry in &self.entries {
            let RowEntry::Cell {
                row,
                family,
                qualifier,
                timestamp,
                commit_ts,
                value,
            } = entry
            else {
                others.push(entry);
                continue;
            };
            let put = Step::Put {
                timestamp: *timestamp,
                value: value.clone(),
            };
            let family = *family;
            puts.entry(Column { row, family, qualifier })
                .or_default()
                .push((*commit_ts, put));
        }
        let mut cells = Vec::new();
        for (column, mut steps) in puts {
            steps.extend(others.iter().filter_map(|entry| delete_or_limit(entry, column)));
            let Column { row, family, qualifier } = column;
            for (timestamp, (commit_ts, value)) in replay::replay(steps).into_iter().rev() {
                cells.push(VisibleCell {
                    row: row.clone(),
                    family,
                    qualifier: qualifier.clone(),
                    timestamp,
                    commit_ts,
                    value,
                });
            }
        }
        cells
    }

    /// Returns the cells that a read returns. The order of the ranges does not matter, and they may overlap.
    ///
    /// A value that makes a numeric filter fail with `TYPE_MISMATCH` is left out; that error is tested elsewhere.
    pub fn read(&self, spec: &ReadSpec, schema: &TableSchema, now_micros: i64) -> Vec<VisibleCell> {
        let mut rows: BTreeMap<Bytes, Vec<VisibleCell>> = BTreeMap::new();
        let mut past = self.clone();
        past.entries.retain(|entry| {
            spec.filter
                .as_of
                .is_none_or(|hlc| is_expiry(entry) || hlc_of(entry) <= hlc)
        });
        for cell in past.visible(schema, now_micros) {
            rows.entry(cell.row.clone()).or_default().push(cell);
        }
        filter::read(spec, schema, rows.into_iter().collect())
    }

    /// R26: the cells that an undo of the deletes in `undone` writes again.
    pub fn undone(&self, undone: Range<Hlc>, schema: &TableSchema, now_micros: i64) -> Vec<VisibleCell> {
        let (deletes, entries): (Vec<_>, _) = self.entries.iter().cloned().partition(|entry| {
            matches!(entry, RowEntry::Tombstone { .. }) && !is_expiry(entry) && undone.contains(&hlc_of(entry))
        });
        let mut cells = Oracle { entries }.visible(schema, now_micros);
        cells.retain(|cell| {
            let column = Column {
                row: &cell.row,
                family: cell.family,
                qualifier: &cell.qualifier,
            };
            let mut steps = deletes.iter().filter_map(|entry| delete_or_limit(entry, column));
            steps.any(|(at, step)| {
                at > cell.commit_ts && matches!(step, Step::Delete(range) if range.contains(cell.timestamp))
            })
        });
        cells
    }

    /// R26: the cells that are visible after an undo of the clients' puts and deletes in `undone`.
    pub fn without(&self, undone: Range<Hlc>, schema: &TableSchema, now_micros: i64) -> Vec<VisibleCell> {
        let stays = |entry: &&RowEntry| {
            matches!(entry, RowEntry::Limit(_)) || is_expiry(entry) || !undone.contains(&hlc_of(entry))
        };
        let entries = self.entries.iter().filter(stays).cloned().collect();
        Oracle { entries }.visible(schema, now_micros)
    }

    /// The digest of the visible cells in a range.
    pub fn digest(&self, range: &RowRange, schema: &TableSchema, now_micros: i64) -> Digest {
        let mut visible = self.visible(schema, now_micros);
        visible.retain(|cell| filter::in_range(range, &cell.row));
        Digest::of(&visible)
    }
}

fn hlc_of(entry: &RowEntry) -> Hlc {
    match entry {
        RowEntry::Cell { commit_ts, .. } | RowEntry::Tombstone { commit_ts, .. } => commit_ts.hlc,
        RowEntry::Limit(limit) => limit.commit_ts.hlc,
    }
}

/// R10: true for the tombstone of a raised TTL, which holds for all times.
fn is_expiry(entry: &RowEntry) -> bool {
    matches!(
        entry,
        RowEntry::Tombstone {
            scope: OwnedScope::RowRange { family: Some(_), .. },
            ..
        }
    )
}

/// The step of a tombstone or a limit entry, if it applies to the column.
fn delete_or_limit(entry: &RowEntry, column: Column<'_>) -> Option<(CommitTs, Step)> {
    let Column { row, family, qualifier } = column;
    match entry {
        RowEntry::Cell { .. } => None,
        RowEntry::Tombstone {
            row: at,
            scope,
            timestamps,
            commit_ts,
        } => in_scope(at, scope, row, family, qualifier).then_some((*commit_ts, Step::Delete(*timestamps))),
        RowEntry::Limit(limit) => {
            let applies = limit.family == family && filter::in_range(&limit.rows, row);
            applies.then_some((limit.commit_ts, Step::Limit(limit.max_versions)))
        }
    }
}

/// R9: whether the scope of a delete at row `at` includes the column.
fn in_scope(at: &[u8], scope: &OwnedScope, row: &[u8], family: FamilyId, qualifier: &[u8]) -> bool {
    match scope {
        OwnedScope::Column {
            family: f,
            qualifier: q,
        } => at == row && *f == family && q[..] == *qualifier,
        OwnedScope::Family { family: f } => at == row && *f == family,
        OwnedScope::Row => at == row,
        OwnedScope::RowRange { end, family: f } => {
            at <= row && end.as_ref().is_none_or(|end| *row < end[..]) && f.is_none_or(|f| f == family)
        }
    }
}
