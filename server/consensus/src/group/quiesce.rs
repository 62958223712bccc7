//! Quiescence: an idle group stops its Raft timers and relies on coalesced heartbeats between nodes.
//!
//! A leader sends heartbeats for each of its groups six times a second, which does not scale to thousands of groups. So
//! a group that has been idle for a while quiesces: its timers stop on all replicas, and one coalesced heartbeat per
//! pair of nodes covers all such groups.
//!
//! ```text
//! leader                                        follower
//! timers off ── Quiesce(epoch, heartbeat) ────► handles the heartbeat; same log: timers off
//!            ◄───────────── yes ──────────────
//! all followers agreed: quiescent
//! leader's node ── CoalescedHeartbeat(epoch) ─► the node is live; one message for all its quiescent groups
//! ```
//!
//! A proposal, a linearizable read or a message for the group wakes a replica. A leader that wakes sends heartbeats
//! again, which wakes its followers. Its lease has expired, so it confirms its leadership before it proposes. A
//! follower also wakes when:
//! - the leader's node sent no heartbeat for an election timeout; it then campaigns after a random delay, as usual;
//! - that node's liveness epoch changed: it restarted, or one of its leaders ended without a successor;
//! - another replica requests its vote.
//!
//! In the last two cases it notifies the leader, so that the whole group wakes and Raft handles the situation.
//!
//! **INV-07** Quiescence only turns timers off and on. No entry, vote, commit or read depends on it. A failure here
//! costs time, never correctness: at worst a leader is replaced needlessly, or its death is detected late.
//!
//! A coalesced heartbeat stands for the Raft heartbeats that were not sent. If a follower receives a vote request while
//! the leader's node is live, it first replays the leader's last heartbeat, as if the network had duplicated it. That
//! renews its lease, so it rejects the vote. Otherwise any node that lost contact with a quiescent leader could depose
//! it.
//!
//! CockroachDB (quiescence) and TiKV (hibernated regions) use the same idea. See `liveness` for epochs and ticks.

use crate::adapter::types::Types;
use crate::error::{HandleError, ReadError};
use crate::group::liveness::{NodeEpoch, NodeLiveness, TICKS_PER_HEARTBEAT, to_ticks};
use crate::group::status::build_status;
use crate::group::{Group, GroupInner};
use crate::transport::wire::AppendAck;
use crate::transport::{MessageKind, RaftMessage, wire};
use crate::types::Role;
use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_runtime::{CoverageMark, mark};

/// For this many ticks (about a second), a quiescent follower ignores a heartbeat that was in flight when it quiesced.
const STRAY_HEARTBEAT_TICKS: u64 = 20;
/// A quiescent group takes part in one of this many housekeeping rounds.
const QUIESCENT_ROUND_INTERVAL: u32 = 20;
/// Heartbeat intervals for which a former leader waits for a successor. A leader transfer takes two round trips.
const SUCCESSOR_CHECKS: u64 = 3;
const YES: &[u8] = &[1];
const NO: &[u8] = &[0];

/// True if the body decodes as a quiesce request. For [`crate::decoders`].
#[cfg(any(test, feature = "testing"))]
pub(crate) fn is_request(body: Bytes) -> bool {
    read_request(body).is_ok()
}

/// Decodes a quiesce request: `node u64 | epoch u64 | append without entries`.
fn read_request(body: Bytes) -> Result<(NodeEpoch, AppendEntriesRequest<Types>), Malformed> {
    let mut reader = Reader::new(&body);
    let sender = NodeEpoch::read(&mut reader)?;
    let heartbeat = wire::decode_append(body.slice(reader.position()..))?;
    if heartbeat.entries.is_empty() {
        Ok((sender, heartbeat))
    } else {
        Err(Malformed("heartbeat with entries"))
    }
}

/// A replica's quiescence state.
enum State {
    Awake,
    /// A leader whose timers are off and that is waiting for its followers to agree.
    Quiescing {
        followers: Vec<NodeId>,
    },
    /// A leader whose followers are all quiescent.
    Leading {
        followers: Vec<NodeId>,
    },
    Following(Following),
}

