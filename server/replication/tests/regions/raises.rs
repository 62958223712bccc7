//! A region that raises a TTL or a version limit later than its peer records that the old setting was in force until
//! then. A resync must not copy that record to the peer, whether or not the table keeps history (INV-97).

use crate::support::{Region, east_and_west, until, until_equal};
use std::time::Duration;
use tidemark_base::{BatchBuilder, FamilyId};
use tidemark_catalog::{Command, FamilyChange, SyncPhase};
use tidemark_runtime::Clock;

const HOUR: i64 = 3_600_000_000;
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
    /// West has raised the setting, and east holds back the stream with that change (INV-98).
    OnHeldLink,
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

async fn until_round_ends(regions: [&Region; 2]) {
    for region in regions {
        until("the round ends", || region.phase("t") == Some(SyncPhase::Done)).await;
        region.table_ready("t").await;
    }
    until_equal("t", &regions).await;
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
    until_round_ends([east, west]).await;
}

async fn check_resync(raise: Raise, late: Late, has_history: bool) {
    let (_wires, east, west) = east_and_west(131).await;
    link(&east, &west, raise.from, has_history).await;
    if !matches!(late, Late::OnHeldLink) {
        east.replicator.disable("t", "west", true).await.unwrap();
    }
    east.change_family("t", raise.to.clone()).await;
    let expected = match late {
        // East refuses old timestamps until west has reported the raise, so the cell must grow old instead.
        Late::OnHeldLink => {
            put_aged(&east, "a", &[0]).await;
            until_equal("t", &[&east, &west]).await;
            for region in [&east, &west] {
                region.skew(Duration::from_secs(2 * 3_600));
            }
            1
        }
        Late::InTheResync | Late::WithoutLink => {
            put_aged(&east, "a", &[0, 4, 8]).await;
            3
        }
    };
    if !matches!(late, Late::InTheResync) {
        west.change_family("t", raise.to).await;
    }

    let plan = east.replicator.resync("t", "west", false).await.unwrap();
    until_round_ends([&east, &west]).await;
    for region in [&east, &west] {
        let cells = region.cells("t").into_keys();
        let kept = cells.filter(|(row, ..)| row == b"a").count();
        assert_eq!(
            kept, expected,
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

#[tokio::test(start_paused = true)]
async fn a_raise_that_the_link_holds_back_deletes_nothing() {
    for has_history in [false, true] {
        check_resync(ttl_raise(), Late::OnHeldLink, has_history).await;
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
