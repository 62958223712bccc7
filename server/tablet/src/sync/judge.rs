//! Decides which copied cells must stay deleted although their tombstones have been purged here (INV-51).
//!
//! ```text
//! this tablet never had a link, or no purged delete may cover the cell    keep
//! this tablet stores it                                                   keep
//! it stores a newer cell there, may have had this one, and had a limit    delete: it could evict another cell
//! it stores a newer cell there                                            keep: no later delete was purged
//! it stores an older cell there, and never had this one                   keep, for the same reason
//! this tablet certainly had the cell                                      delete
//! it may have had the cell                                                delete and salvage
//! its region started a resync, and  neither sender nor writer is new     delete and salvage
//! the cell is a late write, and neither sender nor writer is new          delete and salvage
//! otherwise: the delete cannot have been meant for it                     keep
//! ```
//! An earlier TTL or version limit counts as a delete only in the region that started a resync, whose settings win.
//! A TTL counts only if that region is also the primary: any other may have been the last to raise it (INV-97).
//! An older cell proves nothing about one that the tablet may have had: a copy may have brought it after the purge.
//! A cell that a stored tombstone hides is not salvaged. The sender may have received a third region's cell during this
//! round, so such a cell is judged by this tablet's history with its writer too.
//!
//! A deleted cell is imported all the same, under a tombstone just above its commit timestamp. All regions then hold
//! the same entries, and no other write to the coordinate is hidden that the cell would not have overwritten.

use crate::sync::deletes::{Deletes, Kind};
use crate::sync::filter::CopyOrigin;
use crate::sync::state::{Received, SyncState};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{
    CellRef, CommitTs, FamilyId, Hlc, RegionId, ReplicationMode, Scope, TableSchema, TimestampRange, TombstoneRef,
    Writer,
};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{Engine, EngineError};
use tidemark_runtime::mutant;

/// The approximate size at which a [`Rejection`] is closed, so that it fits into a log entry.
const REJECTION_BYTES_MAX: usize = 1 << 20;
/// The size of a tombstone or cell beyond its row key, qualifier and value.
const ENTRY_BYTES: usize = 40;
/// How many suspect cells are looked up together.
const SUSPECTS_MAX: usize = 64 << 10;

/// Tombstones for some copied cells, and those of the cells that go to the salvage list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) tombstones: EntryBatch,
    pub(crate) salvage: EntryBatch,
}

/// The inputs of the decision. None changes during a round, except the time.
pub(crate) struct Judge<'a> {
    pub(crate) schema: &'a TableSchema,
    pub(crate) sync: &'a SyncState,
    pub(crate) purged: &'a Deletes,
    pub(crate) origin: CopyOrigin,
    pub(crate) now_micros: i64,
}

/// A cell that is rejected unless the tablet stores its coordinate.
struct Suspect {
    timestamp: i64,
    commit_ts: CommitTs,
    /// The tablet may have had the cell and deleted it.
    may_be_deleted: bool,
    /// The tablet may have had the cell under a version limit. The cells that evicted it may be rejected, and it would
    /// then take their place in the replay until it is overwritten (R11).
    may_evict: bool,
    /// The value, if the cell is to be salvaged.
    salvage: Option<Bytes>,
}

impl Suspect {
    /// Decides against the column's stored cells, which are sorted by timestamp and commit timestamp.
    fn is_rejected(&mut self, stored: &[(i64, CommitTs)]) -> bool {
        let through = &stored[..stored.partition_point(|(at, _)| *at <= self.timestamp)];
        match through.last().filter(|(at, _)| *at == self.timestamp) {
            None => true,
            Some((_, newest)) if *newest < self.commit_ts => self.may_be_deleted,
            Some(_) => {
                // An overwritten value is not lost.
                self.salvage = None;
                self.may_evict && through.binary_search(&(self.timestamp, self.commit_ts)).is_err()
            }
        }
    }
}

/// Suspects by row, family and qualifier.
type Suspects = BTreeMap<(Bytes, FamilyId, Bytes), Vec<Suspect>>;

