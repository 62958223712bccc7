//! How [`ApplyContext`] keeps the tablet's [`OldestCells`] up to date as cells arrive (INV-172).

use super::ApplyContext;
use crate::apply::oldest_cells::{Mark, OldestCells};
use crate::apply::state::fault;
use crate::sync::state::Agreement;
use tidemark_base::{ClusterVersion, FamilyId, RegionId, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;

impl ApplyContext<'_> {
    pub(super) fn note_timestamp(&mut self, family: FamilyId, commit_ms: u64, timestamp: i64) {
        if let Some(schema) = &self.state.schema {
            let mark = Mark { commit_ms, timestamp };
            self.oldest_cells_changed |= self.state.oldest_cells.add(schema, family, mark);
        }
    }

    /// Remembers how far the peers' writes have arrived, before a schema change that may end a link or begin a round.
    ///
    /// A round sends again many cells that the tablet already has, and those cells must not count as new.
    pub(crate) fn note_received_writes(&mut self, schema: &TableSchema) {
        // Until a round has ended, the feed brings new writes ahead of the older cells that the copy has yet to bring.
        if schema.versions.local < ClusterVersion::OLDEST_CELLS || self.state.sync.round.is_some() {
            return;
        }
        let replication = self.state.publish(0);
        for peer in &schema.peers {
            if self.state.sync.peer(*peer).common != Agreement::InStep {
                continue;
            }
            let received_ms = replication.received_hlc(*peer, &self.state.range).ms();
            self.state.oldest_cells.received_ms.insert(*peer, received_ms);
            self.oldest_cells_changed = true;
        }
    }

    /// Accounts for cells that a copy has brought.
    ///
    /// A rollup cannot have waited for the cells that a peer committed while the regions had no link, so those cells
    /// count as committed now. They keep their times if they fill an empty tablet for another region's table, as in a
    /// rebuild, because no rollup has read that tablet.
    pub(crate) fn note_copied_cells(&mut self, copied: &OldestCells) {
        let Some(schema) = &self.state.schema else {
            return;
        };
        let had_rows = self.state.sync.round.as_ref().is_some_and(|round| round.had_rows);
        let is_owner = schema
            .writer
            .as_ref()
            .is_some_and(|writer| writer.owner == schema.region);
        let received_from = |peer: &RegionId| self.state.oldest_cells.received_ms.get(peer).copied().unwrap_or(0);
        let received_ms = schema.peers.iter().map(received_from).min().unwrap_or(0);
        let now_ms = self.state.apply_state.hlc_max.ms();
        for (family, mark) in copied.marks() {
            let is_new = (had_rows || is_owner) && mark.commit_ms >= received_ms;
            let commit_ms = if is_new { now_ms } else { mark.commit_ms };
            self.note_timestamp(family, commit_ms, mark.timestamp);
        }
    }

    /// Accounts for cells that a repair has brought. This region may have lacked them, so they count as committed now.
    pub(crate) fn note_repaired_cells(&mut self, repaired: &OldestCells) {
        for (family, mark) in repaired.marks() {
            self.note_timestamp(family, self.state.apply_state.hlc_max.ms(), mark.timestamp);
        }
    }

    /// Summarizes the cells of an entry batch for the two methods above.
    pub(crate) fn oldest_cells_of(&self, entry_batch: &EntryBatch) -> Result<OldestCells, StateMachineFault> {
        match &self.state.schema {
            Some(schema) => OldestCells::of_entry_batch(schema, entry_batch).map_err(fault),
            None => Ok(OldestCells::default()),
        }
    }
}
