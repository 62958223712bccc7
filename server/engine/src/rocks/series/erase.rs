//! Drops the series data in which an erasure cannot look for rows, or which no sweep edits.

use super::slices::first_slice;
use super::sparse::KEYS_END;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use std::sync::atomic::Ordering;

impl RocksEngine {
    /// Empties the journal, and deletes what a crash in a seal or in a move of the blocks may have left.
    pub(in crate::rocks) fn drop_heads_for_erasure(&self) -> Result<(), EngineError> {
        let journal_end = self.journal_end();
        self.spill(true)?;
        let _editing = self.series.editing.lock();
        let unused = self.blocks_cf_if(!self.series.is_sparse.load(Ordering::Acquire));
        let retired = first_slice(*self.series.cycles().start());
        self.write(|batch| {
            batch.delete_range_cf(unused, &[][..], &KEYS_END[..]);
            batch.delete_range_cf(self.head_cf(), &[][..], &retired.to_be_bytes()[..]);
        })?;
        let mut journal = self.db.raw_iterator_cf(self.journal_cf());
        journal.seek_to_first();
        journal.status().map_err(|e| self.error(&e))?;
        if journal
            .key()
            .is_some_and(|first| *first < journal_end.to_be_bytes()[..])
        {
            return Err(EngineError::Invalid("its journal was not emptied".to_owned()));
        }
        Ok(())
    }
}
