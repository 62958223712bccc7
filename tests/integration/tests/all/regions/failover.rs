//! Clients leave a region that cannot serve, stay in one that can, and read their own writes after failback.

use super::{EAST, WEST, both_regions, expect_rows, put_rows, report_failover, row, wait_write_in};
use crate::disk_full::{MIB, SETTINGS, fill, mount_or_skip};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};
use tidemark_client::{Client, ClientOptionsBuilder, Writer, WriterOptions};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{NodeProcess, World, WorldOptions};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, is_soak, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scan;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
}

impl Fault {
    fn inject(self, node: &mut NodeProcess) -> Result<()> {
        match self {
            Fault::Kill => node.kill(),
            Fault::Freeze => node.freeze(),
        }
    }

    fn heal(self, node: &mut NodeProcess) -> Result<()> {
        match self {
            Fault::Kill => node.start(),
            Fault::Freeze => node.thaw(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Survivor {
    Leader,
    Follower,
}

/// Three nodes in east and one in west, with a replicated table of one tablet.
async fn start() -> Result<TestCluster> {
    let mut options = WorldOptions::two(1);
    options.regions[EAST].nodes = 3;
    let cluster = TestCluster::start(options).await?;
    cluster.replicate(&[]).await?;
    Ok(cluster)
}

/// Connects a client with default settings, and waits until it writes to east.
async fn client_in_east(cluster: &TestCluster) -> Result<Client> {
    connect_in_east(cluster, both_regions(cluster)).await
}

/// A busy machine can stall healthy nodes, and a client with default settings is then right to leave. This one waits
/// longer, except in a soak run. The simulation's `node-loss` epilogue checks the defaults.
async fn patient_client_in_east(cluster: &TestCluster) -> Result<Client> {
    if is_soak() {
        return client_in_east(cluster).await;
    }
    connect_in_east(cluster, both_regions(cluster).failover_after(Duration::from_secs(3))).await
}

async fn connect_in_east(cluster: &TestCluster, options: ClientOptionsBuilder) -> Result<Client> {
    wait_write_in(&cluster.table(EAST), "east").await?;
    let client = Client::connect(options.build()?).await?;
    wait_write_in(&client.table(TABLE), "east").await?;
    Ok(client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_a_region_without_a_quorum() {
    run_test(async {
        let mut cluster = start().await?;
        for fault in [Fault::Kill, Fault::Freeze] {
            for survivor in [Survivor::Follower, Survivor::Leader] {
                let case = format!("{fault:?}-{survivor:?}");
                lose_quorum(&mut cluster, &case, fault, survivor).await.context(case)?;
            }
        }
        Ok(())
    })
    .await;
}

async fn lose_quorum(cluster: &mut TestCluster, case: &str, fault: Fault, survivor: Survivor) -> Result<()> {
    let table = client_in_east(cluster).await?.table(TABLE);
    let writer = table.writer(WriterOptions::default());
    let load = Load::start(&table, &format!("load-{case}"), 1, 16);
    load.wait_for_writes(10).await?;
    let leader = cluster.leader_of(EAST, b"").await?;
    let lost = match survivor {
        Survivor::Leader => [leader % 3 + 1, (leader + 1) % 3 + 1],
        Survivor::Follower => [leader % 3 + 1, leader],
    };
    for node in lost {
        fault.inject(cluster.world.regions[EAST].node(node)?)?;
    }
    expect_failover(cluster, &writer, case).await?;
    load.wait_for_writes(10).await?;
    let result = load.end().await?;
    ensure!(result.failed.is_empty(), "writes failed: {:?}", result.failed);

    for node in lost {
        fault.heal(cluster.world.regions[EAST].node(node)?)?;
    }
    cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
    cluster.wait_equal().await?;
    ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(WEST)).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_a_region_in_which_only_some_tablets_have_no_quorum() {
    // The rows that `expect_failover` writes start with this key, so they are in its tablet.
    const LOST: &str = "partial";
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions[EAST].nodes = 5;
        let mut cluster = TestCluster::start(options).await?;
        cluster.replicate(&["b", "c"]).await?;
        let writer = client_in_east(&cluster)
            .await?
            .table(TABLE)
            .writer(WriterOptions::default());
        wait_for("the writer to write to east", TIMEOUT, || async {
            Ok((writer.write(row("probe")).await?.await?.region == "east").then_some(()))
        })
        .await?;

        // All five nodes are voters of the catalog, so it survives the loss of any two.
        let tablets = cluster.clients[EAST].admin().cluster_status(true).await?.tablets;
        let replicas = |key: &str| {
            let tablet = tablets.iter().find(|tablet| tablet.contains(key.as_bytes()));
            tablet.map(|tablet| tablet.replicas.clone()).context("no such tablet")
        };
        let (lost, kept) = (replicas(LOST)?, replicas("a")?);
        let only_lost = lost.iter().find(|node| !kept.contains(node));
        let first = *only_lost.with_context(|| format!("both tablets are on nodes {kept:?}"))?;
        let second = *lost.iter().find(|node| **node != first).context("only one replica")?;
        for node in [first, second] {
            cluster.world.regions[EAST].node(node)?.kill()?;
        }
        expect_failover(&cluster, &writer, LOST).await?;
        let east = cluster.table(EAST);
        wait_for("the other tablet to take a write in east", TIMEOUT, || async {
            Ok(Some(east.mutate_row(row("a")).await.map(drop)?))
        })
        .await
    })
    .await;
}

/// Checks that a running writer and a new CLI command both write to west, without an error.
async fn expect_failover(cluster: &TestCluster, writer: &Writer, case: &str) -> Result<()> {
    let began = Instant::now();
    let write = async {
        let written = writer.write(row(&format!("{case}-writer"))).await?.await?;
        ensure!(written.region == "west", "{written:?}");
        report_failover(&format!("{case}, writer"), began.elapsed())
    };
    let command = async {
        let (west, key) = (cluster.world.regions[WEST].addresses().join(","), format!("{case}-cli"));
        let mut put = vec!["--region-addresses", &west, "put", TABLE, &key, "m:q=v"];
        if !is_soak() {
            put.extend(["--timeout", "60s"]);
        }
        cluster.cli(EAST)?.ok(&put).await?;
        report_failover(&format!("{case}, CLI"), began.elapsed())
    };
    tokio::try_join!(write, command)?;
    expect_rows(&cluster.table(WEST), case, 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_a_region_whose_disks_are_full() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        let node = cluster.world.regions[EAST].node(1)?;
        node.stop(TIMEOUT)?;
        node.add_environment([("TIDEMARK_STORAGE__DISK_RESERVE".into(), "1000TiB".into())]);
        node.start()?;
        wait_for("east to serve reads", TIMEOUT, || async {
            expect_rows(&cluster.table(EAST), "", 0).await.map(Some)
        })
        .await?;
        let client = Client::connect(both_regions(&cluster).build()?).await?;
        expect_failover(&cluster, &client.table(TABLE).writer(WriterOptions::default()), "full").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_one_node_does_not_move_a_client() {
    run_test(async {
        let mut cluster = start().await?;
        for fault in [Fault::Kill, Fault::Freeze] {
            let moved = losing_the_leader_moves_a_client(&mut cluster, fault).await?;
            ensure!(!moved, "{fault:?}: the client left east");
        }
        Ok(())
    })
    .await;
}

async fn losing_the_leader_moves_a_client(cluster: &mut TestCluster, fault: Fault) -> Result<bool> {
    let client = patient_client_in_east(cluster).await?;
    let mut region = client.watch_region();
    region.mark_unchanged();
    let leader = cluster.leader_of(EAST, b"").await?;
    fault.inject(cluster.world.regions[EAST].node(leader)?)?;
    put_rows(&client.table(TABLE), "during-", 20).await?;
    let moved = region.has_changed()?;
    fault.heal(cluster.world.regions[EAST].node(leader)?)?;
    cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
    Ok(moved)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_low_disk_causes_a_leader_transfer_and_does_not_move_a_client() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        let Some(disk) = mount_or_skip("regions::failover::a_leader_with_a_low_disk", dir.path(), 192)? else {
            return Ok(());
        };
        let mut options = WorldOptions::two(1);
        options.regions[EAST].nodes = 3;
        options.extra_config = SETTINGS.to_owned();
        let world = World::prepare(options)?;
        std::os::unix::fs::symlink(disk.path(), world.regions[EAST].nodes[0].data_dir())?;
        let cluster = TestCluster::start_prepared(world).await?;
        // Each node is the preferred leader of one of the three tablets.
        cluster.replicate(&["b", "c"]).await?;
        let client = patient_client_in_east(&cluster).await?;
        wait_first_node_leads(&cluster, true).await?;
        let mut region = client.watch_region();
        region.mark_unchanged();
        let ballast = disk.path().join("ballast");
        fill(&ballast, disk.free()?.saturating_sub(16 * MIB))?;
        let table = client.table(TABLE);
        let writes = async {
            for key in ["a", "b", "c"] {
                table.mutate_row(row(key)).await?;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(writes, wait_first_node_leads(&cluster, false))?;
        let mut stayed = true;
        for key in ["a", "b", "c"] {
            stayed &= table.mutate_row(row(key)).await?.region == "east";
        }
        ensure!(stayed && !region.has_changed()?, "the client left east");
        Ok(())
    })
    .await;
}

/// Waits until every tablet of east has a leader, and node 1 is one of them or not.
async fn wait_first_node_leads(cluster: &TestCluster, leads: bool) -> Result<()> {
    wait_for(&format!("node 1 to lead: {leads}"), TIMEOUT, || async {
        let tablets = cluster.clients[EAST].admin().cluster_status(true).await?.tablets;
        let leaders: Vec<u64> = tablets.iter().map(|tablet| tablet.leader).collect();
        ensure!(!leaders.contains(&0) && leaders.contains(&1) == leads, "{leaders:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reads_its_own_writes_after_failback() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        // A second failover may lose sight of recent writes, so a busy machine must not cause one. The lag limit is
        // high, so that it cannot be what protects the reads.
        let options = both_regions(&cluster)
            .failover_after(Duration::from_secs(3))
            .failback_after(Duration::from_millis(200))
            .failback_lag(Duration::from_secs(60));
        let table = Client::connect(options.build()?).await?.table(TABLE);
        cluster.world.regions[EAST].kill_all()?;
        wait_write_in(&table, "west").await?;
        cluster.world.regions[EAST].start_all()?;

        let deadline = Instant::now() + TIMEOUT;
        let (mut written, mut written_in_east) = (0, 0);
        while written_in_east < 10 {
            ensure!(Instant::now() < deadline, "the client did not fail back");
            let region = table.mutate_row(row(&format!("own-{written}"))).await?.region;
            written += 1;
            written_in_east += u32::from(region == "east");
            expect_rows(&table, "own-", written).await?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    })
    .await;
}
