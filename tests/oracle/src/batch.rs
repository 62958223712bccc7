//! A packed batch as facts: its i-th row has the batch's stamp with `hlc + i`, and all of a row's mutations that one.
//!
//! R5 by applying the mutations in their order: a put replaces what an earlier put of the same row mutation left at its
//! coordinate, a delete removes what earlier puts of the same row mutation left in its scope.

use crate::covers;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, MutationRef, PackedBatch, RowRef, TimestampRange};

/// The facts of a batch whose first row has that stamp. Versions must have been assigned.
pub fn row_entries_of(batch: &PackedBatch, first: CommitTs) -> Vec<RowEntry> {
    let mut row_entries = Vec::new();
    for (at, row) in batch.rows().enumerate() {
        let commit_ts = CommitTs {
            hlc: first.hlc + at as u64,
            ..first
        };
        match row {
            RowRef::Mutation { row, mutations } => {
                let mut of_row = Vec::new();
                mutations.for_each(|mutation| push(&mut of_row, row, mutation, commit_ts));
                row_entries.extend(of_row);
            }
            RowRef::RangeDelete { start, end, timestamps } => {
                let end = end.map(|end| end.to_vec().into());
                row_entries.push(tombstone(start, OwnedScope::RowRange { end }, timestamps, commit_ts));
            }
        }
    }
    row_entries
}

fn push(row_entries: &mut Vec<RowEntry>, row: &[u8], mutation: MutationRef<'_>, commit_ts: CommitTs) {
    match mutation {
        MutationRef::Put {
            family,
            qualifier,
            timestamp,
            value,
        } => {
            row_entries.retain(|row_entry| {
                !matches!(row_entry, RowEntry::Cell { family: f, qualifier: q, timestamp: v, .. }
                    if (*f, &q[..], *v) == (family, qualifier, timestamp))
            });
            row_entries.push(RowEntry::Cell {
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
            row_entries.retain(|row_entry| match row_entry {
                RowEntry::Cell {
                    family,
                    qualifier,
                    timestamp,
                    ..
                } => !covers(row, &scope, timestamps, (row, *family, qualifier, *timestamp)),
                RowEntry::Tombstone { .. } => true,
            });
            row_entries.push(tombstone(row, scope, timestamps, commit_ts));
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
