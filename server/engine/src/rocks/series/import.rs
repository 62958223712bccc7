//! Adds the blocks of an entry batch, as a copy or a restore brings them. `files` does the same for whole files.

use super::blocks::{BlockWriter, Place};
use super::runs::writer::RunWriter;
use super::store::SeriesEditor;
use crate::api::EngineError;
use crate::rocks::view::ReadMode;
use crate::series::directory::DirectoryEntry;
use crate::series::journal::{Write, Writes, for_each_write};
use crate::series::record_key::{partition_micros, row_family_prefix};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use tidemark_base::codec::Malformed;

/// The first part number of an imported block. A seal of the same cycle numbers its own from 0.
const IMPORTED_PART: u32 = 1 << 31;

impl SeriesEditor<'_> {
    /// Adds imported blocks to `batch` as sealed parts. One whose time block has a sealed part goes to `head` instead,
    /// so that a seal merges the two. Returns true if it starts a partition.
    pub(in crate::rocks) fn place_blocks(
        &mut self,
        imported: &Writes,
        batch: &mut rocksdb::WriteBatch,
        head: &mut Writes,
    ) -> Result<bool, EngineError> {
        self.store.imports.fetch_add(1, Ordering::Relaxed);
        self.discard_head_summary();
        let mut writes = Vec::new();
        let malformed = |e: Malformed| EngineError::Invalid(format!("invalid entry batch: {e}"));
        for_each_write(imported.bytes(), |write| writes.push(write)).map_err(malformed)?;
        let mut writer = BlockWriter::new(self);
        let mut blocks = self.reader().block_keys(ReadMode::Normal);
        let cycle = self.version().open_cycle;
        let mut runs = RunWriter::new(self);
        let mut placed = BTreeSet::new();
        let mut prefix = Vec::new();
        let mut block = Vec::new();
        for of_row_family in writes.chunk_by(|a, b| (a.row, a.family) == (b.row, b.family)) {
            let row_family = row_family_prefix(of_row_family[0].row, of_row_family[0].family);
            let listed = self.directory_entry(&row_family)?;
            for write @ &Write { start, family, .. } in of_row_family {
                let length = self.db.block_micros_of(family);
                let place = Place {
                    row_family: &row_family,
                    start,
                    partition_micros: partition_micros(length.unwrap_or(1)),
                    cycle,
                    may_be_shared: false,
                    is_late: false,
                };
                place.push_prefix(&mut prefix);
                let may_exist = listed.partition_at_or_before(start) == Some(place.partition());
                may_exist.then(|| blocks.seek(&prefix)).transpose()?;
                let exists = may_exist && blocks.key().is_some_and(|key| key.starts_with(&prefix));
                if exists || length.is_none() || !placed.insert((write.row, family, start)) {
                    head.push(*write);
                    continue;
                }
                write.header.clone_into(&mut block);
                block.extend_from_slice(write.body);
                writer.put(batch, place, IMPORTED_PART, &block).map_err(malformed)?;
                runs.discard(&place)?;
            }
        }
        runs.finish(batch)?;
        writer.finish(batch)
    }

    fn directory_entry(&self, row_family: &[u8]) -> Result<DirectoryEntry, EngineError> {
        let mut entry = DirectoryEntry::new();
        let stored = self.db.get_pinned_cf(self.db.directory_cf(), row_family);
        if let Some(stored) = stored.map_err(|e| self.db.error(&e))? {
            let added = entry.add_encoded(&stored);
            added.map_err(|e| self.db.corruption(format!("{e}: directory entry {row_family:02x?}")))?;
        }
        Ok(entry)
    }
}
