//! Builds the files on the leader.
//!
//! A block stays in the entry batch if the caller says so, if it does not lie within one time block of a series family,
//! or if its partition gets too little for a file.

use super::index::PartitionFile;
use crate::api::{BlockFiles, BuiltFile, CancelCheck, EngineError, InlineCheck};
use crate::entry_batch::EntryBatch;
use crate::key;
use crate::rocks::error::{self, io};
use crate::rocks::series::blocks::Place;
use crate::rocks::series::partitions::partition_records;
use crate::rocks::series::store::SeriesStore;
use crate::rocks::view::ReadMode;
use crate::series::additions::subtract;
use crate::series::directory::DirectoryEntry;
use crate::series::limits::{BLOCK_BYTES_TARGET, CELLS_MAX};
use crate::series::lone_point::Packer;
use crate::series::parts::Parts;
use crate::series::record_key::{family_of, partition_micros, row_family_prefix, time_block};
use crate::series::segments_as_blocks;
use crate::series::transfer::{BlockCutter, Summary};
use bytes::Bytes;
use rocksdb::SstFileWriter;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidemark_base::codec::{Malformed, put_slice, put_varint};
use tidemark_base::{CommitTs, FamilyId};
use xxhash_rust::xxh3::Xxh3;

/// Each file takes several syncs on each replica, and the tablet's writes wait behind its entry.
const FILES_PER_ENTRY_MAX: usize = 32;
/// An entry batch that extends more partitions than this has few rows, as from an old backup. Many more like it will
/// follow, so its files must be larger by this factor.
const EXTENDED_PARTITIONS_MAX: usize = 8;
const SCATTERED_FACTOR: usize = 16;

/// A block that may go into a file.
struct Block {
    /// The positions of the records that it stands for.
    records: Vec<usize>,
    row_family: Vec<u8>,
    start: i64,
    partition_micros: i64,
    data: Bytes,
    summary: Summary,
    /// The first and the last commit timestamp of each stretch of points from one epoch and region.
    origins: Vec<[CommitTs; 2]>,
    /// The time block has other parts.
    is_shared: bool,
}

impl Block {
    fn place(&self) -> Place<'_> {
        Place {
            may_be_shared: self.is_shared,
            is_late: false,
            ..Place::of_sealed(&self.row_family, self.start, self.partition_micros)
        }
    }

    fn partition(&self) -> (FamilyId, i64) {
        (family_of(&self.row_family), self.place().partition())
    }

    /// Orders the blocks of a partition like their keys.
    fn key(&self) -> (&[u8], Reverse<i64>) {
        (&self.row_family, Reverse(self.start))
    }

    fn replace(&mut self, data: Bytes, cutter: &mut BlockCutter) -> Result<(), Malformed> {
        self.summary = cutter.summarize(&data)?;
        self.data = data;
        Ok(())
    }
}

fn invalid(error: Malformed) -> EngineError {
    EngineError::Invalid(format!("invalid entry batch: {error}"))
}

impl SeriesStore {
    /// Implements [`crate::Engine::build_files`].
    pub(in crate::rocks) fn build_block_files(
        &self,
        entry_batch: &EntryBatch,
        stays_inline: InlineCheck<'_>,
        should_continue: CancelCheck<'_>,
    ) -> Result<(EntryBatch, Vec<BlockFiles>), EngineError> {
        let mut removed = Vec::new();
        let mut partitions = Vec::new();
        for blocks in self
            .blocks_by_partition(entry_batch, stays_inline, should_continue)?
            .into_values()
        {
            let blocks = self.keep_new(merge_parts(blocks).map_err(invalid)?, &mut removed, should_continue)?;
            if !blocks.is_empty() {
                partitions.push(blocks);
            }
        }
        if partitions.is_empty() && removed.is_empty() {
            return Ok((entry_batch.clone(), Vec::new()));
        }
        let mut bytes_min = self.db.shared.settings.file_bytes_min;
        if partitions.len() > EXTENDED_PARTITIONS_MAX {
            let known = partition_records(&self.db)?;
            let extended = partitions
                .iter()
                .filter(|blocks| known.contains_key(&blocks[0].partition()));
            if extended.count() > EXTENDED_PARTITIONS_MAX {
                bytes_min *= SCATTERED_FACTOR;
            }
        }
        partitions.retain(|blocks| blocks.iter().map(|block| block.data.len()).sum::<usize>() >= bytes_min);
        removed.extend(partitions.iter().flatten().flat_map(|block| &block.records));
        removed.sort_unstable();
        let entries = partitions.chunks(FILES_PER_ENTRY_MAX);
        let files = entries.map(|partitions| self.write_files(partitions, should_continue));
        Ok((entry_batch.without(&removed), files.collect::<Result<_, _>>()?))
    }

