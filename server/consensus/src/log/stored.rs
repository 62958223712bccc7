//! The index of a group's entries that are only on disk.
//!
//! A log that is retained for a night has tens of millions of entries, so each takes only 12 bytes here. What
//! consecutive entries share is kept once, in a run.

use super::LogError;
use super::segment::Segment;
use crate::types::{Entry, LogPosition};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};

/// Limits the copying when a run is divided, and the summing within one.
const RUN_ENTRIES_MAX: usize = 1_024;

/// The location of an entry's record on disk.
#[derive(Clone, Debug)]
pub(crate) struct EntryLocation {
    pub(crate) segment: Arc<Segment>,
    /// Offset of the record in the file.
    pub(crate) offset: u32,
    /// Length of the whole record.
    pub(crate) len: u32,
}

impl EntryLocation {
    /// Reads the record, and verifies that it has this group and position.
    pub(crate) fn read(&self, group: GroupId, position: LogPosition) -> Result<Entry, LogError> {
        self.segment.read_entry(self.offset, self.len, group, position)
    }
}

/// What the index knows of an entry on disk.
#[derive(Clone, Debug)]
pub(crate) struct StoredEntry {
    pub(crate) term: u64,
    pub(crate) leader: NodeId,
    /// The length of its payload, including any attached files.
    pub(crate) payload_len: u32,
    pub(crate) location: EntryLocation,
}

/// Bytes that entries occupy in one segment.
#[derive(Debug)]
pub(crate) struct SegmentUse {
    pub(crate) segment: Arc<Segment>,
    pub(crate) bytes: u64,
}

/// Entries by their index. There may be gaps during recovery, which finds moved entries out of order.
#[derive(Debug, Default)]
pub(crate) struct StoredEntries {
    /// The runs of entries, keyed by the index of their first entry. No run is empty.
    runs: BTreeMap<u64, Run>,
}

/// Consecutive entries of one leader in one segment.
#[derive(Debug)]
struct Run {
    term: u64,
    leader: NodeId,
    segment: Arc<Segment>,
    records: Vec<Record>,
    /// The sum over `records`.
    payload_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    offset: u32,
    len: u32,
    payload_len: u32,
}

fn payload_bytes(records: &[Record]) -> u64 {
    records.iter().map(|record| u64::from(record.payload_len)).sum()
}

