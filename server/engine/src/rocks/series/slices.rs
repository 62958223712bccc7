//! The head on disk: slices, which spills and seals write once and in key order, and nothing compacts (ADR 85).
//!
//! ```text
//! slice number := cycle (40 bits) | index in the cycle (24 bits)
//! ```
//! A slice records the timestamps and the columns that it may hold, in the same write as its records (INV-109). A read
//! of other times skips it, and so does a read of latest values if the head in memory has newer ones of all its
//! columns. A spill only copies, like a seal (INV-69): the head in memory is dropped after its last slice.

use super::head::{Head, first_key, take_record};
use super::state::Journaled;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::SLICE_PREFIX;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::column_names::ColumnNames;
use crate::series::head::MemoryHead;
use crate::series::parts::Parts;
use crate::series::record_key::{RecordKey, head_key};
use crate::series::slicing::{HeadSample, RecordPacker};
use crate::series::time_spans::TimeSpans;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::TimestampRange;
use tidemark_base::codec::{Malformed, Reader, put_slice};

const INDEX_BITS: u32 = 24;
/// A spill flushes whenever it has filled this fraction of the memtable budget, or at least this many bytes.
const SPILL_FLUSH_DIVISOR: u64 = 6;
pub(super) const SPILL_FLUSH_BYTES_MIN: u64 = 4 << 20;
/// Estimates what a slice took in memory.
const RAW_BYTES_PER_SPILLED_BYTE: u64 = 4;
/// A spill releases the editing lock after reading this much, even if it has little to write.
const BATCH_READ_BYTES: usize = 4 << 20;

/// A slice that has records.
#[derive(Clone)]
pub(super) struct Slice {
    pub(super) number: u64,
    pub(super) times: Arc<TimeSpans>,
    pub(super) columns: Arc<ColumnNames>,
}

impl Slice {
    pub(super) fn cycle(&self) -> u64 {
        self.number >> INDEX_BITS
    }
}

/// The number of the first slice of a cycle.
pub(super) fn first_slice(cycle: u64) -> u64 {
    cycle << INDEX_BITS
}

/// The key of a slice's record in the state keyspace.
pub(super) fn slice_key(number: u64) -> Vec<u8> {
    [&[SLICE_PREFIX][..], &number.to_be_bytes()].concat()
}

/// Adds records to a new slice. Its user holds the editing lock from the first record of a batch until that is written.
pub(super) struct SliceWriter<'a> {
    engine: &'a RocksEngine,
    /// Assigned with the first record, in the cycle that is open then.
    number: Option<u64>,
    times: TimeSpans,
    columns: ColumnNames,
    has_added: bool,
    packer: RecordPacker,
}

