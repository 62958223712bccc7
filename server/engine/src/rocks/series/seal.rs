//! Sealing: turns a cycle of the head into encoded blocks and directory entries.
//!
//! ```text
//! close     new writes go to the next head in memory, and spills to the next cycle
//! batches   each record of the closed ones -> blocks and a directory entry, or -> the next cycle
//! retire    the closed cycle and its heads are deleted; their files go after the next flush
//! ```
//! INV-69: every step is an ordinary write, and flushes are atomic, so a crash keeps a prefix of the steps. A batch
//! only copies entries, and readers take the union of all parts. No prefix can therefore change what a read returns. A
//! sweep edits all copies of an entry, and a batch excludes it from reading to writing, so a batch revives nothing.

use super::blocks::{BlockWriter, PartitionRecords, Place};
use super::head::{Head, first_key, take_record};
use super::keys::Keys;
use super::runs::RunWriter;
use super::slices::{SliceWriter, first_slice, slice_key};
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::CYCLES_KEY;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::joined::{is_points, raw_points};
use crate::series::limits::{BLOCK_BYTES_TARGET, CELLS_MAX};
use crate::series::parts::Parts;
use crate::series::pieces::cells_bound;
use crate::series::record_key::{BLOCK_SUFFIX_BYTES, RecordKey, partition_micros, row_family_len};
use crate::series::seal_policy::SealPlan;
use crate::series::{Merger, is_block};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::TableSchema;
use tidemark_base::codec::Malformed;
use tidemark_runtime::{CoverageMark, Yielder, failpoint, mark, mutant};

/// A batch ends after reading this much, even if it has little to write. Sweeps wait for all of it.
const BATCH_READ_BYTES: usize = 4 << 20;

/// A larger record of an unfinished time block is sealed as a part instead of being carried over.
const CARRIED_BYTES_MAX: usize = 64 << 10;

/// A read of one row looks into every slice. A seal is due at this many, and leaves one.
const SLICES_MAX: usize = 48;

/// A seal ends with a flush if that lets it delete this much.
const RETIRED_BYTES_MIN: u64 = 8 << 20;

/// The records that a seal copies before the failpoint `seal` holds it.
const RECORDS_BEFORE_FAILPOINT: usize = 3;

impl RocksEngine {
    /// Implements [`crate::Maintenance::seal_head`].
    pub(in crate::rocks) fn seal_if_due(&self, now: Duration) -> Result<bool, EngineError> {
        if self.is_head_oversized() {
            self.spill(false)?;
        }
        if !failpoint::is_armed("seal") {
            let finished = self.seal(|| self.due_seal(now), usize::MAX)?;
            self.summarize_if_quiet()?;
            return Ok(finished);
        }
        let finished = self.seal(|| self.due_seal(now), RECORDS_BEFORE_FAILPOINT)?;
        if self.series.cycles().count() > 1 {
            // Without a flush, a crash would simply undo the whole seal.
            self.flush_memtables()?;
            mark(CoverageMark::SealSuspended);
        }
        Ok(finished)
    }

    /// Implements [`crate::Maintenance::needs_sealing`].
    pub(in crate::rocks) fn is_seal_due(&self, now: Duration) -> bool {
        self.is_head_oversized() || self.due_seal(now).is_some() || self.has_summary_work()
    }

    /// The plan for the next seal, if one is due. An unfinished seal is always due.
    fn due_seal(&self, now: Duration) -> Option<SealPlan> {
        let (oldest, open) = self.series.cycles().into_inner();
        if oldest < open {
            return Some(SealPlan::default());
        }
        let mut load = self.series.load.lock();
        if self.series.slices.load().len() >= SLICES_MAX {
            return load.due(now).or_else(|| Some(load.plan()));
        }
        load.due(now)
    }

    /// Seals the whole head now, including unfinished time blocks. Blocks the caller; reads and writes continue.
    #[cfg(any(test, feature = "testing"))]
    pub fn seal_all(&self) -> Result<(), EngineError> {
        if self.series.cycles().count() > 1 {
            self.seal(|| Some(SealPlan::default()), usize::MAX)?;
        }
        self.seal(|| Some(SealPlan::default()), usize::MAX)?;
        self.summarize(u64::MAX)
    }

    /// Starts or continues a seal, but stops after copying at most one record. For tests of interrupted seals.
    #[cfg(any(test, feature = "testing"))]
    pub fn seal_partly(&self) -> Result<(), EngineError> {
        self.seal(|| Some(SealPlan::default()), 1).map(drop)
    }

