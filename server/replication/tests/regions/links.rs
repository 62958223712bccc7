//! A link joins one table in each region, with matching families, and never a later table of the same name (INV-42).
//! Shipping resumes promptly once an obstacle is gone.

use crate::support::{Region, Wires, cell, east_and_west, replication, tablet_settings, until, until_equal};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{BatchBuilder, CommitTs, FamilyId, Hlc, Reason, RegionId, RowRange, TableId, TabletId};
use tidemark_catalog::{Command, FamilySpec, PeerRecord, SyncPhase};
use tidemark_replication::batch::{BatchRecord, encode_batch};
use tidemark_replication::{RegionIdentity, ReplicationSettings, Ship, ShipCodec, StreamState};
use tidemark_runtime::Clock;
use tidemark_tablet::{FeedEntry, PeerQuarantine};

/// A message with one row from east's table to west's, as if it had been delayed in flight.
fn delayed_message(east: &Region, from_table: TableId, to_table: TableId) -> Ship {
    let first = CommitTs {
        epoch: 0,
        hlc: Hlc::from_ms(east.clock.now_ms()),
        region: RegionId(1),
    };
    let entry = FeedEntry::Write {
        first,
        offsets: None,
        request_id: None,
        batch: cell("old", "m", "of an earlier table"),
    };
    let encoded = encode_batch(&[BatchRecord {
        seq: 1,
        body: entry.encode(),
        unreadable: None,
    }]);
    Ship {
        from: RegionIdentity::of(&east.view()),
        table: "t".into(),
        from_table,
        to_table,
        token: east.view().table("t").unwrap().links["west"].token,
        tablet: TabletId(77),
        range: RowRange::all(),
        first_seq: 1,
        last_seq: 1,
        acked_seq: 0,
        prev_hlc: Hlc::MIN,
        codec: ShipCodec::None,
        records_bytes: encoded.len() as u64,
        records: encoded.into(),
        lag_ms: 0,
        lag_exact: true,
        lag_at_ms: east.clock.now_ms(),
        unacked_lag_ms: 0,
    }
}

fn table_id(region: &Region) -> TableId {
    region.view().table("t").unwrap().id
}

async fn drop_table(region: &Region) {
    let drop = Command::DropTable { name: "t".into() };
    region.catalog.execute(drop).await.unwrap();
}

/// INV-42: a delayed message is rejected by a later link, also if the table is recreated in either region or both.
#[tokio::test(start_paused = true)]
async fn a_message_for_an_earlier_table_is_rejected() {
    let (_wires, east, west) = east_and_west(21).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    for (drop_east, drop_west) in [(true, true), (false, true), (true, false), (false, false)] {
        let late = delayed_message(&east, table_id(&east), table_id(&west));
        east.replicator.disable("t", "west", false).await.unwrap();
        if drop_east {
            drop_table(&east).await;
            east.create_table("t", &["m"], &[]).await;
        }
        if drop_west {
            drop_table(&west).await;
        }
        east.replicator.enable("t", "west").await.unwrap();
        west.table_ready("t").await;
        let rejected = west.replicator.on_ship(late).await.unwrap_err();
        assert_eq!(rejected.reason(), Reason::LinkBroken, "{rejected}");
        assert!(west.cells("t").is_empty() && west.row_entries("t").is_empty());
        let now = delayed_message(&east, table_id(&east), table_id(&west));
        let rpo = west.replicator.node_report().rpo;
        assert!(
            rpo.iter().all(|stream| stream.tablet != now.tablet.0),
            "its lag was not recorded either"
        );
    }
    // The current link works.
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 1);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn families_that_only_the_peer_has_are_created_here() {
    let (_wires, east, west) = east_and_west(22).await;
    east.create_table("t", &["m", "east"], &[]).await;
    west.create_table("t", &["m", "west"], &["k"]).await;
    let enabled = east.replicator.enable("t", "west").await.unwrap();
    assert_eq!(enabled.families_added, ["east"]);
    assert_eq!(enabled.families_added_here, ["west"]);
    west.put("t", "a", "west", "1").await;
    east.put("t", "z", "east", "2").await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.cells("t").len(), 2);
    east.stop().await;
    west.stop().await;
}

