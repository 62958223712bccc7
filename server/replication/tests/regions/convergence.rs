//! Regions that write concurrently converge and match an oracle (O5). Each write crosses each link once (O13) and
//! atomically (O12), despite partitions, retries and reordering (R14 to R16).

use crate::support::oracle::visible;
use crate::support::{Region, Wires, cell, east_and_west, tablet_settings, until, until_equal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::normalize::normalize;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{BatchBuilder, FamilyId, PackedBatch, RowRange, Scope, TimestampRange};
use tidemark_oracle::row_entries_of;
use tidemark_replication::StreamState;
use tidemark_runtime::{Clock, RngSource};

fn family(name: &str) -> FamilyId {
    FamilyId::derive(name, 0)
}

/// A few random row mutations, and occasionally a range delete, inside `range`. The key space is small so that the
/// regions conflict.
fn random_batch(rng_source: &RngSource, range: &RowRange, tag: &str) -> Option<PackedBatch> {
    let mut batch = BatchBuilder::new();
    for n in 0..rng_source.range(1..4) {
        let row = format!(
            "{}{}",
            (b'a' + rng_source.range(0..20) as u8) as char,
            rng_source.range(0..3)
        );
        if !range.contains(row.as_bytes()) {
            continue;
        }
        if rng_source.range(0..12) == 0 {
            let end = format!("{}~", &row[..1]);
            let deleted = RowRange {
                start: row.into(),
                end: Some(end.into()),
            };
            let inside = deleted.intersect(range);
            batch.push_range_delete(&inside, TimestampRange::ALL).unwrap();
            continue;
        }
        batch.begin_row(row.as_bytes()).unwrap();
        for _ in 0..rng_source.range(1..5) {
            let qualifier = [b'p' + rng_source.range(0..4) as u8];
            let name = if rng_source.range(0..2) == 0 { "m" } else { "n" };
            let timestamp = rng_source.range(1..4) as i64;
            let scope = Scope::Column {
                family: family(name),
                qualifier: &qualifier,
            };
            match rng_source.range(0..8) {
                0 => batch.delete(scope, TimestampRange::one(timestamp)).unwrap(),
                1 => batch.delete(Scope::Row, TimestampRange::ALL).unwrap(),
                _ => {
                    let value = format!("{tag}-{n}-{}", rng_source.range(0..1_000_000));
                    batch
                        .put(family(name), &qualifier, timestamp, value.as_bytes())
                        .unwrap();
                }
            }
        }
        batch.end_row().unwrap();
    }
    batch.finish().map(|batch| normalize(&batch, 0).unwrap())
}

/// Writes random batches, each inside one tablet. Returns the acknowledged entries and the row count.
async fn write_randomly(region: &Region, table: &str, batches: usize, seed: u64) -> (Vec<RowEntry>, u64) {
    let rng_source = RngSource::from_seed(seed);
    let ranges: Vec<RowRange> = region
        .tablets(table)
        .iter()
        .map(|tablet| tablet.descriptor().range.clone())
        .collect();
    let (mut row_entries, mut rows) = (Vec::new(), 0);
    for _ in 0..batches {
        let range = &ranges[rng_source.range(0..ranges.len() as u64) as usize];
        if let Some(batch) = random_batch(&rng_source, range, &region.name) {
            let first = region.write(table, &batch).await;
            row_entries.extend(row_entries_of(&batch, first));
            rows += batch.rows_len() as u64;
        }
    }
    (row_entries, rows)
}

#[tokio::test(start_paused = true)]
async fn two_regions_with_other_splits_write_the_same_cells_and_end_equal_to_the_oracle() {
    let (_wires, east, west) = east_and_west(1).await;
    east.create_table("t", &["m", "n"], &["h"]).await;
    west.create_table("t", &["m", "n"], &["d", "m"]).await;
    let enabled = east.replicator.enable("t", "west").await.unwrap();
    assert!(!enabled.created_at_peer && enabled.families_added.is_empty());
    let ((mut row_entries, east_rows), (west_row_entries, west_rows)) =
        tokio::join!(write_randomly(&east, "t", 250, 11), write_randomly(&west, "t", 250, 12),);
    row_entries.extend(west_row_entries);
    until_equal("t", &[&east, &west]).await;
    let expected = visible(row_entries);
    assert!(!expected.is_empty());
    assert_eq!(east.cells("t"), expected);
    assert_eq!(west.cells("t"), expected);
    // O13, INV-41: every local write was shipped once, and none was shipped back.
    let (at_east, at_west) = (east.status("t").await, west.status("t").await);
    assert_eq!(at_east.rows_shipped, east_rows);
    assert_eq!(at_west.rows_shipped, west_rows);
    assert_eq!((at_east.duplicates, at_west.duplicates), (0, 0));
    assert_eq!(
        (at_east.state(), at_west.state()),
        (StreamState::Streaming, StreamState::Streaming)
    );
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn duplicates_lost_responses_and_reordering_change_nothing() {
    let (wires, east, west) = east_and_west(2).await;
    for (from, to) in [("east", "west"), ("west", "east")] {
        let wire = wires.wire(from, to);
        wire.duplicate.store(true, Ordering::Relaxed);
        wire.drop_every_nth_response.store(7, Ordering::Relaxed);
        wire.delay_ms_max.store(20, Ordering::Relaxed);
    }
    east.create_table("t", &["m", "n"], &["h"]).await;
    assert!(east.replicator.enable("t", "west").await.unwrap().created_at_peer);
    west.table_ready("t").await;
    let ((mut row_entries, east_rows), (west_row_entries, west_rows)) =
        tokio::join!(write_randomly(&east, "t", 150, 21), write_randomly(&west, "t", 150, 22),);
    row_entries.extend(west_row_entries);
    until_equal("t", &[&east, &west]).await;
    let expected = visible(row_entries);
    assert_eq!(east.cells("t"), expected);
    assert_eq!(west.cells("t"), expected);
    let (at_east, at_west) = (east.status("t").await, west.status("t").await);
    assert!(at_west.duplicates > 0 && at_east.duplicates > 0);
    // Each row is applied once despite the duplicates. Both regions have the same splits, so row counts match.
    assert_eq!(at_west.rows_applied, east_rows);
    assert_eq!(at_east.rows_applied, west_rows);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn three_regions_in_a_mesh_ship_each_write_once_over_each_link() {
    let wires = Wires::new(3);
    let mut regions = Vec::new();
    for (name, region_id) in [("east", 1), ("west", 2), ("north", 3)] {
        regions.push(Region::start(name, region_id, &wires, tablet_settings()).await);
    }
    for a in &regions {
        for b in regions.iter().filter(|b| b.id != a.id) {
            a.add_peer(b).await;
        }
    }
    let [east, west, north] = &regions[..] else {
        unreachable!()
    };
    east.create_table("t", &["m", "n"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.replicator.enable("t", "north").await.unwrap();
    west.replicator.enable("t", "north").await.unwrap();
    let ((mut row_entries, rows_e), (row_entries_w, rows_w), (row_entries_n, rows_n)) = tokio::join!(
        write_randomly(east, "t", 80, 31),
        write_randomly(west, "t", 80, 32),
        write_randomly(north, "t", 80, 33),
    );
    row_entries.extend(row_entries_w.into_iter().chain(row_entries_n));
    until_equal("t", &[east, west, north]).await;
    let expected = visible(row_entries);
    for region in [east, west, north] {
        assert_eq!(region.cells("t"), expected, "{}", region.name);
    }
    for (from, rows) in [(east, rows_e), (west, rows_w), (north, rows_n)] {
        for to in regions.iter().filter(|to| to.id != from.id) {
            let shipped = from.status_with("t", &to.name).await.rows_shipped;
            assert_eq!(shipped, rows, "{} ships what was written there, once", from.name);
            let incoming = to.status_with("t", &from.name).await;
            assert_eq!((incoming.rows_applied, incoming.duplicates), (rows, 0));
        }
    }
    for region in regions {
        region.stop().await;
    }
}

/// O12: a reader at the peer sees all cells of a row mutation or none.
#[tokio::test(start_paused = true)]
async fn a_row_mutation_is_atomic_at_the_peer() {
    const CELLS: usize = 8;
    let (_wires, east, west) = east_and_west(4).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    let done = Arc::new(AtomicBool::new(false));
    let watch = {
        let (tablets, done) = (west.tablets("t"), done.clone());
        // Not a blocking task, for which paused time would wait.
        std::thread::spawn(move || {
            let (mut rows_seen, mut last_round) = (0u64, false);
            loop {
                for tablet in &tablets {
                    let engine = tablet.engine().unwrap();
                    let mut cursor = engine.read(&tidemark_base::ReadSpec::default(), 0).unwrap();
                    let mut row: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
                    let mut check = |row: &mut Vec<(Vec<u8>, Vec<u8>)>| {
                        if !row.is_empty() {
                            assert_eq!(row.len(), CELLS, "a part of a row mutation");
                            assert!(
                                row.iter().all(|cell| cell.1 == row[0].1),
                                "a mixture of two row mutations: {row:?}"
                            );
                            rows_seen += 1;
                        }
                        row.clear();
                    };
                    while cursor.advance().unwrap() {
                        if cursor.is_row_start() {
                            check(&mut row);
                        }
                        let cell = cursor.cell();
                        row.push((cell.row.to_vec(), cell.value.to_vec()));
                    }
                    check(&mut row);
                }
                if last_round {
                    return rows_seen;
                }
                last_round = done.load(Ordering::Relaxed);
            }
        })
    };
    for n in 0..200 {
        let mut batch = BatchBuilder::new();
        for row in ["a", "b", "c"] {
            batch.begin_row(row.as_bytes()).unwrap();
            for column in 0..CELLS {
                let qualifier = [b'a' + column as u8];
                batch
                    .put(family("m"), &qualifier, 1, format!("{n}").as_bytes())
                    .unwrap();
            }
            batch.end_row().unwrap();
        }
        east.write("t", &batch.finish().unwrap()).await;
    }
    until_equal("t", &[&east, &west]).await;
    done.store(true, Ordering::Relaxed);
    assert!(watch.join().unwrap() > 0);
    east.stop().await;
    west.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_peer_catches_up() {
    let (wires, east, west) = east_and_west(5).await;
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    // Rows may arrive before both streams have reported an exact lag, because first messages carry a bound.
    until("both streams have reported an exact lag", || {
        let rpo = west.replicator.node_report().rpo;
        rpo.len() == 2 && rpo.iter().all(|stream| stream.rpo_exact)
    })
    .await;
    wires.wire("east", "west").partitioned.store(true, Ordering::Relaxed);
    for n in 0..50 {
        east.put("t", &format!("b{n}"), "m", "2").await;
    }
    let blocked = east
        .until_status("t", "blocked, and late", |link| {
            link.state() == StreamState::Blocked && link.lag_ms > 500
        })
        .await;
    assert!(blocked.cause.contains("west") && !blocked.action.is_empty());
    assert!(blocked.backlog_records > 0 && blocked.backlog_bytes > 0);
    // The lag of a stuck stream grows with time (R23).
    let before = east.status("t").await.lag_ms;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let after = east.status("t").await.lag_ms;
    assert!(after >= before + 250, "{before} -> {after}");
    // The peer's RPO grows too.
    let incoming = west.status("t").await;
    assert!(incoming.rpo_exact && incoming.rpo_ms >= 500, "{incoming:?}");
    wires.wire("east", "west").partitioned.store(false, Ordering::Relaxed);
    until_equal("t", &[&east, &west]).await;
    let healed = east
        .until_status("t", "streaming", |link| link.state() == StreamState::Streaming)
        .await;
    assert_eq!((healed.lag_ms, healed.cause.as_str()), (0, ""));
    let healed_at = west.clock.now_ms();
    until("the peer's RPO is from after the heal", || {
        let rpo = west.replicator.node_report().rpo;
        rpo.len() == 2 && rpo.iter().all(|stream| stream.rpo_ms + healed_at < west.clock.now_ms())
    })
    .await;
    east.stop().await;
    west.stop().await;
}

/// Idle streams keep reporting zero lag, and shipped records are trimmed from the feed.
#[tokio::test(start_paused = true)]
async fn idle_streams_report_no_lag_and_trim_their_feeds() {
    let (_wires, east, west) = east_and_west(6).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    east.write("t", &cell("a", "m", "1")).await;
    until_equal("t", &[&east, &west]).await;
    let first = west
        .until_status("t", "complete", |link| link.complete_through_micros > 0)
        .await;
    let later = west
        .until_status("t", "the watermark advances without writes", |link| {
            link.rpo_exact && link.complete_through_micros > first.complete_through_micros + 200_000
        })
        .await;
    assert_eq!(later.complete_through_micros, later.applied_through_micros);
    let shipped = east.status("t").await;
    assert_eq!((shipped.lag_ms, shipped.rows_shipped), (0, 1));
    until("the feed is trimmed", || {
        let state = east.tablets("t")[0].replication_state();
        // In an empty feed, the first sequence number is after the last.
        state.feed_first_seq > 3 && state.feed_last_seq < state.feed_first_seq + 10
    })
    .await;
    assert!(
        east.metrics
            .encode()
            .contains("tidemark_replication_lag_seconds{table=\"t\",peer=\"west\"} 0")
    );
    east.stop().await;
    west.stop().await;
}

/// Leaders crash in both regions with messages in flight. Records after the persisted position are shipped again and
/// deduplicated.
#[tokio::test(start_paused = true)]
async fn leader_crashes_lose_and_duplicate_nothing() {
    let (_wires, east, west) = east_and_west(7).await;
    east.create_table("t", &["m", "n"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    let (mut row_entries, mut rows) = (Vec::new(), 0);
    for round in 0..4 {
        let (written, count) = write_randomly(&east, "t", 40, 70 + round).await;
        row_entries.extend(written);
        rows += count;
        if round % 2 == 0 { &east } else { &west }.restart_tablets().await;
        for region in [&east, &west] {
            region.table_ready("t").await;
        }
    }
    until_equal("t", &[&east, &west]).await;
    let expected = visible(row_entries);
    assert_eq!(east.cells("t"), expected);
    assert_eq!(west.cells("t"), expected);
    assert_eq!(west.status("t").await.rows_applied, rows);
    east.stop().await;
    west.stop().await;
}
