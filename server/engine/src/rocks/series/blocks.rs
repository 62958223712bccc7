//! Adds blocks, for a seal or an import, together with what describes them: directory entries and partition records.
//!
//! ```text
//! partition record := greatest HLC u64 | the same without late parts u64 | start of the newest time block i64
//!                     | a timestamp may repeat u8 | greatest epoch u32
//! ```
//! A record covers every block that was ever added to its partition (INV-108). A backup or a copy that needs only later
//! cells does not read the partition, and neither does a search for overwritten cells if no timestamp repeats. If
//! only late parts are newer, it reads the rows whose directory entries list them. So does a read under a tombstone.

use super::keys::Keys;
use super::runs::RunWriter;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::PARTITION_PREFIX;
use crate::rocks::view::ReadMode;
use crate::series::directory::DirectoryEntry;
use crate::series::journal::{Write, Writes, for_each_write};
use crate::series::limits::BLOCK_BYTES_TARGET;
use crate::series::lone_point::Packer;
use crate::series::parts::Parts;
use crate::series::record_key::{
    family_of, parse_partition, partition_micros, partition_prefix, partition_start, push_block_prefix,
    row_family_prefix,
};
use crate::series::transfer::{BlockReader, Summary};
use crate::series::{is_block, segments_as_blocks};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{FamilyId, Hlc};
use tidemark_runtime::mutant;

/// The first part number of an imported block. A seal of the same cycle numbers its own from 0.
const IMPORTED_PART: u32 = 1 << 31;

/// The key of a partition's record in the state keyspace.
pub(super) fn partition_key(family: FamilyId, start: i64) -> Vec<u8> {
    [&[PARTITION_PREFIX][..], &partition_prefix(family, start)].concat()
}

/// What is known about a partition without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PartitionRecord {
    pub(super) greatest_hlc: Hlc,
    /// Without the parts that a directory entry lists as late.
    pub(super) timely_hlc: Hlc,
    pub(super) newest_start: i64,
    /// False if no row has two points with one timestamp.
    pub(super) may_repeat: bool,
    pub(super) greatest_epoch: u32,
}

/// The records by family and start.
pub(super) type PartitionRecords = BTreeMap<(FamilyId, i64), PartitionRecord>;

impl PartitionRecord {
    /// The record of one block.
    pub(super) fn of(place: &Place<'_>, summary: Summary) -> PartitionRecord {
        PartitionRecord {
            greatest_hlc: summary.greatest_hlc,
            timely_hlc: if place.is_late { Hlc::MIN } else { summary.greatest_hlc },
            newest_start: place.start,
            may_repeat: place.may_be_shared || !summary.increases,
            greatest_epoch: summary.greatest_commit_ts.epoch,
        }
    }

    /// True if the row with this directory entry may have a commit at or after `hlc` in the partition at `start`.
    pub(super) fn has_changed(&self, (entry, start): (&DirectoryEntry, i64), hlc: Hlc) -> bool {
        self.timely_hlc >= hlc || (self.greatest_hlc >= hlc && entry.has_late(start, hlc))
    }

    pub(super) fn union(self, other: PartitionRecord) -> PartitionRecord {
        PartitionRecord {
            greatest_hlc: self.greatest_hlc.max(other.greatest_hlc),
            timely_hlc: self.timely_hlc.max(other.timely_hlc),
            newest_start: self.newest_start.max(other.newest_start),
            may_repeat: self.may_repeat || other.may_repeat,
            greatest_epoch: self.greatest_epoch.max(other.greatest_epoch),
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let words = [
            self.greatest_hlc.0,
            self.timely_hlc.0,
            self.newest_start.cast_unsigned(),
        ]
        .map(u64::to_le_bytes);
        let epoch = self.greatest_epoch.to_le_bytes();
        [words.as_flattened(), &[u8::from(self.may_repeat)], &epoch].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<PartitionRecord, Malformed> {
        let mut r = Reader::new(bytes);
        Ok(PartitionRecord {
            greatest_hlc: Hlc(r.u64()?),
            timely_hlc: Hlc(r.u64()?),
            newest_start: r.i64()?,
            may_repeat: r.u8()? != 0,
            greatest_epoch: u32::from_le_bytes(r.array()?),
        })
    }
}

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
    /// For reading a time block.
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

    pub(super) fn partition(&self) -> i64 {
        partition_start(self.start, self.partition_micros)
    }
}

/// Adds blocks to batches. Its user holds the editing lock from the first block of a batch until that is written.
pub(super) struct BlockWriter<'a> {
    engine: &'a RocksEngine,
    /// The row family that `entry` describes.
    row_family: Vec<u8>,
    entry: DirectoryEntry,
    records: PartitionRecords,
    reader: BlockReader,
    packer: Packer,
    buffer: Vec<u8>,
}

