//! Opens a tablet's RocksDB, checks its format version and loads the state that is kept in memory.

use super::db::Database;
use super::db::{FORMAT_KEY, LIMIT_PREFIX, NEWEST_TOMBSTONE_KEY, RANGE_PREFIX, SETTLED_KEY};
use super::error::{self, io};
use super::filter::{FilterState, Flushed};
use super::series::SeriesStore;
use super::shared::{ENTRY_CF_COUNT, RocksShared};
use super::tablet::RocksEngine;
use crate::api::EngineError;
use crate::range_entry::{RangeEntries, RangeTombstone, decode_limit};
use crate::row_cache::RowCache;
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, RwLock};
use rocksdb::DB;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use tidemark_base::CommitTs;
use tidemark_runtime::SharedClock;

/// The version of the on-disk format.
const FORMAT: u32 = 10;

/// Without its `CURRENT` file, RocksDB would create an empty database and delete the SST files.
fn check_current(dir: &Path) -> Result<(), EngineError> {
    let current = dir.join("CURRENT");
    if current.try_exists().map_err(|e| io(&current, &e))? {
        return Ok(());
    }
    let mut files = std::fs::read_dir(dir).map_err(|e| io(dir, &e))?.flatten();
    if files.any(|file| file.path().extension().is_some_and(|extension| extension == "sst")) {
        Err(EngineError::Corruption(format!("{} is missing", current.display())))
    } else {
        Ok(())
    }
}

/// INV-119: looks at the format first, because opening for writing replaces the manifest and starts compactions. Any
/// other problem is left to that second open.
fn peek_format(dir: &Path) -> Result<(), EngineError> {
    if !dir.join("CURRENT").exists() {
        return Ok(());
    }
    match super::verify::read_closed(dir, FORMAT_KEY) {
        Ok(Some(bytes)) => compare_format(dir, &bytes),
        Ok(None) => Ok(()),
        // RocksDB calls the manifest of its successor corrupt.
        Err(_) => match super::verify::read_manifest(dir) {
            Err(newer @ EngineError::Unsupported(_)) => Err(newer),
            _ => Ok(()),
        },
    }
}

fn compare_format(dir: &Path, found: &[u8]) -> Result<(), EngineError> {
    match found.try_into().map_or(0, u32::from_le_bytes) {
        FORMAT => Ok(()),
        found => Err(EngineError::Unsupported(format!(
            "{} has storage format {found}, and this release reads format {FORMAT}",
            dir.display()
        ))),
    }
}

impl RocksEngine {
    /// Opens the tablet in `dir`, creating the directory (mode 0700) if needed. Its parent must exist.
    ///
    /// Only background compaction uses `clock`, for expiry. The clock must not be ahead of what the tablet has applied
    /// and flushed, because log entries replayed after a crash must still find their cells.
    ///
    /// Fails with [`EngineError::Corruption`] if RocksDB detects corruption while opening, and with [`EngineError::Io`]
    /// if another process holds the directory, or another engine of this node for three more seconds. Until
    /// [`crate::Engine::set_schema`] is called, nothing is visible and nothing is garbage collected.
    pub fn open(dir: &Path, shared: &Arc<RocksShared>, clock: SharedClock) -> Result<RocksEngine, EngineError> {
        match std::fs::DirBuilder::new().mode(0o700).create(dir) {
            Err(e) if e.kind() != std::io::ErrorKind::AlreadyExists => return Err(io(dir, &e)),
            _ => {}
        }
        let claim = shared.claim(dir)?;
        check_current(dir)?;
        peek_format(dir)?;
        let filter = Arc::new(FilterState::new(dir.to_owned(), clock));
        let families = shared.column_families(&filter).map_err(|e| error::map(dir, &e))?;
        let raw = DB::open_cf_descriptors(shared.database(), dir, families).map_err(|e| error::map(dir, &e))?;
        let db = Arc::new(Database {
            raw,
            _claim: claim,
            dir: dir.to_owned(),
            schema: ArcSwapOption::empty(),
            filter,
            ranges: RwLock::default(),
            range_count: AtomicUsize::new(0),
            cf_mask: AtomicU8::new(1),
            writer: Mutex::default(),
            flushing: Mutex::default(),
            unflushed_bytes: AtomicU64::new(0),
            time_floor: AtomicI64::new(i64::MIN),
            poisoned: Mutex::default(),
            corrupt: Mutex::default(),
            cancelled: AtomicBool::new(false),
            #[cfg(any(test, feature = "testing"))]
            steps_left: AtomicU64::new(0),
            shared: shared.clone(),
        });
        let engine = RocksEngine {
            series: SeriesStore::new(db.clone()),
            db,
            extent: Mutex::default(),
            row_cache: RowCache::new(shared.row_cache().clone()),
            entries_written: AtomicU64::new(0),
            last_gc: Mutex::default(),
            expects_garbage: AtomicBool::new(false),
            has_large_cells: AtomicBool::new(false),
            sweeping: Mutex::default(),
            settled: Mutex::default(),
        };
        engine.check_format()?;
        engine.load()?;
        Ok(engine)
    }

