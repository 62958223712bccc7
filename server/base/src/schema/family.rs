//! Column family settings, and the rules by which TTLs and version limits hide cells (R10, R11).
//!
//! Replicas purge hidden cells at different times. Raising a limit must therefore not reveal a cell that another
//! replica has already purged, so a family keeps a history of its earlier limits: an expiry floor and limit
//! periods.

use crate::commit_ts::CommitTs;
use crate::ids::FamilyId;
use crate::value::ColumnTypes;

/// The compression of the files that hold a family's cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4: the default.
    #[default]
    Lz4,
    /// Zstandard level 1.
    Zstd,
}

/// The physical layout of a family's cells. It affects cost, never results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Layout {
    /// One record per cell, keyed by qualifier.
    #[default]
    Cells,
    /// One columnar record per row and time block, for time-series data.
    Series {
        /// Length of a time block in microseconds, at least 1. Storage keys depend on it, so it is immutable.
        block_micros: i64,
    },
}

impl Layout {
    /// The length of a time block; `None` for the cells layout.
    pub fn block_micros(self) -> Option<i64> {
        match self {
            Layout::Cells => None,
            Layout::Series { block_micros } => Some(block_micros),
        }
    }
}

/// The value of [`PreviousLimit::max_versions`] for a period without a limit.
pub const NO_LIMIT: u32 = u32::MAX;

/// A past limit period: a version limit that was later raised or removed, or a period without a limit that ended when
/// one was set. See [`FamilySettings::previous_limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviousLimit {
    /// The limit applied to row entries with `commit_ts.hlc <= until`.
    pub until: u64,
    /// The limit, or [`NO_LIMIT`].
    pub max_versions: u32,
}

/// The settings through which a family's earlier limits hide cells permanently. Two regions return the same cells only
/// if their histories are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitsHistory {
    /// See [`FamilySettings::expiry_floor`].
    pub expiry_floor: i64,
    /// See [`FamilySettings::previous_limits`].
    pub previous_limits: Vec<PreviousLimit>,
}

impl Default for LimitsHistory {
    fn default() -> LimitsHistory {
        LimitsHistory {
            expiry_floor: i64::MIN,
            previous_limits: Vec::new(),
        }
    }
}

/// The settings of one column family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilySettings {
    /// Derived from name and generation; see [`FamilyId::derive`].
    pub id: FamilyId,
    /// Name.
    pub name: String,
    /// A cell is expired iff `timestamp + ttl <= now`. Expiry is evaluated on read and never replicated (R10).
    pub ttl_micros: Option<i64>,
    /// The version limit of each column. Versions are ranked over every cell ever written to the column, including
    /// deleted ones (R11).
    pub max_versions: Option<u32>,
    /// Cells with a timestamp at or below this are expired regardless of the TTL. It is set when a TTL is raised, so
    /// that a region that has already purged a cell and one that has not return the same result (R10).
    pub expiry_floor: i64,
    /// Earlier version limits, oldest first, at most [`FamilySettings::PREVIOUS_LIMITS_MAX`]. They divide row entries
    /// into limit periods by commit timestamp. [`VersionRank`] applies each limit as if every replica had compacted
    /// when its period ended: a cell that any replica may have purged stays hidden and no longer counts.
    pub previous_limits: Vec<PreviousLimit>,
    /// Storage compression.
    pub compression: Compression,
    /// Physical layout; immutable after the family is created.
    pub layout: Layout,
    /// The types of the columns; immutable after the family is created.
    pub types: ColumnTypes,
}

impl FamilySettings {
    /// Maximum number of previous limits. Beyond it, the oldest two are merged into the stricter one.
    pub const PREVIOUS_LIMITS_MAX: usize = 8;

    /// A family with no limits.
    pub fn new(name: &str, generation: u32) -> FamilySettings {
        FamilySettings {
            id: FamilyId::derive(name, generation),
            name: name.to_owned(),
            ttl_micros: None,
            max_versions: None,
            expiry_floor: i64::MIN,
            previous_limits: Vec::new(),
            compression: Compression::default(),
            layout: Layout::default(),
            types: ColumnTypes::default(),
        }
    }

    /// The family's expiry floor and previous limits.
    pub fn history(&self) -> LimitsHistory {
        LimitsHistory {
            expiry_floor: self.expiry_floor,
            previous_limits: self.previous_limits.clone(),
        }
    }

    /// True if a cell with this timestamp is expired at `now_micros` (R10).
    pub fn expired(&self, timestamp: i64, now_micros: i64) -> bool {
        timestamp <= self.expiry_floor
            || self
                .ttl_micros
                .is_some_and(|ttl| timestamp.checked_add(ttl).is_some_and(|end| end <= now_micros))
    }

