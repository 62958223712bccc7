//! Sync rounds from end to end: `enable` on tables with data, `resync`, and rounds that are interrupted or compete.

use crate::support::*;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::schema::Layout;
use tidemark_base::{BatchBuilder, FamilyId, Reason, Scope, TimestampRange};
use tidemark_catalog::{Command, FamilySpec, LinkChange, LinkRecord, RolledBack, SyncPhase};
use tidemark_replication::{LinkOptions, StreamState};
use tidemark_runtime::Clock;
use tidemark_tablet::PeerQuarantine;

const HOUR_MICROS: i64 = 3_600_000_000;

fn link(region: &Region, peer: &str) -> LinkRecord {
    region.view().table("t").unwrap().links[peer].clone()
}

fn is_incomplete(region: &Region) -> bool {
    !region.state("t").allows(tidemark_base::CopyUse::Read)
}

/// The rows that have a visible cell.
fn rows(region: &Region) -> Vec<String> {
    let rows = region.cells("t").into_keys();
    rows.map(|(row, ..)| String::from_utf8(row).unwrap()).collect()
}

/// Waits until the round has ended in all these regions, and then until they are equal.
async fn until_done(regions: &[&Region]) {
    for region in regions {
        until("the round ends", || region.phase("t") == Some(SyncPhase::Done)).await;
        region.table_ready("t").await;
        assert!(!is_incomplete(region));
    }
    until_equal("t", regions).await;
}

/// East and west, linked, with row `a`.
async fn linked(seed: u64) -> (Arc<Wires>, Region, Region) {
    let (wires, east, west) = east_and_west(seed).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.put("t", "a", "m", "1").await;
    east.replicator.enable("t", "west").await.unwrap();
    until_done(&[&east, &west]).await;
    (wires, east, west)
}

async fn start_north(wires: &Arc<Wires>, peers: &[&Region]) -> Region {
    let north = Region::start("north", 3, wires, tablet_settings()).await;
    for peer in peers {
        north.add_peer(peer).await;
        peer.add_peer(&north).await;
    }
    north
}

async fn expire(region: &Region, peer: &str) {
    let change = LinkChange::Expire {
        link: link(region, peer).link,
    };
    let (table, peer) = ("t".to_owned(), peer.to_owned());
    let command = Command::SetLink { table, peer, change };
    region.catalog.execute(command).await.unwrap();
    region.table_ready("t").await;
}

async fn delete_and_purge(region: &Region, row: &str) {
    let mut batch = BatchBuilder::new();
    batch.begin_row(row.as_bytes()).unwrap();
    batch.delete(Scope::Row, TimestampRange::ALL).unwrap();
    batch.end_row().unwrap();
    region.write("t", &batch.finish().unwrap()).await;
    for tablet in region.tablets("t") {
        tablet.collect_garbage().await;
    }
}

async fn stop<const N: usize>(regions: [Region; N]) {
    for region in regions {
        region.stop().await;
    }
}

