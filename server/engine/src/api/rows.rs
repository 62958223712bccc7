//! [`RowReader`]: the ways to read a tablet's rows.

use super::{CancelCheck, CellCursor, CellVisitor, EngineError, RangeDigest, RowRequest};
use crate::entry_batch::{EntryPage, EntrySpec};
use crate::read::blocks::{BlockCursor, BlockRead};
use crate::read::digest::digest_cursor;
use crate::read::undo::{DeletedRows, Undone};
use bytes::Bytes;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::{CommitTs, FamilyId, ReadSpec, RowRange, TimestampRange};

/// How a read may use storage.
#[derive(Clone, Copy)]
pub enum Access<'a> {
    /// The read may wait for the disk, and runs to its end.
    Blocking,
    /// The read may wait for the disk, but can be stopped. With a selective filter, a single advance may scan the whole
    /// tablet.
    Cancellable(CancelCheck<'a>),
    /// The read uses only memory, for threads that must not block on disk I/O. The call or a later advance fails with
    /// [`EngineError::NotInMemory`] if memtables and caches do not suffice. The cells returned until then are a correct
    /// prefix of the result.
    InMemory,
    /// A bulk read that ignores all entries committed after the cut and bypasses the caches. The result is the tablet's
    /// state at the cut only if no purge horizon has exceeded it.
    AsOf(CommitTs, CancelCheck<'a>),
    /// A read for [`CellCursor::is_restorable`]. It also returns hidden cells, so that the caller can bound its work.
    Undo(Undone, CancelCheck<'a>),
}

/// Reads the rows of one tablet. Reads may run concurrently with each other and with the writer.
pub trait RowReader: Sync {
    /// Opens a cursor over a consistent snapshot. TTLs are evaluated at `now_micros`. With a row selector, each
    /// batch of rows has a snapshot of its own. A debug build panics unless [`ReadSpec::is_normalized`] holds.
    fn read_with<'a>(
        &'a self,
        spec: &ReadSpec,
        now_micros: i64,
        access: Access<'a>,
    ) -> Result<Box<dyn CellCursor + 'a>, EngineError>;

    /// Shorthand for [`Access::Blocking`].
    fn read(&self, spec: &ReadSpec, now_micros: i64) -> Result<Box<dyn CellCursor + '_>, EngineError> {
        self.read_with(spec, now_micros, Access::Blocking)
    }

    /// Visits the latest visible cell of each column of a cached row, in order, until `each` returns false. On a row
    /// cache miss in any requested family, visits nothing and returns false.
    fn read_cached_row(&self, row: &RowRequest<'_>, each: CellVisitor<'_>) -> bool;

    /// Visits a row's latest cells like [`Self::read_cached_row`], but reads from storage and caches the row if it is
    /// cacheable. `in_memory` restricts the read as in [`Access::InMemory`].
    fn read_latest_row(&self, row: &RowRequest<'_>, in_memory: bool, each: CellVisitor<'_>) -> Result<(), EngineError>;

    /// Adds the cells that [`Self::read`] would return to `out`; see [`tidemark_base::aggregate`]. Row order and
    /// limits apply as in a read. Cells that `out` does not need may be skipped.
    fn aggregate(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError>;

    /// Aggregates like [`Self::aggregate`], for a thread that must not block. Fails with [`EngineError::NotInMemory`]
    /// unless the aggregation is small and needs no disk; `out` must then be discarded.
    fn aggregate_in_memory(&self, _spec: &ReadSpec, _now: i64, _out: &mut dyn Accumulator) -> Result<(), EngineError> {
        Err(EngineError::NotInMemory("this engine has no columnar path".to_owned()))
    }

    /// Reads whole rows like [`Access::AsOf`], but leaves series data in its blocks.
    fn read_blocks<'a>(
        &'a self,
        read: &BlockRead,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn BlockCursor + 'a>, EngineError>;

    /// The digest of the cells that [`Access::AsOf`] returns for these rows and timestamps.
    fn digest(
        &self,
        rows: &RowRange,
        times: TimestampRange,
        cut: CommitTs,
        now_micros: i64,
        should_continue: CancelCheck<'_>,
    ) -> Result<RangeDigest, EngineError> {
        let mut spec = ReadSpec {
            ranges: vec![rows.clone()],
            ..ReadSpec::default()
        };
        spec.filter.timestamps = times;
        digest_cursor(&mut *self.read_with(&spec, now_micros, Access::AsOf(cut, should_continue))?)
    }

    /// Returns the stored entries, visible or not, from `cursor` on (empty for the start). Omits dropped families.
    ///
    /// Each call reads its own snapshot and does a bounded amount of work. Range entries come first, and a tombstone
    /// never follows a cell that it covers. A cursor is valid on every replica that holds the same entries.
    fn read_entries(
        &self,
        spec: &EntrySpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<EntryPage, EngineError>;

    /// The timestamp and commit timestamp of each of a column's stored cells within `times`, visible or not, ascending.
    fn stored_timestamps(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        times: TimestampRange,
    ) -> Result<Vec<(i64, CommitTs)>, EngineError>;

    /// The timestamps and commit timestamp of every stored tombstone that applies to a column.
    fn column_tombstones(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
    ) -> Result<Vec<(TimestampRange, CommitTs)>, EngineError>;

    /// Finds where these deletes apply, from the start of `rows` on. It does a bounded amount of work.
    fn find_deletes(&self, rows: &RowRange, undone: Undone) -> Result<DeletedRows, EngineError>;

    /// True if the tablet holds neither cells nor tombstones. Limit entries do not count.
    fn is_empty(&self) -> Result<bool, EngineError>;

    /// Number of row-range tombstones held.
    fn range_tombstones(&self) -> usize;

    /// Returns all row entries in unspecified order, for oracles, tools and tests. Use it on small tablets only.
    fn entries(&self) -> Result<Vec<tidemark_base::row_entry::RowEntry>, EngineError>;

    /// The approximate median row key, for splitting; `None` if there are too few rows.
    fn middle_row(&self) -> Result<Option<Bytes>, EngineError>;

    /// True if any row stores an entry of the family. Used to check that dropped families are purged.
    fn has_family_entries(&self, family: FamilyId) -> Result<bool, EngineError>;
}
