//! The in-memory engine, backed by ordered maps, for simulation and tests.
//!
//! It shares the key encoding, scanner and GC with the RocksDB engine, so only the storage differs. Durability is
//! simulated: [`MemoryEngine::crash`] reverts to the last flush, like a killed process.

mod batch;
mod checkpoint;
mod copy;
mod damage;
mod feed;
mod iterator;
mod narrow;

pub(crate) use iterator::MapIterator;

use crate::api::{
    Access, CancelCheck, CellCursor, CellVisitor, Engine, EngineError, GcReport, GcSafePoint, Maintenance, RowReader,
    RowRequest, WriteBatch, is_durable_key,
};
use crate::entry_batch::{EntryPage, EntrySpec};
use crate::gc::policy::{GcContext, GcPolicy, Pass};
use crate::gc::stats::GcStats;
use crate::gc::sweep::{Edit, sweep};
use crate::gc::trigger::{LastGc, TriggerInput};
use crate::range_entry::RangeEntries;
use crate::read::blocks::{BlockCursor, BlockRead};
use crate::read::digest::aggregate_cursor;
use crate::read::inspect;
use crate::read::iterator::{Cancellable, EntryIterator};
use crate::read::scanner::Scanner;
use crate::read::selector::SelectedRead;
use crate::read::undo::{self, DeletedRows, Undone};
use crate::row_cache::{RowCache, RowCacheBudget};
use batch::MemoryBatch;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{CommitTs, FamilyId, ReadSpec, RowRange, TableSchema, TimestampRange, VersionLimit};

pub(crate) type Map = Arc<BTreeMap<Bytes, Bytes>>;

/// An in-memory [`Engine`]. Clones share one tablet.
#[derive(Clone)]
pub struct MemoryEngine {
    inner: Arc<Mutex<Inner>>,
    row_cache: Arc<RowCache>,
    damage: Arc<damage::Damage>,
}

/// The row cache budget.
const ROW_CACHE_BYTES: u64 = 1 << 20;

impl Default for MemoryEngine {
    fn default() -> MemoryEngine {
        MemoryEngine {
            inner: Arc::default(),
            damage: Arc::default(),
            row_cache: Arc::new(RowCache::new(RowCacheBudget::new(ROW_CACHE_BYTES))),
        }
    }
}

#[derive(Default)]
struct Inner {
    now: Content,
    durable: Content,
    schema: Option<Arc<TableSchema>>,
    /// `None` until it is set.
    purge_horizon: Option<CommitTs>,
    /// The purge horizon as of the last flush.
    flushed_horizon: CommitTs,
    unflushed_bytes: u64,
    poisoned: Option<String>,
    /// Fault injection: (commits that still succeed, commits that then fail with `NoSpace`).
    no_space: (u64, u64),
    /// The total `trigger::weight` of all committed entries.
    entries_written: u64,
    last_gc: LastGc,
    /// The greatest ID that was settled since opening.
    settled: Option<u64>,
}

/// The tablet's data. The maps are copy-on-write, so readers and the durable copy hold snapshots without blocking.
#[derive(Clone, Default)]
struct Content {
    entries: Map,
    ranges: Arc<RangeEntries>,
    /// See [`Pass::Compaction`].
    newest_tombstone: CommitTs,
    feed: Arc<BTreeMap<u64, Bytes>>,
    changes: Arc<BTreeMap<u64, Bytes>>,
    state: Map,
}

/// The only file in a checkpoint directory.
const CHECKPOINT_FILE: &str = "memory.tidemark";

impl MemoryEngine {
    /// Creates an empty tablet.
    pub fn new() -> MemoryEngine {
        MemoryEngine::default()
    }

    /// Loads a directory written by [`Engine::checkpoint`].
    pub fn open_checkpoint(dir: &Path) -> Result<MemoryEngine, EngineError> {
        let path = dir.join(CHECKPOINT_FILE);
        let bytes = std::fs::read(&path).map_err(|e| EngineError::Io(format!("{}: {e}", path.display())))?;
        let content =
            Content::decode(&bytes).map_err(|e| EngineError::Corruption(format!("{}: {e}", path.display())))?;
        let engine = MemoryEngine::new();
        {
            let mut inner = engine.inner.lock();
            inner.durable = content.clone();
            inner.now = content;
        }
        Ok(engine)
    }

