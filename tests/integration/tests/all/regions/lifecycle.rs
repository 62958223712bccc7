//! The life of a link, through the CLI: it is enabled on loaded tables, disabled and enabled again, and survives a peer
//! that is wiped or rolled back.

use super::{EAST, WEST, both_regions, expect_rows, put_rows, row, wait_blocked, wait_write_in};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::time::Duration;
use tidemark_client::{
    Client, Reason, RetryPolicy, RowMutation, RowRange, StreamState, SyncPhase, Table, Timestamp, TimestampRange,
};
use tidemark_harness::WorldOptions;
use tidemark_harness::oracle::Acknowledged;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scan;

/// With this rate, the copy of [`fill`]'s rows outlasts any test.
const SLOW: &str = "--copy-rate 8KiB";
const FAST: &str = "--copy-rate 1GiB";

/// The arguments of a command line, in which `T` stands for the table.
fn arguments(line: &str) -> Vec<&str> {
    line.split(' ')
        .map(|word| if word == "T" { TABLE } else { word })
        .collect()
}

/// Runs a command line that must succeed, and returns its standard output.
async fn run(cluster: &TestCluster, region: usize, line: &str) -> Result<String> {
    cluster.cli(region)?.ok(&arguments(line)).await
}

/// Runs a command that follows a copy, and returns the number of salvaged cells that it reports.
async fn sync(cluster: &TestCluster, region: usize, line: &str) -> Result<u64> {
    let output: Value = serde_json::from_str(&run(cluster, region, line).await?)?;
    output["salvaged_cells"].as_u64().with_context(|| output.to_string())
}

/// Writes about 16 MB that do not compress.
async fn fill(table: &Table, prefix: &str) -> Result<Acknowledged> {
    let load = Load::start(table, prefix, 16, 8 << 10);
    load.wait_for_writes(1_000).await?;
    Ok(load.end().await?.acknowledged)
}

/// Checks that the regions are equal, by their digests and by `replication verify`.
async fn expect_verified(cluster: &TestCluster) -> Result<()> {
    cluster.wait_equal().await?;
    run(cluster, EAST, "replication verify T --peer west").await.map(drop)
}

/// Waits until the region has copied something to its peer, and has more to copy.
async fn wait_mid_copy(cluster: &TestCluster, region: usize) -> Result<()> {
    wait_for("the copy to be under way", TIMEOUT, || async {
        let link = cluster.link(region).await?;
        let is_copying = link
            .sync
            .as_ref()
            .is_some_and(|sync| sync.phase() == SyncPhase::Copying && sync.bytes_sent > 0);
        ensure!(is_copying, "{link:?}");
        Ok(Some(()))
    })
    .await
}

async fn restart(cluster: &mut TestCluster, region: usize) -> Result<()> {
    cluster.world.regions[region].kill_all()?;
    cluster.world.start_all().await
}

/// Two regions that collect garbage often.
async fn purging_regions() -> Result<TestCluster> {
    TestCluster::start(WorldOptions {
        extra_config: "[storage]\ngc_interval = \"200ms\"\n".to_owned(),
        ..WorldOptions::two(1)
    })
    .await
}

