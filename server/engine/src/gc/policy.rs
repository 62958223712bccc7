//! The GC policy: decides for each stored entry whether to keep or drop it.
//!
//! Both engines use it for background compaction, which sees only some files, and for sweeps, which see whole columns.
//!
//! ```text
//! any entry of a dropped family                                   drop
//! a cell that has expired for every reader (R10)                  drop
//! any other entry above the purge horizon                         keep, and draw no conclusion from it
//! sweep         a cell that replay up to the horizon removes      drop
//!               a tombstone                                       drop after the cells of its row
//! compaction    without a limit: overwritten or deleted           drop
//!               under a limit: see below
//! ```
//! No later write can make one of these drops observable (R6, INV-10, INV-14). Family IDs are not reused (INV-30). An
//! expired cell can only have evicted other expired cells. Every entry that can still arrive is above the horizon, so
//! it is replayed on the column as it was at the horizon, and the drops preserve that column.
//!
//! Under a limit, a compaction cannot replay: it misses tombstones in other files, and it sees cells that a sweep has
//! deleted in a newer file. It therefore counts only the cells committed since the tablet's newest tombstone and the
//! family's latest limit entry. No slot has become free since then. So if such cells occupy all slots, everything
//! after them in key order is gone, and one of them can stand in for another that it overwrites.

use crate::gc::stats::GcStats;
use crate::key::{self, EntryKind, Level, QUALIFIER_AT};
use crate::range_entry::RangeEntries;
use crate::read::replay::{Limit, Outcome};
use crate::read::scanner::conflict_message;
use crate::read::visibility::Visibility;
use std::sync::Arc;
use tidemark_base::{CommitTs, FamilyId, TableSchema, TimestampRange, limits};
use tidemark_runtime::mutant;

/// What to do with a stored entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GcDecision {
    Keep,
    /// Drop the entry in any order: it is invisible and nothing depends on it.
    Drop,
    /// Drop the cell after the later entries of its column, which it may have evicted. Only in a sweep.
    DropAfterColumn,
    /// Drop the tombstone after the cells of its row. Only in a sweep.
    DropAfterRow,
}

/// The kind of a pass over stored entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Sees exactly the stored entries of some rows, or at least all that [`Pass::PartialSweep`] does and all cells
    /// that their tombstones cover.
    Sweep,
    /// Sees the stored tombstones of some rows, their whole families with a limit and any other stored cells. It keeps
    /// the tombstones.
    PartialSweep,
    /// Sees any subset of the entries that were ever stored.
    Compaction {
        /// No tombstone at or below the purge horizon, stored or purged, was committed after this.
        newest_tombstone: CommitTs,
    },
}

/// The inputs of the policy, fixed for one pass.
#[derive(Clone)]
pub(crate) struct GcContext {
    pub(crate) schema: Option<Arc<TableSchema>>,
    /// Expired cells are dropped once `timestamp + ttl + max_offset <= now`.
    pub(crate) now_micros: i64,
    /// Includes all range entries at or below the horizon that no finished sweep has removed.
    pub(crate) ranges: Arc<RangeEntries>,
    /// No entry at or below this can still arrive.
    pub(crate) purge_horizon: CommitTs,
    pub(crate) pass: Pass,
}

/// Decides the outcome for each entry of one pass. Entries must arrive in key order.
pub(crate) struct GcPolicy {
    pub(crate) context: GcContext,
    visibility: Visibility,
    row_prefix: Vec<u8>,
    row: Vec<u8>,
    family: FamilyId,
    /// Index into the schema's families.
    settings: Option<usize>,
    /// The family was dropped.
    dropped: bool,
    column: Vec<u8>,
    /// The timestamp, commit timestamp and outcome of the column's previous cell.
    previous: Option<(i64, CommitTs, GcDecision)>,
    /// The number of the column's versions that a compaction under a version limit has counted, and the timestamp of
    /// the last of them.
    counted: (i64, Option<i64>),
    stats: GcStats,
    violations: Vec<String>,
}

