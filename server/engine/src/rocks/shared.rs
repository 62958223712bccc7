//! RocksDB options and the resources that all tablets of a node share: block cache, memtable budget, row cache budget,
//! background threads and rate limiter.
//!
//! ```text
//! column family   contents                                  tuned for
//! default         state records, range tombstones           small point reads (bloom filter)
//! entries         row tombstones, families with LZ4         scans; compaction filter
//! entries.zstd    families with zstd                        the same
//! entries.none    families without compression              the same
//! entries.times   the rows of recent cell records           see `time_index`
//! series.*        the journal, head, blocks and summaries   see `series`
//! feed            feed records by sequence number           appends, and trims at the front
//! changes         the change log by sequence number         appends; whole files are deleted
//! ```
//! RocksDB requires a column family named `default`, so it holds the state. Compression is configured per column
//! family, so entries have one per codec. An empty one costs only a manifest record, and reads never open it. The
//! feed and the change log use zstd, and the state and row tombstones LZ4. Each block names its own codec, so files
//! that were written with another one stay readable.

use super::error;
use super::filter::{FilterFactory, FilterState};
use super::series::lending::LentHeads;
use super::series::options::column_families;
use crate::api::EngineError;
use crate::row_cache::RowCacheBudget;
use parking_lot::{Condvar, Mutex};
use rocksdb::statistics::StatsLevel;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ChecksumType, ColumnFamilyDescriptor, DBCompressionType, Env,
    LogLevel, Options, WriteBufferManager,
};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::schema::Compression;
use tidemark_runtime::{ByteBudget, Yielder};

/// The column families for cells and tombstones. The names are persisted and must not change meaning.
pub(super) const ENTRY_CFS: [(&str, Compression); ENTRY_CF_COUNT] = [
    ("entries", Compression::Lz4),
    ("entries.zstd", Compression::Zstd),
    ("entries.none", Compression::None),
];
/// The length of [`ENTRY_CFS`].
pub(super) const ENTRY_CF_COUNT: usize = 3;
/// Stands for the series column families in masks of column families.
pub(super) const SERIES_CF_INDEX: usize = ENTRY_CF_COUNT;
/// The memtable arena block size. A block counts against the node's budget as soon as it holds one record. With
/// RocksDB's default of 1 MiB, a few hundred nearly idle tablets would exhaust the budget, and every commit would then
/// flush a file of a few kilobytes.
pub(super) const MEMTABLE_BLOCK_BYTES_MAX: usize = 64 << 10;
/// Higher levels cost several times the time for a few per cent.
const ZSTD_LEVEL: i32 = 1;
/// The zstd level of the feed and the change log. Their values are not encoded, and mostly repeat in runs of a few
/// bytes, which lower levels do not search for.
pub(super) const LOG_ZSTD_LEVEL: i32 = 3;
/// The block size of the feed and the change log. Both are read in sequence, and a larger block repeats more values.
pub(super) const LOG_BLOCK_BYTES: usize = 128 << 10;
/// The column family of the time index.
pub(super) const TIMES: &str = "entries.times";
/// The column family of feed records.
pub(super) const FEED: &str = "feed";
/// The column family of the change log.
pub(super) const CHANGES: &str = "changes";
/// The column family of state records.
pub(super) const STATE: &str = rocksdb::DEFAULT_COLUMN_FAMILY_NAME;
/// How long opening a directory waits for its previous engine, which a cancelled seal, flush or read keeps briefly.
const CLOSE_WAIT: Duration = Duration::from_secs(3);

