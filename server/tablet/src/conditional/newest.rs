//! Assigns and checks the timestamps of a conditional write's puts, so that none lies below a version that is already
//! visible (INV-26).
//!
//! A column's *floor* is the timestamp of its newest visible version that the mutation does not delete. A put with a
//! server-assigned timestamp is raised to the floor, where it replaces that version. A put with an explicit timestamp
//! below the floor fails a check-and-mutate.

use super::read_modify_write::NewCells;
use super::{Allowance, read_error};
use crate::restore::check_loaded;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::normalize::{RowDeletes, normalize};
use tidemark_base::read::QualifierFilter;
use tidemark_base::{
    BatchBuilder, Error, ErrorKind, FamilyId, MutationRef, PackedBatch, ReadFilter, ReadSpec, Reason, Result, RowRef,
    TableSchema, TimestampRange,
};
use tidemark_engine::{Access, CellCursor, Engine};

/// Maximum number of columns in one read.
pub(super) const COLUMNS_PER_READ: usize = 1_000;

/// A timestamp for each of a row's columns.
type ByColumn<'a> = BTreeMap<(FamilyId, &'a [u8]), i64>;

/// The single row that a conditional write is about to write, in normal form and with its final timestamps.
pub(super) struct Placed<'a> {
    pub(super) batch: PackedBatch,
    floors: ByColumn<'a>,
}

impl<'a> Placed<'a> {
    /// A row whose puts are known to be the newest versions.
    pub(super) fn newest(batch: PackedBatch) -> Placed<'a> {
        let floors = ByColumn::new();
        Placed { batch, floors }
    }

    /// True if a newer version of the column stays visible.
    pub(super) fn is_below_floor(&self, family: FamilyId, qualifier: &[u8], timestamp: i64) -> bool {
        let floors: &ByColumn<'_> = &self.floors;
        floors.get(&(family, qualifier)).is_some_and(|floor| timestamp < *floor)
    }

    /// Fails if a put lies below its column's floor.
    pub(super) fn check_newest(&self) -> Result<()> {
        check(&self.batch, &self.floors)
    }
}

/// The stored row that a conditional write changes.
pub(crate) struct StoredRow<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) schema: &'a TableSchema,
    pub(crate) row: &'a [u8],
    /// The time at which expiry is evaluated.
    pub(crate) read_micros: i64,
    /// What earlier attempts of the round write to the row.
    pub(crate) earlier: Option<&'a NewCells>,
    pub(crate) allowance: Allowance<'a>,
}

