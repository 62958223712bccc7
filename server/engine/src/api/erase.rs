//! The arguments and results of [`Maintenance::erase`](super::Maintenance::erase).

use std::collections::BTreeSet;
use std::path::PathBuf;
use tidemark_base::{Error, ReadSpec, Reason, Result, RowRange};

/// Some rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowSet {
    /// The ranges of rows, ascending and disjoint. Neither the list nor a range is empty.
    ranges: Vec<RowRange>,
}

impl RowSet {
    /// Fails if the ranges contain no row, or are more than a read takes.
    pub fn new(ranges: Vec<RowRange>) -> Result<RowSet> {
        let mut spec = ReadSpec {
            ranges,
            ..ReadSpec::default()
        };
        spec.normalize()?;
        if spec.ranges.first().is_none_or(RowRange::is_empty) {
            return Err(Error::invalid(Reason::RequestInvalid, "no rows are given").action("give at least one row"));
        }
        Ok(RowSet { ranges: spec.ranges })
    }

    /// The ranges, in ascending order.
    pub fn ranges(&self) -> &[RowRange] {
        &self.ranges
    }

    /// The parts of the ranges that lie in `bounds`.
    pub fn within(&self, bounds: &RowRange) -> Vec<RowRange> {
        let parts = self.ranges.iter().map(|range| range.intersect(bounds));
        parts.filter(|part| !part.is_empty()).collect()
    }

    /// The first range that contains `row` or follows it.
    pub(crate) fn first_from(&self, row: &[u8]) -> Option<&RowRange> {
        let is_before = |range: &RowRange| range.end.as_deref().is_some_and(|end| end <= row);
        self.ranges.get(self.ranges.partition_point(is_before))
    }

    /// True if `row` is one of the rows.
    pub fn contains(&self, row: &[u8]) -> bool {
        self.first_from(row).is_some_and(|range| range.contains(row))
    }

    /// True if `other` contains one of the rows.
    pub(crate) fn overlaps(&self, other: &RowRange) -> bool {
        self.first_from(&other.start).is_some_and(|range| range.overlaps(other))
    }
}

/// The files that may still hold erased rows. They are gone once the engine has been reopened.
#[derive(Clone, Debug)]
pub struct OldFiles {
    pub(crate) dir: PathBuf,
    pub(crate) paths: BTreeSet<PathBuf>,
}
