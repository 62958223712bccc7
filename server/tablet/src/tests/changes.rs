//! The change log and its readers (INV-153).

use super::remote_support::*;
use super::support::*;
use crate::changes::reader::LogView;
use crate::changes::record::Record;
use crate::command::operation::{discard, import, load, trim_changes, write};
use crate::peer::batch::RemoteBatch;
use crate::sync::filter::CopyOrigin;
use crate::sync::judge::Judge;
use crate::sync::known::Known;
use crate::{ChangePage, ChangePosition, ChangeRead, ChangeToken};
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{
    BatchBuilder, ClusterVersion, CommitTs, Hlc, RegionId, RowRange, SyncRound, TabletId, TimestampRange,
};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{Changes, Maintenance, RowReader};
use tidemark_runtime::RngSource;

fn logging(region: RegionId, peers: &[RegionId]) -> Replica {
    let mut replica = Replica::new();
    let mut schema = schema(1, peers, &["f"]);
    schema.region = region;
    schema.changes_ms = NonZeroU64::new(60_000);
    schema.versions.local = ClusterVersion::BOUNDED_HEALS;
    schema.versions.shared = ClusterVersion::BOUNDED_HEALS;
    replica.set_schema(schema);
    replica
}

fn alter(replica: &mut Replica, change: impl FnOnce(&mut tidemark_base::TableSchema)) {
    let mut schema = (*shared_schema(replica)).clone();
    schema.revision += 1;
    change(&mut schema);
    replica.set_schema(schema);
}

fn read(replica: &Replica, position: &ChangePosition, heals_gaps: bool) -> ChangePage {
    let state = replica.state.publish(0);
    let view = LogView::of(
        TabletId(1),
        &replica.state.range,
        &state,
        replica.state.sync.clone(),
        &shared_schema(replica),
    )
    .unwrap();
    let read = ChangeRead {
        heals_gaps,
        is_log_only: false,
    };
    let page = view.read(&replica.engine, position.clone(), read, &|| true);
    page.unwrap()
}

fn rows_of(page: &ChangePage) -> Vec<String> {
    let mut keys = Vec::new();
    for logged in &page.logged {
        let all = Vec::from_iter(logged.batch.rows());
        keys.extend(logged.rows.iter().map(|(index, _)| all[*index].key().to_vec()));
    }
    if let Some(snapshot) = &page.snapshot {
        let add = |cell: tidemark_base::CellRef<'_>| {
            if snapshot.is_due(cell.commit_ts) {
                keys.push(cell.row.to_vec());
            }
        };
        snapshot.entries.visit_cells(|_| true, add).unwrap();
    }
    keys.into_iter().map(|key| String::from_utf8(key).unwrap()).collect()
}

fn from_start() -> ChangePosition {
    ChangePosition::after(RowRange::all(), Hlc::MIN)
}

/// Trims the first record, and lets the engine forget it.
fn trim_one(replica: &mut Replica) {
    let next = replica.state.changes.as_ref().unwrap().trimmed.seq + 1;
    if let Some(stored) = replica.engine.changes(next, 0).unwrap().first() {
        let mark = Record::decode(&stored.bytes).unwrap().mark;
        replica.apply(trim_changes::encode(mark, Hlc::MIN)).unwrap();
        tidemark_engine::Engine::flush(&replica.engine).unwrap();
        replica.engine.drop_changes(next, true).unwrap();
    }
}

/// Two regions that write, and deliver each other's writes in any order.
struct Regions {
    random: RngSource,
    replicas: [Replica; 2],
    sent: [u64; 2],
    /// With the index of the receiver.
    network: Vec<(usize, RemoteBatch)>,
    written: BTreeSet<String>,
}

impl Regions {
    fn pick(&self, count: usize) -> usize {
        self.random.range(0..count as u64) as usize
    }

    fn write(&mut self, at: usize, step: u64) {
        let row = format!("r{step}");
        let batch = puts(&[(&row, "f", "v")]);
        let first = CommitTs {
            region: [LOCAL, REMOTE][at],
            ..commit_ts(60 * step)
        };
        self.replicas[at]
            .apply(write::encode(&[(first, batch.clone())]))
            .unwrap();
        self.sent[at] += 1;
        let mut shipped = message(self.sent[at], batch);
        shipped.stream.region = first.region;
        shipped.closed_hlc = first.hlc;
        shipped.parts[0].first = first;
        self.network.push((1 - at, shipped));
        self.written.insert(row);
    }