/// R10, R11, O5: with different limits the regions would never converge.
#[tokio::test(start_paused = true)]
async fn families_with_other_limits_are_rejected_and_nothing_changes() {
    let (_wires, east, west) = east_and_west(23).await;
    let month = FamilySpec {
        ttl_micros: Some(30 * 86_400_000_000),
        ..FamilySpec::new("m")
    };
    east.create_table("t", &["m"], &[]).await;
    west.create_table("t", &["m"], &[]).await;
    east.set_family("t", month.clone()).await;
    let rejected = east.replicator.enable("t", "west").await.unwrap_err();
    assert_eq!(rejected.reason(), Reason::TableMismatch);
    assert_eq!(
        rejected.message(),
        "family m: ttl is none in region west and 30d in region east"
    );
    for region in [&east, &west] {
        assert!(region.view().table("t").unwrap().links.is_empty());
    }
    west.set_family("t", month).await;
    east.replicator.enable("t", "west").await.unwrap();
    let mut row = BatchBuilder::new();
    row.begin_row(b"a").unwrap();
    let (family, now) = (FamilyId::derive("m", 0), east.clock.now_micros());
    row.put(family, b"q", now, b"1").unwrap();
    row.end_row().unwrap();
    east.write("t", &row.finish().unwrap()).await;
    until("the link works", || west.cells("t").len() == 1).await;
    east.stop().await;
    west.stop().await;
}

/// The peer's streams start before this side is enabled. They must not back off while they wait.
#[tokio::test(start_paused = true)]
async fn streams_flow_soon_after_an_unfinished_enable_is_finished() {
    let wires = Wires::new(24);
    let slow_retries = ReplicationSettings {
        retry_delay_ms: 2_000,
        retry_delay_max_ms: 60_000,
        ..replication()
    };
    let east = Region::start_with("east", 1, &wires, tablet_settings(), slow_retries.clone()).await;
    let west = Region::start_with("west", 2, &wires, tablet_settings(), slow_retries).await;
    east.add_peer(&west).await;
    west.add_peer(&east).await;
    east.create_table("t", &["m"], &[]).await;
    let wire = wires.wire("east", "west");
    wire.cut_after_join.store(true, Ordering::Relaxed);
    east.enable_until("t", "west", || west.phase("t") >= Some(SyncPhase::Copying))
        .await;
    west.put("t", "a", "m", "1").await;
    // Exponential backoff from 2 s would allow six retries, plus one window, before the wait times out.
    let attempts = &wires.wire("west", "east").ships;
    until("the peer keeps retrying", || attempts.load(Ordering::Relaxed) > 16).await;
    let waiting = west
        .until_status("t", "rejected", |link| {
            link.cause.contains("is still enabling replication")
        })
        .await;
    assert_eq!(waiting.state(), StreamState::Connecting);
    wire.refuse(None);
    until("the peer's row comes", || east.cells("t").len() == 1).await;
    west.until_status("t", "streaming", |link| link.state() == StreamState::Streaming)
        .await;
    east.stop().await;
    west.stop().await;
}

/// The receiver waits out a local leader change instead of failing the message.
#[tokio::test(start_paused = true)]
async fn the_receiver_waits_out_a_leader_change() {
    let (wires, east, west) = east_and_west(25).await;
    // The message below is from a tablet that east does not have, so east's own stream must not arrive.
    wires.wire("east", "west").hold.store(true, Ordering::Relaxed);
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    let ship = delayed_message(&east, table_id(&east), table_id(&west));
    west.local.leaderless.store(true, Ordering::Relaxed);
    let elect = async {
        until("the receiver retries", || {
            west.local.leaderless_calls.load(Ordering::Relaxed) > 1
        })
        .await;
        west.local.leaderless.store(false, Ordering::Relaxed);
    };
    let (applied, ()) = tokio::join!(biased; west.replicator.on_ship(ship), elect);
    let applied = applied.unwrap();
    assert_eq!(applied.applied_seq, 1);
    assert!(
        west.local.leaderless_calls.load(Ordering::Relaxed) > 1,
        "the receiver retried"
    );
    // The wait is bounded.
    west.local.leaderless.store(true, Ordering::Relaxed);
    let mut next = delayed_message(&east, table_id(&east), table_id(&west));
    next.tablet = TabletId(78);
    let error = west.replicator.on_ship(next).await.unwrap_err();
    assert_eq!(error.reason(), Reason::NoLeader);
    west.local.leaderless.store(false, Ordering::Relaxed);
    east.stop().await;
    west.stop().await;
}

