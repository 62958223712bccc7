//! The tombstones at one level of a row, indexed so that a read costs its cells plus its tombstones, not their product.
//!
//! The index is a segment tree over the timestamps. A tombstone is listed in the O(log) nodes that make up its range,
//! so the tombstones that cover a timestamp are those on the path from its leaf to the root. It is built on the first
//! lookup, which follows the last tombstone in key order, and serves all columns below its level.

use crate::api::error::EngineError;
use crate::read::iterator::Covering;
use std::cell::OnceCell;
use tidemark_base::{CommitTs, TimestampRange};
use tidemark_runtime::{ByteBudget, Permit};

/// Up to this many tombstones are searched without an index.
const UNINDEXED_MAX: usize = 8;
/// The most memory that a tombstone takes: 32 bytes, 32 for its two leaves, and 4 in each of up to 48 nodes.
const TOMBSTONE_BYTES: usize = 256;
/// Memory is reserved for this many tombstones at a time. The first of these steps is free.
const RESERVATION_STEP: usize = 1_024;

/// The tombstones of one row, family or column.
#[derive(Debug, Default)]
pub(crate) struct TombstoneSet {
    tombstones: Vec<(CommitTs, TimestampRange)>,
    index: OnceCell<Index>,
    reserved: Vec<Permit>,
}

impl TombstoneSet {
    /// Removes all tombstones.
    pub(crate) fn clear(&mut self) {
        self.tombstones.clear();
        self.index.take();
        if !self.reserved.is_empty() {
            *self = TombstoneSet::default();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tombstones.is_empty()
    }

    /// Reserves the memory of the next tombstone, until the set is cleared (INV-66).
    pub(crate) fn reserve(&mut self, budget: &ByteBudget) -> Result<(), EngineError> {
        let count = self.tombstones.len();
        if count < (self.reserved.len() + 1) * RESERVATION_STEP {
            return Ok(());
        }
        if (count + RESERVATION_STEP) * TOMBSTONE_BYTES > budget.capacity() {
            return Err(EngineError::TooManyTombstones(count));
        }
        let permit = budget.try_acquire(RESERVATION_STEP * TOMBSTONE_BYTES);
        self.reserved.push(permit.ok_or(EngineError::TombstoneMemoryBusy)?);
        Ok(())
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
            let committed = |at: &u32| self.tombstones[*at as usize].0;
            let first = |list: &[u32]| {
                list.get(list.partition_point(|at| committed(at) <= commit_ts))
                    .map(committed)
            };
            return lists.filter_map(first).min();
        }
        let covering = self.tombstones.iter().filter(|(_, range)| range.contains(timestamp));
        covering.map(|(at, _)| *at).filter(|at| *at > commit_ts).min()
    }

    /// One of the tombstones that delete such a cell. Among many, it need not be the widest.
    pub(crate) fn covering(&self, timestamp: i64, commit_ts: CommitTs) -> Option<Covering> {
        let deleting = |&(at, range): &(CommitTs, TimestampRange)| {
            (at > commit_ts && range.contains(timestamp)).then_some(Covering {
                from: range.from,
                commit_ts: at,
            })
        };
        if self.tombstones.len() <= UNINDEXED_MAX {
            return Covering::widest(self.tombstones.iter().filter_map(deleting));
        }
        let index = self.index.get_or_init(|| Index::new(&self.tombstones));
        let latest = index.covering(timestamp).filter_map(<[u32]>::last);
        Covering::widest(latest.filter_map(|at| deleting(&self.tombstones[*at as usize])))
    }
}

#[derive(Debug)]
struct Index {
    /// The first timestamp of each leaf, ascending. A leaf ends where the next begins.
    starts: Vec<i64>,
    /// Where each node's list starts in `lists`, and where the last ends. Node `n` has the children `2n` and `2n + 1`,
    /// and the leaves are the second half.
    offsets: Vec<u32>,
    /// The positions of each node's tombstones, by ascending commit timestamp.
    lists: Vec<u32>,
}

