//! Row entries: cells, tombstones and version limits. A region's state is a set of row entries, and merging two states
//! is set union (R3).
//!
//! The rule for deletes (R4): a cell is deleted iff a tombstone covers its coordinate and `cell.commit_ts <
//! tombstone.commit_ts`. Among cells at one coordinate, the greatest commit timestamp wins. Two cells with the same
//! coordinate and commit timestamp but different values are corruption (R5), which must be reported and never resolved
//! by picking one.

use crate::commit_ts::CommitTs;
use crate::ids::FamilyId;
use crate::range::{RowRange, TimestampRange};
use bytes::Bytes;

/// A borrowed cell. Its coordinate is `(row, family, qualifier, timestamp)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CellRef<'a> {
    /// Row key.
    pub row: &'a [u8],
    /// Family.
    pub family: FamilyId,
    /// Column qualifier; may be empty.
    pub qualifier: &'a [u8],
    /// Microseconds since the Unix epoch, not negative.
    pub timestamp: i64,
    /// Decides which cell wins at this coordinate.
    pub commit_ts: CommitTs,
    /// The value; may be empty.
    pub value: &'a [u8],
}

/// The rows and columns that a tombstone covers. R9 lists five scopes; the fifth, a single cell, is a column with a
/// timestamp range of `from == to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope<'a> {
    /// One column of one row.
    Column {
        /// Family of the column.
        family: FamilyId,
        /// Qualifier of the column.
        qualifier: &'a [u8],
    },
    /// One family of one row.
    Family {
        /// The family.
        family: FamilyId,
    },
    /// One row.
    Row,
    /// Every row from the tombstone's row up to `end`.
    RowRange {
        /// First row not covered; `None` = to the end of the table.
        end: Option<&'a [u8]>,
        /// The only family covered; `None` = all. Only the tombstone that raising a TTL writes has one (R10).
        family: Option<FamilyId>,
    },
}

/// A borrowed tombstone. It hides every covered cell with a smaller commit timestamp, whatever that cell's timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TombstoneRef<'a> {
    /// The row, or the first row of a row range.
    pub row: &'a [u8],
    /// What is covered.
    pub scope: Scope<'a>,
    /// The cell timestamps that are covered.
    pub timestamps: TimestampRange,
    /// The commit timestamp of the delete.
    pub commit_ts: CommitTs,
}

impl TombstoneRef<'_> {
    /// True if the scope and timestamp range contain the coordinate. Ignores commit timestamps.
    pub fn covers(&self, row: &[u8], family: FamilyId, qualifier: &[u8], timestamp: i64) -> bool {
        let scope = match self.scope {
            Scope::Column {
                family: f,
                qualifier: q,
            } => row == self.row && family == f && qualifier == q,
            Scope::Family { family: f } => row == self.row && family == f,
            Scope::Row => row == self.row,
            Scope::RowRange { end, family: f } => {
                row >= self.row && end.is_none_or(|end| row < end) && f.is_none_or(|f| f == family)
            }
        };
        scope && self.timestamps.contains(timestamp)
    }

    /// True if this tombstone hides the cell (R4).
    pub fn shadows(&self, cell: &CellRef<'_>) -> bool {
        cell.commit_ts < self.commit_ts && self.covers(cell.row, cell.family, cell.qualifier, cell.timestamp)
    }
}

/// A limit entry: from `commit_ts` until the next such entry, each column of `family` in `rows` keeps only its
/// `max_versions` newest versions (R11). At one commit timestamp, limit entries precede deletes and puts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionLimit {
    /// The rows that the limit applies to.
    pub rows: RowRange,
    /// The family that the limit applies to.
    pub family: FamilyId,
    /// `None` removes the limit.
    pub max_versions: Option<u32>,
    /// When the limit takes effect.
    pub commit_ts: CommitTs,
}

/// An owned row entry, for tests, oracles and tools. Hot paths use [`CellRef`] and [`TombstoneRef`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowEntry {
    /// A cell.
    Cell {
        /// Row key.
        row: Bytes,
        /// Family.
        family: FamilyId,
        /// Qualifier.
        qualifier: Bytes,
        /// Timestamp in microseconds.
        timestamp: i64,
        /// Commit timestamp.
        commit_ts: CommitTs,
        /// Value.
        value: Bytes,
    },
    /// A tombstone.
    Tombstone {
        /// Row, or first row of a range.
        row: Bytes,
        /// Scope.
        scope: OwnedScope,
        /// The cell timestamps that are covered.
        timestamps: TimestampRange,
        /// Commit timestamp.
        commit_ts: CommitTs,
    },
    /// A limit entry.
    Limit(VersionLimit),
}

