//! Results on the wire, and how a scan's rows are cut into the results of one response.

use crate::call::Caller;
use crate::cell::Cell;
use crate::pb;
use std::collections::VecDeque;

/// What HBase adds to the size of each cell when it applies a client's `max_result_size`, roughly.
const CELL_OVERHEAD_BYTES: usize = 48;

/// The result of a Get, an increment or an append.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) cells: Vec<Cell>,
    /// Set instead of the cells if the Get only asks whether there are any.
    pub(crate) exists: Option<bool>,
}

/// When a response to a scan is full, and where it may cut a row.
#[derive(Clone, Copy)]
pub(super) struct Quota {
    pub(super) results: usize,
    /// Complete rows. The scan ends with the last of them.
    pub(super) rows: usize,
    pub(super) bytes: usize,
    /// The cells of one result.
    pub(super) batch: Option<usize>,
    /// Whether a row may be cut where `bytes` is reached.
    pub(super) allows_partials: bool,
}

/// The results of one response.
pub(super) struct Results {
    pub(super) quota: Quota,
    pub(super) cells: Vec<Cell>,
    /// For each result, its number of cells and whether its row continues.
    pub(super) parts: Vec<(usize, bool)>,
    rows: usize,
    bytes: usize,
}

/// Puts the cells into the message or appends them to `block`, as the caller wants.
pub(crate) fn to_result(caller: &Caller, found: Found, block: &mut Vec<Cell>) -> pb::Result {
    let Found { mut cells, exists } = found;
    if !caller.uses_cell_blocks {
        return with_cells(cells, exists);
    }
    let associated_cell_count = Some(cells.len() as i32);
    block.append(&mut cells);
    pb::Result {
        associated_cell_count,
        exists,
        ..pb::Result::default()
    }
}

/// A result that contains its cells.
pub(super) fn with_cells(cells: impl IntoIterator<Item = Cell>, exists: Option<bool>) -> pb::Result {
    let to_pb = |cell: Cell| pb::Cell {
        row: Some(cell.row),
        family: Some(cell.family),
        qualifier: Some(cell.qualifier),
        timestamp: Some(cell.timestamp_ms as u64),
        cell_type: Some(cell.kind as i32),
        value: Some(cell.value),
        tags: None,
    };
    pb::Result {
        cell: cells.into_iter().map(to_pb).collect(),
        exists,
        ..pb::Result::default()
    }
}

impl Quota {
    /// One whole row.
    pub(super) const ONE_ROW: Quota = Quota {
        results: 1,
        rows: 1,
        bytes: usize::MAX,
        batch: None,
        allows_partials: false,
    };

    pub(super) fn cuts_rows(&self) -> bool {
        self.allows_partials || self.batch.is_some()
    }
}

impl Results {
    pub(super) fn new(quota: Quota) -> Results {
        Results {
            quota,
            cells: Vec::new(),
            parts: Vec::new(),
            rows: 0,
            bytes: 0,
        }
    }

    /// The most rows that can still be added.
    pub(super) fn rows_wanted(&self) -> usize {
        (self.quota.results - self.parts.len()).min(self.quota.rows - self.rows)
    }

    pub(super) fn is_full(&self) -> bool {
        self.rows_wanted() == 0 || self.bytes >= self.quota.bytes
    }

    pub(super) fn has_last_row(&self) -> bool {
        self.rows == self.quota.rows
    }

    /// Moves cells from the start of a row into results, until the row or the room ends.
    ///
    /// The last cell of an incomplete row stays, so a result that announces more cells is always followed by some.
    /// Clients count rows towards their limit by that flag.
    pub(super) fn take(&mut self, row: &mut VecDeque<Cell>, is_complete: bool) {
        while !row.is_empty() && !self.is_full() && (is_complete || self.quota.cuts_rows()) {
            let (mut count, mut bytes) = (0, self.bytes);
            for cell in row.iter().take(self.quota.batch.unwrap_or(usize::MAX)) {
                count += 1;
                bytes += cell.encoded_len() + CELL_OVERHEAD_BYTES;
                if self.quota.allows_partials && bytes >= self.quota.bytes {
                    break;
                }
            }
            let continues = count < row.len();
            if !continues && !is_complete {
                return;
            }
            self.cells.extend(row.drain(..count));
            self.parts.push((count, continues));
            self.rows += usize::from(!continues);
            self.bytes = bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CELL_BYTES: usize = 28 + CELL_OVERHEAD_BYTES;
    const ANY: Quota = Quota {
        results: usize::MAX,
        rows: usize::MAX,
        ..Quota::ONE_ROW
    };

    /// The results for a row of five cells.
    fn parts(quota: Quota, is_complete: bool) -> Vec<(usize, bool)> {
        let cell = |at| Cell::put("r".into(), "f".into(), "q".into(), at, "v".into());
        let (mut results, mut row) = (Results::new(quota), (0..5).map(cell).collect());
        results.take(&mut row, is_complete);
        assert_eq!(results.cells.len() + row.len(), 5);
        results.parts
    }

    #[test]
    fn a_row_is_cut_by_size_only_if_the_client_allows_it() {
        let mut quota = ANY;
        quota.bytes = CELL_BYTES + 1;
        assert_eq!(parts(quota, true), [(5, false)]);
        assert_eq!(parts(quota, false), []);
        quota.allows_partials = true;
        assert_eq!(parts(quota, false), [(2, true)]);
    }

    #[test]
    fn a_batch_is_sent_once_it_is_known_whether_its_row_continues() {
        let batches = |cells, results| Quota {
            batch: Some(cells),
            results,
            ..ANY
        };
        assert_eq!(parts(batches(2, 9), true), [(2, true), (2, true), (1, false)]);
        assert_eq!(parts(batches(2, 9), false), [(2, true), (2, true)]);
        assert_eq!(parts(batches(2, 1), true), [(2, true)]);
        assert_eq!(parts(batches(5, 9), false), []);
    }
}
