//! Handles the messages of an incoming snapshot, verifies it, and passes it to openraft for installation.
//!
//! openraft cannot reject a snapshot once it has it, so everything that can be wrong with one is checked before.

use crate::adapter::types;
use crate::error::HandleError;
use crate::group::Group;
use crate::snapshot::receive::{self, Received};
use crate::snapshot::{Outcome, SnapshotError, blocking};
use crate::state_machine::VerifyError;
use crate::transport::{MessageKind, RaftMessage};
use bytes::Bytes;
use tidemark_runtime::mutant;

impl Group {
    pub(super) async fn handle_snapshot(&self, message: RaftMessage) -> Result<Bytes, HandleError> {
        let group = self.clone();
        let handled = match message.kind {
            MessageKind::SnapshotEnd => self.end_transfer(message.body).await.map(|outcome| outcome.encode()),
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
        // flag first and then abandons the incoming transfer.
        if let Some(reason) = self.stop_reason() {
            return Err(SnapshotError::Rejected(reason));
        }
        match message.kind {
            MessageKind::SnapshotOffer => receiver.offer(message.body).map(|()| Bytes::new()),
            _ => Ok(Bytes::copy_from_slice(&receiver.begin(message.body)?.to_le_bytes())),
        }
    }

    async fn end_transfer(&self, body: Bytes) -> Result<Outcome, SnapshotError> {
        let inner = self.inner.clone();
        let (received, verified) = blocking(move || {
            let received = inner.receiver.lock().end(body)?;
            received.sync()?;
            let verified = inner.machine.verify(&received.files);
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
        let snapshot = openraft::Snapshot {
            meta,
            snapshot: received.files.clone(),
        };
        let installed = self.inner.raft.install_full_snapshot(received.vote, snapshot).await;
        let response = installed.map_err(|fatal| SnapshotError::Rejected(fatal.to_string()))?;
        if response.vote == received.vote {
            self.inner.snapshots.metrics.received.completed.inc();
            tracing::info!(
                group = %self.inner.id, sender = %received.sender, index = received.files.index(),
                bytes = received.bytes, "snapshot installed"
            );
        }
        Ok(Outcome::Installed(types::vote(&response.vote)))
    }
}
