//! [`BlockIterators`]: the iterators with which one cursor reads the sealed blocks.
//!
//! Blocks are ordered by partition and then by row, but a scan visits all partitions of a row before the next row. A
//! single iterator would jump back and forth. Each partition therefore gets its own iterator, which only moves forward.
//!
//! All iterators are created up front, because one that was created later could miss files that have expired in
//! between. If a read meets more partitions than expected, the further partitions share the last iterator.

use crate::rocks::keys::Keys;
use hashbrown::HashMap;
use tidemark_base::FamilyId;

/// Identifies a partition of the sealed blocks.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Partition {
    pub(super) family: FamilyId,
    pub(super) start: i64,
}

/// A fixed set of iterators, which are assigned to partitions in the order of their first use.
pub(super) struct BlockIterators<'a> {
    /// The list is never empty. Its last iterator is the shared one.
    iterators: Vec<Keys<'a>>,
    /// The map has the index of each partition that has its own iterator.
    assigned: HashMap<Partition, usize>,
}

impl<'a> BlockIterators<'a> {
    /// Opens an iterator for each of the expected `partitions`, and the shared iterator.
    pub(super) fn new(partitions: usize, open: impl Fn() -> Keys<'a>) -> Self {
        BlockIterators {
            iterators: (0..partitions + 1).map(|_| open()).collect(),
            assigned: HashMap::new(),
        }
    }

    /// Returns the index of the partition's iterator. A new partition gets its own iterator if one is left.
    pub(super) fn assign(&mut self, partition: Partition) -> usize {
        let next = self.assigned.len();
        let shared = self.iterators.len() - 1;
        if next < shared {
            *self.assigned.entry(partition).or_insert(next)
        } else {
            self.assigned.get(&partition).copied().unwrap_or(shared)
        }
    }

    pub(super) fn at(&mut self, index: usize) -> &mut Keys<'a> {
        &mut self.iterators[index]
    }

    pub(super) fn of(&mut self, partition: Partition) -> &mut Keys<'a> {
        let index = self.assign(partition);
        self.at(index)
    }

    pub(super) fn shared(&mut self) -> &mut Keys<'a> {
        self.at(self.iterators.len() - 1)
    }
}