impl<'a> SliceWriter<'a> {
    pub(super) fn new(engine: &'a RocksEngine) -> SliceWriter<'a> {
        SliceWriter {
            engine,
            number: None,
            times: TimeSpans::default(),
            columns: ColumnNames::default(),
            has_added: false,
            packer: RecordPacker::default(),
        }
    }

    /// Adds the points of a record that `takes` accepts.
    pub(super) fn put(
        &mut self,
        batch: &mut rocksdb::WriteBatch,
        (key, parts): (&[u8], &Parts),
        takes: impl Fn(i64) -> bool,
    ) -> Result<(), Malformed> {
        let Some((value, times)) = self.packer.pack(parts, takes)? else {
            return Ok(());
        };
        let series = &self.engine.series;
        let number = *self.number.get_or_insert_with(|| {
            let after_last = series.slices.load().last().map_or(0, |last| last.number + 1);
            after_last.max(first_slice(*series.cycles().end()))
        });
        batch.put_cf(self.engine.head_cf(), head_key(number, key), value);
        self.times.add(times);
        let family = RecordKey::parse(key)?.family;
        for part in parts.iter() {
            for name in self.columns.missing(family, part)? {
                self.columns.insert(family, name);
            }
        }
        self.has_added = true;
        Ok(())
    }

    /// Completes a batch, and shows the slice to readers.
    pub(super) fn finish(&mut self, batch: &mut rocksdb::WriteBatch) {
        let (Some(number), true) = (self.number, std::mem::take(&mut self.has_added)) else {
            return;
        };
        let mut record = Vec::new();
        put_slice(&mut record, &self.times.encode());
        self.columns.encode(&mut record);
        batch.put_cf(self.engine.state_cf(), slice_key(number), record);
        let slice = Slice {
            number,
            times: Arc::new(self.times.clone()),
            columns: Arc::new(self.columns.clone()),
        };
        let mut slices = Vec::clone(&self.engine.series.slices.load());
        match slices.iter_mut().find(|known| known.number == number) {
            Some(known) => *known = slice,
            None => slices.push(slice),
        }
        self.engine.series.slices.store(Arc::new(slices));
    }
}

impl RocksEngine {
    pub(super) fn load_slices(&self) -> Result<(), EngineError> {
        let parse = |(key, value): &(bytes::Bytes, bytes::Bytes)| {
            let mut r = Reader::new(value);
            Ok(Slice {
                number: u64::from_be_bytes(Reader::new(&key[1..]).array()?),
                times: Arc::new(TimeSpans::decode(r.slice(value.len(), "too many time spans")?)?),
                columns: Arc::new(ColumnNames::decode(&mut r)?),
            })
        };
        let oldest = slice_key(first_slice(*self.series.cycles().start()));
        let stored = self.scan_state(&[SLICE_PREFIX], &oldest, usize::MAX)?;
        let slices = stored.iter().map(parse).collect::<Result<Vec<_>, Malformed>>();
        let slices = slices.map_err(|e| self.corruption(format!("{e}: the record of a slice")))?;
        let open = *self.series.cycles().end();
        for slice in slices.iter().filter(|slice| slice.cycle() == open) {
            let [from, to] = [slice.number, slice.number + 1].map(u64::to_be_bytes);
            let bytes = self.bytes_in(self.head_cf(), &from, &to).max(1) * RAW_BYTES_PER_SPILLED_BYTE;
            self.series.load.lock().inherit(bytes, slice.times.last());
        }
        self.series.slices.store(Arc::new(slices));
        Ok(())
    }

    pub(super) fn slice_cursor(&self, slice: &Slice, view: &ReadView<'_>) -> Head<'_> {
        Head::Disk(self.head_keys(slice.number, view), slice.times.clone())
    }

    /// Moves all heads in memory to disk, where the next flush makes them durable. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn spill_all(&self) -> Result<(), EngineError> {
        self.spill(true)
    }

    /// Moves the heads in memory to disk, where the next flush makes them durable. Unless `is_whole`, it leaves those
    /// that a seal is about to drop. The caller holds no lock but `sealing` and `sweeping`.
    pub(in crate::rocks) fn spill(&self, is_whole: bool) -> Result<(), EngineError> {
        let _one = self.series.spilling.lock();
        self.check()?;
        let end = {
            let _writer = self.lock_writer()?;
            self.freeze_head()
        };
        let start = if is_whole {
            0
        } else {
            self.series.sealed_journal_end.load(Ordering::Acquire)
        };
        let mut heads = Vec::clone(&self.series.heads.load());
        heads.retain(|(_, keys)| (start..end).contains(&keys.start));
        heads.into_iter().try_for_each(|head| self.spill_head(head))
    }

