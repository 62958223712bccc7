//! Schema changes reach every region and converge, and status shows them until they have (INV-53). Those that can
//! delete cells are applied only by a running command (INV-97).

use crate::support::{Region, Wires, east_and_west, tablet_settings, until, until_equal};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::limits::FAMILIES_MAX;
use tidemark_base::{BatchBuilder, ColumnTypes, FamilyId, Reason, ValueType};
use tidemark_catalog::{Command, FamilyChange, FamilySpec, LinkChange, RolledBack};
use tidemark_runtime::Clock;

const HOUR: i64 = 3_600_000_000;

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

fn ttl(micros: i64) -> FamilyChange {
    FamilyChange {
        ttl_micros: Some(Some(micros)),
        ..FamilyChange::new("m")
    }
}

/// Writes a version of one column.
async fn put_aged(region: &Region, age_micros: i64) {
    let (mut batch, timestamp) = (BatchBuilder::new(), region.clock.now_micros() - age_micros);
    batch.begin_row(b"a").unwrap();
    batch.put(FamilyId::derive("m", 0), b"q", timestamp, b"v").unwrap();
    batch.end_row().unwrap();
    region.write("t", &batch.finish().unwrap()).await;
}

/// Waits until the peer refuses the region's stream.
async fn until_held(region: &Region) {
    let held = region.until_status("t", "the stream is held", |link| {
        link.cause.contains("holds the stream back")
    });
    held.await;
}