    fn deliver(&mut self) {
        if !self.network.is_empty() {
            let (to, shipped) = self.network.swap_remove(self.pick(self.network.len()));
            deliver_batch(&mut self.replicas[to], &shipped).unwrap();
        }
    }
}

/// Returns whether the reader has met a gap.
fn follow_two_regions(seed: u64, trims: bool, heals_gaps: bool) -> bool {
    let mut regions = Regions {
        random: RngSource::from_seed(seed),
        replicas: [logging(LOCAL, &[REMOTE]), logging(REMOTE, &[LOCAL])],
        sent: [0; 2],
        network: Vec::new(),
        written: BTreeSet::new(),
    };
    let (mut position, mut seen, mut has_gap) = (from_start(), BTreeSet::new(), false);
    let mut read_in = |replica: &Replica| {
        let page = read(replica, &position, heals_gaps);
        seen.extend(rows_of(&page));
        has_gap |= page.gap.is_some();
        position = ChangePosition::decode(&page.position.encode()).unwrap();
    };
    for step in 1..60 {
        let at = regions.pick(2);
        match regions.pick(12) {
            0..4 => regions.write(at, step),
            4..7 => regions.deliver(),
            7..9 => read_in(&regions.replicas[at]),
            9 => regions.replicas[at].crash(),
            _ if trims => trim_one(&mut regions.replicas[at]),
            _ => {}
        }
    }
    while !regions.network.is_empty() {
        regions.deliver();
    }
    read_in(&regions.replicas[regions.pick(2)]);
    assert!(trims || !has_gap, "seed {seed}: a gap, although nothing was trimmed");
    let missed = Vec::from_iter(regions.written.difference(&seen));
    let is_excused = has_gap && !heals_gaps;
    assert!(
        missed.is_empty() || is_excused,
        "INV-153, seed {seed}: missed {missed:?}"
    );
    has_gap
}

#[test]
fn a_reader_that_changes_region_gets_every_change_or_a_gap() {
    let mut gaps = 0;
    for seed in 0..300 {
        follow_two_regions(seed, false, false);
        follow_two_regions(seed, true, true);
        gaps += u32::from(follow_two_regions(seed, true, false));
    }
    assert!((30..270).contains(&gaps), "{gaps} of 300 readers had a gap");
}

#[test]
fn a_position_continues_exactly_also_inside_a_record() {
    let mut replica = logging(LOCAL, &[]);
    let mut builder = BatchBuilder::new();
    let keys = Vec::from_iter((0..30).map(|n| format!("r{n:02}")));
    for key in &keys {
        builder.begin_row(key.as_bytes()).unwrap();
        builder.put(family("f"), b"q", NOW, &[7; 100_000]).unwrap();
        builder.end_row().unwrap();
    }
    replica.write(1, builder.finish().unwrap());
    let mut pages = vec![read(&replica, &from_start(), false)];
    while let Some(last) = pages.last().filter(|page| page.has_more) {
        pages.push(read(&replica, &last.position, false));
    }
    assert_eq!(pages.len(), 3);
    assert_eq!(Vec::from_iter(pages.iter().flat_map(rows_of)), keys);
    let right = from_start().within(&RowRange::prefix(b"r2"));
    assert_eq!(rows_of(&read(&replica, &right, false)), keys[20..]);
}

