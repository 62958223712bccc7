//! The buffered state of a series iterator: the time blocks of one row and family, the open column, and their limits.

use super::columns::{Column, ColumnSet, Qualifiers, digest};
use std::cmp::Reverse;
use tidemark_base::{FamilyId, TimestampRange};

/// Limits on what the iterator buffers for one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferLimits {
    /// Bytes of encoded records.
    pub(super) bytes_max: usize,
    /// Decoded cells, at about 20 bytes each. May be exceeded by one time block.
    pub(super) cells_max: usize,
    /// Encoded bytes read on entering a group. A larger group fails with [`EngineError::NotInMemory`].
    pub(super) entered_bytes_max: usize,
}

impl BufferLimits {
    /// For ordinary reads.
    pub(crate) const DEFAULT: BufferLimits = BufferLimits {
        bytes_max: 8 << 20,
        cells_max: 128 << 10,
        entered_bytes_max: usize::MAX,
    };
    /// For reads on a thread that must not block.
    pub(crate) const NON_BLOCKING: BufferLimits = BufferLimits {
        entered_bytes_max: 256 << 10,
        ..BufferLimits::DEFAULT
    };
}

/// The timestamps of a family that a read needs. Time blocks outside them are skipped without decoding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeWindow {
    pub(crate) family: FamilyId,
    pub(crate) timestamps: TimestampRange,
    /// Length of the family's time blocks.
    pub(crate) length: i64,
}

impl TimeWindow {
    pub(super) fn is_past(&self, start: i64) -> bool {
        start.saturating_add(self.length - 1) < self.timestamps.from
    }
}

/// The records of one row and family.
#[derive(Default)]
pub(super) struct Group {
    /// `esc(row) | family`; empty if no group is loaded.
    pub(super) prefix: Vec<u8>,
    /// Newest first.
    pub(super) blocks: Vec<TimeBlock>,
    /// Sorted.
    pub(super) qualifiers: Vec<Vec<u8>>,
    pub(super) decoded_cells: usize,
}

/// One time block.
pub(super) struct TimeBlock {
    pub(super) start: i64,
    /// The encoded records, unless they exceed the buffer limit.
    pub(super) buffered: Option<Vec<Vec<u8>>>,
    /// The fully decoded time block, if it fits within the limit.
    pub(super) column_set: Option<ColumnSet>,
}

impl Group {
    /// Finishes the last time block once all its records have been read.
    pub(super) fn finish_block(&mut self, qualifiers: &mut Qualifiers) {
        if let Some(column_set) = self.blocks.last_mut().and_then(|block| block.column_set.as_mut()) {
            column_set.normalize();
            self.decoded_cells += column_set.len();
            qualifiers.add_columns(column_set);
        }
    }
}

/// The current column of the current time block, in entry key order.
#[derive(Default)]
pub(super) struct OpenColumn {
    pub(super) location: Option<(usize, usize)>,
    /// Only this column, if the time block is not fully decoded.
    pub(super) column_set: Option<ColumnSet>,
    pub(super) column: Option<usize>,
    pub(super) cells: usize,
    /// The set is plain (see [`ColumnSet::is_plain`]), so key order is the column in reverse.
    pub(super) plain: bool,
    /// Otherwise, the column indexes in key order.
    pub(super) order: Vec<u32>,
}

impl OpenColumn {
    /// Maps a position in key order to an index into the column.
    pub(super) fn index(&self, cell: usize) -> usize {
        match self.plain {
            true => self.cells - 1 - cell,
            false => self.order[cell] as usize,
        }
    }
}

/// Lists a column's indexes in key order: descending timestamp, descending commit timestamp, then digest.
pub(super) fn key_order(column_set: &ColumnSet, column: &Column, order: &mut Vec<u32>) {
    order.extend((0..column.points.len() as u32).rev());
    let point = |at: &u32| column_set.points()[column.points[*at as usize] as usize];
    if order.is_sorted_by(|a, b| point(a) > point(b)) {
        return;
    }
    // Only reached with conflicting values at one commit timestamp (R5).
    order.sort_by_key(|at| {
        let inline = column.values[*at as usize];
        let digest = inline.with_bytes(column_set.arena(), digest);
        (Reverse(point(at)), digest)
    });
}
