//! The head on disk: slices, which spills and seals write once and in key order, and nothing compacts (ADR 85).
//!
//! ```text
//! slice number := cycle (40 bits) | index in the cycle (24 bits)
//! ```
//! A slice records the timestamps that it may hold, in the same write as its records, and a read of other times skips
//! it (INV-109). A spill only copies, like a seal (INV-69): the head in memory is dropped after its last slice.

use super::head::{first_key, take_record};
use super::store::{SeriesEditor, SeriesStore};
use super::version::{JournaledHead, Slice, first_slice};
use crate::api::EngineError;
use crate::rocks::db::SLICE_PREFIX;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::head::MemoryHead;
use crate::series::parts::Parts;
use crate::series::record_key::head_key;
use crate::series::slicing::{HeadSample, RecordPacker};
use crate::series::time_spans::TimeSpans;
use rocksdb::WriteBatch;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::TimestampRange;
use tidemark_base::codec::{Malformed, put_slice};
use tidemark_runtime::Yielder;

/// A spill flushes whenever it has filled this fraction of the memtable budget, or at least this many bytes.
const SPILL_FLUSH_DIVISOR: u64 = 6;
pub(super) const SPILL_FLUSH_BYTES_MIN: u64 = 4 << 20;
/// A spill releases the editor after reading this much, even if it has little to write.
const BATCH_READ_BYTES: usize = 4 << 20;

/// Ends the record of a slice. Release 0.2.0 lists the slice's columns there, and takes this for all columns.
const ANY_COLUMNS: u8 = 0;

/// The key of a slice's record in the state keyspace.
pub(super) fn slice_key(number: u64) -> Vec<u8> {
    [&[SLICE_PREFIX][..], &number.to_be_bytes()].concat()
}

/// The parts of one time block of one row family in the head.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    pub(super) key: &'a [u8],
    pub(super) parts: &'a Parts,
}

/// Adds records to a new slice, in one batch or in several.
#[derive(Default)]
pub(super) struct SliceWriter {
    /// Assigned with the first record, in the cycle that is open then.
    number: Option<u64>,
    times: TimeSpans,
    has_added: bool,
    packer: RecordPacker,
}

impl SliceWriter {
    /// Adds the points of a record that `takes` accepts.
    pub(super) fn put(
        &mut self,
        editor: &SeriesEditor<'_>,
        batch: &mut WriteBatch,
        record: Record<'_>,
        takes: impl Fn(i64) -> bool,
    ) -> Result<(), Malformed> {
        let Record { key, parts } = record;
        let Some((value, times)) = self.packer.pack(parts, takes)? else {
            return Ok(());
        };
        let number = *self.number.get_or_insert_with(|| {
            let version = editor.version();
            let after_last = version.slices.last().map_or(0, |last| last.number + 1);
            after_last.max(first_slice(version.open_cycle))
        });
        batch.put_cf(editor.db.head_cf(), head_key(number, key), value);
        self.times.add(times);
        self.has_added = true;
        Ok(())
    }

    /// Completes a batch, and shows the slice to readers.
    pub(super) fn finish(&mut self, editor: &mut SeriesEditor<'_>, batch: &mut WriteBatch) {
        let (Some(number), true) = (self.number, std::mem::take(&mut self.has_added)) else {
            return;
        };
        let mut record = Vec::new();
        put_slice(&mut record, &self.times.encode());
        record.push(ANY_COLUMNS);
        batch.put_cf(editor.db.state_cf(), slice_key(number), record);
        let slice = Slice {
            number,
            times: Arc::new(self.times.clone()),
        };
        editor.publish(
            |next| match next.slices.iter_mut().find(|known| known.number == number) {
                Some(known) => *known = slice,
                None => next.slices.push(slice),
            },
        );
    }
}

impl SeriesStore {
    /// Moves the heads in memory to disk, where the next flush makes them durable. Unless `is_whole`, it leaves those
    /// that a seal is about to drop. It takes an editor for each batch.
    pub(in crate::rocks) fn spill(&self, is_whole: bool) -> Result<(), EngineError> {
        let no_spills = self.exclude_spills();
        self.db.check()?;
        let mut editor = self.edit();
        editor.freeze_head(WriteBatch::default(), |_| {})?;
        let version = editor.version();
        let start = if is_whole { 0 } else { version.sealed_journal_end };
        let frozen = start..version.open_head().keys.start;
        let mut heads = version.heads.clone();
        heads.retain(|head| frozen.contains(&head.keys.start));
        drop(version);
        drop(editor);
        if !heads.is_empty() {
            self.cover_frozen_heads(&no_spills)?;
        }
        heads.into_iter().try_for_each(|head| self.spill_head(head))
    }

