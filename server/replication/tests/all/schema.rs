//! Schema changes reach every region and converge, and status shows them until they have (INV-53).

use crate::support::{Region, Wires, east_and_west, tablet_settings, until, until_equal};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::limits::FAMILIES_MAX;
use tidemark_base::{ColumnTypes, ValueType};
use tidemark_catalog::{Command, FamilyChange, FamilySpec, LinkChange, RolledBack};

const CENTURY: i64 = 100 * 365 * 86_400_000_000;

/// Name, generation, TTL and version limit of each family.
fn families(region: &Region) -> Vec<(String, u32, Option<i64>, Option<u32>)> {
    let view = region.view();
    let records = view.table("t").unwrap().families.iter();
    let mut all: Vec<_> = records
        .map(|f| {
            (
                f.settings.name.clone(),
                f.generation,
                f.settings.ttl_micros,
                f.settings.max_versions,
            )
        })
        .collect();
    all.sort();
    all
}

fn has(region: &Region, family: &str) -> bool {
    region.view().table("t").unwrap().family(family).is_some()
}

fn limit(max: u32) -> FamilyChange {
    FamilyChange {
        max_versions: Some(Some(max)),
        ..FamilyChange::new("m")
    }
}

fn partition(wires: &Wires, a: &str, b: &str, cut: bool) {
    for (from, to) in [(a, b), (b, a)] {
        wires.wire(from, to).partitioned.store(cut, Ordering::Relaxed);
    }
}

/// Links table `t`, and waits until the sync round has ended in all of `all`.
async fn link(from: &Region, to: &Region, all: &[&Region]) {
    from.replicator.enable("t", &to.name).await.unwrap();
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

async fn linked(seed: u64) -> (std::sync::Arc<Wires>, Region, Region) {
    let (wires, east, west) = east_and_west(seed).await;
    east.create_table("t", &["m"], &["h"]).await;
    link(&east, &west, &[&east, &west]).await;
    until_equal("t", &[&east, &west]).await;
    (wires, east, west)
}

/// Waits until the region's status shows exactly these pending changes. Returns the warning.
async fn until_pending(region: &Region, expected: &[&str]) -> String {
    let status = region.until_status("t", "the pending changes", |link| link.schema_pending == expected);
    status.await.warning
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_during_a_partition_are_pending_and_then_converge() {
    let (wires, east, west) = linked(61).await;
    east.add_family("t", "old").await;
    until("the family arrives", || has(&west, "old")).await;
    until_pending(&east, &[]).await;

    partition(&wires, "east", "west", true);
    east.change_family("t", limit(2)).await;
    east.add_family("t", "new").await;
    east.put("t", "a", "new", "1").await;
    let ttl = FamilyChange {
        ttl_micros: Some(Some(CENTURY)),
        ..FamilyChange::new("m")
    };
    west.change_family("t", ttl).await;
    west.drop_family("t", "old").await;
    // The cells of a family that the peer has dropped must not hold up the others.
    east.put("t", "b", "old", "dropped").await;
    let pending = ["set-family m:max-versions=2 in west", "add-family new in west"];
    assert_eq!(east.status("t").await.schema_pending, pending);

    partition(&wires, "east", "west", false);
    let expected = [
        ("m".to_owned(), 0, Some(CENTURY), Some(2)),
        ("new".to_owned(), 0, None, None),
    ];
    for region in [&east, &west] {
        until("the families converge", || families(region) == expected).await;
        until_pending(region, &[]).await;
    }
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.digest("t").await.0, 1);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_reaches_a_third_region_through_the_second_and_a_fast_clock_blocks_nothing() {
    let (wires, east, west) = linked(62).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for region in [&east, &west] {
        region.add_peer(&north).await;
        north.add_peer(region).await;
    }
    let all = [&east, &west, &north];
    link(&west, &north, &all).await;
    partition(&wires, "east", "north", true);
    east.skew(Duration::from_secs(3_600));
    for (region, max) in [(&east, 2), (&north, 3)] {
        region.change_family("t", limit(max)).await;
        let arrived = || all.iter().all(|region| families(region)[0].3 == Some(max));
        until("the limit is everywhere", arrived).await;
    }
    north.alter("t", vec![FamilySpec::new("m")], Vec::new(), &["m"]).await;
    let renewed = || {
        all.iter()
            .all(|region| families(region) == [("m".to_owned(), 1, None, None)])
    };
    until("the new generation is everywhere", renewed).await;
    for region in [east, west, north] {
        region.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_changes_back_and_a_rolled_back_link_carries_none() {
    let (_wires, east, west) = linked(63).await;
    east.replicator.pause("t", "west").await.unwrap();
    east.drop_family("t", "m").await;
    let warning = until_pending(&west, &["drop-family m in west"]).await;
    assert!(
        warning.contains("in region east: tidemark replication resume t"),
        "{warning}"
    );
    west.add_family("t", "n").await;
    until("the other direction is open", || has(&east, "n")).await;
    west.replicator.confirmed_status(Some("t"), false).await.unwrap();
    assert!(has(&west, "m"));
    east.replicator.resume("t", "west").await.unwrap();
    until("the drop arrives", || !has(&west, "m")).await;

    let mark = Command::SetLink {
        table: "t".into(),
        peer: "west".into(),
        change: LinkChange::MarkRolledBack {
            link: east.view().table("t").unwrap().links["west"].link,
            side: RolledBack::Here,
        },
    };
    west.replicator.pause("t", "east").await.unwrap();
    west.add_family("t", "of_west").await;
    east.replicator.pause("t", "west").await.unwrap();
    east.drop_family("t", "n").await;
    east.catalog.execute(mark).await.unwrap();
    east.replicator.resume("t", "west").await.unwrap();
    west.replicator.resume("t", "east").await.unwrap();
    let is_marked = || west.view().table("t").unwrap().links["east"].rolled_back.is_some();
    until("west has asked east", is_marked).await;
    assert!(has(&west, "n") && !has(&east, "of_west"));
    east.stop().await;
    west.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicts_are_reported_until_a_drop_resolves_them() {
    let (wires, east, west) = linked(64).await;
    let typed = |value_type| FamilySpec {
        types: Some(ColumnTypes::all(value_type)),
        ..FamilySpec::new("x")
    };
    partition(&wires, "east", "west", true);
    let spares = (2..FAMILIES_MAX).map(|n| FamilySpec::new(format!("spare{n}")));
    let full = spares.chain([typed(ValueType::Int64)]).collect();
    west.alter("t", full, Vec::new(), &[]).await;
    east.alter(
        "t",
        vec![typed(ValueType::Bool), FamilySpec::new("late")],
        Vec::new(),
        &[],
    )
    .await;
    partition(&wires, "east", "west", false);
    let pending = ["x in west", "late in west", "spare63 in east"].map(|what| format!("conflict of family {what}"));
    let warning = until_pending(&west, &pending.each_ref().map(String::as_str)).await;
    assert!(
        warning.contains("type=int64 in west and type=bool in east"),
        "{warning}"
    );
    assert!(warning.contains("west cannot add family late of east"), "{warning}");

    east.drop_family("t", "x").await;
    until("the families converge", || {
        has(&west, "late") && families(&east) == families(&west)
    })
    .await;
    until_pending(&east, &[]).await;
    east.stop().await;
    west.stop().await;
}