#[derive(Clone)]
struct Following {
    leader: NodeEpoch,
    /// The leader's last heartbeat, replayed when a vote request arrives.
    heartbeat: AppendEntriesRequest<Types>,
    /// The tick at which this follower quiesced.
    since: u64,
}

/// The quiescence state of one replica.
pub(crate) struct Quiescence {
    /// The state is not `Awake`. Lets the request path avoid the lock.
    quiescent: AtomicBool,
    /// How often this replica quiesced as leader; `confirmed` is the count at the start of the last successful
    /// heartbeat round. openraft accepts no proposal while they differ. They are counters because a round that began
    /// before quiescence proves nothing after it.
    quiesce_count: AtomicU64,
    confirmed: AtomicU64,
    /// Followers may still be quiescent under this leader, even if it is awake. If it stops leading and no
    /// successor appears, the node increments its liveness epoch.
    has_quiescent_followers: AtomicBool,
    /// Consecutive checks that found such a leadership ended, and no successor.
    leaderless_checks: AtomicU64,
    /// Counts activity on this replica.
    activity: AtomicU64,
    /// The tick at which it last woke.
    woke_at: AtomicU64,
    state: Mutex<State>,
    idle: Mutex<IdleState>,
}

#[derive(Default)]
struct IdleState {
    activity: u64,
    rounds: u32,
}

impl Quiescence {
    pub(crate) fn new() -> Quiescence {
        Quiescence {
            quiescent: AtomicBool::new(false),
            quiesce_count: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            has_quiescent_followers: AtomicBool::new(false),
            leaderless_checks: AtomicU64::new(0),
            activity: AtomicU64::new(0),
            woke_at: AtomicU64::new(0),
            state: Mutex::new(State::Awake),
            idle: Mutex::default(),
        }
    }

    pub(crate) fn is_quiescent(&self) -> bool {
        self.quiescent.load(Ordering::SeqCst)
    }

    /// How often this replica has quiesced as leader.
    pub(crate) fn quiesce_count(&self) -> u64 {
        self.quiesce_count.load(Ordering::SeqCst)
    }

    /// Records that a heartbeat round that began at this quiesce count confirmed the leadership.
    pub(crate) fn confirm(&self, quiesce_count: u64) {
        self.confirmed.fetch_max(quiesce_count, Ordering::SeqCst);
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::SeqCst) == self.quiesce_count()
    }

    /// True if the group skips this housekeeping round.
    pub(crate) fn skips_round(&self) -> bool {
        if !self.is_quiescent() {
            return false;
        }
        let mut idle = self.idle.lock();
        idle.rounds = (idle.rounds + 1) % QUIESCENT_ROUND_INTERVAL;
        idle.rounds != 0
    }

    /// Counts a housekeeping round. Returns the activity count if it has not changed for `rounds` rounds.
    fn idle_for(&self, rounds: u32) -> Option<u64> {
        let activity = self.activity.load(Ordering::SeqCst);
        let mut idle = self.idle.lock();
        if idle.activity != activity {
            *idle = IdleState { activity, rounds: 0 };
            return None;
        }
        idle.rounds += 1;
        if idle.rounds < rounds {
            return None;
        }
        // If this attempt to quiesce fails, the next one waits for a full idle period.
        idle.rounds = 0;
        Some(activity)
    }
}

/// What a tick requires of a quiescent replica.
enum TickOutcome {
    Nothing,
    /// The replica is a quiescent leader, and must send a coalesced heartbeat to these nodes.
    SendHeartbeats(Vec<NodeId>),
    /// The replica quiesced as leader and no longer leads.
    LeadershipLost,
    /// The liveness epoch of the leader's node has changed.
    EpochChanged,
    /// The leader's node has sent no heartbeat for an election timeout.
    LeaderTimedOut,
}

impl GroupInner {
    /// Records activity and wakes the replica. Call it before doing the work, so that the group cannot quiesce
    /// concurrently.
    pub(crate) fn touch(&self) {
        // Sequentially consistent: either this call sees the quiescent flag, or `quiesce` sees the new count.
        self.quiescence.activity.fetch_add(1, Ordering::SeqCst);
        if self.quiescence.is_quiescent() {
            self.wake();
        }
    }

