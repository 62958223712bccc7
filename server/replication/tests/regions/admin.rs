//! Enabling, disabling and pausing replication, and the states that an operator sees: rejections with their next step,
//! retries after a failure, quarantine and clock skew.

use crate::support::{Region, Wire, Wires, east_and_west, tablet_settings, until, until_equal};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{BatchBuilder, ErrorKind, FamilyId, Reason};
use tidemark_catalog::{Command, FamilySpec, LinkState, PeerRecord, SyncPhase};
use tidemark_replication::StreamState;

fn link_state(region: &Region, table: &str, peer: &str) -> Option<LinkState> {
    let view = region.view();
    view.table(table)?.links.get(peer).map(|link| link.state())
}

/// Leaves east's link PREPARING: west joins the round, but east does not learn of it until the partition ends.
async fn with_an_unfinished_link(seed: u64) -> (Region, Region, Arc<Wire>) {
    let (wires, east, west) = east_and_west(seed).await;
    east.create_table("t", &["m"], &["h"]).await;
    let wire = wires.wire("east", "west");
    wire.cut_after_join.store(true, Ordering::Relaxed);
    east.enable_until("t", "west", || west.phase("t") >= Some(SyncPhase::Copying))
        .await;
    (east, west, wire)
}

#[tokio::test(start_paused = true)]
async fn enabling_creates_the_table_with_the_same_tablets_and_families() {
    let (_wires, east, west) = east_and_west(1).await;
    east.create_table("t", &["m", "n"], &["h", "p"]).await;
    let enabled = east.replicator.enable("t", "west").await.unwrap();
    assert!(enabled.created_at_peer);
    west.table_ready("t").await;
    let ids = |region: &Region| -> Vec<u32> {
        let view = region.view();
        let families = &view.table("t").unwrap().families;
        families.iter().map(|family| family.settings.id.0).collect()
    };
    assert_eq!(ids(&east), ids(&west));
    let starts: Vec<Vec<u8>> = west
        .tablets("t")
        .iter()
        .map(|t| t.descriptor().range.start.to_vec())
        .collect();
    assert_eq!(starts, [b"".to_vec(), b"h".to_vec(), b"p".to_vec()]);
    assert_eq!(link_state(&east, "t", "west"), Some(LinkState::Enabled));
    assert_eq!(link_state(&west, "t", "east"), Some(LinkState::Enabled));
    // Enabling again is a no-op, even though the table now has rows.
    west.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.replicator.enable("t", "west").await.unwrap(), Default::default());
    assert_eq!(west.replicator.enable("t", "east").await.unwrap(), Default::default());
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rejections_name_the_next_command_and_change_nothing() {
    let wires = Wires::new(2);
    let east = Region::start("east", 1, &wires, tablet_settings()).await;
    let west = Region::start("west", 2, &wires, tablet_settings()).await;
    east.create_table("t", &["m"], &["h"]).await;
    let rejected = |error: tidemark_base::Error, reason: Reason, action: &str| {
        assert_eq!(error.kind(), ErrorKind::FailedPrecondition, "{error}");
        assert_eq!(error.reason(), reason, "{error}");
        assert!(error.next_action().contains(action), "{error}");
    };
    let enable = || east.replicator.enable("t", "west");
    assert_eq!(
        east.replicator.enable("nope", "west").await.unwrap_err().reason(),
        Reason::TableNotFound
    );
    rejected(
        enable().await.unwrap_err(),
        Reason::PeerNotFound,
        "tidemark peer add west",
    );
    east.add_peer(&west).await;
    let action = "run in region west: tidemark peer add east --region-id 1 --addresses east.example:7311";
    rejected(enable().await.unwrap_err(), Reason::PeerNotFound, action);
    west.add_peer(&east).await;
    assert!(east.replicator.resync("t", "west", true).await.unwrap().creates_table);
    assert_eq!(link_state(&east, "t", "west"), None);
    assert!(west.view().table("t").is_none(), "a dry run creates nothing");
    assert!(
        east.tablets("t")
            .iter()
            .all(|tablet| tablet.schema().unwrap().peers.is_empty())
    );
    // The peer is registered with the wrong region ID.
    let wrong = PeerRecord {
        name: "west".into(),
        region: tidemark_base::RegionId(7),
        addresses: vec!["west.example:7311".into()],
        cluster_id: None,
    };
    east.catalog
        .execute(Command::RemovePeer { name: "west".into() })
        .await
        .unwrap();
    east.catalog.execute(Command::PutPeer(wrong)).await.unwrap();
    rejected(
        enable().await.unwrap_err(),
        Reason::PeerNotFound,
        "tidemark peer add west --region-id 2",
    );
    east.stop().await;
    west.stop().await;
}

