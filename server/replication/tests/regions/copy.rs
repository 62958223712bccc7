//! Copies of existing rows: resuming, throttling, slow links, and what the receiver rejects.

use crate::support::{Region, Wire, east_and_west, until, until_equal};
use bytes::Bytes;
use std::sync::atomic::Ordering;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{BatchBuilder, CommitTs, FamilyId, Hlc, Reason};
use tidemark_catalog::{Command, LinkChange};
use tidemark_proto::replication::ListPosition;
use tidemark_replication::{LinkStatus, ListPage, ShipCodec, ShipCopy, StreamState};
use tidemark_runtime::{Clock, RngSource};
use tidemark_tablet::EntryBatch;

const VALUE_BYTES: usize = 4 << 10;

/// Writes one row of incompressible cells.
async fn write_row(region: &Region, row: &str, cells: i64, value_bytes: usize) {
    let seed = row
        .bytes()
        .fold(0u64, |seed, byte| seed.wrapping_mul(257) ^ u64::from(byte));
    let (random, mut value, mut batch) = (RngSource::from_seed(seed), vec![0; value_bytes], BatchBuilder::new());
    batch.begin_row(row.as_bytes()).unwrap();
    for timestamp in 0..cells {
        random.fill(&mut value);
        batch.put(FamilyId::derive("m", 0), b"q", timestamp, &value).unwrap();
    }
    batch.end_row().unwrap();
    region.write("t", &batch.finish().unwrap()).await;
}

/// Creates the table with `rows` rows of two cells in one tablet, and returns the size of the values.
async fn load(region: &Region, rows: usize) -> usize {
    region.create_table("t", &["m"], &[]).await;
    for row in 0..rows {
        write_row(region, &format!("r{row:03}"), 2, VALUE_BYTES).await;
    }
    rows * 2 * VALUE_BYTES
}

fn bytes_sent(wire: &Wire) -> usize {
    wire.entry_batches
        .lock()
        .iter()
        .map(|message| message.entry_batch.len())
        .sum()
}

/// Waits until the wire holds the next entry batch, and the tablet has recorded the earlier ones.
async fn until_held(wire: &Wire, source: &Region, target: &Region) {
    until("the copy has reached the limit", || {
        let sync = source.tablets("t")[0].replication_state().sync.clone();
        let recorded = sync.and_then(|sync| sync.copies.get(&target.id).map(|copy| copy.bytes));
        let count = wire.entry_batches.lock().len() as u64;
        count >= wire.entry_batches_max.load(Ordering::Relaxed) && recorded.is_some_and(|bytes| bytes > 0)
    })
    .await;
}

fn is_bootstrapping(link: &LinkStatus) -> bool {
    link.state() == StreamState::Bootstrapping
}

#[tokio::test(start_paused = true)]
async fn a_copy_resumes_after_a_crash_of_either_side() {
    let (wires, mut east, mut west) = east_and_west(1).await;
    let bytes = load(&east, 100).await;
    west.create_table("t", &["m"], &["r020", "r021", "r070"]).await;
    let wire = wires.wire("east", "west");
    wire.entry_batches_max.store(15, Ordering::Relaxed);
    east.replicator.enable("t", "west").await.unwrap();

    until_held(&wire, &east, &west).await;
    east.restart_tablets().await;
    east.restart_replicator(&wires, "east.example:7311");
    east.table_ready("t").await;
    wire.entry_batches_max.store(25, Ordering::Relaxed);

    until_held(&wire, &east, &west).await;
    west.restart_tablets().await;
    west.restart_replicator(&wires, "west.example:7311");
    wire.entry_batches_max.store(0, Ordering::Relaxed);
    west.table_ready("t").await;

    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.digest("t").await.0, 200);
    // Starting over would have sent at least a quarter again.
    assert!(
        bytes_sent(&wire) < bytes + bytes / 6,
        "{} of {bytes}",
        bytes_sent(&wire)
    );
    east.stop().await;
    west.stop().await;
}