    /// Writes one slice after the other, so that the files of its flushes do not overlap.
    fn spill_head(&self, (head, keys): Journaled) -> Result<(), EngineError> {
        let schema = self.schema.load_full();
        let families = schema.iter().flat_map(|schema| &schema.families);
        let block_micros = families.filter_map(|family| family.layout.block_micros()).min();
        let sample = HeadSample::of(&head);
        let mut usual = sample.usual_columns();
        let slices = sample.main_slices(block_micros.unwrap_or(i64::MAX));
        let main = slices.iter().copied().reduce(TimestampRange::hull);
        let main = main.unwrap_or(TimestampRange::ALL);
        let mut unflushed = 0;
        let mut strays = Vec::new();
        for slice in slices {
            strays.clear();
            self.spill_slice((&head, None), &mut unflushed, |writer, batch, record| {
                let has_strays = Cell::new(is_unusual(&mut usual, record)?);
                if !has_strays.get() {
                    writer.put(batch, record, |timestamp| {
                        has_strays.set(has_strays.get() || !main.contains(timestamp));
                        slice.contains(timestamp)
                    })?;
                }
                if has_strays.get() {
                    strays.push(record.0.to_vec());
                }
                Ok(())
            })?;
        }
        self.spill_slice((&head, Some(&strays)), &mut unflushed, |writer, batch, record| {
            let is_whole = is_unusual(&mut usual, record)?;
            writer.put(batch, record, |timestamp| is_whole || !main.contains(timestamp))
        })?;
        let _editing = self.series.editing.lock();
        self.drop_heads(keys, rocksdb::WriteBatch::default(), || {})
    }

    /// Offers `put` the records of a head for a new slice: all, or those with the keys in `only`.
    fn spill_slice(
        &self,
        (head, only): (&Arc<MemoryHead>, Option<&[Vec<u8>]>),
        unflushed: &mut u64,
        mut put: impl FnMut(&mut SliceWriter<'_>, &mut rocksdb::WriteBatch, (&[u8], &Parts)) -> Result<(), Malformed>,
    ) -> Result<(), EngineError> {
        let mut cursor = [self.memory_cursor(head, &ReadView::all(ReadMode::Bulk))];
        cursor[0].seek(&[])?;
        let mut only = only.map(<[_]>::iter);
        let flush_bytes = (self.shared.memtables_bytes_max() / SPILL_FLUSH_DIVISOR).max(SPILL_FLUSH_BYTES_MIN);
        let (mut key, mut parts, mut writer) = (Vec::new(), Parts::default(), SliceWriter::new(self));
        let mut has_more = true;
        while has_more {
            self.check_running()?;
            let editing = self.series.editing.lock();
            // A seal has dropped it, and a sweep may have edited the copies since.
            if !(self.series.heads.load().iter()).any(|(other, _)| Arc::ptr_eq(other, head)) {
                return Ok(());
            }
            let (mut batch, mut read) = (rocksdb::WriteBatch::default(), 0);
            while has_more && batch.size_in_bytes() < self.shared.settings.batch_bytes && read < BATCH_READ_BYTES {
                match only.as_mut().map(Iterator::next) {
                    Some(Some(next)) => cursor[0].seek(next)?,
                    Some(None) => has_more = false,
                    None => {}
                }
                has_more = has_more && first_key(&cursor, &mut key);
                if has_more {
                    take_record(&mut cursor, &mut key, Some(&mut parts))?;
                    read += parts.bytes();
                    let added = put(&mut writer, &mut batch, (&key, &parts));
                    added.map_err(|e| self.corruption(format!("{e}: series record {key:02x?}")))?;
                }
            }
            writer.finish(&mut batch);
            let bytes = batch.size_in_bytes() as u64;
            self.write_raw(batch)?;
            self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
            parking_lot::MutexGuard::unlock_fair(editing);
            *unflushed += bytes;
            if *unflushed >= flush_bytes {
                *unflushed = 0;
                self.flush_memtables()?;
            }
        }
        Ok(())
    }
}

/// True if a record has other columns than the `usual` ones.
fn is_unusual(usual: &mut Option<ColumnNames>, (key, parts): (&[u8], &Parts)) -> Result<bool, Malformed> {
    let Some(usual) = usual else { return Ok(false) };
    let family = RecordKey::parse(key)?.family;
    for part in parts.iter() {
        if !usual.missing(family, part)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
