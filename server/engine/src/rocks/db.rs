//! [`Database`]: a tablet's RocksDB instance, with its column families, writes without a WAL, stalls and poisoning.
//!
//! ```text
//! state keyspace (column family `default`)
//!   0x00 | "format"            -> u32 little endian, 10
//!   0x00 | "generations"       -> the oldest and the open cycle of the series head, each u64 big endian
//!   0x00 | "collected"         -> what the GCs of a large tablet have done; see `gc::plan`
//!   0x00 | "deleted"           -> the greatest commit timestamp of any tombstone ever written
//!   0x00 | "indexed"           -> i64 big endian: the floor of the time index; see `time_index`
//!   0x00 | "lent"              -> names the heads in memory at the last checkpoint; see `series::lending`
//!   0x00 | "rows"              -> the row range, as in `range_entry`; present after a split
//!   0x00 | "settled"           -> empty; present from a settle until the next full compaction
//!   0x00 | "sparse"            -> empty; present while the blocks are in `series.sparse`
//!   0x00 | "trimmed"           -> u64 big endian: the feed records below it have been trimmed
//!   0x01 | key                 -> a state record
//!   0x02 | range tombstone     -> empty; `range_entry` describes the encoding
//!   0x03 | limit entry         -> empty; the same
//!   0x04 | family | partition  -> a partition record; see `series::blocks`
//!   0x05 | slice               -> the timestamps and columns of a slice of the head; see `series::slices`
//! feed:  sequence number u64 big endian -> offset | the record; see `feed`
//! changes: sequence number u64 big endian -> the record
//! ```

use super::error;
use super::feed_meter::FeedMeter;
use super::filter::FilterState;
use super::series::options::{BLOCKS, DIRECTORY, HEAD, JOURNAL, RUNS, SPARSE};
use super::shared::{CHANGES, ENTRY_CF_COUNT, ENTRY_CFS, FEED, RocksShared, SERIES_CF_INDEX, STATE, TIMES};
use crate::api::EngineError;
use crate::gc::sweep::Edit;
use crate::range_entry::RangeEntries;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, ReadOptions, WriteOptions};
use std::collections::HashMap;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use tidemark_base::range::prefix_end;
use tidemark_base::{CommitTs, FamilyId, TableSchema};

/// Key prefix of state records.
pub(super) const STATE_PREFIX: u8 = 1;
/// Key prefix of range tombstones.
pub(super) const RANGE_PREFIX: u8 = 2;
/// Key prefix of limit entries.
pub(super) const LIMIT_PREFIX: u8 = 3;
/// Key prefix of partition records.
pub(super) const PARTITION_PREFIX: u8 = 4;
/// Key prefix of the records of slices.
pub(super) const SLICE_PREFIX: u8 = 5;
pub(super) const NEWEST_TOMBSTONE_KEY: &[u8] = b"\0deleted";
pub(super) const ROWS_KEY: &[u8] = b"\0rows";
pub(super) const SETTLED_KEY: &[u8] = b"\0settled";
pub(super) const FEED_FLOOR_KEY: &[u8] = b"\0trimmed";
pub(super) const CYCLES_KEY: &[u8] = b"\0generations";
pub(super) const SPARSE_KEY: &[u8] = b"\0sparse";
pub(super) const TIME_FLOOR_KEY: &[u8] = b"\0indexed";
pub(super) const LENT_KEY: &[u8] = b"\0lent";
pub(super) const FORMAT_KEY: &[u8] = b"\0format";
pub(super) const GC_LEDGER_KEY: &[u8] = b"\0collected";

/// Held by a reader while it creates its iterators, so that all of them show the same commits.
pub(super) type SnapshotGuard<'a> = RwLockReadGuard<'a, Arc<RangeEntries>>;
/// Held during a change that readers must see as a whole. It excludes every [`SnapshotGuard`].
pub(super) type CommitGuard<'a> = RwLockWriteGuard<'a, Arc<RangeEntries>>;