    /// Writes one slice after the other, so that the files of its flushes do not overlap.
    fn spill_head(&self, journaled: JournaledHead) -> Result<(), EngineError> {
        let JournaledHead { memory: head, keys } = journaled;
        let schema = self.db.schema.load_full();
        let families = schema.iter().flat_map(|schema| &schema.families);
        let block_micros = families.filter_map(|family| family.layout.block_micros()).min();
        let sample = HeadSample::of(&head);
        let slices = sample.main_slices(block_micros.unwrap_or(i64::MAX));
        let main = slices.iter().copied().reduce(TimestampRange::hull);
        let main = main.unwrap_or(TimestampRange::ALL);
        let mut unflushed = 0;
        let mut strays = Vec::new();
        for slice in slices {
            strays.clear();
            self.spill_slice(&head, None, &mut unflushed, |writer, editor, batch, record| {
                let has_strays = Cell::new(false);
                writer.put(editor, batch, record, |timestamp| {
                    has_strays.set(has_strays.get() || !main.contains(timestamp));
                    slice.contains(timestamp)
                })?;
                if has_strays.get() {
                    strays.push(record.key.to_vec());
                }
                Ok(())
            })?;
        }
        self.spill_slice(&head, Some(&strays), &mut unflushed, |writer, editor, batch, record| {
            writer.put(editor, batch, record, |timestamp| !main.contains(timestamp))
        })?;
        self.edit().drop_heads(keys, WriteBatch::default(), |_| {})
    }

    /// Offers `put` the records of a head for a new slice: all, or those with the keys in `only`.
    fn spill_slice(
        &self,
        head: &Arc<MemoryHead>,
        only: Option<&[Vec<u8>]>,
        unflushed: &mut u64,
        mut put: impl FnMut(&mut SliceWriter, &SeriesEditor<'_>, &mut WriteBatch, Record<'_>) -> Result<(), Malformed>,
    ) -> Result<(), EngineError> {
        let mut cursor = [self.edit().reader().memory_cursor(head, &ReadView::all(ReadMode::Bulk))];
        cursor[0].seek(&[])?;
        let mut only = only.map(<[_]>::iter);
        let flush_bytes = (self.db.shared.memtables_bytes_max() / SPILL_FLUSH_DIVISOR).max(SPILL_FLUSH_BYTES_MIN);
        let mut key = Vec::new();
        let mut parts = Parts::default();
        let mut writer = SliceWriter::default();
        let mut has_more = true;
        let yielder = Yielder::for_spill();
        while has_more {
            self.db.check_running()?;
            let mut editor = self.edit();
            // A seal has dropped it, and a sweep may have edited the copies since.
            if !editor
                .version()
                .heads
                .iter()
                .any(|other| Arc::ptr_eq(&other.memory, head))
            {
                return Ok(());
            }
            let mut batch = WriteBatch::default();
            let mut read = 0;
            while has_more && batch.size_in_bytes() < self.db.shared.settings.batch_bytes && read < BATCH_READ_BYTES {
                match only.as_mut().map(Iterator::next) {
                    Some(Some(next)) => cursor[0].seek(next)?,
                    Some(None) => has_more = false,
                    None => {}
                }
                has_more = has_more && first_key(&cursor, &mut key);
                if has_more {
                    take_record(&mut cursor, &key, Some(&mut parts))?;
                    read += parts.bytes();
                    self.db.shared.yield_unless_short(&yielder);
                    let added = put(
                        &mut writer,
                        &editor,
                        &mut batch,
                        Record {
                            key: &key,
                            parts: &parts,
                        },
                    );
                    added.map_err(|e| self.db.corruption(format!("{e}: series record {key:02x?}")))?;
                }
            }
            writer.finish(&mut editor, &mut batch);
            let bytes = batch.size_in_bytes() as u64;
            self.db.write_raw(batch)?;
            self.db.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
            editor.hand_over();
            *unflushed += bytes;
            if *unflushed >= flush_bytes {
                *unflushed = 0;
                self.flush()?;
            }
        }
        Ok(())
    }
}
