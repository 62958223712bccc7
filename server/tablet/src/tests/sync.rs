//! Sync rounds between two tablets: the freeze (INV-48), the differential copy, and salvage (INV-51).

mod backups;
mod epochs;
mod healthy;

use super::remote_support::*;
use super::support::*;
use crate::command::operation::acknowledge_feed::{self, AcknowledgeFeed};
use crate::command::operation::import::{self, Import, Source};
use crate::command::operation::pin::{self, Pin};
use crate::command::operation::set_schema::{self, ChangeTime};
use crate::command::operation::{clear_salvage, closed_timestamp, write};
use crate::peer::batch::{RemoteBatch, RemotePart};
use crate::peer::cursor::StreamId;
use crate::peer::feed::FeedEntry;
use crate::state_keys::PREFIX_SALVAGE;
use crate::sync::filter::{CopyFilter, CopyOrigin};
use crate::sync::judge::Judge;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{
    BatchBuilder, CommitTs, Hlc, Reason, RegionId, RowRange, Scope, SyncRound, TableSchema, TimestampRange,
};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{Engine, EntrySpec, Feed, GcSafePoint, Maintenance, RowReader};

const EAST: usize = 0;
const WEST: usize = 1;
const REGIONS: [RegionId; 2] = [LOCAL, REMOTE];

/// One tablet in each of two regions. A cell's value is the step that wrote it.
struct Pair {
    sides: [Replica; 2],
    step: u64,
    /// The cells that copies have carried.
    copied: usize,
}

impl Pair {
    fn new() -> Pair {
        let mut pair = Pair {
            sides: [Replica::new(), Replica::new()],
            step: 0,
            copied: 0,
        };
        for side in [EAST, WEST] {
            let mut first = schema(1, &[], &["f"]);
            first.region = REGIONS[side];
            pair.sides[side].apply(set_schema::encode(&first, None)).unwrap();
        }
        pair
    }

    fn next(&mut self, side: usize) -> CommitTs {
        self.step += 1;
        CommitTs {
            epoch: self.sides[side].state.epoch(),
            region: REGIONS[side],
            ..commit_ts(self.step)
        }
    }

    fn alter(&mut self, side: usize, change: impl FnOnce(&mut TableSchema)) {
        let mut schema = TableSchema::clone(&shared_schema(&self.sides[side]));
        schema.revision += 1;
        change(&mut schema);
        let time = ChangeTime {
            commit_ts: self.next(side),
            expiry_micros: NOW,
        };
        self.sides[side].apply(set_schema::encode(&schema, Some(time))).unwrap();
    }

    fn mutate(&mut self, side: usize, row: &str, add: impl FnOnce(&mut BatchBuilder, u64)) -> u64 {
        let (first, mut builder) = (self.next(side), BatchBuilder::new());
        builder.begin_row(row.as_bytes()).unwrap();
        add(&mut builder, self.step);
        builder.end_row().unwrap();
        let command = write::encode(&[(first, builder.finish().unwrap())]);
        self.sides[side].apply(command).unwrap();
        self.step
    }

    fn put(&mut self, side: usize, row: &str, timestamp: i64) -> u64 {
        self.mutate(side, row, |batch, step| {
            batch.put(family("f"), b"q", timestamp, &step.to_be_bytes()).unwrap();
        })
    }

    fn delete(&mut self, side: usize, row: &str, from: i64, to: i64) -> u64 {
        self.mutate(side, row, |batch, _| {
            batch.delete(Scope::Row, TimestampRange { from, to }).unwrap()
        })
    }

    fn collect_garbage(&self, side: usize) {
        let Replica { engine, state, .. } = &self.sides[side];
        engine.flush().unwrap();
        let point = GcSafePoint {
            purge_horizon: state.apply_state.purge_horizon,
            now_micros: 0,
        };
        engine.collect_garbage(point).unwrap();
    }

    fn link(&self, side: usize) -> Option<u64> {
        shared_schema(&self.sides[side]).link(REGIONS[1 - side])
    }

