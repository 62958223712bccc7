//! Builds series records from the cells that one row mutation writes to one family.
//!
//! ```text
//! push  push  push …      copies cells with the same row, family and commit timestamp
//! emit                    one timestamp in a time block   -> a point (the usual case)
//!                         several timestamps              -> a block (a backfill)
//! ```
//! The records are written as merge operands. Oversized cells are stored as ordinary cell records instead.

use super::block::Merger;
use super::columns::{ColumnSet, Point};
use super::point::PointBuilder;
use super::record_key::{push_record_key, time_block};
use std::ops::Range;
use tidemark_base::codec::same_name;
use tidemark_base::{CellRef, CommitTs, FamilyId};

/// Larger values gain nothing from columnar encoding and would make blocks expensive to merge.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// The corresponding limit for qualifiers, which a block stores once each.
const QUALIFIER_BYTES_MAX: usize = 256;

/// Buffers the cells of one row mutation and encodes them as series records.
#[derive(Default)]
pub(crate) struct RecordBuilder {
    row: Vec<u8>,
    family: FamilyId,
    commit_ts: CommitTs,
    cells: Vec<BufferedCell>,
    bytes: Vec<u8>,
    key: Vec<u8>,
    value: Vec<u8>,
    merger: Merger,
}

/// A cell's timestamp and its offsets in the buffer.
struct BufferedCell {
    timestamp: i64,
    qualifier: Range<usize>,
    value: Range<usize>,
}

impl RecordBuilder {
    /// True if the cell is small enough for a series record.
    pub(crate) fn fits(cell: &CellRef<'_>) -> bool {
        cell.value.len() <= VALUE_BYTES_MAX && cell.qualifier.len() <= QUALIFIER_BYTES_MAX
    }

    /// True if the buffer is empty or the cell belongs to the same row mutation and family.
    pub(crate) fn accepts(&self, cell: &CellRef<'_>) -> bool {
        self.cells.is_empty()
            || (self.commit_ts == cell.commit_ts && self.family == cell.family && same_name(&self.row, cell.row))
    }

    /// Adds a cell for which [`RecordBuilder::accepts`] is true.
    pub(crate) fn push(&mut self, cell: &CellRef<'_>) {
        debug_assert!(self.accepts(cell) && RecordBuilder::fits(cell));
        if self.cells.is_empty() {
            self.row.clear();
            self.row.extend_from_slice(cell.row);
            self.family = cell.family;
            self.commit_ts = cell.commit_ts;
        }
        let qualifier = append(&mut self.bytes, cell.qualifier);
        let value = append(&mut self.bytes, cell.value);
        self.cells.push(BufferedCell {
            timestamp: cell.timestamp,
            qualifier,
            value,
        });
    }

    /// Drains the buffer, calling `merge` with the key and value of one record per time block of `length`.
    pub(crate) fn emit(&mut self, length: i64, mut merge: impl FnMut(&[u8], &[u8])) {
        let start = |cell: &BufferedCell| time_block(cell.timestamp, length);
        if !self.cells.is_sorted_by_key(|cell| cell.timestamp) {
            self.cells.sort_by_key(|cell| cell.timestamp);
        }
        for cells in self.cells.chunk_by(|a, b| start(a) == start(b)) {
            let Some((first, rest)) = cells.split_first() else {
                continue;
            };
            push_record_key(&mut self.key, &self.row, self.family, start(first));
            let parts = |cell: &BufferedCell| (&self.bytes[cell.qualifier.clone()], &self.bytes[cell.value.clone()]);
            if rest.iter().all(|cell| cell.timestamp == first.timestamp) {
                let mut point = PointBuilder::new(std::mem::take(&mut self.value), first.timestamp, self.commit_ts);
                for cell in cells {
                    let (qualifier, value) = parts(cell);
                    point.push(qualifier, value);
                }
                self.value = point.finish();
                merge(&self.key, &self.value);
            } else {
                let mut column_set = ColumnSet::new();
                for cell in cells {
                    let (qualifier, value) = parts(cell);
                    let point = Point {
                        timestamp: cell.timestamp,
                        commit_ts: self.commit_ts,
                    };
                    column_set.push(qualifier, point, value);
                }
                column_set.normalize();
                merge(&self.key, &self.merger.encode(&column_set));
            }
        }
        self.cells.clear();
        self.bytes.clear();
    }
}

fn append(bytes: &mut Vec<u8>, part: &[u8]) -> Range<usize> {
    let from = bytes.len();
    bytes.extend_from_slice(part);
    from..bytes.len()
}
