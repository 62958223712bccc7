//! Replication while tablets split in either region (INV-59).

use crate::support::*;
use std::sync::atomic::Ordering;
use tidemark_base::{BatchBuilder, FamilyId, RowRange, TimestampRange};
use tidemark_replication::StreamState;
use tidemark_runtime::Clock;

/// Writes one batch with a row under each of the letters.
async fn put_letters(region: &Region, letters: &str, suffix: &str) -> u64 {
    let mut batch = BatchBuilder::new();
    for letter in letters.chars() {
        batch.begin_row(format!("{letter}{suffix}").as_bytes()).unwrap();
        batch.put(FamilyId::derive("m", 0), b"q", 1, b"v").unwrap();
        batch.end_row().unwrap();
    }
    region.write("t", &batch.finish().unwrap()).await;
    letters.len() as u64
}

#[tokio::test(start_paused = true)]
async fn both_regions_split_while_partitioned_and_apply_each_row_once() {
    let (wires, east, west) = east_and_west(1).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    let mut rows = [put_letters(&east, "aemx", "-e").await, 0];
    until_equal("t", &[&east, &west]).await;
    let both = [wires.wire("east", "west"), wires.wire("west", "east")];
    for wire in &both {
        wire.partitioned.store(true, Ordering::Relaxed);
        wire.duplicate.store(true, Ordering::Relaxed);
        wire.delay_ms_max.store(20, Ordering::Relaxed);
        wire.drop_every_nth_response.store(5, Ordering::Relaxed);
    }
    for round in 0..20 {
        rows[0] += put_letters(&east, "xaem", &format!("-e{round}")).await;
        rows[1] += put_letters(&west, "aemx", &format!("-w{round}")).await;
    }
    for (region, at) in [(&east, "k"), (&west, "s"), (&east, "c"), (&west, "c")] {
        region.split("t", at).await;
    }
    for letter in ["a", "e", "x"] {
        rows[0] += put_letters(&east, letter, "-child").await;
    }
    assert!(east.status("t").await.lag_ms > 0, "the children owe the backlog");

    both.iter()
        .for_each(|wire| wire.partitioned.store(false, Ordering::Relaxed));
    // These splits meet messages in flight.
    west.split("t", "g").await;
    east.split("t", "w").await;
    let split_ms = east.clock.now_ms();
    until_equal("t", &[&east, &west]).await;
    assert_eq!(east.digest("t").await.0, rows[0] + rows[1]);
    for (region, received) in [(&west, rows[0]), (&east, rows[1])] {
        let status = region
            .until_status("t", "the ancestors hold nothing back", |link| {
                let is_current = link.rpo_exact && link.complete_through_micros > split_ms as i64 * 1_000;
                is_current && link.state() == StreamState::Streaming
            })
            .await;
        assert_eq!((status.rows_applied, status.streams.len()), (received, 4));
    }
    until("garbage collection passes the splits", || {
        let tablets = [east.tablets("t"), west.tablets("t")].concat();
        tablets.iter().for_each(|tablet| tablet.request_closed_timestamp());
        let mut horizons = tablets
            .iter()
            .map(|tablet| tablet.replication_state().purge_horizon.hlc);
        horizons.all(|hlc| hlc.ms() > split_ms)
    })
    .await;
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_inherited_range_delete_and_quarantine_reach_both_children() {
    let (wires, east, west) = east_and_west(2).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    put_letters(&east, "aemx", "").await;
    wires.hide_families_from("west", true);
    east.add_family("t", "late").await;
    east.put("t", "y", "late", "v").await;
    west.until_status("t", "quarantined", |link| link.rows_quarantined == 1)
        .await;
    east.replicator.pause("t", "west").await.unwrap();
    let (mut delete, start, end) = (BatchBuilder::new(), "b".into(), Some("n".into()));
    delete
        .push_range_delete(&RowRange { start, end }, TimestampRange::ALL)
        .unwrap();
    east.write("t", &delete.finish().unwrap()).await;
    east.split("t", "k").await;
    west.split("t", "g").await;
    east.replicator.resume("t", "west").await.unwrap();

    until("the delete arrives", || west.cells("t").len() == 2).await;
    let link = east
        .until_status("t", "shipped", |link| link.backlog_records == 0)
        .await;
    assert!(link.lag_ms > 0, "the parent's row is still quarantined: {link:?}");
    assert_eq!(west.status("t").await.rows_quarantined, 1);
    wires.hide_families_from("west", false);
    until_equal("t", &[&east, &west]).await;
    assert_eq!(west.cells("t").len(), 3);
    east.stop().await;
    west.stop().await;
}