    /// Closes a timestamp, delivers the feed of `from`, and acknowledges it.
    fn ship(&mut self, from: usize) {
        let (to, peer) = (1 - from, REGIONS[1 - from]);
        let (Some(ours), Some(theirs)) = (self.link(from), self.link(to)) else {
            return;
        };
        let closed = self.next(from);
        self.sides[from].apply(closed_timestamp::encode(closed)).unwrap();
        let start = self.sides[from].state.sync.peer(peer).feed_start;
        for record in self.sides[from].engine.feed(start, usize::MAX).unwrap() {
            let (seq, entry) = (record.seq, FeedEntry::decode(&record.bytes).unwrap());
            let mut batch = RemoteBatch {
                stream: StreamId {
                    region: REGIONS[from],
                    ..STREAM
                },
                link: theirs,
                first_seq: if seq == start { 1 } else { seq },
                closed_hlc: entry.last_commit_ts().hlc,
                closed_epoch: entry.last_commit_ts().epoch,
                ..message(seq, puts(&[("a", "f", "")]))
            };
            let part = batch.parts.remove(0);
            match entry {
                FeedEntry::Write { first, batch: rows, .. } => batch.parts.push(RemotePart {
                    first,
                    batch: rows,
                    ..part
                }),
                FeedEntry::Retention(change) => batch.retention.push((seq, change)),
                FeedEntry::Entries { entry_batch, .. } => batch.entries.push((seq, entry_batch)),
                FeedEntry::ClosedTimestamp { .. } => {}
            }
            deliver_batch(&mut self.sides[to], &batch).unwrap();
            let ack = AcknowledgeFeed {
                peer,
                link: ours,
                seq,
                quarantine: Default::default(),
            };
            self.sides[from].apply(acknowledge_feed::encode(&ack)).unwrap();
        }
    }

    fn unlink(&mut self, side: usize) {
        self.alter(side, |schema| schema.peers.clear());
    }

    /// Starts a round over a new link, and returns its ID.
    fn freeze(&mut self, coordinator: usize) -> u64 {
        let id = self.step + 1;
        for side in [coordinator, 1 - coordinator] {
            self.alter(side, |schema| {
                schema.peers = vec![REGIONS[1 - side]];
                schema.links.insert(REGIONS[1 - side], schema.revision);
                let coordinator = side == coordinator;
                schema.sync = Some(SyncRound {
                    id,
                    coordinator,
                    keeps_history: false,
                });
            });
        }
        id
    }

    fn import(&mut self, side: usize, source: Source, entries: EntryBatch, salvage: EntryBatch) -> Option<Reason> {
        let command = import::encode(&Import {
            commit_ts: self.next(side),
            source,
            entries,
            salvage,
        });
        self.sides[side].apply(command).err().map(|error| error.reason())
    }

    fn copy(&mut self, round: u64, from: usize) {
        let to = 1 - from;
        for Replica { engine, state, .. } in &self.sides {
            if let Some(sweep) = state.sync.owed_sweep(state.apply_state.purge_horizon) {
                engine.settle(sweep.id, sweep.horizon).unwrap();
            }
        }
        let (sender, target) = (self.sides[from].state.clone(), self.sides[to].state.clone());
        let origin = CopyOrigin {
            round,
            region: REGIONS[from],
            common_hlc: sender.sync.peer(REGIONS[to]).common.hlc(),
            relinked: sender.sync.relinked,
        };
        let common_hlc = origin.common_hlc.min(target.sync.peer(origin.region).common.hlc());
        let filter = CopyFilter::new(common_hlc, &target.purged_deletes);
        let spec = EntrySpec {
            rows: RowRange::all(),
            times: TimestampRange::ALL,
            after_hlc: filter.after_hlc,
            whole_row: &filter.whole_rows(self.sides[from].engine.limits()),
            through_hlc: sender.sync.in_round(round).unwrap().frozen_hlc,
            bytes_target: 100,
            bytes_max: 100,
            blocks_bytes: 0,
        };
        let judge = Judge {
            schema: target.schema.as_ref().unwrap(),
            sync: &target.sync,
            purged: &target.purged_deletes,
            origin,
            now_micros: 0,
        };
        let mut cursor = Some(bytes::Bytes::new());
        while let Some(at) = cursor {
            let page = self.sides[from].engine.read_entries(&spec, &at, &|| true).unwrap();
            page.entry_batch.visit_cells(|_| true, |_| self.copied += 1).unwrap();
            for rejected in judge.rejections(&page.entry_batch, &self.sides[to].engine).unwrap() {
                let source = Source::Rejection(copied(round));
                assert_eq!(self.import(to, source, rejected.tombstones, rejected.salvage), None);
            }
            assert_eq!(
                self.import(to, Source::Copy(copied(round)), page.entry_batch, EntryBatch::default()),
                None
            );
            cursor = page.next;
        }
    }