    fn wake(&self) {
        let mut state = self.quiescence.state.lock();
        if !matches!(*state, State::Awake) {
            self.set_state(&mut state, State::Awake);
        }
    }

    fn set_state(&self, state: &mut MutexGuard<'_, State>, to: State) {
        let quiescent = !matches!(to, State::Awake);
        if !quiescent {
            self.quiescence.woke_at.store(self.liveness.now(), Ordering::SeqCst);
        }
        **state = to;
        self.quiescence.quiescent.store(quiescent, Ordering::SeqCst);
    }

    /// True if the replica has been awake for `time`. A leader has then sent heartbeats throughout, unless its task is
    /// blocked.
    pub(crate) fn was_awake_for(&self, time: Duration) -> bool {
        // Order matters: `set_state` stores the tick before it clears the flag.
        if self.quiescence.is_quiescent() {
            return false;
        }
        let woke_at = self.quiescence.woke_at.load(Ordering::SeqCst);
        self.liveness.now() - woke_at >= to_ticks(time, &self.settings)
    }

    /// The final heartbeat and the followers, if this replica leads, has nothing in flight, and all followers are
    /// caught up.
    fn last_heartbeat(&self) -> Option<(AppendEntriesRequest<Types>, Vec<NodeId>)> {
        if !self.admission.is_idle() {
            return None;
        }
        let behind = self.acknowledged.behind();
        let metrics = self.raft.metrics();
        let metrics: &RaftMetrics<Types> = &metrics.borrow_watched();
        let status = build_status(&self.status_source(), metrics);
        let members = metrics.membership_config.membership();
        // Quiescing with an unresponsive follower would only time out.
        let recently = self.settings.lease() + self.transport.slack();
        let is_responsive = |node: &NodeId| {
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&node.0)).copied();
            heard.flatten().is_some_and(|at| at.elapsed() < recently)
        };
        let followers: Vec<NodeId> = members
            .nodes()
            .map(|(id, _)| NodeId(*id))
            .filter(|n| *n != self.node)
            .collect();
        let done = status.role == Role::Leader
            && status.leader_ready
            && status.fault.is_none()
            && members.get_joint_config().len() == 1
            && status.committed_index == status.last_index
            && status.applied_index == status.last_index
            // The leader would never learn that they have caught up.
            && followers.iter().all(|node| !behind.contains(node))
            && followers
                .iter()
                .all(|node| is_responsive(node) && status.matched.get(node).copied() == status.last_index);
        if !done {
            return None;
        }
        let last = metrics.last_applied?;
        let heartbeat = AppendEntriesRequest {
            vote: metrics.vote,
            prev_log_id: Some(last),
            entries: Vec::new(),
            leader_commit: Some(last),
        };
        Some((heartbeat, followers))
    }

    fn tick_outcome(&self, timeout_ticks: u64) -> TickOutcome {
        let state = self.quiescence.state.lock();
        match &*state {
            State::Awake => TickOutcome::Nothing,
            State::Quiescing { followers } | State::Leading { followers } => {
                if self.leads() {
                    TickOutcome::SendHeartbeats(followers.clone())
                } else {
                    TickOutcome::LeadershipLost
                }
            }
            State::Following(following) => match self.liveness.last_heard(following.leader.node) {
                Some(heard) if heard.epoch != following.leader.epoch => TickOutcome::EpochChanged,
                _ if self.liveness.is_live(following.leader.node, timeout_ticks) => TickOutcome::Nothing,
                _ => TickOutcome::LeaderTimedOut,
            },
        }
    }

    fn leads(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let runs = metrics.running_state.is_ok() && self.machine.fault().is_none() && self.log.poisoned().is_none();
        runs && metrics.state == ServerState::Leader
    }

    /// True if another replica leads. A quorum has woken to elect it, and it keeps contacting the other members. So
    /// they need no new liveness epoch, which would wake every group that this node leads.
    fn has_successor(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        leader.is_some_and(|leader| leader != self.node.0)
    }

    fn following(&self) -> Option<Following> {
        if !self.quiescence.is_quiescent() {
            return None;
        }
        match &*self.quiescence.state.lock() {
            State::Following(following) => Some(following.clone()),
            _ => None,
        }
    }

    pub(super) fn send_detached(&self, to: NodeId, kind: MessageKind, body: Bytes) {
        let timeout = self.settings.reply_timeout();
        let message = RaftMessage {
            group: self.id,
            kind,
            body,
        };
        let sending = self.transport.send(to, message, timeout);
        // Best effort: timeouts cover a lost message.
        tokio::spawn(async move { drop(tokio::time::timeout(timeout, sending).await) });
    }
}

