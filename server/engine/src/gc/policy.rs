//! Which stored facts may be forgotten: one judge for background compaction (which sees some files) and for garbage
//! collection (which sees everything). Both engines use it.
//!
//! ```text
//! for every fact, in key order:
//!   of a family that was dropped                                        drop, tombstones too
//! for every cell of a living family:
//!   expired for good (R10)                                              drop
//!   beyond a version limit for good                                     drop
//!   superseded at its coordinate, in the same era                       drop
//!   killed by a tombstone (R4)       where versions do not count        drop
//!                                    where they count (R11)             strip: a dead marker keeps the coordinate
//!   superseded by a later era's fact                                    strip: it still counts in its own era
//! a tombstone: only if everything was seen and its stamp is at or below the stable cut (R12)
//! ```
//! Why each of them is neutral to every later arrival (R6, INV-10):
//! - *Of a dropped family*: no reader shows it, now or ever, because ids are not used again (INV-30). Its tombstones hide
//!   nothing but such cells, so they need not wait for the stable cut.
//! - *Superseded*: a reader takes the greatest stamp. If the greater one is itself dropped, what drops it (a tombstone,
//!   expiry, a limit) holds for the smaller one as well.
//! - *Killed*: every later fact at the coordinate is killed by the same tombstone or has a greater stamp. The tombstone
//!   goes only when no older fact can arrive any more.
//! - *Expired*: by version alone, downwards; so what it takes from a rank stood below every unexpired version.
//! - *Beyond a limit*: limits are applied era by era (see `VersionRank`). A fact is beyond the limit of era `e` for good
//!   once `limit(e)` greater versions of its column have a fact **of that era**. Counting what earlier eras left over
//!   would be wrong: a fact that arrives late in an earlier era can push those out.
//!
//! Cells of families that are unknown (neither living nor dropped) are kept, and so are the tombstones that kill them: how
//! they count is known only once their family is.

use crate::key::{self, Level, QUALIFIER_AT, VALUE_LIVE, What};
use crate::read::scanner::{RangeTombstones, counted_era, tied};
use crate::read::tombstone_set::Cover;
use std::sync::Arc;
use tidemark_base::commit_ts::COMMIT_TS_BYTES;
use tidemark_base::schema::Eras;
use tidemark_base::{CommitTs, FamilyId, FamilySettings, TableSchema, limits};
use tidemark_runtime::mutants::{Mutant, is_active};

/// What becomes of a stored fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Keep,
    /// A cell: replace its value by the dead marker.
    Strip,
    /// A cell; or a tombstone, once what it kills in its row is dropped too.
    Drop,
    /// Drop it at once: nobody sees it and nothing leans on it.
    Forget,
}

/// What the judge goes by; fixed for one pass.
#[derive(Clone)]
pub(crate) struct Rules {
    pub(crate) schema: Option<Arc<TableSchema>>,
    /// Expired cells go when `timestamp + ttl + max_offset <= now`.
    pub(crate) now_micros: i64,
    pub(crate) range_tombstones: RangeTombstones,
    /// The pass sees every fact, and none with a stamp at or below this can arrive any more.
    pub(crate) stable: Option<CommitTs>,
}

/// What a pass with a stable cut kept although it will go some day, without anything being written: see `due`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leftovers {
    /// How many facts the pass judged.
    pub(crate) row_entries: u64,
    /// The least stamp of a tombstone above the cut.
    pub(crate) first_tombstone: Option<CommitTs>,
    /// When the first of the kept cells may be dropped as expired, and has waited for its part; microseconds.
    pub(crate) first_expiry_micros: Option<i64>,
    /// How many of the kept cells expire within 2^n seconds of the pass, but not within half of that, by n.
    pub(crate) expiring: [u64; 32],
}

/// A collection rewrites the whole tablet, so garbage waits until it is this part of the facts, and an expired cell until this
/// part of its time to live has passed since the last collection.
const WAITING_PART: u32 = 16;
/// Tablets of fewer facts are collected for any garbage: most are rewritten within a second.
const SMALL_ROW_ENTRIES: u64 = 64 << 10;
/// Expired cells that are few in a large tablet wait at most so long: 30 days.
const EXPIRED_WAIT_MAX_MICROS: i64 = 30 * 24 * 3_600 * 1_000_000;

