//! Iterates over the entry column families of a tablet in key order.
//!
//! If all families use the default compression, one column family holds all entries and this is a thin wrapper around
//! one RocksDB iterator. Otherwise it merges several: row tombstones are in the first column family, and cells are in
//! the one for their family's codec.
//!
//! ```text
//! entries       r1/tomb   r1/a/x      r2/a/x          entry() = the smallest key over all iterators
//! entries.zstd       r1/b/x   r1/b/y       r2/b/x     next()  = advances every iterator positioned at that key
//! ```
//! An entry that was written again after a compression change is temporarily in two column families. The copies have
//! the same key and meaning, so only the one in the lowest column family is returned.

use super::tablet::RocksEngine;
use super::time_index::IndexedRows;
use super::watched::Watched;
use crate::api::EngineError;
use crate::read::iterator::EntryIterator;
use rocksdb::DBRawIterator;
use std::sync::atomic::Ordering;

/// A larger value exceeds the buffers that every scan is allowed (INV-131).
const SMALL_VALUE_BYTES_MAX: usize = 256 << 10;

impl RocksEngine {
    /// Records a value that is written or read, for [`crate::Maintenance::has_large_cells`].
    #[inline]
    pub(super) fn note_value(&self, value: &[u8]) {
        if value.len() > SMALL_VALUE_BYTES_MAX {
            self.has_large_cells.store(true, Ordering::Relaxed);
        }
    }
}

/// A merging iterator over one snapshot of the entry column families.
pub(super) struct CellIterator<'a> {
    engine: &'a RocksEngine,
    /// At least one, in column family order.
    iterators: Vec<Watched<'a>>,
    /// The column family index of each iterator.
    cf_indexes: Vec<usize>,
    /// The iterator positioned at the current entry; `None` at the end or after an error.
    at: Option<usize>,
    /// Bit `n` is set if iterator `n` is exhausted without error. Caching this saves an FFI call per step.
    ended: u8,
    /// The last move was backwards, so the other iterators must be repositioned before the next step.
    needs_reseek: bool,
    /// The rows that a read of a time range needs, if they are known.
    pub(super) indexed_rows: Option<Box<IndexedRows<'a>>>,
}

impl<'a> CellIterator<'a> {
    /// Takes (column family index, iterator) pairs in ascending order.
    pub(super) fn new(
        engine: &'a RocksEngine,
        iterators: impl Iterator<Item = (usize, DBRawIterator<'a>)>,
    ) -> CellIterator<'a> {
        let (cf_indexes, iterators) = iterators.map(|(index, iterator)| (index, Watched(iterator))).unzip();
        CellIterator {
            engine,
            iterators,
            cf_indexes,
            at: None,
            ended: 0,
            needs_reseek: false,
            indexed_rows: None,
        }
    }

    /// See [`IndexedRows::first_from`]. After a failure the read goes on without the index.
    pub(super) fn first_indexed_row(&mut self, from: &[u8]) -> Option<Vec<u8>> {
        let first = self.indexed_rows.as_mut()?.first_from(from).ok().flatten();
        if first.is_none() {
            self.indexed_rows = None;
        }
        first
    }

    fn select(&mut self, better: fn(&[u8], &[u8]) -> bool) {
        self.at = None;
        let mut best: Option<&[u8]> = None;
        for (index, iterator) in self.iterators.iter().enumerate() {
            if self.ended >> index & 1 == 1 {
                continue;
            }
            match iterator.key() {
                Some(key) if best.is_none_or(|best| better(key, best)) => {
                    best = Some(key);
                    self.at = Some(index);
                }
                Some(_) => {}
                // A failed iterator may hide a smaller key, so the iteration ends.
                None if iterator.status().is_err() => {
                    self.at = None;
                    return;
                }
                None => self.ended |= 1 << index,
            }
        }
    }

    fn select_least(&mut self) {
        self.needs_reseek = false;
        self.select(|key, best| key < best);
    }

    fn select_greatest(&mut self) {
        self.ended = 0;
        self.needs_reseek = self.iterators.len() > 1;
        self.select(|key, best| key > best);
    }
}

impl EntryIterator for CellIterator<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.iterators.iter_mut().for_each(|iterator| iterator.seek(key));
        self.ended = 0;
        self.select_least();
    }

    fn seek_before(&mut self, key: &[u8]) {
        // This seeks to at or before `key`, but a row prefix is never a complete key.
        self.iterators
            .iter_mut()
            .for_each(|iterator| iterator.seek_for_prev(key));
        self.select_greatest();
    }

    fn seek_last(&mut self) {
        self.iterators.iter_mut().for_each(|iterator| iterator.seek_to_last());
        self.select_greatest();
    }

    fn next(&mut self) {
        let Some(at) = self.at else { return };
        if let [only] = &mut self.iterators[..] {
            only.next();
            self.at = only.valid().then_some(0);
            return;
        }
        if self.needs_reseek {
            let key = self.iterators[at].key().map(<[u8]>::to_vec).unwrap_or_default();
            self.ended = 0;
            let others = self.iterators.iter_mut().enumerate().filter(|(index, _)| *index != at);
            others.for_each(|(_, iterator)| iterator.seek(&key));
        }
        for index in (0..self.iterators.len()).filter(|index| *index != at) {
            if self.iterators[index].key() == self.iterators[at].key() {
                self.iterators[index].next();
            }
        }
        self.iterators[at].next();
        self.select_least();
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        let (key, value) = self.iterators[self.at?].item()?;
        self.engine.note_value(value);
        Some((key, value))
    }

    fn status(&self) -> Result<(), EngineError> {
        let failed = self.iterators.iter().find_map(|iterator| iterator.status().err());
        failed.map_or(Ok(()), |e| Err(self.engine.db.error(&e)))
    }

    fn corruption(&self, message: String) -> EngineError {
        self.engine.db.corruption(message)
    }

    fn misplaced(&self, family: tidemark_base::FamilyId) -> bool {
        let Some(at) = self.at else { return false };
        // A duplicate in another column family is shadowed, but uses space until GC merges the copies.
        let key = self.iterators[at].key();
        let copies = self.iterators.iter().filter(|iterator| iterator.key() == key).count();
        copies > 1 || self.cf_indexes[at] != self.engine.db.cf_index_of(family)
    }
}