/// The RocksDB instance of one tablet, and the state that both layouts share.
pub(super) struct Database {
    pub(super) raw: DB,
    /// Dropped after `raw`, which locks the directory until it has closed.
    pub(super) _claim: super::shared::Claim,
    pub(super) dir: PathBuf,
    /// The schema for reads and GC sweeps.
    pub(super) schema: ArcSwapOption<TableSchema>,
    /// The state used by background compaction.
    pub(super) filter: Arc<FilterState>,
    /// The range entries, and the lock that makes snapshots consistent across column families. Readers hold it while
    /// creating iterators. Writers hold it to commit a range entry or a batch that spans data column families. It
    /// is never write-locked during a write stall; see [`Database::wait_for_write_stall`].
    pub(super) ranges: RwLock<Arc<RangeEntries>>,
    /// The number of tombstones in `ranges`, readable without waiting for a writer.
    pub(super) range_count: AtomicUsize,
    /// Bit `n` is set if data column family `n` may be non-empty. Set under the `ranges` write lock; never cleared.
    pub(super) cf_mask: AtomicU8,
    pub(super) writer: Mutex<Writer>,
    /// Serialises flushes, so that `Writer::flushing` belongs to exactly one.
    pub(super) flushing: Mutex<()>,
    pub(super) unflushed_bytes: AtomicU64,
    /// The value at [`TIME_FLOOR_KEY`].
    pub(super) time_floor: AtomicI64,
    pub(super) poisoned: Mutex<Option<String>>,
    /// See [`crate::Engine::take_corruption`].
    pub(super) corrupt: Mutex<Option<String>>,
    /// True once `cancel_background_work` has been called.
    pub(super) cancelled: AtomicBool,
    /// Counts down to the step that `interrupt_at` has chosen; 0 if there is none.
    #[cfg(any(test, feature = "testing"))]
    pub(super) steps_left: AtomicU64,
    pub(super) shared: Arc<RocksShared>,
}

/// The state guarded by the writer lock. `engine` explains the undo values.
#[derive(Default)]
pub(super) struct Writer {
    pub(super) overwritten: UndoValues,
    pub(super) flushing: UndoValues,
    pub(super) feed: FeedMeter,
    /// The latest value, which may not be flushed yet; `None` until it is set.
    pub(super) purge_horizon: Option<CommitTs>,
    /// The least horizon since the last flush began.
    pub(super) flushing_horizon: CommitTs,
    /// The least horizon since the sweeps of the last GC began.
    pub(super) sweep_horizon: CommitTs,
    /// The value at [`NEWEST_TOMBSTONE_KEY`].
    pub(super) newest_tombstone: CommitTs,
}

/// The old values of state records, by prefixed key.
pub(super) type UndoValues = HashMap<Vec<u8>, Option<Bytes>>;

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.raw
    }
}

impl Database {
    /// The column family at `cf_index` in [`ENTRY_CFS`].
    pub(super) fn entries_cf(&self, cf_index: usize) -> &ColumnFamily {
        let (name, _) = ENTRY_CFS[cf_index];
        self.raw.cf_handle(name).expect("opened with this column family")
    }

    /// The column family for new entries of `family`. It can change with the schema: reads find an entry in any column
    /// family, and GC moves misplaced ones.
    pub(super) fn cf_index_of(&self, family: FamilyId) -> usize {
        let schema = self.schema.load();
        let settings = schema.as_ref().and_then(|schema| schema.family(family));
        let compression = settings.map(|family| family.compression).unwrap_or_default();
        ENTRY_CFS.iter().position(|(_, kind)| *kind == compression).unwrap_or(0)
    }

    /// The indexes in [`ENTRY_CFS`] of the column families that may be non-empty.
    pub(super) fn cell_cfs_in_use(&self) -> impl Iterator<Item = usize> + use<> {
        let used = self.cf_mask.load(Ordering::Acquire);
        (0..ENTRY_CF_COUNT).filter(move |cf_index| used >> cf_index & 1 == 1)
    }

    /// The column families of both layouts that may be non-empty.
    pub(super) fn data_cfs_in_use(&self) -> impl Iterator<Item = &ColumnFamily> {
        let series = self.uses_series().then(|| self.series_cfs()).into_iter().flatten();
        self.cell_cfs_in_use().map(|at| self.entries_cf(at)).chain(series)
    }

