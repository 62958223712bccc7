//! The GC policy: decides for each stored entry whether to keep it, drop it or replace it with a dead marker.
//!
//! Both engines use it for background compaction, which sees only some files, and for full GC, which sees everything. A
//! *period* is the span of commit timestamps during which one `max_versions` limit applied.
//!
//! ```text
//! for every entry, in key order:
//!   in a dropped family                                          drop, including tombstones
//! for every cell of a live family:
//!   expired for every reader (R10)                               drop
//!   permanently beyond a version limit                           drop
//!   superseded at its coordinate in the same period              drop
//!   covered by a tombstone (R4)     without a version limit      drop
//!                                   with a version limit (R11)   strip: a dead marker keeps the coordinate
//!   superseded by an entry of a later period                     strip: it still counts in its own period
//! a tombstone: drop only in a full GC, and only at or below the GC safe point (R12)
//! ```
//! No later write can make one of these drops observable (R6, INV-10):
//! - *Dropped family*: no read ever returns it, because family IDs are not reused (INV-30). Its tombstones cover only
//!   its own cells, so they need not wait for the safe point.
//! - *Superseded*: reads pick the greatest commit timestamp. If the winner is dropped too, the cause (a tombstone,
//!   expiry or a limit) also applies to the loser.
//! - *Covered*: any later entry at the coordinate is covered by the same tombstone or has a greater commit timestamp.
//!   The tombstone is dropped only when no older entry can still arrive.
//! - *Expired*: expiry depends on the timestamp alone, so an expired version ranks below every unexpired one.
//! - *Beyond a limit*: limits apply period by period (see `VersionRank`). An entry is permanently beyond the limit of
//!   period `p` once `limit(p)` newer versions of its column have an entry **from that period**. Survivors of earlier
//!   periods must not be counted, because a late arrival in an earlier period can still displace them.
//!
//! Cells of unknown families (neither live nor dropped) are kept, along with the tombstones that cover them, because
//! their version limits are not known yet.

use crate::key::{self, EntryKind, Level, QUALIFIER_AT, VALUE_LIVE};
use crate::read::scanner::{RangeTombstones, conflict_message};
use crate::read::tombstone_set::TombstoneSet;
use std::sync::Arc;
use tidemark_base::{CommitTs, FamilyId, FamilySettings, TableSchema, limits};
use tidemark_runtime::mutant;

/// What to do with a stored entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GcDecision {
    Keep,
    /// Replace the cell's value with a dead marker.
    Strip,
    /// Drop the entry. A tombstone must be dropped after the cells that it covers in its row.
    Drop,
    /// Drop the entry in any order: it is invisible and nothing depends on it.
    Purge,
}

/// The inputs of the policy, fixed for one pass.
#[derive(Clone)]
pub(crate) struct GcContext {
    pub(crate) schema: Option<Arc<TableSchema>>,
    /// Expired cells are dropped once `timestamp + ttl + max_offset <= now`.
    pub(crate) now_micros: i64,
    pub(crate) range_tombstones: RangeTombstones,
    /// The GC safe point: no entry at or below it can still arrive. Set only if the pass sees every entry.
    pub(crate) safe_commit_ts: Option<CommitTs>,
}

/// Statistics on retained entries that will become garbage without further writes. The GC trigger uses them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GcStats {
    /// Number of entries examined.
    pub(crate) entries: u64,
    /// The smallest commit timestamp of a tombstone above the safe point.
    pub(crate) first_tombstone: Option<CommitTs>,
    /// The earliest time at which a retained cell has expired and its [`GARBAGE_DIVISOR`] delay has passed.
    pub(crate) first_expiry_micros: Option<i64>,
    /// Histogram of remaining TTL: bucket `n` counts retained cells that expire in 2^(n-1) to 2^n seconds.
    pub(crate) expiring: [u64; 32],
}

/// GC rewrites the whole tablet, so it waits until garbage is 1/16 of the entries. An expired cell waits until 1/16 of
/// its TTL has passed since the last GC.
const GARBAGE_DIVISOR: u32 = 16;
/// Tablets with fewer entries are collected for any amount of garbage: most are rewritten within a second.
const SMALL_TABLET_ENTRIES: u64 = 64 << 10;
/// The longest that a few expired cells in a large tablet wait for GC: 30 days.
const EXPIRED_WAIT_MAX_MICROS: i64 = 30 * 24 * 3_600 * 1_000_000;

impl GcStats {
    /// Records a tombstone above the safe point.
    pub(crate) fn record_tombstone(&mut self, commit_ts: CommitTs) {
        self.first_tombstone = Some(self.first_tombstone.map_or(commit_ts, |first| first.min(commit_ts)));
    }

