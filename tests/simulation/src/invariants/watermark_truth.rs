//! INV-40: the complete watermark is truthful. For each stream that a peer's replica knows, every local row entry of
//! the origin region in the stream's range, at or below the watermark, is present at the peer or was garbage there.
//! After a split, the entries of a stream's tablet are those of its descendants.
//!
//! ```text
//! three regions   east deletes a row that north wrote; west receives both and its GC purges both
//!                 north, cut off from east, still has its put; only east has the tombstone that makes it garbage
//! ```
//!
//! So the entry that hides a missing one is searched in all regions, in this check and the previous one. Older checks
//! do not count, because a tombstone that was purged too early would then excuse its own effect. The check is skipped
//! while a tablet is down or visible only through a lagging replica, which may still hold purged entries.

use super::{Invariant, Replica};
use crate::{retention, series, sync};
use anyhow::{Result, anyhow, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, FamilyId, RegionId, RowRange, TabletId, TombstoneRef};
use tidemark_catalog::CatalogView;
use tidemark_tablet::{ReplicationState, StreamId};

#[derive(Default)]
pub(super) struct WatermarkTruth {
    /// The tablets' entries at the previous check.
    before: Vec<RowEntry>,
    /// The greatest applied index seen for each tablet.
    furthest: BTreeMap<StreamId, Option<u64>>,
}

/// The parts of a replica that this invariant needs.
struct Seen {
    who: String,
    /// The tablet's ID as its peers know it.
    tablet: StreamId,
    table: String,
    range: RowRange,
    applied: Option<u64>,
    state: Arc<ReplicationState>,
    row_entries: Vec<RowEntry>,
}

impl Seen {
    /// A child keeps its sibling's rows until a compaction drops them.
    fn own_entries(&self) -> impl Iterator<Item = &RowEntry> {
        let is_own = |row_entry: &&RowEntry| rows(row_entry).overlaps(&self.range);
        self.row_entries.iter().filter(is_own)
    }
}

impl Invariant for WatermarkTruth {
    fn name(&self) -> &'static str {
        "watermark truth"
    }

    fn every(&self) -> u64 {
        50
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        let mut all = Vec::new();
        for replica in replicas {
            let region = RegionId(replica.site.region as u16 + 1);
            if replica.catalog.is_some() {
                self.expect(region, &replica.newest);
            }
            let Some(tablet) = replica.always_linked_tablet().filter(|_| !replica.is_retired()) else {
                continue;
            };
            all.push(Seen {
                who: replica.site.name.clone(),
                tablet: StreamId {
                    region,
                    tablet: tablet.descriptor().tablet.0,
                },
                table: tablet.descriptor().table_name.clone(),
                range: tablet.descriptor().range.clone(),
                applied: replica.applied.map(|applied| applied.index),
                state: tablet.replication_state(),
                row_entries: tablet.engine()?.entries().map_err(|e| anyhow!("{e}"))?,
            });
        }
        self.check_all(all)
    }
}

impl WatermarkTruth {
    /// Follows the region's splits: children must be visible from now on, and their parents need not be.
    fn expect(&mut self, region: RegionId, view: &CatalogView) {
        self.furthest
            .retain(|id, _| id.region != region || view.tablets.contains_key(&TabletId(id.tablet)));
        let synced = view.table(sync::TABLE).map(|table| table.id);
        for record in view.tablets.values().filter(|record| Some(record.table) != synced) {
            let tablet = record.id.0;
            self.furthest.entry(StreamId { region, tablet }).or_default();
        }
    }

    /// Applies the rule, and returns the number of entries checked.
    fn check_all(&mut self, all: Vec<Seen>) -> Result<u64> {
        let origins = origins(&all);
        for (tablet, n) in &origins {
            let furthest = self.furthest.entry(*tablet).or_default();
            *furthest = all[*n].applied.max(*furthest);
        }
        let shows_all = |(tablet, furthest): (&StreamId, &Option<u64>)| {
            origins.get(tablet).is_some_and(|n| all[*n].applied >= *furthest)
        };
        let compared = if self.furthest.iter().all(shows_all) {
            self.compare(&all, &origins)?
        } else {
            0
        };
        let origins: BTreeSet<usize> = origins.into_values().collect();
        let kept = all.into_iter().enumerate().filter(|(n, _)| origins.contains(n));
        self.before = kept.flat_map(|(_, seen)| seen.row_entries).collect();
        Ok(compared)
    }