    fn check_format(&self) -> Result<(), EngineError> {
        let found = self
            .db
            .get_cf(self.db.state_cf(), FORMAT_KEY)
            .map_err(|e| self.db.error(&e))?;
        match found.as_deref() {
            None => self
                .db
                .write(|batch| batch.put_cf(self.db.state_cf(), FORMAT_KEY, FORMAT.to_le_bytes())),
            Some(bytes) => compare_format(&self.db.dir, bytes),
        }
    }

    fn load_range_entries(&self) -> Result<(), EngineError> {
        let mut ranges = RangeEntries::default();
        for (key, _) in self.db.scan_state(&[RANGE_PREFIX], &[], usize::MAX)? {
            let range = RangeTombstone::decode(&key[1..]);
            ranges
                .tombstones
                .insert(range.map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?);
        }
        for (key, _) in self.db.scan_state(&[LIMIT_PREFIX], &[], usize::MAX)? {
            ranges.insert_limit(decode_limit(&key[1..]).map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?);
        }
        let newest = self
            .db
            .get_cf(self.db.state_cf(), NEWEST_TOMBSTONE_KEY)
            .map_err(|e| self.db.error(&e))?;
        let newest_tombstone = match newest.as_deref().map(TryInto::try_into) {
            None => CommitTs::MIN,
            Some(Ok(bytes)) => CommitTs::decode(bytes),
            Some(Err(_)) => return Err(self.db.corruption(format!("invalid newest tombstone: {newest:02x?}"))),
        };
        self.db.range_count.store(ranges.tombstones.len(), Ordering::Relaxed);
        let ranges = Arc::new(ranges);
        *self.db.ranges.write() = ranges.clone();
        self.db.writer.lock().newest_tombstone = newest_tombstone;
        self.db.filter.set_flushed(Flushed {
            ranges,
            purge_horizon: CommitTs::MIN,
            newest_tombstone,
        });
        Ok(())
    }

    /// Loads the in-memory state: range entries, column families in use and feed bounds.
    fn load(&self) -> Result<(), EngineError> {
        self.load_range_entries()?;
        self.load_extent()?;
        self.db.load_time_floor()?;
        let settled = self
            .db
            .get_cf(self.db.state_cf(), SETTLED_KEY)
            .map_err(|e| self.db.error(&e))?;
        self.db
            .filter
            .ignores_horizon
            .store(settled.is_some(), Ordering::SeqCst);
        for cf_index in 1..ENTRY_CF_COUNT {
            let mut entries = self.db.raw_iterator_cf(self.db.entries_cf(cf_index));
            entries.seek_to_first();
            entries.status().map_err(|e| self.db.error(&e))?;
            if entries.valid() {
                self.db.cf_mask.fetch_or(1 << cf_index, Ordering::Release);
            }
        }
        self.db.writer.lock().feed = self.load_feed()?;
        self.series.recover()
    }
}
