//! Handles the messages of an incoming snapshot, verifies it, and passes it to openraft for installation.
//!
//! openraft cannot reject a snapshot once it has it, so everything that can be wrong with one is checked before.

use crate::adapter::types;
use crate::error::HandleError;
use crate::group::Group;
use crate::group::force::FORCED_TERM_GAP;
use crate::snapshot::receive::{self, Received};
use crate::snapshot::{OfferResponse, Outcome, SnapshotError, blocking};
use crate::state_machine::VerifyError;
use crate::transport::{MessageKind, RaftMessage};
use crate::types::Vote;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_runtime::mutant;

/// Delay between two attempts to install a snapshot while the group has no leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Group {
    pub(super) async fn handle_snapshot(&self, message: RaftMessage) -> Result<Bytes, HandleError> {
        let group = self.clone();
        let handled = match message.kind {
            MessageKind::SnapshotEnd => {
                // Verification can take an hour, and must not be cancelled when the sender's connection breaks.
                let ending = tokio::spawn(async move { group.end_transfer(message.body).await });
                let ended = ending.await.map_err(|error| HandleError::Failed(error.to_string()))?;
                ended.map(|outcome| outcome.encode())
            }
            _ => blocking(move || group.receive(message)).await,
        };
        handled.map_err(|error| HandleError::Failed(error.to_string()))
    }

    /// Handles an offer, a begin or a chunk. Blocks.
    fn receive(&self, message: RaftMessage) -> Result<Bytes, SnapshotError> {
        let inner = &self.inner;
        if message.kind == MessageKind::SnapshotChunk {
            return receive::write_chunk(&inner.receiver, message.body).map(|()| Bytes::new());
        }
        let mut receiver = inner.receiver.lock();
        // A stopped replica could not install the snapshot. This is checked under the lock, because `stop` sets its
        // flag first and then parks the incoming transfer.
        if let Some(reason) = self.stop_reason() {
            return Err(SnapshotError::Rejected(reason));
        }
        if message.kind == MessageKind::SnapshotOffer {
            let response = OfferResponse {
                competing_index: receiver.offer(message.body)?,
                durable_index: inner.machine.durable_index().unwrap_or(0),
            };
            return Ok(response.encode());
        }
        let written = receiver.begin(message.body, inner.log.state(inner.id).vote)?;
        Ok(Bytes::copy_from_slice(&written.to_le_bytes()))
    }

    async fn end_transfer(&self, body: Bytes) -> Result<Outcome, SnapshotError> {
        let inner = self.inner.clone();
        let received = blocking(move || inner.receiver.lock().end(body)).await?;
        let outcome = self.verify_and_install(received).await;
        // A replica that is stopping keeps the files, and verifies them again after its next start.
        if self.stop_reason().is_none() {
            self.inner.receiver.lock().discard();
        }
        outcome
    }

    async fn verify_and_install(&self, received: Received) -> Result<Outcome, SnapshotError> {
        let machine = self.inner.machine.clone();
        let (received, verified) = blocking(move || {
            received.sync()?;
            let verified = machine.verify(&received.files);
            Ok((received, verified))
        })
        .await?;
        match verified {
            Ok(()) => self.install(received).await,
            Err(VerifyError::Failed(reason)) => Err(SnapshotError::Rejected(reason)),
            Err(VerifyError::Corrupt(reason)) => {
                self.inner.snapshots.metrics.corrupt_snapshots.inc();
                tracing::warn!(
                    group = %self.inner.id, sender = %received.sender, %reason,
                    "discarded a corrupt snapshot; this replica is unchanged"
                );
                Ok(Outcome::Corrupt(reason))
            }
        }
    }

    async fn install(&self, received: Received) -> Result<Outcome, SnapshotError> {
        let state = &received.files.state;
        let membership = types::stored_membership(&state.membership)?;
        let membership = mutant!(SnapshotWithoutMembership => types::StoredMembership::default(), else membership);
        let meta = types::SnapshotMeta {
            last_log_id: state.position.as_ref().map(types::log_id),
            last_membership: membership,
        };
        let inner = &self.inner;
        let mut vote = types::raft_vote(&received.vote);
        let timeout = Duration::from_millis(inner.settings.snapshot_install_timeout_ms);
        let mut waited = Duration::ZERO;
        loop {
            let snapshot = openraft::Snapshot {
                meta: meta.clone(),
                snapshot: received.files.clone(),
            };
            let installed = inner.raft.install_full_snapshot(vote, snapshot).await;
            let response = installed.map_err(|fatal| SnapshotError::Rejected(fatal.to_string()))?;
            if response.vote == vote {
                break;
            }
            if waited > timeout {
                return Err(SnapshotError::Rejected("the group has no leader".to_owned()));
            }
            if may_install_under(&received.vote, &types::vote(&response.vote), inner.node)? {
                vote = response.vote;
            } else {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
            waited += LEADER_POLL_INTERVAL;
        }
        inner.snapshots.metrics.received.completed.inc();
        tracing::info!(
            group = %inner.id, sender = %received.sender, index = received.files.index(), bytes = received.bytes,
            "snapshot installed"
        );
        Ok(Outcome::Installed(types::vote(&vote)))
    }
}

/// Decides whether `node` may install a snapshot that was begun under the vote `sent` under its later vote `current`.
/// Returns false during an election.
///
/// INV-155: a checkpoint holds only committed entries, which every later leader has too. So the replica may install the
/// snapshot as if its current leader had sent it. The exception is a leader that an unsafe recovery has made.
fn may_install_under(sent: &Vote, current: &Vote, node: NodeId) -> Result<bool, SnapshotError> {
    if current.term.saturating_sub(sent.term) > FORCED_TERM_GAP / 2 {
        let reason = "the group may have been recovered by force since the transfer began";
        return Err(SnapshotError::Rejected(reason.to_owned()));
    }
    if current.committed && current.node == node {
        return Err(SnapshotError::Rejected("this replica has become the leader".to_owned()));
    }
    Ok(current.committed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-155.
    #[test]
    fn a_former_leaders_snapshot_is_installed_only_under_an_elected_successor() {
        let vote = |term, node, committed| Vote {
            term,
            node: NodeId(node),
            committed,
        };
        let decide = |current| may_install_under(&vote(5, 1, true), &current, NodeId(3)).ok();
        assert_eq!(decide(vote(7, 2, true)), Some(true));
        assert_eq!(decide(vote(7, 2, false)), Some(false), "an election is running");
        assert_eq!(decide(vote(7, 3, true)), None, "the receiver leads");
        assert_eq!(decide(vote(4 + FORCED_TERM_GAP, 2, true)), None, "a forced leader");
    }
}
