//! Checks whether a partition still has the messages that were read from it (INV-186). Every call blocks.
//!
//! A promoted replica may lack the newest messages, and give their offsets to new ones. librdkafka notices that only in
//! a client that was running at the time.

use super::Partition;
use super::metadata::Position;
use super::trail::Trail;
use crate::client_log::Log;
use crate::failure::{is_about_connection, is_corrupt};
use crate::peek;
use crate::topics::REQUEST_TIMEOUT;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use std::time::Instant;

pub(super) const TIMED_OUT: KafkaError = KafkaError::MessageConsumption(RDKafkaErrorCode::OperationTimedOut);
/// How far a seek by time goes back. It is as long as librdkafka's producers retry a message by default.
const SEEK_MARGIN_MS: i64 = 5 * 60_000;

/// What a partition has at the offset of a message that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The same message, so the earlier ones are the same too.
    Same,
    /// Another message, or none.
    Other,
    /// The position names no message, retention has removed it, or its batch is corrupt.
    Unknown,
}

/// A client that reads single messages, outside the group.
pub(super) struct Probe {
    consumer: BaseConsumer<Log>,
}

impl Probe {
    pub(super) fn connect(config: &ClientConfig) -> KafkaResult<Probe> {
        let mut config = config.clone();
        config.set("queued.min.messages", "1").set("fetch.wait.max.ms", "10");
        let consumer = peek::connect(&config)?;
        Ok(Probe { consumer })
    }

    /// Looks for the last message before `position`.
    pub(super) fn find(&self, partition: &Partition, position: Position) -> KafkaResult<Found> {
        let Some((offset, _)) = position.last else {
            return Ok(Found::Unknown);
        };
        let (topic, number) = partition;
        let (oldest, end) = self.consumer.fetch_watermarks(topic, *number, REQUEST_TIMEOUT)?;
        if offset >= end {
            return Ok(Found::Other);
        }
        if offset < oldest {
            return Ok(Found::Unknown);
        }
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(topic, *number, Offset::Offset(offset))?;
        self.consumer.assign(&list)?;
        let found = self.compare_next(position)?;
        self.consumer.unassign()?;
        Ok(found)
    }

    fn compare_next(&self, position: Position) -> KafkaResult<Found> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match self.consumer.poll(left) {
                Some(Ok(message)) if position.ends_with(&message) => return Ok(Found::Same),
                // A gap may be from a compaction, but also from a transaction marker in place of the message.
                Some(Ok(_) | Err(KafkaError::PartitionEOF(_))) => return Ok(Found::Other),
                Some(Err(error)) if is_corrupt(&error) => return Ok(Found::Unknown),
                // A broker that is down need not be the partition's leader.
                Some(Err(error)) if !is_about_connection(&error) => return Err(error),
                Some(Err(_)) | None => {}
            }
        }
        Err(TIMED_OUT)
    }

    /// The position after the newest mark that the partition has.
    pub(super) fn find_surviving(&self, partition: &Partition, trail: &Trail) -> KafkaResult<Option<Position>> {
        for mark in trail.marks() {
            let position = Position::after_mark(mark);
            if self.find(partition, position)? == Found::Same {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Where to continue in a partition that no longer has the last message before `lost`. `None` means the oldest
    /// message.
    pub(super) fn find_restart(
        &self,
        partition: &Partition,
        lost: Position,
        trail: &Trail,
    ) -> KafkaResult<Option<Position>> {
        if let Some(position) = self.find_surviving(partition, trail)? {
            return Ok(Some(position));
        }
        // All offsets may have changed. The time comes last, because producers set it.
        let Some(time_ms) = trail.time_ms else {
            return Ok(None);
        };
        let (topic, number) = partition;
        let mut request = TopicPartitionList::new();
        request.add_partition_offset(topic, *number, Offset::Offset(time_ms - SEEK_MARGIN_MS))?;
        let response = self.consumer.offsets_for_times(request, REQUEST_TIMEOUT)?;
        let Some(found) = response.find_partition(topic, *number) else {
            return Ok(None);
        };
        found.error()?;
        Ok(match found.offset() {
            Offset::Offset(offset) => Some(Position::at(offset.min(lost.next - 1))),
            _ => None,
        })
    }
}
