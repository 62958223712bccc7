//! `max-rpo` and wait-for-peer through the client and the CLI, while the peer is up, down and promoted (INV-82).

use super::{EAST, WEST, active_passive, both_regions, eventually, expect_rows, row};
use anyhow::{Result, ensure};
use std::time::Duration;
use tidemark_client::{Client, Reason, RetryPolicy, Timestamp, WriterOptions};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::expiring::fixed_timestamp;

/// The exit code for a write that is durable, but not confirmed.
const PEER_PENDING: i32 = 6;

fn waiting(timeout: Duration) -> WriterOptions {
    WriterOptions::default().wait_for_peer(timeout)
}

async fn writes_are_confirmed(cluster: &TestCluster) -> Result<()> {
    let table = cluster.table(EAST);
    let writer = table.writer(waiting(TIMEOUT));
    for n in 0..1_000 {
        writer.write(row(&format!("{}{n}", ["a", "z"][n % 2]))).await?;
    }
    writer.close().await?;
    expect_rows(&cluster.table(WEST), "", 1_000).await?;
    let rows = [row("a-batch"), row("z-batch")];
    table
        .wait_for_peer(
            TIMEOUT,
            |table| async move { table.mutate_rows(&rows).await.into_result() },
        )
        .await?
        .peer?;
    expect_rows(&cluster.table(WEST), "", 1_002).await
}

async fn writes_are_pending(cluster: &TestCluster) -> Result<()> {
    let column = format!("{FAMILY}:n");
    let increment = ["increment", TABLE, "counter", &column, "4711", "--wait-for-peer=200ms"];
    let output = cluster.cli(EAST)?.run(&increment).await?;
    ensure!(
        output.code == PEER_PENDING && output.stdout.contains("4711"),
        "{output:?}"
    );
    let table = cluster.table(EAST);
    ensure!(table.increment("counter", FAMILY, "n", 0).await? == 4711);

    // The second write to a row is sent while the first still waits for the peer.
    let writer = table.writer(waiting(10 * TIMEOUT));
    for qualifier in ["a", "b"] {
        writer
            .write(row("held").put(FAMILY, qualifier, Timestamp::from_micros(fixed_timestamp()), "v"))
            .await?;
        wait_for(&format!("the write of {qualifier}"), TIMEOUT, || async {
            Ok(table
                .get("held")
                .await?
                .and_then(|row| row.value(FAMILY, qualifier).map(drop)))
        })
        .await?;
    }
    let writer = table.writer(waiting(Duration::from_millis(200)));
    writer.write(row("pending")).await?;
    ensure!(writer.close().await.map_err(|error| error.reason()) == Err(Reason::PeerPending));
    expect_rows(&table, "pending", 1).await
}

async fn writes_are_throttled(cluster: &TestCluster) -> Result<()> {
    let east = cluster.cli(EAST)?;
    let alter = ["table", "alter", TABLE, "--max-rpo", "1s", "--on-max-rpo", "throttle"];
    ensure!(east.ok(&alter).await?.contains("throttle"));
    let retry = RetryPolicy::default().deadline(Duration::from_secs(2));
    let client = Client::connect(both_regions(cluster).retry(retry).build()?).await?;
    wait_for("a write to be rejected", TIMEOUT, || async {
        let error = client.table(TABLE).mutate_row(row("throttled")).await.err();
        Ok(error.filter(|error| error.reason() == Reason::RpoExceeded).map(drop))
    })
    .await?;
    ensure!(client.active_region() == "east");
    wait_for("status and health to report it", TIMEOUT, || async {
        let problems = cluster.clients[EAST].admin().health().await?.problems;
        let is_problem = problems.iter().any(|problem| problem.kind == "LINK_RPO_EXCEEDED");
        Ok((is_problem && cluster.link(EAST).await?.warning.contains("max-rpo")).then_some(()))
    })
    .await?;
    east.ok(&["table", "alter", TABLE, "--on-max-rpo", "alert"]).await?;
    cluster.table(EAST).mutate_row(row("accepted")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_know_and_limit_what_the_peer_lacks() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        writes_are_confirmed(&cluster).await?;
        cluster.world.regions[WEST].kill_all()?;
        writes_are_pending(&cluster).await?;
        writes_are_throttled(&cluster).await?;

        // West is promoted without east's knowledge, and then receives a write that east is waiting for.
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[WEST].start_all()?;
        cluster.world.regions[WEST].wait_ready(TIMEOUT).await?;
        eventually(&cluster.cli(WEST)?, &["dr", "failover", TABLE, "--force", "--yes"]).await?;
        cluster.world.regions[WEST].kill_all()?;
        cluster.world.regions[EAST].start_all()?;
        cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
        let (table, west) = (cluster.table(EAST), &mut cluster.world.regions[WEST]);
        let write_and_start_west = |table: tidemark_client::Table| async move {
            table.mutate_row(row("late")).await?;
            Ok(west.start_all())
        };
        let late = table.wait_for_peer(TIMEOUT, write_and_start_west).await?;
        late.value?;
        ensure!(
            late.peer
                .as_ref()
                .is_err_and(|error| error.message().contains("late write")),
            "{:?}",
            late.peer
        );
        Ok(())
    })
    .await;
}
