//! Waiting until a peer has all of a tablet's writes, for a switchover (R22).

use super::Tablet;
use crate::error;
use std::sync::atomic::Ordering;
use tidemark_base::{RegionId, Result};

impl Tablet {
    /// Waits until schema `revision` is applied, and then until `peer` has acknowledged the writes made by then with
    /// nothing in quarantine. Later writes do not prolong the wait: an active-active table takes puts while it is
    /// fenced. Leader only. It has no timeout, so the caller must bound it.
    ///
    /// Fails with `NOT_LEADER`, `TABLET_SPLIT` or `REPLICA_STOPPED`; continue at the next leader or at the children.
    pub async fn wait_caught_up(&self, peer: RegionId, revision: u64) -> Result<()> {
        let shared = &self.inner.shared;
        let (mut states, mut leader) = (shared.watch_replication(), self.inner.group.watch_leader());
        let stopped = || error::stopped("the tablet is no longer running on this node");
        let mut target = None;
        loop {
            let state = states.borrow_and_update().clone();
            drop(leader.borrow_and_update());
            shared.check_not_retired()?;
            let leadership = self.inner.group.leadership();
            if !leadership.is_leader() {
                return Err(error::not_leader(&shared.descriptor, leadership.leader));
            }
            if state.schema_revision >= revision {
                let seq = *target.get_or_insert(state.last_rows_seq);
                if state.is_applied_by(peer, seq) {
                    return Ok(());
                }
                self.expedite(seq);
            }
            tokio::select! {
                biased;
                _ = self.inner.shutdown.cancelled() => return Err(stopped()),
                changed = states.changed() => changed.map_err(|_| stopped())?,
                changed = leader.changed() => changed.map_err(|_| stopped())?,
            }
        }
    }

    /// Tells this node's streams that a caller waits for the acknowledgement of feed record `seq`. They ship it and
    /// persist the acknowledgement without their usual delays.
    pub fn expedite(&self, seq: u64) {
        let shared = &self.inner.shared;
        if shared.expedited_seq.fetch_max(seq, Ordering::SeqCst) < seq {
            shared.wake_replication();
        }
    }

    /// The last feed record that streams must not delay: see [`Tablet::expedite`].
    pub fn expedited_seq(&self) -> u64 {
        self.inner.shared.expedited_seq.load(Ordering::SeqCst)
    }
}