    fn compare(&self, all: &[Seen], origins: &BTreeMap<StreamId, usize>) -> Result<u64> {
        let mut compared = 0;
        let now = origins.values().flat_map(|n| &all[*n].row_entries);
        let everywhere: Vec<&RowEntry> = now.chain(&self.before).collect();
        for seen in all.iter().filter(|seen| !seen.state.streams.is_empty()) {
            let known: BTreeSet<&RowEntry> = seen.row_entries.iter().collect();
            for (stream, at) in &seen.state.streams {
                let range = seen.range.intersect(&at.range);
                let is_origin = |origin: &&Seen| origin.tablet.region == stream.region && origin.table == seen.table;
                let tablets = origins.values().map(|n| &all[*n]).filter(is_origin);
                for row_entry in tablets.flat_map(Seen::own_entries) {
                    let commit_ts = commit_ts(row_entry);
                    if commit_ts.region != stream.region
                        || commit_ts.hlc > at.complete_hlc
                        || !rows(row_entry).overlaps(&range)
                    {
                        continue;
                    }
                    compared += 1;
                    ensure!(
                        known.contains(row_entry)
                            || may_be_purged(row_entry, everywhere.iter().copied().chain(&seen.row_entries)),
                        "{} {}: the stream of tablet {} of region {} is complete to {:?}, and {row_entry:?} is not there",
                        seen.who,
                        seen.tablet,
                        stream.tablet,
                        stream.region.0,
                        at.complete_hlc
                    );
                }
            }
        }
        Ok(compared)
    }
}

/// Picks each tablet's replica with the greatest applied index. The one with the most entries could be a lagging
/// replica that still holds garbage.
fn origins(all: &[Seen]) -> BTreeMap<StreamId, usize> {
    let mut origins = BTreeMap::new();
    for (n, seen) in all.iter().enumerate() {
        let most = origins.entry(seen.tablet).or_insert(n);
        if seen.applied > all[*most].applied {
            *most = n;
        }
    }
    origins
}

/// Whether GC may have purged the entry: it is no cell, or a cell that another entry hides. Cells that may have been
/// evicted or have expired are left to the oracle.
fn may_be_purged<'a>(row_entry: &RowEntry, mut all: impl Iterator<Item = &'a RowEntry>) -> bool {
    let RowEntry::Cell {
        row,
        family,
        qualifier,
        timestamp,
        commit_ts,
        ..
    } = row_entry
    else {
        return true;
    };
    let is_named = |name: &str| FamilyId::derive(name, 0) == *family;
    if [retention::VERSIONS, retention::EXPIRING].into_iter().any(is_named) || row == series::LATE_DEVICE {
        return true;
    }
    all.any(|other| match other {
        RowEntry::Limit(_) => false,
        RowEntry::Cell {
            row: r,
            family: f,
            qualifier: q,
            timestamp: v,
            commit_ts: s,
            ..
        } => (r, f, q, v) == (row, family, qualifier, timestamp) && s > commit_ts,
        RowEntry::Tombstone {
            row: first,
            scope,
            timestamps,
            commit_ts: s,
        } => {
            let tombstone = TombstoneRef {
                row: first,
                scope: scope.borrow(),
                timestamps: *timestamps,
                commit_ts: *s,
            };
            s > commit_ts && tombstone.covers(row, *family, qualifier, *timestamp)
        }
    })
}

fn commit_ts(row_entry: &RowEntry) -> CommitTs {
    match row_entry {
        RowEntry::Cell { commit_ts, .. } | RowEntry::Tombstone { commit_ts, .. } => *commit_ts,
        RowEntry::Limit(limit) => limit.commit_ts,
    }
}

