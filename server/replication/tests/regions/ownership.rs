//! A table has one owner per epoch, through switchovers, failovers and sync rounds (INV-79, INV-80).

use crate::support::{Region, Wires, cell, east_and_west, tablet_settings, until, until_equal};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::ReplicationMode::{ActiveActive, ActivePassive};
use tidemark_base::{CopyState, Reason, ReplicationMode, WriteKind};
use tidemark_catalog::{Command, LinkChange, Ownership, OwnershipChange};
use tidemark_replication::LinkOptions;

const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(300);

pub fn ownership(region: &Region) -> Ownership {
    region.view().table("t").unwrap().ownership.clone().unwrap()
}

/// Whether each tablet takes writes of this kind.
fn allowed(region: &Region, kind: WriteKind) -> Vec<bool> {
    let tablets = region.tablets("t");
    tablets
        .iter()
        .map(|tablet| tablet.schema().unwrap().allows(kind))
        .collect()
}

pub fn takes(region: &Region, kind: WriteKind) -> bool {
    !allowed(region, kind).contains(&false)
}

pub fn rejects(region: &Region, kind: WriteKind) -> bool {
    !allowed(region, kind).contains(&true)
}

pub fn partition(wires: &Wires, a: &str, b: &str, cut: bool) {
    for (from, to) in [(a, b), (b, a)] {
        wires.wire(from, to).partitioned.store(cut, Ordering::Relaxed);
    }
}

fn hold(wires: &Wires, from: &str, to: &str, held: bool) {
    wires.wire(from, to).hold.store(held, Ordering::Relaxed);
}

pub async fn enable(from: &Region, to: &Region, mode: Option<ReplicationMode>, all: &[&Region]) {
    let options = LinkOptions {
        confirmed: true,
        mode,
        ..LinkOptions::default()
    };
    from.replicator.enable_with("t", &to.name, options).await.unwrap();
    settle(all).await;
}

pub async fn settle(all: &[&Region]) {
    for region in all {
        let is_done = || {
            region
                .view()
                .table("t")
                .is_some_and(|table| table.unfinished_round().is_none())
        };
        until("the round has ended", is_done).await;
        region.table_ready("t").await;
    }
}

/// East owns table `t`.
pub async fn linked(seed: u64, mode: ReplicationMode) -> (Arc<Wires>, Region, Region) {
    let (wires, east, west) = east_and_west(seed).await;
    east.create_table("t", &["m"], &["h"]).await;
    enable(&east, &west, Some(mode), &[&east, &west]).await;
    (wires, east, west)
}

/// Waits until all regions agree on `owner`, and checks that only its tablets take conditional writes.
pub async fn until_owner(owner: &Region, all: &[&Region]) {
    let agrees = |region: &&Region| ownership(region).shared() == ownership(owner).shared();
    until("the regions agree", || {
        ownership(owner).owner == owner.id && all.iter().all(agrees)
    })
    .await;
    for region in all {
        region.table_ready("t").await;
        assert_eq!(
            allowed(region, WriteKind::Conditional),
            vec![region.id == owner.id; region.tablets("t").len()]
        );
    }
}

async fn change(region: &Region, change: OwnershipChange) {
    let table = region.view().table("t").unwrap().id;
    region
        .catalog
        .execute(Command::ChangeOwnership { table, change })
        .await
        .unwrap();
}

/// Leaves the state of a driver that died right after the fence.
async fn fence(region: &Region, to: &str, timeout: Duration) {
    let (epoch, to, timeout_ms) = (ownership(region).epoch, to.to_owned(), timeout.as_millis() as u64);
    change(region, OwnershipChange::BeginSwitchover { epoch, to, timeout_ms }).await;
}