impl<'a> BlockWriter<'a> {
    pub(super) fn new(engine: &'a RocksEngine) -> BlockWriter<'a> {
        BlockWriter {
            engine,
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
        (place, first_part): (Place<'_>, u32),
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
        self.add_record(partition, PartitionRecord::of(&place, summary));
        let key = &mut self.buffer;
        place.push_prefix(key);
        key.extend_from_slice(&place.cycle.to_be_bytes());
        let packed = self.packer.pack(key, value)?;
        let mut put = |number: u32, part: &[u8]| {
            key.extend_from_slice(&number.to_be_bytes());
            batch.put_cf(self.engine.blocks_cf(), &key, part);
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

    /// Completes a batch. Returns true if it starts a partition.
    pub(super) fn finish(&mut self, batch: &mut rocksdb::WriteBatch) -> Result<bool, EngineError> {
        self.finish_row_family(batch);
        let (engine, mut has_new) = (self.engine, false);
        for ((family, start), added) in std::mem::take(&mut self.records) {
            let key = partition_key(family, start);
            let stored = engine
                .db
                .get_cf(engine.state_cf(), &key)
                .map_err(|e| engine.error(&e))?;
            let stored = stored.map(|bytes| PartitionRecord::decode(&bytes)).transpose();
            let stored = stored.map_err(|e| engine.corruption(format!("{e}: partition record {key:02x?}")))?;
            // The record outlives the blocks that a sweep has deleted.
            has_new |= stored.is_none() || !engine.series.partitions.load().contains(&(family, start));
            let record = stored.map_or(
                added,
                |stored| mutant!(PartitionRecordKept => stored, else stored.union(added)),
            );
            if stored != Some(record) {
                batch.put_cf(engine.state_cf(), key, record.encode());
            }
        }
        Ok(has_new)
    }

    /// INV-68: a directory entry is in the same write as its blocks.
    fn finish_row_family(&mut self, batch: &mut rocksdb::WriteBatch) {
        self.buffer.clear();
        self.entry.encode(&mut self.buffer);
        if !self.buffer.is_empty() && !mutant!(SealSkipsDirectory) {
            batch.merge_cf(self.engine.directory_cf(), &self.row_family, &self.buffer);
        }
        self.entry.clear();
        self.row_family.clear();
    }
}

impl RocksEngine {
    pub(super) fn partition_records(&self) -> Result<PartitionRecords, EngineError> {
        let records = self.scan_state(&[PARTITION_PREFIX], &[], usize::MAX)?;
        let parse = |(key, value): &(bytes::Bytes, bytes::Bytes)| {
            Ok((parse_partition(&key[1..])?, PartitionRecord::decode(value)?))
        };
        let records = records.iter().map(parse).collect::<Result<_, Malformed>>();
        records.map_err(|e| self.corruption(format!("{e}: a partition record")))
    }

    /// The start and size of each partition that may have a commit after `hlc`, newest first.
    pub(in crate::rocks) fn changed_partitions(&self, hlc: Hlc) -> Result<Vec<(i64, u64)>, EngineError> {
        let mut sizes: BTreeMap<i64, u64> = BTreeMap::new();
        for ((family, start), record) in self.partition_records()? {
            if record.timely_hlc > hlc {
                *sizes.entry(start).or_default() += self.partition_bytes(family, start);
            }
        }
        Ok(sizes.into_iter().rev().collect())
    }

    /// Adds imported blocks to `batch` as sealed parts. One whose time block has a sealed part goes to `head` instead,
    /// so that a seal merges the two. Returns true if it starts a partition. The caller holds the editing lock.
    pub(in crate::rocks) fn place_blocks(
        &self,
        imported: &Writes,
        batch: &mut rocksdb::WriteBatch,
        head: &mut Writes,
    ) -> Result<bool, EngineError> {
        self.series.imports.fetch_add(1, Ordering::Relaxed);
        let mut writes = Vec::new();
        let malformed = |e: Malformed| EngineError::Invalid(format!("invalid entry batch: {e}"));
        for_each_write(imported.bytes(), |write| writes.push(write)).map_err(malformed)?;
        let (mut writer, mut blocks) = (BlockWriter::new(self), self.block_keys(ReadMode::Normal));
        let mut runs = RunWriter::new(self);
        let (mut placed, mut prefix, mut block) = (BTreeSet::new(), Vec::new(), Vec::new());
        for of_row_family in writes.chunk_by(|a, b| (a.row, a.family) == (b.row, b.family)) {
            let row_family = row_family_prefix(of_row_family[0].row, of_row_family[0].family);
            let listed = self.directory_entry(&row_family)?;
            for write @ &Write { start, family, .. } in of_row_family {
                let length = self.block_micros_of(family);
                let place = Place {
                    row_family: &row_family,
                    start,
                    partition_micros: partition_micros(length.unwrap_or(1)),
                    cycle: *self.series.cycles().end(),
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
                writer.put(batch, (place, IMPORTED_PART), &block).map_err(malformed)?;
                runs.discard(&place)?;
            }
        }
        runs.finish(batch);
        writer.finish(batch)
    }

    fn directory_entry(&self, row_family: &[u8]) -> Result<DirectoryEntry, EngineError> {
        let mut entry = DirectoryEntry::new();
        let stored = self.db.get_pinned_cf(self.directory_cf(), row_family);
        if let Some(stored) = stored.map_err(|e| self.error(&e))? {
            let added = entry.add_encoded(&stored);
            added.map_err(|e| self.corruption(format!("{e}: directory entry {row_family:02x?}")))?;
        }
        Ok(entry)
    }
}
