//! A region that raises a TTL or a version limit later than its peer records that the old setting was in force until
//! then. No sync round may copy that record to the peer, whether or not the table keeps history (INV-97, INV-98).

use crate::support::{Region, east_and_west, tablet_settings, until, until_equal};
use std::time::Duration;
use tidemark_base::{BatchBuilder, FamilyId};
use tidemark_catalog::{Command, FamilyChange, MergeMode, SyncPhase, TableFamilies};
use tidemark_replication::LinkStatus;
use tidemark_runtime::Clock;

const HOUR: i64 = 3_600_000_000;
/// Longer than the lower TTL.
const RAISE_DELAY: Duration = Duration::from_secs(2 * 3_600);
const HELD: &str = "holds the stream back";
const COPY_HELD: &str = "the copy is failing: east holds the stream back: west has raised the TTL of family m late";
const HISTORY_ENDS: &str = "the table's history starts again";

/// A setting that would delete some of the cells that a test writes, and a setting that keeps them all.
struct Raise {
    from: FamilyChange,
    to: FamilyChange,
}

fn ttl_raise() -> Raise {
    let ttl = |hours: i64| FamilyChange {
        ttl_micros: Some(Some(hours * HOUR)),
        ..FamilyChange::new("m")
    };
    Raise {
        from: ttl(1),
        to: ttl(24),
    }
}

fn limit_raise() -> Raise {
    let limit = |max: u32| FamilyChange {
        max_versions: Some(Some(max)),
        ..FamilyChange::new("m")
    };
    Raise {
        from: limit(1),
        to: limit(5),
    }
}

/// How west comes to raise the setting after east.
#[derive(Clone, Copy, Debug)]
enum Late {
    /// The resync raises the setting.
    InTheResync,
    /// West has raised the setting since the link was removed.
    WithoutLink,
}

async fn keep_history(region: &Region) {
    let mut alter = region.alteration("t", Vec::new(), Vec::new(), &[]);
    let Command::AlterTable { history_micros, .. } = &mut alter else {
        panic!("{alter:?} alters no table");
    };
    *history_micros = Some(12 * HOUR);
    region.catalog.execute(alter).await.unwrap();
    region.table_ready("t").await;
}

/// Writes a version of one column for each age.
async fn put_aged(region: &Region, row: &str, ages_hours: &[i64]) {
    let mut batch = BatchBuilder::new();
    batch.begin_row(row.as_bytes()).unwrap();
    for age_hours in ages_hours {
        let timestamp = region.clock.now_micros() - age_hours * HOUR;
        batch.put(FamilyId::derive("m", 0), b"q", timestamp, b"v").unwrap();
    }
    batch.end_row().unwrap();
    region.write("t", &batch.finish().unwrap()).await;
}

async fn until_round_ends(regions: &[&Region]) {
    for region in regions {
        until("the round ends", || region.phase("t") == Some(SyncPhase::Done)).await;
        region.table_ready("t").await;
    }
    until_equal("t", regions).await;
}

/// Creates the table in east with the lower setting, and links the regions.
async fn link(east: &Region, west: &Region, setting: FamilyChange, has_history: bool) {
    east.create_table("t", &["m"], &["h"]).await;
    east.change_family("t", setting).await;
    if has_history {
        keep_history(east).await;
    }
    // A tablet without rows writes no tombstone for a raise.
    put_aged(east, "b", &[0]).await;
    east.replicator.enable("t", "west").await.unwrap();
    until_round_ends(&[east, west]).await;
}

/// East raises the TTL and takes a cell. West's tablets raise the TTL two hours later, as if they had been down.
async fn raise_on_held_link(east: &Region, west: &Region) {
    east.change_family("t", ttl_raise().to).await;
    // East refuses old timestamps until west has reported the raise, so the cell must grow old instead.
    put_aged(east, "a", &[0]).await;
    until_equal("t", &[east, west]).await;
    for region in [east, west] {
        region.skew(RAISE_DELAY);
    }
    let merge = Command::MergeFamilies {
        table: west.view().table("t").unwrap().id,
        families: TableFamilies::of(east.view().table("t").unwrap()),
        mode: MergeMode::Newest,
    };
    west.catalog.execute(merge).await.unwrap();
    let is_held = |link: &LinkStatus| link.cause.contains(HELD);
    west.until_status("t", "the stream is held", is_held).await;
}

