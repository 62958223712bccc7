//! Follows a pass over entries in key order, and applies to each cell the tombstones (R4) and limits (R11) above it.
//!
//! The scanner and the GC policy share it. Expiry is left to them, because it does not depend on other entries.

use crate::api::error::EngineError;
use crate::key::Level;
use crate::range_entry::RangeEntries;
use crate::read::iterator::Covering;
use crate::read::replay::{Limit, Outcome, Replay};
use crate::read::tombstone_set::TombstoneSet;
use crate::read::undo::Undone;
use std::sync::Arc;
use tidemark_base::{CommitTs, FamilyId, Hlc, RowRange, TimestampRange};
use tidemark_runtime::ByteBudget;

/// The tombstones and limits that apply at the current position of a pass.
pub(crate) struct Visibility {
    ranges: Arc<RangeEntries>,
    /// Later tombstones and limit entries are ignored.
    cut: CommitTs,
    /// Tombstones and limit entries with a greater hlc than this are ignored. The tombstone of a raised TTL is the
    /// exception, because the cells below it may be gone (R26).
    pub(crate) as_of: Hlc,
    /// The deletes that hide nothing in this pass, but go to `undone_tombstones`.
    pub(crate) undone: Option<Undone>,
    undone_tombstones: [TombstoneSet; 3],
    /// The rows for which `family` and `other_families` hold. Caching them avoids a search of `ranges` per row.
    span: Option<RowRange>,
    family: FamilyRanges,
    other_families: Vec<FamilyRanges>,
    /// Indexed by [`Level`].
    tombstones: [TombstoneSet; 3],
    replay: Replay,
    /// The replay starts at the column's first cell, when all its tombstones are known.
    is_replaying: bool,
    /// The current family of the row has too few cells for any of its limits to evict one.
    is_below_limits: bool,
}

/// The range entries that apply to one family in a span of rows.
#[derive(Default)]
struct FamilyRanges {
    id: Option<FamilyId>,
    tombstones: TombstoneSet,
    undone_tombstones: TombstoneSet,
    limits: Vec<Limit>,
    is_limited: bool,
}

impl Visibility {
    pub(crate) fn new(ranges: Arc<RangeEntries>, cut: CommitTs) -> Visibility {
        Visibility {
            ranges,
            cut,
            as_of: Hlc::MAX,
            undone: None,
            undone_tombstones: Default::default(),
            span: None,
            family: FamilyRanges::default(),
            other_families: Vec::new(),
            tombstones: Default::default(),
            replay: Replay::default(),
            is_replaying: false,
            is_below_limits: false,
        }
    }

    /// Ignores later tombstones and limit entries.
    pub(crate) fn set_cut(&mut self, cut: CommitTs) {
        debug_assert!(self.span.is_none(), "the cut is set after the first row");
        self.cut = cut;
    }

    /// True if an entry with this commit timestamp is to be ignored.
    #[inline]
    pub(crate) fn ignores(&self, commit_ts: CommitTs) -> bool {
        commit_ts > self.cut || commit_ts.hlc > self.as_of
    }

    /// Returns true if a cell with this commit timestamp is to be ignored, like any other entry or because it is
    /// undone.
    #[inline]
    pub(crate) fn ignores_cell(&self, commit_ts: CommitTs) -> bool {
        self.ignores(commit_ts) || self.undone.is_some_and(|undone| undone.has_cell(commit_ts))
    }

    fn clear(&mut self, level: Level) {
        self.tombstones[level as usize].clear();
        if self.undone.is_some() {
            self.undone_tombstones[level as usize].clear();
        }
    }

    pub(crate) fn ranges(&self) -> &RangeEntries {
        &self.ranges
    }

    pub(crate) fn enter_row(&mut self, row: &[u8]) {
        self.clear(Level::Row);
        if !self.span.as_ref().is_some_and(|span| span.contains(row)) {
            self.span = Some(self.ranges.span(row));
            self.family = FamilyRanges::default();
            self.other_families.clear();
        }
    }

    pub(crate) fn enter_family(&mut self, row: &[u8], id: FamilyId) {
        self.clear(Level::Family);
        self.is_below_limits = false;
        if self.family.id == Some(id) || self.ranges.is_empty() {
            return;
        }
        let known = self.other_families.iter().position(|family| family.id == Some(id));
        let entered = match known {
            Some(at) => self.other_families.swap_remove(at),
            None => self.family_ranges(row, id),
        };
        let left = std::mem::replace(&mut self.family, entered);
        self.other_families.extend(left.id.map(|_| left));
    }