impl Index {
    fn new(tombstones: &[(CommitTs, TimestampRange)]) -> Index {
        let mut starts = Vec::with_capacity(2 * tombstones.len());
        for (_, range) in tombstones {
            starts.push(range.from);
            starts.extend(range.to.checked_add(1));
        }
        starts.sort_unstable();
        starts.dedup();
        // The offsets begin as the ends of the lists, which are then filled backwards.
        let mut offsets = vec![0_u32; 2 * starts.len() + 1];
        for (_, range) in tombstones {
            visit_nodes(&starts, range, |node| offsets[node] += 1);
        }
        for node in 1..offsets.len() {
            offsets[node] += offsets[node - 1];
        }
        let mut lists = vec![0; offsets[2 * starts.len()] as usize];
        for (at, (_, range)) in tombstones.iter().enumerate() {
            visit_nodes(&starts, range, |node| {
                offsets[node] -= 1;
                lists[offsets[node] as usize] = at as u32;
            });
        }
        for bounds in offsets.windows(2) {
            lists[bounds[0] as usize..bounds[1] as usize].sort_unstable_by_key(|at| tombstones[*at as usize].0);
        }
        Index { starts, offsets, lists }
    }

    /// The lists that together hold the tombstones that cover `timestamp`.
    fn covering(&self, timestamp: i64) -> impl Iterator<Item = &[u32]> {
        let leaf = self.starts.partition_point(|start| *start <= timestamp).checked_sub(1);
        let parent = |node: &usize| (*node > 1).then_some(node / 2);
        let list = |node: usize| &self.lists[self.offsets[node] as usize..self.offsets[node + 1] as usize];
        std::iter::successors(leaf.map(|leaf| self.starts.len() + leaf), parent).map(list)
    }
}

/// Visits the nodes that make up `range`.
fn visit_nodes(starts: &[i64], range: &TimestampRange, mut visit: impl FnMut(usize)) {
    let mut from = starts.len() + starts.partition_point(|start| *start < range.from);
    let mut end = starts.len() + starts.partition_point(|start| *start <= range.to);
    while from < end {
        if from % 2 == 1 {
            visit(from);
        }
        if end % 2 == 1 {
            visit(end - 1);
        }
        (from, end) = (from.div_ceil(2), end / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::Hlc;

    fn at(hlc: u64) -> CommitTs {
        CommitTs {
            hlc: Hlc(hlc),
            ..CommitTs::MIN
        }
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
                    let each = Vec::from_iter(deleting.clone().map(|(range, at)| (range.from, *at)));
                    assert_eq!(set.first_after(timestamp, cell), deleting.map(|(_, at)| *at).min());
                    let found = set.covering(timestamp, cell);
                    assert!(found.map_or(each.is_empty(), |one| each.contains(&(one.from, one.commit_ts))));
                }
            }
        }
        set.clear();
        assert_eq!(set.first_after(1, at(0)), None);
    }

    #[test]
    fn reads_share_the_memory_for_tombstones() {
        let budget = ByteBudget::new(4 * RESERVATION_STEP * TOMBSTONE_BYTES);
        let fill = |set: &mut TombstoneSet| loop {
            match set.reserve(&budget) {
                Ok(()) => set.add(TimestampRange::ALL, at(1)),
                Err(error) => return error,
            }
        };
        let (mut first, mut second) = <(TombstoneSet, TombstoneSet)>::default();
        assert_eq!(fill(&mut first), EngineError::TooManyTombstones(4 * RESERVATION_STEP));
        assert_eq!(fill(&mut second), EngineError::TombstoneMemoryBusy);
        first.clear();
        assert_eq!(fill(&mut second), EngineError::TooManyTombstones(4 * RESERVATION_STEP));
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
            assert!(index.lists.len() <= 32 * tombstones.len());
        }
    }
}
