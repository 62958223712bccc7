//! The reference model of a table, which the tests of every layer compare against.
//!
//! It keeps all row entries in a plain list and implements the rules (R3, R4, R5, R9, R10, R11) as directly as
//! possible, with no index and no GC. It uses the product's types but deliberately reimplements tombstone coverage,
//! conflict resolution, expiry, version limits and filters.
//!
//! ```text
//! lib        row entries and visibility                 R3, R4, R5, R9
//! limits     time to live and version limits            R10, R11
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
mod limits;

pub use batch::row_entries_of;
pub use digest::Digest;

use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CellRef, CommitTs, FamilyId, ReadSpec, RowRange, TableSchema, TimestampRange};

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

/// A column's cells: by timestamp, newest first, and within a timestamp by commit timestamp, greatest first.
type Column = Vec<(i64, Vec<(CommitTs, Bytes)>)>;

/// A [`Column`] under construction.
type ByTimestamp = BTreeMap<i64, BTreeMap<CommitTs, Bytes>>;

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

    /// Every visible cell, ordered by row, family ID, qualifier and descending timestamp.
    ///
    /// Only the cell with the greatest commit timestamp at a coordinate can be visible (R3). It is hidden if a
    /// tombstone covers it (R4), if it has expired (R10), or if newer versions fill the column's limit (R11).
    pub fn visible(&self, schema: &TableSchema, now_micros: i64) -> Vec<VisibleCell> {
        let mut out = Vec::new();
        for ((row, family, qualifier), column) in self.columns() {
            let Some(settings) = schema.families.iter().find(|settings| settings.id == family) else {
                continue;
            };
            let kept = limits::within(settings, &column, |timestamp, commit_ts, hlc_max| {
                self.is_killed(&row, family, &qualifier, timestamp, commit_ts, hlc_max)
            });
            for (timestamp, entries) in column {
                let (commit_ts, value) = entries[0].clone();
                let dead = self.is_killed(&row, family, &qualifier, timestamp, commit_ts, u64::MAX);
                if dead || limits::expired(settings, timestamp, now_micros) || !kept.contains(&(timestamp, commit_ts)) {
                    continue;
                }
                out.push(VisibleCell {
                    row: row.clone(),
                    family,
                    qualifier: qualifier.clone(),
                    timestamp,
                    commit_ts,
                    value,
                });
            }
        }
        out
    }

    /// The cells that are visible under R3 and R4 alone, ignoring TTLs and version limits.
    pub fn alive(&self) -> Vec<VisibleCell> {
        let mut schema = TableSchema::new(tidemark_base::RegionId(0));
        for (_, family, _) in self.columns().into_keys() {
            if schema.families.iter().all(|settings| settings.id != family) {
                let mut settings = tidemark_base::FamilySettings::new("any", 0);
                settings.id = family;
                schema.families.push(settings);
            }
        }
        self.visible(&schema, 0)
    }

    /// What a read returns. The ranges must be sorted and disjoint, as in a normalised spec.
    pub fn read(&self, spec: &ReadSpec, schema: &TableSchema, now_micros: i64) -> Vec<VisibleCell> {
        let mut rows: BTreeMap<Bytes, Vec<VisibleCell>> = BTreeMap::new();
        for cell in self.visible(schema, now_micros) {
            rows.entry(cell.row.clone()).or_default().push(cell);
        }
        filter::read(spec, rows.into_iter().collect())
    }

    /// The digest of the visible cells in a range.
    pub fn digest(&self, range: &RowRange, schema: &TableSchema, now_micros: i64) -> Digest {
        let mut visible = self.visible(schema, now_micros);
        visible.retain(|cell| filter::in_range(range, &cell.row));
        Digest::of(&visible)
    }

    fn columns(&self) -> BTreeMap<(Bytes, FamilyId, Bytes), Column> {
        let mut columns: BTreeMap<(Bytes, FamilyId, Bytes), ByTimestamp> = BTreeMap::new();
        for entry in &self.entries {
            if let RowEntry::Cell {
                row,
                family,
                qualifier,
                timestamp,
                commit_ts,
                value,
            } = entry
            {
                let column = columns.entry((row.clone(), *family, qualifier.clone())).or_default();
                column.entry(*timestamp).or_default().insert(*commit_ts, value.clone());
            }
        }
        let newest_first = |column: ByTimestamp| {
            let timestamps = column.into_iter().rev();
            timestamps
                .map(|(timestamp, entries)| (timestamp, entries.into_iter().rev().collect()))
                .collect()
        };
        columns
            .into_iter()
            .map(|(at, column)| (at, newest_first(column)))
            .collect()
    }

    /// R4: whether a tombstone with a greater commit timestamp, and an HLC up to `hlc_max`, covers the coordinate.
    fn is_killed(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        timestamp: i64,
        commit_ts: CommitTs,
        hlc_max: u64,
    ) -> bool {
        self.entries.iter().any(|entry| match entry {
            RowEntry::Cell { .. } => false,
            RowEntry::Tombstone {
                row: at,
                scope,
                timestamps,
                commit_ts: deleted,
            } => {
                deleted.hlc <= hlc_max
                    && commit_ts < *deleted
                    && covers(at, scope, *timestamps, (row, family, qualifier, timestamp))
            }
        })
    }
}

/// R9: whether a delete's scope and timestamp range include the cell.
fn covers(at: &[u8], scope: &OwnedScope, timestamps: TimestampRange, cell: (&[u8], FamilyId, &[u8], i64)) -> bool {
    let (row, family, qualifier, timestamp) = cell;
    let in_scope = match scope {
        OwnedScope::Column {
            family: f,
            qualifier: q,
        } => at == row && *f == family && q[..] == *qualifier,
        OwnedScope::Family { family: f } => at == row && *f == family,
        OwnedScope::Row => at == row,
        OwnedScope::RowRange { end: None } => at <= row,
        OwnedScope::RowRange { end: Some(end) } => at <= row && *row < end[..],
    };
    in_scope && timestamps.from <= timestamp && timestamp <= timestamps.to
}
