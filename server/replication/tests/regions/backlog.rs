//! A link's backlog is bounded (INV-54), and an idle link stays truthful without closing timestamps (INV-43).

use crate::support::{Region, east_and_west, until, until_equal};
use std::sync::atomic::Ordering;
use tidemark_catalog::{Command, LinkChange};
use tidemark_replication::{DiskSpace, StreamState};
use tidemark_runtime::Clock;

const MIB: u64 = 1 << 20;

/// Writes rows of 100 kB.
async fn fill(region: &Region, table: &str, rows: u64) {
    for n in 0..rows {
        region.put(table, &format!("r{n}"), "m", &"x".repeat(100_000)).await;
    }
}

async fn link(east: &Region, west: &Region, table: &str) {
    east.create_table(table, &["m"], &["h"]).await;
    east.replicator.enable(table, "west").await.unwrap();
    west.table_ready(table).await;
    for region in [east, west] {
        let streaming = region.until_status(table, "streaming", |link| link.state() == StreamState::Streaming);
        streaming.await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_link_warns_and_then_expires_past_its_budget() {
    let (_wires, east, west) = east_and_west(81).await;
    link(&east, &west, "t").await;
    let budget = Command::SetLink {
        table: "t".into(),
        peer: "west".into(),
        change: LinkChange::SetBacklogBudget(Some(MIB)),
    };
    east.catalog.execute(budget).await.unwrap();
    east.replicator.pause("t", "west").await.unwrap();
    east.until_status("t", "paused", |link| {
        link.streams.iter().all(|stream| stream.state() == StreamState::Paused)
    })
    .await;
    fill(&east, "t", 7).await;
    let warned = east
        .until_status("t", "a warning", |link| {
            link.warning.contains("--backlog-budget") && link.backlog_node_bytes > 700_000
        })
        .await;
    assert_eq!(warned.backlog_budget_bytes, Some(MIB));
    assert_eq!(warned.state(), StreamState::Paused);

    fill(&east, "t", 4).await;
    for region in [&east, &west] {
        let expired = region
            .until_status("t", "expired", |link| link.state() == StreamState::Expired)
            .await;
        assert!(expired.action.contains("tidemark replication resync t"), "{expired:?}");
        assert!(expired.lag_ms > 0 && !expired.lag_exact && !expired.rpo_exact);
    }
    until("the feeds are trimmed", || {
        let is_empty = |tablet: &tidemark_tablet::Tablet| tablet.engine().unwrap().feed_bytes() == 0;
        east.tablets("t").iter().all(is_empty)
    })
    .await;
    east.put("t", "later", "m", "writes continue").await;
    until("the gauge shows it", || {
        let line = "tidemark_replication_expired{table=\"t\",peer=\"west\"} 1";
        east.metrics.encode().contains(line)
    })
    .await;
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_nearly_full_disk_expires_only_the_largest_backlog() {
    let (wires, east, west) = east_and_west(82).await;
    link(&east, &west, "large").await;
    link(&east, &west, "small").await;
    wires.wire("east", "west").partitioned.store(true, Ordering::Relaxed);
    fill(&east, "large", 30).await;
    fill(&east, "small", 15).await;
    east.replicator.set_disk_space(DiskSpace {
        free_bytes: 11 * MIB,
        used_bytes: 90 * MIB,
        reserve_bytes: 10 * MIB,
    });
    east.until_status("large", "expired", |link| link.state() == StreamState::Expired)
        .await;
    wires.wire("east", "west").partitioned.store(false, Ordering::Relaxed);
    until_equal("small", &[&east, &west]).await;
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_link_stays_current_without_records_and_notices_a_dead_peer() {
    let (wires, east, west) = east_and_west(83).await;
    link(&east, &west, "t").await;
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    let closed_micros = |region: &Region| {
        let tablets = region.tablets("t");
        let closed = tablets.iter().map(|tablet| tablet.replication_state().closed_hlc).max();
        closed.unwrap().ms() as i64 * 1_000
    };
    west.until_status("t", "the watermark passes the last record", |link| {
        let recovery_point = west.clock.now_micros() - link.rpo_ms as i64 * 1_000;
        link.rpo_exact && link.complete_through_micros.min(recovery_point) > closed_micros(&east) + 500_000
    })
    .await;
    let idle = east
        .until_status("t", "so does the acknowledged time", |link| {
            link.acknowledged_through_micros > closed_micros(&east) + 500_000
        })
        .await;
    assert_eq!((idle.state(), idle.lag_ms), (StreamState::Streaming, 0));
    // O14: the closes after the write were enough for garbage collection in both regions.
    let written = east.tablets("t")[0].replication_state().last_commit_ts;
    for region in [&east, &west] {
        until("the safe point passes the write", || {
            region.tablets("t")[0].gc_safe_point() >= written
        })
        .await;
    }

    wires.wire("east", "west").partitioned.store(true, Ordering::Relaxed);
    east.until_status("t", "blocked", |link| link.state() == StreamState::Blocked)
        .await;
    east.put("t", "b", "m", "2").await;
    let missing_micros = east.clock.now_micros();
    let stale = west
        .until_status("t", "the RPO grows", |link| link.rpo_ms > 1_000)
        .await;
    assert!(stale.complete_through_micros < missing_micros);
    east.stop().await;
    west.stop().await;
}