    /// Simulates a crash and restart: discards everything since the last flush, unsets the schema and clears poisoning.
    pub fn crash(&self) {
        let mut inner = self.inner.lock();
        inner.now = inner.durable.clone();
        inner.schema = None;
        (inner.purge_horizon, inner.flushed_horizon, inner.settled) = (None, CommitTs::MIN, None);
        self.row_cache.set_schema(None);
        inner.last_gc = LastGc::Unknown;
        inner.unflushed_bytes = 0;
        inner.poisoned = None;
    }

    /// Poisons the engine until [`MemoryEngine::crash`], as a write with an unknown outcome would; for tests.
    pub fn poison(&self, reason: &str) {
        self.inner.lock().poisoned = Some(reason.to_owned());
    }

    /// Lets `after` more commits succeed, and then makes `commits` commits fail with [`EngineError::NoSpace`] and write
    /// nothing. This is for tests.
    pub fn reject_commits(&self, after: u64, commits: u64) {
        self.inner.lock().no_space = (after, commits);
    }

    /// How many injected commit failures remain.
    pub fn rejections_left(&self) -> u64 {
        self.inner.lock().no_space.1
    }

    /// Simulates background compaction up to the flushed purge horizon.
    pub fn compact(&self, now_micros: i64) -> Result<(), EngineError> {
        let mut inner = self.inner.lock();
        let pass = Pass::Compaction {
            newest_tombstone: inner.now.newest_tombstone,
        };
        let purge_horizon = inner.flushed_horizon;
        inner
            .sweep(
                GcSafePoint {
                    purge_horizon,
                    now_micros,
                },
                pass,
            )
            .map(|_| ())
    }

    fn scanner(&self, spec: &ReadSpec, now_micros: i64) -> Result<Scanner<MapIterator>, EngineError> {
        self.scanner_with(spec, now_micros, |iter| iter)
    }

    /// Opens a cancellable scanner.
    fn cancellable_scanner<'a>(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        should_continue: CancelCheck<'a>,
    ) -> Result<Scanner<Cancellable<'a, MapIterator>>, EngineError> {
        self.scanner_with(spec, now_micros, |iter| Cancellable::new(iter, should_continue))
    }

    fn scanner_with<S: EntryIterator>(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        wrap: impl FnOnce(MapIterator) -> S,
    ) -> Result<Scanner<S>, EngineError> {
        self.damage.read()?;
        let inner = self.inner.lock();
        let iter = MapIterator::new(&inner.now.entries);
        Scanner::new(
            wrap(iter),
            spec,
            inner.schema.as_deref(),
            inner.now.ranges.clone(),
            now_micros,
        )
    }

    fn entry_iterator(&self) -> MapIterator {
        MapIterator::new(&self.inner.lock().now.entries)
    }
}

impl Inner {
    /// Applies the GC policy to all entries. The flag is true if the edits justify another GC.
    fn sweep(&mut self, safe_point: GcSafePoint, pass: Pass) -> Result<(GcReport, GcStats, bool), EngineError> {
        let mut policy = GcPolicy::new(GcContext {
            schema: self.schema.clone(),
            now_micros: safe_point.now_micros,
            ranges: self.now.ranges.clone(),
            purge_horizon: safe_point.purge_horizon,
            pass,
        });
        let mut edits = Vec::new();
        let count = sweep(MapIterator::new(&self.now.entries), &[], &mut policy, |edit, _, _| {
            edits.push(edit);
            Ok(())
        })?;
        for violation in policy.take_violations() {
            tracing::error!("corruption in memory: {violation}");
        }
        let stats = policy.stats();
        let entries = Arc::make_mut(&mut self.now.entries);
        for edit in edits {
            match edit {
                Edit::Delete(key) => entries.remove(&key[..]),
                Edit::Move(key, value) => entries.insert(key.into(), value.into()),
            };
        }
        let mut report = GcReport {
            cells_dropped: count.cells_dropped,
            tombstones_dropped: count.tombstones_dropped,
            skipped: false,
        };
        if pass == Pass::Sweep {
            let obsolete = policy.obsolete_ranges();
            report.tombstones_dropped += obsolete.tombstones.len() as u64;
            Arc::make_mut(&mut self.now.ranges).remove_all(&obsolete);
        }
        Ok((report, stats, count.edits > 0))
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        self.check()?;
        self.durable = self.now.clone();
        self.flushed_horizon = self.purge_horizon.unwrap_or(CommitTs::MIN);
        self.unflushed_bytes = 0;
        Ok(())
    }

