//! Partitions a write request into per-tablet sub-batches and records each row's index in the request. Performs no I/O.
//!
//! ```text
//! request rows    0      1      2 (range delete over both)   3
//! tablet 7        0             2 clipped at the boundary            -> batch of 2 rows, request rows [0, 2]
//! tablet 8               1      2 the rest                   3       -> batch of 3 rows, request rows [1, 2, 3]
//! ```
//! Rows keep their request order within a tablet. The i-th row of a batch gets the i-th commit timestamp, so this order
//! decides conflicts. A packed batch whose rows all belong to one tablet is passed through without copying.

use crate::context::TableView;
use crate::convert::{RowShape, encode_row};
use std::collections::BTreeMap;
use tidemark_base::{
    BatchBuilder, Error, PackedBatch, Reason, Result, RowRange, RowRef, TableSchema, TabletId, limits,
};
use tidemark_proto::v1;

/// Maps rows to tablets. Implemented by [`TableView`], and by plain lists in tests.
pub trait RowMap {
    /// The tablet that holds the row, with its range.
    fn route(&self, row: &[u8]) -> Option<(TabletId, &RowRange)>;
    /// The tablets that overlap the range, in row order.
    fn overlapping(&self, range: &RowRange) -> Vec<(TabletId, &RowRange)>;
}

impl RowMap for TableView {
    fn route(&self, row: &[u8]) -> Option<(TabletId, &RowRange)> {
        self.view.route(self.id, row).map(|tablet| (tablet.id, &tablet.range))
    }

    fn overlapping(&self, range: &RowRange) -> Vec<(TabletId, &RowRange)> {
        let tablets = self.view.overlapping(self.id, range).into_iter();
        tablets.map(|tablet| (tablet.id, &tablet.range)).collect()
    }
}

/// The rows of a request that go to one tablet in one batch.
#[derive(Clone, Debug)]
pub struct SubBatch {
    /// The packed rows.
    pub batch: PackedBatch,
    /// The request index of each row in the batch; `None` if the indexes are identical.
    pub indexes: Option<Vec<u32>>,
}

impl SubBatch {
    /// The request index of the batch's `row`-th row.
    pub fn request_row(&self, row: u32) -> u32 {
        let indexes = self.indexes.as_ref();
        indexes.map_or(row, |list| list.get(row as usize).copied().unwrap_or(row))
    }

    /// The request indexes of all rows in the batch.
    pub fn request_rows(&self) -> impl Iterator<Item = u32> + '_ {
        (0..self.batch.rows_len() as u32).map(|row| self.request_row(row))
    }
}

/// A write request partitioned by tablet.
#[derive(Debug, Default)]
pub struct Partitioned {
    /// The sub-batches of each tablet, to be written in order.
    pub tablets: BTreeMap<TabletId, Vec<SubBatch>>,
    /// Rows that failed validation, by request index.
    pub failures: BTreeMap<u32, Error>,
    /// Number of rows in the request.
    pub rows: u32,
}

/// Partitions a packed batch.
pub fn partition_packed(batch: PackedBatch, map: &impl RowMap) -> Result<Partitioned> {
    let rows = batch.rows_len() as u32;
    let mut out = Partitioned {
        rows,
        ..Partitioned::default()
    };
    if let Some(tablet) = only_tablet(&batch, map) {
        out.tablets.insert(tablet, vec![SubBatch { batch, indexes: None }]);
        return Ok(out);
    }
    let (mut by_tablet, mut pieces) = (BTreeMap::<TabletId, TabletRows>::new(), RangePieces::default());
    for (index, row) in batch.rows().enumerate() {
        let deleted_range = match &row {
            RowRef::Mutation { .. } => None,
            RowRef::RangeDelete { .. } => Some(range_of(&row)),
        };
        let Some(range) = deleted_range else {
            let (tablet, _) = map.route(row.key()).ok_or_else(no_tablet)?;
            by_tablet.entry(tablet).or_default().rows.push(index as u32);
            continue;
        };
        let overlapping = pieces.overlapping(&range, map)?;
        for (tablet, tablet_range) in &overlapping {
            let tablet_rows = by_tablet.entry(*tablet).or_default();
            tablet_rows.rows.push(index as u32);
            tablet_rows.needs_clipping |= overlapping.len() > 1 || !inside(&range, tablet_range);
            tablet_rows.range = (*tablet_range).clone();
        }
    }
    let subsets = batch.subsets(by_tablet.values().map(|tablet_rows| &tablet_rows.rows[..]));
    for ((tablet, tablet_rows), subset) in by_tablet.into_iter().zip(subsets) {
        let subset = match subset {
            Some(subset) if tablet_rows.needs_clipping => tablet_rows.clip(&subset)?,
            subset => subset,
        };
        let batch = subset.ok_or_else(|| Error::internal("a tablet's sub-batch is empty"))?;
        let indexes = Some(tablet_rows.rows);
        out.tablets.insert(tablet, vec![SubBatch { batch, indexes }]);
    }
    Ok(out)
}

/// Counts what the range deletes of a request expand to, since each is copied for every tablet that it overlaps.
#[derive(Default)]
struct RangePieces {
    bytes: usize,
}

