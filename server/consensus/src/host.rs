//! [`Host`] runs all Raft groups of a node on one log store and one transport, and drives their periodic tasks.

use crate::adapter::commit_notice::Urgency;
use crate::adapter::log_storage::{MembersChanged, RaftLog};
use crate::adapter::network::Network;
use crate::adapter::state_machine::{Machine, MachineShared};
use crate::adapter::types;
use crate::error::{ConsensusError, HandleError};
use crate::group::admission::Admission;
use crate::group::batch_slots::BatchSlots;
use crate::group::freshness::Freshness;
use crate::group::leader_contact::LeaderContact;
use crate::group::liveness::{self, NodeLiveness};
use crate::group::quiesce::Quiescence;
use crate::group::status::{Publisher, StatusSource, build_status, publish_metrics};
use crate::group::timers::Timers;
use crate::group::{Group, GroupInner};
use crate::log::{Completion, LogError, LogState, LogStore};
use crate::metrics::ConsensusMetrics;
use crate::read::read_index::ReadIndexQueue;
use crate::read::vote_check::{self, VoteChecker};
use crate::retention::budget::{RetentionBudget, RetentionLimit};
use crate::retention::members::MemberNeeds;
use crate::settings::ConsensusSettings;
use crate::snapshot::outgoing::Outgoing;
use crate::snapshot::receive::Receiver;
use crate::snapshot::{self, NodeSnapshots};
use crate::state_machine::StateMachine;
use crate::transport::{MessageKind, RaftMessage, Transport};
use crate::types::Vote;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_runtime::{ByteBudget, Metrics, RngSource, SharedClock, next_tick};
use tokio::sync::{Semaphore, oneshot};

/// Number of groups whose housekeeping runs concurrently.
const HOUSEKEEPING_CONCURRENCY: usize = 16;

/// Arguments of [`Host::open`].
pub struct HostOptions {
    /// This node's ID.
    pub node: NodeId,
    /// The node's only log store.
    pub log: Arc<dyn LogStore>,
    /// A dedicated directory for checkpoints and received snapshots, on the same file system as the state machines.
    pub snapshot_dir: PathBuf,
    /// Sends messages to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Timeouts and limits.
    pub settings: ConsensusSettings,
    /// Randomness for the liveness epoch and for election jitter.
    pub rng_source: RngSource,
    /// The registry for the metrics of elections, snapshots and log retention.
    pub metrics: Metrics,
    /// Measures the rates of snapshot transfers.
    pub clock: SharedClock,
}

/// The Raft groups of this node. Cheap to clone.
#[derive(Clone)]
pub struct Host {
    inner: Arc<HostInner>,
}

struct HostInner {
    node: NodeId,
    log: Arc<dyn LogStore>,
    transport: Arc<dyn Transport>,
    settings: Arc<ConsensusSettings>,
    raft_config: Arc<openraft::Config>,
    /// The node's proposal budget: one permit per KiB in flight.
    proposal_kib: Arc<Semaphore>,
    apply_budget: ByteBudget,
    batch_slots: Arc<BatchSlots>,
    snapshots: Arc<NodeSnapshots>,
    retention: Arc<RetentionBudget>,
    metrics: Arc<ConsensusMetrics>,
    groups: Mutex<Groups>,
    liveness: Arc<NodeLiveness>,
    vote_checker: Arc<VoteChecker>,
    clock: SharedClock,
    rng_source: RngSource,
}

impl Drop for HostInner {
    /// A [`Group`] may outlive its host, and would keep the heartbeats going.
    fn drop(&mut self) {
        self.liveness.set_targets(BTreeSet::new());
    }
}

#[derive(Default)]
struct Groups {
    running: BTreeMap<GroupId, Group>,
    /// Groups that are being started or reset, so that two calls cannot use the same state machine or log.
    starting: BTreeSet<GroupId>,
    closed: bool,
}

