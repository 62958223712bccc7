//! The in-memory index of one group's log: entry positions, their locations on disk, and cached payloads.
//!
//! Both log stores use it, under a lock held by the caller. It does no I/O and changes in call order, ahead of the
//! disk.

use super::attached::FileSet;
use super::segment::Segment;
use super::{LogError, LogState};
use crate::codec;
use crate::types::{Entry, LogPosition, Vote};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};

/// The location of an entry's record on disk.
#[derive(Clone, Debug)]
pub(crate) struct EntryLocation {
    pub(crate) segment: Arc<Segment>,
    /// Offset of the record in the file.
    pub(crate) offset: u32,
    /// Length of the whole record.
    pub(crate) len: u32,
}

/// One entry. Its log index follows from its offset in the deque.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) term: u64,
    pub(crate) leader: NodeId,
    /// Unique per appended entry, so that the writer can detect an entry that was replaced while being written.
    pub(crate) sequence: u64,
    pub(crate) kind: u8,
    pub(crate) payload_len: u32,
    /// Prefix sum of payload bytes up to and including this entry, set by the index. Only differences are meaningful.
    pub(crate) bytes_through: u64,
    /// `None` until the entry is durable.
    pub(crate) location: Option<EntryLocation>,
    /// `None` if the payload is only on disk. At least one of `location` and `cached` is set.
    pub(crate) cached: Option<Bytes>,
}

/// The deque never shrinks below this capacity.
const CAPACITY_SLOTS_MIN: usize = 64;

/// What the entries that were removed from the index occupy. The writer releases it once the removal is durable.
#[derive(Debug, Default)]
pub(crate) struct Released {
    pub(crate) locations: Vec<EntryLocation>,
    pub(crate) files: Vec<Arc<FileSet>>,
}

/// The vote, purge position, committed position and entries of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupIndex {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) committed: Option<LogPosition>,
    pub(crate) floor: Option<LogPosition>,
    /// The committed position has changed since it was last written.
    pub(crate) committed_dirty: bool,
    /// The attached files, by the index of their entry.
    pub(crate) files: BTreeMap<u64, Arc<FileSet>>,
    /// Index of the first slot.
    first: u64,
    slots: VecDeque<Slot>,
    bytes: u64,
}

impl GroupIndex {
    pub(crate) fn state(&self) -> LogState {
        LogState {
            vote: self.vote,
            purged: self.purged,
            last: self.last(),
            committed: self.committed,
            bytes: self.bytes,
            floor: self.floor,
        }
    }

    /// The last entry, or the last purged one if the log is empty.
    pub(crate) fn last(&self) -> Option<LogPosition> {
        if self.slots.is_empty() {
            self.purged
        } else {
            self.position(self.next() - 1)
        }
    }

    fn next(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    pub(crate) fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(crate) fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.slots
            .get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// True if the last entry is durable. Entries are written in order, so all earlier ones are durable too.
    pub(crate) fn last_is_written(&self) -> bool {
        self.slots.back().is_none_or(|slot| slot.location.is_some())
    }

    pub(crate) fn position(&self, index: u64) -> Option<LogPosition> {
        self.slot(index).map(|slot| LogPosition {
            term: slot.term,
            leader: slot.leader,
            index,
        })
    }

    /// Slots with their indexes, front to back.
    pub(crate) fn slots(&self) -> impl Iterator<Item = (u64, &Slot)> {
        (self.first..).zip(self.slots.iter())
    }

    /// Rejects an entry that would leave a gap. An empty log that was never purged may start at any index.
    pub(crate) fn check_follows(&self, group: GroupId, index: u64) -> Result<(), LogError> {
        let last = self.last();
        let follows = match last {
            Some(last) => index == last.index + 1,
            None => true,
        };
        if follows {
            Ok(())
        } else {
            Err(LogError::Gap {
                group,
                index,
                last: last.map(|l| l.index),
            })
        }
    }

    /// Appends an entry. The caller has called `check_follows`.
    pub(crate) fn push(&mut self, entry: &Entry, sequence: u64) {
        let bytes = match &entry.payload {
            crate::Payload::Blank => Bytes::new(),
            crate::Payload::Command(bytes) | crate::Payload::Membership(bytes) => bytes.clone(),
        };
        let slot = Slot {
            term: entry.position.term,
            leader: entry.position.leader,
            sequence,
            kind: codec::payload_code(&entry.payload),
            payload_len: u32::try_from(bytes.len()).expect("limits keep every payload far below 4 GiB"),
            bytes_through: 0,
            location: None,
            cached: Some(bytes),
        };
        self.push_slot(entry.position.index, slot);
    }

    pub(crate) fn push_slot(&mut self, index: u64, mut slot: Slot) {
        if self.slots.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.next(), "INV-02: a log has no gaps");
        let before = self.slots.back().map_or(0, |last| last.bytes_through);
        slot.bytes_through = before + u64::from(slot.payload_len);
        self.bytes += u64::from(slot.payload_len);
        self.slots.push_back(slot);
    }

    pub(crate) fn truncate_from(&mut self, from: u64) -> Released {
        let keep = usize::try_from(from.saturating_sub(self.first))
            .unwrap_or(usize::MAX)
            .min(self.slots.len());
        let removed: Vec<Slot> = self.slots.drain(keep..).collect();
        self.release(removed)
    }

