//! The in-memory index of one group's log: entry positions, their locations on disk, and cached payloads.
//!
//! Both log stores use it, under a lock held by the caller. It does no I/O and changes in call order, ahead of the
//! disk. The newest entries are slots, which hold their payloads. When the cache evicts an entry, the entry moves from
//! the first slot to the end of the compact [`StoredEntries`].

use super::attached::FileSet;
use super::stored::{EntryLocation, SegmentUse, StoredEntries, StoredEntry};
use super::{LogError, LogState};
use crate::types::{Entry, LogPosition, Payload, Vote};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};

/// A cached entry. Its log index follows from its offset in the deque.
#[derive(Clone, Debug)]
struct Slot {
    term: u64,
    leader: NodeId,
    /// Unique per appended entry, so that the writer can detect an entry that was replaced while being written.
    sequence: u64,
    /// Prefix sum of the payload bytes before this entry. Only differences are meaningful.
    bytes_before: u64,
    /// `None` until the entry is durable.
    location: Option<EntryLocation>,
    payload: Payload,
}

impl Slot {
    fn bytes_through(&self) -> u64 {
        self.bytes_before + self.payload.len() as u64
    }
}

/// Which entry a record that has been written belongs to, besides its index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// The entry that was appended with this sequence number.
    Appended { sequence: u64 },
    /// The entry whose record is in the sealed segment with this number.
    Moved { segment: u64 },
}

impl Origin {
    /// The sequence number of an appended entry.
    pub(crate) fn sequence(self) -> Option<u64> {
        match self {
            Origin::Appended { sequence } => Some(sequence),
            Origin::Moved { .. } => None,
        }
    }
}

/// The deque never shrinks below this capacity.
const CAPACITY_SLOTS_MIN: usize = 64;

/// What the entries that were removed from the index occupy. The writer releases it once the removal is durable.
#[derive(Debug, Default)]
pub(crate) struct Released {
    pub(crate) segments: Vec<SegmentUse>,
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
    /// The entries before the first slot, without gaps.
    stored: StoredEntries,
    /// Index of the first slot, or of the next entry if there is no slot.
    first_slot: u64,
    slots: VecDeque<Slot>,
    /// Payload bytes of all entries.
    bytes: u64,
}

