//! What a filter answers for a cell, and where it asks the read to continue.

use crate::cell::Cell;
use bytes::Bytes;
use std::cmp::{Ordering, Reverse};

/// HBase's `Filter.ReturnCode`, without the one that no standard filter returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    Include,
    IncludeAndNextColumn,
    Skip,
    NextColumn,
    /// HBase's `NEXT_ROW`, which only ends the row in the cell's family.
    NextFamily,
    /// Skips the cell, and those before the filter's [`Hint`] if it has one.
    Seek,
}

/// The first cell that a filter may still include.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Hint {
    /// A qualifier and timestamp in the same row and family.
    Version(Bytes, Reverse<i64>),
    Row(Bytes),
}

impl Code {
    pub(super) fn include_if(passes: bool, otherwise: Code) -> Code {
        if passes { Code::Include } else { otherwise }
    }

    pub(super) fn includes(self) -> bool {
        matches!(self, Code::Include | Code::IncludeAndNextColumn)
    }

    /// The answer of an AND list whose members so far have included the cell with `self`: the longer step.
    pub(super) fn and(self, next: Code) -> Code {
        match (self, next) {
            (_, Code::Include) => self,
            (Code::IncludeAndNextColumn, Code::Skip) => Code::NextColumn,
            _ => next,
        }
    }

    /// The answer of an OR list: the shorter step. A seek is comparable only with another seek.
    pub(super) fn or(self, other: Code) -> Code {
        if self == other {
            return self;
        }
        let leaves_column = |code| matches!(code, Code::IncludeAndNextColumn | Code::NextColumn | Code::NextFamily);
        let includes = self.includes() || other.includes();
        match (includes, leaves_column(self) && leaves_column(other)) {
            (true, true) => Code::IncludeAndNextColumn,
            (true, false) => Code::Include,
            (false, true) => Code::NextColumn,
            (false, false) => Code::Skip,
        }
    }
}

impl Hint {
    /// The newest version of a column.
    pub(super) fn column(qualifier: &Bytes) -> Hint {
        Hint::Version(qualifier.clone(), Reverse(i64::MAX))
    }

    /// Whether a read has yet to reach the hint at `cell`, which is in the family that the hint was given for.
    ///
    /// A reverse scan never follows a hint within a row, so filters with state see the cells in between.
    pub(super) fn is_ahead_of(&self, cell: &Cell, reversed: bool) -> bool {
        match self {
            Hint::Row(row) => cmp_rows(row, &cell.row, reversed).is_gt(),
            Hint::Version(qualifier, timestamp) => {
                !reversed && (qualifier, *timestamp) > (&cell.qualifier, Reverse(cell.timestamp_ms))
            }
        }
    }

    /// Orders two hints for the same cell by how much they skip.
    pub(super) fn cmp_distance(&self, other: &Hint, reversed: bool) -> Ordering {
        match (self, other) {
            (Hint::Row(a), Hint::Row(b)) => cmp_rows(a, b, reversed),
            (Hint::Row(_), Hint::Version(..)) => Ordering::Greater,
            (Hint::Version(..), Hint::Row(_)) => Ordering::Less,
            (Hint::Version(a, a_time), Hint::Version(b, b_time)) => (a, a_time).cmp(&(b, b_time)),
        }
    }
}

/// The order in which a scan meets two rows.
pub(super) fn cmp_rows(a: &[u8], b: &[u8], reversed: bool) -> Ordering {
    if reversed { b.cmp(a) } else { a.cmp(b) }
}