impl StoredEntries {
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.runs.first_key_value().map(|(first, _)| *first)
    }

    pub(crate) fn last_index(&self) -> Option<u64> {
        let (first, run) = self.runs.last_key_value()?;
        Some(first + run.records.len() as u64 - 1)
    }

    pub(crate) fn get(&self, index: u64) -> Option<StoredEntry> {
        let (first, run) = self.runs.range(..=index).next_back()?;
        let record = run.records.get(usize::try_from(index - first).ok()?)?;
        Some(StoredEntry {
            term: run.term,
            leader: run.leader,
            payload_len: record.payload_len,
            location: EntryLocation {
                segment: run.segment.clone(),
                offset: record.offset,
                len: record.len,
            },
        })
    }

    /// Adds an entry, or replaces the entry at that index.
    pub(crate) fn insert(&mut self, index: u64, entry: StoredEntry) {
        if self.last_index().is_some_and(|last| index <= last) {
            self.start_run_at(index);
            self.start_run_at(index + 1);
            self.runs.remove(&index);
        }
        let EntryLocation { segment, offset, len } = entry.location;
        let record = Record {
            offset,
            len,
            payload_len: entry.payload_len,
        };
        if let Some((first, run)) = self.runs.range_mut(..index).next_back() {
            let is_adjacent = first + run.records.len() as u64 == index;
            let is_alike = run.term == entry.term && run.leader == entry.leader && Arc::ptr_eq(&run.segment, &segment);
            if is_adjacent && is_alike && run.records.len() < RUN_ENTRIES_MAX {
                run.records.push(record);
                run.payload_bytes += u64::from(record.payload_len);
                return;
            }
            run.records.shrink_to_fit();
        }
        let run = Run {
            term: entry.term,
            leader: entry.leader,
            segment,
            records: vec![record],
            payload_bytes: u64::from(record.payload_len),
        };
        self.runs.insert(index, run);
    }

    /// Divides the run that has the entry at `index`, unless that entry is its first.
    fn start_run_at(&mut self, index: u64) {
        let Some((first, run)) = self.runs.range_mut(..index).next_back() else {
            return;
        };
        if index - first >= run.records.len() as u64 {
            return;
        }
        let records = run.records.split_off((index - first) as usize);
        run.records.shrink_to_fit();
        let rest = Run {
            term: run.term,
            leader: run.leader,
            segment: run.segment.clone(),
            payload_bytes: payload_bytes(&records),
            records,
        };
        run.payload_bytes -= rest.payload_bytes;
        self.runs.insert(index, rest);
    }

    /// Removes and returns the entries from `index` on.
    pub(crate) fn remove_from(&mut self, index: u64) -> StoredEntries {
        self.start_run_at(index);
        let runs = self.runs.split_off(&index);
        StoredEntries { runs }
    }

    /// Removes and returns the entries before `index`.
    pub(crate) fn remove_before(&mut self, index: u64) -> StoredEntries {
        let kept = self.remove_from(index);
        std::mem::replace(self, kept)
    }

    /// The payload bytes of the entries from `index` on.
    pub(crate) fn payload_bytes_from(&self, index: u64) -> u64 {
        let mut bytes: u64 = self.runs.range(index..).map(|(_, run)| run.payload_bytes).sum();
        if let Some((first, run)) = self.runs.range(..index).next_back() {
            let skipped = usize::try_from(index - first).unwrap_or(usize::MAX);
            bytes += run.records.get(skipped..).map_or(0, payload_bytes);
        }
        bytes
    }

    /// The first range of indexes that is missing between `expected`, or the first entry, and the last entry.
    pub(crate) fn first_gap(&self, mut expected: Option<u64>) -> Option<std::ops::Range<u64>> {
        for (first, run) in &self.runs {
            if let Some(expected) = expected.filter(|expected| expected != first) {
                return Some(expected..*first);
            }
            expected = Some(first + run.records.len() as u64);
        }
        None
    }

    /// The indexes of the entries in the segment with this number.
    pub(crate) fn indexes_in(&self, segment: u64) -> impl Iterator<Item = u64> {
        let runs = self.runs.iter().filter(move |(_, run)| run.segment.number == segment);
        runs.flat_map(|(first, run)| *first..first + run.records.len() as u64)
    }

    pub(crate) fn segment_uses(&self) -> impl Iterator<Item = SegmentUse> {
        self.runs.values().map(|run| SegmentUse {
            segment: run.segment.clone(),
            bytes: run.records.iter().map(|record| u64::from(record.len)).sum(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{LogDisk, SystemDisk};
    use crate::retention::budget::INDEX_ENTRY_BYTES;
    use proptest::prelude::*;

    fn segments(count: u64) -> Vec<Arc<Segment>> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let file = SystemDisk.create(&path).unwrap();
        let segment = |number| Arc::new(Segment::new(number, path.clone(), file.clone(), 0));
        (0..count).map(segment).collect()
    }

    fn entry(segment: &Arc<Segment>, term: u64, len: u32) -> StoredEntry {
        StoredEntry {
            term,
            leader: NodeId(1),
            payload_len: len,
            location: EntryLocation {
                segment: segment.clone(),
                offset: 2 * len,
                len: len + 1,
            },
        }
    }

    /// Sixteen tablets that share segments of 64 MiB have about 500 entries each in a segment.
    #[test]
    fn a_long_log_takes_no_more_memory_than_the_budget_assumes() {
        const ENTRIES: u64 = 100_000;
        let segments = segments(ENTRIES / 500);
        let mut stored = StoredEntries::default();
        for index in 0..ENTRIES {
            stored.insert(index, entry(&segments[index as usize / 500], 1, 8_000));
        }
        // The nodes of a map that grows at its end are half full.
        let run_bytes = |run: &Run| 2 * size_of::<(u64, Run)>() + run.records.capacity() * size_of::<Record>();
        let bytes: usize = stored.runs.values().map(run_bytes).sum();
        assert!(bytes as u64 <= ENTRIES * INDEX_ENTRY_BYTES, "{bytes}");
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_map(steps in prop::collection::vec((0..12u8, 0..24u64, 0..4u64, 1..99u32), 0..150)) {
            let segments = segments(2);
            let mut stored = StoredEntries::default();
            let mut model = BTreeMap::<u64, StoredEntry>::new();
            for (action, index, variant, len) in steps {
                match action {
                    0 => {
                        let removed: u64 = stored.remove_from(index).segment_uses().map(|used| used.bytes).sum();
                        let expected = model.split_off(&index).into_values().map(|entry| entry.location.len);
                        prop_assert_eq!(removed, u64::from(expected.sum::<u32>()));
                    }
                    1 => {
                        stored.remove_before(index);
                        model = model.split_off(&index);
                    }
                    _ => {
                        let entry = entry(&segments[variant as usize % 2], variant / 3, len);
                        stored.insert(index, entry.clone());
                        model.insert(index, entry);
                    }
                }
                for at in 0..25 {
                    prop_assert_eq!(format!("{:?}", stored.get(at)), format!("{:?}", model.get(&at)));
                    let expected: u32 = model.range(at..).map(|(_, entry)| entry.payload_len).sum();
                    prop_assert_eq!(stored.payload_bytes_from(at), u64::from(expected));
                }
                let in_first = model.iter().filter(|(_, entry)| entry.location.segment.number == 0);
                prop_assert!(stored.indexes_in(0).eq(in_first.map(|(index, _)| *index)));
                let last = model.last_key_value().map(|(index, _)| *index);
                prop_assert_eq!(stored.last_index(), last);
                let missing = (0..last.unwrap_or(0)).find(|index| !model.contains_key(index));
                prop_assert_eq!(stored.first_gap(Some(0)).map(|gap| gap.start), missing);
            }
        }
    }
}
