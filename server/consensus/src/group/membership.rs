//! Membership changes: bootstrapping a group, adding learners, and changing voters by joint consensus.

use crate::adapter::types::Types;
use crate::error::ConsensusError;
use crate::group::{Group, to_consensus_error};
use futures::future::BoxFuture;
use openraft::EmptyNode;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::NodeId;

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

    /// Replaces the set of voters using joint consensus. New nodes are added as learners first. Former voters that are
    /// not listed leave the group.
    pub fn change_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            self.wake_for_proposal().await.map_err(to_consensus_error)?;
            let status = self.status();
            for node in &voters {
                if !status.voters.contains(node) && !status.learners.contains(node) {
                    self.inner
                        .raft
                        .add_learner(node.0, EmptyNode::default(), true)
                        .await
                        .map_err(|error| self.change_error(error))?;
                }
            }
            let voters: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
            self.wake_for_proposal().await.map_err(to_consensus_error)?;
            let result = self.inner.raft.change_membership(voters, false).await;
            result.map(|_| ()).map_err(|error| self.change_error(error))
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