impl Leftovers {
    /// Notes a tombstone that is above the cut.
    pub(crate) fn tombstone(&mut self, commit_ts: CommitTs) {
        self.first_tombstone = Some(self.first_tombstone.map_or(commit_ts, |first| first.min(commit_ts)));
    }

    /// Notes a cell that is kept by a pass at that time.
    pub(crate) fn cell(&mut self, family: &FamilySettings, timestamp: i64, now_micros: i64) {
        let Some(ttl) = family.ttl_micros else { return };
        let end = timestamp
            .checked_add(ttl)
            .and_then(|end| end.checked_add(OFFSET_MICROS));
        if let Some(end) = end {
            let left_seconds = u64::try_from(end.saturating_sub(now_micros)).unwrap_or(0) / 1_000_000;
            let within = (u64::BITS - left_seconds.leading_zeros()) as usize;
            self.expiring[within.min(self.expiring.len() - 1)] += 1;
            let end = end.max(now_micros.saturating_add(ttl / i64::from(WAITING_PART)));
            self.first_expiry_micros = Some(self.first_expiry_micros.map_or(end, |first| first.min(end)));
        }
    }

    /// True if, of what a pass at `then` kept, enough has expired by `now`. The shortest time to live does not say how many cells
    /// have it: a few alarms that are kept for an hour are no reason to rewrite a month of readings each hour.
    pub(crate) fn has_expired(&self, then_micros: i64, now_micros: i64) -> bool {
        let waited = now_micros.saturating_sub(then_micros);
        let waited_seconds = u64::try_from(waited).unwrap_or(0) / 1_000_000;
        let within = self.expiring.iter().enumerate();
        let expired: u64 = within
            .filter(|(n, _)| waited_seconds >= 1 << n)
            .map(|(_, cells)| cells)
            .sum();
        let is_much = expired >= self.row_entries / u64::from(WAITING_PART);
        self.first_expiry_micros.is_some_and(|at| at <= now_micros)
            && (self.is_small() || is_much || waited >= EXPIRED_WAIT_MAX_MICROS)
    }

    /// True of a tablet that is collected for any garbage.
    pub(crate) fn is_small(&self) -> bool {
        self.row_entries < SMALL_ROW_ENTRIES
    }

    /// True if so many changes to what the pass saw are worth another collection.
    pub(crate) fn is_much(&self, changes: u64) -> bool {
        changes > 0 && (self.is_small() || changes >= self.row_entries / u64::from(WAITING_PART))
    }
}

/// Judges facts in key order.
pub(crate) struct Reaper {
    rules: Rules,
    row_prefix: Vec<u8>,
    row: Vec<u8>,
    row_cover: Cover,
    family: FamilyId,
    /// Index into the schema's families.
    settings: Option<usize>,
    /// The family was dropped.
    dropped: bool,
    family_cover: Cover,
    column: Vec<u8>,
    column_cover: Cover,
    /// For each era: how many versions above the current one are sure to stand in its input.
    counts: [u32; FamilySettings::PAST_LIMITS_MAX + 1],
    coordinate: Option<Coordinate>,
    /// A cell of an unknown family was seen that a tombstone kills.
    unknown_killed: bool,
    leftovers: Leftovers,
    alarms: Vec<String>,
}

#[derive(Clone, Copy)]
struct Coordinate {
    timestamp: i64,
    /// Of the fact before.
    commit_ts: CommitTs,
    /// Eras of the facts before that count.
    eras: Eras,
}

/// How far apart the clocks of readers may be (R8).
const OFFSET_MICROS: i64 = (limits::MAX_OFFSET_MS * 1_000) as i64;

/// Tied facts are reported once a pass and column; more would only repeat it.
const ALARMS_MAX: usize = 16;

impl Reaper {
    pub(crate) fn new(rules: Rules) -> Reaper {
        Reaper {
            rules,
            row_prefix: Vec::new(),
            row: Vec::new(),
            row_cover: Cover::default(),
            family: FamilyId(0),
            settings: None,
            dropped: false,
            family_cover: Cover::default(),
            column: Vec::new(),
            column_cover: Cover::default(),
            counts: Default::default(),
            coordinate: None,
            unknown_killed: false,
            leftovers: Leftovers::default(),
            alarms: Vec::new(),
        }
    }