impl Host {
    /// Prepares the snapshot directory and starts the periodic tasks. No group is running yet.
    pub fn open(options: HostOptions) -> BoxFuture<'static, Result<Host, ConsensusError>> {
        Box::pin(async move {
            options.settings.validate()?;
            let raft_config = Arc::new(types::config(&options.settings)?);
            let timeout = Duration::from_millis(2 * options.settings.heartbeat_ms);
            let proposal_kib = options.settings.proposal_bytes_in_flight_max.div_ceil(1024);
            let settings = Arc::new(options.settings);
            let metrics = Arc::new(ConsensusMetrics::new(&options.metrics));
            let snapshots = NodeSnapshots::new(
                options.snapshot_dir,
                options.rng_source.next_u64() >> 16,
                settings.clone(),
                options.clock.clone(),
                metrics.clone(),
            );
            let recovering = snapshots.clone();
            let recovered = snapshot::blocking(move || recovering.recover()).await;
            recovered.map_err(|error| ConsensusError::Io(error.to_string()))?;
            let inner = Arc::new(HostInner {
                node: options.node,
                log: options.log,
                vote_checker: Arc::new(VoteChecker::new(options.transport.clone(), timeout)),
                transport: options.transport,
                raft_config,
                proposal_kib: Arc::new(Semaphore::new(proposal_kib)),
                apply_budget: ByteBudget::new(settings.apply_bytes_max),
                batch_slots: Arc::default(),
                snapshots,
                retention: Arc::new(RetentionBudget::new(settings.clone(), metrics.clone())),
                metrics,
                settings,
                groups: Mutex::new(Groups::default()),
                liveness: Arc::new(NodeLiveness::new(options.node, options.rng_source.next_u64())),
                clock: options.clock.clone(),
                rng_source: options.rng_source,
            });
            tokio::spawn(housekeeping(Arc::downgrade(&inner), options.clock.clone()));
            tidemark_runtime::urgent::spawn(liveness::send_heartbeats(
                Arc::downgrade(&inner.liveness),
                inner.transport.clone(),
                inner.settings.clone(),
                options.clock.clone(),
            ));
            tokio::spawn(tick_loop(
                Arc::downgrade(&inner),
                options.clock,
                liveness::tick_interval(&inner.settings),
            ));
            Ok(Host { inner })
        })
    }

    /// Starts this node's replica of a group: replays the committed log, then joins the other replicas. A replica of a
    /// new group waits until it is initialised or a leader contacts it.
    pub fn start_group(
        &self,
        id: GroupId,
        machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'_, Result<Group, ConsensusError>> {
        Box::pin(async move {
            {
                let mut groups = self.inner.groups.lock();
                if groups.closed {
                    return Err(ConsensusError::Stopped("the host is shut down".to_string()));
                }
                if groups.running.contains_key(&id) || !groups.starting.insert(id) {
                    return Err(ConsensusError::AlreadyRunning(id));
                }
            }
            let started = self.start(id, machine).await;
            let mut groups = self.inner.groups.lock();
            groups.starting.remove(&id);
            let group = started?;
            groups.running.insert(id, group.clone());
            Ok(group)
        })
    }

    async fn start(&self, id: GroupId, machine: Box<dyn StateMachine>) -> Result<Group, ConsensusError> {
        let inner = &self.inner;
        let shared = self.open_machine(id, machine).await?;
        let members_changed = MembersChanged::default();
        let log = RaftLog {
            store: inner.log.clone(),
            group: id,
            read_bytes_max: inner.settings.append_bytes_max,
            durable: Some(shared.durable_floor()),
            members_changed: members_changed.clone(),
            vote_pause: Arc::default(),
        };
        let needs: Arc<Mutex<MemberNeeds>> = Arc::default();
        let outgoing: Arc<Outgoing> = Arc::default();
        let network = Network {
            group: id,
            node: inner.node,
            transport: inner.transport.clone(),
            settings: inner.settings.clone(),
            snapshots: inner.snapshots.clone(),
            outgoing: Arc::downgrade(&outgoing),
            log: inner.log.clone(),
            machine: shared.clone(),
            needs: needs.clone(),
            acknowledged: Arc::default(),
            urgency: Urgency::new(inner.liveness.clone()),
            vote_pause: log.vote_pause.clone(),
        };
        let (acknowledged, urgency) = (network.acknowledged.clone(), network.urgency.clone());
        let machine = Machine {
            shared: shared.clone(),
            log: log.clone(),
            needs: needs.clone(),
            budget: inner.apply_budget.clone(),
        };
        let raft = openraft::Raft::new(inner.node.0, inner.raft_config.clone(), network, log, machine)
            .await
            .map_err(|fatal| shared.start_error(fatal.to_string()))?;
        shared.set_running();
        let source = StatusSource {
            group: id,
            node: inner.node,
            machine: shared.clone(),
        };
        let metrics = raft.metrics();
        let publisher = Arc::new(Publisher::new(build_status(&source, &metrics.borrow_watched())));
        let stopped = Arc::new(AtomicBool::new(false));
        let counters = inner.metrics.clone();
        tokio::spawn(publish_metrics(
            source,
            metrics,
            raft.server_metrics(),
            publisher.clone(),
            stopped.clone(),
            counters,
        ));
        Ok(Group::new(GroupInner {
            id,
            node: inner.node,
            raft,
            machine: shared,
            log: inner.log.clone(),
            settings: inner.settings.clone(),
            snapshots: inner.snapshots.clone(),
            retention: inner.retention.clone(),
            needs,
            outgoing,
            receiver: Mutex::new(Receiver::new(id, inner.snapshots.clone())),
            read_queue: ReadIndexQueue::new(inner.settings.read_waiters_max),
            freshness: Freshness::new(inner.clock.clone(), inner.settings.read_waiters_max),
            admission: Admission::new(inner.settings.proposals_in_flight_max, inner.proposal_kib.clone()),
            publisher,
            batch_slots: inner.batch_slots.clone(),
            urgency,
            timers: Timers::default(),
            leader_contact: LeaderContact::new(inner.log.state(id).vote, inner.node, inner.liveness.now()),
            stopped,
            transport: inner.transport.clone(),
            quiescence: Quiescence::new(),
            candidacy: Mutex::default(),
            liveness: inner.liveness.clone(),
            vote_checker: inner.vote_checker.clone(),
            acknowledged,
            members_changed,
            last_transfer: Mutex::default(),
        }))
    }

    /// Opens a group's state machine, and prepares its log for openraft.
    async fn open_machine(
        &self,
        id: GroupId,
        machine: Box<dyn StateMachine>,
    ) -> Result<Arc<MachineShared>, ConsensusError> {
        let inner = &self.inner;
        // INV-04: entries whose sync failed are still in the log's memory. A restarted replica would find them, write
        // nothing, and acknowledge them. Only a process restart discards them.
        if let Some(reason) = inner.log.poisoned() {
            return Err(LogError::Poisoned(reason).into());
        }
        // INV-01: entries appended by a previous incarnation of the replica are visible before they are durable.
        // openraft treats everything it finds at start as durable, and would acknowledge the leader's retry without
        // writing anything.
        durably(|done| inner.log.wait_durable(id, done)).await?;
        let opening = tidemark_runtime::spawn_blocking(move || MachineShared::open(id, machine));
        let shared = opening
            .await
            .map_err(|error| ConsensusError::Stopped(error.to_string()))?
            .map_err(|fault| ConsensusError::Stopped(fault.to_string()))?;
        self.align_log(id, &shared).await?;
        Ok(shared)
    }

    /// Makes the log and the vote consistent with the state machine's applied position.
    async fn align_log(&self, id: GroupId, shared: &MachineShared) -> Result<(), ConsensusError> {
        let inner = &self.inner;
        // openraft applies entries that are appended but not yet on disk. After a crash the state machine may therefore
        // be ahead of the log, which may still hold entries that were being replaced. If the log lacks the applied
        // entry, each of its entries is either applied or obsolete.
        if let Some(applied) = shared.applied_position() {
            let purged = inner.log.state(id).purged;
            let is_purged = purged.is_some_and(|purged| purged.index >= applied.index);
            if !is_purged && inner.log.position(id, applied.index) != Some(applied) {
                inner.log.truncate_from(id, 0)?;
            }
            // A state machine that was cloned from another group starts with no log or vote. openraft marks its
            // position as purged, but the next term must also follow that position's.
            if inner.log.state(id).vote.is_none() {
                let vote = Vote {
                    term: applied.term,
                    node: applied.leader,
                    committed: false,
                };
                durably(|done| inner.log.save_vote(id, vote, done)).await?;
            }
        }
        Ok(())
    }

    /// This node's ID.
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// See [`Transport::slack`].
    pub fn slack(&self) -> Duration {
        self.inner.transport.slack()
    }

    /// The node's log store.
    pub fn log(&self) -> &Arc<dyn LogStore> {
        &self.inner.log
    }

    /// Removes the purged and truncated entries of all groups from the disk (INV-151). The caller bounds the wait.
    pub fn rewrite_log(&self) -> BoxFuture<'_, Result<(), crate::LogError>> {
        Box::pin(crate::log::rewrite::run(self.inner.log.clone()))
    }

    /// The groups with a checkpoint that is being sent or received, or kept for that. Blocks.
    pub fn groups_with_snapshot_files(&self) -> std::io::Result<Vec<GroupId>> {
        self.inner.snapshots.groups_on_disk()
    }

    /// Reports the free disk space beyond the node's reserve. Retained log gives way as it shrinks.
    pub fn set_spare_disk_bytes(&self, bytes: u64) {
        self.inner.retention.set_spare_disk_bytes(bytes);
    }

    /// How much log this node may retain for absent or lagging members.
    pub fn retention_limit(&self) -> RetentionLimit {
        self.inner.retention.limit()
    }

    /// The groups whose last snapshot this node has rejected, and would reject again with this much free space.
    pub fn lacks_space_for(&self, free_bytes: u64) -> Vec<GroupId> {
        let mut too_large = self.inner.snapshots.too_large.lock();
        too_large.retain(|_, bytes| *bytes > free_bytes);
        too_large.keys().copied().collect()
    }

    /// The group with this ID, if it is running.
    pub fn group(&self, id: GroupId) -> Option<Group> {
        self.inner.groups.lock().running.get(&id).cloned()
    }

    /// IDs of the running groups, ascending.
    pub fn groups(&self) -> Vec<GroupId> {
        self.inner.groups.lock().running.keys().copied().collect()
    }

    /// The number of quiescent groups. See [`ConsensusSettings::quiesce_after_ms`].
    #[cfg(any(test, feature = "testing"))]
    pub fn quiescent_groups(&self) -> usize {
        let groups = self.inner.groups.lock();
        groups.running.values().filter(|group| group.is_quiescent()).count()
    }

    /// Stops a group and closes its state machine. Its log and vote are kept for the next start.
    pub fn stop_group(&self, id: GroupId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let group = self.inner.groups.lock().running.remove(&id);
            if let Some(group) = group {
                group.stop().await;
            }
        })
    }

    /// Stops a group and durably deletes its log and vote. Use it only for a group that is gone permanently (a dropped
    /// table): a replica that returns without its vote could vote twice.
    pub fn destroy_group(&self, id: GroupId) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            self.stop_group(id).await;
            self.inner.snapshots.parked.discard(id);
            durably(|done| self.inner.log.destroy(id, done)).await
        })
    }

    /// Stops a group and durably replaces its log by a tombstone: its vote and the position of its last entry. The
    /// caller then deletes the state machine. If the replica is started again, it abstains until it has caught up
    /// (INV-55), so this is safe for Raft at any time. The entries are lost if no other replica has them.
    ///
    /// The reset continues if the caller stops waiting, and the group cannot be started until it has ended.
    pub fn reset_group(&self, id: GroupId) -> BoxFuture<'_, Result<(), ConsensusError>> {
        self.while_stopped(id, move |log| Box::pin(durably(move |done| log.reset(id, done))))
    }

    /// Stops a group and runs `change` on the log, in a task of its own.
    fn while_stopped(
        &self,
        id: GroupId,
        change: impl FnOnce(Arc<dyn LogStore>) -> BoxFuture<'static, Result<(), ConsensusError>> + Send + 'static,
    ) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            if !self.inner.groups.lock().starting.insert(id) {
                return Err(ConsensusError::AlreadyRunning(id));
            }
            let host = self.clone();
            let changing = tokio::spawn(async move {
                host.stop_group(id).await;
                host.inner.snapshots.parked.discard(id);
                let changed = change(host.inner.log.clone()).await;
                host.inner.groups.lock().starting.remove(&id);
                changed
            });
            let ended = changing.await;
            ended.map_err(|error| ConsensusError::Stopped(error.to_string()))?
        })
    }

    /// True if the group has a log, a vote or a tombstone on this node.
    pub fn has_state(&self, id: GroupId) -> bool {
        self.inner.log.state(id) != LogState::default()
    }

    /// Handles a message from another node and returns the response body.
    pub fn handle(&self, message: RaftMessage) -> BoxFuture<'_, Result<Bytes, HandleError>> {
        Box::pin(async move {
            if message.kind == MessageKind::CoalescedHeartbeat {
                let received = self.inner.liveness.receive(message.body);
                return received
                    .map(|()| Bytes::new())
                    .map_err(|error| HandleError::Malformed(error.to_string()));
            }
            if message.kind == MessageKind::VoteCheck {
                let response = vote_check::handle(&*self.inner.log, message.body);
                return response.map_err(|error| HandleError::Malformed(error.to_string()));
            }
            match self.group(message.group) {
                Some(group) => group.handle(message).await,
                None => Err(HandleError::UnknownGroup(message.group)),
            }
        })
    }

    /// Transfers each leadership to the most caught-up voter, then stops all groups. Takes at most `deadline`.
    /// Transfers get half of it, so that a group without a healthy follower cannot prevent a clean stop.
    pub fn shutdown(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.groups.lock().closed = true;
            let groups: Vec<Group> = self.inner.groups.lock().running.values().cloned().collect();
            let transfers = join_all(groups.iter().map(|group| async move {
                if let Some(successor) = group.successor()
                    && let Err(error) = group.transfer_leader(successor).await
                {
                    tracing::info!(group = %group.id(), %successor, %error, "leader transfer failed during shutdown");
                }
            }));
            if tokio::time::timeout(deadline / 2, transfers).await.is_err() {
                tracing::warn!("some leader transfers timed out during shutdown");
            }
            let stopping = join_all(groups.iter().map(|group| group.stop()));
            if tokio::time::timeout(deadline / 2, stopping).await.is_err() {
                tracing::warn!("some groups did not stop in time");
            }
            self.inner.groups.lock().running.clear();
        })
    }
}

