//! The sliding window of one stream: tracks in-flight messages, pending retries and the acknowledged position.
//!
//! ```text
//!            acked                             next
//!   ───────────┤ [ in flight ][ done ][ waiting ]├──────────>  seq
//!                 message 1      2         3
//! ```
//! Responses may arrive in any order (R15), and `acked` advances only over a contiguous prefix of completed messages.
//! After a failure the limit drops to one message, then doubles with each fast response. This keeps retries from
//! overwhelming a peer that is already struggling.
//!
//! Synchronous; the caller passes in the time.

use crate::protocol::Ship;
use crate::status::lag::OldestWrite;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Hlc;
use tidemark_runtime::Permit;
use tidemark_runtime::mutant;

/// A message and its bookkeeping, kept until it and all earlier messages are acknowledged.
#[derive(Clone, Debug)]
pub struct Message {
    /// The message, kept for retries.
    pub ship: Ship,
    /// Number of row mutations.
    pub rows: u64,
    /// When its oldest row mutation was written; `None` if it has only closed timestamps.
    pub oldest_rows_ms: Option<u64>,
    /// HLC time of its last record.
    pub closed_hlc: Hlc,
    /// When that record was written.
    pub closed_ms: u64,
    /// When it was read from the feed, by the monotonic clock.
    pub read_at: Duration,
    /// When its rows were first seen. Earlier than `read_at` if they were read before and discarded.
    pub seen_at: Duration,
    /// The message's share of the peer's memory budget, which is released when the message is dropped.
    pub memory: Option<Arc<Permit>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    InFlight,
    /// Failed; may be retried at this time.
    Waiting(Duration),
    Done,
}

#[derive(Debug)]
struct Slot {
    message: Message,
    progress: Progress,
    sends: u32,
    /// When it was last sent.
    sent_at: Duration,
}

/// How far a response advanced the window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Advance {
    /// Row mutations acknowledged for the first time.
    pub rows: u64,
    /// Messages acknowledged for the first time.
    pub messages: u64,
}

/// The sliding window of one stream.
#[derive(Debug)]
pub struct Window {
    acked_seq: u64,
    acked_hlc: Hlc,
    acked_ms: u64,
    next_seq: u64,
    limit: usize,
    limit_max: usize,
    /// Messages by first sequence number; their ranges are contiguous.
    slots: BTreeMap<u64, Slot>,
}

impl Window {
    /// Creates a window that is acknowledged through `acked_seq`, whose HLC time is `acked_hlc`.
    pub fn new(acked_seq: u64, acked_hlc: Hlc, limit_max: usize) -> Window {
        Window {
            acked_seq,
            acked_hlc,
            acked_ms: 0,
            next_seq: acked_seq + 1,
            limit: limit_max,
            limit_max,
            slots: BTreeMap::new(),
        }
    }

    /// The acknowledged position.
    pub fn acked_seq(&self) -> u64 {
        self.acked_seq
    }

    /// HLC time of the last acknowledged record; the minimum before the first.
    pub fn acked_hlc(&self) -> Hlc {
        self.acked_hlc
    }

    /// When the last acknowledged record was written; 0 until a message of this window is acknowledged.
    pub fn acked_ms(&self) -> u64 {
        self.acked_ms
    }

    /// A lower bound for the HLC time of the record before [`Window::next_seq`].
    pub fn last_hlc(&self) -> Hlc {
        let last = self.slots.last_key_value();
        last.map_or(self.acked_hlc, |(_, slot)| slot.message.closed_hlc)
    }

    /// True if every message has been acknowledged.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The next sequence number to read from the feed.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// True if another message may be read and sent now.
    pub fn has_capacity(&self) -> bool {
        self.slots.len() < self.limit_max && self.in_flight() < self.limit && self.earliest_retry().is_none()
    }

    /// Adds a message that is being sent. It must start at [`Window::next_seq`].
    pub fn push(&mut self, message: Message) {
        debug_assert_eq!(message.ship.first_seq, self.next_seq, "messages are contiguous");
        self.next_seq = message.ship.last_seq + 1;
        self.slots.insert(
            message.ship.first_seq,
            Slot {
                sent_at: message.read_at,
                message,
                progress: Progress::InFlight,
                sends: 1,
            },
        );
    }

    /// The earliest time at which a failed message may be retried.
    pub fn earliest_retry(&self) -> Option<Duration> {
        let waiting = self.slots.values().filter_map(|slot| match slot.progress {
            Progress::Waiting(until) => Some(until),
            _ => None,
        });
        waiting.min()
    }

