//! [`Selection`]: the cells that a read can return, so that an iterator need not load the others.

use crate::key;
use crate::read::plan::{Plan, Qualifiers};
use tidemark_base::{FamilyId, RowRange};

/// A superset of the cells that decide the result of a read.
pub(crate) struct Selection {
    /// Each selected family, with a timestamp below which all its cells have expired.
    families: Vec<(FamilyId, i64)>,
    pub(crate) qualifiers: Qualifiers,
    /// The read usually needs only the newest cell of each column.
    pub(crate) is_latest: bool,
    /// The key bounds of the row ranges, ascending.
    bounds: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Where a key lies relative to the selected rows, in the direction of a scan.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rows<'a> {
    Inside,
    /// The key lies between two ranges. The variant holds the near bound of the next range.
    Gap(&'a [u8]),
    Past,
}

impl Selection {
    pub(crate) fn new(plan: &Plan, ranges: &[RowRange], now_micros: i64) -> Selection {
        let live_from = |ttl: Option<i64>| ttl.map_or(i64::MIN, |ttl| now_micros.saturating_sub(ttl));
        let families = plan.families.iter();
        let bounds = Vec::from_iter(ranges.iter().map(key::bounds));
        debug_assert!(
            bounds.is_sorted_by(|a, b| a.1 <= b.0),
            "the ranges overlap or do not ascend"
        );
        Selection {
            families: families.map(|f| (f.id, live_from(f.ttl_micros))).collect(),
            qualifiers: plan.qualifiers.clone(),
            is_latest: plan.latest == Some(1),
            bounds,
        }
    }

    /// A lower bound for the timestamps of a family's live cells; `None` if the family is not selected.
    pub(crate) fn live_from(&self, family: FamilyId) -> Option<i64> {
        let found = self.families.iter().find(|(id, _)| *id == family);
        found.map(|(_, from)| *from)
    }

    /// Locates an entry key, or its prefix through the family.
    pub(crate) fn locate(&self, key: &[u8], forward: bool) -> Rows<'_> {
        let ended = self.bounds.partition_point(|(_, end)| end[..] <= *key);
        let next = match self.bounds.get(ended) {
            Some((start, _)) if start[..] <= *key => return Rows::Inside,
            range if forward => range.map(|(start, _)| start),
            _ => self.bounds[..ended].last().map(|(_, end)| end),
        };
        next.map_or(Rows::Past, |bound| Rows::Gap(bound))
    }
}
