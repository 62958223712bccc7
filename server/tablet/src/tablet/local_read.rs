//! Decides whether a replica may serve a read with local or bounded consistency, which may be stale but must not be
//! partial.

use super::Tablet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_consensus::GroupStatus;

/// How long a read waits for the replica to apply what it knows to be committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl Tablet {
    /// The counterpart of [`Tablet::read_index`] for a read with bounded staleness (INV-130). Fails with `NO_QUORUM` if
    /// this replica cannot prove that it is recent enough, and with `TABLET_SPLIT` once it is retired.
    pub async fn check_bounded_read(&self) -> Result<()> {
        let confirmed = self.group().confirm_fresh().await;
        // INV-58: after the confirmation, which covers the retirement if the children had taken a write by then.
        self.shared().check_not_retired()?;
        match confirmed {
            Ok(()) if self.schema().is_some() => Ok(()),
            Ok(()) => Err(self.cannot_serve("is empty")),
            Err(error) => Err(self.cannot_serve(&format!("cannot confirm that it is up to date: {error}"))),
        }
    }

    /// The counterpart of [`Tablet::read_index`] that needs no other replica. Fails with `NO_QUORUM` while this one is
    /// empty or being filled, and with `TABLET_SPLIT` once it is retired.
    pub async fn check_local_read(&self) -> Result<()> {
        let (group, status) = (self.group(), self.group().status());
        let reject = |why: &str| Err(self.cannot_serve(why));
        if group.is_abstaining() {
            return reject("is being reseeded");
        }
        if !status.voters.contains(&status.node) {
            return reject("is still being filled");
        }
        // A new voter has the log, but may have applied little of it. A full disk pauses apply for an unknown time.
        let is_applied = |now: &GroupStatus| now.applied_index >= status.committed_index;
        if !is_applied(&status)
            && !self.shared().no_space.load(Ordering::Relaxed)
            && group.wait(APPLY_TIMEOUT, "to apply", is_applied).await.is_err()
        {
            return reject("is still applying its log");
        }
        match self.schema() {
            Some(_) => self.shared().check_not_retired(),
            None => reject("is empty"),
        }
    }

    /// The error that sends a read to another replica.
    fn cannot_serve(&self, why: &str) -> Error {
        let message = format!("the replica on {} {why}", self.group().status().node);
        Error::new(ErrorKind::NotLeader, Reason::NoQuorum, message).object(self.descriptor().to_string())
    }
}