#[test]
fn writes_while_the_log_was_off_are_a_gap() {
    let mut replica = logging(LOCAL, &[]);
    replica.write(1, puts(&[("a", "f", "1")]));
    let position = read(&replica, &from_start(), false).position;
    alter(&mut replica, |schema| schema.changes_ms = None);
    replica.write(2, puts(&[("b", "f", "2")]));
    assert!(replica.engine.changes(2, usize::MAX).unwrap().is_empty());
    alter(&mut replica, |schema| schema.changes_ms = NonZeroU64::new(1_000));
    replica.write(3, puts(&[("c", "f", "3")]));

    let refused = read(&replica, &position, false);
    assert!(refused.gap.is_some() && rows_of(&refused).is_empty());
    assert!(read(&replica, &refused.position, false).gap.is_some());
    let later = ChangePosition::after(RowRange::all(), commit_ts(2).hlc);
    assert_eq!(rows_of(&read(&replica, &later, false)), ["c"]);
    let healed = read(&replica, &position, true);
    assert_eq!(rows_of(&healed), ["c", "b"]);
    assert!(!healed.has_more && healed.snapshot.unwrap().may_lack_deletes);
}

fn delete_row(row: &str) -> tidemark_base::PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row.as_bytes()).unwrap();
    builder.delete(tidemark_base::Scope::Row, TimestampRange::ALL).unwrap();
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

/// A reader has "a". The log then loses "b" and the batch `second`, and keeps "d".
fn heal_after(replica: &mut Replica, second: tidemark_base::PackedBatch) -> ChangePage {
    replica.write(10, puts(&[("a", "f", "1")]));
    let position = read(replica, &from_start(), false).position;
    replica.write(20, puts(&[("b", "f", "2")]));
    replica.write(30, second);
    replica.write(40, puts(&[("d", "f", "4")]));
    (0..3).for_each(|_| trim_one(replica));
    read(replica, &position, true)
}

#[test]
fn a_heal_sends_only_what_the_log_has_lost() {
    let healed = heal_after(&mut logging(LOCAL, &[]), puts(&[("c", "f", "3")]));
    assert_eq!(rows_of(&healed), ["d", "b", "c"]);
    assert!(!healed.snapshot.unwrap().may_lack_deletes);
}

#[test]
fn a_heal_reports_a_delete_unless_the_history_has_kept_it() {
    let healed = heal_after(&mut logging(LOCAL, &[]), delete_row("a"));
    assert!(healed.snapshot.unwrap().may_lack_deletes);

    let mut replica = logging(LOCAL, &[]);
    alter(&mut replica, |schema| schema.history_ms = NonZeroU64::new(60_000));
    let snapshot = heal_after(&mut replica, delete_row("a")).snapshot.unwrap();
    let mut deleted = Vec::new();
    snapshot.entries.visit_tombstones(|it| deleted.push(it.row.to_vec()));
    assert!(!snapshot.may_lack_deletes && deleted == [b"a"]);
}

/// INV-118: a node of 0.2.0 ends a snapshot with `heals_gap` by hiding the puts that the snapshot has not repeated.
#[test]
fn a_heal_sends_all_cells_until_every_region_is_finalized() {
    let mut replica = logging(LOCAL, &[]);
    alter(&mut replica, |schema| schema.versions.shared = ClusterVersion::CHANGES);
    let healed = heal_after(&mut replica, puts(&[("c", "f", "3")]));
    assert_eq!(rows_of(&healed), ["d", "a", "b", "c", "d"]);
    let record: tidemark_records::ChangePosition = tidemark_records::decode(&healed.position.encode()).unwrap();
    assert!(record.settled_hlc == 0 && record.copied.is_empty() && record.heal.is_none());
}

fn start_round(replica: &mut Replica) {
    alter(replica, |schema| {
        schema.peers = vec![REMOTE];
        schema.sync = Some(SyncRound {
            id: 1,
            coordinator: false,
            keeps_history: false,
        });
    });
}

fn copy_into(replica: &mut Replica, step: u64, entries: &[RowEntry]) {
    let entries = EntryBatch::from_entries(entries);
    let state = replica.state.clone();
    if let Some(sweep) = state.sync.owed_sweep(state.apply_state.purge_horizon) {
        replica.engine.settle(sweep.id, sweep.horizon).unwrap();
    }
    let judge = Judge {
        schema: state.schema.as_ref().unwrap(),
        sync: &state.sync,
        purged: &state.purged_deletes,
        origin: CopyOrigin {
            round: 1,
            region: REMOTE,
            common_hlc: Hlc::MIN,
            relinked: state.sync.relinked,
        },
        now_micros: NOW,
    };
    let rejections = judge.rejections(&entries, &replica.engine).unwrap();
    let known = Known {
        engine: &replica.engine,
        judge: &judge,
        should_continue: &|| true,
    };
    let is_known = known.includes(&entries, &rejections).unwrap();
    let copied = import::Copied { round: 1, is_known };
    let mut imports = Vec::new();
    for rejection in rejections {
        imports.push((import::Source::Rejection(copied), rejection.tombstones));
    }
    imports.push((import::Source::Copy(copied), entries));
    for (step, (source, entries)) in (step..).zip(imports) {
        let command = import::Import {
            commit_ts: commit_ts(step),
            source,
            entries,
            salvage: EntryBatch::default(),
        };
        replica.apply(import::encode(&command)).unwrap();
    }
}