/// The response to the join is lost, so only the peer is enabled. Writes continue, and the command is repeated.
#[tokio::test(start_paused = true)]
async fn enabling_again_after_a_lost_response_loses_nothing() {
    let (east, west, wire) = with_an_unfinished_link(3).await;
    assert_eq!(link_state(&east, "t", "west"), Some(LinkState::Preparing));
    let status = east.status("t").await;
    assert_eq!(status.state(), StreamState::Blocked);
    // Both regions accept writes. The peer's stream is rejected until this side finishes, and reports why.
    east.put("t", "a", "m", "east").await;
    west.put("t", "z", "m", "west").await;
    let waiting = west
        .until_status("t", "rejected", |link| link.cause.contains("has not finished"))
        .await;
    assert_eq!(waiting.state(), StreamState::Connecting);
    wire.refuse(None);
    east.replicator.enable("t", "west").await.unwrap();
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 2);
    east.stop().await;
    west.stop().await;
}

/// INV-43: an unfinished link writes its feed but ships nothing. The lag metric must show that.
#[tokio::test(start_paused = true)]
async fn the_metrics_of_an_unfinished_link_show_its_lag() {
    let (east, west, wire) = with_an_unfinished_link(11).await;
    east.put("t", "a", "m", "1").await;
    let gauge = |name: &str| -> Option<f64> {
        let text = east.metrics.encode();
        let line = format!("tidemark_replication_{name}{{table=\"t\",peer=\"west\"}} ");
        let value = text.lines().find_map(|found| found.strip_prefix(&line))?;
        Some(value.parse().unwrap())
    };
    until("the lag grows, as a bound, in both tablets", || {
        gauge("lag_seconds") > Some(0.2) && gauge("lag_unknown_tablets") == Some(2.0)
    })
    .await;
    let lag_seconds = gauge("lag_seconds").unwrap();
    let lag_ms = east.status("t").await.lag_ms;
    assert!(lag_seconds < lag_ms as f64 / 100.0, "{lag_seconds} s, {lag_ms} ms");
    assert!(gauge("backlog_records") >= Some(1.0));
    wire.refuse(None);
    until("nothing is missing, and that is known", || {
        gauge("lag_seconds") == Some(0.0) && gauge("lag_unknown_tablets") == Some(0.0)
    })
    .await;
    assert_eq!(west.cells("t").len(), 1);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn disabling_ends_both_sides_and_the_table_can_be_enabled_again() {
    let (wires, east, west) = east_and_west(4).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    // Closed timestamps are shipped meanwhile, so the stream has state when it is disabled.
    until("the peer has received a message", || {
        !west.replicator.node_report().rpo.is_empty()
    })
    .await;
    east.replicator.disable("t", "west", false).await.unwrap();
    assert_eq!(
        (link_state(&east, "t", "west"), link_state(&west, "t", "east")),
        (None, None)
    );
    until("no peer is left", || {
        [&east, &west]
            .iter()
            .all(|region| region.tablets("t")[0].schema().unwrap().peers.is_empty())
    })
    .await;
    until("no series of the link is left", || {
        !east.metrics.encode().contains("table=\"t\",peer=")
    })
    .await;
    east.replicator.disable("t", "west", false).await.unwrap();
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    west.put("t", "b", "m", "2").await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.cells("t").len(), 2);
    let complete = west
        .until_status("t", "complete", |link| link.complete_through_micros > 0)
        .await;
    assert_eq!(complete.rows_applied, 1);
    // With the peer unreachable, only a local disable works, and the peer's stream reports the missing link.
    wires.wire("east", "west").partitioned.store(true, Ordering::Relaxed);
    let error = east.replicator.disable("t", "west", false).await.unwrap_err();
    assert!(error.next_action().contains("--local-only"), "{error}");
    assert_eq!(link_state(&east, "t", "west"), Some(LinkState::Enabled));
    let to_east = wires.wire("west", "east");
    to_east.refuse_identify.store(true, Ordering::Relaxed);
    east.replicator.disable("t", "west", true).await.unwrap();
    west.put("t", "c", "m", "3").await;
    let missing = west
        .until_status("t", "link missing", |link| link.state() == StreamState::Blocked)
        .await;
    assert!(missing.cause.contains("no link"), "{}", missing.cause);
    // The next poll shows that east has given the link up.
    to_east.refuse_identify.store(false, Ordering::Relaxed);
    west.until_status("t", "link expired", |link| link.state() == StreamState::Expired)
        .await;
    wires.wire("east", "west").partitioned.store(false, Ordering::Relaxed);
    // Only the peer still has a link. Enabling replaces it, and copies what it could not ship.
    west.replicator.enable("t", "east").await.unwrap();
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.cells("t").len(), 3);
    east.stop().await;
    west.stop().await;
}