/// In-flight batches are charged at their real size, however large a record is. When the budget is exhausted, the next
/// batch waits.
#[tokio::test(start_paused = true)]
async fn memory_for_shipping_is_counted_and_bounded() {
    const MIB: usize = 1 << 20;
    let wires = Wires::new(26);
    let least = ReplicationSettings {
        inflight_bytes_max: 0,
        ..replication()
    };
    let east = Region::start_with("east", 1, &wires, tablet_settings(), least).await;
    let west = Region::start("west", 2, &wires, tablet_settings()).await;
    east.add_peer(&west).await;
    west.add_peer(&east).await;
    east.create_table("t", &["m"], &["c", "e", "g"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    // A stream keeps one message in flight until the peer has confirmed its position.
    east.until_status("t", "confirmed", |link| link.acknowledged_through_micros > 0)
        .await;
    // Pause first. On a held wire, closed timestamps alone would fill the window within half a second, and later
    // records would never be read.
    east.replicator.pause("t", "west").await.unwrap();
    for row in ["a", "d", "f", "z"] {
        let mut batch = BatchBuilder::new();
        batch.begin_row(row.as_bytes()).unwrap();
        batch
            .put(FamilyId::derive("m", 0), b"q", 1, &vec![row.as_bytes()[0]; 7 * MIB])
            .unwrap();
        batch.end_row().unwrap();
        east.write("t", &batch.finish().unwrap()).await;
    }
    let wire = wires.wire("east", "west");
    wire.hold.store(true, Ordering::Relaxed);
    east.replicator.resume("t", "west").await.unwrap();
    let used = || -> usize {
        let text = east.metrics.encode();
        let line = text
            .lines()
            .find(|line| line.starts_with("tidemark_replication_inflight_bytes{"));
        line.and_then(|line| line.rsplit(' ').next())
            .and_then(|region_id| region_id.parse::<f64>().ok())
            .unwrap_or(0.0) as usize
    };
    until("two records are held, by their size", || used() > 14 * MIB).await;
    for _ in 0..20 {
        let limit = 32 * MIB + tidemark_replication::settings::TABLE_RESERVE_BYTES;
        assert!(used() <= limit, "{} bytes are held", used());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    wire.hold.store(false, Ordering::Relaxed);
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 4);
    until("the memory is released", || used() < MIB).await;
    east.stop().await;
    west.stop().await;
}

/// Changing a peer's addresses restarts its streams, possibly while the tablet is still persisting a position that the
/// old stream received.
#[tokio::test(start_paused = true)]
async fn a_position_persisted_late_does_not_halt_the_stream() {
    let wires = Wires::new(27);
    let rarely = ReplicationSettings {
        ack_interval_ms: 60_000,
        ..replication()
    };
    let east = Region::start_with("east", 1, &wires, tablet_settings(), rarely).await;
    let west = Region::start("west", 2, &wires, tablet_settings()).await;
    east.add_peer(&west).await;
    west.add_peer(&east).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    let streams = || east.replicator.node_report().streams;
    let acked = || streams().first().map_or(0, |stream| stream.acked_seq);
    until("the peer has some records", || acked() > 2).await;
    let tablet = east.tablets("t").remove(0);
    let link = tablet.schema().unwrap().link(west.id).unwrap();
    let persist = async |seq: u64| {
        let nothing = PeerQuarantine::default();
        tablet.acknowledge_feed(west.id, link, seq, nothing).await.unwrap();
    };
    persist(1).await;
    // Pause, so that the new stream reads nothing before the feed is trimmed.
    east.replicator.pause("t", "west").await.unwrap();
    let has = acked();
    let moved = PeerRecord {
        name: "west".into(),
        region: west.id,
        addresses: vec!["elsewhere.example:7311".into()],
        cluster_id: None,
    };
    east.catalog.execute(Command::PutPeer(moved)).await.unwrap();
    until("the next stream has begun", || acked() == 1).await;
    persist(has).await;
    east.replicator.resume("t", "west").await.unwrap();
    east.put("t", "b", "m", "2").await;
    until_equal("t", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}
