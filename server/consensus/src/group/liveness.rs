//! Node liveness: coalesced heartbeats, liveness epochs, and the tick clock.
//!
//! A node sends one coalesced heartbeat per interval to each node that hosts followers of its leaders. It does so from
//! a thread of its own and awaits no reply, so neither its load nor the round trip widens the gaps (INV-195).
//!
//! The heartbeat carries the sender's liveness epoch. The epoch changes when the node restarts. It also changes when a
//! leader with quiescent followers stops or steps down, and knows of no new leader. The followers then stop waiting for
//! a leader that no longer exists.
//!
//! Timeouts count ticks (a third of the heartbeat interval), so neither a pause nor an overload of the receiver
//! expires them. A node whose heartbeats have come late in the last minute gets a margin on top. A node that refuses
//! connections is not slow but dead, so finding that out does not wait for ticks.

use crate::codec;
use crate::group::leader_contact::STALL_TIMEOUTS;
use crate::settings::ConsensusSettings;
use crate::transport::{MessageKind, RaftMessage, Transport, TransportError};
use bytes::Bytes;
use openraft::{Instant as _, TokioInstant};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::{SharedClock, next_tick};

/// Ticks between two coalesced heartbeats.
pub(super) const TICKS_PER_HEARTBEAT: u64 = 3;
/// A late heartbeat earns its node a margin of this many times its delay.
const MARGIN_FACTOR: u64 = 3;
/// The largest margin, 1.5 s by default. It bounds the time to replace the leaders of a slow node that has failed.
const MARGIN_TICKS_MAX: u64 = 30;
/// A margin loses one tick in this many, so the largest lasts a minute.
const MARGIN_DECAY_TICKS: u64 = 40;
/// A longer gap earns no margin: the node was cut off, or led nothing here.
const OUTAGE_TICKS: u64 = 60;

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
    /// The nodes that host followers of this node's leaders.
    targets: Mutex<BTreeSet<NodeId>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastHeartbeat {
    pub(super) epoch: u64,
    /// The local tick at which it was received.
    pub(super) at: u64,
    /// The tick at which the node's margin will have decayed to nothing.
    margin_ends_at: u64,
    /// When it was received, on the clock of openraft's leases.
    time: TokioInstant,
    probe: Probe,
}

/// The attempt to reach a node since its last heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    NotSent,
    Sent,
    Refused,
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
            targets: Mutex::default(),
        }
    }

    pub(super) fn node_epoch(&self) -> NodeEpoch {
        NodeEpoch {
            node: self.node,
            epoch: self.epoch.load(Ordering::SeqCst),
        }
    }

    /// The body of this node's coalesced heartbeat.
    pub(crate) fn heartbeat(&self) -> Bytes {
        let mut body = Vec::new();
        self.node_epoch().put(&mut body);
        body.into()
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
        let now = self.now();
        let first = LastHeartbeat {
            epoch: sender.epoch,
            at: now,
            margin_ends_at: 0,
            time: TokioInstant::now(),
            probe: Probe::NotSent,
        };
        // Bounded by the number of nodes: the sender's ID is checked before its message gets here.
        let mut heard = self.heard.lock();
        let last = heard.entry(sender.node).or_insert(first);
        let gap = now.saturating_sub(last.at);
        last.at = last.at.max(now);
        last.time = first.time;
        last.probe = Probe::NotSent;
        if last.epoch != sender.epoch {
            last.epoch = sender.epoch;
            self.has_new_epoch.store(true, Ordering::SeqCst);
        } else if gap <= OUTAGE_TICKS {
            // The ticks of two nodes are not in phase, so a punctual heartbeat may seem one tick late.
            let margin = (gap.saturating_sub(TICKS_PER_HEARTBEAT + 1) * MARGIN_FACTOR).min(MARGIN_TICKS_MAX);
            last.margin_ends_at = last.margin_ends_at.max(now + margin * MARGIN_DECAY_TICKS);
        }
    }

    /// True if the node's last heartbeat is more recent than the timeout and the node's margin.
    pub(super) fn is_live(&self, node: NodeId, timeout_ticks: u64) -> bool {
        let now = self.now();
        self.last_heard(node).is_some_and(|heard| {
            let margin = heard.margin_ends_at.saturating_sub(now) / MARGIN_DECAY_TICKS;
            now.saturating_sub(heard.at) < timeout_ticks + margin
        })
    }

    /// True if the node has refused a connection since its last heartbeat.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        self.last_heard(node).is_some_and(|heard| heard.probe == Probe::Refused)
    }

    /// Sends one empty vote check to each node that has been silent for a lease. A node that refuses it counts as dead,
    /// and loses its margin.
    pub(crate) fn probe_overdue(self: &Arc<Self>, transport: &dyn Transport, settings: &ConsensusSettings) {
        let mut overdue = Vec::new();
        for (node, heard) in self.heard.lock().iter_mut() {
            if heard.probe == Probe::NotSent && heard.time.elapsed() >= settings.lease() {
                heard.probe = Probe::Sent;
                overdue.push(*node);
            }
        }
        for node in overdue {
            let message = RaftMessage {
                group: GroupId(0),
                kind: MessageKind::VoteCheck,
                body: Bytes::new(),
            };
            let asking = transport.send(node, message, settings.reply_timeout());
            let liveness = self.clone();
            tokio::spawn(async move {
                if let Err(TransportError::Unreachable(_)) = asking.await {
                    let mut heard = liveness.heard.lock();
                    if let Some(last) = heard.get_mut(&node).filter(|last| last.probe == Probe::Sent) {
                        last.probe = Probe::Refused;
                        last.margin_ends_at = 0;
                    }
                }
            });
        }
    }

    /// Sets the nodes that get the coalesced heartbeats.
    pub(crate) fn set_targets(&self, targets: BTreeSet<NodeId>) {
        *self.targets.lock() = targets;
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

/// Sends the coalesced heartbeats until the host is dropped. They pause once the host's tick has stood still for
/// [`STALL_TIMEOUTS`] election timeouts, because the quiescent followers of a frozen node have no other way to notice.
pub(crate) async fn send_heartbeats(
    liveness: Weak<NodeLiveness>,
    transport: Arc<dyn Transport>,
    settings: Arc<ConsensusSettings>,
    clock: SharedClock,
) {
    let interval = Duration::from_millis(settings.heartbeat_ms);
    let stalled_max = u64::from(STALL_TIMEOUTS) * settings.election_timeout_max_ms / settings.heartbeat_ms;
    let mut last_tick = 0;
    let mut stalled = 0;
    loop {
        next_tick(&clock, interval).await;
        let Some(liveness) = liveness.upgrade() else { return };
        let tick = liveness.now();
        stalled = if tick == last_tick { stalled + 1 } else { 0 };
        last_tick = tick;
        if stalled > stalled_max {
            continue;
        }
        let message = RaftMessage {
            group: GroupId(0),
            kind: MessageKind::CoalescedHeartbeat,
            body: liveness.heartbeat(),
        };
        let targets = liveness.targets.lock().clone();
        for node in targets {
            // Best effort: followers that miss heartbeats time out.
            tokio::spawn(transport.send(node, message.clone(), settings.reply_timeout()));
        }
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