    fn family_ranges(&self, row: &[u8], id: FamilyId) -> FamilyRanges {
        let mut family = FamilyRanges {
            id: Some(id),
            ..FamilyRanges::default()
        };
        for tombstone in self.ranges.tombstones_of(row, id).filter(|t| t.commit_ts <= self.cut) {
            if self.undone.is_some_and(|undone| undone.has_range(tombstone)) {
                family.undone_tombstones.add(tombstone.timestamps, tombstone.commit_ts);
            } else if tombstone.is_expiry() || !self.ignores(tombstone.commit_ts) {
                family.tombstones.add(tombstone.timestamps, tombstone.commit_ts);
            }
        }
        for limit in self.ranges.limits() {
            if limit.family == id && !self.ignores(limit.commit_ts) && limit.rows.contains(row) {
                family.is_limited |= limit.max_versions.is_some();
                family.limits.push(Limit {
                    commit_ts: limit.commit_ts,
                    max_versions: limit.max_versions,
                });
            }
        }
        family
    }

    pub(crate) fn enter_column(&mut self) {
        self.clear(Level::Column);
        self.is_replaying = false;
    }

    /// Reserves the memory for [`Visibility::add_tombstone`].
    pub(crate) fn reserve_tombstone(&mut self, level: Level, budget: &ByteBudget) -> Result<(), EngineError> {
        if self.undone.is_some() {
            self.undone_tombstones[level as usize].reserve(budget)?;
        }
        self.tombstones[level as usize].reserve(budget)
    }

    /// Adds a tombstone of the current row, family or column.
    pub(crate) fn add_tombstone(&mut self, level: Level, timestamps: TimestampRange, commit_ts: CommitTs) {
        if self.undone.is_some_and(|undone| undone.has(timestamps, commit_ts)) {
            self.undone_tombstones[level as usize].add(timestamps, commit_ts);
        } else if !self.ignores(commit_ts) {
            self.tombstones[level as usize].add(timestamps, commit_ts);
        }
    }

    /// True if a limit may evict cells of the current family. Otherwise each coordinate can be decided on its own.
    pub(crate) fn is_limited(&self) -> bool {
        self.family.is_limited && !self.is_below_limits
    }

    /// Notes that no column of the current family has more entries than this.
    pub(crate) fn set_versions_max(&mut self, versions: u64) {
        let mut limits = self.family.limits.iter().filter_map(|limit| limit.max_versions);
        self.is_below_limits = limits.all(|limit| versions <= u64::from(limit));
    }

    /// The latest limit entry of the current family, if [`Visibility::is_limited`].
    pub(crate) fn last_limit(&self) -> Option<Limit> {
        self.family.limits.last().copied().filter(|_| self.is_limited())
    }

    fn sets(&self) -> impl Iterator<Item = &TombstoneSet> {
        self.tombstones
            .iter()
            .chain([&self.family.tombstones])
            .filter(|set| !set.is_empty())
    }

    /// The first tombstone that deletes this cell of the current column.
    #[inline]
    pub(crate) fn deleted_at(&self, timestamp: i64, commit_ts: CommitTs) -> Option<CommitTs> {
        self.sets()
            .filter_map(|set| set.first_after(timestamp, commit_ts))
            .min()
    }

    /// A tombstone that deletes this cell of the current column, if the pass need not see the cells that it deletes.
    pub(crate) fn skippable(&self, timestamp: i64, commit_ts: CommitTs) -> Option<Covering> {
        let tombstone = Covering::widest(self.sets().filter_map(|set| set.covering(timestamp, commit_ts)))?;
        // An undo returns deleted cells. Under a limit, they may have evicted older cells before they were deleted.
        let is_needed = self.undone.is_some() || (self.is_limited() && tombstone.from > i64::MIN);
        (!is_needed).then_some(tombstone)
    }

    /// True if one of the deletes that are undone covers this cell of the current column.
    pub(crate) fn is_undeleted(&self, timestamp: i64, commit_ts: CommitTs) -> bool {
        let mut sets = self.undone_tombstones.iter().chain([&self.family.undone_tombstones]);
        sets.any(|set| !set.is_empty() && set.first_after(timestamp, commit_ts).is_some())
    }

    /// Decides the next cell of the column. If the family is limited, no earlier cell may have been left out.
    pub(crate) fn next_cell(&mut self, timestamp: i64, commit_ts: CommitTs) -> Outcome {
        if !self.is_replaying {
            self.is_replaying = true;
            let has_tombstones = self.sets().next().is_some();
            self.replay.start(&self.family.limits, has_tombstones);
        }
        let deleted_at = self.deleted_at(timestamp, commit_ts);
        self.replay.next(timestamp, commit_ts, deleted_at)
    }

    /// True if the column's limit leaves no room for another cell.
    pub(crate) fn is_column_full(&self) -> bool {
        self.is_replaying && self.replay.is_full()
    }
}