    fn check(&self) -> Result<(), EngineError> {
        match &self.poisoned {
            Some(reason) => Err(EngineError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }
}

impl Engine for MemoryEngine {
    fn write_batch(&self) -> Box<dyn WriteBatch + '_> {
        Box::new(MemoryBatch::new(self))
    }

    fn set_schema(&self, schema: Arc<TableSchema>) {
        self.inner.lock().schema = Some(schema.clone());
        self.row_cache.set_schema(Some(&schema));
    }

    fn set_purge_horizon(&self, horizon: CommitTs) {
        let mut inner = self.inner.lock();
        inner.purge_horizon = Some(horizon);
        if inner.unflushed_bytes == 0 || horizon < inner.flushed_horizon {
            inner.flushed_horizon = horizon;
        }
    }

    fn limits(&self) -> Vec<VersionLimit> {
        self.inner.lock().now.ranges.limits().to_vec()
    }

    fn state(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.inner.lock().now.state.get(key).cloned())
    }

    fn state_scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let state = self.inner.lock().now.state.clone();
        let start = from.max(prefix);
        let range = state.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let found = range.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        Ok(found.map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.inner.lock().flush()
    }

    fn durable_state(&self, key: &[u8]) -> Option<Bytes> {
        if !is_durable_key(key) {
            return None;
        }
        self.inner.lock().durable.state.get(key).cloned()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.inner.lock().unflushed_bytes
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.flush()?;
        let bytes = self.inner.lock().durable.encode();
        let write = || {
            std::fs::create_dir(dir)?;
            let path = dir.join(CHECKPOINT_FILE);
            std::fs::write(&path, bytes)?;
            std::fs::File::open(&path)?.sync_all()?;
            std::fs::File::open(dir)?.sync_all()
        };
        write().map_err(|e| EngineError::Io(format!("{}: {e}", dir.display())))
    }

    fn narrow(&self, rows: &RowRange) -> Result<(), EngineError> {
        self.narrow_to(rows)
    }

    fn take_corruption(&self) -> Option<String> {
        self.damage.take()
    }

    fn poisoned(&self) -> Option<String> {
        self.inner.lock().poisoned.clone()
    }
}