    pub(super) fn feed_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(FEED).expect("opened with this column family")
    }

    pub(super) fn changes_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(CHANGES).expect("opened with this column family")
    }

    pub(super) fn state_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(STATE).expect("every RocksDB has this column family")
    }

    pub(super) fn series_cfs(&self) -> [&ColumnFamily; 5] {
        let [blocks, sparse] = [false, true].map(|is_sparse| self.blocks_cf(is_sparse));
        [self.head_cf(), blocks, sparse, self.directory_cf(), self.runs_cf()]
    }

    pub(super) fn journal_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(JOURNAL).expect("opened with this column family")
    }

    pub(super) fn head_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(HEAD).expect("opened with this column family")
    }

    /// The blocks are in one of two column families; see `series::sparse`.
    pub(super) fn blocks_cf(&self, is_sparse: bool) -> &ColumnFamily {
        let name = if is_sparse { SPARSE } else { BLOCKS };
        self.raw.cf_handle(name).expect("opened with this column family")
    }

    pub(super) fn runs_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(RUNS).expect("opened with this column family")
    }

    pub(super) fn directory_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(DIRECTORY).expect("opened with this column family")
    }

    pub(super) fn times_cf(&self) -> &ColumnFamily {
        self.raw.cf_handle(TIMES).expect("opened with this column family")
    }

    /// False if the tablet has never held series data.
    pub(super) fn uses_series(&self) -> bool {
        self.cf_mask.load(Ordering::Acquire) >> SERIES_CF_INDEX & 1 == 1
    }

    /// A family's time block length; `None` if it uses the cell layout or is unknown.
    pub(super) fn block_micros_of(&self, family: FamilyId) -> Option<i64> {
        let schema = self.schema.load();
        schema.as_ref()?.family(family)?.layout.block_micros()
    }

    pub(super) fn all_cfs(&self) -> Vec<&ColumnFamily> {
        let entries = (0..ENTRY_CF_COUNT).map(|cf_index| self.entries_cf(cf_index));
        let entries = entries.chain(self.series_cfs());
        [self.state_cf(), self.feed_cf(), self.journal_cf(), self.times_cf()]
            .into_iter()
            .chain(entries)
            .chain([self.changes_cf()])
            .collect()
    }

    pub(super) fn error(&self, error: &rocksdb::Error) -> EngineError {
        let error = error::map(&self.dir, error);
        if let EngineError::Corruption(message) = &error {
            self.corrupt.lock().get_or_insert_with(|| message.clone());
        }
        error
    }

    pub(super) fn corruption(&self, message: String) -> EngineError {
        EngineError::Inconsistent(format!("{}: {message}", self.dir.display()))
    }

    /// Poisons the engine after a failed write, whose outcome is unknown, unless the disk was full or the write was
    /// cancelled.
    ///
    /// A full disk is safe. Without a WAL a write only touches memory, and RocksDB rejects it up front while a flush
    /// cannot finish. RocksDB resumes by itself once space is available.
    pub(super) fn on_write_error(&self, error: &rocksdb::Error) -> EngineError {
        match self.error(error) {
            harmless @ (EngineError::NoSpace(_) | EngineError::Cancelled) => harmless,
            // The engine is being discarded, and its directory may be gone already.
            _ if self.cancelled.load(Ordering::Relaxed) => EngineError::Cancelled,
            other => self.poison(other.to_string()),
        }
    }

    pub(super) fn poison(&self, reason: String) -> EngineError {
        tracing::error!(dir = %self.dir.display(), "tablet storage is poisoned and accepts no more writes: {reason}");
        self.poisoned.lock().get_or_insert(reason.clone());
        EngineError::Poisoned(reason)
    }

    pub(super) fn check(&self) -> Result<(), EngineError> {
        match &*self.poisoned.lock() {
            Some(reason) => Err(EngineError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }

    /// Fails after poisoning or shutdown. Long scans stop then, because reopening the directory waits for them.
    pub(super) fn check_running(&self) -> Result<(), EngineError> {
        self.check()?;
        if self.cancelled.load(Ordering::Relaxed) {
            Err(EngineError::Cancelled)
        } else {
            Ok(())
        }
    }

    /// Fails if a test has chosen this step.
    pub(super) fn begin_step(&self) -> Result<(), EngineError> {
        #[cfg(any(test, feature = "testing"))]
        if self.steps_left.load(Ordering::Relaxed) > 0 && self.steps_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            return Err(EngineError::Cancelled);
        }
        Ok(())
    }

    pub(super) fn write_raw(&self, batch: rocksdb::WriteBatch) -> Result<(), EngineError> {
        if !batch.is_empty() {
            self.begin_step()?;
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.raw.write_opt(batch, &options).map_err(|e| self.on_write_error(&e))
    }

    pub(super) fn write(&self, fill: impl FnOnce(&mut rocksdb::WriteBatch)) -> Result<(), EngineError> {
        let mut batch = rocksdb::WriteBatch::default();
        fill(&mut batch);
        self.write_raw(batch)
    }

    /// Blocks until a write stall ends, which can take many seconds. Call this before taking a lock that readers or
    /// async worker threads need.
    ///
    /// An empty write stalls like any other, and absorbs the delay for the previous write when RocksDB throttles. The
    /// real write, under the lock, then stalls only if a new stall began in between. (RocksDB's `no_slowdown` could
    /// fail the write instead, but that consumes the batch.)
    pub(super) fn wait_for_write_stall(&self) -> Result<(), EngineError> {
        self.write_raw(rocksdb::WriteBatch::default())
    }

    /// Waits out any write stall, then takes the writer lock.
    pub(super) fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>, EngineError> {
        self.wait_for_write_stall()?;
        Ok(self.writer.lock())
    }

    /// True if only the first data column family is in use, counting those in the mask `more`. A single iterator is
    /// then a consistent snapshot without locking.
    pub(super) fn is_single_cf(&self, more: u8) -> bool {
        (self.cf_mask.load(Ordering::Acquire) | more) <= 1
    }

    /// Writes GC edits so that readers see them atomically, even across column families.
    pub(super) fn write_edits(&self, batch: rocksdb::WriteBatch) -> Result<(), EngineError> {
        if self.is_single_cf(0) {
            return self.write_raw(batch);
        }
        self.wait_for_write_stall()?;
        let _snapshot_guard = self.ranges.write();
        self.write_raw(batch)
    }

    /// Adds one GC edit to `batch`. The entry may exist in several column families.
    pub(super) fn push_edit(&self, batch: &mut rocksdb::WriteBatch, edit: Edit, family: FamilyId) {
        let route = self.cf_index_of(family);
        let delete = |batch: &mut rocksdb::WriteBatch, key: &[u8], except: Option<usize>| {
            for cf_index in self.cell_cfs_in_use().filter(|cf_index| Some(*cf_index) != except) {
                batch.delete_cf(self.entries_cf(cf_index), key);
            }
        };
        let (key, value) = match edit {
            Edit::Delete(key) => return delete(batch, &key, None),
            Edit::Move(key, value) => (key, value),
        };
        delete(batch, &key, Some(route));
        if !self.is_single_cf(1 << route) {
            let _snapshot_guard = self.ranges.write();
            self.cf_mask.fetch_or(1 << route, Ordering::Release);
        }
        batch.put_cf(self.entries_cf(route), key, value);
    }

    pub(super) fn property(&self, family: &ColumnFamily, name: &std::ffi::CStr) -> u64 {
        let value = self.raw.property_int_value_cf(family, name);
        value.ok().flatten().unwrap_or(0)
    }

    /// The approximate size of a key range in the files of a column family.
    pub(super) fn bytes_in(&self, cf: &ColumnFamily, from: &[u8], to: &[u8]) -> u64 {
        let sizes = self.raw.get_approximate_sizes_cf(cf, &[rocksdb::Range::new(from, to)]);
        sizes.into_iter().sum()
    }

    /// Scans the state keyspace by prefix. Keys include the keyspace byte.
    pub(super) fn scan_state(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let mut options = ReadOptions::default();
        if let Some(end) = prefix_end(prefix) {
            options.set_iterate_upper_bound(end);
        }
        let mut iterator = self.raw.raw_iterator_cf_opt(self.state_cf(), options);
        iterator.seek(from.max(prefix));
        let mut found = Vec::new();
        while let Some((key, value)) = iterator.item().filter(|_| found.len() < limit) {
            found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            iterator.next();
        }
        iterator.status().map_err(|e| self.error(&e))?;
        Ok(found)
    }

    /// Rewrites all files of a column family that overlap a key range.
    pub(super) fn compact_keys(&self, cf: &ColumnFamily, from: Option<&[u8]>, to: Option<&[u8]>) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.raw.compact_range_cf_opt(cf, from, to, &options);
    }

    /// Makes the tablet's next periodic flush happen, for changes that are cheap to repeat after a crash.
    pub(super) fn request_flush(&self) {
        self.unflushed_bytes.fetch_add(1, Ordering::Relaxed);
    }
}
