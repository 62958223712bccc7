//! `replication enable` merges and ends nothing unasked (INV-179), and rollups follow their source (INV-180).

use super::{EAST, WEST, eventually};
use anyhow::{Context, Result, ensure};
use tidemark_client::{Reason, ScanRequest, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};

const CREATE: &str = "table create fleet --family m:type=float64,ttl=30d --if-not-exists";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn run(cluster: &TestCluster, region: usize, line: &str) -> Result<String> {
    eventually(&cluster.cli(region)?, &words(line)).await
}

/// Two regions that know each other, and both have an empty table `fleet`.
async fn start() -> Result<TestCluster> {
    let cluster = TestCluster::two(1).await?;
    cluster.add_peers().await?;
    for region in [EAST, WEST] {
        run(&cluster, region, CREATE).await?;
    }
    Ok(cluster)
}

async fn peers(cluster: &TestCluster, region: usize, table: &str) -> Result<Vec<String>> {
    Ok(cluster.clients[region].admin().get_table(table).await?.peers)
}

async fn rows(cluster: &TestCluster, region: usize, table: &str) -> Result<u64> {
    let table = cluster.clients[region].table(table);
    Ok(table.count(ScanRequest::all()).await?.rows)
}

async fn wait_rows(cluster: &TestCluster, region: usize, table: &str, expected: u64) -> Result<()> {
    wait_for(&format!("{expected} rows of {table}"), TIMEOUT, || async {
        Ok((rows(cluster, region, table).await? == expected).then_some(()))
    })
    .await
}

/// INV-179.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_copies_with_rows_are_merged_only_after_a_confirmation() {
    run_test(async {
        let cluster = start().await?;
        run(&cluster, EAST, "put fleet pump-1 m:heat=20").await?;
        run(&cluster, WEST, "put fleet dummy-1 m:heat=999").await?;

        let refused = cluster.clients[EAST].admin().enable_replication("fleet", "west").await;
        let error = refused.err().context("the copies were merged")?;
        ensure!(error.reason() == Reason::WouldLoseData, "{error}");
        let plan = ["both have rows", "history window in east ends", "--yes"];
        let enable = words("replication enable fleet --mode active-passive");
        cluster.cli(EAST)?.rejected(&enable, 2, &plan).await?;
        for region in [EAST, WEST] {
            ensure!(peers(&cluster, region, "fleet").await?.is_empty());
            ensure!(rows(&cluster, region, "fleet").await? == 1);
        }

        run(&cluster, EAST, "replication enable fleet --yes").await?;
        ensure!(rows(&cluster, EAST, "fleet").await? == 2 && rows(&cluster, WEST, "fleet").await? == 2);
        // The link exists, so there is nothing to confirm.
        cluster.cli(WEST)?.ok(&words("replication enable fleet")).await?;
        Ok(())
    })
    .await;
}

/// INV-179.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_fills_an_empty_copy_keeps_the_history_and_does_not_ask() {
    run_test(async {
        let cluster = start().await?;
        for row in ["pump-1", "pump-2"] {
            run(&cluster, EAST, &format!("put fleet {row} m:heat=20")).await?;
        }
        // A read as of a time succeeds once that time is closed, so the delete is later than it.
        let before = format!("{}us", Timestamp::now().as_micros() + 2_000);
        run(&cluster, EAST, &format!("get fleet pump-1 --as-of {before}")).await?;
        run(&cluster, EAST, "delete fleet pump-1").await?;

        run(&cluster, WEST, "table alter fleet --history 1h --yes").await?;
        let enable = words("replication enable fleet");
        cluster.cli(EAST)?.rejected(&enable, 2, &["in east shrinks"]).await?;
        run(&cluster, WEST, "table alter fleet --history 24h").await?;
        cluster.cli(WEST)?.ok(&enable).await?;
        ensure!(rows(&cluster, WEST, "fleet").await? == 1);

        run(&cluster, EAST, "delete fleet pump-2").await?;
        wait_rows(&cluster, WEST, "fleet", 0).await?;
        run(&cluster, EAST, &format!("undo fleet --from {before} --yes")).await?;
        for region in [EAST, WEST] {
            wait_rows(&cluster, region, "fleet", 2).await?;
        }
        // West has no history from before its copy, although its table is older than that.
        let earlier = format!("get fleet pump-1 --as-of {before}");
        let west = cluster.cli(WEST)?;
        west.rejected(&words(&earlier), 1, &["HISTORY_UNAVAILABLE"]).await
    })
    .await;
}

/// INV-180.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollup_follows_a_later_link_of_its_source_unless_it_is_local() {
    run_test(async {
        let cluster = start().await?;
        run(&cluster, EAST, "put fleet pump-1 m:heat=20 --timestamp -3h").await?;
        for rollup in ["hourly", "aside --local-only"] {
            let create = format!("rollup create {rollup} --from fleet --every 1h");
            run(&cluster, EAST, &create).await?;
        }
        let computed = rows(&cluster, EAST, "hourly").await?;

        // Neither this client nor its region knows of the rollup.
        let west = cluster.clients[WEST].admin();
        west.enable_replication("fleet", "east").await?;
        wait_rows(&cluster, WEST, "hourly", computed).await?;
        ensure!(west.get_table("hourly").await?.rollup.is_some());
        let report = run(&cluster, EAST, "replication enable fleet").await?;
        ensure!(report.contains(r#""rollups":["hourly"]"#), "{report}");
        ensure!(peers(&cluster, EAST, "aside").await?.is_empty());
        run(&cluster, EAST, "dr status").await?;

        // A table with rows that has the rollup's name in the peer is not merged, and the rollup is reported.
        run(
            &cluster,
            WEST,
            "rollup create clash --from fleet --every 1h --local-only",
        )
        .await?;
        run(
            &cluster,
            EAST,
            "rollup create clash --from fleet --every 1h --local-only",
        )
        .await?;
        run(&cluster, EAST, "table alter clash --local=false").await?;
        let east = cluster.cli(EAST)?;
        let enable = words("replication enable fleet");
        east.rejected(&enable, 5, &["its rollup clash is not"]).await?;
        east.rejected(&words("dr status"), 1, &["lost with east: clash"]).await
    })
    .await;
}
