//! Decides whether a cell that is not the same in both clusters is a difference.
//!
//! Both sides are read without an end time, and the cut-off is applied here. With an end time, HBase also returns
//! versions beyond `VERSIONS` until a flush removes them, and neither side would show why a version is gone.

use crate::catalog::MappedFamily;
use crate::cell::{Cell, CellKind};
use crate::limits::CLOCK_SKEW_MS_MAX;
use bytes::Bytes;

/// The cells at one row, column and timestamp.
#[derive(Debug)]
pub(crate) enum Sides {
    Source(Cell),
    Target(Cell),
    /// HBase's, then Tidemark's.
    Both(Cell, Cell),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Equal,
    /// The cell's TTL may have ended between the two reads.
    Expired,
    /// The cell was written after the cut-off, or was evicted by a version written after the cut-off.
    Recent,
    Different,
}

/// Judges the cells of one family, in the order of a scan.
#[derive(Debug)]
pub(crate) struct Comparison {
    until_ms: Option<i64>,
    versions_max: Option<u32>,
    ttl_ms: Option<i64>,
    /// The row and the qualifier that `newer` is about.
    column: (Bytes, Bytes),
    /// In HBase, and in Tidemark.
    newer: [Newer; 2],
}

/// The versions of the current column that one side has shown so far.
#[derive(Clone, Copy, Debug, Default)]
struct Newer {
    count: u64,
    has_recent: bool,
}

impl Sides {
    /// HBase's cell, or else Tidemark's.
    pub(crate) fn cell(&self) -> &Cell {
        let (Sides::Source(cell) | Sides::Target(cell) | Sides::Both(cell, _)) = self;
        cell
    }

    /// What a difference is called in the output.
    pub(crate) fn keyword(&self) -> &'static str {
        match self {
            Sides::Source(_) => "missing",
            Sides::Target(_) => "extra",
            Sides::Both(..) => "changed",
        }
    }

    /// The writes that make Tidemark the same as HBase. The delete covers finer timestamps, which a put would not.
    pub(crate) fn into_repair(self) -> impl Iterator<Item = Cell> {
        let (ours, theirs) = match self {
            Sides::Source(theirs) => (None, Some(theirs)),
            Sides::Target(ours) => (Some(ours), None),
            Sides::Both(theirs, ours) => (Some(ours), Some(theirs)),
        };
        let (kind, value) = (CellKind::DeleteVersion, Bytes::new());
        ours.map(|ours| Cell { kind, value, ..ours }).into_iter().chain(theirs)
    }
}

impl Comparison {
    pub(crate) fn new(family: &MappedFamily, until_ms: Option<i64>) -> Comparison {
        Comparison {
            until_ms,
            versions_max: family.max_versions,
            ttl_ms: family.ttl.and_then(|ttl| i64::try_from(ttl.as_millis()).ok()),
            column: Default::default(),
            newer: Default::default(),
        }
    }

    /// `now_ms` must be a time after both sides were read.
    pub(crate) fn judge(&mut self, sides: &Sides, now_ms: i64) -> Verdict {
        let (cell, latest_ms) = (sides.cell(), now_ms + CLOCK_SKEW_MS_MAX);
        if (&cell.row, &cell.qualifier) != (&self.column.0, &self.column.1) {
            (self.column, self.newer) = ((cell.row.clone(), cell.qualifier.clone()), Default::default());
        }
        // A timestamp in the future does not tell when the cell was written. Excusing it would hide it for good.
        let is_recent = self
            .until_ms
            .is_some_and(|until_ms| (until_ms..=latest_ms).contains(&cell.timestamp_ms));
        let has_expired = self
            .ttl_ms
            .is_some_and(|ttl_ms| cell.timestamp_ms.saturating_add(ttl_ms) <= latest_ms);
        let evicts = |side: Newer| side.has_recent && self.versions_max.is_some_and(|max| side.count >= max.into());
        let verdict = match sides {
            Sides::Both(theirs, ours) if theirs == ours => Verdict::Equal,
            Sides::Source(_) | Sides::Target(_) if has_expired => Verdict::Expired,
            _ if is_recent => Verdict::Recent,
            Sides::Source(_) if evicts(self.newer[1]) => Verdict::Recent,
            Sides::Target(_) if evicts(self.newer[0]) => Verdict::Recent,
            _ => Verdict::Different,
        };
        let present = match sides {
            Sides::Source(_) => 0..1,
            Sides::Target(_) => 1..2,
            Sides::Both(..) => 0..2,
        };
        for side in &mut self.newer[present] {
            side.count += 1;
            side.has_recent |= is_recent;
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::Sides::{Both, Source, Target};
    use super::Verdict::{Different, Equal, Expired, Recent};
    use super::*;

    /// The family keeps two versions for 900 s. The cut-off is at 800 s, and the time is 1,000 s.
    fn judge<const N: usize>(until_seconds: Option<i64>, cells: [Sides; N]) -> [Verdict; N] {
        let mut comparison = Comparison {
            until_ms: until_seconds.map(|seconds| seconds * 1_000),
            versions_max: Some(2),
            ttl_ms: Some(900_000),
            column: Default::default(),
            newer: Default::default(),
        };
        cells.map(|sides| comparison.judge(&sides, 1_000_000))
    }

    fn cell(qualifier: &'static str, seconds: i64) -> Cell {
        Cell::put("r".into(), "f".into(), qualifier.into(), seconds * 1_000, "v".into())
    }

    fn both(qualifier: &'static str, seconds: i64) -> Sides {
        Both(cell(qualifier, seconds), cell(qualifier, seconds))
    }

    #[test]
    fn old_cells_must_be_the_same_in_both_directions() {
        let (mut changed, mut tagged) = (cell("d", 500), cell("e", 500));
        (changed.value, tagged.tags) = ("w".into(), "t".into());
        let (changed, tagged) = (Both(changed, cell("d", 500)), Both(tagged, cell("e", 500)));
        let cells = [
            both("a", 500),
            Source(cell("b", 799)),
            Target(cell("c", 500)),
            changed,
            tagged,
        ];
        assert_eq!(
            judge(Some(800), cells),
            [Equal, Different, Different, Different, Different]
        );
    }

    #[test]
    fn the_cut_off_and_the_ttl_excuse_only_what_they_explain() {
        let cells = || [5_000, 800, 200, 100].map(|seconds| Source(cell("a", seconds)));
        assert_eq!(judge(Some(800), cells()), [Different, Recent, Different, Expired]);
        assert_eq!(judge(None, cells()), [Different, Different, Different, Expired]);
    }

    #[test]
    fn a_version_is_evicted_only_from_a_full_column_with_a_recent_write() {
        let evicted = [Source(cell("a", 900)), both("a", 700), Target(cell("a", 600))];
        assert_eq!(judge(Some(800), evicted), [Recent, Equal, Recent]);
        let has_room = [Source(cell("a", 900)), Target(cell("a", 600))];
        assert_eq!(judge(Some(800), has_room), [Recent, Different]);
        let all_old = [Source(cell("a", 750)), both("a", 700), Target(cell("a", 600))];
        assert_eq!(judge(Some(800), all_old), [Different, Equal, Different]);
        let another_column = [both("a", 950), both("a", 900), Source(cell("b", 600))];
        assert_eq!(judge(Some(800), another_column), [Equal, Equal, Different]);
    }
}