    /// Copies in both directions and ends the round.
    fn finish(&mut self, round: u64, first: usize) {
        for side in [first, 1 - first] {
            self.copy(round, side);
        }
        for side in [EAST, WEST] {
            self.ship(side);
        }
        for side in [EAST, WEST] {
            self.alter(side, |schema| schema.sync = None);
        }
    }

    fn sync(&mut self, coordinator: usize) {
        let round = self.freeze(coordinator);
        self.finish(round, coordinator);
    }

    fn visible(&self, side: usize) -> BTreeSet<u64> {
        self.sides[side].view().iter().map(|cell| step_of(&cell.4)).collect()
    }

    fn salvaged(&self, side: usize) -> BTreeSet<u64> {
        let mut steps = BTreeSet::new();
        for (_, entry_batch) in self.sides[side]
            .engine
            .state_scan(PREFIX_SALVAGE, b"", usize::MAX)
            .unwrap()
        {
            let each = |cell: tidemark_base::CellRef<'_>| _ = steps.insert(step_of(cell.value));
            EntryBatch::decode(entry_batch)
                .unwrap()
                .visit_cells(|_| true, each)
                .unwrap();
        }
        steps
    }

    fn assert_visible(&self, steps: &[u64]) {
        let steps: BTreeSet<u64> = steps.iter().copied().collect();
        assert_eq!(
            [self.visible(EAST), self.visible(WEST)],
            [steps.clone(), steps],
            "the visible cells of east and west"
        );
    }
}

fn step_of(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().unwrap())
}

/// INV-48: the result must not depend on whether this replica had purged its tombstone.
#[test]
fn a_first_link_merges_everything_whatever_was_purged() {
    for collects in [false, true] {
        let mut pair = Pair::new();
        let theirs = pair.put(WEST, "a", 1);
        pair.put(EAST, "a", 2);
        pair.delete(EAST, "a", 0, 9);
        if collects {
            pair.collect_garbage(EAST);
        }
        let round = pair.freeze(EAST);
        assert_eq!(pair.sides[EAST].state.apply_state.purge_horizon, CommitTs::MIN);
        // Like a follower, east is given the entry batch before its own sweep has run.
        let entry_batch = EntryBatch::from_entries(&pair.sides[WEST].engine.entries().unwrap());
        assert_eq!(
            pair.import(EAST, Source::Copy(copied(round)), entry_batch, EntryBatch::default()),
            None
        );
        pair.assert_visible(&[theirs]);
        pair.sides[EAST].crash();
        pair.finish(round, EAST);
        pair.assert_visible(&[theirs]);
    }
}

/// INV-51: an idle link may end before any of its records has arrived.
#[test]
fn a_link_that_carried_nothing_still_counts_as_an_earlier_link() {
    let mut pair = Pair::new();
    pair.freeze(EAST);
    for side in [EAST, WEST] {
        pair.alter(side, |schema| schema.sync = None);
        pair.unlink(side);
    }
    pair.put(WEST, "a", 1);
    pair.delete(EAST, "a", 0, 9);
    pair.collect_garbage(EAST);
    let round = pair.freeze(EAST);
    pair.finish(round, EAST);
    pair.assert_visible(&[]);
    assert_eq!(pair.sides[EAST].state.sync.salvage.cells, 1);
}

#[test]
fn a_delete_that_overtakes_its_copied_cell_is_not_purged() {
    let mut pair = Pair::new();
    pair.put(EAST, "a", 1);
    let round = pair.freeze(EAST);
    let entry_batch = EntryBatch::from_entries(&pair.sides[EAST].engine.entries().unwrap());
    pair.delete(EAST, "a", 0, 9);
    for side in [EAST, WEST, EAST, WEST] {
        pair.ship(side);
    }
    pair.collect_garbage(WEST);
    assert_eq!(
        pair.import(
            WEST,
            Source::Copy(copied(round)),
            entry_batch.clone(),
            EntryBatch::default()
        ),
        None
    );
    pair.assert_visible(&[]);
    pair.finish(round, EAST);
    let late = pair.import(WEST, Source::Copy(copied(round)), entry_batch, EntryBatch::default());
    assert_eq!(late, Some(Reason::SyncPending));
}