/// Ends the link and starts a round over a new one. The purge horizon passes every entry in between.
fn relink(replica: &mut Replica) {
    alter(replica, |schema| schema.peers.clear());
    replica.write(100, puts(&[("apart", "f", "1")]));
    start_round(replica);
}

/// INV-165. The peer has frozen at an earlier purge horizon, so it sends back what this tablet has purged.
#[test]
fn a_copy_of_purged_deletes_and_their_cells_is_no_gap() {
    for has_cell in [false, true] {
        let mut replica = logging(LOCAL, &[REMOTE]);
        replica.write(10, puts(&[("a", "f", "1")]));
        if has_cell {
            replica.write(15, puts(&[("b", "f", "1")]));
        }
        replica.write(20, delete_row("b"));
        let mut range_delete = BatchBuilder::new();
        let rows = RowRange::prefix(b"z");
        range_delete.push_range_delete(&rows, TimestampRange::ALL).unwrap();
        replica.write(30, range_delete.finish().unwrap());
        let shipped = replica.engine.entries().unwrap();
        let position = read(&replica, &from_start(), false).position;
        relink(&mut replica);
        copy_into(&mut replica, 110, &shipped);
        alter(&mut replica, |schema| schema.sync = None);
        assert_eq!(replica.view().len(), 2);
        assert_eq!(read(&replica, &position, false).gap, None, "has_cell: {has_cell}");
    }
}

/// The region has lost its delete at 20 in a rollback. The summary of its purged deletes at 10 and 30 seems to have it.
#[test]
fn a_copied_delete_that_hides_a_cell_is_a_gap_among_purged_deletes() {
    let mut before_rollback = Replica::with(&[], &["f"]);
    before_rollback.write(20, delete_row("a"));
    let mut replica = logging(LOCAL, &[REMOTE]);
    replica.write(10, delete_row("a"));
    replica.write(15, puts(&[("a", "f", "1")]));
    let mut of_older_cells = BatchBuilder::new();
    of_older_cells.begin_row(b"a").unwrap();
    let older = TimestampRange::one(NOW - 1);
    of_older_cells.delete(tidemark_base::Scope::Row, older).unwrap();
    of_older_cells.end_row().unwrap();
    replica.write(30, of_older_cells.finish().unwrap());
    let position = read(&replica, &from_start(), false).position;
    relink(&mut replica);
    copy_into(&mut replica, 110, &before_rollback.engine.entries().unwrap());
    alter(&mut replica, |schema| schema.sync = None);
    assert_eq!(replica.view().len(), 1);
    assert!(read(&replica, &position, false).gap.is_some());
}

#[test]
fn a_copied_cell_is_a_gap_if_only_a_deleted_version_would_evict_it() {
    let mut replica = logging(LOCAL, &[REMOTE]);
    alter(&mut replica, |schema| schema.families[0].max_versions = Some(1));
    start_round(&mut replica);
    replica.write(10, puts(&[("a", "f", "1")]));
    replica.write(20, delete_row("a"));
    let position = read(&replica, &from_start(), false).position;
    let older = RowEntry::Cell {
        row: "a".into(),
        family: family("f"),
        qualifier: "q".into(),
        timestamp: NOW - 1,
        commit_ts: CommitTs {
            region: REMOTE,
            ..commit_ts(25)
        },
        value: "2".into(),
    };
    copy_into(&mut replica, 30, &[older]);
    alter(&mut replica, |schema| schema.sync = None);
    assert_eq!(replica.view().len(), 1);
    assert!(read(&replica, &position, false).gap.is_some());
}

