//! Keeps the result of a conditional write the newest version of its column when late writes arrive (R21, ADR 52).
//!
//! A deposed primary's cell can have a greater timestamp than the new primary's, and would then replace its counter or
//! lock. So the first conditional put of an epoch into a column also deletes the timestamps above it. No such cell is
//! visible here (INV-26), but the tombstone hides those of earlier epochs in every region, whenever they arrive (R4).

use super::newest::{COLUMNS_PER_READ, Placed, StoredRow, mutations, puts};
use super::read_error;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::read::QualifierFilter;
use tidemark_base::{
    BatchBuilder, CommitTs, Error, FamilyId, PackedBatch, ReadFilter, ReplicationMode, Result, Scope, TableSchema,
    TimestampRange,
};

/// The greatest timestamp of a mutation's puts, by family and qualifier.
type Columns<'a> = BTreeMap<FamilyId, BTreeMap<&'a [u8], i64>>;

/// True if this is an active-passive table, and entries of an earlier epoch can still arrive. The purge horizon enters
/// an epoch only when none can, from a stream, a quarantine or a copy (INV-77).
pub(super) fn expects_late_writes(schema: &TableSchema, purge_horizon: CommitTs) -> bool {
    let mode = schema.writer.as_ref().map(|writer| writer.mode);
    mode == Some(ReplicationMode::ActivePassive) && purge_horizon.epoch < schema.epoch
}

impl StoredRow<'_> {
    /// Adds the tombstones that are needed to the row. The puts keep their order.
    pub(super) fn guard(&self, placed: &Placed<'_>, epoch: u32) -> Result<PackedBatch> {
        let (batch, mut columns) = (&placed.batch, Columns::new());
        for (family, qualifier, timestamp) in puts(batch) {
            // The tombstone of an older version would delete the visible ones above it.
            if placed.is_below_floor(family, qualifier, timestamp) {
                continue;
            }
            let greatest = columns.entry(family).or_default().entry(qualifier).or_insert(timestamp);
            *greatest = timestamp.max(*greatest);
        }
        // A tombstone for every increment would slow down the reads of a counter for as long as the peer is away.
        for (family, qualifiers) in &mut columns {
            qualifiers.retain(|qualifier, _| self.earlier_cell(*family, qualifier).is_none());
            self.remove_written_in(epoch, *family, qualifiers)?;
        }
        with_tombstones(self.row, batch, &columns)
    }

    /// Removes the columns whose newest visible cell was committed in `epoch`.
    fn remove_written_in(&self, epoch: u32, family: FamilyId, columns: &mut BTreeMap<&[u8], i64>) -> Result<()> {
        let qualifiers: Vec<Bytes> = columns.keys().copied().map(Bytes::copy_from_slice).collect();
        for chunk in qualifiers.chunks(COLUMNS_PER_READ) {
            let mut cursor = self.read(ReadFilter {
                families: Some(vec![family]),
                qualifier: QualifierFilter::Exact(chunk.to_vec()),
                latest: Some(1),
                strip_values: true,
                ..ReadFilter::default()
            })?;
            while cursor.advance().map_err(read_error)? {
                let cell = cursor.cell();
                if cell.commit_ts.epoch == epoch {
                    columns.remove::<[u8]>(cell.qualifier);
                }
            }
        }
        Ok(())
    }
}

/// The tombstones come first, which keeps the row in normal form (R5).
fn with_tombstones(row: &[u8], batch: &PackedBatch, columns: &Columns<'_>) -> Result<PackedBatch> {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row)?;
    for (&family, qualifiers) in columns {
        for (&qualifier, timestamp) in qualifiers {
            if let Some(from) = timestamp
                .checked_add(1)
                .filter(|from| *from <= TimestampRange::GUARD_END)
            {
                builder.delete(
                    Scope::Column { family, qualifier },
                    TimestampRange {
                        from,
                        to: TimestampRange::GUARD_END,
                    },
                )?;
            }
        }
    }
    for mutation in mutations(batch) {
        builder.push(mutation)?;
    }
    builder.end_row()?;
    builder
        .finish()
        .ok_or_else(|| Error::internal("a finished row is missing from its batch"))
}
