//! Computes a write while nothing else is proposed, so that no write can come between its read and its commit.

use super::Proposer;
use crate::error;
use crate::propose::proposal::{AppliedBatch, Derive, QueuedWrite, Responder, reply};
use futures::StreamExt;
use std::sync::atomic::Ordering;
use tidemark_base::{Error, Hlc, Result};
use tidemark_runtime::{Permit, spawn_blocking};

impl Proposer {
    /// Computes the write and submits it, with no other proposal in between.
    pub(super) async fn propose_derived(
        &mut self,
        term: u64,
        derive: Derive,
        responder: Responder<AppliedBatch>,
        permit: Permit,
    ) {
        debug_assert!(
            self.batcher.is_empty(),
            "a held write would come between the read and its commit"
        );
        match self.derive(term, derive).await {
            Ok(Some(write)) => {
                self.batcher.hold((write, responder, permit));
                self.submit_held(term).await;
            }
            Ok(None) => reply(responder, Ok(Default::default())),
            Err(error) => reply(responder, Err(error)),
        }
    }

    async fn derive(&mut self, term: u64, derive: Derive) -> Result<Option<QueuedWrite>> {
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
