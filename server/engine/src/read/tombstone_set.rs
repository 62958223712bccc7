//! The tombstones at one level of a row, indexed so that a read costs its cells plus its tombstones, not their product.
//!
//! The index is a segment tree over the timestamps. A tombstone is listed in the O(log) nodes that make up its range,
//! so the tombstones that cover a timestamp are those on the path from its leaf to the root. It is built on the first
//! lookup, which follows the last tombstone in key order, and serves all columns below its level.

use std::cell::OnceCell;
use tidemark_base::{CommitTs, TimestampRange};

/// Up to this many tombstones are searched without an index.
const UNINDEXED_MAX: usize = 8;

/// The tombstones of one row, family or column.
#[derive(Debug, Default)]
pub(crate) struct TombstoneSet {
    tombstones: Vec<(CommitTs, TimestampRange)>,
    index: OnceCell<Index>,
}

impl TombstoneSet {
    /// Removes all tombstones.
    pub(crate) fn clear(&mut self) {
        self.tombstones.clear();
        self.index.take();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tombstones.is_empty()
    }

    /// Adds a tombstone.
    pub(crate) fn add(&mut self, timestamps: TimestampRange, commit_ts: CommitTs) {
        self.tombstones.push((commit_ts, timestamps));
        self.index.take();
    }

    /// The commit timestamp of the first tombstone that deletes a cell with these timestamps (R4).
    #[inline]
    pub(crate) fn first_after(&self, timestamp: i64, commit_ts: CommitTs) -> Option<CommitTs> {
        if self.tombstones.len() > UNINDEXED_MAX {
            let lists = self
                .index
                .get_or_init(|| Index::new(&self.tombstones))
                .covering(timestamp);
            let first = |list: &[CommitTs]| list.get(list.partition_point(|at| *at <= commit_ts)).copied();
            return lists.filter_map(first).min();
        }
        let covering = self.tombstones.iter().filter(|(_, range)| range.contains(timestamp));
        covering.map(|(at, _)| *at).filter(|at| *at > commit_ts).min()
    }
}

#[derive(Debug)]
struct Index {
    /// The first timestamp of each leaf, ascending. A leaf ends where the next begins.
    starts: Vec<i64>,
    /// Ascending commit timestamps. Node `n` has the children `2n` and `2n + 1`, and the leaves are the second half.
    nodes: Vec<Vec<CommitTs>>,
}

impl Index {
    fn new(tombstones: &[(CommitTs, TimestampRange)]) -> Index {
        let bounds = |(_, range): &(CommitTs, TimestampRange)| [Some(range.from), range.to.checked_add(1)];
        let mut starts: Vec<i64> = tombstones.iter().flat_map(bounds).flatten().collect();
        starts.sort_unstable();
        starts.dedup();
        let mut nodes = vec![Vec::new(); 2 * starts.len()];
        let mut tombstones = tombstones.to_vec();
        tombstones.sort_unstable();
        for (commit_ts, range) in tombstones {
            let mut from = starts.len() + starts.partition_point(|start| *start < range.from);
            let mut end = starts.len() + starts.partition_point(|start| *start <= range.to);
            while from < end {
                if from % 2 == 1 {
                    nodes[from].push(commit_ts);
                }
                if end % 2 == 1 {
                    nodes[end - 1].push(commit_ts);
                }
                (from, end) = (from.div_ceil(2), end / 2);
            }
        }
        Index { starts, nodes }
    }

    /// The lists that together hold the tombstones that cover `timestamp`.
    fn covering(&self, timestamp: i64) -> impl Iterator<Item = &[CommitTs]> {
        let leaf = self.starts.partition_point(|start| *start <= timestamp).checked_sub(1);
        let parent = |node: &usize| (*node > 1).then_some(node / 2);
        std::iter::successors(leaf.map(|leaf| self.starts.len() + leaf), parent).map(|node| &self.nodes[node][..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hlc: u64) -> CommitTs {
        CommitTs { hlc, ..CommitTs::MIN }
    }

    #[test]
    fn lookups_equal_a_linear_search() {
        let bounds = [i64::MIN, -3, 0, 1, 2, 5, 6, 9, 20, 21, i64::MAX];
        let (mut set, mut all) = (TombstoneSet::default(), Vec::new());
        for n in 0..60 {
            let range = TimestampRange {
                from: bounds[n * 7 % 11],
                to: bounds[(n * n + 3) % 11],
            };
            let commit_ts = at(n as u64 * 13 % 31);
            set.add(range, commit_ts);
            all.push((range, commit_ts));
            for timestamp in (-5..25).chain([i64::MIN, i64::MAX]) {
                for cell in (0..32).map(at) {
                    let deleting = all.iter().filter(|(range, at)| range.contains(timestamp) && *at > cell);
                    assert_eq!(set.first_after(timestamp, cell), deleting.map(|(_, at)| *at).min());
                }
            }
        }
        set.clear();
        assert_eq!(set.first_after(1, at(0)), None);
    }

    /// Counts steps instead of time: the lists that a lookup searches, and the size of the index.
    #[test]
    fn a_lookup_among_many_tombstones_takes_few_steps() {
        const COUNT: i64 = 1 << 14;
        let gaps = |n: i64| TimestampRange {
            from: 4 * n,
            to: 4 * n + 1,
        };
        let nested = |n: i64| TimestampRange { from: -n, to: n };
        for range in [gaps, nested] {
            let tombstones: Vec<_> = (0..COUNT).map(|n| (at(n as u64), range(n))).collect();
            let index = Index::new(&tombstones);
            assert!((0..4 * COUNT).all(|timestamp| index.covering(timestamp).count() <= 17));
            assert!(index.nodes.iter().map(Vec::len).sum::<usize>() <= 32 * tombstones.len());
        }
    }
}