    /// Records a cell retained by a pass at `now_micros`.
    pub(crate) fn record_cell(&mut self, family: &FamilySettings, timestamp: i64, now_micros: i64) {
        let Some(ttl) = family.ttl_micros else { return };
        let end = timestamp
            .checked_add(ttl)
            .and_then(|end| end.checked_add(OFFSET_MICROS));
        if let Some(end) = end {
            let left_seconds = u64::try_from(end.saturating_sub(now_micros)).unwrap_or(0) / 1_000_000;
            let within = (u64::BITS - left_seconds.leading_zeros()) as usize;
            self.expiring[within.min(self.expiring.len() - 1)] += 1;
            let end = end.max(now_micros.saturating_add(ttl / i64::from(GARBAGE_DIVISOR)));
            self.first_expiry_micros = Some(self.first_expiry_micros.map_or(end, |first| first.min(end)));
        }
    }

    /// True if enough of the cells retained at `then_micros` have expired by `now_micros`. The shortest TTL alone is
    /// not a good trigger: a few alarms with a one-hour TTL must not cause an hourly rewrite of a month of readings.
    pub(crate) fn has_expired(&self, then_micros: i64, now_micros: i64) -> bool {
        let waited = now_micros.saturating_sub(then_micros);
        let waited_seconds = u64::try_from(waited).unwrap_or(0) / 1_000_000;
        let within = self.expiring.iter().enumerate();
        let expired: u64 = within
            .filter(|(n, _)| waited_seconds >= 1 << n)
            .map(|(_, cells)| cells)
            .sum();
        let is_significant = expired >= self.entries / u64::from(GARBAGE_DIVISOR);
        self.first_expiry_micros.is_some_and(|at| at <= now_micros)
            && (self.is_small() || is_significant || waited >= EXPIRED_WAIT_MAX_MICROS)
    }

    /// True if the tablet is small enough to collect for any amount of garbage.
    pub(crate) fn is_small(&self) -> bool {
        self.entries < SMALL_TABLET_ENTRIES
    }

    /// True if this many changes justify another GC.
    pub(crate) fn is_significant(&self, changes: u64) -> bool {
        changes > 0 && (self.is_small() || changes >= self.entries / u64::from(GARBAGE_DIVISOR))
    }
}

/// Decides the outcome for each entry of one pass. Entries must arrive in key order.
pub(crate) struct GcPolicy {
    pub(crate) context: GcContext,
    row_prefix: Vec<u8>,
    row: Vec<u8>,
    row_tombstones: TombstoneSet,
    family: FamilyId,
    /// Index into the schema's families.
    settings: Option<usize>,
    /// The family was dropped.
    dropped: bool,
    family_tombstones: TombstoneSet,
    column: Vec<u8>,
    column_tombstones: TombstoneSet,
    coordinate: Option<Coordinate>,
    /// A tombstone covered a cell of an unknown family.
    covers_unknown_family: bool,
    stats: GcStats,
    violations: Vec<String>,
}

#[derive(Clone, Copy)]
struct Coordinate {
    timestamp: i64,
    /// Commit timestamp of the previous entry at this coordinate.
    commit_ts: CommitTs,
}

/// The maximum clock offset between readers (R8).
const OFFSET_MICROS: i64 = (limits::MAX_OFFSET_MS * 1_000) as i64;

/// The most R5 violations that one pass reports.
const VIOLATIONS_MAX: usize = 16;

impl GcPolicy {
    pub(crate) fn new(context: GcContext) -> GcPolicy {
        GcPolicy {
            context,
            row_prefix: Vec::new(),
            row: Vec::new(),
            row_tombstones: TombstoneSet::default(),
            family: FamilyId(0),
            settings: None,
            dropped: false,
            family_tombstones: TombstoneSet::default(),
            column: Vec::new(),
            column_tombstones: TombstoneSet::default(),
            coordinate: None,
            covers_unknown_family: false,
            stats: GcStats::default(),
            violations: Vec::new(),
        }
    }

