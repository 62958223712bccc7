//! Resume tokens: the position of a scan, in a form that any node can continue from (ADR 27).
//! Only servers read them; the encoding is in proto/tidemark/storage/v1/read.proto.

use crate::range::RowRange;
use bytes::Bytes;

/// The last cell that was returned from an incomplete row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CellPosition {
    /// The family's name, which gives its place in the row even after it has been dropped.
    pub family: String,
    /// The qualifier.
    pub qualifier: Bytes,
    /// The timestamp.
    pub timestamp: i64,
    /// The column's versions that have counted towards `latest`, including those that the value filter rejected.
    pub versions: u32,
    /// The row's cells that have counted towards `cells_per_row`.
    pub cells: u32,
}

/// How far a scan has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumeToken {
    /// Identifies the scan; see [`ResumeToken::fingerprint`].
    pub request: u64,
    /// The number of rows returned so far, including `row`.
    pub rows: u64,
    /// The last row returned.
    pub row: Bytes,
    /// The position in `row`; `None` if the row is complete.
    pub inside: Option<CellPosition>,
}

impl ResumeToken {
    /// Hashes an encoding of everything that determines a scan's result.
    pub fn fingerprint(request: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64(request)
    }

    /// The keys that the scan has not finished.
    pub fn remaining(&self, reverse: bool) -> RowRange {
        let row = RowRange::row(&self.row);
        let after = row.end.unwrap_or_default();
        let (start, end) = match (reverse, self.inside.is_some()) {
            (false, true) => (row.start, None),
            (false, false) => (after, None),
            (true, true) => (Bytes::new(), Some(after)),
            (true, false) => (Bytes::new(), Some(row.start)),
        };
        RowRange { start, end }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(inside: bool) -> ResumeToken {
        ResumeToken {
            request: 7,
            rows: 3,
            row: "b".into(),
            inside: inside.then(CellPosition::default),
        }
    }

    #[test]
    fn only_an_incomplete_row_remains() {
        for (reverse, inside) in [(false, false), (false, true), (true, false), (true, true)] {
            let remaining = token(inside).remaining(reverse);
            let contained = [&b"a"[..], b"b", b"b\0"].map(|row| remaining.contains(row));
            assert_eq!(contained, [reverse, inside, !reverse]);
        }
    }
}
