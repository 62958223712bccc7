//! Two commands recover from the loss of a region: `dr failover`, and later `dr failback`.

use super::{EAST, WEST, active_passive, eventually, expect_rows, put_rows, wait_blocked};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::path::Path;
use tidemark_client::{Filter, ScanRequest, TableInfo};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::CommandOutput;

/// Runs a command line with both regions configured, east first.
async fn run(cluster: &TestCluster, line: &str, code: i32) -> Result<CommandOutput> {
    let west = cluster.world.regions[WEST].addresses().join(",");
    let arguments: Vec<&str> = ["--region-addresses", &west]
        .into_iter()
        .chain(line.split(' '))
        .collect();
    let output = cluster.cli(EAST)?.run(&arguments).await?;
    ensure!(output.code == code, "{line}: {output:?}");
    Ok(output)
}

/// Fails back, and returns the record of the test table.
async fn fail_back(cluster: &TestCluster) -> Result<Value> {
    let directory = cluster.world.root().join("late").display().to_string();
    let output = run(
        cluster,
        &format!("dr failback --all --late-writes {directory} --yes"),
        0,
    )
    .await?;
    let again = run(cluster, "dr failback --all", 0).await?;
    ensure!(again.stderr.contains("nothing to fail back"), "{again:?}");
    ensure!(describe(cluster, EAST, "western").await?.0 == "west");
    serde_json::from_str(output.stdout.lines().next().unwrap_or_default()).with_context(|| format!("{output:?}"))
}

async fn describe(cluster: &TestCluster, region: usize, table: &str) -> Result<(String, TableInfo)> {
    let info = cluster.clients[region].admin().get_table(table).await?;
    Ok((info.ownership.clone().context("no owner")?.owner, info))
}

async fn start(cluster: &mut TestCluster, region: usize) -> Result<()> {
    cluster.world.regions[region].start_all()?;
    cluster.world.regions[region].wait_ready(TIMEOUT).await
}

