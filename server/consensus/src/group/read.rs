//! Linearizable reads: confirms that this replica is still the leader and has applied all acknowledged writes.
//!
//! Each round first tries a vote check (`read::vote_check`) and falls back to a round of Raft heartbeats.

use crate::adapter::types::Types;
use crate::error::{ConsensusError, ReadError};
use crate::group::status::Leadership;
use crate::group::{Group, GroupInner};
use crate::read::read_index::Round;
use crate::read::vote_check::{self, LeaderClaim, Quorum};
use futures::future::BoxFuture;
use openraft::LinearizerOption;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_runtime::{CoverageMark, mark, mutant};

impl Group {
    /// Waits until a read on this replica is linearizable (Raft's ReadIndex). On success, a quorum has confirmed this
    /// node as leader after the call began, and every acknowledged write is applied here: all entries of earlier terms,
    /// and those of the current term whose results were returned.
    ///
    /// It never relies on a lease, because a process cannot know how long it was paused. Concurrent callers share one
    /// confirmation round.
    pub fn read_index(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            if let Some(reason) = self.stop_reason() {
                return Err(ReadError::Stopped(reason));
            }
            mutant!(ReadNotConfirmed => if self.status().leader_ready { return Ok(()) });
            let group = Arc::downgrade(&self.inner);
            let round: Round = Arc::new(move || {
                let group = group.upgrade();
                Box::pin(async move {
                    match group {
                        Some(inner) => Group { inner }.confirm_leadership().await,
                        None => Err(ReadError::Stopped("stopped".to_string())),
                    }
                })
            });
            self.inner.read_queue.wait(round).await
        })
    }

    /// True if a quorum confirms, after the call began, that this replica leads in `term`, and it has applied the
    /// entries of earlier terms. False proves nothing. A quiescent group stays quiescent.
    pub async fn confirm_without_waking(&self, term: u64) -> bool {
        let claim = self.inner.leader_claim().filter(|(claim, _)| claim.term == term);
        match claim.filter(|_| self.stop_reason().is_none()) {
            Some((claim, voters)) => self.inner.vote_checker.check(claim, &voters).await,
            None => false,
        }
    }

    async fn confirm_leadership(&self) -> Result<(), ReadError> {
        self.reject_if_following()?;
        self.inner.touch();
        // After quiescence openraft accepts no proposal until its own heartbeat round has succeeded, and the caller may
        // be a proposal. So the vote check is used only once that round has happened.
        if self.inner.quiescence.is_confirmed()
            && let Some((claim, voters)) = self.inner.leader_claim()
            && self.inner.vote_checker.check(claim, &voters).await
        {
            return Ok(());
        }
        let quiesce_count = self.inner.quiescence.quiesce_count();
        let timeout = Duration::from_millis(self.inner.settings.read_timeout_ms) + self.slack();
        let Some(response) = self.confirm_by_heartbeat(timeout).await else {
            // The Raft task is blocked, so this replica is not leading, even if its last metrics claim so. Redirect the
            // caller.
            return Err(ReadError::NotLeader { leader: None });
        };
        match response {
            Ok(()) => self.inner.quiescence.confirm(quiesce_count),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                return Err(ReadError::NotLeader {
                    leader: forward.leader_id.map(NodeId),
                });
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                mark(CoverageMark::StaleLeaderRejected);
                return Err(ReadError::Unavailable(
                    "no quorum confirmed the leader in time".to_string(),
                ));
            }
            Err(RaftError::Fatal(fatal)) => return Err(ReadError::Stopped(self.fatal_reason(&fatal))),
        }
        // Unlike openraft's linearizer, do not wait until everything committed is applied. An entry of this term is
        // acknowledged only after it is applied here, so no client has seen a committed but unapplied one. This keeps
        // reads available while apply is paused on a full disk.
        match self.wait_leader_ready(timeout).await {
            Ok(_) => Ok(()),
            Err(ConsensusError::Timeout(_)) => Err(ReadError::Unavailable(
                "the entries of earlier leaders were not applied in time".to_string(),
            )),
            Err(stopped) => Err(ReadError::Stopped(stopped.to_string())),
        }
    }

    /// Confirms leadership with a new round of heartbeats. Returns `None` if openraft's task does not respond at all:
    /// it blocks, and sends no heartbeats, while the log's queue is full because a disk hangs.
    pub(crate) async fn confirm_by_heartbeat(
        &self,
        timeout: Duration,
    ) -> Option<Result<(), RaftError<Types, LinearizableReadError<Types>>>> {
        // A maximum age of zero means ReadIndex: only acknowledgements of heartbeats sent from now on count.
        let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
        let confirming = self.inner.raft.get_read_linearizer(option);
        let limit = timeout + Duration::from_millis(self.inner.settings.heartbeat_ms);
        let response = tokio::time::timeout(limit, confirming).await.ok()?;
        Some(response.map(drop))
    }
}

impl GroupInner {
    /// This replica's leadership claim and the voters that must confirm it. `None` if it is not the leader, has not
    /// applied the entries of earlier terms, or a membership change is in progress.
    fn leader_claim(&self) -> Option<(LeaderClaim, Quorum)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !Leadership::of(self.node, &metrics, false, Duration::ZERO).ready {
            return None;
        }
        let members = &metrics.membership_config;
        let [voters] = members.membership().get_joint_config().as_slice() else {
            return None;
        };
        // INV-08: the metrics may be stale, and the next leader is elected by the membership in the log.
        let changed = self.members_changed.load(Ordering::SeqCst);
        if members.log_id().map_or(0, |id| id.index) < changed {
            return None;
        }
        let claim = LeaderClaim {
            group: self.id,
            term: metrics.current_term,
            leader: self.node,
        };
        let own = voters.contains(&self.node.0);
        if own && !vote_check::matches_vote(&*self.log, &claim) {
            return None;
        }
        let others = voters.iter().filter(|node| **node != self.node.0);
        Some((
            claim,
            Quorum {
                others: others.map(|node| NodeId(*node)).collect(),
                needed: voters.len() / 2 + 1 - usize::from(own),
            },
        ))
    }
}