/// INV-165. The region's own write at 15 is one that it has lost in a rollback, so the reader's frontier has passed it.
#[test]
fn a_copy_is_a_gap_only_if_it_brings_something_new() {
    let mut before_rollback = Replica::with(&[], &["f"]);
    before_rollback.write(15, puts(&[("lost", "f", "1")]));
    let mut replica = logging(LOCAL, &[REMOTE]);
    replica.write(10, puts(&[("a", "f", "1")]));
    replica.write(20, delete_row("b"));
    let position = read(&replica, &from_start(), false).position;
    start_round(&mut replica);
    let own = replica.content().row_entries;
    copy_into(&mut replica, 30, &own);
    assert_eq!(read(&replica, &position, false).gap, None);

    copy_into(&mut replica, 40, &before_rollback.content().row_entries);
    alter(&mut replica, |schema| schema.sync = None);
    assert!(read(&replica, &position, false).gap.is_some());
    assert!(rows_of(&read(&replica, &position, true)).contains(&"lost".to_owned()));
    (0..3).for_each(|_| trim_one(&mut replica));
    assert!(rows_of(&read(&replica, &position, true)).contains(&"lost".to_owned()));
}

#[test]
fn the_heal_of_a_new_link_has_the_peers_old_cells_and_not_the_readers_own() {
    let mut peer = Replica::with(&[], &["f"]);
    let first = CommitTs {
        region: REMOTE,
        ..commit_ts(5)
    };
    peer.apply(write::encode(&[(first, puts(&[("theirs", "f", "1")]))]))
        .unwrap();
    let mut replica = logging(LOCAL, &[]);
    replica.write(10, puts(&[("ours", "f", "1")]));
    let position = read(&replica, &from_start(), false).position;
    start_round(&mut replica);
    copy_into(&mut replica, 30, &peer.content().row_entries);
    alter(&mut replica, |schema| schema.sync = None);
    assert_eq!(rows_of(&read(&replica, &position, true)), ["theirs"]);
}

/// Rows that fill a page of a snapshot each, and several pages of the log.
fn large_rows(prefix: &str) -> tidemark_base::PackedBatch {
    let mut builder = BatchBuilder::new();
    for number in 0..12 {
        builder.begin_row(format!("{prefix}{number:02}").as_bytes()).unwrap();
        builder.put(family("f"), b"q", NOW, &[7; 140_000]).unwrap();
        builder.end_row().unwrap();
    }
    builder.finish().unwrap()
}

fn read_to_end(replica: &Replica, position: &ChangePosition) -> Vec<ChangePage> {
    let mut pages = vec![read(replica, position, true)];
    while let Some(last) = pages.last().filter(|page| page.has_more) {
        pages.push(read(replica, &last.position, true));
    }
    pages
}

/// INV-164
#[test]
fn a_snapshot_waits_for_the_log_and_a_backfill_ignores_it() {
    let mut replica = logging(LOCAL, &[]);
    replica.write(1, puts(&[("a", "f", "1")]));
    let following = read(&replica, &ChangePosition::at_end(RowRange::all(), true), true).position;
    let backfill = |timestamps| ChangePosition::backfill(RowRange::prefix(b"a"), timestamps);
    let of_now = read(&replica, &backfill(TimestampRange::one(NOW)), true).position;
    replica.write(2, large_rows("r"));
    let behind = read(&replica, &following, true);
    assert!(behind.is_behind && behind.snapshot.is_none());
    let rows = |position| Vec::from_iter(read_to_end(&replica, position).iter().flat_map(rows_of));
    assert_eq!(rows(&of_now), ["a"]);
    assert!(rows(&backfill(TimestampRange::one(NOW - 1))).is_empty());
}

