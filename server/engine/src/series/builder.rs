//! Turns the cells that one row mutation writes to one family into points or blocks.
//!
//! ```text
//! push  push  push …      copies cells with the same row, family and commit timestamp
//! emit                    a point for each timestamp, or a block for a time block with many (a backfill)
//! ```
//! Oversized cells are stored as ordinary cell records instead.

use super::block::Merger;
use super::columns::ColumnSet;
use super::journal::Write;
use super::limits::PACKED_POINTS_MIN;
use super::point::{Point, PointBuilder};
use super::record_key::time_block;
use crate::key;
use tidemark_base::codec::same_name;
use tidemark_base::{CellRef, CommitTs, FamilyId, PointRef, PointShape};

/// Larger values gain nothing from columnar encoding and would make blocks expensive to merge.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// The corresponding limit for qualifiers, which a block stores once each.
const QUALIFIER_BYTES_MAX: usize = 256;

/// Buffers the cells of one row mutation and encodes them.
#[derive(Default)]
pub(crate) struct RecordBuilder {
    row: Vec<u8>,
    family: FamilyId,
    commit_ts: CommitTs,
    /// All cells, as if they had the timestamp of the first.
    cells: PointBuilder,
    timestamps: Vec<i64>,
    escaped_row: Vec<u8>,
    header: Vec<u8>,
}

impl RecordBuilder {
    /// True if the cell is small enough for a series record.
    pub(crate) fn fits(cell: &CellRef<'_>) -> bool {
        cell.value.len() <= VALUE_BYTES_MAX && cell.qualifier.len() <= QUALIFIER_BYTES_MAX
    }

    /// True if the buffer is empty or the cell belongs to the same row mutation and family.
    #[inline]
    pub(crate) fn accepts(&self, cell: &CellRef<'_>) -> bool {
        self.timestamps.is_empty()
            || (self.commit_ts == cell.commit_ts && self.family == cell.family && same_name(&self.row, cell.row))
    }

    /// Adds a cell for which [`RecordBuilder::accepts`] is true.
    #[inline]
    pub(crate) fn push(&mut self, cell: &CellRef<'_>) {
        debug_assert!(self.accepts(cell), "the cell belongs to another record");
        if self.timestamps.is_empty() {
            cell.row.clone_into(&mut self.row);
            (self.family, self.commit_ts) = (cell.family, cell.commit_ts);
            self.cells.restart(cell.timestamp, cell.commit_ts);
        }
        self.cells.push(cell.qualifier, cell.value);
        self.timestamps.push(cell.timestamp);
    }

    /// Drains the buffer. The family's time blocks have `length`.
    pub(crate) fn emit(&mut self, length: i64, mut each: impl FnMut(Write<'_>)) {
        let Some(&first) = self.timestamps.first() else { return };
        self.escaped_row.clear();
        key::push_escaped(&mut self.escaped_row, &self.row);
        let (row, family) = (&self.escaped_row[..], self.family);
        let mut emit = |timestamp: i64, header: &[u8], body: &[u8]| {
            let start = time_block(timestamp, length);
            each(Write {
                row,
                family,
                start,
                header,
                body,
            });
        };
        if self.timestamps.iter().all(|timestamp| *timestamp == first) {
            let point = self.cells.encode(&mut self.header);
            emit(first, &self.header, point);
        } else {
            let mut cells = Vec::from_iter(self.timestamps.iter().copied().zip(self.cells.cells()));
            cells.sort_by_key(|(timestamp, _)| *timestamp);
            for cells in cells.chunk_by(|a, b| time_block(a.0, length) == time_block(b.0, length)) {
                emit_time_block(cells, self.commit_ts, &mut emit);
            }
        }
        self.timestamps.clear();
    }
}

/// Encodes whole points. It builds a header only when their columns change.
#[derive(Default)]
pub(crate) struct PointEncoder {
    shape: PointShape,
    /// `None` if the columns are in several families.
    family: Option<FamilyId>,
    qualifier_bytes: usize,
    point: PointBuilder,
    header: Vec<u8>,
    escaped_row: Vec<u8>,
}

impl PointEncoder {
    /// Prepares for a point. Returns its family and the length of its qualifiers, unless it has several families.
    pub(crate) fn prepare(&mut self, point: &PointRef<'_>) -> Option<(FamilyId, usize)> {
        if self.shape.change_to(point) {
            let first = point.columns().next().map(|(family, _)| family);
            self.family = first.filter(|first| point.columns().all(|(family, _)| family == *first));
            self.qualifier_bytes = point.columns().map(|(_, qualifier)| qualifier.len()).sum();
            self.point.restart(0, CommitTs::MIN);
            point.columns().for_each(|(_, name)| self.point.push(name, &[0; 8]));
            self.point.encode(&mut self.header);
        }
        self.family.map(|family| (family, self.qualifier_bytes))
    }

    /// Encodes the point that it was prepared for. The family's time blocks have `length`.
    pub(crate) fn encode(&mut self, row: &[u8], commit_ts: CommitTs, point: &PointRef<'_>, length: i64) -> Write<'_> {
        let timestamp = point.timestamp;
        self.escaped_row.clear();
        key::push_escaped(&mut self.escaped_row, row);
        Write {
            row: &self.escaped_row,
            family: self.family.unwrap_or_default(),
            start: time_block(timestamp, length),
            header: &self.header,
            body: self.point.refill(Point { timestamp, commit_ts }, point.values()),
        }
    }
}

/// A timestamp, a qualifier and a value.
type Cell<'a> = (i64, (&'a [u8], &'a [u8]));

/// Calls `emit` with a timestamp, a header and a body.
fn emit_time_block(cells: &[Cell<'_>], commit_ts: CommitTs, emit: &mut impl FnMut(i64, &[u8], &[u8])) {
    debug_assert!(
        cells.is_sorted_by_key(|cell| cell.0),
        "the cells are not sorted by timestamp"
    );
    let points = || cells.chunk_by(|a, b| a.0 == b.0);
    if points().count() >= PACKED_POINTS_MIN {
        let mut column_set = ColumnSet::new();
        for &(timestamp, (qualifier, value)) in cells {
            column_set.push(qualifier, Point { timestamp, commit_ts }, value);
        }
        column_set.normalize();
        let block = Merger::new().encode(&column_set);
        return emit(cells[0].0, &block[..1], &block[1..]);
    }
    let (mut builder, mut header) = (PointBuilder::default(), Vec::new());
    for cells in points() {
        builder.restart(cells[0].0, commit_ts);
        cells.iter().for_each(|(_, (name, value))| builder.push(name, value));
        let point = builder.encode(&mut header);
        emit(cells[0].0, &header, point);
    }
}
