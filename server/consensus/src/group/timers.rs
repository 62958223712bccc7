//! Runs the heartbeat and election timers of all awake replicas from the host's tick.
//!
//! openraft gives each replica timers of its own, and sends heartbeats however busy the group is. With hundreds of
//! active groups that costs more than their entries, and its timeouts cannot adapt. So its timers stay off:
//! - The host requests a heartbeat once a follower has acknowledged nothing, neither entries nor a heartbeat, for an
//!   interval. The heartbeats of all groups then leave together.
//! - A replica that needs a leader (`leader_contact`) repeats pre-votes until it has one. Each election that ends
//!   without a leader doubles its pause, so that slow elections do not keep interrupting each other.
//!
//! Like quiescence, this only decides when messages are sent (INV-07).

use crate::adapter::types::RaftVote;
use crate::group::liveness::tick_interval;
use crate::group::{Group, GroupInner};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_runtime::RngSource;

/// The pause after an election grows to this many election timeouts.
const BACKOFF_TIMEOUTS_MAX: u32 = 8;
/// The most slack in a pause. A late vote still counts after the next pre-vote, and the slack may stem from the
/// node that has just failed.
const PAUSE_SLACK_MAX: Duration = Duration::from_secs(1);

/// The timer state of one replica.
#[derive(Default)]
pub(crate) struct Timers {
    /// [`campaign_until_led`] is running.
    is_campaigning: AtomicBool,
    /// A heartbeat was requested within the last interval, or openraft's task has not taken the request yet.
    is_requesting: AtomicBool,
}

impl Group {
    /// Runs one tick of a replica that is not quiescent. A leader adds the nodes of its followers to `followers`.
    pub(crate) fn tick_awake(&self, rng_source: &RngSource, followers: &mut BTreeSet<NodeId>) {
        let inner = &self.inner;
        // Half a tick early, because the next chance is a whole tick later.
        let interval = Duration::from_millis(inner.settings.heartbeat_ms) - tick_interval(&inner.settings) / 2;
        let mut is_due = false;
        let leads = {
            let metrics = inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            for (node, sent) in metrics.heartbeat.iter().flatten() {
                if *node != inner.node.0 {
                    is_due |= sent.is_none_or(|at| at.elapsed() >= interval);
                    followers.insert(NodeId(*node));
                }
            }
            metrics.state == ServerState::Leader
        };
        if leads {
            if is_due {
                self.request_heartbeat(interval);
            }
            return;
        }
        self.probe_silent_leader();
        if self.wants_election() && !inner.timers.is_campaigning.swap(true, Ordering::SeqCst) {
            let group = Arc::downgrade(inner);
            let rng_source = rng_source.fork();
            tokio::spawn(async move {
                campaign_until_led(&group, rng_source).await;
                if let Some(inner) = group.upgrade() {
                    inner.timers.is_campaigning.store(false, Ordering::SeqCst);
                }
            });
        }
    }

    fn wants_election(&self) -> bool {
        self.inner.needs_leader() && self.may_campaign() && !self.leadership().is_leader()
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

/// Campaigns until the replica no longer wants an election, or has stopped.
async fn campaign_until_led(group: &Weak<GroupInner>, rng_source: RngSource) {
    let Some(inner) = group.upgrade() else { return };
    let (shortest, longest) = inner.settings.election_timeout_range();
    // The tick that notices the timeout comes up to an interval after it.
    let jitter_max = (longest - shortest).saturating_sub(tick_interval(&inner.settings));
    let retry = shortest - inner.settings.lease();
    // A follower that has lost its leader has waited already. Any other replica may be in the middle of an election.
    let mut pause = if inner.follows_leader() {
        Duration::ZERO
    } else {
        retry + inner.transport.slack().min(PAUSE_SLACK_MAX)
    };
    let mut backoff = shortest;
    let mut seen = current_vote(&inner).await;
    drop(inner);
    loop {
        tokio::time::sleep(pause + jitter_max.mul_f64(rng_source.fraction())).await;
        let Some(inner) = group.upgrade() else { return };
        let vote = current_vote(&inner).await;
        let replica = Group { inner };
        if vote.is_none() || !replica.wants_election() {
            return;
        }
        if vote == seen {
            // It fails only if the replica has stopped.
            let _ = replica.campaign().await;
            pause = retry;
        } else {
            seen = vote;
            pause = backoff;
            backoff = (backoff * 2).min(shortest * BACKOFF_TIMEOUTS_MAX);
        }
        pause += replica.slack().min(PAUSE_SLACK_MAX);
    }
}

/// Asks openraft's task, so that no pre-votes pile up while it waits for the disk. `None` if it has stopped.
async fn current_vote(inner: &GroupInner) -> Option<RaftVote> {
    inner.raft.with_raft_state(|state| *state.vote_ref()).await.ok()
}