/// The maximum clock offset between readers (R8).
pub(crate) const OFFSET_MICROS: i64 = (limits::MAX_OFFSET_MS * 1_000) as i64;

/// The most R5 violations that one pass reports.
const VIOLATIONS_MAX: usize = 16;

impl GcPolicy {
    pub(crate) fn new(mut context: GcContext) -> GcPolicy {
        mutant!(HorizonIgnored => if matches!(context.pass, Pass::Compaction { .. }) { context.purge_horizon = CommitTs::MAX });
        // Without a schema, the layouts are unknown.
        if context.schema.is_none() {
            context.purge_horizon = CommitTs::MIN;
        }
        let mut stats = GcStats::default();
        let recent = context
            .ranges
            .commit_timestamps()
            .filter(|commit_ts| *commit_ts > context.purge_horizon);
        recent.for_each(|commit_ts| stats.record_recent(commit_ts));
        GcPolicy {
            visibility: Visibility::new(context.ranges.clone(), context.purge_horizon),
            context,
            row_prefix: Vec::new(),
            row: Vec::new(),
            family: FamilyId(0),
            settings: None,
            dropped: false,
            column: Vec::new(),
            previous: None,
            counted: (0, None),
            stats,
            violations: Vec::new(),
        }
    }

    /// Decides on the next entry. Malformed keys are kept, so that reads report the corruption.
    pub(crate) fn decide(&mut self, key: &[u8]) -> GcDecision {
        self.stats.entries += 1;
        if self.row_prefix.is_empty() || !key.starts_with(&self.row_prefix) {
            match key::escaped_len(key) {
                Ok(length) => self.enter_row(&key[..length]),
                Err(_) => return GcDecision::Keep,
            }
        }
        let tail_at = self.row_prefix.len();
        let Ok(tail) = key::parse_tail(&key[tail_at..]) else {
            return GcDecision::Keep;
        };
        if tail.level != Level::Row && tail.family != self.family {
            self.enter_family(tail.family);
        }
        if self.dropped && tail.level != Level::Row {
            return GcDecision::Drop;
        }
        if tail.level == Level::Column {
            let column = &key[tail_at + QUALIFIER_AT..tail_at + tail.qualifier_end];
            if column != self.column {
                self.enter_column(column);
            }
        }
        match tail.kind {
            EntryKind::Tombstone { timestamps, commit_ts } => self.decide_tombstone(tail.level, timestamps, commit_ts),
            EntryKind::Cell { timestamp, commit_ts } => self.decide_cell(timestamp, commit_ts),
        }
    }

    /// The range entries to remove once all edits of the sweep are written.
    pub(crate) fn obsolete_ranges(&self) -> RangeEntries {
        let context = &self.context;
        context
            .ranges
            .obsolete(context.purge_horizon, context.schema.as_deref())
    }

    /// The family of the last entry; `FamilyId(0)` at row level.
    pub(crate) fn family(&self) -> FamilyId {
        self.family
    }

    /// Statistics on the entries retained so far.
    pub(crate) fn stats(&self) -> GcStats {
        self.stats
    }

    /// Drains the messages about R5 violations.
    pub(crate) fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    fn enter_row(&mut self, prefix: &[u8]) {
        self.row_prefix.clear();
        self.row_prefix.extend_from_slice(prefix);
        key::unescape(prefix, &mut self.row);
        self.visibility.enter_row(&self.row);
        self.family = FamilyId(0);
    }

    fn enter_family(&mut self, family: FamilyId) {
        self.family = family;
        let schema = self.context.schema.as_ref();
        self.settings = schema.and_then(|schema| schema.families.iter().position(|f| f.id == family));
        self.dropped = schema.is_some_and(|schema| schema.is_dropped(family));
        self.visibility.enter_family(&self.row, family);
        self.column.clear();
    }

