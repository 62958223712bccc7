//! What clients and commands see during partial outages. `tidemark-replication` tests the protocol's combinations.

use super::{EAST, WEST, both_regions, eventually, expect_rows, put_rows};
use anyhow::{Result, ensure};
use tidemark_client::Client;
use tidemark_harness::ready::wait_for;
use tidemark_harness::{World, WorldOptions};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::protected::Protected;
use tidemark_integration::proxy::Proxy;

const STALE_WARNING: &str = "may lack recent writes";

/// Two regions with an active-active table. Returns the proxy through which each region is reached by its peer.
async fn regions_with_proxies() -> Result<(TestCluster, Vec<Proxy>)> {
    let cluster = TestCluster::two(1).await?;
    let mut proxies = Vec::new();
    for (at, region) in cluster.world.regions.iter().enumerate() {
        let proxy = Proxy::start(&region.addresses()[0], u32::MAX).await?;
        cluster.add_peer(1 - at, at, vec![proxy.address()]).await?;
        proxies.push(proxy);
    }
    cluster.create(&[]).await?;
    eventually(&cluster.cli(EAST)?, &["replication", "enable", TABLE]).await?;
    cluster.wait_caught_up().await?;
    Ok((cluster, proxies))
}

fn cli_of_both(cluster: &TestCluster) -> Result<Tidemark> {
    let address = |at: usize| cluster.world.regions[at].addresses().join(",");
    Tidemark::new(&[format!("tidemark://east={}/west={}", address(EAST), address(WEST))])
}

/// Waits for a read that succeeds and warns.
async fn wait_for_stale_warning(cli: &Tidemark) -> Result<()> {
    wait_for("a read with a warning", TIMEOUT, || async {
        let output = cli.run(&["count", TABLE, "--prefix", "outage"]).await?;
        ensure!(output.code == 0 && output.stderr.contains(STALE_WARNING), "{output:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_has_not_caught_up_is_the_last_resort_of_a_new_client() {
    run_test(async {
        let (mut cluster, proxies) = regions_with_proxies().await?;
        let both = cli_of_both(&cluster)?;
        cluster.world.regions[EAST].kill_all()?;
        put_rows(&cluster.table(WEST), "outage", 20).await?;
        both.ok(&["table", "create", "other", "--family", "m"]).await?;
        both.ok(&["table", "alter", "other", "--add-family", "n"]).await?;
        both.ok(&["table", "split", "other", "--at", "k"]).await?;

        proxies[EAST].set_cut(true);
        cluster.world.start_all().await?;
        let table = Client::connect(both_regions(&cluster).build()?).await?.table(TABLE);
        expect_rows(&table, "outage", 20).await?;
        ensure!(table.in_region("east")?.is_stale().await?);
        // West may not know yet that it has all of east's writes.
        let is_current = || async { Ok((!table.is_stale().await?).then_some(())) };
        wait_for("the client's region to be current", TIMEOUT, is_current).await?;

        cluster.world.regions[WEST].kill_all()?;
        for cli in [&both, &cluster.cli(EAST)?] {
            wait_for_stale_warning(cli).await?;
        }

        proxies[EAST].set_cut(false);
        cluster.world.start_all().await?;
        let in_east = table.in_region("east")?;
        let is_current = || async { Ok((!in_east.is_stale().await?).then_some(())) };
        wait_for("east to be current", TIMEOUT, is_current).await?;
        expect_rows(&in_east, "outage", 20).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reaches_only_a_cut_off_region_can_tell() {
    run_test(async {
        let (cluster, proxies) = regions_with_proxies().await?;
        cluster
            .cli(EAST)?
            .ok(&["table", "alter", TABLE, "--max-rpo", "5s"])
            .await?;
        let wait_until = async |region: usize, is_stale: bool| {
            let table = cluster.table(region);
            let what = format!("is_stale to be {is_stale} in region {region}");
            wait_for(&what, TIMEOUT, || async {
                Ok((table.is_stale().await? == is_stale).then_some(()))
            })
            .await
        };
        wait_until(EAST, false).await?;
        wait_until(WEST, false).await?;

        proxies.iter().for_each(|proxy| proxy.set_cut(true));
        put_rows(&cluster.table(WEST), "outage", 20).await?;
        wait_until(EAST, true).await?;
        wait_for_stale_warning(&cluster.cli(EAST)?).await?;

        // INV-175: east goes on taking puts after the failover, so west goes on warning.
        wait_until(WEST, true).await?;
        eventually(&cluster.cli(WEST)?, &["dr", "failover", TABLE, "--force", "--yes"]).await?;
        put_rows(&cluster.table(EAST), "late", 1).await?;
        for region in [WEST, EAST] {
            let output = cluster.cli(region)?.run(&["scan", TABLE, "--prefix", "late"]).await?;
            ensure!(output.code == 0 && output.stderr.contains(STALE_WARNING), "{output:?}");
        }

        proxies.iter().for_each(|proxy| proxy.set_cut(false));
        wait_until(EAST, false).await?;
        wait_until(WEST, false).await?;
        expect_rows(&cluster.table(WEST), "late", 1).await?;
        expect_rows(&cluster.table(EAST), "outage", 20).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_know_both_regions_pass_over_a_deposed_owner() {
    run_test(async {
        let (cluster, proxies) = regions_with_proxies().await?;
        proxies.iter().for_each(|proxy| proxy.set_cut(true));
        eventually(&cluster.cli(WEST)?, &["dr", "failover", TABLE, "--force", "--yes"]).await?;

        let both = cli_of_both(&cluster)?;
        // The CLI settles for east if west takes seconds to respond.
        wait_for("the status to come from west", TIMEOUT, || async {
            let status = both.run(&["dr", "status", TABLE, "--output", "jsonl"]).await?;
            let record: serde_json::Value = serde_json::from_str(&status.stdout)?;
            ensure!(
                record["owner"] == "west" && !status.stderr.contains("--force"),
                "{status:?}"
            );
            Ok(Some(()))
        })
        .await?;
        let promote_east = ["dr", "failover", TABLE, "--to", "east", "--force", "--yes"];
        both.rejected(&promote_east, 1, &["west has taken over"]).await
    })
    .await;
}

/// INV-163.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_reports_an_owner_without_a_lease_and_the_command_that_resumes_its_writes() {
    run_test(async {
        let world = World::prepare(WorldOptions::two(1))?;
        let witness = world.root().join("witness");
        let mut run = Protected::start(world, &format!("file://{}", witness.display())).await?;
        let owner = run.wait_protected().await?;
        std::fs::rename(&witness, witness.with_extension("lost"))?;
        run.cluster.world.regions[1 - owner].kill_all()?;

        let cli = run.cluster.cli(owner)?;
        let command = format!("tidemark dr failover {TABLE} --force");
        wait_for("the stop to be reported", TIMEOUT, || async {
            let report = cli.run(&["cluster", "health", "--output", "jsonl"]).await?.stdout;
            let is_stop = |line: &str| line.contains("WRITES_STOPPED") && line.contains(&command);
            Ok(report.lines().any(is_stop).then_some(()))
        })
        .await?;
        eventually(&cli, &["dr", "failover", TABLE, "--force", "--yes"]).await?;
        run.wait_writes().await.map(drop)
    })
    .await;
}