/// East is the primary of the test table, which throttles. West owns the table `western`.
async fn throttling_regions() -> Result<TestCluster> {
    let cluster = active_passive(WorldOptions::two(1)).await?;
    run(
        &cluster,
        &format!("table alter {TABLE} --max-rpo 1h --on-max-rpo throttle"),
        0,
    )
    .await?;
    put_rows(&cluster.table(EAST), "before-", 5).await?;
    let west = cluster.cli(WEST)?;
    west.ok(&["table", "create", "western", "--family", "m"]).await?;
    west.ok(&["replication", "enable", "western"]).await?;
    run(&cluster, "replication wait --all", 0).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_intact_region_gets_back_only_its_own_tables_once_the_late_writes_are_saved() {
    run_test(async {
        let mut cluster = throttling_regions().await?;
        let west = cluster.cli(WEST)?;

        cluster.world.regions[WEST].kill_all()?;
        put_rows(&cluster.table(EAST), "late-", 3).await?;
        cluster.world.regions[EAST].kill_all()?;
        start(&mut cluster, WEST).await?;

        let promoted = run(&cluster, &format!("dr failover {TABLE} --yes"), 0).await?;
        ensure!(promoted.stderr.contains("using region west"), "{promoted:?}");
        put_rows(&cluster.table(WEST), "during-", 4).await?;
        let backups = cluster.world.root().join("backups").display().to_string();
        run(&cluster, &format!("backup create {TABLE} --to {backups}"), 0).await?;
        let early = run(&cluster, "dr failback --all --yes --timeout 1s", 3).await?;
        ensure!(early.stderr.contains("east does not respond"), "{early:?}");

        start(&mut cluster, EAST).await?;
        run(&cluster, "dr failback --all", 2).await?;
        run(&cluster, "dr failback --all --late-writes /dev/null/late --yes", 5).await?;
        let (owner, info) = describe(&cluster, WEST, TABLE).await?;
        ensure!(owner == "west" && !info.rpo_throttle, "{info:?}");

        let record = fail_back(&cluster).await?;
        ensure!(record["late_writes"] == 3 && record["resynced"] == false, "{record}");
        ensure!(record["verified_cells"].is_null(), "nothing could differ: {record}");
        let saved = std::fs::read_to_string(record["late_writes_files"][0].as_str().context("no file")?)?;
        ensure!(saved.matches("\"late-").count() == 3, "{saved}");
        ensure!(west.ok(&["review", "list", TABLE, "--kind", "late"]).await?.is_empty());
        let (owner, info) = describe(&cluster, EAST, TABLE).await?;
        ensure!(owner == "east" && info.rpo_throttle, "{info:?}");
        expect_rows(&cluster.table(EAST), "", 12).await?;
        eventually(&west, &["replication", "verify", "--all"]).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_region_is_registered_and_rebuilt_and_a_later_max_rpo_is_kept() {
    run_test(async {
        let mut cluster = throttling_regions().await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].node(1)?.wipe()?;
        run(&cluster, "dr failover --all --yes", 0).await?;
        let alert = [
            "table",
            "alter",
            TABLE,
            "--on-max-rpo",
            "alert",
            "--history",
            "1h",
            "--yes",
        ];
        cluster.cli(WEST)?.ok(&alert).await?;
        put_rows(&cluster.table(WEST), "during-", 4).await?;
        let as_of = tidemark_client::Timestamp::now();
        start(&mut cluster, EAST).await?;

        let plan = run(&cluster, "dr failback --all --dry-run", 0).await?;
        ensure!(plan.stdout.contains("resync east from west"), "{plan:?}");
        ensure!(cluster.clients[EAST].admin().list_peers().await?.is_empty());
        let record = fail_back(&cluster).await?;
        ensure!(
            record["resynced"] == true && record["verified_cells"].is_u64(),
            "{record}"
        );
        let (owner, info) = describe(&cluster, EAST, TABLE).await?;
        ensure!(owner == "east" && !info.rpo_throttle, "{info:?}");
        put_rows(&cluster.table(EAST), "after-", 1).await?;
        ensure!(cluster.wait_equal().await?.rows == 10);
        // INV-141
        let past = Filter::new().as_of(as_of + std::time::Duration::from_millis(2));
        let past = ScanRequest::all().filter(past.row_regex(super::expiring::OTHER_ROWS));
        ensure!(cluster.table(WEST).count(past).await?.rows == 9);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failback_that_was_killed_continues_its_verification() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        // A page of the verification covers at most four of these tablets.
        let splits = (1..8).map(|tablet| format!(" --split-at 00{tablet}0"));
        let create = format!("table create wide --family {FAMILY}{}", String::from_iter(splits));
        run(&cluster, &create, 0).await?;
        put_rows(&cluster.clients[EAST].table("wide"), "", 80).await?;
        run(&cluster, "replication enable wide", 0).await?;
        run(&cluster, "replication wait --all", 0).await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].node(1)?.wipe()?;
        run(&cluster, "dr failover --all --yes", 0).await?;
        start(&mut cluster, EAST).await?;

        // At one byte per second, the verification stands still after its first page.
        let directory = cluster.world.root().join("late");
        let failback = format!("dr failback wide --late-writes {} --yes", directory.display());
        let slow_failback = format!("{failback} --verify-rate 1B");
        let has_progress = wait_for("saved progress", TIMEOUT, || async {
            Ok((progress_files(&directory)? > 0).then_some(()))
        });
        tokio::select! {
            ended = run(&cluster, &slow_failback, 0) => bail!("the failback was not interrupted: {ended:?}"),
            saved = has_progress => saved?,
        }
        ensure!(describe(&cluster, WEST, "wide").await?.0 == "west");

        let output = run(&cluster, &failback, 0).await?;
        ensure!(output.stderr.contains("continuing the comparison"), "{output:?}");
        let record: Value = serde_json::from_str(&output.stdout)?;
        ensure!(record["resynced"] == false && record["owner"] == "east", "{record}");
        ensure!(record["verified_cells"] == 80, "{record}");
        ensure!(progress_files(&directory)? == 0);
        Ok(())
    })
    .await;
}

fn progress_files(directory: &Path) -> Result<usize> {
    let mut count = 0;
    for entry in std::fs::read_dir(directory)? {
        if entry?.file_name().to_string_lossy().starts_with(".verify-") {
            count += 1;
        }
    }
    Ok(count)
}

/// INV-99.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_increment_on_old_disks_does_not_undo_confirmed_ones() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let snapshot = cluster.world.root().join("snapshot");
        let add = async |cluster: &TestCluster, by| cluster.table(EAST).increment("counter", FAMILY, "n", by).await;
        cluster.world.regions[EAST].stop_all(TIMEOUT)?;
        cluster.world.regions[EAST].node(1)?.back_up_to(&snapshot)?;
        start(&mut cluster, EAST).await?;
        add(&cluster, 100).await?;
        cluster.wait_equal().await?;

        for region in [WEST, EAST] {
            cluster.world.regions[region].kill_all()?;
        }
        cluster.world.regions[EAST].node(1)?.restore_from(&snapshot)?;
        start(&mut cluster, EAST).await?;
        ensure!(add(&cluster, 1).await? == 1, "a dead standby does not stop the primary");
        start(&mut cluster, WEST).await?;
        wait_blocked(&cluster, EAST, "rolled back").await?;

        let (west, resync) = (
            cluster.cli(WEST)?,
            ["replication", "resync", TABLE, "--peer", "east", "--yes"],
        );
        west.rejected(&resync, 1, &["TABLE_MISMATCH", "table rename"]).await?;
        run(&cluster, &format!("replication disable {TABLE} --local-only --yes"), 0).await?;
        run(&cluster, &format!("table rename {TABLE} aside"), 0).await?;
        run(&cluster, "table alter aside --local", 0).await?;
        west.ok(&resync).await?;
        ensure!(add(&cluster, 0).await? == 100);
        eventually(&cluster.cli(EAST)?, &["dr", "status"]).await.map(drop)
    })
    .await;
}