impl Group {
    /// True while this replica is quiescent. See [`crate::ConsensusSettings::quiesce_after_ms`].
    pub fn is_quiescent(&self) -> bool {
        self.inner.quiescence.is_quiescent()
    }

    /// True if this replica is quiescent, and has not woken within the last `time`.
    pub fn is_dormant(&self, time: Duration) -> bool {
        let inner = &self.inner;
        let since = inner
            .liveness
            .now()
            .saturating_sub(inner.quiescence.woke_at.load(Ordering::SeqCst));
        self.is_quiescent() && since >= to_ticks(time, &inner.settings)
    }

    /// Quiesces the group if it has been idle for long enough. Called in each housekeeping round.
    pub(crate) fn maybe_quiesce(&self) {
        let inner = &self.inner;
        let (after_ms, round_ms) = (inner.settings.quiesce_after_ms, inner.settings.housekeeping_ms);
        if after_ms == 0 || inner.quiescence.is_quiescent() {
            return;
        }
        let rounds = u32::try_from(after_ms.div_ceil(round_ms)).unwrap_or(u32::MAX);
        let Some(activity) = inner.quiescence.idle_for(rounds.max(1)) else {
            return;
        };
        let Some((heartbeat, followers)) = inner.last_heartbeat() else {
            return;
        };
        // On a slow link, the two round trips would hold up the housekeeping of the other groups.
        tokio::spawn(self.clone().quiesce(activity, heartbeat, followers));
    }

    /// Quiesces the group, unless its count of `activity` changes or a follower does not agree.
    async fn quiesce(self, activity: u64, heartbeat: AppendEntriesRequest<Types>, followers: Vec<NodeId>) {
        let inner = &self.inner;
        if !self.quorum_confirms().await {
            return;
        }
        {
            let mut state = inner.quiescence.state.lock();
            // `stop` sets its flag first and then checks the state; see `end_quiescence`.
            if !matches!(*state, State::Awake) || inner.stopped.load(Ordering::SeqCst) {
                return;
            }
            inner.quiescence.quiesce_count.fetch_add(1, Ordering::SeqCst);
            inner.quiescence.has_quiescent_followers.store(true, Ordering::SeqCst);
            let quiescing = State::Quiescing {
                followers: followers.clone(),
            };
            inner.set_state(&mut state, quiescing);
        }
        let idle = inner.quiescence.activity.load(Ordering::SeqCst) == activity;
        if !idle || !self.quiesce_followers(&heartbeat, &followers).await {
            inner.wake();
            // Do not wait for the timer: the followers' leases kept running during the request.
            let _ = inner.raft.trigger().heartbeat().await;
            return;
        }
        let mut state = inner.quiescence.state.lock();
        // Otherwise new activity has woken the replica meanwhile.
        if matches!(*state, State::Quiescing { .. }) {
            inner.set_state(&mut state, State::Leading { followers });
            mark(CoverageMark::GroupQuiescent);
            tracing::debug!(group = %inner.id, "group quiesced");
        }
    }

    /// Wakes the group before a proposal. A leader that was quiescent confirms its leadership first; callers share a
    /// round.
    pub(crate) async fn wake_for_proposal(&self) -> Result<(), ReadError> {
        self.reject_if_following()?;
        self.inner.touch();
        if self.inner.quiescence.is_confirmed() {
            Ok(())
        } else {
            self.read_index().await
        }
    }