    /// Seals the oldest cycle if `plan` gives a plan. Stops after `records_max` records. Returns true if it
    /// finished.
    fn seal(&self, plan: impl FnOnce() -> Option<SealPlan>, records_max: usize) -> Result<bool, EngineError> {
        let _one = self.series.sealing.lock();
        let Some(plan) = plan().filter(|_| self.uses_series()) else {
            return Ok(false);
        };
        let is_resumed = self.series.cycles().count() > 1;
        let cycle = self.close_cycle()?;
        let mut sealer = Sealer::new(self, cycle, &plan, records_max)?;
        sealer.is_resumed = is_resumed;
        let mut from = Some(Vec::new());
        while let Some(key) = from {
            if self.cancelled.load(Ordering::Relaxed) {
                return Err(EngineError::Cancelled);
            }
            self.check()?;
            from = sealer.write_batch(&key)?;
            if sealer.records_left == 0 {
                return Ok(false);
            }
        }
        self.retire_cycle(cycle)?;
        self.refresh_partitions()?;
        let retired = self.bytes_in(self.head_cf(), &[], &first_slice(cycle + 1).to_be_bytes())
            + self.bytes_in(self.journal_cf(), &[], &self.journal_start().to_be_bytes());
        if retired >= RETIRED_BYTES_MIN {
            self.flush_memtables()?;
        }
        // Only now, because flushing this would start a compaction of the files that the flush has just deleted. From
        // the first cycle on, because deleting files can uncover older keys, and a crash can come before this write.
        let retired = [0, first_slice(cycle + 1)].map(u64::to_be_bytes);
        self.write(|batch| batch.delete_range_cf(self.head_cf(), retired[0], retired[1]))?;
        Ok(true)
    }

    /// Opens the next cycle, unless a seal is unfinished. Returns the closed one.
    fn close_cycle(&self) -> Result<u64, EngineError> {
        let (oldest, open) = self.series.cycles().into_inner();
        if oldest == open {
            self.check()?;
            let _editing = self.series.editing.lock();
            let _writer = self.lock_writer()?;
            self.write(|batch| batch.put_cf(self.state_cf(), CYCLES_KEY, encode_cycles(oldest, open + 1)))?;
            self.series.open.store(open + 1, Ordering::Release);
            self.series
                .sealed_journal_end
                .store(self.freeze_head(), Ordering::Release);
            let closed = self.series.load.lock().close();
            self.series.closed_bytes.store(closed, Ordering::Relaxed);
        }
        Ok(oldest)
    }

    fn retire_cycle(&self, cycle: u64) -> Result<(), EngineError> {
        let next = cycle + 1;
        let mut batch = rocksdb::WriteBatch::default();
        batch.put_cf(self.state_cf(), CYCLES_KEY, encode_cycles(next, next));
        let _editing = self.series.editing.lock();
        let slices = Vec::clone(&self.series.slices.load());
        let (retired, kept): (Vec<_>, Vec<_>) = slices.into_iter().partition(|slice| slice.cycle() < next);
        for slice in retired {
            batch.delete_cf(self.state_cf(), slice_key(slice.number));
        }
        let sealed = 0..self.series.sealed_journal_end.load(Ordering::Acquire);
        self.drop_heads(sealed, batch, || {
            self.series.oldest.store(next, Ordering::Release);
            self.series.slices.store(Arc::new(kept));
        })?;
        self.series.closed_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the files before a cycle and a journal key, whose deletion must have been flushed.
    pub(in crate::rocks) fn delete_retired_files(&self, (cycle, key): (u64, u64)) -> Result<(), EngineError> {
        // The end of the range is inclusive, and a head key is longer than its slice number.
        let ends = [
            (self.head_cf(), first_slice(cycle)),
            (self.journal_cf(), key.saturating_sub(1)),
        ];
        for (cf, end) in ends.into_iter().filter(|(_, end)| *end > 0) {
            if self.bytes_in(cf, &[], &end.to_be_bytes()) > 0 {
                let deleted = self
                    .db
                    .delete_file_in_range_cf(cf, 0u64.to_be_bytes(), end.to_be_bytes());
                deleted.map_err(|e| self.on_write_error(&e))?;
            }
        }
        Ok(())
    }

    /// Bytes of the open cycle that should have been sealed by now.
    pub fn sealing_backlog_bytes(&self) -> u64 {
        self.series.load.lock().backlog_bytes()
    }

    /// Approximate bytes in the head, before packing and compression.
    pub fn head_bytes(&self) -> u64 {
        self.series.closed_bytes.load(Ordering::Relaxed) + self.series.load.lock().bytes()
    }
}

/// The value at [`CYCLES_KEY`].
fn encode_cycles(oldest: u64, open: u64) -> Vec<u8> {
    [oldest.to_be_bytes(), open.to_be_bytes()].concat()
}

/// The state of one seal.
struct Sealer<'a> {
    engine: &'a RocksEngine,
    cycle: u64,
    plan: &'a SealPlan,
    /// The count of imports and the partition records before the seal. Time blocks beyond those have no sealed parts.
    before: (u64, PartitionRecords),
    /// The first attempt may have had other parts, and has left blocks that only a merge keeps.
    is_resumed: bool,
    records_left: usize,
    /// The applied schema, and the flushed one, which decides what may be dropped.
    schemas: [Option<Arc<TableSchema>>; 2],
    batch: rocksdb::WriteBatch,
    carried_bytes: u64,
    merger: Merger,
    yielder: Yielder,
    writer: BlockWriter<'a>,
    runs: RunWriter<'a>,
    carried: SliceWriter<'a>,
    key: Vec<u8>,
}

