//! Drops the series data in which an erasure cannot look for rows, or which no sweep edits.

use super::sparse::KEYS_END;
use super::store::SeriesStore;
use super::version::first_slice;
use crate::api::EngineError;

impl SeriesStore {
    /// Empties the journal, and deletes what a crash in a seal or in a move of the blocks may have left.
    pub(in crate::rocks) fn drop_heads_for_erasure(&self) -> Result<(), EngineError> {
        let journal_end = self.journal_end();
        self.spill(true)?;
        let editor = self.edit();
        let unused = self.db.blocks_cf(!editor.version().is_sparse);
        let retired = first_slice(editor.version().oldest_cycle);
        self.db.write(|batch| {
            batch.delete_range_cf(unused, &[][..], &KEYS_END[..]);
            batch.delete_range_cf(self.db.head_cf(), &[][..], &retired.to_be_bytes()[..]);
        })?;
        let mut journal = self.db.raw_iterator_cf(self.db.journal_cf());
        journal.seek_to_first();
        journal.status().map_err(|e| self.db.error(&e))?;
        if journal
            .key()
            .is_some_and(|first| *first < journal_end.to_be_bytes()[..])
        {
            return Err(EngineError::Invalid("its journal was not emptied".to_owned()));
        }
        Ok(())
    }
}
