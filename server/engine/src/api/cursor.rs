//! What a read returns, and how it is cancelled.

use super::error::EngineError;
use tidemark_base::CellRef;

/// A lending iterator over visible cells: the result of [`CellCursor::cell`] is valid until the next advance.
pub trait CellCursor: Send {
    /// Moves to the next visible cell that passes the filter. Returns false at the end or at the row limit.
    fn advance(&mut self) -> Result<bool, EngineError>;
    /// The current cell. A debug build panics unless the last `advance` returned true.
    fn cell(&self) -> CellRef<'_>;
    /// True if the current cell is the first one returned for its row.
    fn is_row_start(&self) -> bool;
    /// Under [`crate::Access::Undo`], returns true if only the undone deletes hide the current cell. If puts are undone
    /// too, returns true for every cell that would be visible.
    fn is_restorable(&self) -> bool;
    /// The versions of the current column that have counted towards `latest`, including the current cell.
    fn column_versions(&self) -> u32;
    /// Approximate bytes of storage visited so far. Callers use it to bound scans that match few cells.
    fn visited_bytes(&self) -> u64;
}

/// Receives each cell and the bytes visited so far. Returns false to stop the read.
pub type CellVisitor<'a> = &'a mut dyn FnMut(&CellRef<'_>, u64) -> bool;

/// Polled at every step of a long scan; returns true to continue. Once it returns false, the scan fails with
/// [`EngineError::Cancelled`]. It should cost about a hundredth of a step.
pub type CancelCheck<'a> = &'a (dyn Fn() -> bool + Sync);

/// An order-independent digest of the visible cells in a range (R25). Digests of disjoint ranges add up to the digest
/// of their union.
///
/// `content_hash` covers (row, family ID, qualifier, timestamp, value). It omits the commit timestamp so that an oracle
/// that knows only values can compute it; `commit_ts_hash` includes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDigest {
    /// Rows with at least one visible cell.
    pub rows: u64,
    /// Visible cells.
    pub cells: u64,
    /// Wrapping sum of XXH3-128 over each visible cell without its commit timestamp.
    pub content_hash: u128,
    /// Wrapping sum of XXH3-128 over each visible cell with its commit timestamp.
    pub commit_ts_hash: u128,
}

impl RangeDigest {
    /// Adds the digest of a disjoint range.
    pub fn add(&mut self, other: RangeDigest) {
        self.rows += other.rows;
        self.cells += other.cells;
        self.content_hash = self.content_hash.wrapping_add(other.content_hash);
        self.commit_ts_hash = self.commit_ts_hash.wrapping_add(other.commit_ts_hash);
    }
}
