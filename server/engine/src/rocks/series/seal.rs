//! Sealing: turns a cycle of the head into encoded blocks and directory entries.
//!
//! ```text
//! close     new writes go to the next head in memory, and spills to the next cycle
//! slices    each record of the closed ones -> blocks and a directory entry, or -> the next cycle
//! retire    the closed cycle and its heads are deleted; their files go after the next flush
//! ```
//! INV-69: every step is an ordinary write, and flushes are atomic, so a crash keeps a prefix of the steps. A slice
//! only copies entries, and readers take the union of all parts. No prefix can therefore change what a read returns. A
//! sweep edits all copies of an entry, and a slice excludes it from reading to writing, so a slice revives nothing.

use super::blocks::{BlockWriter, PartitionRecords, Place};
use super::head::{Head, HeadWriter, head_times_key, memory_cursor, take_record};
use super::keys::Keys;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::CYCLES_KEY;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::joined::{is_points, raw_points};
use crate::series::limits::BLOCK_BYTES_TARGET;
use crate::series::parts::Parts;
use crate::series::record_key::{BLOCK_SUFFIX_BYTES, RecordKey, partition_micros, row_family_len};
use crate::series::seal_policy::SealPlan;
use crate::series::time_spans::TimeSpans;
use crate::series::{Merger, is_block};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::TableSchema;
use tidemark_base::codec::Malformed;
use tidemark_runtime::{CoverageMark, Yielder, failpoint, mark, mutant};

/// A slice ends after reading this much, even if it has little to write. Sweeps wait for all of it.
const SLICE_READ_BYTES: usize = 4 << 20;

/// A larger record of an unfinished time block is sealed as a part instead of being carried over.
const CARRIED_BYTES_MAX: usize = 64 << 10;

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
            return self.seal(|| self.due_seal(now), usize::MAX);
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
        self.is_head_oversized() || self.due_seal(now).is_some()
    }

    /// The plan for the next seal, if one is due. An unfinished seal is always due.
    fn due_seal(&self, now: Duration) -> Option<SealPlan> {
        let (oldest, open) = self.series.cycles().into_inner();
        if oldest < open || self.filter.oversized_below.load(Ordering::Relaxed) > open {
            Some(SealPlan::default())
        } else {
            self.series.load.lock().due(now)
        }
    }

    /// Seals the whole head now, including unfinished time blocks. Blocks the caller; reads and writes continue.
    #[cfg(any(test, feature = "testing"))]
    pub fn seal_all(&self) -> Result<(), EngineError> {
        if self.series.cycles().count() > 1 {
            self.seal(|| Some(SealPlan::default()), usize::MAX)?;
        }
        self.seal(|| Some(SealPlan::default()), usize::MAX).map(drop)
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
            from = sealer.slice(&key)?;
            if sealer.records_left == 0 {
                return Ok(false);
            }
        }
        self.retire_cycle(cycle)?;
        self.refresh_partitions()?;
        let retired = self.bytes_in(self.head_cf(), &[], &(cycle + 1).to_be_bytes())
            + self.bytes_in(self.journal_cf(), &[], &self.journal_start().to_be_bytes());
        if retired >= RETIRED_BYTES_MIN {
            self.flush_memtables()?;
        }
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
        // From the first cycle on, because deleting files can uncover older keys.
        batch.delete_range_cf(self.head_cf(), 0u64.to_be_bytes(), next.to_be_bytes());
        batch.put_cf(self.state_cf(), CYCLES_KEY, encode_cycles(next, next));
        batch.delete_cf(self.state_cf(), head_times_key(cycle));
        let _editing = self.series.editing.lock();
        let sealed = 0..self.series.sealed_journal_end.load(Ordering::Acquire);
        self.drop_heads(sealed, batch, || {
            self.series.oldest.store(next, Ordering::Release);
            *self.head_times(cycle) = TimeSpans::default();
        })?;
        self.series.closed_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the files before a cycle and a journal key, whose deletion must have been flushed.
    pub(in crate::rocks) fn delete_retired_files(&self, (cycle, key): (u64, u64)) -> Result<(), EngineError> {
        // The end of the range is inclusive, and a head key is longer than its cycle.
        let ends = [(self.head_cf(), cycle), (self.journal_cf(), key.saturating_sub(1))];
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
    carried: HeadWriter<'a>,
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
            carried: HeadWriter::new(engine, cycle + 1),
            key: Vec::new(),
        })
    }

    /// Copies records from the key `from` on, in one atomic write. Returns the next key, unless it reached the end.
    fn slice(&mut self, from: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let engine = self.engine;
        let _editing = engine.series.editing.lock();
        let (view, end) = (
            ReadView::all(ReadMode::Bulk),
            engine.series.sealed_journal_end.load(Ordering::Acquire),
        );
        let mut heads = vec![Head::Disk(engine.head_keys(self.cycle, &view))];
        let in_memory = engine.series.heads.load_full();
        let closed = in_memory.iter().filter(|(_, keys)| keys.start < end);
        heads.extend(closed.map(|(head, _)| memory_cursor(head, &view)));
        heads.iter_mut().try_for_each(|head| head.seek(from))?;
        let mut blocks = engine.block_keys(ReadMode::Bulk);
        let (mut read, mut key, mut parts) = (0, Vec::new(), Parts::default());
        // On saturated cores a seal that yields gets a fifth of one, which may never catch up.
        let may_yield = !self.plan.is_overdue && engine.sealing_backlog_bytes() == 0;
        while read < SLICE_READ_BYTES
            && self.batch.size_in_bytes() < engine.shared.settings.slice_bytes
            && self.records_left > 0
            && take_record(&mut heads, &mut key, &mut parts)?
        {
            read += key.len() + parts.bytes();
            self.record(&key, &mut parts, &mut blocks)?;
            self.records_left -= 1;
            if may_yield {
                self.yielder.yield_if_due();
            }
        }
        self.writer.finish(&mut self.batch)?;
        self.carried.finish(&mut self.batch);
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
            let value = self.carried.merge(&mut self.batch, key, parts).map_err(malformed)?;
            self.carried_bytes += value.len() as u64;
            let (row, points) = (&row_family[..row_family.len() - size_of::<u32>()], raw_points(&value));
            engine
                .series
                .load
                .lock()
                .sample(row, family, start, points.map_err(malformed)?);
            return Ok(());
        };
        let mut place = Place {
            row_family,
            start,
            partition_micros: partition_micros(length),
            cycle: self.cycle,
            may_be_shared: engine.series.imports.load(Ordering::Relaxed) != self.before.0,
        };
        let sealed = self.before.1.get(&(family, place.partition()));
        place.may_be_shared |= sealed.is_some_and(|sealed| start <= sealed.newest_start);
        // A single late point is not worth reading and encoding its block again.
        let is_point = |part: &[u8]| is_points(part) && raw_points(part) == Ok(1);
        if self.is_resumed || place.may_be_shared && !only(parts).is_some_and(is_point) {
            place.push_prefix(&mut self.key);
            place.may_be_shared = self.take_sealed_parts(blocks, parts)?;
        }
        // An encoded value is not encoded again.
        let written = match only(parts).filter(|part| is_block(part) || is_point(part)) {
            Some(part) => self.writer.put(&mut self.batch, (place, 0), part),
            None => {
                (self.merger.merge(parts.iter())).and_then(|block| self.writer.put(&mut self.batch, (place, 0), &block))
            }
        };
        written.map_err(malformed)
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
