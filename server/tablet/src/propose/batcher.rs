//! Decides when client writes become a Raft entry, so that entries grow with the load (ADR 46).
//!
//! Writes are held while the tablet's previous write entry is in flight, and then until the node grants a slot
//! ([`Group::request_batch_slot`]). On a quiet node neither takes any time. Writes that fill an entry wait for nothing.

use crate::propose::proposal::{AppliedBatch, QueuedWrite, Responder};
use std::pin::Pin;
use std::time::Duration;
use tidemark_consensus::{BatchSlot, Group};
use tidemark_runtime::Permit;
use tokio::sync::oneshot;
use tokio::time::Sleep;

/// The size at which the fixed cost of an entry no longer matters.
const FULL_BYTES: usize = 64 << 10;
/// How long an entry in flight holds back the next. A leader that cannot commit must still reject writes promptly.
const HOLD_MAX: Duration = Duration::from_millis(150);

/// A write that waits for its entry, with its result channel and its queue permit.
pub(super) type HeldWrite = (QueuedWrite, Responder<AppliedBatch>, Permit);

/// The held writes of one tablet. Their permits bound them.
#[derive(Default)]
pub(super) struct Batcher {
    writes: Vec<HeldWrite>,
    bytes: usize,
    previous: Option<Previous>,
    requested: Option<oneshot::Receiver<BatchSlot>>,
}

/// The write entry that holds back the next one.
struct Previous {
    /// The entries with a commit timestamp that are in flight, up to and including this one.
    in_flight: usize,
    expiry: Pin<Box<Sleep>>,
    _slot: Option<BatchSlot>,
}

impl Batcher {
    pub(super) fn hold(&mut self, write: HeldWrite) {
        self.bytes += write.0.batch.bytes().len();
        self.writes.push(write);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn take(&mut self) -> Vec<HeldWrite> {
        self.bytes = 0;
        std::mem::take(&mut self.writes)
    }

    /// Gives up a requested slot, while [`Batcher::turn`] will not be awaited.
    pub(super) fn cancel_request(&mut self) {
        self.requested = None;
    }

    /// Waits until the held writes may be proposed. Cancel-safe. There may be none left, if they were taken while the
    /// slot was requested.
    pub(super) async fn turn(&mut self, group: &Group) -> Option<BatchSlot> {
        if self.requested.is_none() {
            if self.writes.is_empty() {
                return std::future::pending().await;
            }
            if let Some(previous) = &mut self.previous {
                previous.expiry.as_mut().await;
                self.previous = None;
            }
        }
        let slot = self.requested.get_or_insert_with(|| group.request_batch_slot()).await;
        self.requested = None;
        slot.ok()
    }

    /// Records that a write entry was submitted, as the last of `in_flight` entries with a commit timestamp.
    pub(super) fn on_submitted(&mut self, in_flight: usize, slot: Option<BatchSlot>) {
        self.previous = Some(Previous {
            in_flight,
            expiry: Box::pin(tokio::time::sleep(HOLD_MAX)),
            _slot: slot,
        });
    }

    /// Records that an entry with a commit timestamp has completed.
    pub(super) fn on_completed(&mut self) {
        if let Some(previous) = &mut self.previous {
            previous.in_flight = previous.in_flight.saturating_sub(1);
        }
        self.previous.take_if(|previous| previous.in_flight == 0);
    }
}
