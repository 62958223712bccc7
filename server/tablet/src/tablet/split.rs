//! The tablet's API for splits: sealing it, and cloning its children (ADR 35).

use super::Tablet;
use crate::command::operation::seal::{self, Split};
use crate::propose::proposal::Proposal;
use tidemark_base::{Reason, Result};

impl Tablet {
    /// Commits the seal and returns once this replica has applied it. Leader only. From then on writes, remote batches
    /// and read barriers fail with `TABLET_SPLIT`. Succeeds on any replica that is already sealed.
    pub async fn seal(&self, split: &Split) -> Result<()> {
        let command = seal::encode(split);
        let proposal = |responder| Proposal::Encoded(command.clone(), responder);
        match self.propose_and_wait(command.len(), proposal).await {
            Err(error) if error.reason() != Reason::TabletSplit => Err(error),
            _ => Ok(()),
        }
    }

    /// True if this replica has applied the seal. [`Tablet::watch_replication`] reports the change.
    pub fn is_sealed(&self) -> bool {
        self.shared().is_sealed()
    }
}
