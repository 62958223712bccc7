//! Selects the messages that a run with `--until` writes. It has no clock or I/O.
//!
//! Producers set the timestamps, so a message of the interval can be anywhere, and every partition is read to the end
//! that it had at the start. Messages that are too new are held back, and are written after all if a wanted one
//! follows soon. Once many in a row have been held back, only wanted ones are written. With `--until 10`:
//!
//! ```text
//! 7  8  99  9  │ 10  11  0  12 …  8  … 40      99 has a fast clock, 0 none, and the second 8 is late
//!    written   │     skipped      written
//!        committed offset
//! ```
//! INV-85: the offset never passes a skipped message, so the group can continue without `--until`.

use super::Partition;
use super::metadata::Position;
use crate::reader::TIMESTAMP_MS_MIN;
use rdkafka::Message;
use rdkafka::message::OwnedMessage;
use std::collections::BTreeMap;
use std::ops::Range;

/// The messages of a partition that are held back are skipped once they reach this number or size.
const HELD_MAX: usize = 10_000;
const HELD_BYTES_MAX: usize = 4 << 20;

/// How far a partition has been read.
enum Stage {
    /// The messages after the last one that was written, and their size.
    Holding(Vec<OwnedMessage>, usize),
    /// The offset of the first message that was skipped.
    Skipping(i64),
    Ended,
}

/// The progress of each partition.
pub(crate) struct Until {
    /// The timestamps between `--since` and `--until`, in milliseconds.
    wanted_ms: Range<i64>,
    stages: BTreeMap<Partition, Stage>,
    /// The first high watermarks. Later ones would never be reached on a busy topic.
    ends: BTreeMap<Partition, i64>,
}

impl Until {
    pub(crate) fn new(since_ms: i64, until_ms: i64) -> Until {
        Until {
            wanted_ms: since_ms.max(TIMESTAMP_MS_MIN)..until_ms,
            stages: BTreeMap::new(),
            ends: BTreeMap::new(),
        }
    }

    /// Takes a partition's next message. Returns those to write, each with the position to commit after it.
    pub(crate) fn pass(&mut self, message: OwnedMessage, now_ms: i64) -> Vec<(OwnedMessage, Position)> {
        let partition = (message.topic().to_owned(), message.partition());
        let stage = self.stages.entry(partition).or_insert(Stage::Holding(Vec::new(), 0));
        let time_ms = message.timestamp().to_millis().unwrap_or(0);
        let is_wanted = self.wanted_ms.contains(&time_ms);
        let (held, bytes) = match stage {
            Stage::Holding(held, bytes) => (held, bytes),
            Stage::Skipping(first) if is_wanted => return vec![(message, Position::at(*first))],
            Stage::Skipping(_) | Stage::Ended => return Vec::new(),
        };
        // A time in the future is from a wrong clock, however many messages have one.
        let may_be_end = !held.is_empty() || (self.wanted_ms.end..=now_ms).contains(&time_ms);
        *bytes += message.key().map_or(0, <[u8]>::len) + message.payload().map_or(0, <[u8]>::len);
        held.push(message);
        if is_wanted || !may_be_end {
            *bytes = 0;
            let with_position = |message: OwnedMessage| {
                let position = Position::after(&message);
                (message, position)
            };
            return std::mem::take(held).into_iter().map(with_position).collect();
        }
        if held.len() >= HELD_MAX || *bytes >= HELD_BYTES_MAX {
            let first = held[0].offset();
            *stage = Stage::Skipping(first);
        }
        Vec::new()
    }

    /// Records that the messages before `read` have been passed, of a partition that now has the offsets `all`.
    pub(crate) fn observe(&mut self, partition: &Partition, read: i64, all: &Range<i64>) {
        let end = self.ends.entry(partition.clone()).or_insert(all.end);
        // The partition may have been truncated at either end.
        if read.max(all.start) >= all.end.min(*end) {
            self.stages.insert(partition.clone(), Stage::Ended);
        }
    }

    /// Whether the consumer's position may be beyond a message that has not been passed on.
    pub(crate) fn holds_back(&self, partition: &Partition) -> bool {
        match self.stages.get(partition) {
            None => false,
            Some(Stage::Holding(held, _)) => !held.is_empty(),
            Some(Stage::Skipping(_) | Stage::Ended) => true,
        }
    }

    pub(crate) fn has_ended(&self, partition: &Partition) -> bool {
        matches!(self.stages.get(partition), Some(Stage::Ended))
    }

    pub(crate) fn revoke(&mut self, partition: &Partition) {
        self.stages.remove(partition);
        self.ends.remove(partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdkafka::Timestamp;

    /// Passes messages with these times, in years since 1970, until year 10. It is year 50. Returns how many are
    /// written, and the offset to commit.
    fn written(years: impl IntoIterator<Item = i64>) -> (usize, usize) {
        let mut until = Until::new(0, 10 * TIMESTAMP_MS_MIN);
        let mut passed: Vec<(OwnedMessage, Position)> = Vec::new();
        for (offset, year) in (0..).zip(years) {
            let time = Timestamp::CreateTime(year * TIMESTAMP_MS_MIN);
            let message = OwnedMessage::new(None, None, "t".to_owned(), time, 0, offset, None);
            passed.extend(until.pass(message, 50 * TIMESTAMP_MS_MIN));
        }
        let next = passed.last().map_or(0, |(_, position)| position.next);
        let offsets = passed.iter().map(|(message, _)| message.offset());
        assert!(offsets.take(next as usize).eq(0..next), "the commit skips a message");
        (passed.len(), next as usize)
    }

    #[test]
    fn wrong_clocks_neither_end_a_partition_nor_prolong_it() {
        assert_eq!(written([7, 0, 30, 9, 10, 11, 0, 99, 12]), (4, 4));
        let all = HELD_MAX + 1;
        assert_eq!(written([99; HELD_MAX].into_iter().chain([9])), (all, all));
        assert_eq!(written([10; HELD_MAX - 1].into_iter().chain([9])), (HELD_MAX, HELD_MAX));
    }

    /// INV-85
    #[test]
    fn a_late_message_is_written_and_the_offset_stays_before_those_skipped() {
        let years = [7].into_iter().chain([10; HELD_MAX]).chain([9, 11, 8]);
        assert_eq!(written(years), (3, 1));
    }

    #[test]
    fn a_partition_ends_at_its_first_high_watermark() {
        let (mut until, partition) = (Until::new(0, TIMESTAMP_MS_MIN), ("t".to_owned(), 0));
        until.observe(&partition, 99, &(0..100));
        assert!(!until.has_ended(&partition));
        until.observe(&partition, 100, &(0..500));
        assert!(until.has_ended(&partition));
    }
}