    /// Returns a failed message whose retry is due, and marks it as in flight.
    pub fn take_retry(&mut self, now: Duration) -> Option<Ship> {
        if self.in_flight() >= self.limit {
            return None;
        }
        let due = |slot: &&mut Slot| matches!(slot.progress, Progress::Waiting(until) if until <= now);
        let slot = self.slots.values_mut().find(due)?;
        slot.progress = Progress::InFlight;
        slot.sends += 1;
        slot.sent_at = now;
        Some(slot.message.ship.clone())
    }

    /// Marks the message at `first_seq` as applied.
    ///
    /// INV-46: only its own response completes a message. After a rollback, the peer has other records under the same
    /// sequence numbers.
    pub fn succeeded(&mut self, first_seq: u64) -> Advance {
        if let Some(slot) = self.slots.get_mut(&first_seq) {
            slot.progress = Progress::Done;
        }
        let mut advance = Advance::default();
        while let Some(slot) = self.slots.first_entry() {
            let message = &slot.get().message;
            if slot.get().progress != Progress::Done {
                break;
            }
            advance.rows += message.rows;
            advance.messages += 1;
            // Not the maximum: the clock may have been set back.
            if message.closed_ms > 0 {
                self.acked_ms = message.closed_ms;
            }
            self.acked_seq = message.ship.last_seq;
            self.acked_hlc = self.acked_hlc.max(message.closed_hlc);
            slot.remove();
        }
        advance
    }

    /// Marks the message at `first_seq` for a retry at `retry_at`. Returns true if it was in flight.
    pub fn failed(&mut self, first_seq: u64, retry_at: Duration) -> bool {
        let retry_at = mutant!(RetriesFlood => Duration::ZERO, else retry_at);
        self.limit = mutant!(RetriesFlood => self.limit_max, else 1);
        match self.slots.get_mut(&first_seq) {
            Some(slot) if slot.progress == Progress::InFlight => {
                slot.progress = Progress::Waiting(retry_at);
                true
            }
            _ => false,
        }
    }

    /// Doubles the limit of in-flight messages.
    pub fn widen(&mut self) {
        self.limit = (self.limit * 2).min(self.limit_max);
    }

    /// Makes all pending retries due immediately.
    pub fn retry_now(&mut self) {
        for slot in self.slots.values_mut() {
            if let Progress::Waiting(until) = &mut slot.progress {
                *until = Duration::ZERO;
            }
        }
    }

    /// Drops every message. Unacknowledged records will be read from the feed again.
    pub fn restart(&mut self) {
        self.slots.clear();
        self.next_seq = self.acked_seq + 1;
        self.limit = 1;
    }

    /// The oldest unapplied row mutation in the window.
    pub fn oldest_rows(&self) -> Option<OldestWrite> {
        self.slots
            .values()
            .filter(|slot| slot.progress != Progress::Done)
            .find(|slot| slot.message.oldest_rows_ms.is_some())
            .map(|slot| OldestWrite {
                written_ms: slot.message.oldest_rows_ms,
                seen_at: slot.message.seen_at,
            })
    }

    /// Number of in-flight messages.
    pub fn in_flight(&self) -> usize {
        self.slots
            .values()
            .filter(|slot| slot.progress == Progress::InFlight)
            .count()
    }

    /// True if nothing is in flight and a retry is pending.
    pub fn has_only_retries(&self) -> bool {
        self.in_flight() == 0 && self.earliest_retry().is_some()
    }

    /// When the message at `first_seq` was last sent.
    pub fn sent_at(&self, first_seq: u64) -> Option<Duration> {
        self.slots.get(&first_seq).map(|slot| slot.sent_at)
    }

