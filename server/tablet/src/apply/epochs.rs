//! What a tablet remembers about the epochs of its row entries, and the epoch rules of apply (R2, R12, ADR 50).

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::fence;
use crate::peer::cursor::Cursor;
use std::collections::BTreeMap;
use tidemark_base::{CommitTs, RegionId, Result, TableSchema, WriteKind};

impl TabletState {
    /// The epoch of local commit timestamps.
    pub(crate) fn epoch(&self) -> u32 {
        self.schema.as_ref().map_or(0, |schema| schema.epoch)
    }

    /// The greatest epoch of the stored entries and of the records received over the current links.
    pub(crate) fn greatest_epoch(&self) -> u32 {
        let received = self.cursors.values().map(Cursor::greatest_epoch);
        received.fold(self.apply_state.entries.epoch, u32::max)
    }

    /// For each peer, the epoch before which it and this tablet have all of each other's records.
    pub(crate) fn peer_epochs(&self) -> BTreeMap<RegionId, u32> {
        let mut epochs: BTreeMap<RegionId, u32> = self.acks.iter().map(|(peer, ack)| (*peer, ack.epoch)).collect();
        for (stream, cursor) in &self.cursors {
            let epoch = epochs.entry(stream.region).or_default();
            *epoch = cursor.applied_epoch.min(*epoch);
        }
        epochs
    }

    /// Accounts for a row entry.
    pub(crate) fn record_entry(&mut self, commit_ts: CommitTs) {
        let is_older = commit_ts.epoch < self.epoch();
        let bounds = &mut self.apply_state.entries;
        bounds.epoch = bounds.epoch.max(commit_ts.epoch);
        bounds.hlc = bounds.hlc.max(commit_ts.hlc);
        if is_older {
            bounds.older_hlc = bounds.older_hlc.max(commit_ts.hlc);
        }
    }

    /// The epoch in which the tablet commits once it has applied `schema`. It never decreases (INV-20).
    ///
    /// A tablet without peers will not learn of a later epoch any more. If it holds entries of one, it continues in
    /// that epoch: otherwise it would either stay fenced or order new writes below those entries.
    pub(crate) fn epoch_under(&self, schema: &TableSchema) -> u32 {
        let epoch = schema.epoch.max(self.epoch());
        if schema.peers.is_empty() {
            epoch.max(self.apply_state.entries.epoch)
        } else {
            epoch
        }
    }
}

impl ApplyContext<'_> {
    /// Fails unless a client write with this commit timestamp may be applied now (INV-76).
    pub(crate) fn check_fence(&self, kind: WriteKind, commit_ts: CommitTs) -> Result<()> {
        let schema = self.schema()?;
        fence::check_apply(&schema, self.state.greatest_epoch(), kind, commit_ts.epoch)
    }

    /// `commit_ts` in the tablet's epoch. The leader may have assigned it while a new epoch was still in flight, and
    /// the feed must not return to an earlier one (INV-20).
    pub(crate) fn in_current_epoch(&self, commit_ts: CommitTs) -> CommitTs {
        CommitTs {
            epoch: self.state.epoch(),
            ..commit_ts
        }
    }
}
