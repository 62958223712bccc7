//! Finds where `--until` ends a partition. It has no clock or I/O.
//!
//! Producers set the timestamps, so one message that is too new proves nothing. Such messages are held back, and are
//! written after all if a wanted one follows. A partition ends where many in a row begin. With `--until 10`:
//!
//! ```text
//! 7  8  99  9  │ 10  11  0  12 …      99 has a fast clock, and 0 none
//!    written   │   held back
//! ```

use super::Partition;
use crate::reader::TIMESTAMP_MS_MIN;
use rdkafka::Message;
use rdkafka::message::OwnedMessage;
use std::collections::BTreeMap;
use std::ops::Range;

/// A partition ends once this many of its messages, or this many bytes, are held back.
const HELD_MAX: usize = 10_000;
const HELD_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
struct Held {
    messages: Vec<OwnedMessage>,
    bytes: usize,
    has_ended: bool,
}

/// The messages after the last wanted one of each partition.
pub(crate) struct Until {
    /// The timestamps between `--since` and `--until`, in milliseconds.
    wanted_ms: Range<i64>,
    held: BTreeMap<Partition, Held>,
}

impl Until {
    pub(crate) fn new(since_ms: i64, until_ms: i64) -> Until {
        Until {
            wanted_ms: since_ms.max(TIMESTAMP_MS_MIN)..until_ms,
            held: BTreeMap::new(),
        }
    }

    /// Takes a partition's next message, and returns those to write.
    pub(crate) fn pass(&mut self, message: OwnedMessage, now_ms: i64) -> Vec<OwnedMessage> {
        let held = self
            .held
            .entry((message.topic().to_owned(), message.partition()))
            .or_default();
        if held.has_ended {
            return Vec::new();
        }
        let time_ms = message.timestamp().to_millis().unwrap_or(0);
        // A time in the future is from a wrong clock, however many messages have one.
        let may_be_end = !held.messages.is_empty() || (self.wanted_ms.end..=now_ms).contains(&time_ms);
        held.bytes += message.key().map_or(0, <[u8]>::len) + message.payload().map_or(0, <[u8]>::len);
        held.messages.push(message);
        if self.wanted_ms.contains(&time_ms) || !may_be_end {
            return std::mem::take(held).messages;
        }
        if held.messages.len() >= HELD_MAX || held.bytes >= HELD_BYTES_MAX {
            held.messages = Vec::new();
            held.has_ended = true;
        }
        Vec::new()
    }

    /// Whether the consumer's position is beyond a message that has not been passed on.
    pub(crate) fn holds_back(&self, partition: &Partition) -> bool {
        self.held
            .get(partition)
            .is_some_and(|held| held.has_ended || !held.messages.is_empty())
    }

    pub(crate) fn has_ended(&self, partition: &Partition) -> bool {
        self.held.get(partition).is_some_and(|held| held.has_ended)
    }

    pub(crate) fn revoke(&mut self, partition: &Partition) {
        self.held.remove(partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdkafka::Timestamp;

    /// How many messages with these times, in years since 1970, are written until year 10. It is year 50.
    fn written(years: impl IntoIterator<Item = i64>) -> usize {
        let mut until = Until::new(0, 10 * TIMESTAMP_MS_MIN);
        let mut offsets = Vec::new();
        for (offset, year) in (0..).zip(years) {
            let time = Timestamp::CreateTime(year * TIMESTAMP_MS_MIN);
            let message = OwnedMessage::new(None, None, "t".to_owned(), time, 0, offset, None);
            offsets.extend(until.pass(message, 50 * TIMESTAMP_MS_MIN).iter().map(Message::offset));
        }
        assert!(
            offsets.iter().copied().eq(0..offsets.len() as i64),
            "a message is skipped"
        );
        offsets.len()
    }

    #[test]
    fn wrong_clocks_neither_end_a_partition_nor_prolong_it() {
        assert_eq!(written([7, 0, 30, 9, 10, 11, 0, 99, 12]), 4);
        assert_eq!(written([99; HELD_MAX].into_iter().chain([9])), HELD_MAX + 1);
        assert_eq!(written([10; HELD_MAX - 1].into_iter().chain([9])), HELD_MAX);
        assert_eq!(written([10; HELD_MAX].into_iter().chain([9])), 0);
    }
}
