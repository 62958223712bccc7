//! What regions may do after a disaster: rollbacks, new histories, one-way links and lost third regions.

use crate::ownership::{enable, linked, ownership, partition, rejects, settle, takes, until_owner};
use crate::support::{Region, tablet_settings, until, until_equal};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::ReplicationMode::{ActiveActive, ActivePassive};
use tidemark_base::{CopyState, Reason, WriteKind};
use tidemark_catalog::{Command, LinkChange, RolledBack};
use tidemark_replication::LinkOptions;

const LONG: Duration = Duration::from_secs(60);

/// INV-88.
#[tokio::test(start_paused = true)]
async fn a_rolled_back_owner_decides_nothing_until_it_is_repaired() {
    let (_wires, east, west) = linked(1, ActiveActive).await;
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    let (link, side) = (east.view().table("t").unwrap().links["west"].link, RolledBack::Here);
    let (table, peer, change) = ("t".into(), "west".into(), LinkChange::MarkRolledBack { link, side });
    east.catalog
        .execute(Command::SetLink { table, peer, change })
        .await
        .unwrap();
    east.replicator.disable("t", "west", false).await.unwrap();
    east.table_ready("t").await;
    assert!(rejects(&east, WriteKind::Conditional) && takes(&east, WriteKind::Plain));
    let refusal = east
        .replicator
        .admit_conditional(&east.tablets("t")[0])
        .await
        .unwrap_err();
    assert!(
        refusal
            .next_action()
            .starts_with("run in region west: tidemark replication resync t --peer east")
    );
    let refusal = east.replicator.resync("t", "west", false).await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::WouldLoseData);

    west.replicator.resync("t", "east", false).await.unwrap();
    settle(&[&east, &west]).await;
    assert_eq!(east.state("t"), CopyState::Complete);
}

/// INV-99.
#[tokio::test(start_paused = true)]
async fn conditional_writes_on_old_disks_are_never_merged() {
    let (wires, east, west) = linked(7, ActivePassive).await;
    let table = || east.view().table("t").unwrap().clone();
    let execute = async |change| {
        let (table, peer) = ("t".into(), "west".into());
        east.catalog
            .execute(Command::SetLink { table, peer, change })
            .await
            .unwrap();
    };
    east.put("t", "a", "m", "1").await;
    execute(LinkChange::SetUncheckedWrites(true)).await;
    until("west has acknowledged the writes", || !table().unchecked_writes).await;

    partition(&wires, "east", "west", true);
    east.put("t", "a", "m", "2").await;
    execute(LinkChange::SetUncheckedWrites(true)).await;
    let (link, side) = (table().links["west"].link, RolledBack::Here);
    execute(LinkChange::MarkRolledBack { link, side }).await;
    partition(&wires, "east", "west", false);
    let refusal = west.replicator.resync("t", "east", false).await.unwrap_err();
    assert!(refusal.next_action().contains("table rename t t-east"), "{refusal}");

    east.replicator.disable("t", "west", true).await.unwrap();
    let (table, name) = (table().id, "t-east".into());
    east.catalog
        .execute(Command::RenameTable { table, name })
        .await
        .unwrap();
    west.replicator.resync("t", "east", false).await.unwrap();
    settle(&[&east, &west]).await;
    until_equal("t", &[&east, &west]).await;
}

/// INV-99.
#[tokio::test(start_paused = true)]
async fn conditional_writes_of_a_removed_home_are_never_merged() {
    let (wires, east, west) = linked(8, ActiveActive).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for other in [&east, &west] {
        other.add_peer(&north).await;
        north.add_peer(other).await;
    }
    enable(&east, &north, None, &[&east, &west, &north]).await;
    west.put("t", "a", "m", "v").await;
    until_equal("t", &[&east, &west, &north]).await;
    for survivor in [&west, &north] {
        partition(&wires, "east", &survivor.name, true);
    }
    west.replicator.failover("t", false, false).await.unwrap();
    for survivor in [&west, &north] {
        survivor.replicator.disable("t", "east", true).await.unwrap();
    }
    admit_conditional_write_alone(&east).await;
    for survivor in [&west, &north] {
        partition(&wires, "east", &survivor.name, false);
    }
    let refusal = west.replicator.resync("t", "east", false).await.unwrap_err();
    assert!(refusal.message().contains("east may have taken"), "{refusal}");
}

/// INV-99.
#[tokio::test(start_paused = true)]
async fn conditional_writes_without_a_link_are_merged_only_for_the_owner_or_by_force() {
    let (_wires, east, west) = linked(10, ActiveActive).await;
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    east.replicator.disable("t", "west", false).await.unwrap();
    admit_conditional_write_alone(&east).await;
    enable(&west, &east, None, &[&east, &west]).await;

    east.replicator.disable("t", "west", false).await.unwrap();
    for region in [&east, &west] {
        admit_conditional_write_alone(region).await;
    }
    west.put("t", "b", "m", "2").await;
    let resynced = west.replicator.resync("t", "east", false).await.unwrap_err();
    assert_eq!(resynced.reason(), Reason::TableMismatch);
    let enabled = east.replicator.enable("t", "west").await.unwrap_err();
    assert!(
        enabled.next_action().contains("enable t --peer west --force"),
        "{enabled}"
    );

    let forced = LinkOptions {
        force: true,
        ..LinkOptions::default()
    };
    east.replicator.enable_with("t", "west", forced).await.unwrap();
    settle(&[&east, &west]).await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.cells("t").len(), 2);
}