impl StoredRow<'_> {
    /// Opens a cursor over the stored cells that pass the filter.
    pub(crate) fn read(&self, filter: ReadFilter) -> Result<Box<dyn CellCursor + '_>> {
        let should_continue = self.allowance.should_continue;
        if !should_continue() {
            return Err(read_error(tidemark_engine::EngineError::Cancelled));
        }
        // A restore makes no conditional writes, so the temporary name allows nothing.
        check_loaded(self.schema, "", &filter)?;
        let spec = ReadSpec {
            filter,
            ..ReadSpec::row(self.row)
        };
        let cursor = self
            .engine
            .read_with(&spec, self.read_micros, Access::Cancellable(should_continue));
        cursor.map_err(read_error)
    }

    /// Gives the single row of `batch` its final timestamps. `now_micros` is the least server-assigned timestamp.
    pub(super) fn place<'b>(&self, batch: &'b PackedBatch, now_micros: i64) -> Result<Placed<'b>> {
        let floors = self.floors(batch, now_micros)?;
        let batch = normalize(&assign(self.row, batch, &floors, now_micros)?, now_micros)?;
        Ok(Placed { batch, floors })
    }

    /// The floors of the columns that `batch` writes. A floor that is not above any put may be absent.
    fn floors<'b>(&self, batch: &'b PackedBatch, now_micros: i64) -> Result<ByColumn<'b>> {
        let mut lowest: BTreeMap<FamilyId, BTreeMap<&[u8], i64>> = BTreeMap::new();
        for (family, qualifier, timestamp) in puts(batch) {
            let timestamp = if timestamp == SERVER_TIMESTAMP {
                now_micros
            } else {
                timestamp
            };
            let known = lowest.entry(family).or_default().entry(qualifier).or_insert(timestamp);
            *known = timestamp.min(*known);
        }
        let mut deletes = RowDeletes::default();
        for mutation in mutations(batch) {
            if let MutationRef::Delete { scope, timestamps } = mutation {
                deletes.add(scope, timestamps.resolve(now_micros));
            }
        }
        let mut floors = ByColumn::new();
        for (&family, columns) in &lowest {
            let qualifiers: Vec<&[u8]> = columns.keys().copied().collect();
            let from = columns.values().min().map_or(0, |lowest| lowest.saturating_add(1));
            for chunk in qualifiers.chunks(COLUMNS_PER_READ) {
                for (qualifier, newest) in self.newest(family, chunk, TimestampRange { from, to: i64::MAX })? {
                    let floor = self.newest_not_deleted(family, qualifier, from, newest, &deletes)?;
                    floors.extend(floor.map(|floor| ((family, qualifier), floor)));
                }
            }
        }
        Ok(floors)
    }

    /// The newest visible timestamp in `[from, newest]` that no delete covers. `newest` itself is visible.
    fn newest_not_deleted(
        &self,
        family: FamilyId,
        qualifier: &[u8],
        from: i64,
        mut newest: i64,
        deletes: &RowDeletes<'_>,
    ) -> Result<Option<i64>> {
        // Each round passes at least one delete.
        while let Some(deleted_from) = deletes.start_of_cover(family, qualifier, newest) {
            if deleted_from <= from {
                return Ok(None);
            }
            let to = deleted_from - 1;
            match self.newest(family, &[qualifier], TimestampRange { from, to })?.pop() {
                Some((_, older)) => newest = older,
                None => return Ok(None),
            }
        }
        Ok(Some(newest))
    }

    /// The newest visible timestamp within `timestamps` of each column that has one.
    fn newest<'q>(
        &self,
        family: FamilyId,
        qualifiers: &[&'q [u8]],
        timestamps: TimestampRange,
    ) -> Result<Vec<(&'q [u8], i64)>> {
        debug_assert!(qualifiers.is_sorted(), "the qualifiers are sorted for binary search");
        let mut cursor = self.read(ReadFilter {
            families: Some(vec![family]),
            qualifier: QualifierFilter::Exact(qualifiers.iter().copied().map(Bytes::copy_from_slice).collect()),
            timestamps,
            latest: Some(1),
            strip_values: true,
            ..ReadFilter::default()
        })?;
        let mut found = Vec::new();
        while cursor.advance().map_err(read_error)? {
            let cell = cursor.cell();
            let at = qualifiers.binary_search(&cell.qualifier).ok();
            found.extend(at.map(|at| (qualifiers[at], cell.timestamp)));
        }
        Ok(found)
    }
}

/// Replaces server-assigned timestamps. Such a put also supersedes the earlier puts of its column in the mutation.
fn assign(row: &[u8], batch: &PackedBatch, floors: &ByColumn<'_>, now_micros: i64) -> Result<PackedBatch> {
    if !batch.has_server_timestamps() {
        return Ok(batch.clone());
    }
    let mut newest: ByColumn<'_> = floors.clone();
    let mut builder = BatchBuilder::new();
    builder.begin_row(row)?;
    for mut mutation in mutations(batch) {
        if let MutationRef::Put {
            family,
            qualifier,
            timestamp,
            ..
        } = &mut mutation
        {
            let newest = newest.entry((*family, *qualifier)).or_insert(0);
            if *timestamp == SERVER_TIMESTAMP {
                *timestamp = now_micros.max(*newest);
            }
            *newest = (*timestamp).max(*newest);
        }
        builder.push(mutation)?;
    }
    builder.end_row()?;
    builder
        .finish()
        .ok_or_else(|| Error::internal("a finished row is missing from its batch"))
}

fn check(batch: &PackedBatch, floors: &ByColumn<'_>) -> Result<()> {
    for (family, qualifier, timestamp) in puts(batch) {
        if let Some(floor) = floors.get(&(family, qualifier)).filter(|floor| timestamp < **floor) {
            let message = format!(
                "the put into qualifier \"{}\" has timestamp {timestamp}, below the column's newest version at {floor}",
                qualifier[..qualifier.len().min(64)].escape_ascii()
            );
            return Err(
                Error::new(ErrorKind::FailedPrecondition, Reason::TimestampNotNewest, message)
                    .action("let the server assign the timestamp, or delete the newer versions in the same mutation"),
            );
        }
    }
    Ok(())
}

pub(super) fn mutations(batch: &PackedBatch) -> impl Iterator<Item = MutationRef<'_>> {
    let of_rows = batch.rows().filter_map(|row| match row {
        RowRef::Mutation { mutations, .. } => Some(mutations),
        RowRef::RangeDelete { .. } => None,
    });
    of_rows.flatten()
}

pub(super) fn puts(batch: &PackedBatch) -> impl Iterator<Item = (FamilyId, &[u8], i64)> {
    mutations(batch).filter_map(|mutation| match mutation {
        MutationRef::Put {
            family,
            qualifier,
            timestamp,
            ..
        } => Some((family, qualifier, timestamp)),
        MutationRef::Delete { .. } => None,
    })
}
