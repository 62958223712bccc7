//! Sealing: turns a generation of the head into encoded blocks and directory entries.
//!
//! ```text
//! close     new writes go to the next generation
//! slices    each record of the closed one -> blocks and a directory entry, or -> the next generation
//! retire    the closed generation is deleted; its files go after the next flush
//! ```
//! INV-69: every step is an ordinary write, and flushes are atomic, so a crash keeps a prefix of the steps. A slice
//! only copies entries, and readers take the union of all parts. No prefix can therefore change what a read returns. A
//! sweep edits all copies of an entry, and a slice excludes it from reading to writing, so a slice revives nothing.

use super::keys::Keys;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::GENERATIONS_KEY;
use crate::rocks::read::{ReadMode, ReadView};
use crate::series::directory::DirectoryEntry;
use crate::series::limits::BLOCK_BYTES_TARGET;
use crate::series::merge_operator::{is_joined, is_point};
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, RecordKey, group_len, head_key, partition_micros, partition_start, push_block_prefix,
};
use crate::series::seal_policy::SealPlan;
use crate::series::{Merger, segments_as_blocks};
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::TableSchema;
use tidemark_base::codec::Malformed;
use tidemark_runtime::{CoverageMark, Yielder, failpoint, mark, mutant};

/// A slice ends after reading or writing this much. Commits wait for its write, and sweeps for all of it.
const SLICE_READ_BYTES: usize = 4 << 20;
const SLICE_WRITE_BYTES: usize = 256 << 10;

/// A larger record of an unfinished time block is sealed as a part instead of being carried over.
const CARRIED_BYTES_MAX: usize = 64 << 10;

/// A seal ends with a flush if that lets it delete this much.
const RETIRED_BYTES_MIN: u64 = 8 << 20;

/// The records that a seal copies before the failpoint `seal` holds it.
const RECORDS_BEFORE_FAILPOINT: usize = 3;

impl RocksEngine {
    /// Implements [`crate::Engine::seal_head`].
    pub(in crate::rocks) fn seal_if_due(&self, now: Duration) -> Result<bool, EngineError> {
        if !failpoint::is_armed("seal") {
            return self.seal(|| self.due_seal(now), usize::MAX);
        }
        let finished = self.seal(|| self.due_seal(now), RECORDS_BEFORE_FAILPOINT)?;
        if self.series.generations().count() > 1 {
            // Without a flush, a crash would simply undo the whole seal.
            crate::Engine::flush(self)?;
            mark(CoverageMark::SealSuspended);
        }
        Ok(finished)
    }

    /// The plan for the next seal, if one is due. An unfinished seal is always due.
    pub(in crate::rocks) fn due_seal(&self, now: Duration) -> Option<SealPlan> {
        let (oldest, open) = self.series.generations().into_inner();
        match oldest < open || self.filter.oversized_below.load(Ordering::Relaxed) > open {
            true => Some(SealPlan::default()),
            false => self.series.load.lock().due(now),
        }
    }

    /// Seals the whole head now, including unfinished time blocks. Blocks the caller; reads and writes continue.
    pub fn seal_all(&self) -> Result<(), EngineError> {
        if self.series.generations().count() > 1 {
            self.seal(|| Some(SealPlan::default()), usize::MAX)?;
        }
        self.seal(|| Some(SealPlan::default()), usize::MAX).map(drop)
    }

    /// Starts or continues a seal, but stops after copying at most one record. For tests of interrupted seals.
    pub fn seal_partly(&self) -> Result<(), EngineError> {
        self.seal(|| Some(SealPlan::default()), 1).map(drop)
    }

    /// Seals the oldest generation if `plan` gives a plan. Stops after `records_max` records. Returns true if it
    /// finished.
    fn seal(&self, plan: impl FnOnce() -> Option<SealPlan>, records_max: usize) -> Result<bool, EngineError> {
        let mut previous = self.series.sealing.lock();
        let Some(plan) = plan().filter(|_| self.uses_series()) else {
            return Ok(false);
        };
        let generation = self.close_generation()?;
        let mut sealer = Sealer::new(self, generation, &plan, &previous, records_max);
        let mut from = Some(Vec::new());
        while let Some(key) = from {
            if self.cancelled.load(Ordering::Relaxed) {
                return Err(EngineError::Cancelled);
            }
            self.check()?;
            from = sealer.slice(&key)?;
            if sealer.records_left == 0 {
                return Ok(false);
            }
        }
        self.retire_generation(generation)?;
        *previous = plan;
        self.refresh_partitions()?;
        if self.bytes_in(self.head_cf(), &[], &(generation + 1).to_be_bytes()) >= RETIRED_BYTES_MIN {
            crate::Engine::flush(self)?;
        }
        Ok(true)
    }

