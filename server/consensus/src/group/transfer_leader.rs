//! Handing a leadership to another voter, within a bound.
//!
//! From the moment that it hands over, openraft's leader neither beats nor takes proposals, and only a greater vote ends that. Mostly
//! one comes: from the chosen one, or from whoever misses the beats. But where those that are up lack entries of which the leader
//! believes that they have them, it rejects them its vote and sends them nothing, for ever. Raft calls a hand-over off that takes too
//! long (Ongaro's dissertation, section 3.10). openraft has no call for that, nor does it let a leader campaign; so the leader resigns,
//! and stands for election like the others.

use crate::adapter::types::{LeaderId, LogId, RaftVote};
use crate::error::ConsensusError;
use crate::group::{Group, not_changed};
use crate::types::{GroupStatus, Role};
use futures::future::BoxFuture;
use openraft::raft::VoteRequest;
use openraft::vote::RaftLeaderId;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;

/// No node has this id, and votes of one term are ordered by it.
const NOBODY: u64 = 0;

impl Group {
    /// Hands leadership to a voter and waits until this node does not lead any more. That does not say who does, if anybody: in doubt
    /// ask the next leader again.
    ///
    /// Fails with [`ConsensusError::Timeout`] if nobody has taken over within two election time-outs. The leadership ends all the same,
    /// whether or not the caller waits, and this replica may be elected again.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), ConsensusError>> {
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
            self.rouse().await.map_err(not_changed)?;
            self.end_rest();
            self.inner
                .raft
                .trigger()
                .transfer_leader(to.0)
                .await
                .map_err(|fatal| self.stopped(&fatal))?;
            let patience = Duration::from_millis(2 * self.inner.settings.election_timeout_max_ms);
            self.resign_after(patience);
            let left = |status: &GroupStatus| status.role != Role::Leader && status.leader != Some(status.node);
            self.wait(patience, "to leave the leadership", left).await.map(|_| ())
        })
    }

    /// The voter that would have the least to catch up, if this node leads.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let status = self.status();
        if status.role != Role::Leader {
            return None;
        }
        let others = status.voters.iter().filter(|node| **node != self.inner.node);
        others.max_by_key(|node| status.matched.get(node)).copied()
    }

    /// Ends the present leadership if it outlasts `patience`.
    fn resign_after(&self, patience: Duration) {
        let (group, term) = (Arc::downgrade(&self.inner), self.leadership().term);
        // A beat later, or whoever waits would take the resignation for success.
        let delay = patience + Duration::from_millis(self.inner.settings.heartbeat_ms);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(inner) = group.upgrade() {
                Group { inner }.resign(term).await;
            }
        });
    }

    /// Votes for nobody in the term after `term`. That vote is greater than the leadership's and less than any real one of a later term:
    /// it elects no one, hinders no candidate, and is rejected if a successor has come meanwhile.
    async fn resign(&self, term: u64) {
        let leadership = self.leadership();
        if !leadership.is_own() || leadership.term != term || self.stop_reason().is_some() {
            return;
        }
        let request = VoteRequest {
            vote: RaftVote::new(term + 1, NOBODY),
            // Only compared: no entry of this leadership is greater.
            last_log_id: Some(LogId::new(LeaderId::new(term, self.inner.node.0), u64::MAX)),
            // Else its own lease may reject it.
            leadership_transfer: true,
        };
        if self
            .inner
            .raft
            .vote(request)
            .await
            .is_ok_and(|answer| answer.vote_granted)
        {
            tracing::warn!(group = %self.inner.id, term, "nobody took the leadership over in time; the group elects anew");
        }
    }
}
