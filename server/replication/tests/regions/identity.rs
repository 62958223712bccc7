//! Who may use a link: twins, copies and rolled-back regions may not. Also the warning about an incomplete mesh.

use crate::support::*;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::{CommitTs, Hlc, NodeId, Reason, RowRange};
use tidemark_catalog::{Command, RolledBack};
use tidemark_replication::batch::{BatchRecord, encode_batch};
use tidemark_replication::{LinkStatus, RegionIdentity, ReleaseTable, Ship, ShipCodec, StreamState};
use tidemark_runtime::Clock;
use tidemark_tablet::{FeedEntry, PeerQuarantine, TabletSettings};

/// East and west, with one row shipped from east.
async fn linked(seed: u64) -> (Arc<Wires>, Region, Region) {
    let (wires, east, west) = east_and_west(seed).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    (wires, east, west)
}

fn blocked_by(text: &str) -> impl Fn(&LinkStatus) -> bool {
    move |link| link.state() == StreamState::Blocked && link.cause.contains(text)
}

fn mark(region: &Region, peer: &str) -> Option<RolledBack> {
    region.view().table("t").unwrap().links[peer].rolled_back
}

fn release_from(region: &Region) -> ReleaseTable {
    ReleaseTable {
        from: RegionIdentity::of(&region.view()),
        table: "t".into(),
    }
}

/// A message of east's stream with one closed timestamp that is not in east's feed.
fn from_another_history(east: &Region, west: &Region, seq: u64) -> Ship {
    let commit_ts = CommitTs {
        epoch: 0,
        hlc: Hlc::from_ms(east.clock.now_ms() + 2_000),
        region: east.id,
    };
    let body = FeedEntry::ClosedTimestamp { commit_ts }.encode();
    let records = encode_batch(&[BatchRecord {
        seq,
        body,
        unreadable: None,
    }]);
    let tablet = east.tablets("t")[0].descriptor().clone();
    Ship {
        from: RegionIdentity::of(&east.view()),
        table: "t".into(),
        from_table: tablet.table,
        to_table: west.view().table("t").unwrap().id,
        token: west.view().table("t").unwrap().links["east"].token,
        tablet: tablet.tablet,
        range: RowRange::all(),
        first_seq: 1,
        last_seq: seq,
        acked_seq: 0,
        prev_hlc: Hlc::MIN,
        codec: ShipCodec::None,
        records_bytes: records.len() as u64,
        records: records.into(),
        lag_ms: 0,
        lag_exact: false,
        lag_at_ms: 0,
        unacked_lag_ms: 0,
    }
}

/// INV-119.
#[tokio::test(start_paused = true)]
async fn a_feed_record_of_a_newer_release_is_refused_instead_of_quarantined() {
    let (_wires, east, west) = linked(1).await;
    let (seq, body) = (1_000_000, vec![0x70; 15].into());
    let records = encode_batch(&[BatchRecord {
        seq,
        body,
        unreadable: None,
    }]);
    let ship = Ship {
        records_bytes: records.len() as u64,
        records: records.into(),
        ..from_another_history(&east, &west, seq)
    };
    let error = west.replicator.on_ship(ship).await.unwrap_err();
    assert_eq!(error.reason(), Reason::VersionUnsupported, "{error}");
    assert_eq!(mark(&west, "east"), None);
}

/// INV-45.
#[tokio::test(start_paused = true)]
async fn a_cluster_with_the_same_name_cannot_change_the_links() {
    let (_wires, east, west) = linked(1).await;
    east.catalog
        .execute(Command::Detach {
            cluster_id: "twin".into(),
        })
        .await
        .unwrap();
    let rejected = west.replicator.on_release_table(release_from(&east)).await;
    assert_eq!(rejected.unwrap_err().reason(), Reason::PeerNotFound);
    let rejected = west.replicator.enable("t", "east").await;
    assert_eq!(rejected.unwrap_err().reason(), Reason::PeerNotFound);
    east.stop().await;
    west.stop().await;
}

