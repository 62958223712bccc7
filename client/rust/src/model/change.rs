//! What a change stream delivers.

use crate::model::row::Cell;
use crate::model::timestamp::Timestamp;
use crate::model::timestamp_range::TimestampRange;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::{CommitTs, RowRange};

/// One put or delete. Its row, commit timestamp and cell identify it, so a reader can recognize a repeat.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The row key, or the first row of a range.
    pub row: Bytes,
    /// The commit timestamp. Of two changes to a cell, the change with the greater commit timestamp wins. The order of
    /// arrival does not count.
    pub commit: CommitTs,
    /// 0 for a change from the log. Otherwise the number of the snapshot: an hlc through which it has every delete that
    /// still counts. A put in it is hidden only by deletes with a greater hlc, or with at least its number. Of the
    /// repeats of a put, the one with the greatest number counts.
    pub snapshot: u64,
    /// What was changed.
    pub operation: Operation,
}

/// What a [`Change`] does. A delete hides the puts that it covers and that have a smaller commit timestamp.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// Writes a cell.
    Put(Cell),
    /// Deletes cells of the row.
    Delete {
        /// `None` = all families.
        family: Option<Arc<str>>,
        /// `None` = all columns.
        qualifier: Option<Bytes>,
        /// The timestamps of the cells.
        timestamps: TimestampRange,
    },
    /// Deletes cells of all rows from [`Change::row`] on.
    DeleteRange {
        /// The first row after the range; `None` = unbounded.
        end: Option<Bytes>,
        /// The timestamps of the cells.
        timestamps: TimestampRange,
    },
    /// Ends the snapshot that heals a gap, and stands for the deletes that the table no longer remembers. Only servers
    /// of release 0.2.0 send this operation; later releases report a permanent [`ChangeGap`] instead.
    ///
    /// A put in these rows, family and timestamps is deleted if it has the region of [`Change::commit`] and at most
    /// its hlc, and was not part of [`Change::snapshot`] or of a later snapshot.
    SnapshotEnd {
        /// The first row after the range; `None` = unbounded.
        end: Option<Bytes>,
        /// The family.
        family: Arc<str>,
        /// The range of timestamps. The range leaves out what has expired, so an archive keeps the expired cells.
        timestamps: TimestampRange,
    },
}

/// One message of a change stream. Any part of it may be empty.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ChangePage {
    /// The changes of one row mutation are adjacent.
    pub changes: Vec<Change>,
    /// The gaps that the stream has passed. A snapshot heals those that are not permanent.
    pub gaps: Vec<ChangeGap>,
    /// A checkpoint that covers this page and the earlier pages. The first page has a checkpoint, and after that about
    /// one page a second has one.
    pub checkpoint: Option<Checkpoint>,
}

/// Changes that the log cannot supply.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ChangeGap {
    /// The affected rows.
    pub rows: RowRange,
    /// The timestamps of the affected cells.
    pub timestamps: TimestampRange,
    /// For people: when the changes were made, and why they are missing.
    pub cause: String,
    /// No snapshot replaces these changes.
    pub permanent: bool,
}

/// A place in a change stream.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Checkpoint {
    /// Store it once the changes before it are processed, and pass it to [`crate::ChangesRequest::resume`]. It has
    /// about 100 bytes for each tablet.
    pub token: Bytes,
    /// Every change that the region had applied by this time has been delivered, apart from snapshots.
    pub read_through: Timestamp,
    /// Every change that any linked region had committed by this time has been delivered, apart from snapshots. This
    /// time stands still while a peer is down, and can be 15 minutes old if a tablet is idle.
    pub complete_through: Timestamp,
    /// The number of row ranges whose snapshot is not complete.
    pub snapshots_pending: u32,
    /// The name of the region that is being read.
    pub region: String,
}