/// A recreated table has new tablets, so the receiver must drop the cursors and lags of the old streams.
#[tokio::test(start_paused = true)]
async fn a_link_to_a_recreated_table_starts_fresh() {
    let (_wires, east, west) = east_and_west(10).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    until("the peer has applied part of the stream", || {
        let applied = |tablet: &tidemark_tablet::Tablet| !tablet.replication_state().streams.is_empty();
        !west.replicator.node_report().rpo.is_empty() && west.tablets("t").iter().all(applied)
    })
    .await;
    east.replicator.disable("t", "west", false).await.unwrap();
    east.catalog
        .execute(Command::DropTable { name: "t".into() })
        .await
        .unwrap();
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    let since = tidemark_runtime::Clock::now_micros(&*west.clock);
    // The watermark and the RPO both pass this time, so the old stream holds back neither.
    west.until_status("t", "complete and rpo move", |link| {
        let recovery_point = tidemark_runtime::Clock::now_micros(&*west.clock) - link.rpo_ms as i64 * 1_000;
        link.complete_through_micros > since + 1_500_000 && link.rpo_exact && recovery_point > since + 500_000
    })
    .await;
    assert_eq!(west.replicator.node_report().rpo.len(), 1);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_link_keeps_its_feed_and_its_lag() {
    let (_wires, east, west) = east_and_west(5).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    east.replicator.pause("t", "west").await.unwrap();
    // The link is paused immediately; its streams follow.
    let paused = east
        .until_status("t", "paused", |link| {
            link.state() == StreamState::Paused
                && link.streams.iter().all(|stream| stream.state() == StreamState::Paused)
        })
        .await;
    assert!(paused.action.contains("tidemark replication resume t --peer west"));
    east.put("t", "b", "m", "2").await;
    // The other direction is unaffected.
    west.put("t", "c", "m", "3").await;
    until("the other direction flows", || east.cells("t").len() == 3).await;
    let late = east.until_status("t", "the lag grows", |link| link.lag_ms > 700).await;
    assert_eq!(late.state(), StreamState::Paused);
    assert_eq!(west.cells("t").len(), 2);
    assert!(west.status("t").await.rpo_ms > 600, "the peer's RPO grows too");
    east.replicator.resume("t", "west").await.unwrap();
    until_equal("t", &[&east, &west]).await;
    east.until_status("t", "streaming", |link| {
        link.state() == StreamState::Streaming && link.lag_ms == 0
    })
    .await;
    east.stop().await;
    west.stop().await;
}

/// R17: a row that cannot be applied is quarantined, other rows are applied, and the quarantine is replayed
/// automatically. INV-40: `complete` stays below the quarantined row while `applied` advances.
#[tokio::test(start_paused = true)]
async fn an_unknown_family_waits_in_quarantine_and_is_replayed() {
    let (wires, east, west) = east_and_west(6).await;
    wires.hide_families_from("west", true);
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    east.add_family("t", "late").await;
    east.put("t", "a", "late", "held").await;
    east.put("t", "b", "m", "flows").await;
    until("the known family flows", || west.cells("t").len() == 1).await;
    let held = west
        .until_status("t", "applied passes complete", |link| {
            link.rows_quarantined == 1 && link.applied_through_micros > link.complete_through_micros
        })
        .await;
    assert!(held.complete_through_micros > 0);
    // The origin counts the quarantined row as lag.
    let origin = east
        .until_status("t", "the origin reports the lag", |link| link.lag_ms > 500)
        .await;
    assert!(origin.cause.contains("quarantine"), "{origin:#?}");
    wires.hide_families_from("west", false);
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 2);
    west.until_status("t", "complete follows", |link| {
        link.rows_quarantined == 0 && link.complete_through_micros == link.applied_through_micros
    })
    .await;
    east.until_status("t", "and the origin's lag ends", |link| {
        link.lag_ms == 0 && link.cause.is_empty()
    })
    .await;
    east.stop().await;
    west.stop().await;
}