    /// Judges the next fact of the pass. What it does not understand it keeps: reads will name it.
    pub(crate) fn judge(&mut self, key: &[u8], value: &[u8]) -> Verdict {
        self.leftovers.row_entries += 1;
        if self.row_prefix.is_empty() || !key.starts_with(&self.row_prefix) {
            match key::escaped_len(key) {
                Ok(length) => self.enter_row(&key[..length]),
                Err(_) => return Verdict::Keep,
            }
        }
        let tail_at = self.row_prefix.len();
        let Ok(tail) = key::parse_tail(&key[tail_at..]) else {
            return Verdict::Keep;
        };
        if tail.level != Level::Row && tail.family != self.family {
            self.enter_family(tail.family);
        }
        if self.dropped && tail.level != Level::Row {
            return Verdict::Forget;
        }
        if tail.level == Level::Column {
            let column = &key[tail_at + QUALIFIER_AT..tail_at + tail.qualifier_end];
            if column != self.column {
                self.enter_column(column);
            }
        }
        match tail.what {
            What::Tombstone { timestamps, commit_ts } => {
                let cover = match tail.level {
                    Level::Row => &mut self.row_cover,
                    Level::Family => &mut self.family_cover,
                    Level::Column => &mut self.column_cover,
                };
                cover.add(timestamps, commit_ts);
                match self.rules.stable {
                    Some(stable) if commit_ts <= stable => Verdict::Drop,
                    // Planted: all files were seen, so what it covers is gone; what may still arrive is not thought of.
                    Some(_) if is_active(Mutant::TombstoneDroppedEarly) => Verdict::Drop,
                    _ => {
                        self.leftovers.tombstone(commit_ts);
                        Verdict::Keep
                    }
                }
            }
            What::Cell { timestamp, commit_ts } => {
                self.judge_cell(timestamp, commit_ts, value.first() == Some(&VALUE_LIVE))
            }
        }
    }

    /// The key of a cell that this collection has judged, stamped a second behind the stable cut; for a planted bug.
    pub(crate) fn restamped(&self, key: &[u8]) -> Option<Vec<u8>> {
        let tail = key::parse_tail(&key[self.row_prefix.len()..]).ok()?;
        let (What::Cell { commit_ts, .. }, Some(stable)) = (tail.what, self.rules.stable) else {
            return None;
        };
        if commit_ts > stable {
            return None;
        }
        let commit_ts = CommitTs {
            hlc: stable.hlc + (1_000 << 16),
            ..commit_ts
        };
        let at = key.len() - key::DIGEST_BYTES - COMMIT_TS_BYTES;
        let digest = &key[key.len() - key::DIGEST_BYTES..];
        Some([&key[..at], &commit_ts.encode().map(|byte| !byte), digest].concat())
    }

    /// True if, since it was asked last, a cell was kept that only a tombstone hides: that tombstone must stay.
    pub(crate) fn take_unknown_killed(&mut self) -> bool {
        std::mem::take(&mut self.unknown_killed)
    }

    /// The family of the fact judged last; `FamilyId(0)` at row level.
    pub(crate) fn family(&self) -> FamilyId {
        self.family
    }

    /// What was kept so far and will go some day.
    pub(crate) fn leftovers(&self) -> Leftovers {
        self.leftovers
    }

    /// Messages of R5's alarm, and forgets them.
    pub(crate) fn take_alarms(&mut self) -> Vec<String> {
        std::mem::take(&mut self.alarms)
    }

    fn enter_row(&mut self, prefix: &[u8]) {
        self.row_prefix.clear();
        self.row_prefix.extend_from_slice(prefix);
        key::unescape(prefix, &mut self.row);
        self.row_cover.clear();
        for tombstone in self.rules.range_tombstones.iter().filter(|t| t.covers_row(&self.row)) {
            self.row_cover.add(tombstone.timestamps, tombstone.commit_ts);
        }
        self.enter_family(FamilyId(0));
    }

    fn enter_family(&mut self, family: FamilyId) {
        self.family = family;
        let schema = self.rules.schema.as_ref();
        self.settings = schema.and_then(|schema| schema.families.iter().position(|f| f.id == family));
        self.dropped = schema.is_some_and(|schema| schema.is_dropped(family));
        self.family_cover.clear();
        self.enter_column(&[]);
    }

    fn enter_column(&mut self, escaped: &[u8]) {
        self.column.clear();
        self.column.extend_from_slice(escaped);
        self.column_cover.clear();
        self.counts = Default::default();
        self.coordinate = None;
    }

