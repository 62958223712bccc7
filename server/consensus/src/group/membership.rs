//! Membership changes: bootstraps a group, reports its members, and makes the changes that `crate::members` plans.

use crate::adapter::types::{self, Types};
use crate::error::ConsensusError;
use crate::group::status::Leadership;
use crate::group::{Group, to_consensus_error};
use crate::members::{MemberChange, Members};
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::raft::Precondition;
use openraft::vote::RaftLeaderId;
use openraft::{ChangeMembers, EmptyNode, Instant as _, RaftMetrics};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::NodeId;

/// Log entries by which a member may lag and still count as caught up.
const LAG_ENTRIES_MAX: u64 = 100;

impl Group {
    /// Bootstraps a new group with these voters. Every voter may make the same call; it succeeds if the group already
    /// exists.
    ///
    /// openraft starts an election in term 1 without a pre-vote, and votes within a term are ordered by node ID. A
    /// replica that initializes late would therefore depose a term 1 leader with a lower ID. Its own log is too short
    /// to win, so the group would have no leader for an election timeout. To prevent that, the network adapter drops
    /// the vote requests of term 1, and the first real election starts here with a pre-vote, which an established
    /// leader and its followers reject.
    pub fn initialize(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            let nodes: BTreeMap<u64, EmptyNode> = voters.iter().map(|node| (node.0, EmptyNode::default())).collect();
            match self.inner.raft.initialize(nodes).await {
                Ok(()) if voters.len() > 1 => {
                    let pre_vote = self.inner.raft.trigger().elect(true).await;
                    pre_vote.map_err(|fatal| self.stopped_error(&fatal))
                }
                Ok(()) => Ok(()),
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(RaftError::APIError(error)) => Err(ConsensusError::Rejected(error.to_string())),
                Err(RaftError::Fatal(fatal)) => Err(self.stopped_error(&fatal)),
            }
        })
    }

    /// Adds a learner (a non-voting member), which catches up in the background.
    pub fn add_learner(&self, node: NodeId) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            self.wake_for_proposal().await.map_err(to_consensus_error)?;
            let result = self.inner.raft.add_learner(node.0, EmptyNode::default(), false).await;
            result.map(|_| ()).map_err(|error| self.change_error(error))
        })
    }

    /// True if this replica votes in the last membership that it knows to be committed, and does not abstain. Any other
    /// replica is joining or leaving, so it may be empty, and may not know the leader.
    pub fn is_voter(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let is_listed = |metrics: &RaftMetrics<Types>| {
            let configs = metrics.committed_membership_config.membership().get_joint_config();
            configs.iter().any(|voters| voters.contains(&self.inner.node.0))
        };
        let is_listed = is_listed(&metrics.borrow_watched());
        is_listed && !self.is_abstaining()
    }

    /// True if the members are exactly these distinct voters. Cheap enough to call for every idle group.
    pub fn consists_of(&self, voters: &[NodeId]) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let is_equal = |ids: &BTreeSet<u64>| ids.len() == voters.len() && voters.iter().all(|n| ids.contains(&n.0));
        members.nodes().count() == voters.len() && matches!(&members.get_joint_config()[..], [ids] if is_equal(ids))
    }

    /// The membership and each member's progress, if this replica is the ready leader.
    pub fn members(&self) -> Option<Members> {
        let (leader, faulty) = (self.inner.node, self.fault().is_some());
        let behind = self.inner.acknowledged.behind();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !Leadership::of(leader, &metrics, faulty, Duration::ZERO).ready {
            return None;
        }
        let stored = &metrics.membership_config;
        let position = stored.log_id().as_ref().map(types::position);
        let ids = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId).collect::<BTreeSet<NodeId>>();
        let (voters, outgoing) = stored.membership().get_joint_config().split_last()?;
        let needed = metrics
            .last_log_index?
            .saturating_sub(LAG_ENTRIES_MAX)
            .max(position?.index);
        let matched = metrics.replication.iter().flatten();
        let caught_up = matched.filter(|(_, id)| id.is_some_and(|id| id.index >= needed));
        let (_, timeout) = self.inner.settings.election_timeout_range();
        let heard = metrics.heartbeat.iter().flatten();
        let responsive = heard.filter(|(_, at)| at.is_some_and(|at| at.elapsed() < timeout));
        Some(Members {
            leader,
            term: metrics.current_term,
            position,
            is_committed: metrics.local_committed >= *stored.log_id(),
            voters: ids(voters),
            outgoing: outgoing.iter().flat_map(ids).collect(),
            learners: stored.membership().non_write_voter_ids().map(NodeId).collect(),
            caught_up: caught_up.map(|(node, _)| NodeId(*node)).chain([leader]).collect(),
            responsive: responsive.map(|(node, _)| NodeId(*node)).chain([leader]).collect(),
            behind,
        })
    }

    /// Succeeds if, at some time after the call began, this replica led and `members` was the latest membership. It
    /// wakes a quiescent group.
    pub fn confirm_members<'a>(&'a self, members: &'a Members) -> BoxFuture<'a, Result<(), ConsensusError>> {
        Box::pin(async move {
            self.read_index().await.map_err(to_consensus_error)?;
            // Unlike the metrics, this is queued behind any change whose caller has stopped waiting.
            let read = self.inner.raft.with_raft_state(|state| {
                let position = state
                    .membership_state
                    .effective()
                    .log_id()
                    .as_ref()
                    .map(types::position);
                (state.vote_ref().leader_id.term, position)
            });
            if read.await.map_err(|fatal| self.stopped_error(&fatal))? == (members.term, members.position) {
                Ok(())
            } else {
                Err(ConsensusError::Rejected("the membership has changed".to_owned()))
            }
        })
    }

    /// Makes a change that was planned for `members`, and waits up to `propose_timeout_ms` until it has committed. It
    /// is rejected if the membership or the term has changed since, so a delayed call cannot undo a later change.
    pub fn change_members<'a>(
        &'a self,
        members: &'a Members,
        change: &'a MemberChange,
    ) -> BoxFuture<'a, Result<(), ConsensusError>> {
        Box::pin(async move {
            let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| node.0).collect::<BTreeSet<u64>>();
            let change = match change {
                MemberChange::TransferLeader(to) => return self.transfer_leader(*to).await,
                MemberChange::FinishJoint => ChangeMembers::ReplaceAllVoters(ids(&members.voters)),
                MemberChange::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(ids(voters)),
                MemberChange::RemoveLearners(nodes) => ChangeMembers::RemoveNodes(ids(nodes)),
                MemberChange::AddLearners(nodes) => {
                    ChangeMembers::AddNodes(nodes.iter().map(|node| (node.0, EmptyNode::default())).collect())
                }
            };
            let unchanged = [
                Precondition::LastMembershipLogId {
                    last_membership_log_id: members.position.as_ref().map(types::log_id),
                },
                Precondition::CommittedLeaderId {
                    committed_leader_id: types::LeaderId::new(members.term, members.leader.0),
                },
            ];
            self.wake_for_proposal().await.map_err(to_consensus_error)?;
            let changing = self.inner.raft.change_membership_if(change, true, unchanged);
            let timeout = Duration::from_millis(self.inner.settings.propose_timeout_ms);
            match tokio::time::timeout(timeout, changing).await {
                Ok(changed) => changed.map(drop).map_err(|error| self.change_error(error)),
                Err(_) => Err(ConsensusError::Timeout("committing a membership change".to_owned())),
            }
        })
    }

    fn change_error(&self, error: RaftError<Types, ClientWriteError<Types>>) -> ConsensusError {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ConsensusError::NotLeader {
                leader: forward.leader_id.map(NodeId),
            },
            RaftError::APIError(error) => ConsensusError::Rejected(error.to_string()),
            RaftError::Fatal(fatal) => self.stopped_error(&fatal),
        }
    }
}
