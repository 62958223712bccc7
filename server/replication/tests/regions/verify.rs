//! Verification and repair (R25, INV-52). Differences are planted in the engines, behind the feed's back.

use crate::support::{Region, cell, east_and_west, tablet_settings, until, until_equal};
use bytes::Bytes;
use prost::Message;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::schema::{Layout, ReplicationMode};
use tidemark_base::{
    BatchBuilder, CellRef, CommitTs, FamilyId, Hlc, PackedBatch, Reason, RegionId, RowRange, Scope, TimestampRange,
};
use tidemark_catalog::{Command, FamilySpec, RequestId};
use tidemark_proto::replication::{ListPosition, VerifyToken};
use tidemark_replication::verify::DifferenceKind::{self, Changed, Extra, Missing, Rewritten, Unreadable};
use tidemark_replication::verify::{VerifyPage, VerifyRequest};
use tidemark_runtime::RngSource;

const TABLE: &str = "t";
const SERIES: Layout = Layout::Series {
    block_micros: 3_600_000_000,
};
/// Below every commit timestamp that a tablet assigns.
const OLD: CommitTs = CommitTs {
    epoch: 0,
    hlc: Hlc::from_ms(1),
    region: RegionId(9),
};

/// Creates the table with the families `m` and `one`, which keeps one version.
async fn create(region: &Region, layout: Layout, splits: &[&str]) {
    let family = |name, max_versions| FamilySpec {
        layout: Some(layout),
        max_versions,
        ..FamilySpec::new(name)
    };
    let create = Command::CreateTable {
        request_id: RequestId::random(&RngSource::from_seed(77)),
        name: TABLE.to_owned(),
        families: vec![family("m", None), family("one", Some(1))],
        split_at: splits
            .iter()
            .map(|row| Bytes::copy_from_slice(row.as_bytes()))
            .collect(),
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    };
    region.catalog.execute(create).await.unwrap();
    region.table_ready(TABLE).await;
}

async fn link(from: &Region, to: &Region, all: &[&Region]) {
    from.replicator.enable(TABLE, &to.name).await.unwrap();
    let is_done = |region: &&Region| region.view().table(TABLE).unwrap().unfinished_round().is_none();
    until("the sync round has ended", || all.iter().all(is_done)).await;
}

/// Links two regions with different layouts and splits.
async fn link_tables(east: &Region, west: &Region) {
    create(east, Layout::Cells, &["g", "p"]).await;
    create(west, SERIES, &["k"]).await;
    link(east, west, &[east, west]).await;
}

fn plant(region: &Region, row: &str, family: &str, timestamp: i64, value: &str, commit_ts: CommitTs) {
    let mut tablets = region.tablets(TABLE).into_iter();
    let tablet = tablets.find(|tablet| tablet.descriptor().range.contains(row.as_bytes()));
    let engine = tablet.unwrap().engine().unwrap();
    let mut batch = engine.write_batch();
    batch.put_cell(CellRef {
        row: row.as_bytes(),
        family: FamilyId::derive(family, 0),
        qualifier: b"q",
        timestamp,
        commit_ts,
        value: value.as_bytes(),
    });
    batch.commit().unwrap();
}

fn row_with(row: &str, mutate: impl FnOnce(&mut BatchBuilder)) -> PackedBatch {
    let mut batch = BatchBuilder::new();
    batch.begin_row(row.as_bytes()).unwrap();
    mutate(&mut batch);
    batch.end_row().unwrap();
    batch.finish().unwrap()
}

fn request(repair_from: Option<&str>) -> VerifyRequest {
    VerifyRequest {
        table: TABLE.to_owned(),
        peer: "west".to_owned(),
        repair_from: repair_from.map(str::to_owned),
        limit: 100,
        ..VerifyRequest::default()
    }
}

/// Returns the last page, with the differences of all pages.
async fn run(region: &Region, mut request: VerifyRequest) -> VerifyPage {
    let mut differences = Vec::new();
    loop {
        let mut page = region.replicator.verify(&request).await.unwrap();
        differences.append(&mut page.differences);
        match page.next {
            Some(next) => request.resume = next,
            None => return VerifyPage { differences, ..page },
        }
    }
}

fn found(page: &VerifyPage) -> Vec<(&str, i64, DifferenceKind)> {
    let all = page.differences.iter();
    let mut found: Vec<_> = all
        .map(|d| (str::from_utf8(&d.row).unwrap(), d.timestamps.to, d.kind))
        .collect();
    found.sort();
    found
}