/// INV-51: west imports north's cell during the round and copies it on, below the time that east and west share.
#[test]
fn a_relayed_cell_is_judged_by_the_history_with_its_writer() {
    const NORTH: RegionId = RegionId(77);
    for had_it in [false, true] {
        let mut pair = Pair::new();
        let cell = EntryBatch::from_entries(&[RowEntry::Cell {
            row: "a".into(),
            family: family("f"),
            qualifier: "q".into(),
            timestamp: 1,
            commit_ts: CommitTs {
                region: NORTH,
                ..pair.next(WEST)
            },
            value: "north".into(),
        }]);
        let round = pair.freeze(EAST);
        if had_it {
            pair.import(EAST, Source::Copy(copied(round)), cell.clone(), EntryBatch::default());
        }
        pair.finish(round, EAST);
        pair.delete(EAST, "a", 0, 9);
        for side in [EAST, WEST, EAST, WEST] {
            pair.ship(side);
        }
        pair.collect_garbage(EAST);
        let (id, coordinator) = (pair.step + 1, true);
        pair.alter(EAST, |schema| {
            schema.peers.push(NORTH);
            schema.links.insert(NORTH, schema.revision);
            schema.sync = Some(SyncRound {
                id,
                coordinator,
                keeps_history: false,
            });
        });
        let Replica { engine, state, .. } = &pair.sides[EAST];
        let judge = Judge {
            schema: state.schema.as_ref().unwrap(),
            sync: &state.sync,
            purged: &state.purged_deletes,
            origin: CopyOrigin {
                round: id,
                region: REMOTE,
                common_hlc: Hlc::MAX,
                relinked: true,
            },
            now_micros: 0,
        };
        let rejections = judge.rejections(&cell, engine).unwrap();
        let salvaged = rejections.iter().any(|rejection| !rejection.salvage.is_empty());
        assert_eq!(
            (!rejections.is_empty(), salvaged),
            (had_it, had_it),
            "rejected and salvaged"
        );
    }
}

/// INV-51: with three regions, one copy can bring an unseen older cell before another brings the deleted one back.
#[test]
fn an_older_cell_from_another_copy_does_not_revive_a_deleted_one() {
    let mut pair = Pair::new();
    pair.sync(EAST);
    let older = EntryBatch::from_entries(&[RowEntry::Cell {
        row: "a".into(),
        family: family("f"),
        qualifier: "q".into(),
        timestamp: 1,
        commit_ts: CommitTs {
            region: RegionId(77),
            ..pair.next(WEST)
        },
        value: "north".into(),
    }]);
    pair.put(EAST, "a", 1);
    let deleted = EntryBatch::from_entries(&pair.sides[EAST].engine.entries().unwrap());
    pair.delete(EAST, "a", 0, 9);
    (0..6).for_each(|at| pair.ship(at % 2));
    pair.collect_garbage(EAST);
    let round = pair.freeze(EAST);
    pair.import(EAST, Source::Copy(copied(round)), older.clone(), EntryBatch::default());
    let Replica { engine, state, .. } = &pair.sides[EAST];
    let stored = engine.stored_timestamps(b"a", family("f"), b"q", TimestampRange::ALL);
    assert_eq!(stored.unwrap()[0].1.region, RegionId(77), "the deleted cell is purged");
    let judge = Judge {
        schema: state.schema.as_ref().unwrap(),
        sync: &state.sync,
        purged: &state.purged_deletes,
        origin: CopyOrigin {
            round,
            region: REMOTE,
            common_hlc: Hlc::MIN,
            relinked: true,
        },
        now_micros: 0,
    };
    assert_eq!(judge.rejections(&deleted, engine).unwrap().len(), 1);
    assert_eq!(judge.rejections(&older, engine).unwrap(), []);
}

#[test]
fn a_copy_leaves_writes_after_the_freeze_to_the_feed() {
    let mut pair = Pair::new();
    let before = pair.put(EAST, "a", 1);
    let round = pair.freeze(EAST);
    let after = pair.put(EAST, "a", 2);
    pair.copy(round, EAST);
    assert_eq!(pair.visible(WEST), [before].into());
    pair.finish(round, EAST);
    pair.assert_visible(&[before, after]);
}

