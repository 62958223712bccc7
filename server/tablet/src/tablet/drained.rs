//! Waiting until a peer has all of a tablet's writes, for a switchover (R22).

use super::Tablet;
use crate::error;
use crate::peer::status::ReplicationState;
use std::sync::atomic::Ordering;
use tidemark_base::{RegionId, Result};

impl Tablet {
    /// True if this replica has applied schema `revision`, and `peer` has acknowledged every write up to now with
    /// nothing in quarantine. If that schema is fenced, no restricted write can follow. Always false once the tablet
    /// has split.
    pub fn is_drained(&self, peer: RegionId, revision: u64) -> bool {
        self.replication_state().is_drained(peer, revision) && !self.is_sealed()
    }

    /// Waits until [`Tablet::is_drained`]. Leader only. It has no timeout, so the caller must bound it.
    ///
    /// Fails with `NOT_LEADER`, `TABLET_SPLIT` or `TABLET_STOPPED`; continue at the next leader or at the children.
    pub async fn wait_drained(&self, peer: RegionId, revision: u64) -> Result<()> {
        let shared = &self.inner.shared;
        let (mut states, mut leader) = (shared.watch_replication(), self.inner.group.watch_leader());
        let stopped = || error::stopped("the tablet is no longer running on this node");
        loop {
            let state = states.borrow_and_update().clone();
            drop(leader.borrow_and_update());
            shared.check_not_sealed()?;
            let leadership = self.inner.group.leadership();
            if !leadership.is_leader() {
                return Err(error::not_leader(&shared.descriptor, leadership.leader));
            }
            if state.is_drained(peer, revision) {
                return Ok(());
            }
            self.expedite(state.last_rows_seq);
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

    /// The last feed record that streams must not delay: see [`Tablet::expedite`]. While the table is fenced, that is
    /// every write in `state`, since clients wait for the drain.
    pub fn expedited_seq(&self, state: &ReplicationState) -> u64 {
        let requested = self.inner.shared.expedited_seq.load(Ordering::SeqCst);
        let schema = self.schema();
        match schema.is_some_and(|schema| schema.writer.as_ref().is_some_and(|writer| writer.fenced)) {
            true => requested.max(state.last_rows_seq),
            false => requested,
        }
    }
}