/// Submits an operation to the log and waits for its completion.
pub(crate) async fn durably(submit: impl FnOnce(Completion) -> Result<(), LogError>) -> Result<(), ConsensusError> {
    let (sender, receiver) = oneshot::channel();
    submit(Box::new(move |result| drop(sender.send(result))))?;
    Ok(receiver.await.unwrap_or(Err(LogError::Closed))?)
}

/// Runs housekeeping rounds over all groups until the host is shut down or dropped.
async fn housekeeping(host: Weak<HostInner>, clock: SharedClock) {
    loop {
        let interval = match host.upgrade() {
            Some(inner) if !inner.groups.lock().closed => Duration::from_millis(inner.settings.housekeeping_ms),
            _ => return,
        };
        next_tick(&clock, interval).await;
        let groups: Vec<Group> = match host.upgrade() {
            Some(inner) => {
                inner.snapshots.count_round();
                inner.retention.publish();
                inner.groups.lock().running.values().cloned().collect()
            }
            None => return,
        };
        // Concurrently, so that a state machine that is busy with an install does not delay purging the other logs.
        let rounds = futures::stream::iter(groups);
        rounds
            .for_each_concurrent(HOUSEKEEPING_CONCURRENCY, |group| async move { group.housekeep().await })
            .await;
    }
}