/// Returns once the region has recorded a conditional write that no peer has acknowledged.
async fn admit_conditional_write_alone(region: &Region) {
    let admitting = async {
        while !region.view().table("t").unwrap().unchecked_writes {
            let _ = region.replicator.admit_conditional(&region.tablets("t")[0]).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(LONG, admitting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_new_primary_resyncs_an_old_one_that_has_given_up_the_link() {
    let (wires, east, west) = linked(9, ActivePassive).await;
    partition(&wires, "east", "west", true);
    west.replicator.failover("t", false, false).await.unwrap();
    east.replicator.disable("t", "west", true).await.unwrap();
    partition(&wires, "east", "west", false);
    until("west knows", || west.state("t") == CopyState::Degraded).await;
    west.replicator.resync("t", "east", false).await.unwrap();
    settle(&[&east, &west]).await;
    assert_eq!(ownership(&east).owner, west.id);
}

/// INV-87.
#[tokio::test(start_paused = true)]
async fn a_table_that_was_created_again_joins_only_while_it_is_empty() {
    let (_wires, east, west) = linked(2, ActivePassive).await;
    let history = |region: &Region| region.view().table("t").unwrap().history.clone();
    east.put("t", "a", "m", "original").await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!(history(&east), history(&west));
    east.replicator.disable("t", "west", false).await.unwrap();
    let recreate = async || {
        east.catalog
            .execute(Command::DropTable { name: "t".into() })
            .await
            .unwrap();
        east.create_table("t", &["m"], &[]).await;
    };
    recreate().await;
    east.put("t", "a", "m", "reloaded").await;
    let enabled = east.replicator.enable("t", "west").await.unwrap_err();
    let resynced = west.replicator.resync("t", "east", false).await.unwrap_err();
    for refusal in [enabled, resynced] {
        assert!(
            refusal
                .next_action()
                .contains("in region east: tidemark table rename t"),
            "{refusal}"
        );
    }

    recreate().await;
    enable(&east, &west, None, &[&east, &west]).await;
    until_equal("t", &[&east, &west]).await;
    assert_eq!((history(&east), east.cells("t").len()), (history(&west), 1));
}

/// INV-80.
#[tokio::test(start_paused = true)]
async fn a_target_that_cannot_call_the_owner_is_not_given_the_table() {
    let (wires, east, west) = linked(3, ActivePassive).await;
    wires.wire("west", "east").partitioned.store(true, Ordering::Relaxed);
    let refusal = east.replicator.switchover("t", "west", LONG).await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::SwitchoverAborted, "{refusal}");
    assert!(ownership(&east).owner == east.id && takes(&east, WriteKind::Plain) && rejects(&west, WriteKind::Plain));
}

/// INV-89.
#[tokio::test(start_paused = true)]
async fn a_failover_is_contested_until_the_old_home_has_shipped_its_writes() {
    let (wires, east, west) = linked(4, ActiveActive).await;
    partition(&wires, "east", "west", true);
    west.replicator.failover("t", false, false).await.unwrap();
    let old_epoch = ownership(&east).epoch;
    east.put("t", "a", "m", "late").await;
    assert!(ownership(&west).contested().is_some());

    partition(&wires, "east", "west", false);
    until("the failover is settled", || ownership(&west).contested().is_none()).await;
    assert!(west.cells("t").len() == 1 && rejects(&east, WriteKind::Conditional));
    let tablet = &east.tablets("t")[0];
    assert!(
        tablet
            .wait_for_peers(0, old_epoch, 0, LONG)
            .await
            .unwrap()
            .is_some_and(|why| why.is_permanent())
    );
    assert_eq!(
        tablet.wait_for_peers(0, 0, 0, LONG).await.unwrap(),
        None,
        "a put is confirmed"
    );
}

/// INV-91.
#[tokio::test(start_paused = true)]
async fn a_standby_that_lacks_a_lost_regions_writes_is_neither_safe_nor_promoted() {
    let (wires, east, west) = linked(5, ActivePassive).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for other in [&east, &west] {
        other.add_peer(&north).await;
        north.add_peer(other).await;
    }
    enable(&east, &north, None, &[&east, &west, &north]).await;
    partition(&wires, "east", "north", true);
    east.put("t", "a", "m", "v").await;
    until("west has the row", || west.cells("t").len() == 1).await;
    partition(&wires, "east", "west", true);
    west.replicator.failover("t", false, false).await.unwrap();
    until_owner(&west, &[&west, &north]).await;
    for survivor in [&west, &north] {
        survivor.replicator.disable("t", "east", true).await.unwrap();
        let status = west.replicator.dr_status(&[]).await.unwrap().remove(0);
        let candidate = status.candidates.iter().find(|it| it.region == "north").unwrap();
        assert!(
            candidate
                .problems
                .iter()
                .any(|it| it.contains("may lack writes of east")),
            "{status:?}"
        );
        let refusal = west.replicator.switchover("t", "north", LONG).await.unwrap_err();
        assert!(
            refusal
                .next_action()
                .contains("in region west: tidemark replication resync t --peer north")
        );
    }

    west.replicator.resync("t", "north", false).await.unwrap();
    settle(&[&west, &north]).await;
    west.replicator.switchover("t", "north", LONG).await.unwrap();
    assert_eq!(north.cells("t").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_region_that_the_owner_has_abandoned_learns_that_it_is_behind() {
    let (wires, east, west) = linked(6, ActiveActive).await;
    partition(&wires, "east", "west", true);
    east.replicator.disable("t", "west", true).await.unwrap();
    east.put("t", "a", "m", "v").await;
    partition(&wires, "east", "west", false);
    until("west knows", || west.state("t") == CopyState::Behind).await;
    enable(&west, &east, None, &[&east, &west]).await;
    assert_eq!((west.state("t"), west.cells("t").len()), (CopyState::Complete, 1));
}