impl<'a> Sealer<'a> {
    fn new(
        engine: &'a RocksEngine,
        cycle: u64,
        plan: &'a SealPlan,
        records_max: usize,
    ) -> Result<Sealer<'a>, EngineError> {
        let before = {
            let _editing = engine.series.editing.lock();
            (
                engine.series.imports.load(Ordering::Relaxed),
                engine.partition_records()?,
            )
        };
        Ok(Sealer {
            engine,
            cycle,
            plan,
            before,
            is_resumed: false,
            records_left: records_max,
            schemas: [engine.schema.load_full(), engine.filter.schema()],
            batch: rocksdb::WriteBatch::default(),
            carried_bytes: 0,
            merger: Merger::new(),
            yielder: Yielder::default(),
            writer: BlockWriter::new(engine),
            runs: RunWriter::new(engine),
            carried: SliceWriter::new(engine),
            key: Vec::new(),
        })
    }

    /// Copies records from the key `from` on, in one atomic write. Returns the next key, unless it reached the end.
    fn write_batch(&mut self, from: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let engine = self.engine;
        let _editing = engine.series.editing.lock();
        let (view, end) = (
            ReadView::all(ReadMode::Bulk),
            engine.series.sealed_journal_end.load(Ordering::Acquire),
        );
        let slices = engine.series.slices.load_full();
        let on_disk = slices.iter().filter(|slice| slice.cycle() == self.cycle);
        let mut heads = Vec::from_iter(on_disk.map(|slice| engine.slice_cursor(slice, &view)));
        let in_memory = engine.series.heads.load_full();
        let closed = in_memory.iter().filter(|(_, keys)| keys.start < end);
        heads.extend(closed.map(|(head, _)| engine.memory_cursor(head, &view)));
        heads.iter_mut().try_for_each(|head| head.seek(from))?;
        let mut blocks = engine.block_keys(ReadMode::Bulk);
        let (mut read, mut key, mut parts) = (0, Vec::new(), Parts::default());
        // On saturated cores a seal that yields gets a fifth of one, which may never catch up.
        let may_yield = !self.plan.is_overdue && engine.sealing_backlog_bytes() == 0;
        while read < BATCH_READ_BYTES
            && self.batch.size_in_bytes() < engine.shared.settings.batch_bytes
            && self.records_left > 0
            && first_key(&heads, &mut key)
        {
            take_record(&mut heads, &mut key, Some(&mut parts))?;
            read += key.len() + parts.bytes();
            self.record(&key, &mut parts, &mut blocks)?;
            self.records_left -= 1;
            if may_yield {
                self.yielder.yield_if_due();
            }
        }
        self.writer.finish(&mut self.batch)?;
        self.runs.finish(&mut self.batch);
        self.carried.finish(&mut self.batch);
        let bytes = self.batch.size_in_bytes() as u64;
        // INV-125: a reader must see the blocks and their summaries from one moment.
        engine.write_edits(std::mem::take(&mut self.batch))?;
        engine.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        let left = engine.series.closed_bytes.load(Ordering::Relaxed);
        engine
            .series
            .closed_bytes
            .store(left.saturating_sub(read as u64), Ordering::Relaxed);
        let carried = std::mem::take(&mut self.carried_bytes);
        engine.series.load.lock().inherit(carried, None);
        Ok(heads.iter().filter_map(Head::key).min().map(<[u8]>::to_vec))
    }

    fn record(&mut self, key: &[u8], parts: &mut Parts, blocks: &mut Keys<'_>) -> Result<(), EngineError> {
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
        let is_carried = parts.bytes() <= CARRIED_BYTES_MAX && carried.is_some_and(|starts| starts.contains(&start));
        let row_family = &key[..row_family_len(key).map_err(malformed)?];
        // Without the family's settings, the partition is unknown.
        let Some(length) = block_micros.filter(|_| !is_carried) else {
            mutant!(SealLosesOpenBlock => return Ok(()));
            self.carried
                .put(&mut self.batch, (key, parts), |_| true)
                .map_err(malformed)?;
            self.carried_bytes += parts.bytes() as u64;
            return Ok(());
        };
        let mut place = Place {
            row_family,
            start,
            partition_micros: partition_micros(length),
            cycle: self.cycle,
            may_be_shared: engine.series.imports.load(Ordering::Relaxed) != self.before.0,
            is_late: false,
        };
        let sealed = self.before.1.get(&(family, place.partition()));
        place.is_late = sealed.is_some_and(|sealed| start <= sealed.newest_start);
        place.may_be_shared |= place.is_late;
        self.runs.add(&place, parts, blocks)?;
        // A single late point is not worth reading and encoding its block again.
        if self.is_resumed || place.may_be_shared && !only(parts).is_some_and(is_point) {
            place.push_prefix(&mut self.key);
            place.may_be_shared = self.take_sealed_parts(blocks, parts)?;
        }
        self.put_blocks(place, parts).map_err(malformed)
    }

    /// Merges the parts into one block. Those of a fast row become several, so that none needs much memory (INV-126).
    fn put_blocks(&mut self, mut place: Place<'_>, parts: &Parts) -> Result<(), Malformed> {
        let mut groups = Vec::new();
        let mut cells = 0;
        for (at, part) in parts.iter().enumerate() {
            let added = cells_bound(part);
            cells += added;
            if at == 0 || cells > CELLS_MAX {
                groups.push(at);
                cells = added;
            }
        }
        place.may_be_shared |= groups.len() > 1;
        groups.push(parts.len());
        let mut number = 0;
        for bounds in groups.windows(2) {
            let group = parts.get(bounds[0]..bounds[1]);
            number = match group.clone().next() {
                // An encoded value is not encoded again.
                Some(part) if bounds[1] - bounds[0] == 1 && (is_block(part) || is_point(part)) => {
                    self.writer.put(&mut self.batch, (place, number), part)?
                }
                _ => self
                    .writer
                    .put(&mut self.batch, (place, number), &self.merger.merge(group)?)?,
            };
        }
        Ok(())
    }

    /// Deletes the small sealed parts of the time block at `self.key`, and adds them to `parts`. Otherwise a repeated
    /// import or a replay would store a time block twice. Returns true if it has left any.
    fn take_sealed_parts(&mut self, blocks: &mut Keys<'_>, parts: &mut Parts) -> Result<bool, EngineError> {
        let (mut bytes, mut has_left) = (0, false);
        blocks.seek(&self.key)?;
        while let Some((key, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&self.key)) {
            // An interrupted seal has left this part, which may hold older entries and is about to be overwritten.
            let suffix = key.last_chunk::<BLOCK_SUFFIX_BYTES>();
            let is_own = suffix.is_some_and(|suffix| suffix.starts_with(&self.cycle.to_be_bytes()));
            if is_own || bytes + part.len() <= BLOCK_BYTES_TARGET / 2 {
                bytes += part.len();
                parts.push(part);
                self.batch.delete_cf(self.engine.blocks_cf(), key);
            } else {
                has_left = true;
            }
            blocks.next()?;
        }
        Ok(has_left)
    }
}

fn only(parts: &Parts) -> Option<&[u8]> {
    parts.iter().next().filter(|_| parts.len() == 1)
}

fn is_point(part: &[u8]) -> bool {
    is_points(part) && raw_points(part) == Ok(1)
}