impl RangePieces {
    fn overlapping<'a>(&mut self, range: &RowRange, map: &'a impl RowMap) -> Result<Vec<(TabletId, &'a RowRange)>> {
        let size = |range: &RowRange| range.start.len() + range.end.as_ref().map_or(0, |end| end.len());
        if self.bytes <= limits::BATCH_BYTES_MAX {
            let tablets = map.overlapping(range);
            let each = tablets
                .iter()
                .map(|(_, own)| size(range) + size(own) + limits::MUTATION_OVERHEAD_BYTES);
            self.bytes += each.sum::<usize>();
            if self.bytes <= limits::BATCH_BYTES_MAX {
                return Ok(tablets);
            }
        }
        let limit = limits::BATCH_BYTES_MAX;
        let message = format!("the range deletes, with a copy for each tablet, exceed the limit of {limit} bytes");
        Err(Error::invalid(Reason::BatchTooLarge, message).action("send fewer or shorter ranges at a time"))
    }
}

/// The rows of a packed batch that go to one tablet.
#[derive(Default)]
struct TabletRows {
    rows: Vec<u32>,
    /// A range delete must be clipped to `range`, so the rows must be re-encoded instead of copied.
    needs_clipping: bool,
    range: RowRange,
}

impl TabletRows {
    /// Encodes the tablet's rows again, with their ranges clipped.
    fn clip(&self, batch: &PackedBatch) -> Result<Option<PackedBatch>> {
        let mut builder = BatchBuilder::new();
        for row in batch.rows() {
            match &row {
                RowRef::Mutation { row, mutations } => {
                    builder.begin_row(row)?;
                    mutations.clone().try_for_each(|mutation| builder.push(mutation))?;
                    builder.end_row()?;
                }
                RowRef::RangeDelete { timestamps, .. } => {
                    builder.push_range_delete(&range_of(&row).intersect(&self.range), *timestamps)?;
                }
            }
        }
        Ok(builder.finish())
    }
}

/// Encodes protobuf rows into sub-batches by tablet. An invalid row fails without affecting the others.
pub fn partition_rows(rows: &[v1::RowMutation], schema: &TableSchema, table: &str, map: &impl RowMap) -> Partitioned {
    let mut out = Partitioned {
        rows: rows.len() as u32,
        ..Partitioned::default()
    };
    let (mut open, mut pieces) = (BTreeMap::<TabletId, SubBatchBuilder>::new(), RangePieces::default());
    for (index, row) in rows.iter().enumerate() {
        let index = index as u32;
        let result = RowShape::of(row).and_then(|row| match row {
            RowShape::Row { row, mutations } => {
                let (tablet, _) = map.route(row).ok_or_else(no_tablet)?;
                let pending = open.entry(tablet).or_default();
                pending.push(index, |builder| encode_row(builder, row, mutations, schema, table))
            }
            RowShape::Range { range, timestamps } => {
                for (tablet, rows) in pieces.overlapping(&range, map)? {
                    let pending = open.entry(tablet).or_default();
                    pending.push(index, |builder| {
                        builder.push_range_delete(&range.intersect(rows), timestamps)
                    })?;
                }
                Ok(())
            }
        });
        if let Err(error) = result {
            out.failures.insert(index, error);
        }
    }
    for (tablet, mut pending) in open {
        pending.close();
        if !pending.done.is_empty() {
            out.tablets.insert(tablet, pending.done);
        }
    }
    out
}

/// Builds the sub-batches of one tablet.
#[derive(Default)]
struct SubBatchBuilder {
    builder: BatchBuilder,
    indexes: Vec<u32>,
    done: Vec<SubBatch>,
}

impl SubBatchBuilder {
    /// Adds a row, to a new batch if the open one is full.
    fn push(&mut self, index: u32, encode: impl Fn(&mut BatchBuilder) -> Result<()>) -> Result<()> {
        match encode(&mut self.builder) {
            Err(error) if error.reason() == Reason::BatchTooLarge && self.builder.rows_len() > 0 => {
                self.close();
                encode(&mut self.builder)?;
            }
            encoded => encoded?,
        }
        self.indexes.push(index);
        Ok(())
    }

    fn close(&mut self) {
        if let Some(batch) = self.builder.finish() {
            let indexes = Some(std::mem::take(&mut self.indexes));
            self.done.push(SubBatch { batch, indexes });
        }
    }
}

/// The tablet that holds every row of the batch, if one does.
fn only_tablet(batch: &PackedBatch, map: &impl RowMap) -> Option<TabletId> {
    let mut rows = batch.rows();
    let (tablet, range) = map.route(rows.next()?.key())?;
    let all = batch.rows().all(|row| match &row {
        RowRef::Mutation { row, .. } => range.contains(row),
        RowRef::RangeDelete { .. } => inside(&range_of(&row), range),
    });
    all.then_some(tablet)
}

fn range_of(row: &RowRef<'_>) -> RowRange {
    match row {
        RowRef::Mutation { row, .. } => RowRange::row(row),
        RowRef::RangeDelete { start, end, .. } => RowRange {
            start: start.to_vec().into(),
            end: end.map(|end| end.to_vec().into()),
        },
    }
}

fn inside(range: &RowRange, of: &RowRange) -> bool {
    range.intersect(of) == *range
}

/// The error for a row that no tablet holds.
pub fn no_tablet() -> Error {
    Error::internal("no tablet covers this row: the table's ranges in the catalog have a gap")
}

#[cfg(test)]
#[path = "partition_tests.rs"]
mod tests;
