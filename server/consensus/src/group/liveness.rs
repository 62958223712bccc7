//! Node liveness for quiescent groups: coalesced heartbeats, liveness epochs, and the tick clock.
//!
//! A node with quiescent leaders sends one coalesced heartbeat per interval to each node that hosts their followers.
//! The heartbeat carries the sender's liveness epoch. The epoch changes when the node restarts. It also changes when a
//! leader with quiescent followers stops or steps down, and knows of no new leader. The followers then stop waiting for
//! a leader that no longer exists.
//!
//! Timeouts count ticks (a third of the heartbeat interval), so a process pause does not expire them.

use crate::codec;
use crate::settings::ConsensusSettings;
use crate::transport::{MessageKind, RaftMessage};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{GroupId, NodeId};

/// Ticks between two coalesced heartbeats.
pub(super) const TICKS_PER_HEARTBEAT: u64 = 3;

/// This node's liveness epoch and tick count, and the last heartbeat received from each other node.
pub(crate) struct NodeLiveness {
    node: NodeId,
    /// The epoch changes at each process start, and when a replica that may have quiescent followers stops leading
    /// without knowing of a new leader.
    epoch: AtomicU64,
    /// Ticks so far: the clock for timeouts.
    ticks: AtomicU64,
    heard: Mutex<BTreeMap<NodeId, LastHeartbeat>>,
    /// True if another node's epoch has changed since the last tick.
    has_new_epoch: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastHeartbeat {
    pub(super) epoch: u64,
    /// The local tick at which it was received.
    pub(super) at: u64,
}

/// A node and its liveness epoch, encoded as `node u64 | epoch u64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeEpoch {
    pub(super) node: NodeId,
    pub(super) epoch: u64,
}

impl NodeLiveness {
    pub(crate) fn new(node: NodeId, epoch: u64) -> NodeLiveness {
        NodeLiveness {
            node,
            epoch: AtomicU64::new(epoch),
            ticks: AtomicU64::new(0),
            heard: Mutex::default(),
            has_new_epoch: AtomicBool::new(false),
        }
    }

    pub(super) fn node_epoch(&self) -> NodeEpoch {
        NodeEpoch {
            node: self.node,
            epoch: self.epoch.load(Ordering::SeqCst),
        }
    }

    pub(super) fn increment_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Handles a coalesced heartbeat from another node.
    pub(crate) fn receive(&self, body: Bytes) -> Result<(), Malformed> {
        let mut reader = Reader::new(&body);
        let sender = NodeEpoch::read(&mut reader)?;
        codec::finish(reader)?;
        self.record(sender);
        Ok(())
    }

    pub(super) fn record(&self, sender: NodeEpoch) {
        let heard = LastHeartbeat {
            epoch: sender.epoch,
            at: self.now(),
        };
        // Bounded by the number of nodes: the sender's ID is checked before its message gets here.
        let before = self.heard.lock().insert(sender.node, heard);
        if before.is_some_and(|before| before.epoch != sender.epoch) {
            self.has_new_epoch.store(true, Ordering::SeqCst);
        }
    }

    pub(super) fn last_heard(&self, node: NodeId) -> Option<LastHeartbeat> {
        self.heard.lock().get(&node).copied()
    }

    /// Advances the clock by one tick. Returns true if even the quiescent groups need this tick: a heartbeat is due, or
    /// another node has just timed out or changed its epoch.
    pub(crate) fn advance(&self, settings: &ConsensusSettings) -> bool {
        let tick = self.ticks.fetch_add(1, Ordering::SeqCst) + 1;
        let timeout = to_ticks(settings.election_timeout_range().0, settings);
        self.has_new_epoch.swap(false, Ordering::SeqCst)
            || tick.is_multiple_of(TICKS_PER_HEARTBEAT)
            || self.heard.lock().values().any(|heard| heard.at + timeout == tick)
    }

    pub(crate) fn now(&self) -> u64 {
        self.ticks.load(Ordering::SeqCst)
    }
}

impl NodeEpoch {
    pub(super) fn put(self, out: &mut Vec<u8>) {
        codec::put_u64(out, self.node.0);
        codec::put_u64(out, self.epoch);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<NodeEpoch, Malformed> {
        Ok(NodeEpoch {
            node: NodeId(reader.u64()?),
            epoch: reader.u64()?,
        })
    }
}

/// Wraps the body of a coalesced heartbeat, which belongs to no group.
pub(crate) fn heartbeat_message(body: Bytes) -> RaftMessage {
    RaftMessage {
        group: GroupId(0),
        kind: MessageKind::CoalescedHeartbeat,
        body,
    }
}

/// The time between two ticks.
pub(crate) fn tick_interval(settings: &ConsensusSettings) -> Duration {
    Duration::from_micros(settings.heartbeat_ms * 1_000 / TICKS_PER_HEARTBEAT)
}

/// Converts a duration to ticks, rounding up.
pub(super) fn to_ticks(time: Duration, settings: &ConsensusSettings) -> u64 {
    let interval = tick_interval(settings).as_micros().max(1);
    u64::try_from(time.as_micros().div_ceil(interval)).unwrap_or(u64::MAX)
}

/// True if the body decodes as a coalesced heartbeat. For [`crate::decoders`].
#[cfg(any(test, feature = "testing"))]
pub(crate) fn is_heartbeat(body: Bytes) -> bool {
    NodeLiveness::new(NodeId(0), 0).receive(body).is_ok()
}