impl RowReader for MemoryEngine {
    fn read_with<'a>(
        &'a self,
        spec: &ReadSpec,
        now_micros: i64,
        access: Access<'a>,
    ) -> Result<Box<dyn CellCursor + 'a>, EngineError> {
        if !spec.filter.selector.selects_all() {
            let schema = self.inner.lock().schema.clone();
            return Ok(Box::new(
                SelectedRead::new(self, schema, spec, now_micros, access)?.into_cursor()?,
            ));
        }
        Ok(match access {
            Access::Blocking | Access::InMemory => Box::new(self.scanner(spec, now_micros)?),
            Access::Cancellable(should_continue) => {
                Box::new(self.cancellable_scanner(spec, now_micros, should_continue)?)
            }
            Access::Undo(undone, should_continue) => Box::new(
                self.cancellable_scanner(spec, now_micros, should_continue)?
                    .with_undone(undone),
            ),
            Access::AsOf(cut, should_continue) => Box::new(
                self.cancellable_scanner(spec, now_micros, should_continue)?
                    .with_cut(cut),
            ),
        })
    }

    fn read_cached_row(&self, row: &RowRequest<'_>, each: CellVisitor<'_>) -> bool {
        let schema = self.inner.lock().schema.clone();
        self.row_cache.get(row, schema.as_deref(), each)
    }

    fn read_latest_row(
        &self,
        row: &RowRequest<'_>,
        _in_memory: bool,
        each: CellVisitor<'_>,
    ) -> Result<(), EngineError> {
        let scanner = |spec: &ReadSpec| self.scanner(spec, row.now_micros);
        self.row_cache.read_through(row, scanner, each)
    }

    fn aggregate(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        if !spec.filter.selector.selects_all() || out.by_attribute().is_some() {
            let schema = self.inner.lock().schema.clone();
            let read = SelectedRead::new(self, schema, spec, now_micros, Access::Cancellable(should_continue))?;
            return read.aggregate(out, should_continue);
        }
        aggregate_cursor(&mut self.cancellable_scanner(spec, now_micros, should_continue)?, out)
    }

    fn read_blocks<'a>(
        &'a self,
        read: &BlockRead,
        should_continue: CancelCheck<'a>,
    ) -> Result<Box<dyn BlockCursor + 'a>, EngineError> {
        self.open_blocks(read, should_continue)
    }

    fn read_entries(
        &self,
        spec: &EntrySpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<EntryPage, EngineError> {
        self.read_entry_page(spec, cursor, should_continue)
    }

    fn stored_timestamps(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        times: TimestampRange,
    ) -> Result<Vec<(i64, CommitTs)>, EngineError> {
        inspect::timestamps(self.entry_iterator(), row, family, qualifier, times)
    }

    fn find_deletes(&self, rows: &RowRange, undone: Undone) -> Result<DeletedRows, EngineError> {
        let content = self.inner.lock().now.clone();
        undo::find_deletes(MapIterator::new(&content.entries), &content.ranges, rows, undone)
    }

    fn column_tombstones(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
    ) -> Result<Vec<(TimestampRange, CommitTs)>, EngineError> {
        let content = self.inner.lock().now.clone();
        inspect::tombstones(
            MapIterator::new(&content.entries),
            &content.ranges,
            row,
            family,
            qualifier,
        )
    }

    fn is_empty(&self) -> Result<bool, EngineError> {
        let inner = self.inner.lock();
        Ok(inner.now.entries.is_empty() && inner.now.ranges.tombstones.is_empty())
    }

    fn range_tombstones(&self) -> usize {
        self.inner.lock().now.ranges.tombstones.len()
    }

    fn entries(&self) -> Result<Vec<RowEntry>, EngineError> {
        let content = self.inner.lock().now.clone();
        inspect::all_entries(MapIterator::new(&content.entries), &content.ranges)
    }

    fn middle_row(&self) -> Result<Option<Bytes>, EngineError> {
        inspect::middle_row(self.entry_iterator())
    }

    fn has_family_entries(&self, family: FamilyId) -> Result<bool, EngineError> {
        inspect::has_family(self.entry_iterator(), family)
    }
}

impl Maintenance for MemoryEngine {
    fn evict_row_cache(&self) {
        self.row_cache.evict();
    }

    fn settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError> {
        self.run_settle(id, horizon)
    }

    fn is_settled(&self, id: u64) -> bool {
        self.inner.lock().settled >= Some(id)
    }

    fn collect_garbage(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError> {
        self.flush()?;
        let mut inner = self.inner.lock();
        let input = TriggerInput {
            safe_point: safe_point.clamped(inner.purge_horizon),
            schema: inner.schema.clone(),
            entries_written: inner.entries_written,
        };
        // An in-memory tablet always counts as small.
        if !inner.last_gc.is_due(&input) {
            return Ok(GcReport::SKIPPED);
        }
        let (report, stats, edited) = inner.sweep(input.safe_point, Pass::Sweep)?;
        drop(inner);
        self.flush()?;
        self.inner.lock().last_gc = LastGc::done(input, stats, edited);
        Ok(report)
    }

    fn row_bytes(&self, rows: &RowRange) -> u64 {
        self.measure_rows(rows)
    }

    fn disk_bytes(&self) -> u64 {
        let inner = self.inner.lock();
        let maps = [&inner.durable.entries, &inner.durable.state];
        let bytes = |map: &Map| map.iter().map(|(k, v)| (k.len() + v.len()) as u64).sum::<u64>();
        let feed: u64 = inner.durable.feed.values().map(|record| 8 + record.len() as u64).sum();
        maps.into_iter().map(bytes).sum::<u64>() + feed
    }

    fn verify_files(&self, _from: u64, _on_verified: crate::OnVerified<'_>) -> Result<(), EngineError> {
        self.damage.check()
    }

    fn memtable_bytes(&self) -> (u64, u64) {
        (self.unflushed_bytes(), self.unflushed_bytes())
    }
}
