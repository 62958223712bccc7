//! Decides whether a copied entry batch has anything that is new to this tablet.
//!
//! A resync sends a region's last writes back to that region. Those writes are in its change log already, so its
//! readers must not get a gap for them (INV-165). The origin of a write proves nothing, because a region that was
//! rolled back lacks some of its own writes. So the tablet looks the entries up.
//!
//! The lookup alone is not enough. Each region freezes at its own purge horizon, so the sender may still hold a delete,
//! and the cells under it, that this tablet has purged. Those count as known if the summary of purged deletes accounts
//! for them. That summary may report a delete that never happened, so they must also leave every stored cell alone.

use crate::sync::deletes::rows_of;
use crate::sync::judge::{Judge, Rejection, successor};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, Scope, TimestampRange, TombstoneRef};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{CancelCheck, Engine, EngineError, EntrySpec};

/// A larger entry batch counts as new, because it is part of a whole table, and the lookups would slow its copy. A
/// second of writes from 2 million devices is at most 1 MiB for each of 12 tablets.
const BYTES_MAX: usize = 2 << 20;
/// The size of a step in the search for cells under a tombstone.
const PAGE_BYTES: usize = 256 << 10;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Column {
    row: Bytes,
    family: FamilyId,
    qualifier: Bytes,
}

impl Column {
    fn new(row: &[u8], family: FamilyId, qualifier: &[u8]) -> Column {
        Column {
            row: Bytes::copy_from_slice(row),
            family,
            qualifier: Bytes::copy_from_slice(qualifier),
        }
    }
}

struct Version {
    timestamp: i64,
    commit_ts: CommitTs,
    /// The tablet may have had the cell, and imports it under a tombstone so that it stays deleted.
    stays_deleted: bool,
}

/// What a tablet has had.
pub(crate) struct Known<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) judge: &'a Judge<'a>,
    pub(crate) should_continue: CancelCheck<'a>,
}