#[tokio::test(start_paused = true)]
async fn a_switchover_from_either_region_hands_over_every_row() {
    let (wires, east, west) = linked(1, ActivePassive).await;
    let rejected = west.tablets("t")[0].write(cell("a", "m", "no"), 0).await;
    assert_eq!(rejected.unwrap_err().reason(), Reason::NotPrimary);
    wires.wire("east", "west").delay_ms_max.store(100, Ordering::Relaxed);
    east.split("t", "p").await;
    for (round, (from, to, caller)) in [(&east, &west, &east), (&west, &east, &east)].into_iter().enumerate() {
        for row in ["a", "k", "z"] {
            from.put("t", &format!("{row}{round}"), "m", "v").await;
        }
        let outcome = caller.replicator.switchover("t", &to.name, LONG).await.unwrap();
        assert_eq!((&outcome.from, &outcome.ownership.owner_name), (&from.name, &to.name));
        assert_eq!(to.cells("t"), from.cells("t"));
        assert!(takes(to, WriteKind::Plain) && rejects(from, WriteKind::Plain));
        assert_eq!(to.put("t", "new", "m", "v").await.epoch, outcome.ownership.epoch);
    }
    let (before, again) = (
        ownership(&east),
        west.replicator.switchover("t", "east", LONG).await.unwrap(),
    );
    assert_eq!((again.from.as_str(), again.ownership.epoch), ("east", before.epoch));
}

#[tokio::test(start_paused = true)]
async fn a_home_region_moves_while_both_regions_keep_writing() {
    let (wires, east, west) = linked(2, ActiveActive).await;
    // Some row is always on its way.
    wires.wire("east", "west").delay_ms_max.store(100, Ordering::Relaxed);
    let writing = async {
        loop {
            east.put("t", "a", "m", "east").await;
            west.put("t", "b", "m", "west").await;
        }
    };
    tokio::select! {
        () = writing => {}
        outcome = west.replicator.switchover("t", "west", LONG) => assert_eq!(outcome.unwrap().from, "east"),
    }
    until_owner(&west, &[&east, &west]).await;
    assert_eq!(
        east.put("t", "a", "m", "v").await.epoch,
        0,
        "time still orders the writes"
    );
}