    fn enter_column(&mut self, escaped: &[u8]) {
        self.column.clear();
        self.column.extend_from_slice(escaped);
        self.visibility.enter_column();
        self.previous = None;
        self.counted = (0, None);
    }

    fn decide_tombstone(&mut self, level: Level, timestamps: TimestampRange, commit_ts: CommitTs) -> GcDecision {
        self.visibility.add_tombstone(level, timestamps, commit_ts);
        let is_sweep = self.context.pass == Pass::Sweep;
        if is_sweep && (commit_ts <= self.context.purge_horizon || mutant!(TombstoneDroppedEarly)) {
            return GcDecision::DropAfterRow;
        }
        if commit_ts > self.context.purge_horizon {
            self.stats.record_recent(commit_ts);
        }
        GcDecision::Keep
    }

    fn decide_cell(&mut self, timestamp: i64, commit_ts: CommitTs) -> GcDecision {
        if let Some((_, newer, decision)) = self.previous.filter(|previous| previous.0 == timestamp) {
            // INV-10: an entry sorts before those that it supersedes. In any other order the winner would be dropped.
            debug_assert!(newer >= commit_ts, "INV-10: entries out of order");
            if newer == commit_ts {
                // Dropping only one of the two values would resolve the conflict silently.
                self.report_violation(timestamp, commit_ts);
                return decision;
            }
        }
        let now_micros = self.context.now_micros;
        let decision = if self.is_expired(timestamp) {
            GcDecision::Drop
        } else if commit_ts > self.context.purge_horizon {
            self.stats.record_recent(commit_ts);
            GcDecision::Keep
        } else {
            self.replay(timestamp, commit_ts)
        };
        let family = self
            .settings
            .and_then(|at| self.context.schema.as_ref()?.families.get(at));
        if let Some(family) = family.filter(|_| decision == GcDecision::Keep) {
            self.stats.record_cell(family, timestamp, now_micros);
        }
        self.previous = Some((timestamp, commit_ts, decision));
        decision
    }

    /// True if the timestamp has expired for every reader whose clock is within the bounds of R8.
    fn is_expired(&self, timestamp: i64) -> bool {
        let family = self
            .settings
            .and_then(|at| self.context.schema.as_ref()?.families.get(at));
        family.is_some_and(|family| family.expired(timestamp, self.context.now_micros.saturating_sub(OFFSET_MICROS)))
    }

    /// Decides on a cell at or below the horizon.
    fn replay(&mut self, timestamp: i64, commit_ts: CommitTs) -> GcDecision {
        if let (Pass::Compaction { newest_tombstone }, Some(limit)) = (self.context.pass, self.visibility.last_limit())
        {
            return self.count(timestamp, commit_ts >= newest_tombstone.max(limit.commit_ts), limit);
        }
        match self.visibility.next_cell(timestamp, commit_ts) {
            Outcome::Visible => GcDecision::Keep,
            Outcome::Obsolete => GcDecision::Drop,
            Outcome::Evicting => GcDecision::DropAfterColumn,
        }
    }

    /// The rule for a compaction under a limit. `counts` is true if no slot has become free since the cell's commit.
    fn count(&mut self, timestamp: i64, counts: bool, limit: Limit) -> GcDecision {
        let (versions, last) = self.counted;
        if versions >= limit.slots() || counts && last == Some(timestamp) {
            return GcDecision::Drop;
        }
        if counts {
            self.counted = (versions + 1, Some(timestamp));
        }
        GcDecision::Keep
    }

    fn report_violation(&mut self, timestamp: i64, commit_ts: CommitTs) {
        if self.violations.len() < VIOLATIONS_MAX {
            let mut qualifier = Vec::new();
            key::unescape(&self.column, &mut qualifier);
            self.violations.push(conflict_message(
                &self.row,
                self.family,
                &qualifier,
                timestamp,
                commit_ts,
            ));
        }
    }
}
