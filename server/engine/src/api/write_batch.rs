//! [`WriteBatch`]: the one way to change a tablet.

use super::error::EngineError;
use crate::entry_batch::EntryBatch;
use tidemark_base::{CellRef, CommitTs, PointRef, TombstoneRef, VersionLimit};

/// One atomic write. Dropping it without [`WriteBatch::commit`] writes nothing.
pub trait WriteBatch: Send {
    /// Adds a cell. This is a blind write, and idempotent.
    fn put_cell(&mut self, cell: CellRef<'_>);
    /// Adds each cell of a point.
    fn put_point(&mut self, row: &[u8], commit_ts: CommitTs, point: PointRef<'_>) {
        point.cells(row, commit_ts).for_each(|cell| self.put_cell(cell));
    }
    /// Adds a tombstone.
    fn put_tombstone(&mut self, tombstone: TombstoneRef<'_>);
    /// Adds a limit entry (R11). Idempotent. It is kept even if its family is unknown. A limit is at least 1.
    fn put_limit(&mut self, limit: &VersionLimit);
    /// Adds the entries of an entry batch, except those of dropped families. Idempotent. The entry batch must have
    /// passed [`EntryBatch::validate`] on some node; a block that is found to be invalid fails the commit.
    fn import(&mut self, entry_batch: &EntryBatch);
    /// Appends a feed record. The caller assigns sequence numbers without gaps.
    fn put_feed(&mut self, seq: u64, bytes: &[u8]);
    /// Deletes the feed records below `below_seq`.
    fn trim_feed(&mut self, below_seq: u64);
    /// Appends a record to the change log. The caller assigns ascending sequence numbers.
    fn put_change(&mut self, seq: u64, bytes: &[u8]);
    /// Writes a state record.
    fn put_state(&mut self, key: &[u8], value: &[u8]);
    /// Removes a state record.
    fn delete_state(&mut self, key: &[u8]);
    /// Removes the state records in `from..below`, however many there are. None may have a key of at most
    /// [`DURABLE_KEY_BYTES_MAX`](super::DURABLE_KEY_BYTES_MAX) bytes. Each call slows down reads until the next flush.
    fn delete_states(&mut self, from: &[u8], below: &[u8]);
    /// The size of the batch so far.
    fn size(&self) -> WriteSize;
    /// Makes the batch visible atomically. It is durable only after a later flush: the Raft log is the WAL.
    fn commit(self: Box<Self>) -> Result<(), EngineError>;
}

/// The size of a write batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteSize {
    /// Number of cells, tombstones and limit entries.
    pub entries: usize,
    /// Bytes, as encoded for storage.
    pub bytes: usize,
}
