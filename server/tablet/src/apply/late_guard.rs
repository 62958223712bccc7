//! Keeps the result of a conditional write the newest version of its column when late writes arrive (R21, ADR 52).
//!
//! A deposed primary's cell can have a greater timestamp than the new primary's, and would then replace its counter or
//! lock. So the first conditional put of an epoch into a column also deletes the timestamps above it. No such cell is
//! visible here (INV-26), but the tombstone hides those of earlier epochs in every region, whenever they arrive (R4).

use crate::apply::newest::{COLUMNS_PER_READ, StoredRow, mutations, puts};
use crate::apply::state::TabletState;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::read::QualifierFilter;
use tidemark_base::{
    BatchBuilder, Error, FamilyId, PackedBatch, ReadFilter, ReadSpec, ReplicationMode, Scope, TimestampRange,
};
use tidemark_engine::EngineError;

/// The greatest timestamp of a mutation's puts, by family and qualifier.
type Columns<'a> = BTreeMap<FamilyId, BTreeMap<&'a [u8], i64>>;

/// True if this is an active-passive table, and entries of an earlier epoch can still arrive. The purge horizon enters
/// an epoch only when none can, from a stream, a quarantine or a copy (INV-77).
fn expects_late_writes(state: &TabletState) -> bool {
    let writer = state.schema.as_ref().and_then(|schema| schema.writer.as_ref());
    writer.is_some_and(|writer| writer.mode == ReplicationMode::ActivePassive)
        && state.apply_state.purge_horizon.epoch < state.epoch()
}

impl StoredRow<'_> {
    /// Adds the tombstones that are needed to the single row of `batch`, which has its final timestamps. The puts keep
    /// their order.
    pub(crate) fn guard(
        &self,
        batch: PackedBatch,
        state: &TabletState,
    ) -> Result<Result<PackedBatch, Error>, EngineError> {
        if !expects_late_writes(state) {
            return Ok(Ok(batch));
        }
        let mut columns = Columns::new();
        for (family, qualifier, timestamp) in puts(&batch) {
            let greatest = columns.entry(family).or_default().entry(qualifier).or_insert(timestamp);
            *greatest = timestamp.max(*greatest);
        }
        // A tombstone for every increment would slow down the reads of a counter for as long as the peer is away.
        for (family, qualifiers) in &mut columns {
            self.remove_written_in(state.epoch(), *family, qualifiers)?;
        }
        Ok(with_tombstones(self.row, &batch, &columns))
    }

    /// Removes the columns whose newest visible cell was committed in `epoch`.
    fn remove_written_in(
        &self,
        epoch: u32,
        family: FamilyId,
        columns: &mut BTreeMap<&[u8], i64>,
    ) -> Result<(), EngineError> {
        let qualifiers: Vec<Bytes> = columns.keys().copied().map(Bytes::copy_from_slice).collect();
        for chunk in qualifiers.chunks(COLUMNS_PER_READ) {
            let spec = ReadSpec {
                filter: ReadFilter {
                    families: Some(vec![family]),
                    qualifier: QualifierFilter::Exact(chunk.to_vec()),
                    latest: Some(1),
                    strip_values: true,
                    ..ReadFilter::default()
                },
                ..ReadSpec::row(self.row)
            };
            let mut cursor = self.engine.read(&spec, self.read_micros)?;
            while cursor.advance()? {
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
fn with_tombstones(row: &[u8], batch: &PackedBatch, columns: &Columns<'_>) -> Result<PackedBatch, Error> {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row)?;
    for (&family, qualifiers) in columns {
        for (&qualifier, timestamp) in qualifiers {
            if let Some(from) = timestamp.checked_add(1) {
                builder.delete(
                    Scope::Column { family, qualifier },
                    TimestampRange { from, to: i64::MAX },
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
