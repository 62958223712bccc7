//! The set of tombstones at one level of a row, with a fast check whether they cover a cell.
//!
//! Single-timestamp tombstones are indexed by timestamp, so a column with thousands of them does not need a linear
//! search for each cell. Only tombstones over a range of timestamps are searched linearly.

use hashbrown::HashMap;
use tidemark_base::{CommitTs, TimestampRange};

/// The tombstones of one row, family or column.
#[derive(Debug, Default)]
pub(crate) struct TombstoneSet {
    singles: HashMap<i64, Vec<CommitTs>>,
    wide: Vec<(TimestampRange, CommitTs)>,
}

impl TombstoneSet {
    /// Removes all tombstones.
    pub(crate) fn clear(&mut self) {
        self.wide.clear();
        if !self.singles.is_empty() {
            self.singles = HashMap::new();
        }
    }

    /// Adds a tombstone.
    pub(crate) fn add(&mut self, timestamps: TimestampRange, commit_ts: CommitTs) {
        if timestamps.from == timestamps.to {
            self.singles.entry(timestamps.from).or_default().push(commit_ts);
        } else {
            self.wide.push((timestamps, commit_ts));
        }
    }

    /// True if a tombstone with `commit_ts.hlc <= hlc_max` covers a cell with these timestamps (R4).
    pub(crate) fn covers(&self, timestamp: i64, commit_ts: CommitTs, hlc_max: u64) -> bool {
        let newer = |tombstone: &CommitTs| *tombstone > commit_ts && tombstone.hlc <= hlc_max;
        let wide = self
            .wide
            .iter()
            .any(|(timestamps, s)| timestamps.contains(timestamp) && newer(s));
        wide || (!self.singles.is_empty()
            && self
                .singles
                .get(&timestamp)
                .is_some_and(|commit_timestamps| commit_timestamps.iter().any(newer)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::RegionId;

    #[test]
    fn singles_and_ranges() {
        let at = |hlc| CommitTs {
            epoch: 0,
            hlc,
            region: RegionId(1),
        };
        let mut tombstones = TombstoneSet::default();
        tombstones.add(TimestampRange::one(5), at(10));
        tombstones.add(TimestampRange { from: 7, to: 8 }, at(20));
        assert!(
            tombstones.covers(5, at(9), u64::MAX)
                && !tombstones.covers(5, at(10), u64::MAX)
                && !tombstones.covers(6, at(9), u64::MAX)
        );
        assert!(tombstones.covers(8, at(19), 20) && !tombstones.covers(8, at(19), 19));
        tombstones.clear();
        assert!(!tombstones.covers(5, at(1), u64::MAX) && !tombstones.covers(7, at(1), u64::MAX));
    }
}