    /// A quiescent follower redirects a misrouted request without waking. Its election timeout has long expired, so it
    /// would campaign immediately.
    pub(crate) fn reject_if_following(&self) -> Result<(), ReadError> {
        match self.inner.following() {
            Some(following) => Err(ReadError::NotLeader {
                leader: Some(following.leader.node),
            }),
            None => Ok(()),
        }
    }

    /// During a leader transfer the leader stops responding and sends no heartbeats, so that the followers hold an
    /// election if the target does not take over. Quiesce requests would act as heartbeats and prevent that forever.
    async fn quorum_confirms(&self) -> bool {
        let timeout = Duration::from_millis(self.inner.settings.heartbeat_ms) + self.slack();
        matches!(self.confirm_by_heartbeat(timeout).await, Some(Ok(())))
    }

    async fn quiesce_followers(&self, heartbeat: &AppendEntriesRequest<Types>, followers: &[NodeId]) -> bool {
        let inner = &self.inner;
        let mut body = Vec::new();
        inner.liveness.node_epoch().put(&mut body);
        body.extend_from_slice(&wire::encode_append(heartbeat));
        let body = Bytes::from(body);
        let timeout = Duration::from_millis(inner.settings.heartbeat_ms) + self.slack();
        let requests = followers.iter().map(|follower| {
            let message = RaftMessage {
                group: inner.id,
                kind: MessageKind::Quiesce,
                body: body.clone(),
            };
            tokio::time::timeout(timeout, inner.transport.send(*follower, message, timeout))
        });
        let responses = futures::future::join_all(requests).await;
        responses
            .iter()
            .all(|response| matches!(response, Ok(Ok(reply)) if reply == YES))
    }