fn rows(row_entry: &RowEntry) -> RowRange {
    match row_entry {
        RowEntry::Tombstone {
            row,
            scope: OwnedScope::RowRange { end, .. },
            ..
        } => RowRange {
            start: row.clone(),
            end: end.clone(),
        },
        RowEntry::Cell { row, .. } | RowEntry::Tombstone { row, .. } => RowRange::row(row),
        RowEntry::Limit(limit) => limit.rows.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilyId, Hlc, TimestampRange};
    use tidemark_tablet::StreamState;

    const ORIGIN: StreamId = StreamId {
        region: RegionId(1),
        tablet: 2,
    };

    fn at(hlc: u64, region: u16) -> CommitTs {
        CommitTs {
            epoch: 0,
            hlc: Hlc(hlc),
            region: RegionId(region),
        }
    }

    fn cell(row: &'static str, commit_ts: CommitTs) -> RowEntry {
        RowEntry::Cell {
            row: row.into(),
            family: FamilyId(1),
            qualifier: "q".into(),
            timestamp: 1,
            commit_ts,
            value: "v".into(),
        }
    }

    fn delete(row: &'static str, commit_ts: CommitTs) -> RowEntry {
        RowEntry::Tombstone {
            row: row.into(),
            scope: OwnedScope::Row,
            timestamps: TimestampRange::ALL,
            commit_ts,
        }
    }

    fn seen(who: &str, tablet: StreamId, applied: u64, row_entries: Vec<RowEntry>) -> Seen {
        Seen {
            who: who.to_owned(),
            tablet,
            table: "t".to_owned(),
            range: RowRange::all(),
            applied: Some(applied),
            state: Arc::default(),
            row_entries,
        }
    }

    fn origin(row_entries: Vec<RowEntry>) -> Seen {
        seen("e1", ORIGIN, 9, row_entries)
    }

    /// A peer whose complete watermark for the origin is HLC 5.
    fn peer(row_entries: Vec<RowEntry>) -> Seen {
        let (region, tablet) = (RegionId(2), 3);
        let stream = StreamState {
            range: RowRange::all(),
            contiguous_seq: 1,
            applied_hlc: Hlc(5),
            complete_hlc: Hlc(5),
            ahead: Vec::new(),
            quarantined_rows: 0,
            rows_applied: 1,
        };
        let state = ReplicationState {
            streams: BTreeMap::from([(ORIGIN, stream)]),
            ..ReplicationState::default()
        };
        Seen {
            state: Arc::new(state),
            ..seen("w1", StreamId { region, tablet }, 9, row_entries)
        }
    }

    #[test]
    fn what_is_complete_is_there_and_what_comes_later_may_be() {
        let row_entries = vec![cell("a", at(4, 1)), cell("b", at(5, 1)), cell("c", at(6, 1))];
        let there = row_entries[..2].to_vec();
        let result = WatermarkTruth::default().check_all(vec![origin(row_entries), peer(there)]);
        assert_eq!(result.unwrap(), 2);
    }

    #[test]
    fn a_row_entry_that_is_missing_is_found() {
        let row_entries = vec![cell("a", at(4, 1)), cell("b", at(5, 1))];
        let there = row_entries[..1].to_vec();
        // A lagging replica of the origin does not mask the missing entry.
        let late = seen("e2", ORIGIN, 3, Vec::new());
        let result = WatermarkTruth::default().check_all(vec![late, origin(row_entries), peer(there)]);
        let error = result.unwrap_err().to_string();
        assert!(error.contains("w1 r2/tablet-3: the stream of tablet 2"), "{error}");
        assert!(
            error.contains("is complete to 0.5, and") && error.contains("is not there"),
            "{error}"
        );
    }

    #[test]
    fn the_stream_of_a_parent_covers_the_entries_of_its_children() {
        let child = |tablet, start: &'static str, end: Option<&'static str>| Seen {
            range: RowRange {
                start: start.into(),
                end: end.map(Into::into),
            },
            ..seen(
                "e1",
                StreamId { tablet, ..ORIGIN },
                9,
                vec![cell("a", at(4, 1)), cell("c", at(5, 1))],
            )
        };
        let check = |there| {
            let all = vec![child(5, "", Some("b")), child(6, "b", None), peer(there)];
            WatermarkTruth::default().check_all(all)
        };
        assert_eq!(check(vec![cell("a", at(4, 1)), cell("c", at(5, 1))]).unwrap(), 2);
        assert!(check(vec![cell("a", at(4, 1))]).is_err());
    }

    #[test]
    fn garbage_may_be_missing() {
        let row_entries = || vec![cell("a", at(4, 1)), delete("a", at(3, 1))];
        for newer in [cell("a", at(7, 2)), delete("a", at(7, 2))] {
            let result = WatermarkTruth::default().check_all(vec![origin(row_entries()), peer(vec![newer])]);
            assert_eq!(result.unwrap(), 2);
        }
        // A tombstone for another row, or an older one, does not make it garbage.
        for other in [delete("b", at(7, 2)), delete("a", at(2, 2))] {
            let result = WatermarkTruth::default().check_all(vec![origin(row_entries()), peer(vec![other])]);
            assert!(result.is_err());
        }
    }

    #[test]
    fn the_check_is_skipped_while_a_tablet_is_down() {
        let mut invariant = WatermarkTruth::default();
        let third = StreamId {
            region: RegionId(3),
            tablet: 2,
        };
        let row_entries = || vec![cell("a", at(4, 1))];
        let with_third = |held| vec![origin(row_entries()), peer(Vec::new()), seen("n1", third, 1, held)];
        let newer = vec![cell("a", at(7, 3))];
        assert_eq!(invariant.check_all(with_third(newer)).unwrap(), 1);
        // Entries from the previous check count, but older ones do not.
        assert_eq!(invariant.check_all(with_third(Vec::new())).unwrap(), 1);
        let without = vec![origin(row_entries()), peer(Vec::new())];
        assert_eq!(invariant.check_all(without).unwrap(), 0);
        assert!(invariant.check_all(with_third(Vec::new())).is_err());
    }

    /// Regression: only a lagging replica of the origin was up, and it still held deleted entries.
    #[test]
    fn the_check_is_skipped_for_a_lagging_replica() {
        let mut invariant = WatermarkTruth::default();
        let late = || seen("e2", ORIGIN, 3, vec![cell("a", at(4, 1))]);
        assert!(
            WatermarkTruth::default()
                .check_all(vec![late(), peer(Vec::new())])
                .is_err()
        );
        invariant.check_all(vec![origin(Vec::new()), peer(Vec::new())]).unwrap();
        for _ in 0..2 {
            assert_eq!(invariant.check_all(vec![late(), peer(Vec::new())]).unwrap(), 0);
        }
    }
}
