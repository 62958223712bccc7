//! Deletes replicas: entirely if the tablet is gone, and down to a tombstone if it lives on elsewhere.

use super::{TABLET_TIMEOUT, TabletRegistry};
use tidemark_base::TabletId;
use tracing::{info, warn};

impl TabletRegistry {
    /// Deletes everything of a dropped tablet.
    pub(super) async fn destroy(&self, id: TabletId) {
        self.stop(id).await;
        // Remove the files first: as long as the group's log exists, a later round retries.
        if !self.remove_files(id).await {
            return;
        }
        // On a full disk the log records this later, possibly after the next tablet's files have been removed.
        match tokio::time::timeout(TABLET_TIMEOUT, self.deps.host.destroy_group(id.group())).await {
            Ok(Ok(())) => info!(tablet = %id, "tablet removed"),
            Ok(Err(e)) => warn!(tablet = %id, error = %e, "cannot remove the Raft log of a dropped tablet"),
            Err(_) => info!(tablet = %id, "tablet removed; Raft log cleanup deferred until disk space is available"),
        }
    }

    /// Deletes a replica that has moved away. The tombstone remains, because the replica may return (INV-55).
    pub(super) async fn vacate(&self, id: TabletId) {
        // A lagging view may show the time between a move away and the move back. Any other replica can be refilled,
        // but a leader may be the only one.
        if let Some(tablet) = self.get(id).filter(|tablet| tablet.is_leader())
            && tablet.group().read_index().await.is_ok()
        {
            return;
        }
        self.stop(id).await;
        let has_log = self.deps.host.log().state(id.group()).last.is_some();
        // The log goes first: a purged log cannot be opened without its engine.
        if has_log {
            let reset = tokio::time::timeout(TABLET_TIMEOUT, self.deps.host.reset_group(id.group())).await;
            if !matches!(reset, Ok(Ok(()))) {
                return info!(tablet = %id, ?reset, "the Raft log of a moved replica is not reset yet; will retry");
            }
        }
        if self.remove_files(id).await {
            self.vacated.lock().insert(id);
            if has_log {
                info!(tablet = %id, "replica removed after its move");
            }
        }
    }

    pub(super) async fn stop(&self, id: TabletId) {
        let running = self.running.write().remove(&id);
        if let Some(tablet) = running
            && tokio::time::timeout(TABLET_TIMEOUT, tablet.stop()).await.is_err()
        {
            info!(tablet = %id, "timed out stopping a replica; removing it anyway");
        }
    }

    /// Returns true on success.
    async fn remove_files(&self, id: TabletId) -> bool {
        self.forget_damage(id);
        let removed = self.with_files(move |files| files.destroy(id)).await;
        match &removed {
            Ok(()) => drop(self.stored.lock().remove(&id)),
            Err(error) => warn!(tablet = %id, %error, "cannot remove the files of a replica; will retry"),
        }
        removed.is_ok()
    }
}