impl Judge<'_> {
    /// Returns what to commit before the entry batch. The engine must have run its owed sweep. Blocks.
    pub(crate) fn rejections(
        &self,
        entry_batch: &EntryBatch,
        engine: &dyn Engine,
    ) -> Result<Vec<Rejection>, EngineError> {
        mutant!(PurgedDeleteForgotten => return Ok(Vec::new()));
        if !self.sync.relinked || self.purged.is_empty() {
            return Ok(Vec::new());
        }
        let (mut suspects, mut count) = (Suspects::new(), 0);
        let (mut out, mut looked_up) = (Rejections::default(), Ok(()));
        entry_batch.visit_tombstones(|tombstone| out.add_incoming(tombstone));
        let visit = |cell: CellRef<'_>| {
            let Some(suspect) = self.suspect(&cell).filter(|_| looked_up.is_ok()) else {
                return;
            };
            let [row, qualifier] = [cell.row, cell.qualifier].map(Bytes::copy_from_slice);
            suspects.entry((row, cell.family, qualifier)).or_default().push(suspect);
            count += 1;
            if count % SUSPECTS_MAX == 0 {
                looked_up = out.add_missing(std::mem::take(&mut suspects), engine);
            }
        };
        let visited = entry_batch.visit_cells(|row| self.purged.may_touch(row), visit);
        visited.map_err(|error| EngineError::Invalid(format!("a copied entry batch is malformed: {}", error.0)))?;
        looked_up?;
        out.add_missing(suspects, engine)?;
        out.close();
        Ok(out.closed)
    }

    fn suspect(&self, cell: &CellRef<'_>) -> Option<Suspect> {
        let family = self.schema.family(cell.family)?;
        let cause = self.purged.cause(cell)?;
        let is_coordinator = self.schema.sync.is_some_and(|round| round.coordinator);
        let is_primary =
            |writer: &Writer| writer.mode == ReplicationMode::ActivePassive && writer.owner == self.schema.region;
        let counts = match cause {
            Kind::Delete => true,
            Kind::Limit => is_coordinator,
            Kind::Expiry => is_coordinator && self.schema.writer.as_ref().is_some_and(is_primary),
        };
        if !counts || family.expired(cell.timestamp, self.now_micros) {
            return None;
        }
        let CommitTs { epoch, hlc, region } = cell.commit_ts;
        let writer = if mutant!(RelayedCellTrusted) {
            self.origin.region
        } else {
            region
        };
        let received = self.sync.peer(writer).received;
        let may_have_had = region == self.schema.region || received.may_include(hlc);
        let is_first_link = received == Received::NoLink && self.schema.peers.contains(&writer);
        // R21: a late write is below every delete since the failover, whichever region has started the round.
        let is_late = self
            .schema
            .writer
            .as_ref()
            .is_some_and(|owner| epoch < owner.late_below);
        let is_strict = self.origin.relinked && (is_coordinator || is_late) && !is_first_link;
        let salvage = match cause {
            _ if may_have_had && hlc <= self.shared_through_hlc(writer) => None,
            // An unseen cell is merely evicted again, or fits under the new limit.
            Kind::Limit if !may_have_had => return None,
            _ if is_strict || may_have_had => Some(Bytes::copy_from_slice(cell.value)),
            _ => return None,
        };
        Some(Suspect {
            timestamp: cell.timestamp,
            commit_ts: cell.commit_ts,
            may_be_deleted: may_have_had && cause == Kind::Delete,
            may_evict: may_have_had && self.purged.is_limited(cell.family),
            salvage,
        })
    }

    /// This tablet has had every cell of `writer` through this hlc that the sender can hold.
    fn shared_through_hlc(&self, writer: RegionId) -> Hlc {
        let is_relayed = writer != self.origin.region && writer != self.schema.region;
        let sources = if is_relayed {
            &self.schema.peers[..]
        } else {
            &[self.origin.region]
        };
        let common = sources.iter().map(|peer| self.sync.peer(*peer).common.hlc());
        // While all links are intact, a sender whose purge horizon is behind ours has nothing below ours that we never
        // had. It reports 0 if it has lost its link with a third region, which this tablet cannot see.
        let is_intact = self.sync.was_in_step && (self.schema.peers.len() == 1 || self.origin.common_hlc > Hlc::MIN);
        common.fold(if is_intact { Hlc::MAX } else { self.origin.common_hlc }, Hlc::min)
    }
}

/// Tombstones of single versions are kept apart, because earlier rejections may have left very many.
struct ColumnTombstones {
    points: BTreeSet<(i64, CommitTs)>,
    ranges: Vec<(TimestampRange, CommitTs)>,
}

impl ColumnTombstones {
    fn hide(&self, cell: &Suspect) -> bool {
        let later = (cell.timestamp, successor(cell.commit_ts))..=(cell.timestamp, CommitTs::MAX);
        let covers = |(times, commit_ts): &(TimestampRange, CommitTs)| {
            times.contains(cell.timestamp) && *commit_ts > cell.commit_ts
        };
        self.points.range(later).next().is_some() || self.ranges.iter().any(covers)
    }
}

