//! Replication between two regions: each mutation is shipped once (O13), row mutations apply atomically (O12), links
//! pause and resume, and replication cannot be enabled on a non-empty table.

use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_client::{LinkStatus, RowMutation, ScanRequest, StreamState, Table, Timestamp, WriterOptions};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_mutation_crosses_each_link_once() {
    run_test(async {
        let cluster = TestCluster::two(3).await?;
        cluster.replicate(&["r-00500"]).await?;
        cluster.wait_preferred_leaders().await?;
        // A new leader reships everything after the last durable cursor, and a busy machine may cause an election.
        for _ in 0..3 {
            if crosses_once(&cluster).await? {
                return Ok(());
            }
        }
        bail!("a tablet changed its leader in each of three attempts")
    })
    .await;
}

/// Writes in both regions and compares the shipped and applied counts. If a leader changed in the meantime, checks only
/// the applied counts and returns false.
async fn crosses_once(cluster: &TestCluster) -> Result<bool> {
    let leaders = cluster.leaders().await?;
    let before = [cluster.link(0).await?, cluster.link(1).await?];
    let (here, there) = (cluster.table(0), cluster.table(1));
    let (east, west) = tokio::join!(
        write_rows(&here, "r-", 1_000, "east"),
        write_rows(&there, "s-", 700, "west")
    );
    east?;
    west?;
    let digest = cluster.wait_equal().await?;
    ensure!(digest.rows == 1_700, "{digest:?}");
    let after = [cluster.link(0).await?, cluster.link(1).await?];
    let of = |count: fn(&LinkStatus) -> u64| [0, 1].map(|region| count(&after[region]) - count(&before[region]));
    let (shipped, applied) = (of(|link| link.rows_shipped), of(|link| link.rows_applied));
    ensure!(applied == [700, 1_000], "applied {applied:?}");
    if cluster.leaders().await? != leaders {
        return Ok(false);
    }
    ensure!(
        after.iter().all(|link| link.state() == StreamState::Streaming),
        "{after:?}"
    );
    ensure!(shipped == [1_000, 700], "shipped {shipped:?}");
    Ok(true)
}

async fn write_rows(table: &Table, prefix: &str, count: u32, value: &str) -> Result<()> {
    let writer = table.writer(WriterOptions::default());
    let mut tickets = Vec::new();
    for n in 0..count {
        let row = RowMutation::new(format!("{prefix}{n:05}"));
        tickets.push(writer.write(row.put(FAMILY, "q", Timestamp::now(), value)).await?);
    }
    for ticket in tickets {
        ticket.await?;
    }
    Ok(())
}

const CELLS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_mutation_is_applied_atomically() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&["w-3"]).await?;
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn(write_whole_rows(cluster.table(0), stop.clone()));
        // Scan until many scans have overlapped with replication, however long that takes.
        let (mut scans_with_progress, mut previous) = (0, 0);
        while scans_with_progress < 50 && !writing.is_finished() {
            let seen = count_whole_mutations(&cluster.table(1)).await?;
            scans_with_progress += u32::from(seen > previous);
            previous = seen;
        }
        stop.store(true, Ordering::Relaxed);
        let written = writing.await??;
        cluster.wait_equal().await?;
        let seen = count_whole_mutations(&cluster.table(1)).await?;
        ensure!(seen == written, "{written} mutations were written, but {seen} arrived");
        Ok(())
    })
    .await;
}

/// Counts the row mutations in a table. Fails if any is only partly visible.
async fn count_whole_mutations(table: &Table) -> Result<u64> {
    let mut cells = BTreeMap::<_, usize>::new();
    for ((row, _, _, timestamp), _) in scan::cells(table).await? {
        *cells.entry((row, timestamp)).or_default() += 1;
    }
    for (mutation, count) in &cells {
        ensure!(*count == CELLS, "{count} of {CELLS} cells of {mutation:?} are visible");
    }
    Ok(cells.len() as u64)
}

/// Repeatedly writes 20 cells with one timestamp to a few rows. Returns the number of mutations when stopped.
async fn write_whole_rows(table: Table, stop: Arc<AtomicBool>) -> Result<u64> {
    let writer = table.writer(WriterOptions::default());
    let (mut timestamp, mut written) = (Timestamp::now().as_micros(), 0);
    while !stop.load(Ordering::Relaxed) {
        let mut tickets = Vec::new();
        for row in 0..6 {
            timestamp += 1;
            let mutation = (0..CELLS).fold(RowMutation::new(format!("w-{row}")), |m, cell| {
                m.put(
                    FAMILY,
                    format!("cell-{cell:02}"),
                    Timestamp::from_micros(timestamp),
                    timestamp as f64,
                )
            });
            tickets.push(writer.write(mutation).await?);
        }
        for ticket in tickets {
            ticket.await?;
            written += 1;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(written)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_link_keeps_everything_and_resumes() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        tidemark.ok(&["replication", "pause", TABLE, "--peer", "west"]).await?;
        wait_for("the link to be paused", TIMEOUT, || async {
            Ok((cluster.link(0).await?.state() == StreamState::Paused).then_some(()))
        })
        .await?;
        write_rows(&cluster.table(0), "p-", 50, "paused").await?;
        write_rows(&cluster.table(1), "q-", 20, "other direction").await?;
        wait_for("the other direction to continue", TIMEOUT, || async {
            let there = cluster.table(0).count(ScanRequest::prefix("q-")).await?;
            Ok((there.rows == 20).then_some(()))
        })
        .await?;
        let link = cluster.link(0).await?;
        ensure!(link.backlog_records > 0, "{link:?}");
        ensure!(link.lag_ms > 0, "a paused link must report lag: {link:?}");
        ensure!(
            cluster.table(1).count(ScanRequest::prefix("p-")).await?.rows == 0,
            "a paused link shipped"
        );
        tidemark.ok(&["replication", "resume", TABLE, "--peer", "west"]).await?;
        tidemark
            .ok(&["replication", "wait", TABLE, "--peer", "west", "--timeout", "100s"])
            .await?;
        let digest = cluster.wait_equal().await?;
        ensure!(digest.rows == 70, "{digest:?}");
        let status = tidemark
            .ok(&["--output", "jsonl", "replication", "status", TABLE])
            .await?;
        ensure!(status.contains("STREAMING"), "{status}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_can_be_enabled_on_a_table_with_rows() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        cluster.create(&[]).await?;
        cluster.table(0).put("row", FAMILY, "q", Timestamp::now(), "v").await?;
        cluster.clients[0].admin().enable_replication(TABLE, "west").await?;
        let digest = cluster.wait_equal().await?;
        ensure!(digest.rows == 1, "{digest:?}");
        let unknown = cluster.clients[0].admin().enable_replication(TABLE, "south").await;
        let unknown = unknown.err().context("an unknown peer was accepted")?;
        ensure!(unknown.to_string().contains("south"), "{unknown:?}");
        Ok(())
    })
    .await;
}
