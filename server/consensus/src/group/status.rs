//! Derives a replica's [`GroupStatus`] and [`Leadership`] from openraft's metrics, and publishes status changes.

use crate::adapter::state_machine::MachineShared;
use crate::adapter::types::{self, Types};
use crate::error::ConsensusError;
use crate::group::leader_contact::STALL_TIMEOUTS;
use crate::group::liveness::to_ticks;
use crate::group::{Group, GroupInner};
use crate::metrics::ConsensusMetrics;
use crate::types::{GroupStatus, Role};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::vote::RaftLeaderId;
use openraft::{Instant as _, RaftMetrics, ServerState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::mutant;
use tokio::sync::{Notify, watch};

/// A replica's view of its group's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    state: ServerState,
    /// The leader as known to this replica. Also `None` if this replica is the leader but no quorum has acknowledged it
    /// for so long that the others may have elected a new leader (its disk hangs, or it is partitioned). Requests
    /// should then be redirected.
    pub leader: Option<NodeId>,
    /// The replica's term.
    pub term: u64,
    /// See [`GroupStatus::leader_ready`].
    pub ready: bool,
    /// On a leader: zero while its lease holds, that is, while a quorum has acknowledged it recently enough to reject
    /// other candidates. Otherwise the time since that acknowledgement, during which another leader may have
    /// acknowledged writes unknown to this node.
    ///
    /// A leader transfer ends the lease, because its target can be elected immediately.
    pub unconfirmed: Duration,
}

/// The fields of a [`GroupStatus`] that change only with the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderStatus {
    /// See [`GroupStatus::role`].
    pub role: Role,
    /// See [`GroupStatus::leader`].
    pub leader: Option<NodeId>,
    /// See [`GroupStatus::leader_ready`].
    pub leader_ready: bool,
    /// See [`GroupStatus::term`].
    pub term: u64,
}

impl LeaderStatus {
    fn of(status: &GroupStatus) -> LeaderStatus {
        LeaderStatus {
            role: status.role,
            leader: status.leader,
            leader_ready: status.leader_ready,
            term: status.term,
        }
    }
}

/// The channels on which a replica's status is published.
pub(crate) struct Publisher {
    /// Current only while it has subscribers.
    status: watch::Sender<GroupStatus>,
    subscribed: Notify,
    leader: watch::Sender<LeaderStatus>,
}

impl Publisher {
    pub(crate) fn new(status: GroupStatus) -> Publisher {
        Publisher {
            leader: watch::Sender::new(LeaderStatus::of(&status)),
            status: watch::Sender::new(status),
            subscribed: Notify::new(),
        }
    }

    fn publish(&self, status: GroupStatus) {
        publish_if_changed(&self.leader, LeaderStatus::of(&status));
        publish_if_changed(&self.status, status);
    }
}

/// The inputs of a status other than openraft's metrics.
#[derive(Clone)]
pub(crate) struct StatusSource {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<MachineShared>,
}

impl Group {
    /// The replica's current status.
    pub fn status(&self) -> GroupStatus {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        build_status(&self.inner.status_source(), &metrics)
    }

    /// [`GroupStatus::fault`], without building the rest of the status.
    pub fn fault(&self) -> Option<String> {
        let running = || running_fault(&self.inner.raft.metrics().borrow_watched());
        self.inner.machine.fault().or_else(running)
    }

    /// The leader as known to this replica; see [`Leadership::leader`].
    pub fn leader(&self) -> Option<NodeId> {
        self.leadership().leader
    }

    /// The current leader and term, for hot paths. Unlike [`Group::status`] it allocates no lists, and it stops naming
    /// this replica as leader when its followers have probably given it up.
    pub fn leadership(&self) -> Leadership {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let faulty = self.inner.machine.fault().is_some() || running_fault(&metrics).is_some();
        let transfer = *self.inner.last_transfer.lock();
        let lease = match transfer {
            Some((term, _)) if term == metrics.current_term => Duration::ZERO,
            _ => self.inner.settings.lease(),
        };
        let mut leadership = Leadership::of(self.inner.node, &metrics, faulty, lease);
        mutant!(ReadNotConfirmed => return leadership);
        // A quiescent leader sends no heartbeats, and has no acknowledgements right after it wakes. A newly elected
        // leader has none either, and reports `Duration::MAX`.
        let (_, election_timeout) = self.inner.settings.election_timeout_range();
        if leadership.is_leader() && (election_timeout..Duration::MAX).contains(&leadership.unconfirmed) {
            let patience = self.inner.followers_patience(&metrics);
            if leadership.unconfirmed >= patience && self.inner.was_awake_for(patience) {
                leadership.leader = None;
            }
        }
        leadership
    }

