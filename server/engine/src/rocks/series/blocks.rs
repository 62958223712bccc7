//! Adds blocks, for a seal or an import, together with what describes them: directory entries and partition records.

use super::partitions::{PartitionRecord, PartitionRecords, partition_key};
use super::store::SeriesEditor;
use crate::api::EngineError;
use crate::rocks::keys::Keys;
use crate::series::directory::DirectoryEntry;
use crate::series::limits::BLOCK_BYTES_TARGET;
use crate::series::lone_point::Packer;
use crate::series::parts::Parts;
use crate::series::record_key::{family_of, partition_start, push_block_prefix};
use crate::series::transfer::{BlockReader, Summary};
use crate::series::{is_block, segments_as_blocks};
use rocksdb::ColumnFamily;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::{FamilyId, Hlc};
use tidemark_runtime::mutant;

/// Where a block belongs.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) row_family: &'a [u8],
    pub(super) start: i64,
    pub(super) partition_micros: i64,
    pub(super) cycle: u64,
    /// False if the time block has no other sealed part.
    pub(super) may_be_shared: bool,
    /// The partition already had this time block or a later one, of any row.
    pub(super) is_late: bool,
}

impl<'a> Place<'a> {
    /// Returns the place from which to read a sealed time block.
    pub(super) fn of_sealed(row_family: &'a [u8], start: i64, partition_micros: i64) -> Place<'a> {
        Place {
            row_family,
            start,
            partition_micros,
            cycle: 0,
            may_be_shared: true,
            is_late: true,
        }
    }

    /// Replaces `out` with the common prefix of the time block's keys.
    pub(super) fn push_prefix(&self, out: &mut Vec<u8>) {
        push_block_prefix(out, self.row_family, self.partition(), self.start);
    }

    /// Replaces `parts` with the sealed parts of the time block.
    pub(super) fn read_sealed(&self, blocks: &mut Keys<'_>, parts: &mut Parts) -> Result<(), EngineError> {
        let mut prefix = Vec::new();
        self.push_prefix(&mut prefix);
        parts.clear();
        blocks.seek(&prefix)?;
        while let Some((_, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&prefix)) {
            parts.push(part);
            blocks.next()?;
        }
        Ok(())
    }

    /// What a block at this place adds to the record of its partition.
    pub(super) fn record(&self, summary: Summary) -> PartitionRecord {
        PartitionRecord {
            greatest_hlc: summary.greatest_hlc,
            timely_hlc: if self.is_late { Hlc::MIN } else { summary.greatest_hlc },
            newest_start: self.start,
            may_repeat: self.may_be_shared || !summary.increases,
            greatest_epoch: summary.greatest_commit_ts.epoch,
        }
    }

    pub(super) fn partition(&self) -> i64 {
        partition_start(self.start, self.partition_micros)
    }
}

/// Adds blocks to one batch, which its editor must write.
pub(super) struct BlockWriter<'a> {
    editor: &'a SeriesEditor<'a>,
    blocks_cf: &'a ColumnFamily,
    /// The row family that `entry` describes.
    row_family: Vec<u8>,
    entry: DirectoryEntry,
    records: PartitionRecords,
    reader: BlockReader,
    packer: Packer,
    buffer: Vec<u8>,
}

impl<'a> BlockWriter<'a> {
    pub(super) fn new(editor: &'a SeriesEditor<'a>) -> BlockWriter<'a> {
        BlockWriter {
            editor,
            blocks_cf: editor.blocks_cf(),
            row_family: Vec::new(),
            entry: DirectoryEntry::new(),
            records: BTreeMap::new(),
            reader: BlockReader::default(),
            packer: Packer::default(),
            buffer: Vec::new(),
        }
    }

    /// Adds a block or a point, as one part or, if it is large, as several from `first_part` on. Returns the number
    /// of the next part.
    pub(super) fn put(
        &mut self,
        batch: &mut rocksdb::WriteBatch,
        place: Place<'_>,
        first_part: u32,
        value: &[u8],
    ) -> Result<u32, Malformed> {
        if *place.row_family != self.row_family[..] {
            self.finish_row_family(batch);
            self.row_family.extend_from_slice(place.row_family);
        }
        self.entry.add_part(place.start, place.partition_micros, value)?;
        let summary = self.reader.summarize(value)?;
        if place.is_late {
            self.entry.add_late(place.start, summary.greatest_hlc);
        }
        let partition = (family_of(place.row_family), place.partition());
        self.add_record(partition, place.record(summary));
        let key = &mut self.buffer;
        place.push_prefix(key);
        key.extend_from_slice(&place.cycle.to_be_bytes());
        let packed = self.packer.pack(key, value)?;
        let mut put = |number: u32, part: &[u8]| {
            key.extend_from_slice(&number.to_be_bytes());
            batch.put_cf(self.blocks_cf, &key, part);
            key.truncate(key.len() - size_of::<u32>());
        };
        if value.len() <= BLOCK_BYTES_TARGET || !is_block(value) {
            put(first_part, packed);
            return Ok(first_part + 1);
        }
        let parts = segments_as_blocks(value)?;
        (first_part..).zip(&parts).for_each(|(n, part)| put(n, part));
        Ok(first_part + parts.len() as u32)
    }

    /// Extends the record of a partition.
    pub(super) fn add_record(&mut self, partition: (FamilyId, i64), added: PartitionRecord) {
        let record = self.records.entry(partition).or_insert(added);
        *record = record.union(added);
    }

    /// Completes the batch. Returns true if it starts a partition.
    pub(super) fn finish(mut self, batch: &mut rocksdb::WriteBatch) -> Result<bool, EngineError> {
        self.finish_row_family(batch);
        let db = self.editor.db;
        let mut has_new = false;
        for ((family, start), added) in std::mem::take(&mut self.records) {
            let key = partition_key(family, start);
            let stored = db.get_cf(db.state_cf(), &key).map_err(|e| db.error(&e))?;
            let stored = stored.map(|bytes| PartitionRecord::decode(&bytes)).transpose();
            let stored = stored.map_err(|e| db.corruption(format!("{e}: partition record {key:02x?}")))?;
            // The record outlives the blocks that a sweep has deleted.
            has_new |= stored.is_none() || !self.editor.version().partitions.contains(&(family, start));
            let record = stored.map_or(
                added,
                |stored| mutant!(PartitionRecordKept => stored, else stored.union(added)),
            );
            if stored != Some(record) {
                batch.put_cf(db.state_cf(), key, record.encode());
            }
        }
        Ok(has_new)
    }

    /// INV-68: a directory entry is in the same write as its blocks.
    fn finish_row_family(&mut self, batch: &mut rocksdb::WriteBatch) {
        self.buffer.clear();
        self.entry.encode(&mut self.buffer);
        if !self.buffer.is_empty() && !mutant!(SealSkipsDirectory) {
            batch.merge_cf(self.editor.db.directory_cf(), &self.row_family, &self.buffer);
        }
        self.entry.clear();
        self.row_family.clear();
    }
}