/// Deletes the rows with this prefix in east, and lets several garbage collections follow.
async fn delete_and_purge(cluster: &TestCluster, prefix: &str) -> Result<()> {
    let table = cluster.table(EAST);
    table
        .delete_range(RowRange::prefix(prefix.as_bytes()), TimestampRange::ALL)
        .await?;
    let collections = async || {
        let (_, metrics) = http_get(&cluster.world.regions[EAST].nodes[0].spec().admin, "/metrics").await?;
        let samples = metrics
            .lines()
            .filter(|line| line.starts_with("tidemark_tablet_garbage_collections_total"));
        anyhow::Ok(
            samples
                .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
                .sum::<u64>(),
        )
    };
    let before = collections().await?;
    wait_for("east to collect garbage", TIMEOUT, || async {
        table.mutate_row(row("filler")).await?;
        Ok((collections().await? >= before + 10).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loaded_tables_are_merged_under_writes_although_each_region_crashes() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        run(
            &cluster,
            EAST,
            "table create T --family m:type.temperature=float64 --family meta:type=string \
             --split-at e08 --split-at w04",
        )
        .await?;
        run(
            &cluster,
            WEST,
            "table create T --family m:layout=series,block=100ms,type.temperature=float64 --family meta:type=string \
             --split-at e03 --split-at w11",
        )
        .await?;
        let mut acknowledged = fill(&cluster.table(EAST), "e").await?;
        acknowledged.merge(fill(&cluster.table(WEST), "w").await?);
        let loads = [(EAST, "live-e"), (WEST, "live-w")].map(|(at, rows)| Load::start(&cluster.table(at), rows, 1, 8));

        run(
            &cluster,
            EAST,
            &format!("replication enable T --peer west {SLOW} --no-wait --yes"),
        )
        .await?;
        let impatient = arguments("replication enable T --peer west --timeout 5s");
        cluster.cli(EAST)?.rejected(&impatient, 3, &[]).await?;
        for crashed in [EAST, WEST] {
            wait_mid_copy(&cluster, EAST).await?;
            ensure!(
                cluster.link(WEST).await?.incomplete,
                "west does not know that it lacks rows"
            );
            restart(&mut cluster, crashed).await?;
        }
        for load in &loads {
            load.wait_for_writes(10).await?;
        }
        run(&cluster, EAST, &format!("replication set T --peer west {FAST}")).await?;
        run(&cluster, WEST, &format!("replication set T --peer east {FAST}")).await?;
        ensure!(sync(&cluster, EAST, "replication enable T --peer west").await? == 0);
        // The command's success promises that the old rows have arrived.
        for region in [EAST, WEST] {
            ensure_nothing_lost(&acknowledged, scan::cells(&cluster.table(region)).await?)?;
        }

        for load in loads {
            acknowledged.merge(load.end().await?.acknowledged);
        }
        expect_verified(&cluster).await?;
        ensure_nothing_lost(&acknowledged, scan::cells(&cluster.table(WEST)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_region_is_rebuilt_and_gets_no_clients_until_it_is_complete() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&["e08"]).await?;
        let acknowledged = fill(&cluster.table(EAST), "e").await?;
        cluster.wait_equal().await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].node(1)?.wipe()?;
        cluster.world.start_all().await?;
        cluster
            .add_peer(EAST, WEST, cluster.world.regions[WEST].addresses())
            .await?;

        // A slow probe must not let a request through.
        let options = both_regions(&cluster)
            .probe_timeout(TIMEOUT / 2)
            .failback_after(Duration::from_millis(200));
        let connect = async || anyhow::Ok(Client::connect(options.clone().build()?).await?.table(TABLE));
        let early = connect().await?;
        ensure!(early.mutate_row(row("while-missing")).await?.region == "west");

        let unconfirmed = arguments("replication resync T --peer east");
        cluster
            .cli(WEST)?
            .rejected(&unconfirmed, 2, &["new cluster", "--yes"])
            .await?;
        ensure!(cluster.clients[EAST].admin().list_tables().await?.is_empty());
        run(
            &cluster,
            WEST,
            &format!("replication resync T --peer east {SLOW} --yes --no-wait"),
        )
        .await?;
        wait_mid_copy(&cluster, WEST).await?;
        for table in [&early, &connect().await?] {
            ensure!(table.mutate_row(row("while-incomplete")).await?.region == "west");
        }

        cluster.world.regions[WEST].kill_all()?;
        expect_no_failover_to_east(&cluster).await?;
        cluster.world.start_all().await?;
        run(&cluster, WEST, &format!("replication set T --peer east {FAST}")).await?;
        ensure!(sync(&cluster, WEST, "replication enable T --peer east").await? == 0);
        wait_write_in(&early, "east").await?;
        expect_verified(&cluster).await?;
        expect_rows(&cluster.table(EAST), "while-", 2).await?;
        ensure_nothing_lost(&acknowledged, scan::cells(&cluster.table(EAST)).await?)
    })
    .await;
}

/// Checks that a client that prefers west, which is down, does not read east's incomplete copy.
async fn expect_no_failover_to_east(cluster: &TestCluster) -> Result<()> {
    let mut options = tidemark_client::ClientOptions::builder()
        .probe_timeout(TIMEOUT / 2)
        .retry(RetryPolicy::default().deadline(Duration::from_secs(1)));
    for region in cluster.world.regions.iter().rev() {
        options = options.region(&region.name, region.addresses());
    }
    let table = Client::connect(options.build()?).await?.table(TABLE);
    let outcome = wait_for("the client to explain itself", TIMEOUT, || async {
        match table.get("e00-00000001").await {
            Err(error) if error.reason() != Reason::CopyIncomplete => Err(error.into()),
            outcome => Ok(Some(outcome)),
        }
    });
    ensure!(outcome.await?.is_err(), "the client read an incomplete copy");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_region_is_resynced_without_reviving_deleted_rows() {
    run_test(async {
        let mut cluster = purging_regions().await?;
        cluster.replicate(&[]).await?;
        run(&cluster, EAST, "table alter T --history none --yes").await?;
        cluster.wait_caught_up().await?;
        put_rows(&cluster.table(EAST), "kept-", 10).await?;
        put_rows(&cluster.table(EAST), "deleted-", 10).await?;
        cluster.wait_equal().await?;
        // The backup holds rows of which it cannot know that east received them.
        run(&cluster, WEST, "replication pause T").await?;
        put_rows(&cluster.table(WEST), "deleted-unshipped-", 3).await?;
        let backup = cluster.world.root().join("backup");
        cluster.world.regions[WEST].stop_all(TIMEOUT)?;
        cluster.world.regions[WEST].node(1)?.back_up_to(&backup)?;
        cluster.world.start_all().await?;
        run(&cluster, WEST, "replication resume T").await?;
        put_rows(&cluster.table(WEST), "after-backup-", 10).await?;
        cluster.wait_equal().await?;
        delete_and_purge(&cluster, "deleted-").await?;

        cluster.world.regions[WEST].stop_all(TIMEOUT)?;
        cluster.world.regions[WEST].node(1)?.restore_from(&backup)?;
        cluster.world.start_all().await?;
        run(&cluster, WEST, "replication resume T").await?;
        put_rows(&cluster.table(WEST), "only-west-", 5).await?;
        wait_blocked(&cluster, EAST, "west was rolled back").await?;
        expect_rows(&cluster.table(WEST), "deleted-", 13).await?;
        wait_for("west to report that it is incomplete", TIMEOUT, || async {
            Ok(cluster.link(WEST).await?.incomplete.then_some(()))
        })
        .await?;

        let salvaged = sync(&cluster, EAST, "replication resync T --peer west --yes").await?;
        expect_verified(&cluster).await?;
        for (prefix, rows) in [("kept-", 10), ("after-backup-", 10), ("only-west-", 5), ("deleted-", 0)] {
            expect_rows(&cluster.table(WEST), prefix, rows).await?;
        }
        let mut exported = String::new();
        for region in [EAST, WEST] {
            exported += &run(&cluster, region, "review export T --kind salvage --output jsonl").await?;
        }
        let are_deleted = exported.lines().all(|line| line.contains("\"deleted-"));
        ensure!(
            exported.lines().count() as u64 == salvaged && are_deleted,
            "{salvaged}: {exported}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disabled_link_is_resynced_and_its_salvage_can_be_imported() {
    run_test(async {
        let cluster = purging_regions().await?;
        cluster.add_peers().await?;
        let create = "table create T --family m --family n:type=float64 --history none";
        run(&cluster, EAST, create).await?;
        sync(&cluster, EAST, "replication enable T").await?;
        put_rows(&cluster.table(EAST), "deleted-", 10).await?;
        cluster.wait_equal().await?;
        run(&cluster, EAST, "replication pause T").await?;
        put_rows(&cluster.table(EAST), "unshipped-", 4).await?;
        let unconfirmed = arguments("replication disable T");
        cluster
            .cli(EAST)?
            .rejected(&unconfirmed, 2, &["unshipped writes", "--yes"])
            .await?;
        ensure!(cluster.link(EAST).await?.state() == StreamState::Paused);
        run(&cluster, EAST, "replication disable T --yes").await?;

        let unseen = RowMutation::new("deleted-unseen").put("n", "level", Timestamp::from_micros(7_000_000), 2.5);
        cluster.table(WEST).mutate_row(unseen).await?;
        put_rows(&cluster.table(WEST), "only-west-", 5).await?;
        delete_and_purge(&cluster, "deleted-").await?;
        // Only the region that starts a resync applies its purged deletes to writes that it never saw.
        let salvaged = sync(&cluster, EAST, "replication resync T --peer west --yes").await?;
        expect_verified(&cluster).await?;
        for (prefix, rows) in [("unshipped-", 4), ("only-west-", 5), ("deleted-", 0)] {
            expect_rows(&cluster.table(WEST), prefix, rows).await?;
        }

        let exported = run(&cluster, EAST, "review export T --kind salvage").await?;
        let lines: Vec<&str> = exported.lines().collect();
        let expected = "deleted-unseen,n,level,1970-01-01T00:00:07Z,2.5,west,20";
        let record = lines.iter().find(|line| line.starts_with(expected));
        let record = record.with_context(|| format!("the unseen write was not salvaged: {exported}"))?;
        ensure!(lines.len() as u64 == salvaged + 1, "{salvaged}: {exported}");
        let file = cluster.world.root().join("salvage.csv");
        std::fs::write(&file, format!("{}\n{record}\n", lines[0]))?;
        run(&cluster, EAST, &format!("import {} --table T", file.display())).await?;
        cluster.wait_equal().await?;
        let restored = cluster.table(WEST).get("deleted-unseen").await?;
        ensure!(restored.and_then(|row| row.float64("n", "level")) == Some(2.5));

        let mistyped = arguments("review list T --kind salvage --peer wset");
        cluster.cli(EAST)?.rejected(&mistyped, 1, &["PEER_NOT_FOUND"]).await?;
        for name in ["all.csv", "all.jsonl"] {
            let file = cluster.world.root().join(name).display().to_string();
            run(&cluster, EAST, &format!("review export T --to {file}")).await?;
            let import = format!("import {file} --table T");
            let refusal = run(&cluster, EAST, &import).await.err().context("it was imported")?;
            ensure!(format!("{refusal:#}").contains("is a review list"), "{refusal:#}");
        }

        let clear = "review clear T --kind salvage";
        cluster.cli(EAST)?.rejected(&arguments(clear), 2, &["--yes"]).await?;
        run(&cluster, EAST, &format!("{clear} --yes")).await?;
        ensure!(
            run(&cluster, EAST, "review export T --kind salvage")
                .await?
                .lines()
                .count()
                == 1
        );
        Ok(())
    })
    .await;
}