/// R8: commit timestamps from the future are rejected. The stream is blocked until the clocks agree.
#[tokio::test(start_paused = true)]
async fn commit_timestamps_from_the_future_block_the_stream() {
    let (_wires, east, west) = east_and_west(7).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    east.skew(Duration::from_secs(3_600));
    east.put("t", "a", "m", "from the future").await;
    let parked = east
        .until_status("t", "parked", |link| link.cause.contains("clock quarantine"))
        .await;
    assert_eq!(parked.state(), StreamState::Blocked);
    assert!(west.cells("t").is_empty());
    let hlc_max = west
        .tablets("t")
        .iter()
        .map(|tablet| tablet.replication_state().hlc_max)
        .max();
    let ahead = Duration::from_secs(1_800).as_millis() as u64;
    let now_ms = tidemark_runtime::Clock::now_ms(&*west.clock);
    assert!(hlc_max.unwrap().ms() < now_ms + ahead, "the local clock was not moved");
    west.skew(Duration::from_secs(3_600));
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 1);
    east.stop().await;
    west.stop().await;
}

/// A tablet without a leader has no stream and no report, so its lag is an upper bound, never 0.
#[tokio::test(start_paused = true)]
async fn a_leaderless_tablet_is_reported_as_blocked() {
    let (_wires, east, west) = east_and_west(8).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    let well = east.status("t").await;
    assert!(well.lag_exact && well.lag_ms == 0);
    east.tablets("t")[1].stop().await;
    let electing = east
        .until_status("t", "unreported", |link| !link.lag_exact && link.lag_ms > 300)
        .await;
    assert_eq!(electing.state(), StreamState::Connecting);
    let lost = east
        .until_status("t", "blocked", |link| link.state() == StreamState::Blocked)
        .await;
    assert!(!lost.lag_exact && lost.lag_ms >= 10_000, "{lost:#?}");
    assert!(lost.cause.contains("leads the tablet"), "{lost:#?}");
    assert_eq!(lost.streams.len(), 2);
    east.stop().await;
    west.stop().await;
}

/// The row has a family that was added and dropped at the origin, so the peer will never have it.
#[tokio::test(start_paused = true)]
async fn a_row_does_not_wait_for_a_family_that_was_dropped_elsewhere() {
    let (wires, east, west) = east_and_west(31).await;
    wires.hide_families_from("west", true);
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.add_family("t", "trial").await;
    let mut row = BatchBuilder::new();
    row.begin_row(b"a").unwrap();
    for family in ["m", "trial"] {
        row.put(FamilyId::derive(family, 0), b"q", 1, b"v").unwrap();
    }
    row.end_row().unwrap();
    east.write("t", &row.finish().unwrap()).await;
    west.until_status("t", "the row waits", |link| link.rows_quarantined == 1)
        .await;
    east.drop_family("t", "trial").await;
    wires.hide_families_from("west", false);
    until("the remaining family is applied", || west.cells("t").len() == 1).await;
    until_equal("t", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}

/// Versions evicted by an earlier limit stay evicted in a region that gets the family later.
#[tokio::test(start_paused = true)]
async fn limit_entries_reach_a_region_that_gets_the_family_later() {
    let (wires, east, west) = east_and_west(32).await;
    wires.hide_families_from("west", true);
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.add_family("t", "late").await;
    for timestamp in [1, 2] {
        let mut row = BatchBuilder::new();
        row.begin_row(b"a").unwrap();
        row.put(FamilyId::derive("late", 0), b"q", timestamp, b"v").unwrap();
        row.end_row().unwrap();
        east.write("t", &row.finish().unwrap()).await;
    }
    let one = FamilySpec {
        max_versions: Some(1),
        ..FamilySpec::new("late")
    };
    east.set_family("t", one).await;
    east.set_family("t", FamilySpec::new("late")).await;
    wires.hide_families_from("west", false);
    until_equal("t", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}