impl Known<'_> {
    /// True if importing the entry batch with its `rejections` would not change what a read returns. Blocks.
    pub(crate) fn includes(&self, entry_batch: &EntryBatch, rejections: &[Rejection]) -> Result<bool, EngineError> {
        if entry_batch.bytes().len() > BYTES_MAX {
            return Ok(false);
        }
        let mut has_tombstones = Ok(true);
        entry_batch.visit_tombstones(|tombstone| {
            if matches!(has_tombstones, Ok(true)) {
                has_tombstones = self.has_tombstone(tombstone);
            }
        });
        if !has_tombstones? {
            return Ok(false);
        }
        let rejected = rejected_versions(rejections);
        let had_through_hlc = self.had_through_hlc();
        let mut columns: BTreeMap<Column, Vec<Version>> = BTreeMap::new();
        let add = |cell: CellRef<'_>| {
            if cell.commit_ts.hlc > had_through_hlc && !self.has_expired(&cell) {
                let column = Column::new(cell.row, cell.family, cell.qualifier);
                let rejection = (cell.timestamp, successor(cell.commit_ts));
                let is_rejected = rejected.get(&column).is_some_and(|all| all.contains(&rejection));
                columns.entry(column).or_default().push(Version {
                    timestamp: cell.timestamp,
                    commit_ts: cell.commit_ts,
                    stays_deleted: is_rejected && self.may_have_had(cell.commit_ts),
                });
            }
        };
        visit_cells(entry_batch, add)?;
        for (column, versions) in &columns {
            if !self.has_versions(column, versions)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The tablet has had all of the sender's entries through this hlc.
    fn had_through_hlc(&self) -> Hlc {
        let origin = self.judge.origin;
        origin.common_hlc.min(self.judge.sync.peer(origin.region).common.hlc())
    }

    fn may_have_had(&self, commit_ts: CommitTs) -> bool {
        let received = self.judge.sync.peer(commit_ts.region).received;
        commit_ts.region == self.judge.schema.region || received.may_include(commit_ts.hlc)
    }

    fn has_expired(&self, cell: &CellRef<'_>) -> bool {
        let family = self.judge.schema.family(cell.family);
        let ttl = family.and_then(|family| family.ttl_micros);
        ttl.is_some_and(|ttl| cell.timestamp.saturating_add(ttl) <= self.judge.now_micros)
    }

    fn has_tombstone(&self, tombstone: TombstoneRef<'_>) -> Result<bool, EngineError> {
        if tombstone.commit_ts.hlc <= self.had_through_hlc() {
            return Ok(true);
        }
        let mut family = FamilyId(1);
        let mut qualifier: &[u8] = &[];
        match tombstone.scope {
            // A raised TTL has written this tombstone, and readers never get those.
            Scope::RowRange { family: Some(_), .. } => return Ok(true),
            Scope::RowRange { family: None, .. } | Scope::Row => {}
            Scope::Family { family: only } => family = only,
            Scope::Column {
                family: only,
                qualifier: name,
            } => {
                family = only;
                qualifier = name;
            }
        }
        let stored = self.engine.column_tombstones(tombstone.row, family, qualifier)?;
        if stored.contains(&(tombstone.timestamps, tombstone.commit_ts)) {
            return Ok(true);
        }
        let may_be_purged = self.may_have_had(tombstone.commit_ts) && self.judge.purged.may_include(&tombstone);
        Ok(may_be_purged && !self.hides_stored_cell(&tombstone)?)
    }

    /// The sweep that purges a tombstone also removes the cells under it. If there is one, the tombstone is new.
    fn hides_stored_cell(&self, tombstone: &TombstoneRef<'_>) -> Result<bool, EngineError> {
        let spec = EntrySpec {
            rows: rows_of(tombstone),
            times: tombstone.timestamps,
            after_hlc: Hlc::MIN,
            whole_row: &|_| true,
            // A delete hides the cells of earlier epochs whatever their hlc.
            through_hlc: Hlc::MAX,
            bytes_target: PAGE_BYTES,
            bytes_max: PAGE_BYTES,
            blocks_bytes: 0,
        };
        let mut cursor = Some(Bytes::new());
        while let Some(at) = cursor {
            let page = self.engine.read_entries(&spec, &at, self.should_continue)?;
            let mut hides = false;
            visit_cells(&page.entry_batch, |cell| hides |= tombstone.shadows(&cell))?;
            if hides {
                return Ok(true);
            }
            cursor = page.next;
        }
        Ok(false)
    }

    /// A version also counts if the tablet has overwritten, evicted or deleted it.
    fn has_versions(&self, column: &Column, versions: &[Version]) -> Result<bool, EngineError> {
        let family = self.judge.schema.family(column.family);
        let limit = family.and_then(|family| family.max_versions);
        // A cell that stays deleted still takes part in the replay, under the limit of its time (R11).
        let had_limit = || self.engine.limits().iter().any(|it| it.family == column.family);
        let may_evict = limit.is_some() || (versions.iter().any(|version| version.stays_deleted) && had_limit());
        let mut times = TimestampRange::ALL;
        if !may_evict {
            let all = versions.iter().map(|version| TimestampRange::one(version.timestamp));
            times = all.reduce(TimestampRange::hull).unwrap_or(times);
        }
        let stored = self
            .engine
            .stored_timestamps(&column.row, column.family, &column.qualifier, times)?;
        for version in versions {
            let later = &stored[stored.partition_point(|it| *it < (version.timestamp, version.commit_ts))..];
            let is_stored = later.first().is_some_and(|it| it.0 == version.timestamp);
            let displaces = |it: &(i64, CommitTs)| it.1 < version.commit_ts && (may_evict || it.0 == version.timestamp);
            let is_known = is_stored
                || (version.stays_deleted && !stored.iter().any(displaces))
                || self.is_evicted_by(column, later, limit)?;
            if !is_known {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// True if the `later` versions fill the column. A deleted one proves nothing, because it has freed its slot.
    fn is_evicted_by(
        &self,
        column: &Column,
        later: &[(i64, CommitTs)],
        limit: Option<u32>,
    ) -> Result<bool, EngineError> {
        if limit.is_none_or(|limit| later.chunk_by(|a, b| a.0 == b.0).count() < limit as usize) {
            return Ok(false);
        }
        let Column { row, family, qualifier } = column;
        let tombstones = self.engine.column_tombstones(row, *family, qualifier)?;
        let is_deleted = |version: &(i64, CommitTs)| {
            let mut newer = tombstones.iter().filter(|(_, commit_ts)| *commit_ts > version.1);
            newer.any(|(times, _)| times.contains(version.0))
        };
        Ok(!later.iter().any(is_deleted))
    }
}

/// The timestamp and commit timestamp of each rejection's tombstones, by column.
fn rejected_versions(rejections: &[Rejection]) -> BTreeMap<Column, BTreeSet<(i64, CommitTs)>> {
    let mut rejected: BTreeMap<Column, BTreeSet<(i64, CommitTs)>> = BTreeMap::new();
    for rejection in rejections {
        rejection.tombstones.visit_tombstones(|tombstone| {
            if let Scope::Column { family, qualifier } = tombstone.scope {
                let column = Column::new(tombstone.row, family, qualifier);
                let version = (tombstone.timestamps.from, tombstone.commit_ts);
                rejected.entry(column).or_default().insert(version);
            }
        });
    }
    rejected
}

fn visit_cells(entry_batch: &EntryBatch, each: impl FnMut(CellRef<'_>)) -> Result<(), EngineError> {
    let visited = entry_batch.visit_cells(|_| true, each);
    visited.map_err(|error| EngineError::Invalid(format!("an entry batch is malformed: {}", error.0)))
}
