//! Converts a packed batch into row entries. All mutations of row `i` get the batch's commit timestamp with `hlc + i`.
//!
//! R5 is implemented by applying a row's mutations in order: a put replaces an earlier put at the same coordinate, and
//! a delete removes earlier puts in its scope.

use crate::in_scope;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, MutationRef, PackedBatch, RowRef, TimestampRange};

/// The entries of a batch whose first row has commit timestamp `first`. Cell timestamps must already be assigned.
pub fn row_entries_of(batch: &PackedBatch, first: CommitTs) -> Vec<RowEntry> {
    let mut entries = Vec::new();
    for (at, row) in batch.rows().enumerate() {
        let commit_ts = CommitTs {
            hlc: first.hlc + at as u64,
            ..first
        };
        match row {
            RowRef::Mutation { row, mutations } => {
                let mut of_row = Vec::new();
                mutations.for_each(|mutation| push(&mut of_row, row, mutation, commit_ts));
                entries.extend(of_row);
            }
            RowRef::RangeDelete { start, end, timestamps } => {
                let end = end.map(|end| end.to_vec().into());
                let scope = OwnedScope::RowRange { end, family: None };
                entries.push(tombstone(start, scope, timestamps, commit_ts));
            }
        }
    }
    entries
}

fn push(entries: &mut Vec<RowEntry>, row: &[u8], mutation: MutationRef<'_>, commit_ts: CommitTs) {
    match mutation {
        MutationRef::Put {
            family,
            qualifier,
            timestamp,
            value,
        } => {
            entries.retain(|entry| {
                !matches!(entry, RowEntry::Cell { family: f, qualifier: q, timestamp: v, .. }
                    if (*f, &q[..], *v) == (family, qualifier, timestamp))
            });
            entries.push(RowEntry::Cell {
                row: row.to_vec().into(),
                family,
                qualifier: qualifier.to_vec().into(),
                timestamp,
                commit_ts,
                value: value.to_vec().into(),
            });
        }
        MutationRef::Delete { scope, timestamps } => {
            let scope = scope.to_owned();
            entries.retain(|entry| match entry {
                RowEntry::Cell {
                    family,
                    qualifier,
                    timestamp,
                    ..
                } => {
                    !(in_scope(row, &scope, row, *family, qualifier)
                        && (timestamps.from..=timestamps.to).contains(timestamp))
                }
                RowEntry::Tombstone { .. } | RowEntry::Limit(_) => true,
            });
            entries.push(tombstone(row, scope, timestamps, commit_ts));
        }
    }
}

fn tombstone(row: &[u8], scope: OwnedScope, timestamps: TimestampRange, commit_ts: CommitTs) -> RowEntry {
    RowEntry::Tombstone {
        row: row.to_vec().into(),
        scope,
        timestamps,
        commit_ts,
    }
}