async fn resync_and_expect(good: &Region, other: &Region, cells: u64) {
    let settings = families(good);
    good.replicator.resync("t", &other.name, false).await.unwrap();
    for region in [good, other] {
        let is_done = || region.view().table("t").unwrap().unfinished_round().is_none();
        until("the round has ended", is_done).await;
    }
    until_equal("t", &[good, other]).await;
    assert_eq!((families(other), other.digest("t").await.0), (settings, cells));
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

#[tokio::test(start_paused = true)]
async fn additions_during_a_partition_are_pending_and_then_converge() {
    let (wires, east, west) = linked(61).await;
    partition(&wires, "east", "west", true);
    east.add_family("t", "new").await;
    east.put("t", "a", "new", "1").await;
    west.add_family("t", "other").await;
    assert_eq!(
        east.status("t").await.schema_pending,
        ["set-family m:default=true in west", "add-family new in west"]
    );

    partition(&wires, "east", "west", false);
    for region in [&east, &west] {
        until("the families converge", || families(region).len() == 3).await;
        until_pending(region, &[]).await;
    }
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.digest("t").await.0, 1);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_of_retention_needs_all_three_regions_and_a_fast_clock_blocks_nothing() {
    let (wires, east, west) = linked(62).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for region in [&east, &west] {
        region.add_peer(&north).await;
        north.add_peer(region).await;
    }
    let all = [&east, &west, &north];
    link(&west, &north, &all).await;
    let before = families(&east);
    for (from, to) in [("east", "north"), ("north", "east")] {
        wires.wire(from, to).partitioned.store(true, Ordering::Relaxed);
        for (set, drop) in [(vec![limit(2)], &[][..]), (vec![ttl(HOUR)], &[]), (Vec::new(), &["m"])] {
            let error = east.alter_everywhere("t", set, drop).await.unwrap_err();
            assert!(error.message().contains("north cannot take part"), "{error}");
        }
        partition(&wires, "east", "north", false);
    }
    assert!(all.iter().all(|region| families(region) == before));

    east.skew(Duration::from_secs(3_600));
    for (region, max) in [(&east, 2), (&north, 3)] {
        region.alter_everywhere("t", vec![limit(max)], &[]).await.unwrap();
        assert!(all.iter().all(|region| families(region)[0].3 == Some(max)));
    }
    north.alter_everywhere("t", Vec::new(), &["m"]).await.unwrap();
    assert!(all.iter().all(|region| !has(region, "m")));
    partition(&wires, "east", "north", true);
    north.add_family("t", "m").await;
    let renewed = || families(&east) == [("m".to_owned(), 1, None, None)];
    until("the new generation arrives through west", renewed).await;
    for region in [east, west, north] {
        region.stop().await;
    }
}

/// INV-97, INV-98.
#[tokio::test(start_paused = true)]
async fn an_interrupted_drop_takes_no_newer_cells_and_none_are_acknowledged() {
    let (wires, east, west) = linked(65).await;
    partition(&wires, "east", "west", true);
    east.drop_family("t", "m").await;
    west.replicator.failover("t", false, false).await.unwrap();
    west.put("t", "a", "m", "newer").await;
    partition(&wires, "east", "west", false);

    let warning = until_pending(&west, &["drop-family m in west"]).await;
    assert!(warning.contains("in region west: tidemark table alter t --drop-family m"));
    until_held(&west).await;
    let error = east.replicator.resync("t", "west", false).await.unwrap_err();
    assert_eq!(error.reason(), Reason::TableMismatch, "{error}");
    // Another command does not take the drop along.
    east.add_family("t", "n").await;
    east.alter_everywhere("t", Vec::new(), &["n"]).await.unwrap();
    assert!(has(&west, "m") && west.cells("t").len() == 1);

    west.alter_everywhere("t", Vec::new(), &["m"]).await.unwrap();
    until_pending(&west, &[]).await;
    until_equal("t", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}

/// INV-97, INV-98.
#[tokio::test(start_paused = true)]
async fn interrupted_lower_limits_take_no_cells_and_a_resync_undoes_them() {
    let (wires, east, west) = linked(66).await;
    partition(&wires, "east", "west", true);
    east.change_family("t", limit(1)).await;
    east.change_family("t", ttl(HOUR)).await;
    for hours in 0..3 {
        put_aged(&west, hours * HOUR).await;
    }
    partition(&wires, "east", "west", false);
    until_held(&east).await;
    let pending = ["set-family m:ttl=1h in west", "set-family m:max-versions=1 in west"];
    until_pending(&west, &pending).await;

    for raise in [limit(9), ttl(9 * HOUR)] {
        let error = west.alter_everywhere("t", vec![raise], &[]).await.unwrap_err();
        assert!(
            error
                .next_action()
                .contains("in region west: tidemark replication resync")
        );
    }
    let error = east.replicator.resync("t", "west", false).await.unwrap_err();
    assert_eq!(error.reason(), Reason::TableMismatch, "{error}");
    resync_and_expect(&west, &east, 3).await;
    east.stop().await;
    west.stop().await;
}

/// INV-97.
#[tokio::test(start_paused = true)]
async fn a_region_that_missed_a_raise_does_not_apply_it_late() {
    let (wires, east, west) = linked(67).await;
    east.alter_everywhere("t", vec![ttl(HOUR)], &[]).await.unwrap();
    put_aged(&east, HOUR / 2).await;
    until_equal("t", &[&east, &west]).await;
    partition(&wires, "east", "west", true);
    east.change_family("t", ttl(9 * HOUR)).await;
    for region in [&east, &west] {
        region.skew(Duration::from_secs(3_600));
    }
    partition(&wires, "east", "west", false);
    until_pending(&west, &["set-family m:ttl=9h in west"]).await;
    let error = west.alter_everywhere("t", vec![ttl(9 * HOUR)], &[]).await.unwrap_err();
    assert_eq!(error.reason(), Reason::TableMismatch, "{error}");
    resync_and_expect(&east, &west, 1).await;
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_changes_back_and_a_rolled_back_link_carries_none() {
    let (_wires, east, west) = linked(63).await;
    east.replicator.pause("t", "west").await.unwrap();
    let error = east.alter_everywhere("t", Vec::new(), &["m"]).await.unwrap_err();
    assert!(error.next_action().contains("replication resume t"), "{error}");
    east.add_family("t", "held").await;
    let warning = until_pending(&west, &["set-family m:default=true in west", "add-family held in west"]).await;
    assert!(
        warning.contains("in region east: tidemark replication resume t"),
        "{warning}"
    );
    west.add_family("t", "n").await;
    until("the other direction is open", || has(&east, "n")).await;
    west.replicator.confirmed_status(Some("t"), false).await.unwrap();
    assert!(!has(&west, "held"));
    east.replicator.resume("t", "west").await.unwrap();
    until("the family arrives", || has(&west, "held")).await;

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
    east.add_family("t", "of_east").await;
    east.catalog.execute(mark).await.unwrap();
    east.replicator.resume("t", "west").await.unwrap();
    west.replicator.resume("t", "east").await.unwrap();
    let is_marked = || west.view().table("t").unwrap().links["east"].rolled_back.is_some();
    until("west has asked east", is_marked).await;
    assert!(!has(&west, "of_east") && !has(&east, "of_west"));
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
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

    east.alter_everywhere("t", Vec::new(), &["x"]).await.unwrap();
    until("the families converge", || {
        has(&west, "late") && families(&east) == families(&west)
    })
    .await;
    until_pending(&east, &[]).await;
    east.stop().await;
    west.stop().await;
}