#[derive(Default)]
struct Rejections {
    /// The entry batch's own tombstones, which the engine does not have yet. Those over row ranges are under the empty
    /// key.
    incoming: BTreeMap<Bytes, Vec<(Bytes, OwnedScope, TimestampRange, CommitTs)>>,
    closed: Vec<Rejection>,
    tombstones: Vec<RowEntry>,
    salvage: Vec<RowEntry>,
    bytes: usize,
}

impl Rejections {
    fn add_incoming(&mut self, tombstone: TombstoneRef<'_>) {
        let row = Bytes::copy_from_slice(tombstone.row);
        let key = match tombstone.scope {
            Scope::RowRange { .. } => Bytes::new(),
            _ => row.clone(),
        };
        let owned = (
            row,
            tombstone.scope.to_owned(),
            tombstone.timestamps,
            tombstone.commit_ts,
        );
        self.incoming.entry(key).or_default().push(owned);
    }

    /// The stored and incoming tombstones of a column.
    fn tombstones_of(
        &self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        engine: &dyn Engine,
    ) -> Result<ColumnTombstones, EngineError> {
        let mut all = engine.column_tombstones(row, family, qualifier)?;
        let incoming = [row, &[]].into_iter().filter_map(|key| self.incoming.get(key));
        for &(ref start, ref scope, timestamps, commit_ts) in incoming.flatten() {
            let tombstone = TombstoneRef {
                row: start,
                scope: scope.borrow(),
                timestamps,
                commit_ts,
            };
            if tombstone.covers(row, family, qualifier, timestamps.from) {
                all.push((timestamps, commit_ts));
            }
        }
        let (points, ranges): (Vec<_>, Vec<_>) = all.into_iter().partition(|(times, _)| times.from == times.to);
        let points = points
            .into_iter()
            .map(|(times, commit_ts)| (times.to, commit_ts))
            .collect();
        Ok(ColumnTombstones { points, ranges })
    }

    fn add_missing(&mut self, suspects: Suspects, engine: &dyn Engine) -> Result<(), EngineError> {
        for ((row, family, qualifier), mut cells) in suspects {
            let timestamps = || cells.iter().map(|cell| cell.timestamp);
            let times = TimestampRange {
                from: timestamps().min().unwrap_or(0),
                to: timestamps().max().unwrap_or(0),
            };
            let stored = engine.stored_timestamps(&row, family, &qualifier, times)?;
            cells.retain_mut(|cell| cell.is_rejected(&stored));
            if cells.iter().any(|cell| cell.salvage.is_some()) {
                let tombstones = self.tombstones_of(&row, family, &qualifier, engine)?;
                cells
                    .iter_mut()
                    .filter(|cell| tombstones.hide(cell))
                    .for_each(|cell| cell.salvage = None);
            }
            cells
                .into_iter()
                .for_each(|cell| self.add(&row, family, &qualifier, cell));
        }
        Ok(())
    }

    fn add(&mut self, row: &Bytes, family: FamilyId, qualifier: &Bytes, cell: Suspect) {
        let (timestamp, commit_ts) = (cell.timestamp, cell.commit_ts);
        let entry_bytes = row.len() + qualifier.len() + ENTRY_BYTES;
        self.bytes += entry_bytes;
        self.tombstones.push(RowEntry::Tombstone {
            row: row.clone(),
            scope: OwnedScope::Column {
                family,
                qualifier: qualifier.clone(),
            },
            timestamps: TimestampRange {
                from: timestamp,
                to: timestamp,
            },
            commit_ts: successor(commit_ts),
        });
        if let Some(value) = cell.salvage {
            self.bytes += entry_bytes + value.len();
            self.salvage.push(RowEntry::Cell {
                row: row.clone(),
                family,
                qualifier: qualifier.clone(),
                timestamp,
                commit_ts,
                value,
            });
        }
        if self.bytes >= REJECTION_BYTES_MAX {
            self.close();
        }
    }

    fn close(&mut self) {
        if std::mem::take(&mut self.bytes) > 0 {
            self.closed.push(Rejection {
                tombstones: EntryBatch::from_entries(&std::mem::take(&mut self.tombstones)),
                salvage: EntryBatch::from_entries(&std::mem::take(&mut self.salvage)),
            });
        }
    }
}

/// The next greater commit timestamp.
pub(super) fn successor(commit_ts: CommitTs) -> CommitTs {
    let (region, carry) = commit_ts.region.0.overflowing_add(1);
    CommitTs {
        hlc: commit_ts.hlc + u64::from(carry),
        region: RegionId(region),
        ..commit_ts
    }
}