    /// Decides on the next entry. Malformed keys are kept, so that reads report the corruption.
    pub(crate) fn decide(&mut self, key: &[u8], value: &[u8]) -> GcDecision {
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
            return GcDecision::Purge;
        }
        if tail.level == Level::Column {
            let column = &key[tail_at + QUALIFIER_AT..tail_at + tail.qualifier_end];
            if column != self.column {
                self.enter_column(column);
            }
        }
        match tail.kind {
            EntryKind::Tombstone { timestamps, commit_ts } => {
                let tombstones = match tail.level {
                    Level::Row => &mut self.row_tombstones,
                    Level::Family => &mut self.family_tombstones,
                    Level::Column => &mut self.column_tombstones,
                };
                tombstones.add(timestamps, commit_ts);
                match self.context.safe_commit_ts {
                    Some(safe_commit_ts) if commit_ts <= safe_commit_ts => GcDecision::Drop,
                    Some(_) if mutant!(TombstoneDroppedEarly) => GcDecision::Drop,
                    _ => {
                        self.stats.record_tombstone(commit_ts);
                        GcDecision::Keep
                    }
                }
            }
            EntryKind::Cell { timestamp, commit_ts } => {
                self.decide_cell(timestamp, commit_ts, value.first() == Some(&VALUE_LIVE))
            }
        }
    }

    /// Returns and resets the flag that a retained cell is hidden only by a tombstone, which must then be kept too.
    pub(crate) fn take_covers_unknown_family(&mut self) -> bool {
        std::mem::take(&mut self.covers_unknown_family)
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
        self.row_tombstones.clear();
        for tombstone in self.context.range_tombstones.iter().filter(|t| t.covers_row(&self.row)) {
            self.row_tombstones.add(tombstone.timestamps, tombstone.commit_ts);
        }
        self.enter_family(FamilyId(0));
    }

    fn enter_family(&mut self, family: FamilyId) {
        self.family = family;
        let schema = self.context.schema.as_ref();
        self.settings = schema.and_then(|schema| schema.families.iter().position(|f| f.id == family));
        self.dropped = schema.is_some_and(|schema| schema.is_dropped(family));
        self.family_tombstones.clear();
        self.enter_column(&[]);
    }

    fn enter_column(&mut self, escaped: &[u8]) {
        self.column.clear();
        self.column.extend_from_slice(escaped);
        self.column_tombstones.clear();
        self.coordinate = None;
    }

    fn decide_cell(&mut self, timestamp: i64, commit_ts: CommitTs, live: bool) -> GcDecision {
        let before = match self.coordinate {
            Some(c) if c.timestamp == timestamp => Some(c),
            _ => None,
        };
        // INV-10: an entry sorts before those that it supersedes. In any other order the winner would be dropped.
        debug_assert!(
            before.is_none_or(|c| c.commit_ts >= commit_ts),
            "INV-10: entries out of order"
        );
        let schema = self.context.schema.clone();
        let settings = self.settings.and_then(|at| schema.as_ref()?.families.get(at));
        let decision = match (settings, before) {
            (_, Some(c)) if c.commit_ts == commit_ts => {
                self.report_violation(timestamp, commit_ts);
                GcDecision::Keep
            }
            (None, _) => {
                self.covers_unknown_family |= self.is_deleted(timestamp, commit_ts, u64::MAX);
                GcDecision::Keep
            }
            (Some(family), before) => self.decide_for_family(family, timestamp, commit_ts, live, before),
        };
        if let Some(family) = settings.filter(|_| matches!(decision, GcDecision::Keep | GcDecision::Strip)) {
            self.stats.record_cell(family, timestamp, self.context.now_micros);
        }
        self.coordinate = Some(Coordinate { timestamp, commit_ts });
        decision
    }

    fn decide_for_family(
        &self,
        family: &FamilySettings,
        timestamp: i64,
        commit_ts: CommitTs,
        live: bool,
        before: Option<Coordinate>,
    ) -> GcDecision {
        if expired_for_good(family, timestamp, self.context.now_micros) {
            return GcDecision::Drop;
        }
        let is_deleted = self.is_deleted(timestamp, commit_ts, u64::MAX);
        if !family.max_versions.is_some() {
            let is_garbage = before.is_some() || is_deleted || !live;
            return if is_garbage { GcDecision::Drop } else { GcDecision::Keep };
        }
        if is_deleted {
            GcDecision::Strip
        } else {
            GcDecision::Keep
        }
    }

    fn is_deleted(&self, timestamp: i64, commit_ts: CommitTs, hlc_max: u64) -> bool {
        [&self.row_tombstones, &self.family_tombstones, &self.column_tombstones]
            .iter()
            .any(|tombstones| tombstones.covers(timestamp, commit_ts, hlc_max))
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

/// True if the timestamp has expired for every reader whose clock is within the bounds of R8.
fn expired_for_good(family: &FamilySettings, timestamp: i64, now_micros: i64) -> bool {
    family.expired(timestamp, now_micros.saturating_sub(OFFSET_MICROS))
}
