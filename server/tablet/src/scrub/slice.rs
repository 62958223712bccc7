//! Digests of a slice of a tablet's visible cells, equal on all intact replicas.
//!
//! ```text
//! leader   proposes a compare command
//! apply    opens a cursor right after it, and continues
//! later    the leader asks each replica for the digest of that cursor
//! ```
//! Expiry is evaluated at the log time, so the cells are those that a conditional write at that index would see. They
//! depend on neither clocks nor garbage collection (INV-21). The slice's end follows from the cells alone.

use crate::command::operation::compare::{self, Compare};
use crate::command::response;
use crate::error;
use crate::propose::proposal::Proposal;
use crate::tablet::Tablet;
use futures::FutureExt;
use std::time::Duration;
use tidemark_base::resume::ResumeToken;
use tidemark_base::{Error, Result};
use tidemark_consensus::GroupStatus;
use tidemark_engine::Fingerprint;

/// How long a replica may take to apply the compare command.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

impl Tablet {
    /// Makes every replica take a snapshot of about `bytes_max` bytes of cells after `after`. Returns the log index for
    /// [`Tablet::slice_digest`]. Leader only.
    pub async fn begin_comparison(&self, after: Option<ResumeToken>, bytes_max: u64) -> Result<u64> {
        let command = compare::encode(&Compare { bytes_max, after });
        let proposed = self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder));
        response::decode_number(&proposed.await?)
    }

    /// Digests this replica's snapshot, once. `None` if it has none, because it lags or has restarted.
    pub async fn slice_digest(&self, index: u64) -> Result<Option<Fingerprint>> {
        let has_applied = |status: &GroupStatus| status.applied_index >= Some(index) || status.fault.is_some();
        let applied = self.group().wait(APPLY_TIMEOUT, "to apply a comparison", has_applied);
        let Some(digesting) = applied.await.ok().and_then(|_| self.shared().slices.take(index)) else {
            return Ok(None);
        };
        let memory = self.reserve_decoding().await;
        let digest = move || {
            let _memory = memory;
            digesting.now_or_never()
        };
        match tidemark_runtime::spawn_blocking(digest).await {
            Ok(digest) => digest.transpose(),
            Err(panic) if panic.is_panic() => Err(Error::internal(format!("a digest panicked: {panic}"))),
            Err(_) => Err(error::stopped("the node is stopping")),
        }
    }
}