/// An owned [`Scope`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnedScope {
    /// See [`Scope::Column`].
    Column {
        /// Family.
        family: FamilyId,
        /// Qualifier.
        qualifier: Bytes,
    },
    /// See [`Scope::Family`].
    Family {
        /// Family.
        family: FamilyId,
    },
    /// See [`Scope::Row`].
    Row,
    /// See [`Scope::RowRange`].
    RowRange {
        /// First row not covered.
        end: Option<Bytes>,
        /// The only family covered; `None` = all.
        family: Option<FamilyId>,
    },
}

impl OwnedScope {
    /// The borrowed form.
    pub fn borrow(&self) -> Scope<'_> {
        match self {
            OwnedScope::Column { family, qualifier } => Scope::Column {
                family: *family,
                qualifier,
            },
            OwnedScope::Family { family } => Scope::Family { family: *family },
            OwnedScope::Row => Scope::Row,
            OwnedScope::RowRange { end, family } => Scope::RowRange {
                end: end.as_deref(),
                family: *family,
            },
        }
    }
}

impl Scope<'_> {
    /// The owned form.
    pub fn to_owned(&self) -> OwnedScope {
        match *self {
            Scope::Column { family, qualifier } => OwnedScope::Column {
                family,
                qualifier: Bytes::copy_from_slice(qualifier),
            },
            Scope::Family { family } => OwnedScope::Family { family },
            Scope::Row => OwnedScope::Row,
            Scope::RowRange { end, family } => OwnedScope::RowRange {
                family,
                end: end.map(Bytes::copy_from_slice),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Hlc;
    use crate::ids::RegionId;

    fn commit_ts(hlc: u64) -> CommitTs {
        CommitTs {
            epoch: 0,
            hlc: Hlc(hlc),
            region: RegionId(1),
        }
    }

    #[test]
    fn a_put_after_a_delete_is_visible_even_with_an_older_timestamp() {
        let family = FamilyId(9);
        let delete = TombstoneRef {
            row: b"r",
            scope: Scope::Row,
            timestamps: TimestampRange::ALL,
            commit_ts: commit_ts(10),
        };
        let cell = |timestamp, hlc| CellRef {
            row: b"r",
            family,
            qualifier: b"q",
            timestamp,
            commit_ts: commit_ts(hlc),
            value: b"",
        };
        assert!(
            delete.shadows(&cell(i64::MAX, 9)),
            "hides an earlier write with a timestamp in the far future"
        );
        assert!(!delete.shadows(&cell(0, 11)));
        assert!(
            !delete.shadows(&cell(0, 10)),
            "equal commit timestamps mean one row mutation, in which the put followed the delete"
        );
    }

    #[test]
    fn scopes() {
        let family = FamilyId(9);
        let with = |scope| TombstoneRef {
            row: b"b",
            scope,
            timestamps: TimestampRange { from: 5, to: 6 },
            commit_ts: commit_ts(1),
        };
        assert!(
            with(Scope::Column {
                family,
                qualifier: b"q"
            })
            .covers(b"b", family, b"q", 5)
        );
        assert!(
            !with(Scope::Column {
                family,
                qualifier: b"q"
            })
            .covers(b"b", family, b"p", 5)
        );
        assert!(!with(Scope::Family { family }).covers(b"b", FamilyId(8), b"p", 5));
        assert!(!with(Scope::Row).covers(b"b", family, b"p", 7));
        let range = with(Scope::RowRange {
            end: Some(b"d"),
            family: None,
        });
        assert!(range.covers(b"c", family, b"", 6) && !range.covers(b"d", family, b"", 6));
        assert!(!range.covers(b"a", family, b"", 6));
        let one_family = with(Scope::RowRange {
            end: None,
            family: Some(family),
        });
        assert!(one_family.covers(b"c", family, b"", 6) && !one_family.covers(b"c", FamilyId(8), b"", 6));
    }
}
