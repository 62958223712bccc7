//! A cell as HBase sees it: names are HBase's, values are bytes, and timestamps are milliseconds.

use bytes::Bytes;
use std::cmp::Ordering;

/// The timestamp with which a client asks for the server's time, or for the newest version.
pub(crate) const LATEST_TIMESTAMP: i64 = i64::MAX;

/// What a cell means. The values are those on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum CellKind {
    /// A value.
    Put = 4,
    /// Deletes the version of the column that has this timestamp.
    DeleteVersion = 8,
    /// Deletes the version with this timestamp from every column of the family.
    DeleteFamilyVersion = 10,
    /// Deletes the versions of the column up to and including this timestamp.
    DeleteColumn = 12,
    /// Deletes the cells of the family up to and including this timestamp.
    DeleteFamily = 14,
}

/// One version of one column of one row, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) row: Bytes,
    pub(crate) family: Bytes,
    pub(crate) qualifier: Bytes,
    pub(crate) timestamp_ms: i64,
    pub(crate) kind: CellKind,
    pub(crate) value: Bytes,
    /// The encoded tags, such as a cell's TTL or visibility label. Usually empty.
    pub(crate) tags: Bytes,
}

impl CellKind {
    /// The kind with this code, unless the code is unknown or only occurs inside HBase.
    pub(crate) fn from_code(code: u8) -> Option<CellKind> {
        use CellKind::{DeleteColumn, DeleteFamily, DeleteFamilyVersion, DeleteVersion, Put};
        let all = [Put, DeleteVersion, DeleteFamilyVersion, DeleteColumn, DeleteFamily];
        all.into_iter().find(|kind| *kind as u8 == code)
    }
}

impl Cell {
    /// A value without tags.
    pub(crate) fn put(row: Bytes, family: Bytes, qualifier: Bytes, timestamp_ms: i64, value: Bytes) -> Cell {
        Cell {
            row,
            family,
            qualifier,
            timestamp_ms,
            kind: CellKind::Put,
            value,
            tags: Bytes::new(),
        }
    }

    /// The size in a cell block, without tags: 24 bytes of lengths, timestamp and kind, and the four byte strings.
    pub(crate) fn encoded_len(&self) -> usize {
        24 + self.row.len() + self.family.len() + self.qualifier.len() + self.value.len()
    }

    /// HBase's order within a row: by family, by qualifier, then newest first.
    pub(crate) fn cmp_in_row(&self, other: &Cell) -> Ordering {
        let by_column = (&self.family, &self.qualifier).cmp(&(&other.family, &other.qualifier));
        by_column.then(other.timestamp_ms.cmp(&self.timestamp_ms))
    }
}
