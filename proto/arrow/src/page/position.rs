//! Where a page begins, and how far it reads within a long row.

use bytes::Bytes;
use tidemark_base::{RowRange, TimestampRange};

/// The most that a window grows from one page to the next. It crosses a gap in logarithmically many pages.
const GROWTH_MAX: f64 = 8.0;

/// A point in the order of records. A scan from it returns the records at and after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The row; empty for the start of the table.
    pub row: Bytes,
    /// The timestamp; `i64::MIN` for the start of the row.
    pub timestamp: i64,
    /// In the long form, the family and qualifier; `None` for the first column.
    pub column: Option<(String, Bytes)>,
    /// What earlier pages have learned about the row.
    pub stride: Option<Stride>,
}

/// How a long row is divided into pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stride {
    /// The length of the next time window, in microseconds.
    pub span: u64,
    /// The row's greatest timestamp when it was measured.
    pub last: i64,
}

impl Position {
    /// The start of a row.
    pub fn row_start(row: &[u8]) -> Position {
        Position::at(row, i64::MIN)
    }

    pub(super) fn at(row: &[u8], timestamp: i64) -> Position {
        Position {
            row: Bytes::copy_from_slice(row),
            timestamp,
            column: None,
            stride: None,
        }
    }

    pub(super) fn after_row(row: &[u8]) -> Position {
        Position::row_start(&[row, &[0]].concat())
    }

    /// Returns the same position without the stride, which was learned from data that may change.
    pub fn without_stride(&self) -> Position {
        Position {
            stride: None,
            ..self.clone()
        }
    }

    /// True if the page reads only this row. A read has one time range for all its rows.
    pub(super) fn is_within_row(&self) -> bool {
        self.timestamp > i64::MIN || self.column.is_some() || self.stride.is_some()
    }

    /// True if the page reads one timestamp of one row.
    pub(super) fn is_instant(&self, window: TimestampRange) -> bool {
        self.is_within_row() && window.from == window.to
    }

    /// The rows that the page may read.
    pub(super) fn rows(&self) -> RowRange {
        if self.is_within_row() {
            RowRange::row(&self.row)
        } else {
            RowRange {
                start: self.row.clone(),
                end: None,
            }
        }
    }

    /// The part of the selected timestamps that the page reads.
    pub(super) fn window(&self, selected: TimestampRange) -> TimestampRange {
        let from = self.timestamp;
        let to = match (&self.column, self.stride) {
            (Some(_), _) => from,
            (None, Some(stride)) => from.saturating_add_unsigned(stride.span.saturating_sub(1)),
            (None, None) => i64::MAX,
        };
        selected.intersect(TimestampRange { from, to })
    }

    /// The position after a window that was read completely. `fill` is its size relative to the intended one.
    pub(super) fn after_window(&self, window: TimestampRange, selected: TimestampRange, fill: f64) -> Position {
        if window.to >= selected.to || self.stride.is_some_and(|stride| window.to >= stride.last) {
            return Position::after_row(&self.row);
        }
        let growth = fill.recip().clamp(0.5, GROWTH_MAX);
        let stride = self.stride.map(|stride| Stride {
            span: ((stride.span as f64 * growth).ceil() as u64).max(1),
            ..stride
        });
        Position {
            stride,
            ..Position::at(&self.row, window.to + 1)
        }
    }

    /// Keeps the end of the row that `start` knows, because a page that reads a window cannot see it.
    pub(super) fn continuing(mut self, start: &Position) -> Position {
        if let Some(known) = start.stride {
            let span = self.stride.map_or(1, |stride| stride.span);
            self.stride = Some(Stride { span, ..known });
        }
        self
    }
}