/// Resource limits for a node's storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksSettings {
    /// Cache of uncompressed blocks, indexes and filters, for all tablets together.
    pub block_cache_bytes: usize,
    /// Total budget of all tablets for memtables and heads in memory. The node flushes the largest before it is
    /// reached.
    pub memtables_bytes: usize,
    /// The size of one data memtable. A tablet is flushed at the latest when a memtable is full.
    pub memtable_bytes: usize,
    /// Compaction threads. Flushes get half as many additional threads, at least one.
    pub background_threads: i32,
    /// Bytes per second that flushes and compactions of all tablets may write; 0 for no limit.
    pub write_rate_bytes: i64,
    /// The most files that one tablet keeps open.
    pub files_open_max: i32,
    /// The uncompressed SST block size. Keys are long and repetitive, so large blocks compress better, and scans matter
    /// more than point reads.
    pub block_bytes: usize,
    /// Total row cache budget of all tablets; 0 disables the cache.
    pub row_cache_bytes: u64,
    /// What all reads collect: the tombstones of their current rows, and their results.
    pub result_bytes: usize,
    /// A spill or a seal writes this much at a time. Commits wait for that write.
    pub batch_bytes: usize,
    /// The rows that one summary covers. An overwrite or a delete makes aggregates read that many until it is rebuilt.
    pub run_rows: usize,
    /// Imported blocks of one partition become a file from this size on. A smaller file would be mostly overhead.
    pub file_bytes_min: usize,
    /// Compaction ends a file of sealed blocks at this size.
    pub block_file_bytes: usize,
    /// Whether RocksDB starts compactions by itself. A simulation starts them, so that its runs can be repeated.
    pub compacts_automatically: bool,
}

impl Default for RocksSettings {
    fn default() -> RocksSettings {
        RocksSettings {
            block_cache_bytes: 256 << 20,
            memtables_bytes: 256 << 20,
            memtable_bytes: 32 << 20,
            background_threads: 2,
            write_rate_bytes: 0,
            files_open_max: 512,
            block_bytes: 16 << 10,
            row_cache_bytes: 64 << 20,
            result_bytes: 1 << 30,
            batch_bytes: 256 << 10,
            run_rows: 2_048,
            file_bytes_min: 16 << 10,
            block_file_bytes: 32 << 20,
            compacts_automatically: true,
        }
    }
}

/// The node-wide resources; created once.
pub struct RocksShared {
    template: Options,
    cache: Cache,
    write_buffers: WriteBufferManager,
    row_cache: Arc<RowCacheBudget>,
    pub(super) result_memory: ByteBudget,
    /// The memory of all heads.
    pub(super) head_bytes: Arc<AtomicU64>,
    /// The memory of all summaries of heads.
    pub(super) summary_bytes: Arc<AtomicU64>,
    pub(super) lent_heads: LentHeads,
    /// The number of running settles.
    settling: (Mutex<i32>, Condvar),
    /// The directories of the open engines.
    claimed: (Mutex<BTreeSet<PathBuf>>, Condvar),
    pub(super) settings: RocksSettings,
}

/// Reserves a directory for one engine, until it is dropped.
pub(super) struct Claim(Arc<RocksShared>, PathBuf);

impl Drop for Claim {
    fn drop(&mut self) {
        let (claimed, released) = &self.0.claimed;
        claimed.lock().remove(&self.1);
        released.notify_all();
    }
}

impl RocksShared {
    /// Creates the resources. Fails only if RocksDB rejects an option.
    pub fn new(settings: RocksSettings) -> Result<Arc<RocksShared>, EngineError> {
        let rejected = |e: rocksdb::Error| error::map(Path::new("options"), &e);
        let mut env = Env::new().map_err(rejected)?;
        env.set_background_threads(settings.background_threads.max(1));
        env.set_high_priority_background_threads((settings.background_threads / 2).max(1));
        let cache = Cache::new_lru_cache(settings.block_cache_bytes);
        // Only a backstop: at its limit RocksDB flushes the tablet that is writing, however little it holds.
        let write_buffers = WriteBufferManager::new_write_buffer_manager(settings.memtables_bytes / 2 * 3, false);
        // The C API has no setters for these options.
        // - Closing must not flush: unflushed data is in the Raft log, and a poisoned engine must not persist a write
        //   whose outcome is unknown.
        // - The insert hint starts each memtable search at the previous insert position, with one hint per first key
        //   byte. A command's keys are nearly sorted, and this search was the largest part of apply.
        // - The manifest records a checksum of each whole file; see `verify`.
        let mut options = Options::default()
            .get_options_from_string(
                "avoid_flush_during_shutdown=true;memtable_insert_with_hint_prefix_extractor=capped:1;\
                 file_checksum_gen_factory=FileChecksumGenCrc32cFactory",
            )
            .map_err(rejected)?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // INV-11: all column families are flushed at the same batch boundary.
        options.set_atomic_flush(true);
        options.set_env(&env);
        options.set_write_buffer_manager(&write_buffers);
        if settings.write_rate_bytes > 0 {
            options.set_ratelimiter(settings.write_rate_bytes, 100_000, 10);
        }
        options.set_max_background_jobs((settings.background_threads + settings.background_threads / 2).max(2));
        // The compaction filter must see each row whole and in order.
        options.set_max_subcompactions(1);
        options.set_max_open_files(settings.files_open_max);
        options.set_disable_auto_compactions(!settings.compacts_automatically);
        options.set_paranoid_checks(true);
        options.set_bytes_per_sync(1 << 20);
        options.set_skip_stats_update_on_db_open(true);
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_manifest_file_size(8 << 20);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_log_level(LogLevel::Warn);
        // Copies of the options share one statistics object. Its timers would read the clock in every operation.
        options.enable_statistics();
        options.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        Ok(Arc::new(RocksShared {
            template: options,
            cache,
            write_buffers,
            row_cache: RowCacheBudget::new(settings.row_cache_bytes),
            result_memory: ByteBudget::new(settings.result_bytes),
            head_bytes: Arc::default(),
            summary_bytes: Arc::default(),
            lent_heads: LentHeads::default(),
            settling: Default::default(),
            claimed: Default::default(),
            settings,
        }))
    }

