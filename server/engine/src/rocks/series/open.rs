//! Loads the series store of an engine that opens: its cycles, its slices, and its heads from the journal.

use super::slices::{SPILL_FLUSH_BYTES_MIN, slice_key};
use super::store::SeriesStore;
use super::version::{JournaledHead, Slice, first_slice};
use crate::api::EngineError;
use crate::rocks::db::{CYCLES_KEY, LENT_KEY, SLICE_PREFIX, SPARSE_KEY};
use crate::rocks::keys::Keys;
use crate::rocks::shared::SERIES_CF_INDEX;
use crate::rocks::view::ReadMode;
use crate::series::journal::Write;
use crate::series::slicing::HeadSample;
use crate::series::time_spans::TimeSpans;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_runtime::{CoverageMark, mark, mutant};

/// Estimates what a slice took in memory.
const RAW_BYTES_PER_SPILLED_BYTE: u64 = 4;

impl SeriesStore {
    /// Loads the version and the heads, and notes whether there is any series data.
    pub(in crate::rocks) fn recover(&self) -> Result<(), EngineError> {
        let stored = self.db.get_cf(self.db.state_cf(), CYCLES_KEY);
        let stored = stored.map_err(|e| self.db.error(&e))?.unwrap_or(vec![0; 16]);
        let (oldest, open) = match stored.as_chunks() {
            ([oldest, open], []) => (u64::from_be_bytes(*oldest), u64::from_be_bytes(*open)),
            _ => return Err(self.db.corruption(format!("invalid head cycles: {stored:02x?}"))),
        };
        if oldest < open {
            mark(CoverageMark::UnfinishedSealFound);
        }
        let oldest = mutant!(UnfinishedSealForgotten => open, else oldest);
        self.remove_incoming_files()?;
        let sparse_mark = self.db.get_cf(self.db.state_cf(), SPARSE_KEY);
        let is_sparse = sparse_mark.map_err(|e| self.db.error(&e))?.is_some();
        let slices = self.load_slices(oldest, open)?;
        self.edit().publish(|next| {
            next.oldest_cycle = oldest;
            next.open_cycle = open;
            next.is_sparse = is_sparse;
            next.slices = slices;
        });
        self.replay_journal()?;
        self.edit().refresh_partitions()?;
        self.edit().find_pending_runs()?;
        let version = self.version();
        let has_head = !version.slices.is_empty() || self.journal_end() > 0;
        if has_head || open > 0 || !version.partitions.is_empty() {
            self.db.cf_mask.fetch_or(1 << SERIES_CF_INDEX, Ordering::Release);
        }
        Ok(())
    }

    /// Reads the slices from the cycle `oldest` on. Those of the cycle `open` count towards the next seal.
    fn load_slices(&self, oldest: u64, open: u64) -> Result<Vec<Slice>, EngineError> {
        let parse = |(key, value): &(bytes::Bytes, bytes::Bytes)| {
            let mut r = Reader::new(value);
            Ok(Slice {
                number: u64::from_be_bytes(Reader::new(&key[1..]).array()?),
                times: Arc::new(TimeSpans::decode(r.slice(value.len(), "too many time spans")?)?),
            })
        };
        let first = slice_key(first_slice(oldest));
        let stored = self.db.scan_state(&[SLICE_PREFIX], &first, usize::MAX)?;
        let slices = stored.iter().map(parse).collect::<Result<Vec<_>, Malformed>>();
        let slices = slices.map_err(|e| self.db.corruption(format!("{e}: the record of a slice")))?;
        for slice in slices.iter().filter(|slice| slice.cycle() == open) {
            let [from, to] = [slice.number, slice.number + 1].map(u64::to_be_bytes);
            let bytes = self.db.bytes_in(self.db.head_cf(), &from, &to).max(1) * RAW_BYTES_PER_SPILLED_BYTE;
            self.load.lock().inherit(bytes, slice.times.last());
        }
        Ok(slices)
    }

    /// Rebuilds the head from the journal. It spills meanwhile if the node has less memory than it had.
    fn replay_journal(&self) -> Result<(), EngineError> {
        let journal = self
            .db
            .raw_iterator_cf_opt(self.db.journal_cf(), ReadMode::Bulk.options());
        let mut entries = Keys::new(&self.db, journal, &[], 0);
        entries.seek(&[])?;
        let lent = self.take_lent_heads()?;
        while let Some((key, writes)) = entries.entry() {
            let malformed = |e: Malformed| self.db.corruption(format!("{e}: journal entry {key:02x?}"));
            let number = key.try_into().map_err(|_| malformed(Malformed("invalid key")))?;
            let number = u64::from_be_bytes(number);
            if let Some(lent) = lent.iter().find(|lent| lent.keys.contains(&number)) {
                self.adopt_head(lent.clone())?;
                entries.seek(&lent.keys.end.to_be_bytes())?;
                continue;
            }
            self.journal_end.store(number + 1, Ordering::Release);
            let head = self.version().open_head().memory.clone();
            let mut load = self.load.lock();
            let count = |write: &Write<'_>| {
                let bytes = write.row.len() + write.header.len() + write.body.len();
                load.inherit(bytes as u64, Some(write.start));
            };
            mutant!(JournalNotReplayed => break);
            head.append(writes, count).map_err(malformed)?;
            drop(load);
            let is_short = self.db.shared.memtables_bytes() > self.db.shared.memtables_bytes_max();
            if is_short && head.bytes() >= SPILL_FLUSH_BYTES_MIN {
                self.spill(false)?;
            }
            entries.next()?;
        }
        Ok(())
    }

    /// The heads that an opening engine may take.
    fn take_lent_heads(&self) -> Result<Vec<JournaledHead>, EngineError> {
        let Some(token) = self
            .db
            .get_cf(self.db.state_cf(), LENT_KEY)
            .map_err(|e| self.db.error(&e))?
        else {
            return Ok(Vec::new());
        };
        // The journal's numbers start again once it is empty, and would then be taken for those of the loan.
        self.db.write(|batch| batch.delete_cf(self.db.state_cf(), LENT_KEY))?;
        Ok(self.db.shared.lent_heads.borrow(&token))
    }

    /// Takes a frozen head in place of its journal entries, which come next.
    fn adopt_head(&self, head: JournaledHead) -> Result<(), EngineError> {
        let end = head.keys.end;
        let median = HeadSample::of(&head.memory).median();
        self.load.lock().inherit(head.memory.bytes(), median);
        self.edit().freeze_head(rocksdb::WriteBatch::default(), |next| {
            let open = next.heads.len() - 1;
            next.heads[open].keys.start = end;
            next.heads.insert(open, head);
        })?;
        self.journal_end.store(end, Ordering::Release);
        Ok(())
    }
}
