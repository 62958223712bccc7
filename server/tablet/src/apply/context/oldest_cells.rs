//! How [`ApplyContext`] keeps the tablet's [`OldestCells`] up to date as cells arrive (INV-172).

use super::ApplyContext;
use crate::apply::oldest_cells::{Mark, OldestCells};
use crate::apply::state::fault;
use tidemark_base::FamilyId;
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;

impl ApplyContext<'_> {
    pub(super) fn note_timestamp(&mut self, family: FamilyId, commit_ms: u64, timestamp: i64) {
        if let Some(schema) = &self.state.schema {
            let mark = Mark { commit_ms, timestamp };
            self.oldest_cells_changed |= self.state.oldest_cells.add(schema, family, mark);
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
        let common_ms = self.state.sync.synced_with_all(&schema.peers).ms();
        let now_ms = self.state.apply_state.hlc_max.ms();
        for (family, mark) in copied.marks() {
            let is_new = (had_rows || is_owner) && mark.commit_ms >= common_ms;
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