#[tokio::test(start_paused = true)]
async fn a_target_that_lags_is_not_promoted() {
    let (wires, east, west) = linked(3, ActivePassive).await;
    hold(&wires, "east", "west", true);
    east.put("t", "a", "m", "v").await;
    let before = east.view().table("t").unwrap().clone();
    let error = west.replicator.switchover("t", "west", SHORT).await.unwrap_err();
    assert_eq!(error.reason(), Reason::SwitchoverAborted, "{error}");
    assert_eq!(
        east.view().table("t").unwrap().revision,
        before.revision,
        "writes were never paused"
    );

    fence(&east, "west", SHORT).await;
    until("the catalog's leader rolls back", || {
        ownership(&east).switchover.is_none()
    })
    .await;
    assert_eq!(Some(ownership(&east)), before.ownership);
    until_owner(&east, &[&east, &west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_switchover_outlives_its_driver() {
    let (wires, mut east, west) = linked(4, ActivePassive).await;
    hold(&wires, "east", "west", true);
    east.put("t", "a", "m", "v").await;
    fence(&east, "west", LONG).await;
    east.restart_replicator(&wires, "east.example:7311");
    east.table_ready("t").await;
    assert!(rejects(&east, WriteKind::Plain) && rejects(&west, WriteKind::Plain));
    let error = east.replicator.switchover("t", "east", LONG).await.unwrap_err();
    assert_eq!(error.reason(), Reason::OperationOutdated, "{error}");
    hold(&wires, "east", "west", false);
    until_owner(&west, &[&east, &west]).await;
    assert_eq!(west.cells("t"), east.cells("t"));

    // After the decision it only goes forward, although the target has not heard of it.
    partition(&wires, "east", "west", true);
    fence(&west, "east", LONG).await;
    let revision = ownership(&west).switchover.unwrap().revision;
    change(&west, OwnershipChange::CommitSwitchover { revision }).await;
    change(&west, OwnershipChange::AbortSwitchover { revision }).await;
    west.table_ready("t").await;
    assert!(rejects(&east, WriteKind::Plain) && rejects(&west, WriteKind::Plain));
    partition(&wires, "east", "west", false);
    until_owner(&east, &[&east, &west]).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_and_repeated_calls_make_one_switchover() {
    let (_wires, east, west) = linked(5, ActivePassive).await;
    let before = ownership(&east).epoch;
    fence(&east, "west", LONG).await;
    let calls = [&east, &west, &east].map(|region| region.replicator.switchover("t", "west", LONG));
    for outcome in futures::future::join_all(calls).await {
        assert_eq!(outcome.unwrap().ownership.epoch, before + (1 << 16));
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_primary_stops_on_contact_and_its_writes_rank_below() {
    let (wires, east, west) = linked(6, ActivePassive).await;
    let error = west.replicator.failover("t", false, false).await.unwrap_err();
    assert_eq!(error.reason(), Reason::FailoverUnsafe, "{error}");
    partition(&wires, "east", "west", true);
    let dry = west.replicator.failover("t", true, false).await.unwrap();
    assert!(!dry.owner_reachable && ownership(&west).owner == east.id);

    let outcome = west.replicator.failover("t", false, false).await.unwrap();
    assert_eq!(
        (outcome.from.as_str(), outcome.ownership.late_below),
        ("east", outcome.ownership.epoch)
    );
    west.put("t", "a", "m", "new").await;
    let expected = west.cells("t");
    east.put("t", "a", "m", "late").await;
    assert_eq!(
        west.replicator.failover("t", false, false).await.unwrap().ownership,
        outcome.ownership
    );
    partition(&wires, "east", "west", false);
    until_owner(&west, &[&east, &west]).await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.cells("t"), expected);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_old_primary_takes_no_write_before_it_has_asked() {
    let (wires, mut east, west) = linked(7, ActivePassive).await;
    let check = |east: &Region| {
        east.replicator
            .check_tablet_writer(&east.tablets("t")[0], WriteKind::Plain)
    };
    partition(&wires, "east", "west", true);
    east.restart_replicator(&wires, "east.example:7311");
    until("a dead peer does not stop the primary", || check(&east).is_ok()).await;

    east.replicator.stop();
    west.replicator.failover("t", false, false).await.unwrap();
    // The link may be gone by the time the old primary returns.
    west.replicator.disable("t", "east", true).await.unwrap();
    partition(&wires, "east", "west", false);
    east.restart_replicator(&wires, "east.example:7311");
    until("the old primary is a standby", || {
        let is_released = check(&east).is_ok();
        assert!(!is_released || !allowed(&east, WriteKind::Plain)[0]);
        is_released
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_is_promoted_again_outbids_a_failover_that_it_has_missed() {
    let (wires, east, west) = linked(8, ActivePassive).await;
    partition(&wires, "east", "west", true);
    west.replicator.failover("t", false, false).await.unwrap();
    // East has not heard of that, and must not claim that all is well.
    let doubt = east.replicator.failover("t", false, false).await.unwrap_err();
    assert!(doubt.message().contains("west does not respond"), "{doubt}");
    east.replicator.failover("t", false, true).await.unwrap();
    for region in [&east, &west] {
        region.table_ready("t").await;
        region.put("t", "a", "m", &region.name).await;
    }
    let expected = east.cells("t");
    partition(&wires, "east", "west", false);
    until_owner(&east, &[&east, &west]).await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t"), expected);
}

#[tokio::test(start_paused = true)]
async fn ownership_crosses_an_expired_link_and_survives_the_resync() {
    let (_wires, east, west) = linked(9, ActivePassive).await;
    let expire = Command::SetLink {
        table: "t".into(),
        peer: "west".into(),
        change: LinkChange::Expire {
            link: east.view().table("t").unwrap().links["west"].link,
        },
    };
    east.catalog.execute(expire).await.unwrap();
    until("west learns of the expiry", || west.state("t") == CopyState::Behind).await;
    until_owner(&east, &[&east, &west]).await;
    let error = east.replicator.switchover("t", "west", LONG).await.unwrap_err();
    assert_eq!(error.reason(), Reason::SwitchoverAborted, "{error}");

    west.replicator.failover("t", false, true).await.unwrap();
    until_owner(&west, &[&east, &west]).await;
    east.replicator.resync("t", "west", false).await.unwrap();
    settle(&[&east, &west]).await;
    until_owner(&west, &[&east, &west]).await;
}

#[tokio::test(start_paused = true)]
async fn a_deposed_primary_with_an_expired_link_is_incomplete_until_a_resync_in_either_region() {
    for in_primary in [true, false] {
        let (wires, east, west) = linked(19, ActivePassive).await;
        let table = |region: &Region| tidemark_catalog::TableRecord::clone(region.view().table("t").unwrap());
        partition(&wires, "east", "west", true);
        let expire = Command::SetLink {
            table: "t".into(),
            peer: "west".into(),
            change: LinkChange::Expire {
                link: table(&east).links["west"].link,
            },
        };
        east.catalog.execute(expire).await.unwrap();
        west.replicator.failover("t", false, true).await.unwrap();
        for region in [&east, &west] {
            region.table_ready("t").await;
        }
        west.put("t", "a", "m", "new").await;
        east.put("t", "late", "m", "old").await;
        let before = west.cells("t").len();
        assert_eq!(east.state("t"), CopyState::Complete);

        partition(&wires, "east", "west", false);
        until_owner(&west, &[&east, &west]).await;
        until("west learns of the expiry", || west.state("t") == CopyState::Degraded).await;
        assert!(east.state("t") == CopyState::Behind && takes(&west, WriteKind::Plain));

        let (here, peer) = if in_primary { (&west, "east") } else { (&east, "west") };
        here.replicator.resync("t", peer, false).await.unwrap();
        let is_complete = || [east.state("t"), west.state("t")] == [CopyState::Complete; 2];
        until("both are complete", is_complete).await;
        until_equal("t", &[&east, &west]).await;
        assert_eq!(west.cells("t").len(), before + 1);
        until_owner(&west, &[&east, &west]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_mode_changes_on_a_live_table() {
    let (wires, east, west) = linked(10, ActiveActive).await;
    let passive = west.replicator.set_mode("t", ActivePassive).await.unwrap();
    assert!(takes(&east, WriteKind::Plain) && rejects(&west, WriteKind::Plain));
    east.replicator.set_mode("t", ActiveActive).await.unwrap();
    assert!(rejects(&west, WriteKind::Conditional));
    assert_eq!(west.put("t", "a", "m", "v").await.epoch, passive.epoch);

    let options = LinkOptions {
        mode: Some(ActivePassive),
        ..LinkOptions::default()
    };
    let error = west.replicator.enable_with("t", "east", options).await.unwrap_err();
    assert!(error.next_action().contains("dr switchover t --to west"), "{error}");
    assert_eq!((ownership(&west).owner, ownership(&west).mode), (east.id, ActiveActive));
    west.replicator.switchover("t", "west", LONG).await.unwrap();
    enable(&west, &east, Some(ActivePassive), &[&east, &west]).await;
    assert!(takes(&west, WriteKind::Plain) && rejects(&east, WriteKind::Plain));
    partition(&wires, "east", "west", true);
    let error = west.replicator.set_mode("t", ActiveActive).await.unwrap_err();
    assert_eq!(
        (error.reason(), ownership(&west).mode),
        (Reason::PeerUnreachable, ActivePassive)
    );
}

#[tokio::test(start_paused = true)]
async fn a_third_region_joins_as_a_standby_and_needs_the_writes_of_every_former_owner() {
    let (wires, east, west) = linked(11, ActivePassive).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for other in [&east, &west] {
        other.add_peer(&north).await;
        north.add_peer(other).await;
    }
    let all = [&east, &west, &north];
    enable(&west, &north, None, &all).await;
    until_owner(&east, &all).await;

    partition(&wires, "east", "north", true);
    east.put("t", "a", "m", "v").await;
    east.replicator.switchover("t", "west", LONG).await.unwrap();
    // Only west can tell north.
    until_owner(&west, &all).await;
    let error = north.replicator.switchover("t", "north", SHORT).await.unwrap_err();
    assert_eq!(error.reason(), Reason::SwitchoverAborted, "{error}");
    partition(&wires, "east", "north", false);
    east.replicator.switchover("t", "north", LONG).await.unwrap();
    assert_eq!(north.cells("t"), east.cells("t"));
    until_owner(&north, &all).await;
}