impl GroupIndex {
    /// The index of a log that recovery has read. `stored` has no gaps, and follows `purged`.
    pub(crate) fn recovered(purged: Option<LogPosition>, stored: StoredEntries) -> GroupIndex {
        let last = stored.last_index().or(purged.map(|purged| purged.index));
        GroupIndex {
            purged,
            first_slot: last.map_or(0, |last| last + 1),
            bytes: stored.payload_bytes_from(0),
            stored,
            ..GroupIndex::default()
        }
    }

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
        if self.is_empty() {
            self.purged
        } else {
            self.position(self.next() - 1)
        }
    }

    fn is_empty(&self) -> bool {
        self.first() == self.next()
    }

    fn first(&self) -> u64 {
        self.stored.first_index().unwrap_or(self.first_slot)
    }

    fn next(&self) -> u64 {
        self.first_slot + self.slots.len() as u64
    }

    fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots
            .get(usize::try_from(index.checked_sub(self.first_slot)?).ok()?)
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let offset = usize::try_from(index.checked_sub(self.first_slot)?).ok()?;
        self.slots.get_mut(offset)
    }

    /// The entry at `index`, if its payload is in memory.
    pub(crate) fn cached(&self, index: u64) -> Option<Entry> {
        Some(Entry {
            payload: self.slot(index)?.payload.clone(),
            position: self.position(index)?,
        })
    }

    /// The entry at `index`, if it is only on disk.
    pub(crate) fn stored(&self, index: u64) -> Option<StoredEntry> {
        self.stored.get(index)
    }

    /// True if reading the entries from `index` on needs no disk.
    pub(crate) fn is_cached_from(&self, index: u64) -> bool {
        self.stored.last_index().is_none_or(|last| last < index)
    }

    /// True if the last entry is durable. Entries are written in order, so all earlier ones are durable too.
    pub(crate) fn last_is_written(&self) -> bool {
        self.slots.back().is_none_or(|slot| slot.location.is_some())
    }

    /// True if the entry at `position` is on disk, or in the frame being written (up to `sequence`).
    pub(crate) fn is_written(&self, position: &LogPosition, sequence: u64) -> bool {
        let slot = self.slot(position.index);
        self.position(position.index) == Some(*position)
            && slot.is_none_or(|slot| slot.location.is_some() || slot.sequence <= sequence)
    }

    pub(crate) fn position(&self, index: u64) -> Option<LogPosition> {
        let position = |term, leader| LogPosition { term, leader, index };
        match self.slot(index) {
            Some(slot) => Some(position(slot.term, slot.leader)),
            None => self.stored(index).map(|entry| position(entry.term, entry.leader)),
        }
    }

    /// Where the entry at `index` is on disk, if it is durable.
    pub(crate) fn location(&self, index: u64) -> Option<EntryLocation> {
        match self.slot(index) {
            Some(slot) => slot.location.clone(),
            None => self.stored(index).map(|entry| entry.location),
        }
    }

    /// The indexes of the entries whose records are in the segment with this number, ascending.
    pub(crate) fn indexes_in(&self, segment: u64) -> impl Iterator<Item = u64> {
        let is_in_segment = move |slot: &Slot| slot.location.as_ref().is_some_and(|at| at.segment.number == segment);
        let slots = (self.first_slot..).zip(&self.slots);
        let cached = slots.filter_map(move |(index, slot)| is_in_segment(slot).then_some(index));
        self.stored.indexes_in(segment).chain(cached)
    }

    /// Records where an entry has been written, and updates the segments' live bytes. Returns false if the entry has
    /// been purged or replaced meanwhile, so that the record is already garbage.
    pub(crate) fn set_location(&mut self, index: u64, origin: Origin, location: EntryLocation) -> bool {
        let old = self.location(index);
        let is_same_entry = match origin {
            Origin::Appended { sequence } => self.slot(index).is_some_and(|slot| slot.sequence == sequence),
            // A replacement would be in a later segment, because this one is sealed.
            Origin::Moved { segment } => old.as_ref().is_some_and(|old| old.segment.number == segment),
        };
        if !is_same_entry {
            return false;
        }
        location.segment.add_live(u64::from(location.len));
        if let Some(old) = old {
            old.segment.release(u64::from(old.len));
        }
        if let Some(slot) = self.slot_mut(index) {
            slot.location = Some(location);
        } else if let Some(entry) = self.stored(index) {
            self.stored.insert(index, StoredEntry { location, ..entry });
        }
        true
    }

    /// Drops the payloads of the durable entries that were appended with sequence numbers up to `sequence`.
    pub(crate) fn evict_through(&mut self, sequence: u64) {
        while let Some(slot) = self.slots.front().filter(|slot| slot.sequence <= sequence)
            && let Some(location) = slot.location.clone()
        {
            let entry = StoredEntry {
                term: slot.term,
                leader: slot.leader,
                payload_len: u32::try_from(slot.payload.len()).expect("limits keep every payload far below 4 GiB"),
                location,
            };
            self.stored.insert(self.first_slot, entry);
            self.slots.pop_front();
            self.first_slot += 1;
        }
        self.shrink_capacity();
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

    /// Appends an entry that [`Self::check_follows`] accepts.
    pub(crate) fn push(&mut self, entry: &Entry, sequence: u64) {
        if self.is_empty() {
            self.first_slot = entry.position.index;
        }
        debug_assert_eq!(entry.position.index, self.next(), "INV-02: a log has no gaps");
        self.bytes += entry.payload.len() as u64;
        self.slots.push_back(Slot {
            term: entry.position.term,
            leader: entry.position.leader,
            sequence,
            bytes_before: self.slots.back().map_or(0, Slot::bytes_through),
            location: None,
            payload: entry.payload.clone(),
        });
    }

    /// The number of slots before `index`.
    fn slots_before(&self, index: u64) -> usize {
        index.saturating_sub(self.first_slot).min(self.slots.len() as u64) as usize
    }

    pub(crate) fn truncate_from(&mut self, from: u64) -> Released {
        let slots: Vec<Slot> = self.slots.drain(self.slots_before(from)..).collect();
        let stored = self.stored.remove_from(from);
        self.first_slot = stored.first_index().unwrap_or(self.first_slot);
        self.release(stored, slots)
    }

    pub(crate) fn purge(&mut self, upto: LogPosition) -> Released {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Released::default();
        }
        let kept_from = upto.index.saturating_add(1);
        let slots: Vec<Slot> = self.slots.drain(..self.slots_before(kept_from)).collect();
        let stored = self.stored.remove_before(kept_from);
        self.first_slot = self.first_slot.max(kept_from);
        if self.is_empty() {
            self.first_slot = kept_from;
        }
        self.purged = Some(upto);
        self.shrink_capacity();
        self.release(stored, slots)
    }

    /// Frees the capacity of a log that was once long (before a flush, or retained for a follower), which would add up
    /// to a gigabyte over hundreds of groups. A quarter stays spare, so that the next entry does not double it again.
    fn shrink_capacity(&mut self) {
        let len = self.slots.len().max(CAPACITY_SLOTS_MIN);
        if self.slots.capacity() > 2 * len {
            self.slots.shrink_to(len + len / 4);
        }
    }

    /// Accounts for entries that have been removed.
    fn release(&mut self, stored: StoredEntries, slots: Vec<Slot>) -> Released {
        self.bytes -= stored.payload_bytes_from(0);
        self.bytes -= slots.iter().map(|slot| slot.payload.len() as u64).sum::<u64>();
        let kept = self.first()..self.next();
        let mut files = Vec::new();
        self.files.retain(|index, set| {
            if !kept.contains(index) {
                files.push(set.clone());
            }
            kept.contains(index)
        });
        let locations = slots.into_iter().filter_map(|slot| slot.location);
        let cached = locations.map(|location| SegmentUse {
            segment: location.segment,
            bytes: u64::from(location.len),
        });
        let segments = stored.segment_uses().chain(cached).collect();
        Released { segments, files }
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
        let released = self.truncate_from(0);
        *self = GroupIndex::default();
        released
    }

    /// The first index of the longest tail that ends at `upto` and is within both limits. It uses binary search,
    /// because housekeeping calls it for every group twice a second under the lock that appends need.
    pub(crate) fn tail_start(&self, upto: u64, entries_max: u64, bytes_max: u64) -> u64 {
        let end = upto.saturating_add(1).min(self.next());
        if end <= self.first() {
            return end;
        }
        let bytes_beyond = self.bytes_from(end);
        let mut low = self.first().max(end.saturating_sub(entries_max));
        let mut high = end;
        while low < high {
            let middle = low.midpoint(high);
            if self.bytes_from(middle) - bytes_beyond > bytes_max {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Payload bytes after entry `index`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        self.bytes_from(index.saturating_add(1))
    }

    fn bytes_from(&self, index: u64) -> u64 {
        let cached = match (self.slot(index.max(self.first_slot)), self.slots.back()) {
            (Some(slot), Some(last)) => last.bytes_through() - slot.bytes_before,
            _ => 0,
        };
        self.stored.payload_bytes_from(index) + cached
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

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