fn cells_of_row_a(region: &Region) -> usize {
    region.cells("t").into_keys().filter(|key| key.0 == b"a").count()
}

async fn check_resync(raise: Raise, late: Late, has_history: bool) {
    let (_wires, east, west) = east_and_west(131).await;
    link(&east, &west, raise.from, has_history).await;
    east.replicator.disable("t", "west", true).await.unwrap();
    east.change_family("t", raise.to.clone()).await;
    put_aged(&east, "a", &[0, 4, 8]).await;
    if matches!(late, Late::WithoutLink) {
        west.change_family("t", raise.to).await;
    }

    let plan = east.replicator.resync("t", "west", false).await.unwrap();
    until_round_ends(&[&east, &west]).await;
    for region in [&east, &west] {
        let kept = cells_of_row_a(region);
        assert_eq!(
            kept, 3,
            "cells in {} with {late:?}, history: {has_history}",
            region.name
        );
    }
    let is_announced = plan.notes.iter().any(|note| note.starts_with(HISTORY_ENDS));
    assert_eq!(is_announced, has_history, "{:?}", plan.notes);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_ttl_that_the_resync_raises_deletes_nothing() {
    for has_history in [false, true] {
        check_resync(ttl_raise(), Late::InTheResync, has_history).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_ttl_that_was_raised_without_the_link_deletes_nothing() {
    for has_history in [false, true] {
        check_resync(ttl_raise(), Late::WithoutLink, has_history).await;
    }
}

/// Waits until east holds back west's copy, and then follows the advice. `all` begins with east and west.
async fn check_copy_is_held(all: &[&Region]) {
    let east = all[0];
    let west = all[1];
    let is_decided = |link: &LinkStatus| format!("{link:?}").contains(COPY_HELD) || cells_of_row_a(east) == 0;
    let decision = async {
        while !is_decided(&west.status_with("t", "east").await) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), decision).await.unwrap();
    assert_eq!(cells_of_row_a(east), 1, "the copy has deleted a cell");

    east.replicator.disable("t", "west", true).await.unwrap();
    east.replicator.resync("t", "west", false).await.unwrap();
    until_round_ends(all).await;
    for region in all {
        assert_eq!(cells_of_row_a(region), 1, "in {}", region.name);
    }
}

/// INV-98.
#[tokio::test(start_paused = true)]
async fn a_resync_copies_no_raise_that_the_stream_holds_back() {
    for (is_run_in_east, has_history) in [(true, false), (true, true), (false, false)] {
        let (_wires, east, west) = east_and_west(133).await;
        link(&east, &west, ttl_raise().from, has_history).await;
        raise_on_held_link(&east, &west).await;
        if is_run_in_east {
            east.replicator.resync("t", "west", false).await.unwrap();
        } else {
            west.replicator.resync("t", "east", false).await.unwrap();
        }
        check_copy_is_held(&[&east, &west]).await;
        east.stop().await;
        west.stop().await;
    }
}

/// INV-98.
#[tokio::test(start_paused = true)]
async fn the_round_of_a_third_region_copies_no_raise_that_the_stream_holds_back() {
    let (wires, east, west) = east_and_west(134).await;
    link(&east, &west, ttl_raise().from, false).await;
    raise_on_held_link(&east, &west).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    north.skew(RAISE_DELAY);
    for region in [&east, &west] {
        region.add_peer(&north).await;
        north.add_peer(region).await;
    }
    east.replicator.enable("t", "north").await.unwrap();
    check_copy_is_held(&[&east, &west, &north]).await;
    for region in [east, west, north] {
        region.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_limit_that_is_raised_late_evicts_nothing() {
    for late in [Late::InTheResync, Late::WithoutLink] {
        for has_history in [false, true] {
            check_resync(limit_raise(), late, has_history).await;
        }
    }
}

/// INV-141.
#[tokio::test(start_paused = true)]
async fn a_resync_keeps_the_history_if_the_settings_have_not_changed() {
    for setting in [ttl_raise().from, limit_raise().from] {
        let (_wires, east, west) = east_and_west(132).await;
        link(&east, &west, setting, true).await;
        east.replicator.disable("t", "west", true).await.unwrap();
        let plan = east.replicator.resync("t", "west", false).await.unwrap();
        assert_eq!(plan.notes, [""; 0]);
        let view = east.view();
        assert!(view.table("t").unwrap().sync.as_ref().unwrap().plan.keeps_history);
        east.stop().await;
        west.stop().await;
    }
}
