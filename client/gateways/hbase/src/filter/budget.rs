//! Bounds the work that a read does without yielding, and the memory that it holds for one row.

use crate::cell::Cell;
use crate::exception::{Class, Exception, Result};
use crate::limits::{READ_WORK_MAX, READ_WORK_PER_TURN, WHOLE_ROW_BYTES_MAX};

#[derive(Default)]
pub(super) struct Budget {
    /// The work that the read has done since it last yielded.
    work: usize,
    row_bytes: usize,
}

impl Budget {
    /// Accounts for work before it is done.
    pub(super) fn spend(&mut self, work: usize) -> Result<()> {
        self.work = self.work.saturating_add(work);
        if self.work > READ_WORK_MAX {
            let message = "the filter is too costly for these cells: use fewer comparators on large values";
            return Err(Exception::invalid(message));
        }
        Ok(())
    }

    /// Whether it is time to yield. If so, a new turn begins.
    pub(super) fn end_turn(&mut self) -> bool {
        let is_due = self.work >= READ_WORK_PER_TURN;
        if is_due {
            self.work = 0;
        }
        is_due
    }

    /// Accounts for memory that is needed until the end of the row.
    pub(super) fn hold(&mut self, bytes: usize) -> Result<()> {
        self.row_bytes += bytes;
        if self.row_bytes > WHOLE_ROW_BYTES_MAX {
            let message = format!(
                "the row needs more than {} MiB: select fewer cells, or use a scan that allows partial results and \
                 has no filter that judges whole rows",
                WHOLE_ROW_BYTES_MAX >> 20
            );
            return Err(Exception::new(Class::RowTooBig, message));
        }
        Ok(())
    }

    pub(super) fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    pub(super) fn end_row(&mut self) {
        self.row_bytes = 0;
    }
}

/// The memory that a cell takes.
pub(crate) fn memory_of(cell: &Cell) -> usize {
    size_of::<Cell>() + cell.encoded_len()
}
