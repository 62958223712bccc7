//! The write path: admits a command, submits it to Raft, and waits for its outcome.

use crate::adapter::types::{self, OpaqueBytes, Reply, Types};
use crate::error::{ProposeError, ReadError};
use crate::group::Group;
use crate::types::Proposed;
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::errors::ClientWriteError;
use openraft::vote::RaftLeaderId;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_runtime::{CoverageMark, mark};

/// An enqueued proposal whose outcome is not known yet. Dropping it does not cancel the proposal.
pub struct Pending {
    response:
        tokio::sync::oneshot::Receiver<Result<openraft::raft::ClientWriteResponse<Types>, ClientWriteError<Types>>>,
    timeout: Duration,
}

impl Group {
    /// Proposes a command and waits until it is committed on a quorum and applied on this replica.
    ///
    /// Limits: `proposals_in_flight_max` per group and `proposal_bytes_in_flight_max` per node, of which a group holds
    /// no more than it leaves free. A proposal counts against them until its outcome is known, even if the caller has
    /// stopped waiting.
    pub fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Proposed, ProposeError>> {
        Box::pin(async move { self.propose_inner(command, None).await })
    }

    /// Proposes a command like [`Group::propose`], but only while this node leads in exactly `term`. A command whose
    /// commit timestamp was assigned in `term` must not be proposed in a later term of the same node, because other
    /// writes may have been committed in between.
    pub fn propose_in_term(&self, term: u64, command: Bytes) -> BoxFuture<'_, Result<Proposed, ProposeError>> {
        Box::pin(async move { self.propose_inner(command, Some(term)).await })
    }

    async fn propose_inner(&self, command: Bytes, term: Option<u64>) -> Result<Proposed, ProposeError> {
        self.announce_commits();
        self.submit_inner(command, term).await?.outcome().await
    }

    /// Makes followers learn of the next commits at once. Otherwise, in a group that is written often, they apply a
    /// command of [`Group::submit_in_term`] with the next append or heartbeat.
    pub fn announce_commits(&self) {
        self.inner.urgency.raise();
    }

    /// Proposes a command like [`Group::propose_in_term`], but returns as soon as the command is enqueued. Commands
    /// submitted one after another reach the log in that order, regardless of when their outcomes are awaited.
    ///
    /// This lets a writer keep commit timestamps in log order with many proposals in flight.
    pub fn submit_in_term(&self, term: u64, command: Bytes) -> BoxFuture<'_, Result<Pending, ProposeError>> {
        Box::pin(async move { self.submit_inner(command, Some(term)).await })
    }

    async fn submit_inner(&self, command: Bytes, term: Option<u64>) -> Result<Pending, ProposeError> {
        let inner = &self.inner;
        if let Some(reason) = self.stop_reason() {
            return Err(ProposeError::Stopped(reason));
        }
        // A log that is stalled on a full disk would accept the proposal and never complete it.
        if inner.log.stalled_no_space() {
            return Err(ProposeError::Busy);
        }
        let admitted = inner.admission.admit(command.len()).ok_or(ProposeError::Busy)?;
        self.wake_for_proposal().await.map_err(to_propose_error)?;
        // openraft's lease lasts for seconds. A rejection is of more use to the caller than an unknown outcome.
        let leadership = self.leadership();
        if leadership.is_leader() && leadership.leader.is_none() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let (reply, response) = Reply::new(Some(admitted));
        let request = inner.raft.write(OpaqueBytes(command)).responder(reply);
        let sent = match term {
            Some(term) => request.with_leader(types::LeaderId::new(term, inner.node.0)).await,
            None => request.await,
        };
        if let Err(fatal) = sent {
            return Err(ProposeError::Stopped(self.fatal_reason(&fatal)));
        }
        let timeout = Duration::from_millis(inner.settings.propose_timeout_ms);
        Ok(Pending { response, timeout })
    }
}

impl Pending {
    /// Waits up to `propose_timeout_ms` until the command is committed on a quorum and applied on this replica.
    pub async fn outcome(self) -> Result<Proposed, ProposeError> {
        match tokio::time::timeout(self.timeout, self.response).await {
            Ok(Ok(Ok(done))) => Ok(Proposed {
                position: types::position(&done.log_id),
                response: done.data.0,
            }),
            Ok(Ok(Err(error))) => {
                mark(CoverageMark::LeaderChangedUnderLoad);
                Err(propose_error(error))
            }
            Ok(Err(_)) => Err(ProposeError::Unknown(
                "the group stopped before the proposal completed".to_string(),
            )),
            Err(_) => Err(ProposeError::Unknown(format!(
                "no result within {} ms",
                self.timeout.as_millis()
            ))),
        }
    }
}

/// Converts a failed leadership confirmation, after which nothing was proposed.
fn to_propose_error(error: ReadError) -> ProposeError {
    match error {
        ReadError::NotLeader { leader } => ProposeError::NotLeader { leader },
        ReadError::Unavailable(_) => ProposeError::NotLeader { leader: None },
        ReadError::Stopped(reason) => ProposeError::Stopped(reason),
    }
}

fn propose_error(error: ClientWriteError<Types>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader {
            leader: forward.leader_id.map(NodeId),
        },
        // The entry was removed from this log, but another leader's log may still hold it.
        other => ProposeError::Unknown(other.to_string()),
    }
}
