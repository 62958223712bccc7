//! The compaction filter: applies the GC policy to each entry that background compaction rewrites.
//!
//! A compaction sees only some files, so it keeps the tombstones of live families. `gc::policy` explains which cells it
//! can still drop.

use super::db::Writer;
use crate::gc::policy::{GcContext, GcDecision, GcPolicy, Pass};
use crate::range_entry::RangeEntries;
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, MutexGuard};
use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use std::ffi::CStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tidemark_base::{CommitTs, FamilySettings, TableSchema};
use tidemark_runtime::SharedClock;

/// The purge horizon at a flush, with the state that describes the entries up to it.
#[derive(Clone, Default)]
pub(super) struct Flushed {
    pub(super) ranges: Arc<RangeEntries>,
    pub(super) purge_horizon: CommitTs,
    /// See [`Pass::Compaction`].
    pub(super) newest_tombstone: CommitTs,
}

/// The schema, purge horizon and clock for compaction filters. The engine updates it; each filter reads it once.
///
/// It reflects the last flush. Compaction changes files immediately, whereas a crash loses everything applied since the
/// flush. A filter that used a newer purge horizon or schema could drop cells that replayed log entries still need to
/// see.
///
/// SSTs can nevertheless hold newer entries: RocksDB flushes on its own, and a requested flush starts compactions
/// before it returns. If a family was altered since the flush, its old settings must not be applied to those entries.
/// For example, the old TTL would drop cells that a raised TTL keeps. Such a family is omitted until its new settings
/// are flushed, and cells of unknown families never expire.
pub(super) struct FilterState {
    dir: PathBuf,
    /// The schema that the filters use, as set by [`FilterState::set_schemas`].
    schema: ArcSwapOption<TableSchema>,
    flushed: Mutex<Flushed>,
    /// The filters ignore the purge horizon from a settle until the next full compaction. Old files still hold the
    /// entries that sweeps have deleted, and a compaction may see them without their deletions. Those entries must not
    /// hide older cells that arrive later.
    pub(super) ignores_horizon: AtomicBool,
    clock: SharedClock,
    pub(super) cells_dropped: AtomicU64,
    /// Number of filters created, one per compaction.
    pub(super) compactions: AtomicU64,
}

impl FilterState {
    /// Creates a state without a schema, under which nothing is dropped. The clock is used for expiry.
    pub(super) fn new(dir: PathBuf, clock: SharedClock) -> FilterState {
        FilterState {
            dir,
            schema: ArcSwapOption::empty(),
            flushed: Mutex::default(),
            ignores_horizon: AtomicBool::new(false),
            clock,
            cells_dropped: AtomicU64::new(0),
            compactions: AtomicU64::new(0),
        }
    }

    /// Makes compactions use the families on which both schemas agree. Call this before the first commit under a new
    /// schema and after each flush. The writer's lock orders the calls.
    pub(super) fn set_schemas(
        &self,
        _writer: &MutexGuard<'_, Writer>,
        flushed: Option<Arc<TableSchema>>,
        applied: Option<&TableSchema>,
    ) {
        let both = flushed.zip(applied);
        self.schema
            .store(both.map(|(flushed, applied)| unchanged_families(&flushed, applied)));
    }

    /// Records a finished flush.
    pub(super) fn set_flushed(&self, flushed: Flushed) {
        *self.flushed.lock() = flushed;
    }

    pub(super) fn ranges(&self) -> Arc<RangeEntries> {
        self.flushed.lock().ranges.clone()
    }

    /// Removes range entries without a flush. A sweep must have found that they hide nothing.
    pub(super) fn remove_ranges(&self, removed: &RangeEntries) {
        Arc::make_mut(&mut self.flushed.lock().ranges).remove_all(removed);
    }

    #[cfg(test)]
    pub(super) fn purge_horizon(&self) -> CommitTs {
        self.flushed.lock().purge_horizon
    }

    /// Sets the horizon without a flush. It does not advance while there are unflushed bytes.
    pub(super) fn set_purge_horizon(&self, horizon: CommitTs, unflushed_bytes: u64) {
        let mut flushed = self.flushed.lock();
        if unflushed_bytes == 0 || horizon < flushed.purge_horizon {
            flushed.purge_horizon = horizon;
        }
    }

