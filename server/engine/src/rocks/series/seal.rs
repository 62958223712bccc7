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

use super::blocks::{BlockWriter, Place};
use super::head::{Head, first_key, take_record};
use super::partitions::{PartitionRecords, partition_records};
use super::runs::writer::RunWriter;
use super::slices::{Record, SliceWriter, slice_key};
use super::store::{SeriesEditor, SeriesStore};
use super::version::first_slice;
use crate::api::EngineError;
use crate::rocks::db::CYCLES_KEY;
use crate::rocks::keys::Keys;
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

impl SeriesStore {
    /// Implements [`crate::Maintenance::seal_head`]. It builds no summaries while a sweep runs.
    pub(in crate::rocks) fn seal_if_due(
        &self,
        now: Duration,
        is_sweeping: impl FnOnce() -> bool,
    ) -> Result<bool, EngineError> {
        if self.is_head_oversized() {
            self.spill(false)?;
        }
        if !failpoint::is_armed("seal") {
            let finished = self.seal(|| self.due_seal(now), usize::MAX)?;
            self.summarize_if_quiet(is_sweeping())?;
            return Ok(finished);
        }
        let finished = self.seal(|| self.due_seal(now), RECORDS_BEFORE_FAILPOINT)?;
        if self.version().has_closed_cycle() {
            // Without a flush, a crash would simply undo the whole seal.
            self.flush()?;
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
        let version = self.version();
        if version.has_closed_cycle() {
            return Some(SealPlan::default());
        }
        let mut load = self.load.lock();
        if version.slices.len() >= SLICES_MAX {
            return load.due(now).or_else(|| Some(load.plan()));
        }
        load.due(now)
    }

    /// Seals the whole head now, including unfinished time blocks.
    #[cfg(any(test, feature = "testing"))]
    pub(in crate::rocks) fn seal_all(&self) -> Result<(), EngineError> {
        if self.version().has_closed_cycle() {
            self.seal(|| Some(SealPlan::default()), usize::MAX)?;
        }
        self.seal(|| Some(SealPlan::default()), usize::MAX)?;
        self.summarize(u64::MAX)
    }

    /// Starts or continues a seal, but stops after copying at most one record.
    #[cfg(any(test, feature = "testing"))]
    pub(in crate::rocks) fn seal_partly(&self) -> Result<(), EngineError> {
        self.seal(|| Some(SealPlan::default()), 1).map(drop)
    }

    /// Seals the oldest cycle if `plan` gives a plan. Stops after `records_max` records. Returns true if it
    /// finished.
    fn seal(&self, plan: impl FnOnce() -> Option<SealPlan>, records_max: usize) -> Result<bool, EngineError> {
        let _one = self.sealing.lock();
        let Some(plan) = plan().filter(|_| self.db.uses_series()) else {
            return Ok(false);
        };
        let is_resumed = self.version().has_closed_cycle();
        let cycle = self.close_cycle()?;
        self.cover_frozen_heads(&self.exclude_spills())?;
        let mut sealer = Sealer::new(self, cycle, &plan, records_max)?;
        sealer.is_resumed = is_resumed;
        let mut from = Some(Vec::new());
        while let Some(key) = from {
            if self.db.cancelled.load(Ordering::Relaxed) {
                return Err(EngineError::Cancelled);
            }
            self.db.check()?;
            from = sealer.write_batch(&key)?;
            if sealer.records_left == 0 {
                return Ok(false);
            }
        }
        self.retire_cycle(cycle)?;
        self.edit().refresh_partitions()?;
        let retired = self
            .db
            .bytes_in(self.db.head_cf(), &[], &first_slice(cycle + 1).to_be_bytes())
            + self
                .db
                .bytes_in(self.db.journal_cf(), &[], &self.version().journal_start().to_be_bytes());
        if retired >= RETIRED_BYTES_MIN {
            self.flush()?;
        }
        // Only now, because flushing this would start a compaction of the files that the flush has just deleted. From
        // the first cycle on, because deleting files can uncover older keys, and a crash can come before this write.
        let retired = [0, first_slice(cycle + 1)].map(u64::to_be_bytes);
        self.db
            .write(|batch| batch.delete_range_cf(self.db.head_cf(), retired[0], retired[1]))?;
        Ok(true)
    }

    /// Opens the next cycle, unless a seal is unfinished. Returns the closed one.
    fn close_cycle(&self) -> Result<u64, EngineError> {
        let mut editor = self.edit();
        let cycle = editor.version().oldest_cycle;
        if editor.version().has_closed_cycle() {
            return Ok(cycle);
        }
        self.db.check()?;
        let mut batch = rocksdb::WriteBatch::default();
        batch.put_cf(self.db.state_cf(), CYCLES_KEY, encode_cycles(cycle, cycle + 1));
        editor.freeze_head(batch, |next| {
            next.open_cycle = cycle + 1;
            next.sealed_journal_end = next.open_head().keys.start;
            self.closed_bytes.store(self.load.lock().close(), Ordering::Relaxed);
        })?;
        Ok(cycle)
    }

    fn retire_cycle(&self, cycle: u64) -> Result<(), EngineError> {
        let mut batch = rocksdb::WriteBatch::default();
        batch.put_cf(self.db.state_cf(), CYCLES_KEY, encode_cycles(cycle + 1, cycle + 1));
        let mut editor = self.edit();
        for slice in editor.version().slices.iter().filter(|slice| slice.cycle() <= cycle) {
            batch.delete_cf(self.db.state_cf(), slice_key(slice.number));
        }
        let sealed = 0..editor.version().sealed_journal_end;
        editor.drop_heads(sealed, batch, |next| {
            next.oldest_cycle = cycle + 1;
            next.slices.retain(|slice| slice.cycle() > cycle);
        })?;
        self.closed_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Bytes of the open cycle that should have been sealed by now.
    pub(in crate::rocks) fn sealing_backlog_bytes(&self) -> u64 {
        self.load.lock().backlog_bytes()
    }

    /// Approximate bytes in the head, before packing and compression.
    pub(in crate::rocks) fn head_bytes(&self) -> u64 {
        self.closed_bytes.load(Ordering::Relaxed) + self.load.lock().bytes()
    }
}

/// The value at [`CYCLES_KEY`].
fn encode_cycles(oldest: u64, open: u64) -> Vec<u8> {
    [oldest.to_be_bytes(), open.to_be_bytes()].concat()
}

/// The state of one seal.
struct Sealer<'a> {
    store: &'a SeriesStore,
    cycle: u64,
    plan: &'a SealPlan,
    /// The count of imports before the seal.
    imports_before: u64,
    /// Time blocks beyond these records have no sealed parts, unless an import has added some.
    partitions_before: PartitionRecords,
    /// The first attempt may have had other parts, and has left blocks that only a merge keeps.
    is_resumed: bool,
    records_left: usize,
    /// The applied schema, and the flushed one, which decides what may be dropped.
    schemas: [Option<Arc<TableSchema>>; 2],
    carried_bytes: u64,
    merger: Merger,
    yielder: Yielder,
    carried: SliceWriter,
    key: Vec<u8>,
}

/// One atomic write of a seal.
struct SealBatch<'e> {
    editor: &'e SeriesEditor<'e>,
    writes: rocksdb::WriteBatch,
    /// The sealed blocks from before this batch.
    blocks: Keys<'e>,
    writer: BlockWriter<'e>,
    runs: RunWriter<'e>,
}

