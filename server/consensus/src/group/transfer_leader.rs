//! Leader transfer, with a timeout after which the leader steps down.
//!
//! Once a transfer starts, openraft's leader sends no heartbeats and accepts no proposals until it sees a higher vote.
//! Usually one arrives, from the target or from a follower that times out. But if the live followers lack entries that
//! the leader believes they have, it rejects their vote requests and sends them nothing, forever. Raft aborts a
//! transfer that takes too long (Ongaro's dissertation, section 3.10). openraft has no call for that, and its own
//! timeout needs a leader that may campaign. So the leader steps down, and is then like any other replica.

use crate::adapter::types::{LeaderId, LogId, RaftVote};
use crate::error::ConsensusError;
use crate::group::{Group, to_consensus_error};
use crate::types::{GroupStatus, Role};
use futures::future::BoxFuture;
use openraft::raft::VoteRequest;
use openraft::vote::RaftLeaderId;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;

/// A node ID that is never assigned. Votes of one term are ordered by node ID, so this one sorts first.
pub(super) const NO_NODE: u64 = 0;

impl Group {
    /// Transfers leadership to a voter and waits until this node no longer leads. Success does not guarantee that `to`,
    /// or any node, is the leader; repeat the call on the next leader if necessary.
    ///
    /// Fails with [`ConsensusError::Timeout`] if no node takes over within two election timeouts and the slack. The
    /// leader then steps down, whether or not the caller is still waiting, and may be elected again.
    ///
    /// If a transfer is already pending in this term, the request is resent to its target and `to` is ignored.
    pub fn transfer_leader(&self, to: NodeId) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            let status = self.status();
            if status.role != Role::Leader {
                return Err(ConsensusError::NotLeader { leader: status.leader });
            }
            if to == self.inner.node {
                return Ok(());
            }
            if !status.voters.contains(&to) {
                return Err(ConsensusError::Rejected(format!(
                    "{to} is not a voter of {}",
                    self.inner.id
                )));
            }
            self.wake_for_proposal().await.map_err(to_consensus_error)?;
            let to = self.transfer_target(to);
            self.inner
                .raft
                .trigger()
                .transfer_leader(to.0)
                .await
                .map_err(|fatal| self.stopped_error(&fatal))?;
            let timeout = Duration::from_millis(2 * self.inner.settings.election_timeout_max_ms) + self.slack();
            self.step_down_after(timeout);
            let transferred = |status: &GroupStatus| status.role != Role::Leader && status.leader != Some(status.node);
            self.wait(timeout, "to transfer its leadership", transferred)
                .await
                .map(|_| ())
        })
    }

    /// The first target chosen in the current term. Two targets would both campaign without a pre-vote: the one with
    /// the higher ID can depose the winner and still lose, which leaves the group leaderless for an election timeout.
    fn transfer_target(&self, requested: NodeId) -> NodeId {
        let term = self.leadership().term;
        let mut last = self.inner.last_transfer.lock();
        match *last {
            Some((last_term, target)) if last_term >= term => target,
            _ => last.insert((term, requested)).1,
        }
    }

    /// The most caught-up other voter, if this node is the leader.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let status = self.status();
        if status.role != Role::Leader {
            return None;
        }
        let others = status.voters.iter().filter(|node| **node != self.inner.node);
        others.max_by_key(|node| status.matched.get(node)).copied()
    }

    /// Steps down if the current leadership outlasts `timeout`.
    fn step_down_after(&self, timeout: Duration) {
        let (group, term) = (Arc::downgrade(&self.inner), self.leadership().term);
        // One heartbeat interval later, or the waiting caller would mistake the step-down for a successful transfer.
        let delay = timeout + Duration::from_millis(self.inner.settings.heartbeat_ms);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(inner) = group.upgrade() {
                Group { inner }.step_down(term).await;
            }
        });
    }

    /// Steps down by voting for [`NO_NODE`] in the term after `term`. That vote is higher than the current one and
    /// lower than any real vote of a later term. It elects no node, blocks no candidate, and is rejected if a successor
    /// already exists.
    async fn step_down(&self, term: u64) {
        let leadership = self.leadership();
        if !leadership.is_leader() || leadership.term != term || self.stop_reason().is_some() {
            return;
        }
        let request = VoteRequest {
            vote: RaftVote::new(term + 1, NO_NODE),
            // Used only for comparison: no entry of this leader is greater.
            last_log_id: Some(LogId::new(LeaderId::new(term, self.inner.node.0), u64::MAX)),
            // Otherwise the leader's own lease may reject the request.
            leadership_transfer_from: Some(RaftVote::new_committed(term, self.inner.node.0)),
        };
        if self
            .inner
            .raft
            .vote(request)
            .await
            .is_ok_and(|response| response.vote_granted)
        {
            tracing::warn!(group = %self.inner.id, term, "leader transfer timed out; stepped down");
        }
    }
}