/// INV-51.
#[test]
fn a_resync_keeps_deletes_merges_new_writes_and_salvages_the_rest() {
    let mut pair = Pair::new();
    let untouched: Vec<u64> = (0..20).map(|at| pair.put(EAST, "untouched", at)).collect();
    pair.put(EAST, "deleted in east", 1);
    pair.put(EAST, "deleted in west", 1);
    pair.sync(EAST);
    for side in [EAST, WEST] {
        pair.unlink(side);
    }
    let only_west = pair.put(WEST, "new", 1);
    let unordered = pair.put(WEST, "deleted in east", 2);
    let only_east = pair.put(EAST, "deleted in west", 2);
    pair.delete(EAST, "deleted in east", 0, 9);
    pair.delete(WEST, "deleted in west", 0, 9);
    let after_delete = pair.put(WEST, "deleted in east", 3);
    pair.collect_garbage(EAST);
    pair.copied = 0;
    pair.sync(EAST);
    pair.assert_visible(&[&untouched[..], &[only_west, only_east, after_delete]].concat());
    assert_eq!(
        [pair.salvaged(EAST), pair.salvaged(WEST)],
        [[unordered].into(), [].into()]
    );
    assert!(pair.copied < untouched.len(), "{} cells were copied", pair.copied);

    let east = &mut pair.sides[EAST];
    let state = east.state.clone();
    east.engine.flush().unwrap();
    east.crash();
    assert_eq!(east.state, state);
    let rejected = east.apply(clear_salvage::encode(0)).unwrap_err();
    assert_eq!(rejected.reason(), tidemark_base::Reason::OperationOutdated);
    assert_eq!(east.state.sync.salvage.cells, 1, "the operator has not seen it");
    for _retry in 0..2 {
        east.apply(clear_salvage::encode(1)).unwrap();
    }
    assert_eq!(pair.salvaged(EAST), [].into());
}

/// INV-51: the cell came with the copy, so no stream cursor shows that west has had it.
#[test]
fn a_cell_deleted_during_an_abandoned_round_does_not_return() {
    let mut pair = Pair::new();
    pair.put(EAST, "a", 1);
    let round = pair.freeze(EAST);
    pair.copy(round, EAST);
    pair.delete(WEST, "a", 0, 9);
    pair.alter(WEST, |schema| (schema.peers, schema.sync) = (Vec::new(), None));
    pair.sync(EAST);
    pair.assert_visible(&[]);
}

/// INV-51: west no longer knows that it had a link.
#[test]
fn a_region_restored_from_before_its_first_link_revives_nothing() {
    let mut pair = Pair::new();
    pair.put(WEST, "a", 1);
    let backup = pair.sides[WEST].log.clone();
    pair.sync(EAST);
    pair.unlink(EAST);
    pair.sides[WEST] = Replica::new();
    pair.sides[WEST].try_apply(backup).unwrap();
    let new = pair.put(WEST, "a", 2);
    pair.delete(EAST, "a", 0, 9);
    pair.sync(EAST);
    pair.assert_visible(&[new]);
}

/// INV-51: the coordinator's earlier settings count as deletes, and the peer's do not. A TTL counts only in
/// a primary (INV-97).
#[test]
fn a_resync_restores_evicted_and_expired_cells_only_in_the_peer() {
    for (changed, is_primary) in [(EAST, false), (EAST, true), (WEST, false)] {
        for (ttl_micros, max_versions) in [(Some(1_000), None), (None, Some(1))] {
            let survives = changed == WEST || ttl_micros.is_some() && !is_primary;
            let mut pair = Pair::new();
            for side in [EAST, WEST].into_iter().filter(|_| is_primary) {
                pair.alter(side, |schema| super::late::promoted(schema, REGIONS[EAST]));
            }
            let (old, new) = (pair.put(EAST, "a", 1), pair.put(EAST, "a", NOW));
            pair.sync(EAST);
            (0..4).for_each(|at| pair.ship(at % 2));
            [EAST, WEST].into_iter().for_each(|side| pair.unlink(side));
            for settings in [(ttl_micros, max_versions), (None, None)] {
                pair.alter(changed, |schema| {
                    (schema.families[0].ttl_micros, schema.families[0].max_versions) = settings;
                });
            }
            pair.sync(EAST);
            pair.assert_visible(&[old, new][usize::from(!survives)..]);
        }
    }
}