fn value(region: &Region, row: &str) -> Option<String> {
    let mut cells = region.cells(TABLE).into_iter();
    let (_, value) = cells.find(|(coordinate, _)| coordinate.0 == row.as_bytes())?;
    String::from_utf8(value).ok()
}

/// The run has divided the rows by the old tablets when it waits for its cut.
#[tokio::test(start_paused = true)]
async fn a_run_compares_every_cell_once_across_splits() {
    let (wires, east, west) = east_and_west(9).await;
    link_tables(&east, &west).await;
    for row in ["a", "d", "r", "z"] {
        east.put(TABLE, row, "m", "same").await;
    }
    until_equal(TABLE, &[&east, &west]).await;
    plant(&east, "e", "m", 1, "only here", OLD);
    let (back, calls) = (wires.wire("west", "east"), wires.wire("east", "west"));
    back.hold.store(true, Ordering::Relaxed);
    let splitting = async {
        until("the run has begun", || calls.verify_calls.load(Ordering::Relaxed) >= 2).await;
        tokio::join!(east.split(TABLE, "c"), west.split(TABLE, "t"));
        back.hold.store(false, Ordering::Relaxed);
    };
    let (page, ()) = tokio::join!(run(&east, request(None)), splitting);
    assert_eq!((page.totals.cells, found(&page)), (5, vec![("e", 1, Missing)]));
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_difference_is_named_and_repaired_from_either_region() {
    for source in ["east", "west"] {
        let (_wires, east, west) = east_and_west(1).await;
        link_tables(&east, &west).await;
        for row in ["a", "h", "m", "z"] {
            east.put(TABLE, row, "m", "same").await;
        }
        let evicted = west.put(TABLE, "v", "one", "evicted in west").await;
        let page = run(&east, request(None)).await;
        assert!(page.is_equal() && page.totals.cells == 5, "{page:?}");

        let later = |commit_ts: CommitTs| CommitTs {
            region: RegionId(10),
            ..commit_ts
        };
        plant(&east, "b", "m", 5, "east", OLD);
        plant(&west, "b", "m", 5, "west", OLD);
        plant(&east, "i", "m", 6, "east", OLD);
        plant(&west, "n", "m", 7, "west", OLD);
        plant(&east, "q", "m", 8, "same", OLD);
        plant(&west, "q", "m", 8, "same", later(OLD));
        plant(&west, "v", "one", 9, "evicts", later(evicted));
        let expected = [
            ("b", 5, Changed),
            ("i", 6, Missing),
            ("n", 7, Extra),
            ("q", 8, Rewritten),
            ("v", 1, Missing),
            ("v", 9, Extra),
        ];
        let page = run(&east, request(None)).await;
        assert_eq!(found(&page), expected);
        assert!(!page.is_equal() && page.totals.rows_differing == 5, "{page:?}");
        let mut some = request(None);
        (some.rows, some.limit) = (RowRange::prefix(b"v"), 1);
        let page = run(&east, some).await;
        assert_eq!((page.differences.len(), page.totals.differing()), (1, 2));

        let good = if source == "east" { &east } else { &west };
        let (_, content, _) = good.digest(TABLE).await;
        let page = run(&east, request(Some(source))).await;
        assert_eq!(found(&page), expected);
        assert!(page.is_equal() && page.totals.repaired == 6, "{page:?}");
        assert_eq!(east.digest(TABLE).await, west.digest(TABLE).await);
        assert_eq!(east.digest(TABLE).await.1, content, "the source is unchanged");
        assert_eq!(value(&west, "b").as_deref(), Some(source));
        east.stop().await;
        west.stop().await;
    }
}

fn request_within(from: i64, to: i64) -> VerifyRequest {
    VerifyRequest {
        timestamps: Some(TimestampRange { from, to }),
        ..request(None)
    }
}

#[tokio::test(start_paused = true)]
async fn a_time_range_is_compared_exactly_or_refused() {
    let (wires, east, west) = east_and_west(10).await;
    link_tables(&east, &west).await;
    for row in ["a", "z"] {
        plant(&east, row, "m", 9, "only here", OLD);
        plant(&east, row, "m", 10, "only here", OLD);
        plant(&east, row, "m", 15, "same", OLD);
        plant(&west, row, "m", 15, "same", OLD);
        plant(&west, row, "m", 20, "only there", OLD);
        plant(&west, row, "m", 21, "only there", OLD);
    }
    let page = run(&east, request_within(11, 19)).await;
    assert!(page.is_equal() && page.totals.cells == 2, "{page:?}");
    let page = run(&east, request_within(10, 20)).await;
    let expected = [
        ("a", 10, Missing),
        ("a", 20, Extra),
        ("z", 10, Missing),
        ("z", 20, Extra),
    ];
    assert_eq!((found(&page), page.totals.differing()), (expected.into(), 4));

    let repair = VerifyRequest {
        repair_from: Some("east".to_owned()),
        ..request_within(10, 20)
    };
    let error = east.replicator.verify(&repair).await.unwrap_err();
    assert_eq!(error.reason(), Reason::RequestInvalid);

    wires.wire("east", "west").has_old_scans.store(true, Ordering::Relaxed);
    let error = east.replicator.verify(&request_within(11, 19)).await.unwrap_err();
    assert!(
        error.reason() == Reason::Unsupported && error.message().contains("region west"),
        "{error}"
    );
    let paced = VerifyRequest {
        bytes_max: Some(1),
        ..request(None)
    };
    assert_eq!(run(&east, paced).await.totals.differing(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_token_continues_only_its_own_time_range_and_link() {
    let (_wires, east, west) = east_and_west(11).await;
    link_tables(&east, &west).await;
    plant(&east, "a", "m", 15, "only here", OLD);
    let first = VerifyRequest {
        bytes_max: Some(1),
        ..request_within(10, 20)
    };
    let resume = east.replicator.verify(&first).await.unwrap().next.unwrap();
    let continued = |request| VerifyRequest {
        resume: resume.clone(),
        ..request
    };
    for other in [request(None), request_within(9, 20)] {
        let error = east.replicator.verify(&continued(other)).await.unwrap_err();
        assert_eq!(error.reason(), Reason::RequestInvalid);
    }
    assert_eq!(found(&run(&east, continued(first.clone())).await), [("a", 15, Missing)]);

    let mut token = VerifyToken::decode(resume.clone()).unwrap();
    token.link = Some(token.link.unwrap() ^ 1);
    let relinked = VerifyRequest {
        resume: token.encode_to_vec().into(),
        ..first
    };
    let error = east.replicator.verify(&relinked).await.unwrap_err();
    assert_eq!(error.reason(), Reason::RequestInvalid);
}

/// A client with a rate relies on this: `PIN_RELEASE` in client/rust/src/admin/verify/pace.rs is 90 s.
#[tokio::test(start_paused = true)]
async fn the_purge_horizon_advances_during_a_pause_of_90_seconds() {
    let (_wires, east, west) = east_and_west(12).await;
    link_tables(&east, &west).await;
    assert!(run(&east, request(None)).await.is_equal());
    let written = east.put(TABLE, "a", "m", "after the cut").await;
    for _ in 0..9 {
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        // West's first tablet overlaps two of east's, and an idle one would hold its horizon back.
        for row in ["a", "h"] {
            east.put(TABLE, row, "m", "later").await;
        }
    }
    for region in [&east, &west] {
        assert!(region.tablets(TABLE)[0].replication_state().purge_horizon > written);
    }
}

#[tokio::test(start_paused = true)]
async fn equal_regions_exchange_little_and_one_cell_is_found_in_a_long_row() {
    const CELLS: i64 = 20_000;
    let (_wires, east, west) = east_and_west(2).await;
    link_tables(&east, &west).await;
    let value = [7; 200];
    for first in (0..CELLS).step_by(1_000) {
        let batch = row_with("long", |row| {
            for n in first..first + 1_000 {
                row.put(FamilyId::derive("m", 0), b"q", 2 * n, &value).unwrap();
            }
        });
        east.write(TABLE, &batch).await;
    }
    until_equal(TABLE, &[&east, &west]).await;
    let table_bytes = CELLS as u64 * value.len() as u64;
    let page = run(&east, request(None)).await;
    assert!(page.is_equal() && page.totals.cells == CELLS as u64, "{page:?}");
    assert!(page.totals.bytes_exchanged < table_bytes / 1_000, "{page:?}");

    plant(&west, "long", "m", 12_345, "extra", OLD);
    let page = run(&east, request(None)).await;
    assert_eq!(found(&page), [("long", 12_345, Extra)]);
    assert_eq!(page.totals.cells, CELLS as u64 + 1);
    assert!(page.totals.bytes_exchanged < table_bytes / 100, "{page:?}");
}

/// INV-52.
#[tokio::test(start_paused = true)]
async fn live_overwrites_and_deletes_with_garbage_collection_raise_no_alarm() {
    let (wires, east, west) = east_and_west(3).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for region in [&east, &west] {
        region.add_peer(&north).await;
        north.add_peer(region).await;
    }
    link_tables(&east, &west).await;
    link(&east, &north, &[&east, &west, &north]).await;
    wires.wire("north", "west").delay_ms_max.store(60, Ordering::Relaxed);
    wires.wire("west", "east").delay_ms_max.store(30, Ordering::Relaxed);
    let (stop, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = async |region: &Region| {
        let rng = RngSource::from_seed(region.id.0.into());
        while !stop.load(Ordering::Relaxed) {
            let n = writes.fetch_add(1, Ordering::Relaxed);
            let family = FamilyId::derive(["m", "one"][rng.range(0..2) as usize], 0);
            let timestamp = rng.range(0..4) as i64;
            let batch = row_with(["a", "h", "m", "z"][rng.range(0..4) as usize], |row| match n % 5 {
                0 => row.delete(Scope::Row, TimestampRange::ALL).unwrap(),
                _ => row.put(family, b"q", timestamp, &n.to_be_bytes()).unwrap(),
            });
            region.write(TABLE, &batch).await;
            for tablet in region.tablets(TABLE) {
                tablet.collect_garbage().await;
            }
            tokio::time::sleep(std::time::Duration::from_millis(15)).await;
        }
    };
    let verify = async {
        // The first hold keeps the horizons where they are, so let them advance before it.
        let has_purged = |region: &Region| {
            let mut tablets = region.tablets(TABLE).into_iter();
            tablets.all(|tablet| tablet.replication_state().purge_horizon.hlc > Hlc::MIN)
        };
        until("garbage is collected", || {
            writes.load(Ordering::Relaxed) > 100 && has_purged(&east) && has_purged(&west)
        })
        .await;
        for repair_from in [None, Some("west")].repeat(5) {
            let page = run(&east, request(repair_from)).await;
            assert!(page.is_equal() && page.differences.is_empty(), "{page:?}");
        }
        stop.store(true, Ordering::Relaxed);
    };
    tokio::join!(write(&east), write(&west), write(&north), verify);
}

/// INV-52.
#[tokio::test(start_paused = true)]
async fn a_repair_keeps_newer_writes() {
    let (wires, east, west) = east_and_west(4).await;
    link_tables(&east, &west).await;
    plant(&east, "a", "m", 1, "east", OLD);
    plant(&west, "a", "m", 1, "west", OLD);
    plant(&west, "b", "m", 1, "extra", OLD);
    plant(&east, "c", "m", 1, "missing", OLD);

    // The repair chooses its cut, and then waits for the link while west writes.
    let wire = wires.wire("west", "east");
    wire.hold.store(true, Ordering::Relaxed);
    let write = async {
        // The calls ask for the splits, hold the horizon, and then carry the cut.
        let calls = &wires.wire("east", "west").verify_calls;
        until("the cut is chosen", || calls.load(Ordering::Relaxed) >= 3).await;
        let (tablet, now_ms) = (
            west.tablets(TABLE).remove(0),
            west.tablets(TABLE)[0].now_micros() as u64 / 1_000,
        );
        until("west has closed the cut", || {
            tablet.replication_state().closed_hlc.ms() > now_ms + 2
        })
        .await;
        west.write(TABLE, &cell("a", "m", "newer")).await;
        west.write(TABLE, &cell("b", "m", "newer")).await;
        let delete = row_with("c", |row| row.delete(Scope::Row, TimestampRange::ALL).unwrap());
        west.write(TABLE, &delete).await;
        wire.hold.store(false, Ordering::Relaxed);
    };
    let (page, ()) = tokio::join!(run(&east, request(Some("east"))), write);
    assert!(page.is_equal() && page.totals.repaired == 3, "{page:?}");
    until_equal(TABLE, &[&east, &west]).await;
    for region in [&east, &west] {
        let values = ["a", "b", "c"].map(|row| value(region, row));
        assert_eq!(values, [Some("newer".to_owned()), Some("newer".to_owned()), None]);
    }
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_compared_is_never_reported_as_equal() {
    let (_wires, east, west) = east_and_west(5).await;
    link_tables(&east, &west).await;
    for (region, peer) in [(&east, "west"), (&west, "east")] {
        region.replicator.pause(TABLE, peer).await.unwrap();
        let error = east.replicator.verify(&request(None)).await.unwrap_err();
        assert_eq!(error.reason(), Reason::LinkNotReady, "{error}");
        assert!(error.next_action().contains("resume"), "{error}");
        region.replicator.resume(TABLE, peer).await.unwrap();
    }
    let error = east.replicator.verify(&request(Some("north"))).await.unwrap_err();
    assert_eq!(error.reason(), Reason::RequestInvalid);

    plant(&east, "h", "m", 1, "one value", OLD);
    plant(&east, "h", "m", 1, "another", OLD);
    plant(&west, "z", "m", 1, "extra", OLD);
    for repair_from in [None, Some("west")] {
        let page = run(&east, request(repair_from)).await;
        assert_eq!(found(&page), [("g", i64::MAX, Unreadable), ("z", 1, Extra)]);
        let unreadable = page.differences.iter().find(|d| d.kind == Unreadable).unwrap();
        assert!(
            !page.is_equal() && unreadable.detail.contains("region east"),
            "{page:?}"
        );
    }
}

/// INV-52, INV-81.
#[tokio::test(start_paused = true)]
async fn after_a_failover_late_writes_are_listed_and_every_epoch_is_compared() {
    let (wires, east, west) = east_and_west(81).await;
    link_tables(&east, &west).await;
    east.replicator
        .set_mode(TABLE, ReplicationMode::ActivePassive)
        .await
        .unwrap();
    east.put(TABLE, "shipped", "m", "east").await;
    until_equal(TABLE, &[&east, &west]).await;
    let partition = |on: bool| {
        for (from, to) in [("east", "west"), ("west", "east")] {
            wires.wire(from, to).partitioned.store(on, Ordering::Relaxed);
        }
    };
    let follows_west = |region: &Region| {
        let mut writers = region
            .tablets(TABLE)
            .into_iter()
            .map(|tablet| tablet.schema().unwrap().writer.clone());
        writers.all(|writer| writer.is_some_and(|writer| writer.owner_name == "west"))
    };
    partition(true);
    west.replicator.failover(TABLE, false, true).await.unwrap();
    until("west is the primary", || follows_west(&west)).await;
    let newer = west.put(TABLE, "both", "m", "west").await;
    east.put(TABLE, "both", "m", "east").await;
    east.put(TABLE, "only", "m", "east").await;
    partition(false);
    until("east is a standby", || follows_west(&east)).await;
    until_equal(TABLE, &[&east, &west]).await;

    let mut listed = Vec::new();
    for tablet in west.tablets(TABLE) {
        let mut next = Some(ListPosition {
            tablet: tablet.descriptor().tablet.0,
            ..ListPosition::default()
        });
        while let Some(position) = next {
            let page = west.replicator.read_late_writes(position).await.unwrap();
            for late in page.entries {
                let RowEntry::Cell { row, .. } = late.entry else {
                    panic!("not a put")
                };
                listed.push((row, late.visible));
            }
            next = page.next;
        }
    }
    assert_eq!(listed, [(Bytes::from("both"), false), (Bytes::from("only"), true)]);
    let warns = |link: &tidemark_replication::LinkStatus| link.warning.contains("2 late writes");
    west.until_status(TABLE, "the warning", warns).await;
    let rejected = west.replicator.clear_late_writes(TABLE, 1).await.unwrap_err();
    assert_eq!(rejected.reason(), Reason::OperationOutdated);
    west.replicator.clear_late_writes(TABLE, 2).await.unwrap();
    let (totals, _) = west.replicator.list_totals(&west.view(), TABLE).await.unwrap();
    assert_eq!(totals.count(), 0);

    let page = run(&east, request(None)).await;
    assert_eq!((page.is_equal(), page.totals.cells), (true, 3));
    plant(&east, "extra", "m", 1, "only here", newer);
    assert_eq!(found(&run(&east, request(None)).await), [("extra", 1, Missing)]);
    assert!(run(&east, request(Some("west"))).await.is_equal());
    assert_eq!(value(&east, "extra"), None);
    east.stop().await;
    west.stop().await;
}