/// INV-45.
#[tokio::test(start_paused = true)]
async fn a_moved_cluster_holds_its_links_until_the_move_is_confirmed() {
    let (wires, mut east, west) = linked(2).await;
    east.restart_replicator(&wires, "elsewhere.example:7311");
    let register = Command::RegisterNode {
        id: NodeId(1),
        address: "elsewhere.example:7311".into(),
        zone: "a".into(),
        version: "0".into(),
        now_ms: 2,
        incarnation: String::new(),
        supported: tidemark_base::VersionRange::RELEASE,
    };
    east.catalog.execute(register).await.unwrap();
    east.until_status("t", "held", blocked_by("changed address")).await;
    east.put("t", "b", "m", "2").await;
    west.put("t", "c", "m", "3").await;
    west.until_status("t", "rejected", blocked_by("changed address")).await;
    for rejected in [
        east.replicator.disable("t", "west", false).await,
        east.replicator.on_release_table(release_from(&west)).await,
    ] {
        assert_eq!(rejected.unwrap_err().reason(), Reason::MoveUnconfirmed);
    }
    assert_eq!((east.cells("t").len(), west.cells("t").len()), (2, 2));
    east.catalog.execute(Command::ConfirmMove).await.unwrap();
    until_equal("t", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}

/// INV-46: west has records of a history that east has lost.
#[tokio::test(start_paused = true)]
async fn a_rolled_back_origin_is_named_in_both_regions_for_good() {
    let (wires, mut east, west) = linked(3).await;
    west.replicator
        .on_ship(from_another_history(&east, &west, 1_000_000))
        .await
        .unwrap();
    east.put("t", "b", "m", "2").await;
    until("both are marked", || {
        (mark(&east, "west"), mark(&west, "east")) == (Some(RolledBack::Here), Some(RolledBack::Peer))
    })
    .await;
    east.restart_replicator(&wires, "east.example:7311");
    east.replicator.pause("t", "west").await.unwrap();
    for region in [&east, &west] {
        assert!(blocked_by("east was rolled back")(&region.status("t").await));
    }
    east.stop().await;
    west.stop().await;
}

/// INV-46, INV-59: west has records of a child of east's tablet, which has not split as far as east knows.
#[tokio::test(start_paused = true)]
async fn an_origin_that_was_rolled_back_to_before_a_split_is_named() {
    let (_wires, east, west) = linked(5).await;
    let mut of_child = from_another_history(&east, &west, 1_000_000);
    (of_child.tablet.0, of_child.range.end) = (900, Some("m".into()));
    west.replicator.on_ship(of_child).await.unwrap();
    east.put("t", "x", "m", "2").await;
    until("both are marked", || {
        (mark(&east, "west"), mark(&west, "east")) == (Some(RolledBack::Here), Some(RolledBack::Peer))
    })
    .await;
    assert_eq!(west.cells("t").len(), 1);
    east.stop().await;
    west.stop().await;
}

/// INV-46: east has an acknowledgement for a record that west lacks.
#[tokio::test(start_paused = true)]
async fn a_rolled_back_target_is_named_in_both_regions() {
    let (wires, east, west) = linked(4).await;
    wires.wire("east", "west").partitioned.store(true, Ordering::Relaxed);
    east.until_status("t", "nothing is in flight", blocked_by("unreachable"))
        .await;
    east.put("t", "b", "m", "2").await;
    let tablet = east.tablets("t").remove(0);
    let (link, seq) = (
        tablet.schema().unwrap().link(west.id).unwrap(),
        tablet.replication_state().feed_last_seq,
    );
    tablet
        .acknowledge_feed(west.id, link, seq, PeerQuarantine::default())
        .await
        .unwrap();
    wires.wire("east", "west").partitioned.store(false, Ordering::Relaxed);
    east.put("t", "c", "m", "3").await;
    for region in [&east, &west] {
        region
            .until_status("t", "named", blocked_by("west was rolled back"))
            .await;
    }
    east.stop().await;
    west.stop().await;
}

/// INV-45: a stale copy of east must not lock out the original.
#[tokio::test(start_paused = true)]
async fn a_rejected_message_does_not_block_the_link() {
    let (_wires, east, west) = linked(5).await;
    let rejected = west.replicator.on_ship(from_another_history(&east, &west, 1)).await;
    assert_eq!(rejected.unwrap_err().reason(), Reason::OriginRolledBack);
    east.put("t", "b", "m", "2").await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!((mark(&east, "west"), mark(&west, "east")), (None, None));
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_chain_is_reported_until_the_mesh_is_complete() {
    let (wires, east, west) = east_and_west(6).await;
    let north = Region::start("north", 3, &wires, TabletSettings::default()).await;
    for other in [&east, &west] {
        north.add_peer(other).await;
        other.add_peer(&north).await;
    }
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.replicator.enable("t", "north").await.unwrap();
    until_equal("t", &[&east, &west, &north]).await;
    east.replicator.disable("t", "north", false).await.unwrap();
    let missing = "east and north are not linked";
    for end in [&east, &north] {
        end.until_status("t", "warned", |link| link.warning.contains(missing))
            .await;
    }
    // Any pair of the table's regions completes it.
    east.replicator.enable("t", "west").await.unwrap();
    assert!(!east.status_with("t", "west").await.warning.contains(missing));
    assert!(north.view().table("t").unwrap().links.contains_key("east"));
    for region in [east, west, north] {
        region.stop().await;
    }
}
