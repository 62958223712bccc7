//! How [`ApplyContext`] keeps the tablet's [`Arrivals`] up to date as cells arrive (INV-172).

use super::ApplyContext;
use crate::apply::arrivals::{Arrival, Arrivals};
use crate::apply::state::fault;
use crate::sync::state::Agreement;
use tidemark_base::{ClusterVersion, FamilyId, RegionId, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;

impl ApplyContext<'_> {
    /// Accounts for a cell of a local write or of a peer's write.
    pub(super) fn note_timestamp(&mut self, family: FamilyId, commit_ms: u64, timestamp: i64) {
        // A peer's write can arrive long after its commit.
        let arrived_ms = commit_ms.max(self.state.apply_state.hlc_max.ms());
        self.note_arrival(family, &Arrival::of_cell(timestamp, arrived_ms));
    }

    fn note_arrival(&mut self, family: FamilyId, arrival: &Arrival) {
        if let Some(schema) = &self.state.schema {
            self.arrivals_changed |= self.state.arrivals.add(schema, family, arrival);
        }
    }

    /// Remembers how far the peers' writes have arrived, before a schema change that may end a link or begin a round.
    ///
    /// A round sends again many cells that the tablet already has, and those cells must not count as new.
    pub(crate) fn note_received_writes(&mut self, schema: &TableSchema) {
        // Until a round has ended, the feed brings new writes ahead of the older cells that the copy has yet to bring.
        if schema.versions.local < ClusterVersion::ARRIVALS || self.state.sync.round.is_some() {
            return;
        }
        let replication = self.state.publish(0);
        for peer in &schema.peers {
            if self.state.sync.peer(*peer).common != Agreement::InStep {
                continue;
            }
            let received_ms = replication.received_hlc(*peer, &self.state.range).ms();
            self.state.arrivals.received_ms.insert(*peer, received_ms);
            self.arrivals_changed = true;
        }
    }

    /// Accounts for cells that a copy has brought.
    ///
    /// A rollup cannot have waited for the cells that a peer committed while the regions had no link, so those cells
    /// arrive now. They keep their commit times if they fill an empty tablet for another region's table, as in a
    /// rebuild, because no rollup has read that tablet.
    pub(crate) fn note_copied_cells(&mut self, copied: &Arrivals) {
        let Some(schema) = &self.state.schema else {
            return;
        };
        let had_rows = self.state.sync.round.as_ref().is_some_and(|round| round.had_rows);
        let is_owner = schema
            .writer
            .as_ref()
            .is_some_and(|writer| writer.owner == schema.region);
        let received_from = |peer: &RegionId| self.state.arrivals.received_ms.get(peer).copied().unwrap_or(0);
        let received_ms = schema.peers.iter().map(received_from).min().unwrap_or(0);
        let now_ms = self.state.apply_state.hlc_max.ms();
        for (family, mut arrival) in copied.all() {
            let is_new = (had_rows || is_owner) && arrival.arrived_ms >= received_ms;
            if is_new {
                arrival.arrived_ms = arrival.arrived_ms.max(now_ms);
            }
            self.note_arrival(family, &arrival);
        }
    }

    /// Accounts for cells that a repair has brought. This region may have lacked them, so they arrive now.
    pub(crate) fn note_repaired_cells(&mut self, repaired: &Arrivals) {
        for (family, mut arrival) in repaired.all() {
            arrival.arrived_ms = arrival.arrived_ms.max(self.state.apply_state.hlc_max.ms());
            self.note_arrival(family, &arrival);
        }
    }

    /// Summarizes the cells of an entry batch for the two methods above.
    pub(crate) fn arrivals_of(&self, entry_batch: &EntryBatch) -> Result<Arrivals, StateMachineFault> {
        match &self.state.schema {
            Some(schema) => Arrivals::of_entry_batch(schema, entry_batch).map_err(fault),
            None => Ok(Arrivals::default()),
        }
    }
}