    /// Subscribes to status changes. Intermediate states may be skipped.
    pub fn watch(&self) -> watch::Receiver<GroupStatus> {
        self.inner.publish();
        let receiver = self.inner.publisher.status.subscribe();
        self.inner.publisher.subscribed.notify_one();
        receiver
    }

    /// Subscribes to changes of leadership. Unlike [`Group::watch`], it costs nothing per entry.
    pub fn watch_leader(&self) -> watch::Receiver<LeaderStatus> {
        self.inner.publisher.leader.subscribe()
    }

    /// Waits until this node is the leader and has applied every entry of earlier terms. Returns its term.
    pub async fn wait_leader_ready(&self, timeout: Duration) -> Result<u64, ConsensusError> {
        // Fast path for every read: building a full status would allocate its lists.
        let leadership = self.leadership();
        if leadership.ready {
            return Ok(leadership.term);
        }
        let status = self.wait(timeout, "to lead", |status| status.leader_ready).await?;
        Ok(status.term)
    }

    /// Waits until the status satisfies `predicate`. `what` completes the timeout message "waiting for g7 …".
    pub async fn wait(
        &self,
        timeout: Duration,
        what: &str,
        mut predicate: impl FnMut(&GroupStatus) -> bool,
    ) -> Result<GroupStatus, ConsensusError> {
        let mut receiver = self.watch();
        let waiting = async {
            loop {
                let status = self.status();
                if predicate(&status) {
                    return Ok(status);
                }
                if receiver.changed().await.is_err() {
                    return Err(ConsensusError::Stopped("the group was stopped".to_string()));
                }
            }
        };
        match tokio::time::timeout(timeout, waiting).await {
            Ok(result) => result,
            Err(_) => Err(ConsensusError::Timeout(format!("waiting for {} {what}", self.inner.id))),
        }
    }
}

impl GroupInner {
    /// How long this leader's followers wait for it. Where it hears a majority of their nodes, they probably hear its
    /// node too, and so wait longer.
    fn followers_patience(&self, metrics: &RaftMetrics<Types>) -> Duration {
        let (_, timeout) = self.settings.election_timeout_range();
        let timeout_ticks = to_ticks(timeout, &self.settings);
        let members = metrics.membership_config.membership();
        let live = members
            .voter_ids()
            .filter(|node| *node == self.node.0 || self.liveness.is_live(NodeId(*node), timeout_ticks));
        let has_majority = 2 * live.count() > members.voter_ids().count();
        let timeouts = if has_majority { STALL_TIMEOUTS } else { 1 };
        timeout * timeouts + self.transport.slack()
    }

    pub(crate) fn status_source(&self) -> StatusSource {
        StatusSource {
            group: self.id,
            node: self.node,
            machine: self.machine.clone(),
        }
    }

    pub(super) fn publish(&self) {
        let metrics = self.raft.metrics();
        // Borrowed until it is published, so that it cannot overwrite a newer status.
        let metrics = metrics.borrow_watched();
        self.publisher.publish(build_status(&self.status_source(), &metrics));
    }
}

impl Leadership {
    /// True if this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.state == ServerState::Leader
    }

    /// A faulty replica is never the leader, regardless of its last metrics.
    pub(super) fn of(node: NodeId, metrics: &RaftMetrics<Types>, faulty: bool, lease: Duration) -> Leadership {
        let state = if faulty { ServerState::Shutdown } else { metrics.state };
        let own = types::LeaderId::new(metrics.current_term, node.0);
        let leader = metrics.current_leader.map(NodeId);
        Leadership {
            state,
            leader: leader.filter(|leader| !faulty || *leader != node),
            term: metrics.current_term,
            // A leader's first entry is its blank one. Once an entry of its term is applied, so are all earlier
            // entries.
            ready: state == ServerState::Leader && metrics.last_applied.is_some_and(|applied| applied.leader_id == own),
            unconfirmed: unconfirmed(metrics, lease),
        }
    }
}

fn unconfirmed(metrics: &RaftMetrics<Types>, lease: Duration) -> Duration {
    // A sole voter is its own quorum.
    let configurations = metrics.membership_config.membership().get_joint_config();
    let mut voters = configurations.iter().flatten();
    if voters.next().is_some_and(|first| voters.all(|voter| voter == first)) {
        return Duration::ZERO;
    }
    // Measured from when the acknowledged message was sent, which is no later than the start of the followers' leases.
    let since_ack = metrics.last_quorum_acked.map(|at| at.elapsed());
    match since_ack {
        Some(ago) if ago <= lease => Duration::ZERO,
        Some(ago) => ago,
        None => Duration::MAX,
    }
}