    /// Opens the next generation, unless a seal is unfinished. Returns the closed one.
    fn close_generation(&self) -> Result<u64, EngineError> {
        let (oldest, open) = self.series.generations().into_inner();
        if oldest == open {
            self.check()?;
            let _writer = self.lock_writer()?;
            self.write(|batch| batch.put_cf(self.state_cf(), GENERATIONS_KEY, encode_generations(oldest, open + 1)))?;
            self.series.open.store(open + 1, Ordering::Release);
            let closed = self.series.load.lock().close();
            self.series.closed_bytes.store(closed, Ordering::Relaxed);
        }
        Ok(oldest)
    }

    fn retire_generation(&self, generation: u64) -> Result<(), EngineError> {
        let next = generation + 1;
        let mut batch = rocksdb::WriteBatch::default();
        // From the first generation on, because deleting files can uncover older keys.
        batch.delete_range_cf(self.head_cf(), 0u64.to_be_bytes(), next.to_be_bytes());
        batch.put_cf(self.state_cf(), GENERATIONS_KEY, encode_generations(next, next));
        let bytes = batch.size_in_bytes() as u64;
        let _editing = self.series.editing.lock();
        let _writer = self.lock_writer()?;
        let _snapshot_guard = self.ranges.write();
        self.write_raw(batch)?;
        self.series.oldest.store(next, Ordering::Release);
        self.series.closed_bytes.store(0, Ordering::Relaxed);
        self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the files of the generations before `oldest`, whose retirement must have been flushed.
    pub(in crate::rocks) fn delete_retired_files(&self, oldest: u64) -> Result<(), EngineError> {
        let end = oldest.to_be_bytes();
        if oldest == 0 || self.bytes_in(self.head_cf(), &[], &end) == 0 {
            return Ok(());
        }
        let deleted = self.db.delete_file_in_range_cf(self.head_cf(), 0u64.to_be_bytes(), end);
        deleted.map_err(|e| self.on_write_error(&e))
    }

    /// Bytes of the open generation that should have been sealed by now.
    pub fn sealing_backlog_bytes(&self) -> u64 {
        self.series.load.lock().backlog_bytes()
    }

    /// Approximate bytes in the head, before packing and compression.
    pub fn head_bytes(&self) -> u64 {
        self.series.closed_bytes.load(Ordering::Relaxed) + self.series.load.lock().bytes()
    }
}

/// The value at [`GENERATIONS_KEY`].
fn encode_generations(oldest: u64, open: u64) -> Vec<u8> {
    [oldest.to_be_bytes(), open.to_be_bytes()].concat()
}

/// The state of one seal.
struct Sealer<'a> {
    engine: &'a RocksEngine,
    generation: u64,
    plan: &'a SealPlan,
    /// The plan of the previous seal. The time blocks that it carried, and later ones, have no sealed parts to merge.
    previous: &'a SealPlan,
    records_left: usize,
    /// The applied schema, and the flushed one, which decides what may be dropped.
    schemas: [Option<Arc<TableSchema>>; 2],
    batch: rocksdb::WriteBatch,
    carried_bytes: u64,
    merger: Merger,
    yielder: Yielder,
    /// The group that `entry` describes.
    group: Vec<u8>,
    entry: DirectoryEntry,
    key: Vec<u8>,
}