    fn blocks_by_partition(
        &self,
        entry_batch: &EntryBatch,
        stays_inline: InlineCheck<'_>,
        should_continue: CancelCheck<'_>,
    ) -> Result<BTreeMap<(FamilyId, i64), Vec<Block>>, EngineError> {
        let (mut partitions, mut cutter) = (BTreeMap::<_, Vec<Block>>::new(), BlockCutter::default());
        let visited = entry_batch.try_blocks(|position, record, data| {
            let Some(length) = self.db.block_micros_of(record.family) else {
                return Ok(());
            };
            let mut origins: Vec<[CommitTs; 2]> = Vec::new();
            let summary = cutter
                .reader
                .summarize_with(&data, |commit_ts| match origins.last_mut() {
                    Some([first, last]) if (first.epoch, first.region) == (commit_ts.epoch, commit_ts.region) => {
                        *first = commit_ts.min(*first);
                        *last = commit_ts.max(*last);
                    }
                    _ => origins.push([commit_ts; 2]),
                })?;
            let start = time_block(summary.first, length);
            let is_inline = origins.iter().flatten().any(|bound| stays_inline(record.row, *bound));
            if is_inline || start != time_block(summary.last, length) || !should_continue() {
                return Ok(());
            }
            let block = Block {
                records: vec![position],
                row_family: row_family_prefix(&key::row_prefix(record.row), record.family),
                start,
                partition_micros: partition_micros(length),
                data,
                summary,
                origins,
                is_shared: false,
            };
            partitions.entry(block.partition()).or_default().push(block);
            Ok(())
        });
        visited.map_err(invalid)?;
        Ok(partitions)
    }

    /// Removes the entries that are sealed here, so that a repeated import does not store them twice. Adds the records
    /// of which nothing is left to `removed`.
    fn keep_new(
        &self,
        blocks: Vec<Block>,
        removed: &mut Vec<usize>,
        should_continue: CancelCheck<'_>,
    ) -> Result<Vec<Block>, EngineError> {
        let (mut keys, mut stored) = (self.block_keys(ReadMode::Bulk), Parts::default());
        let (mut cutter, mut kept) = (BlockCutter::default(), Vec::with_capacity(blocks.len()));
        for mut block in blocks {
            if !should_continue() {
                return Err(EngineError::Cancelled);
            }
            block.place().read_sealed(&mut keys, &mut stored)?;
            if stored.len() > 0 {
                let Some(new) = subtract(&mut cutter.merger, &block.data, &stored).map_err(invalid)? else {
                    removed.append(&mut block.records);
                    continue;
                };
                block.replace(new, &mut cutter).map_err(invalid)?;
                block.is_shared = true;
            }
            kept.push(block);
        }
        Ok(kept)
    }

    /// The files of one log entry.
    fn write_files(
        &self,
        partitions: &[Vec<Block>],
        should_continue: CancelCheck<'_>,
    ) -> Result<BlockFiles, EngineError> {
        let (mut built, mut index) = (BlockFiles::default(), Vec::new());
        let mut blocks = Vec::from_iter(partitions.iter().flatten());
        put_varint(&mut index, blocks.iter().map(|block| block.summary.cells as u64).sum());
        put_varint(&mut index, partitions.len() as u64);
        for blocks in partitions {
            let (file, described) = self.write_file(blocks, should_continue)?;
            described.put(&mut index);
            built.files.push(file);
            built.families.push(described.partition.0);
        }
        built.families.dedup();
        for bound in blocks.iter().flat_map(|block| &block.origins).flatten() {
            built.origins.add(*bound);
        }
        blocks.sort_by_key(|block| &block.row_family);
        put_row_families(&mut index, &blocks, should_continue).map_err(invalid)?;
        let bytes = lz4_flex::block::compress_prepend_size(&index).into();
        built.files.insert(0, BuiltFile { bytes, path: None });
        Ok(built)
    }