pub(crate) fn build_status(source: &StatusSource, metrics: &RaftMetrics<Types>) -> GroupStatus {
    let fault = source.machine.fault().or_else(|| running_fault(metrics));
    let leadership = Leadership::of(source.node, metrics, fault.is_some(), Duration::ZERO);
    let members = metrics.membership_config.membership();
    let leads = leadership.state == ServerState::Leader;
    let matched = metrics.replication.iter().flatten().filter(|_| leads);
    GroupStatus {
        group: source.group,
        node: source.node,
        role: match leadership.state {
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            _ => Role::Learner,
        },
        leader: leadership.leader,
        leader_ready: leadership.ready,
        term: leadership.term,
        last_index: metrics.last_log_index,
        committed_index: metrics.local_committed.map(|id| id.index),
        applied_index: metrics.last_applied.map(|id| id.index),
        durable_index: source.machine.durable_index(),
        snapshot_index: metrics.snapshot.map(|id| id.index),
        purged_index: metrics.purged.map(|id| id.index),
        voters: members.voter_ids().map(NodeId).collect(),
        learners: members.non_write_voter_ids().map(NodeId).collect(),
        fault,
        matched: matched
            .filter(|(node, _)| **node != source.node.0)
            .filter_map(|(node, id)| id.map(|id| (NodeId(*node), id.index)))
            .collect(),
    }
}

/// Publishes openraft's metrics as statuses until the replica ends. An unrequested end, including a panic of openraft's
/// task, is recorded as the replica's fault, so that the last status shows it and callers are rejected immediately.
pub(crate) async fn publish_metrics(
    source: StatusSource,
    mut metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    mut server: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    publisher: Arc<Publisher>,
    stopped: Arc<AtomicBool>,
    counters: Arc<ConsensusMetrics>,
) {
    let (mut seen_term, mut led_term) = (publisher.leader.borrow().term, 0);
    loop {
        let latest = {
            let server = server.borrow_and_update();
            (server.vote, server.state, server.current_leader)
        };
        let (current, is_latest) = {
            let metrics = metrics.borrow_and_update();
            let status = build_status(&source, &metrics);
            let current = LeaderStatus::of(&status);
            publisher.publish(status);
            // openraft updates the server metrics first, and they have a new term only once its vote is durable.
            let is_latest = latest == (metrics.vote, metrics.state, metrics.current_leader)
                && metrics.vote.leader_id.term == metrics.current_term;
            (current, is_latest)
        };
        // Updates may be skipped, so a quick election shows only as a leader in a new term.
        if current.term > seen_term && matches!(current.role, Role::Candidate | Role::Leader) {
            counters.elections.inc();
        }
        if current.term > led_term && matches!(current.role, Role::Leader) {
            counters.elections_won.inc();
            led_term = current.term;
        }
        seen_term = current.term;
        // The full metrics change about ten times per entry, so they are followed only while that is needed.
        let is_settled = is_latest && (current.role != Role::Leader || current.leader_ready);
        let changed = if is_settled && publisher.status.receiver_count() == 0 {
            tokio::select! {
                biased;
                changed = server.changed() => changed.is_ok(),
                () = publisher.subscribed.notified() => true,
            }
        } else {
            metrics.changed().await.is_ok()
        };
        if !changed {
            break;
        }
    }
    if !stopped.load(Ordering::Acquire) {
        // A panic leaves the last metrics unchanged.
        let reason = running_fault(&metrics.borrow_watched()).unwrap_or_else(|| "the Raft task ended".to_string());
        source.machine.fail(reason);
    }
    let last = build_status(&source, &metrics.borrow_watched());
    publisher.leader.send_replace(LeaderStatus::of(&last));
    publisher.status.send_replace(last);
}

/// Publishes a status to subscribers if it has changed. Every heartbeat response updates openraft's metrics, and waking
/// the subscribers each time was a tenth of an idle group's cost.
fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<T>, status: T) {
    sender.send_if_modified(|current| {
        let changed = *current != status;
        if changed {
            *current = status;
        }
        changed
    });
}

fn running_fault(metrics: &RaftMetrics<Types>) -> Option<String> {
    match &metrics.running_state {
        Err(fatal) if !matches!(fatal, Fatal::Stopped) => Some(fatal.to_string()),
        _ => None,
    }
}