    /// The schema that compactions currently use.
    pub(super) fn schema(&self) -> Option<Arc<TableSchema>> {
        self.schema.load_full()
    }

    pub(super) fn now_micros(&self) -> i64 {
        self.clock.now_micros()
    }

    /// Reads the time, then the schema. The order matters if a flush finishes in between: an old time with a new schema
    /// only keeps more, whereas a new time with an old schema could drop cells that a raised TTL keeps.
    pub(super) fn now_and_schema(&self) -> (i64, Option<Arc<TableSchema>>) {
        let now_micros = self.clock.now_micros();
        (now_micros, self.schema())
    }

    fn context(&self) -> GcContext {
        let (now_micros, schema) = self.now_and_schema();
        let flushed = self.flushed.lock().clone();
        GcContext {
            schema,
            now_micros,
            ranges: flushed.ranges,
            purge_horizon: if self.ignores_horizon.load(Ordering::SeqCst) {
                CommitTs::MIN
            } else {
                flushed.purge_horizon
            },
            pass: Pass::Compaction {
                newest_tombstone: flushed.newest_tombstone,
            },
        }
    }
}

/// The flushed schema without the families that differ in the applied one. Any difference counts, even compression:
/// omitting a family only costs space until the next flush.
fn unchanged_families(flushed: &Arc<TableSchema>, applied: &TableSchema) -> Arc<TableSchema> {
    let is_same = |family: &FamilySettings| applied.family(family.id) == Some(family);
    if flushed.families.iter().all(is_same) {
        return flushed.clone();
    }
    let mut unchanged_families = TableSchema::clone(flushed);
    unchanged_families.families.retain(is_same);
    Arc::new(unchanged_families)
}

/// Creates a filter for each compaction of an entry column family.
pub(super) struct FilterFactory(pub(super) Arc<FilterState>);

impl CompactionFilterFactory for FilterFactory {
    type Filter = Filter;

    fn create(&mut self, _context: CompactionFilterContext) -> Filter {
        self.0.compactions.fetch_add(1, Ordering::Relaxed);
        Filter {
            policy: GcPolicy::new(self.0.context()),
            state: self.0.clone(),
            cells_dropped: 0,
        }
    }

    fn name(&self) -> &CStr {
        c"tidemark.entries"
    }
}

/// The filter of one compaction.
pub(super) struct Filter {
    policy: GcPolicy,
    state: Arc<FilterState>,
    cells_dropped: u64,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], _value: &[u8]) -> CompactionDecision {
        if self.policy.decide(key) != GcDecision::Drop {
            return CompactionDecision::Keep;
        }
        self.cells_dropped += 1;
        CompactionDecision::Remove
    }

    fn name(&self) -> &CStr {
        c"tidemark.entries"
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        self.state
            .cells_dropped
            .fetch_add(self.cells_dropped, Ordering::Relaxed);
        for violation in self.policy.take_violations() {
            // Both entries were kept, so every read of the coordinate reports the error as well.
            tracing::error!(dir = %self.state.dir.display(), "corruption: {violation}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilyId, RegionId};

    #[test]
    fn a_family_altered_since_the_flush_is_not_filtered() {
        let mut flushed = TableSchema::new(RegionId(1));
        flushed.families = ["same", "limit", "ttl", "gone"]
            .map(|name| FamilySettings::new(name, 0))
            .into();
        flushed.dropped = vec![FamilyId(7)];
        let flushed = Arc::new(flushed);
        let mut applied = TableSchema::clone(&flushed);
        applied.revision += 1;
        assert!(
            Arc::ptr_eq(&unchanged_families(&flushed, &applied), &flushed),
            "the revision alone is irrelevant"
        );
        applied.families[1].max_versions = Some(2);
        applied.families[2].ttl_micros = Some(60);
        applied.families.pop();
        applied.families.push(FamilySettings::new("new", 0));
        let effective = unchanged_families(&flushed, &applied);
        assert_eq!(effective.families, flushed.families[..1]);
        assert_eq!(effective.dropped, flushed.dropped);
    }
}