impl<'a> Sealer<'a> {
    fn new(
        engine: &'a RocksEngine,
        generation: u64,
        plan: &'a SealPlan,
        previous: &'a SealPlan,
        records_max: usize,
    ) -> Sealer<'a> {
        Sealer {
            engine,
            generation,
            plan,
            previous,
            records_left: records_max,
            schemas: [engine.schema.load_full(), engine.filter.schema()],
            batch: rocksdb::WriteBatch::default(),
            carried_bytes: 0,
            merger: Merger::new(),
            yielder: Yielder::default(),
            group: Vec::new(),
            entry: DirectoryEntry::new(),
            key: Vec::new(),
        }
    }

    /// Copies records from the key `from` on, in one atomic write. Returns the next key, unless it reached the end.
    fn slice(&mut self, from: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let engine = self.engine;
        let _editing = engine.series.editing.lock();
        let mut head = engine.head_keys(self.generation, &ReadView::all(ReadMode::Bulk));
        let mut blocks = engine.block_keys(ReadMode::Bulk);
        let mut read = 0;
        // On saturated cores a seal that yields gets a fifth of one, which may never catch up.
        let may_yield = !self.plan.is_overdue && engine.sealing_backlog_bytes() == 0;
        head.seek(from)?;
        while let Some((key, value)) = head.entry() {
            if read >= SLICE_READ_BYTES || self.batch.size_in_bytes() >= SLICE_WRITE_BYTES || self.records_left == 0 {
                break;
            }
            self.record(key, value, &mut blocks)?;
            read += key.len() + value.len();
            self.records_left -= 1;
            if may_yield {
                self.yielder.yield_if_due();
            }
            head.next()?;
        }
        self.finish_group();
        let bytes = self.batch.size_in_bytes() as u64;
        engine.write_raw(std::mem::take(&mut self.batch))?;
        engine.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        let left = engine.series.closed_bytes.load(Ordering::Relaxed);
        engine
            .series
            .closed_bytes
            .store(left.saturating_sub(read as u64), Ordering::Relaxed);
        let carried = std::mem::take(&mut self.carried_bytes);
        engine.series.load.lock().inherit(carried);
        Ok(head.key().map(<[u8]>::to_vec))
    }

    fn record(&mut self, key: &[u8], value: &[u8], blocks: &mut Keys<'_>) -> Result<(), EngineError> {
        let engine = self.engine;
        let malformed = |e: Malformed| engine.corruption(format!("{e}: series record {key:02x?}"));
        let RecordKey { family, start } = RecordKey::parse(key).map_err(malformed)?;
        let [applied, flushed] = &self.schemas;
        if flushed.as_ref().is_some_and(|schema| schema.is_dropped(family)) {
            return Ok(());
        }
        let block_micros = applied
            .as_ref()
            .and_then(|schema| schema.family(family)?.layout.block_micros());
        let carried = self.plan.carried.get(&family);
        let is_carried = value.len() <= CARRIED_BYTES_MAX && carried.is_some_and(|starts| starts.contains(&start));
        // Without the family's settings, the partition is unknown.
        let Some(length) = block_micros.filter(|_| !is_carried).map(partition_micros) else {
            mutant!(SealLosesOpenBlock => return Ok(()));
            self.carried_bytes += value.len() as u64;
            engine.series.load.lock().sample(key, start, value);
            self.batch
                .merge_cf(engine.head_cf(), head_key(self.generation + 1, key), value);
            return Ok(());
        };
        let group = &key[..group_len(key).map_err(malformed)?];
        if *group != self.group[..] {
            self.finish_group();
            self.group.extend_from_slice(group);
        }
        push_block_prefix(&mut self.key, group, partition_start(start, length), start);
        // A single late point is not worth reading and encoding its block again.
        let carried_before = self.previous.carried.get(&family);
        let is_new = carried_before.is_some_and(|starts| start >= *starts.start());
        let older = match is_new || is_point(value) {
            true => Vec::new(),
            false => self.take_sealed_parts(blocks)?,
        };
        self.put_parts(start, length, value, &older).map_err(malformed)
    }

    /// Deletes and returns the small sealed parts of the time block at `self.key`. Otherwise a repeated import or a
    /// replay would store a time block twice.
    fn take_sealed_parts(&mut self, blocks: &mut Keys<'_>) -> Result<Vec<Vec<u8>>, EngineError> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        blocks.seek(&self.key)?;
        while let Some((key, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&self.key)) {
            // An interrupted seal has left this part, which may hold older entries and is about to be overwritten.
            let suffix = key.last_chunk::<BLOCK_SUFFIX_BYTES>();
            let is_own = suffix.is_some_and(|suffix| suffix.starts_with(&self.generation.to_be_bytes()));
            if is_own || bytes + part.len() <= BLOCK_BYTES_TARGET / 2 {
                bytes += part.len();
                parts.push(part.to_vec());
                self.batch.delete_cf(self.engine.blocks_cf(), key);
            }
            blocks.next()?;
        }
        Ok(parts)
    }

    /// Writes the union of `value` and `older` below the prefix `self.key`. Encoded values are not encoded again.
    fn put_parts(&mut self, start: i64, length: i64, value: &[u8], older: &[Vec<u8>]) -> Result<(), Malformed> {
        let block = match is_joined(value) || !older.is_empty() {
            true => Cow::Owned(self.merger.merge(older.iter().map(Vec::as_slice).chain([value]))?),
            false => Cow::Borrowed(value),
        };
        self.entry.add_part(start, length, &block)?;
        self.key.extend_from_slice(&self.generation.to_be_bytes());
        let mut put = |number: u32, part: &[u8]| {
            self.key.extend_from_slice(&number.to_be_bytes());
            self.batch.put_cf(self.engine.blocks_cf(), &self.key, part);
            self.key.truncate(self.key.len() - size_of::<u32>());
        };
        match block.len() <= BLOCK_BYTES_TARGET || is_point(&block) {
            true => put(0, &block),
            false => (0..)
                .zip(segments_as_blocks(&block)?)
                .for_each(|(n, part)| put(n, &part)),
        }
        Ok(())
    }

    /// INV-68: a directory entry is in the same write as its blocks.
    fn finish_group(&mut self) {
        let mut value = std::mem::take(&mut self.key);
        value.clear();
        self.entry.encode(&mut value);
        if !value.is_empty() && !mutant!(SealSkipsDirectory) {
            self.batch.merge_cf(self.engine.directory_cf(), &self.group, &value);
        }
        self.key = value;
        self.entry.clear();
        self.group.clear();
    }
}
