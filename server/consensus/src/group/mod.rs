//! [`Group`], the handle to this node's replica of one Raft group, and the replica's shutdown.
//!
//! Its operations are split by responsibility: `propose`, `read`, `freshness`, `membership`, `transfer_leader` and
//! `status` serve callers; `messages`, `install`, `housekeeping`, `retention`, `timers`, `leader_contact` and `quiesce`
//! are driven by the host.

pub(crate) mod admission;
pub(crate) mod batch_slots;
pub(crate) mod candidacy;
pub(crate) mod force;
pub(crate) mod freshness;
mod housekeeping;
mod install;
pub(crate) mod leader_contact;
pub(crate) mod liveness;
pub(crate) mod log_reversion;
mod membership;
mod messages;
pub(crate) mod propose;
pub(crate) mod quiesce;
mod read;
mod retention;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod timers;
mod transfer_leader;

use crate::adapter::commit_notice::Urgency;
use crate::adapter::log_storage::MembersChanged;
use crate::adapter::state_machine::{Machine, MachineShared};
use crate::adapter::types::Types;
use crate::error::{ConsensusError, ReadError};
use crate::group::admission::Admission;
use crate::group::batch_slots::BatchSlots;
use crate::group::candidacy::Candidacy;
use crate::group::freshness::Freshness;
use crate::group::leader_contact::LeaderContact;
use crate::group::liveness::NodeLiveness;
use crate::group::log_reversion::AckedIndexes;
use crate::group::quiesce::Quiescence;
use crate::group::status::Publisher;
use crate::group::timers::Timers;
use crate::log::LogStore;
use crate::read::read_index::ReadIndexQueue;
use crate::read::vote_check::VoteChecker;
use crate::retention::budget::RetentionBudget;
use crate::retention::members::MemberNeeds;
use crate::settings::ConsensusSettings;
use crate::snapshot::NodeSnapshots;
use crate::snapshot::outgoing::Outgoing;
use crate::snapshot::receive::Receiver;
use crate::transport::Transport;
use openraft::errors::Fatal;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};

type Raft = openraft::Raft<Types, Machine>;

/// A handle to this node's replica of a group. Cheap to clone. Once the group stops, operations fail with `Stopped`.
#[derive(Clone)]
pub struct Group {
    pub(crate) inner: Arc<GroupInner>,
}

pub(crate) struct GroupInner {
    pub(crate) id: GroupId,
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) machine: Arc<MachineShared>,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) settings: Arc<ConsensusSettings>,
    pub(crate) snapshots: Arc<NodeSnapshots>,
    pub(crate) retention: Arc<RetentionBudget>,
    pub(crate) needs: Arc<Mutex<MemberNeeds>>,
    pub(crate) outgoing: Arc<Outgoing>,
    pub(crate) receiver: Mutex<Receiver>,
    pub(crate) read_queue: ReadIndexQueue,
    pub(crate) freshness: Freshness,
    pub(crate) admission: Admission,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) batch_slots: Arc<BatchSlots>,
    pub(crate) urgency: Arc<Urgency>,
    pub(crate) timers: Timers,
    pub(crate) leader_contact: LeaderContact,
    /// A stop was requested. If the Raft task ends without one, that is a fault.
    pub(crate) stopped: Arc<AtomicBool>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) quiescence: Quiescence,
    pub(crate) candidacy: Mutex<Candidacy>,
    pub(crate) liveness: Arc<NodeLiveness>,
    pub(crate) vote_checker: Arc<VoteChecker>,
    pub(crate) acknowledged: Arc<AckedIndexes>,
    pub(crate) members_changed: MembersChanged,
    /// Term and target of the last leader transfer that this replica started.
    pub(crate) last_transfer: parking_lot::Mutex<Option<(u64, NodeId)>>,
}

impl Group {
    pub(crate) fn new(inner: GroupInner) -> Group {
        let group = Group { inner: Arc::new(inner) };
        group.start_elections();
        group
    }

    /// The group's ID.
    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// See [`Transport::slack`].
    pub fn slack(&self) -> Duration {
        self.inner.transport.slack()
    }

    /// Stops the replica and closes its state machine. The log is kept.
    pub(crate) async fn stop(&self) {
        self.inner.stopped.store(true, Ordering::SeqCst);
        self.end_quiescence();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(group = %self.inner.id, %error, "group did not stop cleanly");
        }
        self.inner.outgoing.end_all();
        let inner = self.inner.clone();
        let closing = move || {
            inner.receiver.lock().park();
            inner.machine.close();
            inner.retention.release(inner.id);
        };
        let _ = tidemark_runtime::spawn_blocking(closing).await;
    }

    /// Fails the replica because the log is poisoned (INV-04). A leader with writes fails by itself. An idle one would
    /// keep sending heartbeats, and its group would reject every request until this node restarts.
    pub(crate) fn fail(&self, reason: &str) {
        if self.inner.machine.fault().is_some() {
            return;
        }
        self.inner.machine.fail(reason.to_owned());
        self.end_quiescence();
        let raft = self.inner.raft.clone();
        tokio::spawn(async move { drop(raft.shutdown().await) });
    }

    /// Panics openraft's task, as a bug in it would.
    #[cfg(test)]
    pub(crate) async fn panic_raft_task(&self) {
        let ended: Result<(), _> = self
            .inner
            .raft
            .with_raft_state(|_| panic!("panic injected by a test"))
            .await;
        assert!(matches!(ended, Err(Fatal::Panicked)));
    }

    pub(crate) fn stop_reason(&self) -> Option<String> {
        if let Some(fault) = self.inner.machine.fault() {
            return Some(fault);
        }
        if self.inner.stopped.load(Ordering::Acquire) {
            return Some("stopped".to_string());
        }
        self.inner.log.poisoned()
    }

    fn fatal_reason(&self, fatal: &Fatal<Types>) -> String {
        self.stop_reason().unwrap_or_else(|| fatal.to_string())
    }

    pub(crate) fn stopped_error(&self, fatal: &Fatal<Types>) -> ConsensusError {
        ConsensusError::Stopped(self.fatal_reason(fatal))
    }
}

/// Converts a failed leadership confirmation before a leader transfer or a membership change.
pub(crate) fn to_consensus_error(error: ReadError) -> ConsensusError {
    match error {
        ReadError::NotLeader { leader } => ConsensusError::NotLeader { leader },
        ReadError::Unavailable(reason) => ConsensusError::Timeout(reason),
        ReadError::Stopped(reason) => ConsensusError::Stopped(reason),
    }
}
