//! Which versions a set of tombstones of one scope hides, and from which stamps.
//!
//! A column with thousands of deleted single versions must not cost a look at each of them for each cell: those are
//! found by their version; only tombstones over a real range of versions are looked through.

use std::collections::HashMap;
use tidemark_base::{CommitTs, TimestampRange};

/// The tombstones of one scope (a row, a family in it, a column in it).
#[derive(Debug, Default)]
pub(crate) struct Cover {
    singles: HashMap<i64, Vec<CommitTs>>,
    wide: Vec<(TimestampRange, CommitTs)>,
}

impl Cover {
    /// Forgets all of them.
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

    /// True if one of them, with `commit_ts.hlc <= hlc_max`, kills a cell of that version and stamp (R4).
    pub(crate) fn kills(&self, timestamp: i64, commit_ts: CommitTs, hlc_max: u64) -> bool {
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
        let mut cover = Cover::default();
        cover.add(TimestampRange::one(5), at(10));
        cover.add(TimestampRange { from: 7, to: 8 }, at(20));
        assert!(
            cover.kills(5, at(9), u64::MAX) && !cover.kills(5, at(10), u64::MAX) && !cover.kills(6, at(9), u64::MAX)
        );
        assert!(cover.kills(8, at(19), 20) && !cover.kills(8, at(19), 19));
        cover.clear();
        assert!(!cover.kills(5, at(1), u64::MAX) && !cover.kills(7, at(1), u64::MAX));
    }
}
