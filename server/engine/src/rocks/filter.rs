//! Background compaction asks the judge (`reap`) for each fact that it rewrites.
//!
//! A compaction sees some files only, so no tombstone goes here (`Rules::stable` is `None`); what was seen is enough to
//! drop what it kills or supersedes, because a fact that existed once stays true.

use crate::gc::policy::{Reaper, Rules, Verdict};
use crate::read::scanner::RangeTombstones;
use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::{FamilySettings, TableSchema};
use tidemark_runtime::SharedClock;

/// What compactions go by. The engine writes it, filters read it when they begin.
///
/// All of it is as of the last flush. A compaction changes files at once, while a crash takes away what was applied since
/// the flush: had it gone by a newer row range or schema, the tablet would be short of cells that the entries to be
/// replayed could still see.
///
/// Files can hold newer facts all the same: RocksDB flushes by itself, and a flush that is asked for begins compactions
/// before it returns. Of a family that was altered meanwhile, the flushed settings must not judge those: a limit that was
/// raised since would drop versions that count. So that family is left out until its new settings are flushed, and the
/// judge keeps what it does not know.
pub(super) struct FilterState {
    dir: PathBuf,
    /// See [`FilterState::go_by`].
    schema: ArcSwapOption<TableSchema>,
    pub(super) range_tombstones: ArcSwap<BTreeSet<crate::key::RangeTombstone>>,
    clock: SharedClock,
    pub(super) cells_dropped: AtomicU64,
    /// Filters made: one for each compaction.
    pub(super) compactions: AtomicU64,
    /// Keys of series records that grew above their bound; see `RocksEngine::cut_large_blocks`.
    pub(super) large: Mutex<BTreeSet<Vec<u8>>>,
}

impl FilterState {
    /// Nothing is forgotten before there is a schema. The clock is for expiry.
    pub(super) fn new(dir: PathBuf, clock: SharedClock) -> FilterState {
        FilterState {
            dir,
            schema: ArcSwapOption::empty(),
            range_tombstones: ArcSwap::default(),
            clock,
            cells_dropped: AtomicU64::new(0),
            compactions: AtomicU64::new(0),
            large: Mutex::default(),
        }
    }

    /// From now on compactions go by what both schemas say. To be called before anything is committed under a new one, and
    /// when a flush has ended; by one at a time.
    pub(super) fn go_by(&self, flushed: Option<Arc<TableSchema>>, applied: Option<&TableSchema>) {
        let both = flushed.zip(applied);
        self.schema
            .store(both.map(|(flushed, applied)| agreed(&flushed, applied)));
    }

    /// What [`FilterState::go_by`] was told last.
    pub(super) fn schema(&self) -> Option<Arc<TableSchema>> {
        self.schema.load_full()
    }

    /// The time and the schema to judge by. The time first: if a flush ends in between, an old time with a new schema keeps
    /// more, while a new time with an old schema could call expired what a raised TTL shows.
    pub(super) fn terms(&self) -> (i64, Option<Arc<TableSchema>>) {
        let now_micros = self.clock.now_micros();
        (now_micros, self.schema())
    }

    fn rules(&self) -> Rules {
        let (now_micros, schema) = self.terms();
        Rules {
            schema,
            now_micros,
            range_tombstones: RangeTombstones::clone(&self.range_tombstones.load()),
            stable: None,
        }
    }
}

/// The flushed schema without the families that the applied one has not just so. Whatever differs counts, compression too:
/// a family that is not judged for a while costs space until the next flush.
fn agreed(flushed: &Arc<TableSchema>, applied: &TableSchema) -> Arc<TableSchema> {
    let is_same = |family: &FamilySettings| applied.family(family.id) == Some(family);
    if flushed.families.iter().all(is_same) {
        return flushed.clone();
    }
    let mut agreed = TableSchema::clone(flushed);
    agreed.families.retain(is_same);
    Arc::new(agreed)
}

/// Makes a filter for each compaction of a tablet's facts.
pub(super) struct FilterFactory(pub(super) Arc<FilterState>);

impl CompactionFilterFactory for FilterFactory {
    type Filter = Filter;

    fn create(&mut self, _context: CompactionFilterContext) -> Filter {
        self.0.compactions.fetch_add(1, Ordering::Relaxed);
        Filter {
            reaper: Reaper::new(self.0.rules()),
            state: self.0.clone(),
            cells_dropped: 0,
        }
    }

    fn name(&self) -> &CStr {
        c"tidemark.facts"
    }
}

/// One compaction's judge.
pub(super) struct Filter {
    reaper: Reaper,
    state: Arc<FilterState>,
    cells_dropped: u64,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        match self.reaper.judge(key, value) {
            Verdict::Keep => CompactionDecision::Keep,
            Verdict::Strip => CompactionDecision::Change(&[crate::key::VALUE_DEAD]),
            Verdict::Drop | Verdict::Forget => {
                self.cells_dropped += 1;
                CompactionDecision::Remove
            }
        }
    }

    fn name(&self) -> &CStr {
        c"tidemark.facts"
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        self.state
            .cells_dropped
            .fetch_add(self.cells_dropped, Ordering::Relaxed);
        for alarm in self.reaper.take_alarms() {
            // Both facts were kept, so every read of the coordinate raises the error as well.
            tracing::error!(dir = %self.state.dir.display(), "corruption: {alarm}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilyId, RegionId};

    #[test]
    fn a_family_that_was_altered_since_the_flush_is_not_judged() {
        let mut flushed = TableSchema::new(RegionId(1));
        flushed.families = ["same", "limit", "ttl", "gone"]
            .map(|name| FamilySettings::new(name, 0))
            .into();
        flushed.dropped = vec![FamilyId(7)];
        let flushed = Arc::new(flushed);
        let mut applied = TableSchema::clone(&flushed);
        applied.revision += 1;
        assert!(
            Arc::ptr_eq(&agreed(&flushed, &applied), &flushed),
            "nothing that it judges by"
        );
        applied.families[1].set_max_versions(Some(2), 60);
        applied.families[2].set_ttl(Some(60), 0);
        applied.families.pop();
        applied.families.push(FamilySettings::new("new", 0));
        let judged = agreed(&flushed, &applied);
        assert_eq!(judged.families, flushed.families[..1]);
        assert_eq!(judged.dropped, flushed.dropped);
    }
}
