//! A cached row: the latest cell of each column in one family, updated in place by puts.

use std::cmp;
use tidemark_base::{CellRef, CommitTs, FamilyId};

/// Rows with more columns or bytes are not cached.
const COLUMNS_MAX: usize = 128;
const ROW_BYTES_MAX: usize = 16 << 10;
/// The approximate fixed overhead of a cached row.
const ROW_OVERHEAD_BYTES: usize = 256;

/// The latest cells of one row in one family.
pub(super) struct CachedRow {
    pub(super) row: Box<[u8]>,
    pub(super) family: FamilyId,
    /// The time at which the filling read evaluated TTLs.
    pub(super) now_micros: i64,
    /// A range tombstone may cover puts up to this timestamp.
    pub(super) deleted_through: Option<i64>,
    /// The latest cells, sorted by qualifier.
    pub(super) cells: Vec<CachedCell>,
    /// Backing storage for qualifiers and values, including overwritten values.
    pub(super) bytes: Vec<u8>,
    /// Bytes charged to the budget.
    pub(super) charged: usize,
}

#[derive(Clone, Copy)]
pub(super) struct CachedCell {
    pub(super) timestamp: i64,
    pub(super) commit_ts: CommitTs,
    pub(super) qualifier: Slice,
    pub(super) value: Slice,
}

#[derive(Clone, Copy)]
pub(super) struct Slice {
    at: u32,
    len: u32,
}

impl Slice {
    pub(super) fn of(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.at as usize..(self.at + self.len) as usize]
    }
}

/// The effect of a put on a cached row.
#[derive(PartialEq, Eq)]
pub(super) enum Applied {
    Updated,
    /// The row can no longer be cached.
    Invalidated,
}

impl CachedRow {
    pub(super) fn new(row: &[u8], family: FamilyId, now_micros: i64) -> CachedRow {
        CachedRow {
            row: row.into(),
            family,
            now_micros,
            deleted_through: None,
            cells: Vec::new(),
            bytes: Vec::new(),
            charged: 0,
        }
    }

    pub(super) fn size(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.row.len() + self.cells.capacity() * size_of::<CachedCell>() + self.bytes.capacity()
    }

    fn add(&mut self, bytes: &[u8]) -> Slice {
        let at = self.bytes.len() as u32;
        self.bytes.extend_from_slice(bytes);
        Slice {
            at,
            len: bytes.len() as u32,
        }
    }

    /// Applies a put, trying the column at index `hint` first. Returns the column's index.
    pub(super) fn put(&mut self, cell: &CellRef<'_>, hint: usize) -> (usize, Applied) {
        if Some(cell.timestamp) <= self.deleted_through {
            return (hint, Applied::Invalidated);
        }
        let is_same = |cached: &CachedCell| cached.qualifier.of(&self.bytes) == cell.qualifier;
        let found = if self.cells.get(hint).is_some_and(is_same) {
            Ok(hint)
        } else {
            self.cells
                .binary_search_by(|cached| cached.qualifier.of(&self.bytes).cmp(cell.qualifier))
        };
        let at = match found {
            Ok(at) => {
                let cached = self.cells[at];
                match (cell.timestamp, cell.commit_ts).cmp(&(cached.timestamp, cached.commit_ts)) {
                    cmp::Ordering::Less if cell.timestamp < cached.timestamp => return (at, Applied::Updated),
                    cmp::Ordering::Equal if cached.value.of(&self.bytes) == cell.value => {
                        return (at, Applied::Updated);
                    }
                    // This may be a second value with the same commit timestamp (R5). Only storage can detect that.
                    cmp::Ordering::Less | cmp::Ordering::Equal => return (at, Applied::Invalidated),
                    cmp::Ordering::Greater => {}
                }
                let value = if cached.value.len as usize == cell.value.len() {
                    let start = cached.value.at as usize;
                    self.bytes[start..start + cell.value.len()].copy_from_slice(cell.value);
                    cached.value
                } else {
                    self.add(cell.value)
                };
                self.cells[at] = CachedCell {
                    timestamp: cell.timestamp,
                    commit_ts: cell.commit_ts,
                    value,
                    ..cached
                };
                at
            }
            Err(at) => {
                let cached = CachedCell {
                    timestamp: cell.timestamp,
                    commit_ts: cell.commit_ts,
                    qualifier: self.add(cell.qualifier),
                    value: self.add(cell.value),
                };
                self.cells.insert(at, cached);
                at
            }
        };
        let fits = self.cells.len() <= COLUMNS_MAX && self.bytes.len() <= ROW_BYTES_MAX;
        (at, if fits { Applied::Updated } else { Applied::Invalidated })
    }
}