    fn judge_cell(&mut self, timestamp: i64, commit_ts: CommitTs, live: bool) -> Verdict {
        let before = match self.coordinate {
            Some(c) if c.timestamp == timestamp => Some(c),
            Some(c) => {
                self.count(c.eras);
                None
            }
            None => None,
        };
        // INV-10: what supersedes a fact comes before it; in another order the winner would be dropped.
        debug_assert!(
            before.is_none_or(|c| c.commit_ts >= commit_ts),
            "INV-10: facts out of order"
        );
        let mut eras = before.map(|c| c.eras).unwrap_or_default();
        let schema = self.rules.schema.clone();
        let settings = self.settings.and_then(|at| schema.as_ref()?.families.get(at));
        let verdict = match (settings, before) {
            (_, Some(c)) if c.commit_ts == commit_ts => {
                self.alarm(timestamp, commit_ts);
                Verdict::Keep
            }
            (None, _) => {
                self.unknown_killed |= self.killed(timestamp, commit_ts, u64::MAX);
                Verdict::Keep
            }
            (Some(family), before) => self.verdict(family, timestamp, commit_ts, live, before),
        };
        if let Some(family) = settings.filter(|_| matches!(verdict, Verdict::Keep | Verdict::Strip)) {
            self.leftovers.cell(family, timestamp, self.rules.now_micros);
        }
        let era =
            settings.and_then(|f| counted_era(f, commit_ts, |hlc_max| self.killed(timestamp, commit_ts, hlc_max)));
        if let Some(era) = era {
            eras.insert(era);
        }
        self.coordinate = Some(Coordinate {
            timestamp,
            commit_ts,
            eras,
        });
        verdict
    }

    fn verdict(
        &self,
        family: &FamilySettings,
        timestamp: i64,
        commit_ts: CommitTs,
        live: bool,
        before: Option<Coordinate>,
    ) -> Verdict {
        if expired_for_good(family, timestamp, self.rules.now_micros) {
            return Verdict::Drop;
        }
        let killed = self.killed(timestamp, commit_ts, u64::MAX);
        if !family.limits_versions() {
            let forget = before.is_some() || killed || !live;
            return if forget { Verdict::Drop } else { Verdict::Keep };
        }
        let era = family.era(commit_ts);
        let last = family.previous_limits.len();
        let beyond = (era..=last).any(|e| family.era_limit(e).is_some_and(|limit| self.counts[e] >= limit));
        let superseded = before.is_some_and(|c| c.eras.contains(era));
        let uncounted = family.era_limit(era).is_none() && self.killed(timestamp, commit_ts, family.era_until(era));
        if beyond || superseded || uncounted {
            Verdict::Drop
        } else if live && (killed || before.is_some()) {
            Verdict::Strip
        } else {
            Verdict::Keep
        }
    }

    /// A version was passed whose facts stand in these eras.
    fn count(&mut self, eras: Eras) {
        let schema = self.rules.schema.clone();
        let Some(family) = self.settings.and_then(|at| schema.as_ref()?.families.get(at)) else {
            return;
        };
        let mut carried = false;
        for era in 0..self.counts.len().min(family.previous_limits.len() + 1) {
            let here = eras.contains(era) || carried;
            carried = false;
            match family.era_limit(era) {
                Some(_) if here => self.counts[era] = self.counts[era].saturating_add(1),
                Some(_) => {}
                // An era without a limit leaves everything to the next one. That is sure once no tombstone of the era
                // can arrive any more, and all that did were seen.
                None => carried = here && self.rules.stable.is_some_and(|s| s.hlc >= family.era_until(era)),
            }
        }
    }

    fn killed(&self, timestamp: i64, commit_ts: CommitTs, hlc_max: u64) -> bool {
        [&self.row_cover, &self.family_cover, &self.column_cover]
            .iter()
            .any(|cover| cover.kills(timestamp, commit_ts, hlc_max))
    }

    fn alarm(&mut self, timestamp: i64, commit_ts: CommitTs) {
        if self.alarms.len() < ALARMS_MAX {
            let mut qualifier = Vec::new();
            key::unescape(&self.column, &mut qualifier);
            self.alarms
                .push(tied(&self.row, self.family, &qualifier, timestamp, commit_ts));
        }
    }
}

/// True if no reader anywhere, whatever its clock within the bounds of R8, can still see that version.
fn expired_for_good(family: &FamilySettings, timestamp: i64, now_micros: i64) -> bool {
    family.expired(timestamp, now_micros.saturating_sub(OFFSET_MICROS))
}