    /// True if some version limit, present or past, can hide a cell.
    pub fn limits_versions(&self) -> bool {
        self.max_versions.is_some() || !self.previous_limits.is_empty()
    }

    /// Changes the TTL as of `now_micros`. Raising or removing a TTL advances the expiry floor.
    pub fn set_ttl(&mut self, ttl_micros: Option<i64>, now_micros: i64) {
        if let Some(old) = self.ttl_micros {
            let raised = ttl_micros.is_none_or(|new| new > old);
            if raised {
                self.expiry_floor = self.expiry_floor.max(now_micros.saturating_sub(old));
            }
        }
        self.ttl_micros = ttl_micros;
    }

    /// The limit period that contains `commit_ts`. Previous limits are numbered from 0; the last period is the current
    /// one.
    pub fn limit_period(&self, commit_ts: CommitTs) -> usize {
        let previous = self
            .previous_limits
            .iter()
            .position(|limit| commit_ts.hlc <= limit.until);
        previous.unwrap_or(self.previous_limits.len())
    }

    /// The version limit of a period, or `None` if it had none.
    pub fn period_limit(&self, period: usize) -> Option<u32> {
        match self.previous_limits.get(period) {
            Some(limit) => Some(limit.max_versions).filter(|max| *max != NO_LIMIT),
            None => self.max_versions,
        }
    }

    /// The last `hlc` of a period.
    pub fn period_until(&self, period: usize) -> u64 {
        self.previous_limits.get(period).map_or(u64::MAX, |limit| limit.until)
    }

    /// Changes the version limit. `hlc` must be at or above every commit timestamp that may have been compacted under
    /// the old limit: the current time plus the maximum clock offset.
    ///
    /// Raising or removing a limit ends a limit period. So does setting the first limit: until then deleted cells could
    /// be purged, and from then on they count towards the limit (R11).
    pub fn set_max_versions(&mut self, max_versions: Option<u32>, hlc: u64) {
        let ended = match (self.max_versions, max_versions) {
            (None, Some(_)) => Some(NO_LIMIT),
            (Some(old), new) if new.is_none_or(|new| new > old) => Some(old),
            _ => None,
        };
        if let Some(ended) = ended {
            self.previous_limits.push(PreviousLimit {
                until: self.previous_limits.last().map_or(hlc, |last| last.until.max(hlc)),
                max_versions: ended,
            });
            if self.previous_limits.len() > Self::PREVIOUS_LIMITS_MAX {
                let oldest = self.previous_limits.remove(0);
                self.previous_limits[0].max_versions = self.previous_limits[0].max_versions.min(oldest.max_versions);
            }
        }
        self.max_versions = max_versions;
    }
}

/// A bit set of limit periods, numbered as by [`FamilySettings::limit_period`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LimitPeriods(u16);

impl LimitPeriods {
    /// Adds a period.
    pub fn insert(&mut self, period: usize) {
        self.0 |= 1 << period;
    }

    /// True if the period is in the set.
    pub fn contains(self, period: usize) -> bool {
        self.0 >> period & 1 == 1
    }
}

/// Ranks the versions of a column, newest first, to decide which are hidden by a current or previous version limit.
///
/// ```text
/// F(-1) = empty
/// F(p)  = the row entries of F(p-1) and of period p that are among their limit(p) newest versions
/// a version is hidden iff the last F does not contain its winning cell
/// ```
/// Each limit is thus applied as if every replica had compacted when its period ended. A cell that any replica may have
/// purged is hidden on all of them, and does not count against a later limit. Deleted cells count (R11), with one
/// exception: in a period without a limit, a cell deleted by a tombstone of that or an earlier period does not, because
/// it may have been purged.
#[derive(Debug, Default, Clone)]
pub struct VersionRank {
    counts: [u32; FamilySettings::PREVIOUS_LIMITS_MAX + 1],
}

impl VersionRank {
    /// The state before the first version of a column.
    pub fn new() -> VersionRank {
        VersionRank::default()
    }

    /// Counts one version, given the periods of all counted cells at its coordinate. Returns true if a limit hides it.
    pub fn count(&mut self, family: &FamilySettings, periods: LimitPeriods) -> bool {
        let mut inside = false;
        for period in 0..=family.previous_limits.len().min(FamilySettings::PREVIOUS_LIMITS_MAX) {
            inside |= periods.contains(period);
            if let Some(limit) = family.period_limit(period).filter(|_| inside) {
                self.counts[period] = self.counts[period].saturating_add(1);
                inside = self.counts[period] <= limit;
            }
        }
        !inside
    }
}
