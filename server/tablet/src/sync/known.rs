//! Decides whether a copied entry batch has anything that is new to this tablet.
//!
//! A resync sends a region's last writes back to that region. Those writes are in its change log already, so its
//! readers must not get a gap for them (INV-165). The origin of a write proves nothing, because a region that was
//! rolled back lacks some of its own writes. So the tablet looks the entries up.

use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, Scope, TableSchema, TimestampRange, TombstoneRef};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{Engine, EngineError};

/// A larger entry batch counts as new, because it is part of a whole table, and the lookups would slow its copy. A
/// second of writes from 2 million devices is at most 1 MiB for each of 12 tablets.
const BYTES_MAX: usize = 2 << 20;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Column {
    row: Bytes,
    family: FamilyId,
    qualifier: Bytes,
}

struct Version {
    timestamp: i64,
    commit_ts: CommitTs,
}

/// What a tablet has had.
pub(crate) struct Known<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) schema: &'a TableSchema,
    /// The tablet has had all of the sender's entries through this hlc.
    pub(crate) common_hlc: Hlc,
    pub(crate) now_micros: i64,
}

impl Known<'_> {
    /// True if importing the entry batch would not change what a read returns. Blocks.
    pub(crate) fn includes(&self, entry_batch: &EntryBatch) -> Result<bool, EngineError> {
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
        let mut columns: BTreeMap<Column, Vec<Version>> = BTreeMap::new();
        let add = |cell: CellRef<'_>| {
            if cell.commit_ts.hlc > self.common_hlc && !self.has_expired(&cell) {
                let column = Column {
                    row: Bytes::copy_from_slice(cell.row),
                    family: cell.family,
                    qualifier: Bytes::copy_from_slice(cell.qualifier),
                };
                columns.entry(column).or_default().push(Version {
                    timestamp: cell.timestamp,
                    commit_ts: cell.commit_ts,
                });
            }
        };
        let visited = entry_batch.visit_cells(|_| true, add);
        visited.map_err(|error| EngineError::Invalid(format!("a copied entry batch is malformed: {}", error.0)))?;
        for (column, versions) in &columns {
            if !self.has_versions(column, versions)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_expired(&self, cell: &CellRef<'_>) -> bool {
        let ttl = self.schema.family(cell.family).and_then(|family| family.ttl_micros);
        ttl.is_some_and(|ttl| cell.timestamp.saturating_add(ttl) <= self.now_micros)
    }

    fn has_tombstone(&self, tombstone: TombstoneRef<'_>) -> Result<bool, EngineError> {
        if tombstone.commit_ts.hlc <= self.common_hlc {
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
        Ok(stored.contains(&(tombstone.timestamps, tombstone.commit_ts)))
    }

    /// A version also counts if the tablet has overwritten or evicted it.
    fn has_versions(&self, column: &Column, versions: &[Version]) -> Result<bool, EngineError> {
        let limit = self.schema.family(column.family).and_then(|family| family.max_versions);
        let mut times = TimestampRange::ALL;
        if limit.is_none() {
            let all = versions.iter().map(|version| TimestampRange::one(version.timestamp));
            times = all.reduce(TimestampRange::hull).unwrap_or(times);
        }
        let stored = self
            .engine
            .stored_timestamps(&column.row, column.family, &column.qualifier, times)?;
        let is_known = |version: &Version| {
            let later = &stored[stored.partition_point(|it| *it < (version.timestamp, version.commit_ts))..];
            let is_stored = later.first().is_some_and(|it| it.0 == version.timestamp);
            is_stored || limit.is_some_and(|limit| later.chunk_by(|a, b| a.0 == b.0).count() >= limit as usize)
        };
        Ok(versions.iter().all(is_known))
    }
}
