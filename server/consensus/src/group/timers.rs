//! Runs the heartbeat and election timers of all awake replicas from the host's tick.
//!
//! openraft gives each replica timers of its own, and sends heartbeats however busy the group is. With hundreds of
//! active groups that costs more than their entries. So its timers stay off while they could find nothing to do:
//! - The heartbeat timer is always off. The host requests a heartbeat once a follower has acknowledged nothing, neither
//!   entries nor a heartbeat, for an interval. The heartbeats of all groups then leave together.
//! - The election timer is on only after two intervals without a message from a leader. That is before the election
//!   timeout, and openraft still decides when the follower campaigns.
//!
//! Like quiescence, this only switches timers (INV-07).

use crate::group::Group;
use crate::group::liveness::{TICKS_PER_HEARTBEAT, tick_interval};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Ticks without a message from a leader after which a follower checks its election timeout.
const SILENT_TICKS: u64 = 2 * TICKS_PER_HEARTBEAT;

/// The timer state of one replica.
#[derive(Default)]
pub(crate) struct Timers {
    /// The tick until which this replica, as a follower, has no reason to campaign.
    calm_until: AtomicU64,
    /// A heartbeat was requested within the last interval, or openraft's task has not taken the request yet.
    is_requesting: AtomicBool,
}

impl Timers {
    /// Records that a message which arrived at `tick` came from the current leader.
    pub(super) fn heard_leader(&self, tick: u64) {
        self.calm_until.fetch_max(tick + SILENT_TICKS, Ordering::SeqCst);
    }
}

impl Group {
    /// Runs one tick of a replica that is not quiescent.
    pub(crate) fn tick_awake(&self) {
        let inner = &self.inner;
        // Half a tick early, because the next chance is a whole tick later.
        let interval = Duration::from_millis(inner.settings.heartbeat_ms) - tick_interval(&inner.settings) / 2;
        let (leads, is_due) = {
            let metrics = inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            let acknowledged = metrics.heartbeat.iter().flatten();
            let mut followers = acknowledged.filter(|(node, _)| **node != inner.node.0);
            let is_due = followers.any(|(_, sent)| sent.is_none_or(|at| at.elapsed() >= interval));
            (metrics.state == ServerState::Leader, is_due)
        };
        let is_silent = inner.liveness.now() >= inner.timers.calm_until.load(Ordering::SeqCst);
        inner.set_election_timer_if_awake(!leads && is_silent);
        if leads && is_due {
            self.request_heartbeat(interval);
        }
    }

    /// Requests a heartbeat, unless one was requested within `interval`.
    fn request_heartbeat(&self, interval: Duration) {
        if self.inner.timers.is_requesting.swap(true, Ordering::SeqCst) {
            return;
        }
        let (raft, group) = (self.inner.raft.clone(), Arc::downgrade(&self.inner));
        // In time, not in ticks: a busy node skips ticks, and its leases would expire.
        let pause = tokio::time::sleep(interval);
        tokio::spawn(async move {
            // It fails only if the replica has stopped.
            let _ = raft.trigger().heartbeat().await;
            drop(raft);
            pause.await;
            if let Some(inner) = group.upgrade() {
                inner.timers.is_requesting.store(false, Ordering::SeqCst);
            }
        });
    }
}