/// INV-59.
#[tokio::test(start_paused = true)]
async fn a_copy_continues_across_splits_of_either_side() {
    let (wires, east, west) = east_and_west(1).await;
    let bytes = load(&east, 100).await;
    west.create_table("t", &["m"], &[]).await;
    let wire = wires.wire("east", "west");
    wire.entry_batches_max.store(25, Ordering::Relaxed);
    east.replicator.enable("t", "west").await.unwrap();
    until_held(&wire, &east, &west).await;
    // The cursor lies after the first child, and before the last.
    east.split("t", "r005").await;
    east.split("t", "r090").await;
    west.split("t", "r010").await;
    assert!(west.status("t").await.incomplete);
    wire.entry_batches_max.store(0, Ordering::Relaxed);
    west.split("t", "r070").await;

    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.digest("t").await.0, 200);
    assert!(
        bytes_sent(&wire) < bytes + bytes / 6,
        "{} of {bytes}",
        bytes_sent(&wire)
    );
    east.stop().await;
    west.stop().await;
}

/// INV-43.
#[tokio::test(start_paused = true)]
async fn both_sides_show_a_slow_copy_while_new_writes_pass_it() {
    let (wires, east, west) = east_and_west(2).await;
    load(&east, 40).await;
    let wire = wires.wire("east", "west");
    wire.entry_batches_max.store(5, Ordering::Relaxed);
    wire.entry_batch_delay_ms.store(30, Ordering::Relaxed);
    east.replicator.enable("t", "west").await.unwrap();
    until_held(&wire, &east, &west).await;

    east.put("t", "z", "m", "new").await;
    let is_new = |entry: &RowEntry| matches!(entry, RowEntry::Cell { row, .. } if row == "z");
    until("the write arrives", || west.row_entries("t").iter().any(is_new)).await;

    let source = east.until_status("t", "bootstrapping", is_bootstrapping).await;
    let sync = source.sync.clone().unwrap();
    assert!(sync.bytes_sent > 0 && sync.fraction_ppm < 1_000_000, "{sync:?}");
    let names_the_copy = |link: &LinkStatus| {
        let mut waits = link.sync.iter().flat_map(|sync| &sync.waiting_for);
        is_bootstrapping(link) && waits.any(|wait| wait.starts_with("the copy from east"))
    };
    let target = west.until_status("t", "waiting for east", names_the_copy).await;
    assert!(target.incomplete && !source.incomplete);
    for link in [source, target] {
        assert!(!link.lag_exact && !link.rpo_exact, "{link:?}");
        assert_eq!(link.complete_through_micros, 0);
    }

    wire.duplicate.store(true, Ordering::Relaxed);
    wire.drop_every_nth_response.store(4, Ordering::Relaxed);
    wire.entry_batches_max.store(0, Ordering::Relaxed);
    until_equal("t", &[&east, &west]).await;
    let done = west.status("t").await;
    assert!(done.sync.is_none() && !done.incomplete, "{done:?}");
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_keeps_to_its_rate_and_stops_while_paused() {
    const RATE: u64 = 20_000;
    let (wires, east, west) = east_and_west(3).await;
    load(&east, 100).await;
    let wire = wires.wire("east", "west");
    wire.entry_batches_max.store(1, Ordering::Relaxed);
    east.replicator.enable("t", "west").await.unwrap();
    let set_rate = |rate| {
        east.catalog.execute(Command::SetLink {
            table: "t".into(),
            peer: "west".into(),
            change: LinkChange::SetCopyRate(Some(rate)),
        })
    };
    east.replicator.pause("t", "west").await.unwrap();
    set_rate(RATE).await.unwrap();
    let waits_for_resume = |link: &LinkStatus| link.sync.iter().any(|sync| sync.waiting_for[0].contains("resumed"));
    east.until_status("t", "paused", waits_for_resume).await;

    let (started, before) = (east.clock.monotonic(), wire.entry_batches.lock().len());
    east.replicator.resume("t", "west").await.unwrap();
    wire.entry_batches_max.store(0, Ordering::Relaxed);
    until("entry batches arrive", || wire.entry_batches.lock().len() >= before + 6).await;
    // Two entry batches may have passed the throttle before it was set, and the bucket lends one.
    let sent: usize = wire.entry_batches.lock()[before + 3..]
        .iter()
        .map(|one| one.entry_batch.len())
        .sum();
    let allowed = RATE as f64 * ((east.clock.monotonic() - started).as_secs_f64() + 0.5);
    assert!(sent as f64 <= allowed, "{sent} bytes, but {allowed} are allowed");
    let has_estimate = |link: &LinkStatus| link.sync.iter().any(|sync| sync.seconds_left.is_some());
    east.until_status("t", "the time left is known", has_estimate).await;

    set_rate(1 << 30).await.unwrap();
    until_equal("t", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_row_and_a_value_larger_than_an_entry_batch_are_copied() {
    let (wires, east, west) = east_and_west(4).await;
    east.create_table("t", &["m"], &["m"]).await;
    write_row(&east, "many cells", 1_000, 1 << 10).await;
    write_row(&east, "a large value", 1, 1 << 20).await;
    east.replicator.enable("t", "west").await.unwrap();
    let is_complete = |link: &LinkStatus| link.sync.is_none() && !link.incomplete;
    west.until_status("t", "complete", is_complete).await;
    assert_eq!(west.digest("t").await.0, 1_001, "a complete region lacks cells");
    until_equal("t", &[&east, &west]).await;
    let entry_batches = wires.wire("east", "west").entry_batches.lock().clone();
    let large = entry_batches.iter().filter(|message| message.chunk_bytes > 320 << 10);
    assert_eq!(large.count(), 1, "only the value exceeds the size of an entry batch");
    for tablet in west.tablets("t") {
        let start = ListPosition {
            tablet: tablet.descriptor().tablet.0,
            ..ListPosition::default()
        };
        assert_eq!(west.replicator.read_salvage(start).await.unwrap(), ListPage::default());
    }
    east.stop().await;
    west.stop().await;
}

/// INV-42, R8.
#[tokio::test(start_paused = true)]
async fn an_entry_batch_of_another_link_or_round_or_with_bad_contents_is_rejected() {
    let (wires, east, west) = east_and_west(5).await;
    load(&east, 10).await;
    let wire = wires.wire("east", "west");
    wire.entry_batches_max.store(1, Ordering::Relaxed);
    east.replicator.enable("t", "west").await.unwrap();
    until_held(&wire, &east, &west).await;
    let good = wire.entry_batches.lock()[0].clone();
    let with = |change: &dyn Fn(&mut ShipCopy)| {
        let mut message = good.clone();
        change(&mut message);
        message
    };
    let with_bytes = |bytes: Bytes| ShipCopy {
        codec: ShipCodec::None,
        chunk_bytes: bytes.len() as u64,
        entry_batch: bytes,
        ..good.clone()
    };
    let ahead = EntryBatch::from_entries(&[RowEntry::Cell {
        row: "ahead".into(),
        family: FamilyId::derive("m", 0),
        qualifier: "q".into(),
        timestamp: 1,
        commit_ts: CommitTs {
            epoch: 0,
            hlc: Hlc::from_ms(west.clock.now_ms() + 3_600_000),
            region: east.id,
        },
        value: "v".into(),
    }]);
    for (message, reason) in [
        (
            with(&|message| message.from.name = "south".into()),
            Reason::PeerNotFound,
        ),
        (with(&|message| message.scope.token += 1), Reason::LinkBroken),
        (with(&|message| message.scope.from_table += 1), Reason::LinkBroken),
        (with(&|message| message.scope.to_table += 1), Reason::LinkBroken),
        (with(&|message| message.scope.round += 1), Reason::SyncPending),
        (with(&|message| message.scope.round -= 1), Reason::Superseded),
        (with_bytes("not an entry batch".into()), Reason::MessageMalformed),
        (with_bytes(ahead.bytes().clone()), Reason::PeerClockAhead),
    ] {
        assert_eq!(
            west.replicator.on_ship_copy(message).await.unwrap_err().reason(),
            reason
        );
    }

    wire.entry_batches_max.store(0, Ordering::Relaxed);
    until_equal("t", &[&east, &west]).await;
    let late = west.replicator.on_ship_copy(good).await.unwrap_err();
    assert_eq!(late.reason(), Reason::Superseded);
    east.stop().await;
    west.stop().await;
}
