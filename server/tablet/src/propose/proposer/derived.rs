//! Computes a write while nothing else is proposed, so that no write can come between its read and its commit.

use super::Proposer;
use crate::error;
use crate::propose::proposal::{Derive, QueuedWrite};
use futures::StreamExt;
use std::sync::atomic::Ordering;
use tidemark_base::{Error, Hlc, Result};
use tidemark_runtime::spawn_blocking;

impl Proposer {
    /// The caller must submit the result before any other proposal.
    pub(super) async fn derive(&mut self, term: u64, derive: Derive) -> Result<Option<QueuedWrite>> {
        let (mut status, shutdown, shared) = (self.status.clone(), self.shutdown.clone(), self.shared.clone());
        let deposed = async move {
            let ended = status.wait_for(|status| !status.leader_ready || status.term != term);
            drop(shutdown.run_until_cancelled(ended).await);
        };
        self.batcher.cancel_request();
        let derived = async {
            while let Some(has_commit_ts) = self.in_flight.next().await {
                self.on_completed(has_commit_ts);
            }
            // A proposal that has ended without a result may still be applied.
            if Hlc(shared.assigned_hlc.load(Ordering::SeqCst)) > shared.replication().closed_hlc {
                return Err(error::queue_full(&shared.descriptor));
            }
            let batch = spawn_blocking(derive).await;
            batch.map_err(|error| Error::internal(format!("computing a write panicked: {error}")))?
        };
        let batch = tokio::select! {
            biased;
            () = deposed => return Err(error::not_leader(&shared.descriptor, None)),
            batch = derived => batch?,
        };
        Ok(batch.map(|batch| QueuedWrite {
            batch,
            request_id: None,
            partial_retries: false,
            commit_deadline_ms: None,
        }))
    }
}