/// INV-51.
#[test]
fn a_cell_does_not_return_when_the_version_that_evicted_it_was_deleted() {
    let mut pair = Pair::new();
    for side in [EAST, WEST] {
        pair.alter(side, |schema| schema.families[0].max_versions = Some(1));
    }
    pair.put(EAST, "a", 1);
    pair.sync(EAST);
    [EAST, WEST].into_iter().for_each(|side| pair.unlink(side));
    pair.put(EAST, "a", 2);
    pair.delete(EAST, "a", 2, 2);
    pair.sync(WEST);
    pair.assert_visible(&[]);
}

/// INV-51.
#[test]
fn an_evicted_cell_that_was_overwritten_later_evicts_nothing() {
    let mut pair = Pair::new();
    for side in [EAST, WEST] {
        pair.alter(side, |schema| schema.families[0].max_versions = Some(1));
    }
    pair.sync(EAST);
    pair.put(EAST, "a", 5);
    pair.put(EAST, "a", 2);
    pair.ship(EAST);
    // West keeps its link, so it purges nothing.
    pair.unlink(EAST);
    pair.delete(EAST, "a", 5, 5);
    let oldest = pair.put(EAST, "a", 1);
    pair.alter(EAST, |schema| schema.families[0].max_versions = Some(2));
    let newest = pair.put(EAST, "a", 2);
    pair.sync(EAST);
    pair.assert_visible(&[oldest, newest]);
}

/// INV-51: east purges the overwritten version, which evicts the older cell under west's limit.
#[test]
fn a_limit_that_the_peer_had_for_a_while_evicts_in_both_regions() {
    let mut pair = Pair::new();
    let round = pair.freeze(EAST);
    pair.put(EAST, "b", 2);
    pair.delete(EAST, "a", 0, 0);
    pair.finish(round, EAST);
    pair.put(EAST, "b", 0);
    for limit in [Some(1), None] {
        pair.alter(WEST, |schema| schema.families[0].max_versions = limit);
    }
    pair.alter(EAST, |schema| (schema.peers, schema.sync) = (Vec::new(), None));
    let newest = pair.put(EAST, "b", 2);
    let round = pair.freeze(EAST);
    pair.finish(round, WEST);
    pair.assert_visible(&[newest]);
}

#[test]
fn a_cell_that_the_sender_has_deleted_is_not_salvaged() {
    let mut pair = Pair::new();
    pair.sync(EAST);
    pair.put(WEST, "a", 1);
    pair.delete(WEST, "a", 0, 9);
    pair.ship(WEST);
    pair.unlink(EAST);
    pair.sync(EAST);
    pair.assert_visible(&[]);
    assert_eq!(pair.salvaged(EAST), [].into());
}

/// INV-49: the third region was rolled back after a write that reached only west. East's watermarks have passed it.
#[test]
fn the_survivors_of_a_third_region_copy_everything() {
    let mut pair = Pair::new();
    pair.sync(EAST);
    let lost = RowEntry::Cell {
        row: "a".into(),
        family: family("f"),
        qualifier: "q".into(),
        timestamp: 1,
        commit_ts: commit_ts(1),
        value: 1u64.to_be_bytes().to_vec().into(),
    };
    let mut batch = pair.sides[WEST].engine.write_batch();
    batch.import(&EntryBatch::from_entries(&[lost]));
    batch.commit().unwrap();
    (0..4).for_each(|at| pair.ship(at % 2));
    for Replica { state, .. } in &mut pair.sides {
        Arc::make_mut(state.schema.as_mut().unwrap()).peers.push(RegionId(3));
    }
    pair.sync(EAST);
    pair.assert_visible(&[1]);
}