#[test]
fn a_snapshot_continues_in_another_region_and_after_a_gap() {
    let mut replicas = [logging(LOCAL, &[REMOTE]), logging(REMOTE, &[LOCAL])];
    let mut shipped = message(1, large_rows("r"));
    shipped.closed_hlc = shipped.parts[0].first.hlc + 12;
    let write = write::encode(&[(shipped.parts[0].first, large_rows("r"))]);
    replicas[1].apply(write).unwrap();
    deliver_batch(&mut replicas[0], &shipped).unwrap();
    let mut position = ChangePosition::at_end(RowRange::all(), true);
    let mut rows = Vec::new();
    for step in 0..40 {
        // The reader changes its region every two pages, until it meets the gap.
        let replica = &mut replicas[step.min(8) / 2 % 2];
        if step == 8 {
            replica.write(60_000, puts(&[("a", "f", "1")]));
            (0..2).for_each(|_| trim_one(replica));
        }
        let page = read(replica, &position, true);
        rows.extend(rows_of(&page));
        position = ChangePosition::decode(&page.position.encode()).unwrap();
    }
    assert!(!position.has_snapshot());
    rows.sort();
    let expected = ["a".to_owned()].into_iter().chain((0..12).map(|n| format!("r{n:02}")));
    assert_eq!(rows, Vec::from_iter(expected));
}

#[test]
fn loaded_cells_are_a_gap_of_their_timestamps() {
    let mut source = Replica::with(&[], &["f"]);
    source.write(1, puts(&[("old", "f", "1")]));
    let cells: Vec<RowEntry> = source.content().row_entries;
    let mut replica = logging(LOCAL, &[]);
    replica.write(2, puts(&[("a", "f", "1")]));
    let command = load::Load {
        commit_ts: commit_ts(3),
        cells: EntryBatch::from_entries(&cells),
    };
    replica.apply(load::encode(&command)).unwrap();
    let page = read(&replica, &from_start(), false);
    assert_eq!(rows_of(&page), ["a"]);
    assert_eq!(page.gap.unwrap().timestamps, TimestampRange::one(NOW));
    assert_eq!(rows_of(&read(&replica, &page.position, true)), ["a", "old"]);
}

#[test]
fn quarantined_rows_are_logged_once_applied_or_become_a_gap() {
    let mut replica = logging(LOCAL, &[REMOTE]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1"), ("b", "g", "2")]))).unwrap();
    deliver_batch(&mut replica, &message(2, puts(&[("c", "h", "3")]))).unwrap();
    let first = read(&replica, &from_start(), false);
    assert_eq!(rows_of(&first), ["a"]);
    alter(&mut replica, |it| it.families = schema(0, &[], &["f", "g"]).families);
    let second = read(&replica, &first.position, false);
    assert_eq!(rows_of(&second), ["b"]);
    replica.apply(discard::encode(REMOTE, &[(STREAM, 2)])).unwrap();
    assert!(read(&replica, &second.position, false).gap.is_some());
}

/// A new link's stream starts after the writes that the copy is still to bring.
#[test]
fn the_frontier_and_snapshots_wait_for_a_sync_round() {
    let mut replica = logging(LOCAL, &[]);
    start_round(&mut replica);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1")]))).unwrap();
    let opened = read(&replica, &ChangePosition::at_end(RowRange::all(), true), true);
    let during = read(&replica, &opened.position, true);
    assert!(during.snapshot.is_none() && !during.has_more && during.position.has_snapshot());
    assert_eq!(during.complete_through, Hlc::MIN);
    alter(&mut replica, |schema| schema.sync = None);
    let after = read(&replica, &during.position, true);
    assert_eq!(rows_of(&after), ["a"]);
    assert!(after.complete_through > Hlc::MIN && !after.snapshot.unwrap().may_lack_deletes);
}

#[test]
fn a_damaged_or_overlapping_token_is_refused() {
    let token = |prefixes: [&[u8]; 2]| ChangeToken {
        history: "h".to_owned(),
        positions: prefixes.map(|it| from_start().within(&RowRange::prefix(it))).into(),
    };
    let bytes = token([b"a", b"b"]).encode();
    assert_eq!(ChangeToken::decode(&bytes), Ok(token([b"a", b"b"])));
    for at in 0..bytes.len() {
        let mut damaged = bytes.to_vec();
        damaged[at] ^= 1;
        assert!(ChangeToken::decode(&damaged).is_err() && ChangeToken::decode(&bytes[..at]).is_err());
    }
    assert!(ChangeToken::decode(&token([b"a", b"ab"]).encode()).is_err());
}