    /// The message at `first_seq`, if it is still in the window, and how often it was sent.
    pub fn message(&self, first_seq: u64) -> Option<(&Message, u32)> {
        self.slots.get(&first_seq).map(|slot| (&slot.message, slot.sends))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{RegionIdentity, ShipCodec};
    use bytes::Bytes;
    use proptest::prelude::*;
    use tidemark_base::{RegionId, RowRange, TableId, TabletId};

    fn message(first_seq: u64, last_seq: u64, rows: u64) -> Message {
        Message {
            ship: Ship {
                from: RegionIdentity {
                    name: "east".into(),
                    region: RegionId(1),
                    cluster_id: "c1".into(),
                },
                table: "t".into(),
                from_table: TableId(1),
                to_table: TableId(2),
                token: 1,
                tablet: TabletId(2),
                range: RowRange::all(),
                first_seq,
                last_seq,
                acked_seq: 0,
                prev_hlc: Hlc::MIN,
                codec: ShipCodec::None,
                records: Bytes::new(),
                records_bytes: 0,
                lag_ms: 0,
                lag_exact: true,
                lag_at_ms: 0,
                unacked_lag_ms: 0,
            },
            rows,
            oldest_rows_ms: (rows > 0).then_some(first_seq * 10),
            closed_ms: last_seq * 10,
            closed_hlc: Hlc(last_seq * 10),
            read_at: Duration::from_secs(first_seq),
            seen_at: Duration::from_secs(first_seq),
            memory: None,
        }
    }

    #[test]
    fn only_the_contiguous_part_is_acknowledged() {
        let mut window = Window::new(4, Hlc::MIN, 3);
        window.push(message(5, 6, 2));
        window.push(message(7, 7, 0));
        window.push(message(8, 9, 1));
        assert!(!window.has_capacity());
        assert_eq!(window.succeeded(7), Advance::default());
        assert_eq!(
            (window.acked_seq(), window.oldest_rows().unwrap().written_ms),
            (4, Some(50))
        );
        assert_eq!(window.succeeded(5), Advance { rows: 2, messages: 2 });
        assert_eq!((window.acked_seq(), window.acked_hlc()), (7, Hlc(70)));
        let oldest = window.oldest_rows().unwrap();
        assert_eq!((oldest.written_ms, oldest.seen_at), (Some(80), Duration::from_secs(8)));
        assert!(window.has_capacity());
        window.succeeded(8);
        assert_eq!(
            (window.acked_seq(), window.next_seq(), window.oldest_rows()),
            (9, 10, None)
        );
    }

    #[test]
    fn after_a_failure_one_message_at_a_time_goes_until_one_succeeds() {
        let mut window = Window::new(0, Hlc::MIN, 4);
        window.push(message(1, 1, 1));
        window.push(message(2, 2, 1));
        let at = Duration::from_secs(9);
        assert!(window.failed(1, at) && window.failed(2, at));
        assert!(!window.failed(2, at), "a duplicate failure counts once");
        assert!(window.take_retry(Duration::from_secs(8)).is_none());
        assert_eq!(window.take_retry(at).unwrap().first_seq, 1);
        assert!(window.take_retry(at).is_none() && !window.has_capacity());
        window.succeeded(1);
        assert_eq!(window.take_retry(at).unwrap().first_seq, 2);
        assert_eq!(window.message(2).unwrap().1, 2);
        window.succeeded(2);
        assert!(window.has_capacity());
    }

    #[test]
    fn a_restart_continues_after_the_acknowledged_position() {
        let mut window = Window::new(0, Hlc::MIN, 4);
        window.push(message(1, 3, 1));
        window.push(message(4, 5, 1));
        window.succeeded(1);
        window.restart();
        assert_eq!((window.acked_seq(), window.next_seq(), window.in_flight()), (3, 4, 0));
    }

    proptest! {
        /// For any order of responses, failures and retries, the position never passes an unapplied message, and every
        /// message is acknowledged exactly once.
        #[test]
        fn any_order_ends_with_all_acknowledged_once(
            order in proptest::collection::vec((0u64..6, any::<bool>()), 0..60),
        ) {
            let mut window = Window::new(0, Hlc::MIN, 6);
            (1..=6).for_each(|seq| window.push(message(seq, seq, 1)));
            let mut applied = std::collections::BTreeSet::new();
            let mut rows = 0;
            let plan = order.into_iter().chain((0..6).map(|n| (n, true)));
            for (n, success) in plan {
                let seq = n + 1;
                if success {
                    window.retry_now();
                    applied.insert(seq);
                    rows += window.succeeded(seq).rows;
                } else if !applied.contains(&seq) {
                    window.failed(seq, Duration::ZERO);
                }
                let contiguous = (1..=6).take_while(|seq| applied.contains(seq)).count() as u64;
                prop_assert_eq!(window.acked_seq(), contiguous);
                prop_assert_eq!(rows, contiguous);
            }
            prop_assert_eq!(window.acked_seq(), 6);
        }
    }
}