    pub(crate) fn purge(&mut self, upto: LogPosition) -> Released {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Released::default();
        }
        let count = usize::try_from((upto.index + 1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        let removed: Vec<Slot> = self.slots.drain(..count.min(self.slots.len())).collect();
        if self.slots.is_empty() {
            self.first = upto.index + 1;
        } else {
            self.first = upto.index.saturating_add(1).max(self.first);
        }
        self.purged = Some(upto);
        self.shrink_capacity();
        self.release(removed)
    }

    /// Frees the capacity of a log that was once long (before a flush, or retained for a follower), which would add up
    /// to a gigabyte over hundreds of groups. A quarter stays spare, so that the next entry does not double it again.
    fn shrink_capacity(&mut self) {
        let len = self.slots.len().max(CAPACITY_SLOTS_MIN);
        if self.slots.capacity() > 2 * len {
            self.slots.shrink_to(len + len / 4);
        }
    }

    fn release(&mut self, removed: Vec<Slot>) -> Released {
        self.bytes -= removed.iter().map(|slot| u64::from(slot.payload_len)).sum::<u64>();
        let kept = self.first..self.next();
        let mut files = Vec::new();
        self.files.retain(|index, set| {
            if !kept.contains(index) {
                files.push(set.clone());
            }
            kept.contains(index)
        });
        let locations = removed.into_iter().filter_map(|slot| slot.location).collect();
        Released { locations, files }
    }

    /// The floor that a reset would leave.
    pub(crate) fn next_floor(&self) -> Option<LogPosition> {
        self.floor.max(self.last())
    }

    /// Leaves only the vote and `floor`.
    pub(crate) fn reset(&mut self, floor: Option<LogPosition>) -> Released {
        let vote = self.vote.map(Vote::uncommitted);
        let released = self.clear();
        (self.vote, self.floor) = (vote, floor);
        released
    }

    /// Removes everything, when the group is destroyed.
    pub(crate) fn clear(&mut self) -> Released {
        let removed: Vec<Slot> = self.slots.drain(..).collect();
        let released = self.release(removed);
        *self = GroupIndex::default();
        released
    }

    /// The first index of the longest tail that ends at `upto` and is within both limits. It uses binary search,
    /// because housekeeping calls it for every group twice a second under the lock that appends need.
    pub(crate) fn tail_start(&self, upto: u64, entries_max: u64, bytes_max: u64) -> u64 {
        let end = upto.saturating_add(1).min(self.next());
        let Some(last) = end.checked_sub(1).and_then(|last| self.slot(last)) else {
            return end;
        };
        let too_long = |slot: &Slot| {
            let before = slot.bytes_through - u64::from(slot.payload_len);
            last.bytes_through.saturating_sub(before) > bytes_max
        };
        let start = self.first + self.slots.partition_point(too_long) as u64;
        start.max(end.saturating_sub(entries_max))
    }

    /// Payload bytes after entry `index`. Uses the prefix sums for the same reason as [`GroupIndex::tail_start`].
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        match (self.slot(index), self.slots.back()) {
            (Some(slot), Some(last)) => last.bytes_through - slot.bytes_through,
            _ if index < self.first => self.bytes,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Payload;

    fn filled(indexes: std::ops::Range<u64>) -> GroupIndex {
        let mut index = GroupIndex::default();
        for i in indexes {
            let position = LogPosition {
                term: 1,
                leader: NodeId(1),
                index: i,
            };
            index.push(
                &Entry {
                    position,
                    payload: Payload::Command(Bytes::from(vec![0; 10])),
                },
                i,
            );
        }
        index
    }

    #[test]
    fn purge_and_truncate_keep_the_bytes_right() {
        let mut index = filled(0..10);
        assert_eq!(index.state().bytes, 100);
        assert_eq!(index.bytes_after(6), 30);
        assert_eq!(index.bytes_after(1), 80);
        assert_eq!(index.tail_start(9, 100, 25), 8);
        assert_eq!(index.tail_start(7, 100, 25), 6);
        assert_eq!(index.tail_start(7, 1, 25), 7);
        assert_eq!(index.tail_start(7, 100, 1000), 0);
        assert_eq!(index.tail_start(100, 3, 1000), 7);
        index.truncate_from(8);
        index.purge(LogPosition {
            term: 1,
            leader: NodeId(1),
            index: 2,
        });
        assert_eq!(index.state().bytes, 50);
        assert_eq!(index.state().last.unwrap().index, 7);
        assert!(index.check_follows(GroupId(1), 8).is_ok());
        assert!(index.check_follows(GroupId(1), 9).is_err());
        index.purge(LogPosition {
            term: 1,
            leader: NodeId(1),
            index: 20,
        });
        assert_eq!(index.state().last.unwrap().index, 20);
        assert!(index.check_follows(GroupId(1), 21).is_ok());
        assert_eq!(index.state().bytes, 0);
    }

    #[test]
    fn a_purge_shrinks_the_index() {
        let mut index = filled(0..10_000);
        let upto = |index| LogPosition {
            term: 1,
            leader: NodeId(1),
            index,
        };
        index.purge(upto(7_999));
        let capacity = index.slots.capacity();
        assert!(
            (2_000..4_000).contains(&capacity),
            "capacity {capacity} for 2000 entries"
        );
        assert_eq!(
            (index.bytes_after(9_000), index.tail_start(9_999, 10_000, 95)),
            (9_990, 9_991)
        );
        index.purge(upto(9_999));
        assert!(index.slots.capacity() <= 2 * CAPACITY_SLOTS_MIN);
    }
}