/// INV-49: the round does not end, and the copy does not count as complete, until both directions are done.
#[tokio::test(start_paused = true)]
async fn a_table_with_rows_is_copied_and_only_the_new_region_is_incomplete() {
    let (wires, east, west) = east_and_west(101).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.put("t", "a", "m", "1").await;
    wires.wire("east", "west").refuse(Some(COPY_FILTER));
    assert!(east.replicator.enable("t", "west").await.unwrap().created_at_peer);
    until("west has copied", || west.phase("t") == Some(SyncPhase::Copied)).await;
    west.put("t", "z", "m", "2").await;
    let token = link(&east, "west").token;
    let again = east.replicator.enable("t", "west").await.unwrap();
    assert!(again.warnings[0].contains("still running") && link(&east, "west").token == token);
    let rejected = west.replicator.resync("t", "east", false).await.unwrap_err();
    assert_eq!(rejected.reason(), Reason::WouldLoseData);
    assert_eq!(west.phase("t"), Some(SyncPhase::Copied));
    assert!(is_incomplete(&west) && !is_incomplete(&east));
    wires.wire("east", "west").refuse(None);
    until_done(&[&east, &west]).await;
    assert_eq!(rows(&west), ["a", "z"]);
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn two_tables_with_other_splits_and_layouts_merge_under_writes() {
    let (_wires, east, west) = east_and_west(102).await;
    east.create_table("t", &["m"], &["3", "6"]).await;
    west.create_table("t", &[], &["5"]).await;
    let series = FamilySpec {
        layout: Some(Layout::Series {
            block_micros: HOUR_MICROS,
        }),
        ..FamilySpec::new("m")
    };
    west.alter("t", vec![series], Vec::new(), &[]).await;
    let write = async |turn: usize| {
        for region in [&east, &west] {
            let row = format!("{}-{turn}-{}", turn % 10, region.name);
            region.put("t", &row, "m", "v").await;
        }
    };
    for turn in 0..20 {
        write(turn).await;
    }
    let writing = async {
        let mut turns = 20;
        while turns < 5_000 && [&east, &west].iter().any(|at| at.phase("t") != Some(SyncPhase::Done)) {
            write(turns).await;
            turns += 1;
        }
        turns
    };
    // Both operators start at once.
    let (here, there) = (east.replicator.enable("t", "west"), west.replicator.enable("t", "east"));
    let (here, there, turns) = tokio::join!(here, there, writing);
    here.and(there).unwrap();
    until_done(&[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 2 * turns);
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_third_region_is_linked_with_both_others() {
    let (wires, east, west) = linked(103).await;
    let (north, first) = (start_north(&wires, &[&east]).await, link(&east, "west"));
    let rejected = east.replicator.enable("t", "north").await.unwrap_err();
    assert_eq!(rejected.reason(), Reason::PeerNotFound);
    let action = "run in region north: tidemark peer add west --region-id 2 --addresses west.example:7311";
    assert_eq!(rejected.next_action(), action);
    north.add_peer(&west).await;
    west.add_peer(&north).await;
    north.create_table("t", &["m", "own"], &[]).await;
    north.put("t", "n", "own", "2").await;
    let enabled = east.replicator.enable("t", "north").await.unwrap();
    assert_eq!(enabled.families_added_here, ["own"]);
    west.put("t", "w", "m", "3").await;
    until_done(&[&east, &west, &north]).await;
    assert_eq!(rows(&north), ["a", "n", "w"]);
    assert_eq!(link(&east, "west"), first);
    stop([east, west, north]).await;
}

/// INV-51.
#[tokio::test(start_paused = true)]
async fn rows_deleted_while_unlinked_stay_deleted() {
    let (_wires, east, west) = linked(104).await;
    west.put("t", "z", "m", "2").await;
    until_equal("t", &[&east, &west]).await;
    east.replicator.disable("t", "west", false).await.unwrap();
    delete_and_purge(&east, "a").await;
    delete_and_purge(&west, "z").await;
    east.put("t", "e", "m", "3").await;
    west.put("t", "w", "m", "4").await;
    east.replicator.enable("t", "west").await.unwrap();
    until_done(&[&east, &west]).await;
    assert_eq!(rows(&east), ["e", "w"]);
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_peer_is_rebuilt_with_its_old_region_id_or_a_new_one() {
    let (wires, east, mut west) = linked(105).await;
    east.create_table("other", &["m"], &[]).await;
    east.replicator.enable("other", "west").await.unwrap();
    for (region_id, expected) in [(2, &["a", "w2"][..]), (7, &["a", "w2", "w7"])] {
        west.stop().await;
        west = Region::start("west", region_id, &wires, tablet_settings()).await;
        west.add_peer(&east).await;
        let rejected = east.replicator.enable("t", "west").await.unwrap_err();
        assert!(rejected.next_action().contains("replication resync"), "{rejected}");
        let plan = east.replicator.resync("t", "west", true).await.unwrap();
        assert!(plan.new_cluster && plan.creates_table && plan.expiring_tables == ["other"]);
        assert!(west.view().table("t").is_none());
        assert_eq!(east.replicator.resync("t", "west", false).await.unwrap(), plan);
        assert!(!is_incomplete(&east));
        until_done(&[&east, &west]).await;
        west.put("t", &format!("w{region_id}"), "m", "2").await;
        until_equal("t", &[&east, &west]).await;
        assert_eq!(rows(&west), expected);
        assert_eq!(east.status("other").await.state(), StreamState::Expired);
    }
    east.replicator.resync("other", "west", false).await.unwrap();
    until_equal("other", &[&east, &west]).await;
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_peer_gets_what_it_lost_and_keeps_what_it_wrote() {
    let (wires, east, west) = linked(106).await;
    let wire = wires.wire("east", "west");
    wire.partitioned.store(true, Ordering::Relaxed);
    east.until_status("t", "nothing is in flight", |link| link.cause.contains("unreachable"))
        .await;
    east.put("t", "b", "m", "lost").await;
    // West has acknowledged the row, and then lost it.
    let tablet = east.tablets("t").remove(0);
    let (number, seq) = (link(&east, "west").link, tablet.replication_state().feed_last_seq);
    let acknowledged = tablet.acknowledge_feed(west.id, number, seq, PeerQuarantine::default());
    acknowledged.await.unwrap();
    wire.partitioned.store(false, Ordering::Relaxed);
    east.put("t", "c", "m", "3").await;
    until("west knows", || {
        link(&west, "east").rolled_back == Some(RolledBack::Here)
    })
    .await;
    west.put("t", "w", "m", "4").await;
    let action = "run in region east: tidemark replication resync t --peer west --yes";
    let wrong_command = east.replicator.enable("t", "west").await.unwrap_err();
    let wrong_region = west.replicator.resync("t", "east", false).await.unwrap_err();
    assert_eq!([wrong_command.next_action(), wrong_region.next_action()], [action; 2]);
    assert!(east.replicator.resync("t", "west", false).await.unwrap().replaces_link);
    until_done(&[&east, &west]).await;
    assert_eq!(rows(&west), ["a", "b", "c", "w"]);
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_retried_resync_starts_no_further_round() {
    let (_wires, east, west) = linked(117).await;
    let mut rounds = Vec::new();
    for request in [7, 7, 8] {
        let options = LinkOptions::default();
        let resync = east.replicator.resync_with("t", "west", false, Some(request), options);
        resync.await.unwrap();
        rounds.push(
            east.catalog
                .view()
                .table_or_error("t")
                .unwrap()
                .sync
                .clone()
                .unwrap()
                .id,
        );
    }
    assert!(rounds[0] == rounds[1] && rounds[1] < rounds[2], "{rounds:?}");
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn the_peer_learns_of_an_expiry_and_only_it_is_incomplete() {
    let (_wires, east, west) = linked(107).await;
    expire(&east, "west").await;
    east.put("t", "e", "m", "2").await;
    west.put("t", "w", "m", "3").await;
    until("west knows", || link(&west, "east").expired).await;
    assert!(is_incomplete(&west) && !is_incomplete(&east));
    for region in [&east, &west] {
        let status = region.status("t").await;
        assert_eq!(status.state(), StreamState::Expired);
        assert!(
            status.action.contains("east: tidemark replication resync"),
            "{status:?}"
        );
    }
    east.replicator.resync("t", "west", false).await.unwrap();
    until_done(&[&east, &west]).await;
    assert_eq!(rows(&east), ["a", "e", "w"]);
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn two_survivors_of_a_lost_region_are_made_equal() {
    let (wires, east, west) = linked(108).await;
    let north = start_north(&wires, &[&east, &west]).await;
    east.replicator.enable("t", "north").await.unwrap();
    until_done(&[&east, &west, &north]).await;
    wires.wire("north", "west").partitioned.store(true, Ordering::Relaxed);
    north.put("t", "n", "m", "2").await;
    until("only east has the row", || rows(&east) == ["a", "n"]).await;
    for from in ["east", "west"] {
        wires.wire(from, "north").partitioned.store(true, Ordering::Relaxed);
    }
    north.stop().await;
    for region in [&east, &west] {
        let rejected = east.replicator.resync("t", "west", false).await.unwrap_err();
        let action = format!(
            "{}: tidemark replication disable t --peer north --local-only",
            region.name
        );
        assert!(rejected.next_action().contains(&action), "{rejected}");
        region.replicator.disable("t", "north", true).await.unwrap();
    }
    assert!(west.status("t").await.warning.contains("replication resync"));
    assert!(!west.replicator.resync("t", "east", false).await.unwrap().replaces_link);
    until_done(&[&east, &west]).await;
    assert_eq!(rows(&west), ["a", "n"]);
    assert!(!west.status("t").await.warning.contains("replication resync"));
    stop([east, west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_round_resumes_after_a_crash_of_the_coordinator_in_any_phase() {
    use SyncPhase::{Copied, Copying, Freezing};
    for (fault, phases) in [
        (Some(("east", "west", JOIN_ROUND)), [Some(Freezing), None]),
        (None, [Some(Freezing), Some(Copying)]),
        (Some(("east", "west", COPY_FILTER)), [Some(Copying), Some(Copied)]),
        (Some(("west", "east", COPY_FILTER)), [Some(Copied), Some(Copying)]),
    ] {
        let (wires, mut east, west) = east_and_west(109).await;
        east.create_table("t", &["m"], &["h"]).await;
        east.put("t", "a", "m", "1").await;
        match fault {
            Some((from, to, calls)) => wires.wire(from, to).refuse(Some(calls)),
            None => wires.wire("east", "west").cut_after_join.store(true, Ordering::Relaxed),
        }
        let is_reached = || [east.phase("t"), west.phase("t")] == phases;
        east.enable_until("t", "west", is_reached).await;
        east.replicator.stop();
        east.restart_tablets().await;
        east.table_ready("t").await;
        east.put("t", "z", "m", "2").await;
        wires.wire("east", "west").refuse(None);
        wires.wire("west", "east").refuse(None);
        east.restart_replicator(&wires, "east.example:7311");
        until_done(&[&east, &west]).await;
        assert_eq!(rows(&west), ["a", "z"], "{phases:?}");
        stop([east, west]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_members_finish_without_a_lost_coordinator() {
    let (wires, east, west) = linked(110).await;
    let north = start_north(&wires, &[&east, &west]).await;
    wires.wire("east", "north").refuse(Some(JOIN_ROUND));
    let has_joined = || west.phase("t") == Some(SyncPhase::Freezing);
    east.enable_until("t", "north", has_joined).await;
    east.stop().await;
    west.replicator.disable("t", "east", true).await.unwrap();
    until_done(&[&west, &north]).await;
    assert_eq!(rows(&north), ["a"]);
    stop([west, north]).await;
}

/// R10: the later raise writes a tombstone over cells that the coordinator has rightly accepted.
#[tokio::test(start_paused = true)]
async fn a_ttl_that_the_peer_raises_late_deletes_nothing() {
    let (_wires, east, west) = east_and_west(111).await;
    let ttl = |hours: i64| FamilySpec {
        ttl_micros: Some(hours * HOUR_MICROS),
        ..FamilySpec::new("m")
    };
    let put = async |row: &str, age_hours: i64| {
        let (mut batch, timestamp) = (BatchBuilder::new(), east.clock.now_micros() - age_hours * HOUR_MICROS);
        batch.begin_row(row.as_bytes()).unwrap();
        batch.put(FamilyId::derive("m", 0), b"q", timestamp, b"v").unwrap();
        batch.end_row().unwrap();
        east.write("t", &batch.finish().unwrap()).await;
    };
    east.create_table("t", &["m"], &[]).await;
    east.set_family("t", ttl(1)).await;
    put("new", 0).await;
    east.replicator.enable("t", "west").await.unwrap();
    until_done(&[&east, &west]).await;
    expire(&east, "west").await;
    east.set_family("t", ttl(24)).await;
    put("old", 5).await;
    let plan = east.replicator.resync("t", "west", false).await.unwrap();
    assert_eq!(plan.notes, ["the table is altered in west: set-family m:ttl=1d"]);
    until_done(&[&east, &west]).await;
    assert_eq!([rows(&east), rows(&west)], [["new", "old"]; 2]);

    // West has already raised the TTL, late, and its link still holds back the purge of that tombstone.
    east.replicator.disable("t", "west", true).await.unwrap();
    east.set_family("t", ttl(100)).await;
    put("older", 50).await;
    west.set_family("t", ttl(100)).await;
    east.replicator.resync("t", "west", false).await.unwrap();
    until_done(&[&east, &west]).await;
    assert_eq!([rows(&east), rows(&west)], [["new", "old", "older"]; 2]);
    stop([east, west]).await;
}