    /// Writes the sorted blocks of one partition, of which there is at least one.
    fn write_file(
        &self,
        blocks: &[Block],
        should_continue: CancelCheck<'_>,
    ) -> Result<(BuiltFile, PartitionFile), EngineError> {
        let path = self.incoming_path();
        let mut file = BuiltFile {
            bytes: Bytes::new(),
            path: Some(path.clone()),
        };
        // An error here says nothing about the tablet's own files.
        let failed = |e: rocksdb::Error| error::map(&self.db.dir, &e);
        let options = self.db.shared.block_file();
        let mut writer = SstFileWriter::create(&options);
        writer.open(&path).map_err(failed)?;
        let (id, mut number, mut packer) = (file_id(blocks), 0u32, Packer::default());
        let mut described = PartitionFile {
            partition: blocks[0].partition(),
            record: blocks[0].place().record(blocks[0].summary),
            keys: Default::default(),
        };
        let [first, key] = &mut described.keys;
        blocks[0].place().push_prefix(first);
        for (at, block) in blocks.iter().enumerate() {
            if !should_continue() {
                return Err(EngineError::Cancelled);
            }
            described.record = described.record.union(block.place().record(block.summary));
            if at > 0 && blocks[at - 1].key() != block.key() {
                number = 0;
            }
            block.place().push_prefix(key);
            let packed = packer.pack(key, &block.data).map_err(invalid)?;
            let prefix_len = key.len();
            let mut put = |part: &[u8]| {
                key.truncate(prefix_len);
                key.extend_from_slice(&id.to_be_bytes());
                key.extend_from_slice(&number.to_be_bytes());
                number += 1;
                writer.put(&*key, part).map_err(failed)
            };
            if block.data.len() <= BLOCK_BYTES_TARGET {
                put(packed)?;
            } else {
                let parts = segments_as_blocks(&block.data).map_err(invalid)?;
                parts.iter().try_for_each(|part| put(part))?;
            }
        }
        writer.finish().map_err(failed)?;
        file.bytes = std::fs::read(&path).map_err(|e| io(&path, &e))?.into();
        Ok((file, described))
    }
}

/// Sorts the blocks of a partition, and joins the parts of each time block unless they are large (INV-126).
fn merge_parts(mut blocks: Vec<Block>) -> Result<Vec<Block>, Malformed> {
    blocks.sort_by(|a, b| a.key().cmp(&b.key()));
    let (mut merged, mut cutter) = (Vec::<Block>::with_capacity(blocks.len()), BlockCutter::default());
    for mut block in blocks {
        match merged.last_mut().filter(|last| last.key() == block.key()) {
            Some(last) if last.summary.cells + block.summary.cells <= CELLS_MAX => {
                let both = cutter.merger.merge([&last.data[..], &block.data[..]])?;
                last.replace(both.into(), &mut cutter)?;
                last.records.append(&mut block.records);
                last.origins.append(&mut block.origins);
                continue;
            }
            Some(_) => block.is_shared = true,
            None => {}
        }
        merged.push(block);
    }
    Ok(merged)
}

fn file_id(blocks: &[Block]) -> u64 {
    let mut hasher = Xxh3::new();
    for block in blocks {
        hasher.update(&block.row_family);
        hasher.update(&block.data);
    }
    hasher.digest() | 1 << 63
}

/// Appends the row families of an index. The blocks are sorted by them.
fn put_row_families(index: &mut Vec<u8>, blocks: &[&Block], should_continue: CancelCheck<'_>) -> Result<(), Malformed> {
    let (mut entry, mut encoded) = (DirectoryEntry::new(), Vec::new());
    for blocks in blocks.chunk_by(|a, b| a.row_family == b.row_family) {
        // It only yields. The files are written, so little is left to cancel.
        should_continue();
        entry.clear();
        encoded.clear();
        for block in blocks {
            entry.add_part(block.start, block.partition_micros, &block.data)?;
        }
        entry.encode(&mut encoded);
        put_slice(index, &blocks[0].row_family);
        put_slice(index, &encoded);
        put_varint(index, blocks.len() as u64);
        index.extend(blocks.iter().flat_map(|block| block.start.to_le_bytes()));
    }
    Ok(())
}