/// Ticks all groups, and fails leaders if the log is poisoned. Runs until the host is shut down or dropped.
async fn tick_loop(host: Weak<HostInner>, clock: SharedClock, interval: Duration) {
    loop {
        next_tick(&clock, interval).await;
        let Some(inner) = host.upgrade() else { return };
        let needs_all = inner.liveness.advance(&inner.settings);
        inner.liveness.probe_overdue(&*inner.transport, &inner.settings);
        inner.batch_slots.tick();
        let (groups, closed): (Vec<Group>, bool) = {
            let groups = inner.groups.lock();
            // Leaders need their heartbeats until the transfers of a shutdown have ended.
            if groups.closed && groups.running.is_empty() {
                inner.liveness.set_targets(BTreeSet::new());
                return;
            }
            let needed = |group: &&Group| needs_all || !group.is_quiescent();
            (groups.running.values().filter(needed).cloned().collect(), groups.closed)
        };
        let mut followers = BTreeSet::new();
        for group in groups.iter().filter(|group| !group.is_quiescent()) {
            group.tick_awake(&inner.rng_source, &mut followers);
        }
        if closed || !needs_all {
            continue;
        }
        if let Some(reason) = inner.log.poisoned() {
            let leading = groups.iter().filter(|group| group.leadership().is_leader());
            leading.for_each(|group| group.fail(&reason));
        }
        inner.liveness.tick(&groups, followers);
    }
}