/// INV-52.
#[test]
fn a_repair_needs_a_pin_and_ships_to_the_peer() {
    let mut pair = Pair::new();
    pair.sync(EAST);
    let until_hlc = commit_ts(pair.step + 20).hlc;
    let commit_ts = pair.next(EAST);
    pair.sides[EAST]
        .apply(pin::encode(Pin { commit_ts, until_hlc }))
        .unwrap();
    let mut donor = Pair::new();
    let repaired = donor.put(WEST, "a", 1);
    let entry_batch = EntryBatch::from_entries(&donor.sides[WEST].engine.entries().unwrap());
    let source = Source::Repair {
        cut: commit_ts,
        pinned_until_hlc: until_hlc,
    };
    for side in [EAST, WEST, EAST, WEST] {
        pair.ship(side);
    }
    assert_eq!(
        pair.import(EAST, source, entry_batch.clone(), EntryBatch::default()),
        None
    );
    pair.ship(EAST);
    pair.assert_visible(&[repaired]);
    (0..20).for_each(|at| pair.ship(at % 2));
    assert!(pair.sides[EAST].state.apply_state.purge_horizon.hlc > until_hlc);
    assert_eq!(
        pair.import(EAST, source, entry_batch, EntryBatch::default()),
        Some(Reason::PinExpired)
    );
}

#[derive(Clone, Debug)]
enum Step {
    Put(&'static str, i64),
    Delete(&'static str, i64, i64),
    Limit(Option<u32>),
    Ship,
    CollectGarbage,
    Unlink,
    Freeze,
    Copy,
    Finish,
}

fn steps() -> impl Strategy<Value = Vec<(usize, Step)>> {
    let row = || prop::sample::select(vec!["a", "b"]);
    let step = prop_oneof![
        6 => (row(), 0..4i64).prop_map(|(row, at)| Step::Put(row, at)),
        3 => (row(), 0..4i64, 0..3i64).prop_map(|(row, from, length)| Step::Delete(row, from, from + length)),
        1 => prop::option::of(1..3u32).prop_map(Step::Limit),
        4 => Just(Step::Ship),
        2 => Just(Step::CollectGarbage),
        2 => Just(Step::Unlink),
        1 => Just(Step::Freeze),
        1 => Just(Step::Copy),
        2 => Just(Step::Finish),
    ];
    prop::collection::vec((0..2usize, step), 0..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// INV-51, over links that come and go. With version limits, only convergence is checked.
    #[test]
    fn regions_converge_and_nothing_returns_or_vanishes(steps in steps(), limits: bool) {
        let (mut pair, mut round) = (Pair::new(), None);
        let (mut written, mut superseded) = (Vec::new(), BTreeSet::new());
        let (mut seen, mut gone) = ([BTreeSet::new(), BTreeSet::new()], [BTreeSet::new(), BTreeSet::new()]);
        for (side, step) in steps.into_iter().chain([(EAST, Step::Freeze), (WEST, Step::Finish)]) {
            let mut supersede = |row, from, to| {
                let covered = written.iter().filter(|(_, r, at)| *r == row && (from..=to).contains(at));
                superseded.extend(covered.map(|(step, _, _): &(u64, &str, i64)| *step));
            };
            match step {
                Step::Put(row, at) => {
                    supersede(row, at, at);
                    written.push((pair.put(side, row, at), row, at));
                }
                Step::Delete(row, from, to) => {
                    supersede(row, from, to);
                    pair.delete(side, row, from, to);
                }
                Step::Limit(max) if limits => pair.alter(side, |schema| schema.families[0].max_versions = max),
                Step::Limit(_) => {}
                Step::Ship => pair.ship(side),
                Step::CollectGarbage => pair.collect_garbage(side),
                Step::Unlink => {
                    round = None;
                    pair.alter(side, |schema| (schema.peers, schema.sync) = (Vec::new(), None));
                }
                Step::Freeze => round = Some(pair.freeze(side)),
                Step::Copy => round.into_iter().for_each(|round| pair.copy(round, side)),
                Step::Finish => round.take().into_iter().for_each(|round| pair.finish(round, side)),
            }
            for side in [EAST, WEST].into_iter().filter(|_| !limits) {
                let visible = pair.visible(side);
                prop_assert!(visible.is_disjoint(&gone[side]), "a cell returned in region {side}");
                gone[side].extend(seen[side].difference(&visible));
                seen[side] = visible;
            }
        }
        let visible = pair.visible(EAST);
        prop_assert_eq!(&visible, &pair.visible(WEST));
        let reported: BTreeSet<u64> = pair.salvaged(EAST).union(&pair.salvaged(WEST)).copied().collect();
        for (step, ..) in written.iter().filter(|_| !limits) {
            prop_assert!([&visible, &superseded, &reported].iter().any(|set| set.contains(step)), "{step} vanished");
        }
    }
}

fn copied(round: u64) -> import::Copied {
    import::Copied { round, is_known: false }
}