    /// Bytes held by the memtables, the heads and the summaries of the heads of all tablets.
    pub fn memtables_bytes(&self) -> u64 {
        let series_bytes = self.head_bytes.load(Ordering::Relaxed) + self.summary_bytes.load(Ordering::Relaxed);
        self.write_buffers.get_usage() as u64 + series_bytes
    }

    /// Lets small reads run, unless the memtables are about to throttle the writes.
    pub(super) fn yield_unless_short(&self, yielder: &Yielder) {
        if self.memtables_bytes() < self.memtables_bytes_max() / 12 * 11 {
            yielder.yield_if_due();
        }
    }

    /// Runs a settle once fewer are running than there are compaction threads. All of a table's are due at once.
    pub(super) fn in_turn<T>(&self, settle: impl FnOnce() -> T) -> T {
        struct Turn<'a>(&'a (Mutex<i32>, Condvar));
        impl Drop for Turn<'_> {
            fn drop(&mut self) {
                *self.0.0.lock() -= 1;
                self.0.1.notify_one();
            }
        }
        let (mut running, most) = (self.settling.0.lock(), self.settings.background_threads.max(1));
        self.settling.1.wait_while(&mut running, |running| *running >= most);
        *running += 1;
        drop(running);
        let _turn = Turn(&self.settling);
        settle()
    }

    /// Reserves a directory once its previous engine has closed.
    pub(super) fn claim(self: &Arc<Self>, dir: &Path) -> Result<Claim, EngineError> {
        let (mut claimed, released) = (self.claimed.0.lock(), &self.claimed.1);
        released.wait_while_for(&mut claimed, |claimed| claimed.contains(dir), CLOSE_WAIT);
        if claimed.insert(dir.to_owned()) {
            Ok(Claim(self.clone(), dir.to_owned()))
        } else {
            Err(EngineError::Io(format!("{} is still in use", dir.display())))
        }
    }

    /// True while an engine is open in `dir` or below. An engine counts as open until it has finished closing, which
    /// can be long after its last `Arc` was dropped.
    pub fn has_engine_in(&self, dir: &Path) -> bool {
        self.claimed.0.lock().iter().any(|claimed| claimed.starts_with(dir))
    }

    /// Waits until no engine is open in `dir` or below. Fails with [`EngineError::Io`] after three seconds.
    pub fn await_no_engine_in(&self, dir: &Path) -> Result<(), EngineError> {
        let (claimed, released) = &self.claimed;
        let is_in_use = |claimed: &mut BTreeSet<PathBuf>| claimed.iter().any(|claimed| claimed.starts_with(dir));
        let waited = released.wait_while_for(&mut claimed.lock(), is_in_use, CLOSE_WAIT);
        if waited.timed_out() {
            return Err(EngineError::Io(format!("{} is still in use", dir.display())));
        }
        Ok(())
    }

    /// The memtable budget.
    pub fn memtables_bytes_max(&self) -> u64 {
        self.settings.memtables_bytes as u64
    }

    /// Bytes held by the row caches of all tablets.
    pub fn row_cache_bytes(&self) -> u64 {
        self.row_cache.used_bytes()
    }

    pub(super) fn row_cache(&self) -> &Arc<RowCacheBudget> {
        &self.row_cache
    }

    /// Changes the row caches' capacity. [`crate::Maintenance::evict_row_cache`] removes the excess.
    pub fn set_row_cache_capacity(&self, bytes: u64) {
        self.row_cache.set_max_bytes(bytes);
    }

    /// The memory for what reads collect. The engine reserves it for tombstones, and its callers for their results.
    pub fn result_memory(&self) -> &ByteBudget {
        &self.result_memory
    }

    /// Bytes held by the block cache.
    pub fn block_cache_bytes(&self) -> u64 {
        self.cache.get_usage() as u64
    }

    /// Changes the block cache's capacity, evicting blocks if necessary.
    pub fn set_block_cache_capacity(&self, bytes: usize) {
        self.cache.clone().set_capacity(bytes);
    }

    pub(super) fn database(&self) -> &Options {
        &self.template
    }

    /// The options for writing a file of series blocks outside a database.
    pub(super) fn block_file(&self) -> Options {
        self.column_family(self.settings.memtable_bytes, self.blocks(), Compression::Zstd)
    }

    pub(super) fn column_families(
        &self,
        filter: &Arc<FilterState>,
    ) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
        let mut state_blocks = self.blocks();
        state_blocks.set_bloom_filter(10.0, false);
        let times = self.column_family(self.settings.memtable_bytes, self.blocks(), Compression::Zstd);
        let mut all = vec![
            ColumnFamilyDescriptor::new(STATE, self.column_family(4 << 20, state_blocks, Compression::Lz4)),
            ColumnFamilyDescriptor::new(FEED, self.log()),
            ColumnFamilyDescriptor::new(CHANGES, self.log()),
            ColumnFamilyDescriptor::new(TIMES, times),
        ];
        all.extend(ENTRY_CFS.map(|(name, compression)| {
            let mut entries = self.column_family(self.settings.memtable_bytes, self.blocks(), compression);
            entries.set_compaction_filter_factory(FilterFactory(filter.clone()));
            ColumnFamilyDescriptor::new(name, entries)
        }));
        let series = |compression, change: fn(&mut BlockBasedOptions)| {
            let mut blocks = self.blocks();
            change(&mut blocks);
            self.column_family(self.settings.memtable_bytes, blocks, compression)
        };
        all.extend(column_families(series, self.settings.block_file_bytes, filter)?);
        Ok(all)
    }

    /// The options of the feed and the change log. A feed record that is trimmed before a flush is never compressed.
    fn log(&self) -> Options {
        let mut blocks = self.blocks();
        blocks.set_block_size(LOG_BLOCK_BYTES);
        let mut options = self.column_family(self.settings.memtable_bytes, blocks, Compression::Zstd);
        options.set_compression_options(-14, LOG_ZSTD_LEVEL, 0, 0);
        options
    }

    /// Indexes are partitioned and stored in the block cache, so that open tablets do not pin memory.
    fn blocks(&self) -> BlockBasedOptions {
        let mut blocks = BlockBasedOptions::default();
        // A newer default of RocksDB would write files that the previous release cannot read (INV-118).
        blocks.set_format_version(7);
        blocks.set_block_cache(&self.cache);
        blocks.set_block_size(self.settings.block_bytes);
        blocks.set_cache_index_and_filter_blocks(true);
        blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
        blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        blocks.set_checksum_type(ChecksumType::XXH3);
        blocks
    }

    fn column_family(&self, memtable_bytes: usize, blocks: BlockBasedOptions, compression: Compression) -> Options {
        let mut options = self.template.clone();
        options.set_block_based_table_factory(&blocks);
        options.set_write_buffer_size(memtable_bytes);
        options.set_arena_block_size((memtable_bytes / 8).min(MEMTABLE_BLOCK_BYTES_MAX));
        options.set_max_write_buffer_number(3);
        options.set_target_file_size_base(64 << 20);
        options.set_compression_type(match compression {
            Compression::None => DBCompressionType::None,
            Compression::Lz4 => DBCompressionType::Lz4,
            Compression::Zstd => DBCompressionType::Zstd,
        });
        if compression == Compression::Zstd {
            // RocksDB's default window and strategy; no dictionary.
            options.set_compression_options(-14, ZSTD_LEVEL, 0, 0);
        }
        options
    }
}