    /// Handles a leader's request to quiesce.
    pub(crate) async fn handle_quiesce(&self, body: Bytes) -> Result<Bytes, HandleError> {
        let malformed = |error: Malformed| HandleError::Malformed(error.to_string());
        let (leader, heartbeat) = read_request(body).map_err(malformed)?;
        self.inner.wake();
        let failed = |error: &dyn std::fmt::Display| HandleError::Failed(error.to_string());
        let appended = self.append(heartbeat.clone()).await.map_err(|error| failed(&error))?;
        // Queued behind the heartbeat, so the vote is at least as recent as its response. The metrics below may be
        // slightly stale, which only causes a needless rejection.
        let vote = self.inner.raft.with_raft_state(|state| *state.vote_ref()).await;
        let vote = vote.map_err(|fatal| failed(&fatal))?;
        let same_log = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.last_log_index == heartbeat.prev_log_id.map(|id| id.index) && metrics.state != ServerState::Leader
        };
        if appended != AppendAck::Success || vote != heartbeat.vote || !same_log {
            return Ok(Bytes::from_static(NO));
        }
        self.inner.liveness.record(leader);
        let following = Following {
            leader,
            heartbeat,
            since: self.inner.liveness.now(),
        };
        let mut state = self.inner.quiescence.state.lock();
        self.inner.set_state(&mut state, State::Following(following));
        Ok(Bytes::from_static(YES))
    }

    /// Wakes a quiescent replica for an incoming message. A quiescent leader rejects a vote request: it must send
    /// heartbeats first to learn whether its followers still acknowledge it.
    pub(crate) async fn wake_on_message(&self, kind: MessageKind) -> Result<(), HandleError> {
        match (kind, self.inner.following()) {
            // `wake_on_append` and `handle_quiesce` decide whether these wake the replica.
            (MessageKind::Append | MessageKind::Quiesce, _) => {}
            (MessageKind::Vote | MessageKind::PreVote, Some(following)) => self.renew_lease_and_wake(following).await,
            (MessageKind::Vote | MessageKind::PreVote, None) => {
                self.inner.touch();
                return Err(HandleError::Failed(
                    "the leader was quiescent and is waking; retry".to_string(),
                ));
            }
            _ => self.inner.touch(),
        }
        Ok(())
    }

    /// Wakes a quiescent replica for an append, unless it is a stray heartbeat.
    pub(crate) fn wake_on_append(&self, request: &AppendEntriesRequest<Types>) {
        let stray = self.inner.following().is_some_and(|following| {
            let same =
                request.vote == following.heartbeat.vote && request.prev_log_id == following.heartbeat.prev_log_id;
            same && request.entries.is_empty() && self.inner.liveness.now() - following.since < STRAY_HEARTBEAT_TICKS
        });
        if !stray {
            self.inner.touch();
        }
    }

    /// Renews the lease if the leader's node is live, as the leader's heartbeats would have. Then wakes the whole
    /// group.
    async fn renew_lease_and_wake(&self, following: Following) {
        // Only within one lease of the last coalesced heartbeat: followers that have lost their leader must not block
        // each other's election.
        let lease = to_ticks(self.inner.settings.lease(), &self.inner.settings);
        if self.inner.liveness.is_live(following.leader.node, lease) {
            let timeout = Duration::from_millis(self.inner.settings.heartbeat_ms);
            let _ = tokio::time::timeout(timeout, self.append(following.heartbeat)).await;
        }
        self.inner.touch();
        self.inner
            .send_detached(following.leader.node, MessageKind::Wake, Bytes::new());
    }

    /// Wakes a follower whose leader's node has timed out. Its next tick starts the campaign.
    fn wake_without_leader(&self) {
        if let Some(following) = self.inner.following() {
            self.inner.wake();
            self.inner
                .send_detached(following.leader.node, MessageKind::Wake, Bytes::new());
        }
    }

    /// Runs one tick of a quiescent replica, and adds the nodes that need a coalesced heartbeat to `targets`.
    fn tick_quiescent(&self, targets: &mut BTreeSet<NodeId>) {
        let settings = &self.inner.settings;
        let (shortest, _) = settings.election_timeout_range();
        match self.inner.tick_outcome(to_ticks(shortest, settings)) {
            TickOutcome::Nothing => {}
            TickOutcome::SendHeartbeats(followers) => targets.extend(followers),
            TickOutcome::LeadershipLost => self.inner.wake(),
            TickOutcome::EpochChanged => {
                if let Some(following) = self.inner.following() {
                    let group = self.clone();
                    tokio::spawn(async move { group.renew_lease_and_wake(following).await });
                }
            }
            TickOutcome::LeaderTimedOut => self.wake_without_leader(),
        }
    }

    /// Makes followers that are still quiescent stop waiting for this replica, which is stopping or no longer leads.
    pub(crate) fn end_quiescence(&self) {
        self.inner.wake();
        if self
            .inner
            .quiescence
            .has_quiescent_followers
            .swap(false, Ordering::SeqCst)
            && !self.inner.has_successor()
        {
            self.inner.liveness.increment_epoch();
        }
    }

    /// Ends quiescence if this replica has lost its leadership for any reason.
    fn check_leadership(&self) {
        let quiescence = &self.inner.quiescence;
        if !quiescence.has_quiescent_followers.load(Ordering::SeqCst) || self.inner.leads() {
            return quiescence.leaderless_checks.store(0, Ordering::Relaxed);
        }
        let checks = quiescence.leaderless_checks.fetch_add(1, Ordering::Relaxed);
        let slack_checks = to_ticks(self.slack(), &self.inner.settings) / TICKS_PER_HEARTBEAT;
        if checks >= SUCCESSOR_CHECKS + slack_checks || self.inner.has_successor() || self.fault().is_some() {
            self.end_quiescence();
        }
    }
}

impl NodeLiveness {
    /// Ticks all quiescent groups, and updates the targets of the coalesced heartbeats. `targets` are the nodes with
    /// followers of awake leaders.
    pub(crate) fn tick(&self, groups: &[Group], mut targets: BTreeSet<NodeId>) {
        let is_heartbeat = self.now().is_multiple_of(TICKS_PER_HEARTBEAT);
        for group in groups {
            // Followers learn what a leader's tick finds only from the next heartbeat.
            if !is_heartbeat && group.inner.quiescence.has_quiescent_followers.load(Ordering::SeqCst) {
                continue;
            }
            group.check_leadership();
            if group.is_quiescent() {
                group.tick_quiescent(&mut targets);
            }
        }
        if is_heartbeat {
            self.set_targets(targets);
        }
    }
}

#[cfg(test)]
#[path = "quiesce_tests.rs"]
mod tests;
