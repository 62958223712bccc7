//! [`OpenColumn`]: the order in which a reader presents the cells of a decoded column.

use super::columns::{Column, ColumnSet, digest};
use std::cmp::Reverse;

/// One column of one time block, in entry key order.
#[derive(Default)]
pub(super) struct OpenColumn {
    pub(super) set: usize,
    pub(super) column: usize,
    pub(super) cells: usize,
    /// The column's indexes in key order. Empty if its timestamps are distinct: key order is then its reverse.
    pub(super) order: Vec<u32>,
}

impl OpenColumn {
    /// Leaves out the cell at the timestamp of the newest point. Returns false if no other remains.
    pub(super) fn leave_out(&mut self, column_set: &ColumnSet, newest_point: Option<i64>) -> bool {
        let last = column_set.columns()[self.column].points.last();
        if last.is_some_and(|at| Some(column_set.points()[*at as usize].timestamp) == newest_point) {
            self.cells -= 1;
            self.order.drain(..self.order.len().min(1));
        }
        self.cells > 0
    }

    /// Orders a column's cells like their keys: by descending timestamp, descending commit timestamp, then digest.
    pub(super) fn reset(&mut self, column_set: &ColumnSet, set: usize, column: usize) {
        let Column { points, values, .. } = &column_set.columns()[column];
        (self.set, self.column, self.cells) = (set, column, points.len());
        self.order.clear();
        let table = column_set.points();
        if column_set.is_plain()
            || points.is_sorted_by(|a, b| table[*a as usize].timestamp < table[*b as usize].timestamp)
        {
            return;
        }
        self.order.extend((0..points.len() as u32).rev());
        let point = |at: &u32| table[points[*at as usize] as usize];
        // Digests only order conflicting values with one commit timestamp (R5).
        if !self.order.is_sorted_by(|a, b| point(a) > point(b)) {
            let digest = |at: &u32| values[*at as usize].with_bytes(column_set.arena(), digest);
            self.order.sort_by_key(|at| (Reverse(point(at)), digest(at)));
        }
    }
}