impl<'a> Sealer<'a> {
    fn new(
        store: &'a SeriesStore,
        cycle: u64,
        plan: &'a SealPlan,
        records_max: usize,
    ) -> Result<Sealer<'a>, EngineError> {
        // No import may come between the count and the records.
        let _editor = store.edit();
        Ok(Sealer {
            store,
            cycle,
            plan,
            imports_before: store.imports.load(Ordering::Relaxed),
            partitions_before: partition_records(&store.db)?,
            is_resumed: false,
            records_left: records_max,
            schemas: [store.db.schema.load_full(), store.db.filter.schema()],
            carried_bytes: 0,
            merger: Merger::new(),
            yielder: Yielder::for_background(),
            carried: SliceWriter::default(),
            key: Vec::new(),
        })
    }

    /// Cursors over the slices and the heads in memory of the closed cycle.
    fn closed_heads(&self, editor: &SeriesEditor<'a>) -> Vec<Head<'a>> {
        let view = ReadView::all(ReadMode::Bulk);
        let reader = editor.reader();
        let version = &reader.version;
        let on_disk = version.slices.iter().filter(|slice| slice.cycle() == self.cycle);
        let mut heads = Vec::from_iter(on_disk.map(|slice| reader.slice_cursor(slice, &view)));
        let in_memory = version
            .heads
            .iter()
            .filter(|head| head.keys.start < version.sealed_journal_end);
        heads.extend(in_memory.map(|head| reader.memory_cursor(&head.memory, &view)));
        heads
    }

    /// Copies records from the key `from` on, in one atomic write. Returns the next key, unless it reached the end.
    fn write_batch(&mut self, from: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let store = self.store;
        let mut editor = store.edit();
        let mut heads = self.closed_heads(&editor);
        heads.iter_mut().try_for_each(|head| head.seek(from))?;
        let mut batch = SealBatch {
            editor: &editor,
            writes: rocksdb::WriteBatch::default(),
            blocks: editor.reader().block_keys(ReadMode::Bulk),
            writer: BlockWriter::new(&editor),
            runs: RunWriter::new(&editor),
        };
        let mut read = 0;
        let mut key = Vec::new();
        let mut parts = Parts::default();
        // On saturated cores a seal that yields gets a fifth of one, which may never catch up.
        let may_yield = !self.plan.is_overdue && store.sealing_backlog_bytes() == 0;
        while read < BATCH_READ_BYTES
            && batch.writes.size_in_bytes() < store.db.shared.settings.batch_bytes
            && self.records_left > 0
            && first_key(&heads, &mut key)
        {
            take_record(&mut heads, &key, Some(&mut parts))?;
            read += key.len() + parts.bytes();
            self.record(&mut batch, &key, &mut parts)?;
            self.records_left -= 1;
            if may_yield {
                self.yielder.yield_if_due();
            }
        }
        let mut writes = batch.finish()?;
        self.carried.finish(&mut editor, &mut writes);
        let bytes = writes.size_in_bytes() as u64;
        // INV-125: a reader must see the blocks and their summaries from one moment.
        store.db.write_edits(writes)?;
        store.db.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        let left = store.closed_bytes.load(Ordering::Relaxed).saturating_sub(read as u64);
        store.closed_bytes.store(left, Ordering::Relaxed);
        store.load.lock().inherit(std::mem::take(&mut self.carried_bytes), None);
        Ok(heads.iter().filter_map(Head::key).min().map(<[u8]>::to_vec))
    }

    fn record(&mut self, batch: &mut SealBatch<'_>, key: &[u8], parts: &mut Parts) -> Result<(), EngineError> {
        let store = self.store;
        let malformed = |e: Malformed| store.db.corruption(format!("{e}: series record {key:02x?}"));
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
                .put(batch.editor, &mut batch.writes, Record { key, parts }, |_| true)
                .map_err(malformed)?;
            self.carried_bytes += parts.bytes() as u64;
            return Ok(());
        };
        let mut place = Place {
            row_family,
            start,
            partition_micros: partition_micros(length),
            cycle: self.cycle,
            may_be_shared: store.imports.load(Ordering::Relaxed) != self.imports_before,
            is_late: false,
        };
        let sealed = self.partitions_before.get(&(family, place.partition()));
        place.is_late = sealed.is_some_and(|sealed| start <= sealed.newest_start);
        place.may_be_shared |= place.is_late;
        batch.runs.add(&place, parts, &mut batch.blocks)?;
        // A single late point is not worth reading and encoding its block again.
        if self.is_resumed || place.may_be_shared && !only(parts).is_some_and(is_point) {
            place.push_prefix(&mut self.key);
            place.may_be_shared = self.take_sealed_parts(batch, parts)?;
        }
        self.put_blocks(batch, place, parts).map_err(malformed)
    }

    /// Merges the parts into one block. Those of a fast row become several, so that none needs much memory (INV-126).
    fn put_blocks(&mut self, batch: &mut SealBatch<'_>, mut place: Place<'_>, parts: &Parts) -> Result<(), Malformed> {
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
                    batch.writer.put(&mut batch.writes, place, number, part)?
                }
                _ => batch
                    .writer
                    .put(&mut batch.writes, place, number, &self.merger.merge(group)?)?,
            };
        }
        Ok(())
    }

    /// Deletes the small sealed parts of the time block at `self.key`, and adds them to `parts`. Otherwise a repeated
    /// import or a replay would store a time block twice. Returns true if it has left any.
    fn take_sealed_parts(&mut self, batch: &mut SealBatch<'_>, parts: &mut Parts) -> Result<bool, EngineError> {
        let blocks = &mut batch.blocks;
        let (mut bytes, mut has_left) = (0, false);
        blocks.seek(&self.key)?;
        while let Some((key, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&self.key)) {
            // An interrupted seal has left this part, which may hold older entries and is about to be overwritten.
            let suffix = key.last_chunk::<BLOCK_SUFFIX_BYTES>();
            let is_own = suffix.is_some_and(|suffix| suffix.starts_with(&self.cycle.to_be_bytes()));
            if is_own || bytes + part.len() <= BLOCK_BYTES_TARGET / 2 {
                bytes += part.len();
                parts.push(part);
                batch.writes.delete_cf(batch.editor.blocks_cf(), key);
            } else {
                has_left = true;
            }
            blocks.next()?;
        }
        Ok(has_left)
    }
}

impl SealBatch<'_> {
    fn finish(mut self) -> Result<rocksdb::WriteBatch, EngineError> {
        self.writer.finish(&mut self.writes)?;
        self.runs.finish(&mut self.writes)?;
        Ok(self.writes)
    }
}

fn only(parts: &Parts) -> Option<&[u8]> {
    parts.iter().next().filter(|_| parts.len() == 1)
}

fn is_point(part: &[u8]) -> bool {
    is_points(part) && raw_points(part) == Ok(1)
}
