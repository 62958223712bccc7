//! Results on the wire, and how a scan's rows are cut into the results of one response.

use crate::call::Caller;
use crate::catalog::MappedFamily;
use crate::cell::{Cell, CellKind};
use crate::pb;
use crate::rpc::cell_block::{CELL_BYTES_MIN, CellBlock, Key};
use std::collections::VecDeque;
use std::mem;
use std::ops::Range;
use tidemark_client::Row;

/// What HBase adds to the size of each cell when it applies a client's `max_result_size`, roughly.
const CELL_OVERHEAD_BYTES: usize = 48;

/// The result of a Get, an increment or an append.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) cells: Vec<Cell>,
    /// Whether any cells exist. The field is set instead of `cells` if the Get asks only that.
    pub(crate) exists: Option<bool>,
    /// See [`crate::catalog::Target::stale_responses`].
    pub(crate) is_stale: bool,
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
    pub(super) cells: CellBlock,
    /// For each result, its number of cells and whether its row continues.
    pub(super) parts: Vec<(usize, bool)>,
    /// The rows that no matcher has seen.
    pub(super) transcoded_rows: u64,
    rows: usize,
    bytes: usize,
}

/// Puts the cells into the message or appends them to `block`, as the caller wants.
pub(crate) fn to_result(caller: &Caller, found: Found, block: &mut Vec<Cell>) -> pb::Result {
    let Found {
        mut cells,
        exists,
        is_stale,
    } = found;
    let stale = is_stale.then_some(true);
    if !caller.uses_cell_blocks {
        return pb::Result {
            stale,
            ..with_cells(cells, exists)
        };
    }
    let associated_cell_count = Some(cells.len() as i32);
    block.append(&mut cells);
    pb::Result {
        associated_cell_count,
        exists,
        stale,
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
    /// `cells` is empty, and decides in which form they are collected.
    pub(super) fn new(quota: Quota, cells: CellBlock) -> Results {
        Results {
            quota,
            cells,
            parts: Vec::new(),
            transcoded_rows: 0,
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

    /// Encodes a whole row whose families are in HBase's order as one result. Returns false and changes nothing if the
    /// row needs more than that: to be cut, or to lose a cell.
    pub(super) fn transcode(&mut self, families: &[MappedFamily], time_ms: &Range<i64>, row: &mut Row) -> bool {
        let (CellBlock::Encoded(block), None) = (&mut self.cells, self.quota.batch) else {
            return false;
        };
        let family_of = |cell: &tidemark_client::Cell| families.iter().find(|family| *family.name == *cell.family);
        let (mut bytes_max, mut previous) = (self.bytes, None);
        for cell in &row.cells {
            let place = (cell.timestamp.as_millis(), &cell.qualifier[..]);
            let Some(family) = family_of(cell) else { return false };
            if !time_ms.contains(&place.0) || previous.replace(place) == Some(place) {
                return false;
            }
            let names = row.key.len() + family.hbase_name.len() + cell.qualifier.len();
            bytes_max += CELL_BYTES_MIN + CELL_OVERHEAD_BYTES + names + cell.value.len();
        }
        if row.cells.is_empty() || bytes_max >= self.quota.bytes {
            return false;
        }
        let (start, count) = (block.len(), row.cells.len());
        for mut cell in mem::take(&mut row.cells) {
            let family = family_of(&cell).expect("the families have been checked");
            let qualifier = mem::take(&mut cell.qualifier);
            let key = Key {
                row: &row.key,
                family: &family.hbase_name,
                qualifier: &qualifier,
                timestamp_ms: cell.timestamp.as_millis(),
                kind: CellKind::Put,
            };
            key.encode(&family.to_bytes(&qualifier, cell), block);
        }
        self.bytes += block.len() - start + count * CELL_OVERHEAD_BYTES;
        self.parts.push((count, false));
        self.rows += 1;
        self.transcoded_rows += 1;
        true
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
        let (mut results, mut row) = (
            Results::new(quota, CellBlock::Encoded(Vec::new())),
            (0..5).map(cell).collect(),
        );
        results.take(&mut row, is_complete);
        assert_eq!(results.cells.into_cells().unwrap().len() + row.len(), 5);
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
    fn only_a_row_that_loses_no_cell_is_transcoded() {
        let families = [MappedFamily {
            hbase_name: "0".into(),
            name: "hb.0".to_owned(),
            max_versions: None,
            ttl: None,
            types: tidemark_client::ColumnTypes::default(),
        }];
        let transcoded = |family: &str, micros: [i64; 2], bytes| {
            let cell = |at| tidemark_client::Cell::new(family, "q", tidemark_client::Timestamp::from_micros(at), "v");
            let mut results = Results::new(Quota { bytes, ..ANY }, CellBlock::Encoded(Vec::new()));
            results.transcode(&families, &(0..9), &mut Row::new("r", micros.map(cell).to_vec()));
            results.cells.into_cells().unwrap()
        };
        let expected = [2, 1].map(|at| Cell::put("r".into(), "0".into(), "q".into(), at, "v".into()));
        assert_eq!(transcoded("hb.0", [2_000, 1_999], 999), expected);
        assert_eq!(transcoded("hb.0", [2_000, 1_999], CELL_BYTES), []);
        assert_eq!(transcoded("hb.0", [2_001, 2_000], 999), []);
        assert_eq!(transcoded("hb.0", [2_000, -5], 999), []);
        assert_eq!(transcoded("new", [2_000, 1_999], 999), []);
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
