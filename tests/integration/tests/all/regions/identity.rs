//! A link knows who is at the other end: it rejects a cluster with the same names, is held in a copied or moved region,
//! and stays blocked after a rollback.

use super::{EAST, WEST, expect_rows, expect_wait_fails, put_rows, wait_blocked};
use anyhow::{Result, ensure};
use tidemark_client::{RowRange, Timestamp, TimestampRange};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{NodeProcess, RegionHandle, World, WorldOptions};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::proxy::Proxy;

const MOVED: &str = "changed address";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_the_same_names_receives_nothing() {
    run_test(async {
        let (production, staging) = tokio::try_join!(TestCluster::two(1), TestCluster::two(1))?;
        production.replicate(&[]).await?;
        staging.replicate(&[]).await?;
        let [real, twin] = [&production, &staging].map(|cluster| cluster.world.regions[WEST].addresses());
        let proxy = Proxy::start(&real[0], u32::MAX).await?;
        production.add_peer(EAST, WEST, vec![proxy.address()]).await?;
        // Production has the longer history, so its records would look new to staging.
        put_rows(&production.table(EAST), "earlier-", 30).await?;
        production.wait_equal().await?;

        // As with a wrong DNS entry, no command is involved that could check the address.
        proxy.redirect(&twin[0]);
        put_rows(&production.table(EAST), "meter-", 10).await?;
        wait_blocked(&production, EAST, "cluster").await?;
        expect_wait_fails(&production, EAST).await?;

        // Whether or not the command is rejected, it must not bind the link to the other cluster.
        let _ = production.add_peer(EAST, WEST, twin).await;
        put_rows(&production.table(EAST), "meter-more-", 10).await?;
        expect_wait_fails(&production, EAST).await?;

        production.add_peer(EAST, WEST, real).await?;
        production.wait_equal().await?;
        expect_rows(&production.table(WEST), "meter-", 20).await?;
        ensure!(staging.wait_equal().await?.rows == 0, "staging received rows");
        Ok(())
    })
    .await;
}

/// Prepares a region at new addresses with a copy of east's disks, which must not be changing.
fn copy_of(east: &RegionHandle) -> Result<World> {
    let copy = World::prepare(WorldOptions::one(east.nodes.len() as u64))?;
    for (node, original) in copy.regions[EAST].nodes.iter().zip(&east.nodes) {
        node.restore_from(&original.data_dir())?;
    }
    Ok(copy)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_region_cannot_affect_production_and_can_be_detached() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions[EAST].nodes = 3;
        let production = TestCluster::start(options).await?;
        production.replicate(&[]).await?;
        put_rows(&production.table(EAST), "meter-", 10).await?;
        production.wait_equal().await?;
        let east = &production.world.regions[EAST];
        east.nodes.iter().try_for_each(NodeProcess::freeze)?;
        let copy = copy_of(east)?;
        east.nodes.iter().try_for_each(NodeProcess::thaw)?;

        let mut copy = TestCluster::start_prepared(copy).await?;
        wait_blocked(&copy, EAST, MOVED).await?;
        put_rows(&copy.table(EAST), "test-", 100).await?;
        // A range delete is not retried after a leader change.
        wait_for("the copy to delete the meters", TIMEOUT, || async {
            let meters = RowRange::prefix(b"meter-");
            Ok(Some(copy.table(EAST).delete_range(meters, TimestampRange::ALL).await?))
        })
        .await?;
        copy.world.regions[EAST].stop_all(TIMEOUT)?;
        copy.world.start_all().await?;
        wait_blocked(&copy, EAST, MOVED).await?;
        let disabled = copy.clients[EAST]
            .admin()
            .disable_replication(TABLE, "west", false)
            .await;
        ensure!(disabled.is_err(), "the copy disabled the link: {disabled:?}");
        expect_unaffected(&production, "held-").await?;

        copy.cli(EAST)?.ok(&["cluster", "detach", "--yes"]).await?;
        wait_for("the copy to have no links", TIMEOUT, || async {
            let links = copy.clients[EAST].admin().replication_status(None, false).await?;
            ensure!(links.is_empty(), "{links:?}");
            Ok(Some(()))
        })
        .await?;
        put_rows(&copy.table(EAST), "test-detached-", 5).await?;
        expect_unaffected(&production, "detached-").await?;
        expect_rows(&copy.table(EAST), "", 105).await
    })
    .await;
}

/// Checks that production replicates in both directions and has nothing from the copy.
async fn expect_unaffected(production: &TestCluster, prefix: &str) -> Result<()> {
    put_rows(&production.table(EAST), &format!("{prefix}east"), 1).await?;
    put_rows(&production.table(WEST), &format!("{prefix}west"), 1).await?;
    production.wait_equal().await?;
    for (prefix, rows) in [(prefix, 2), ("meter-", 10), ("test-", 0)] {
        expect_rows(&production.table(WEST), prefix, rows).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_region_replicates_after_the_move_is_confirmed() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        put_rows(&cluster.table(EAST), "before-", 10).await?;
        cluster.wait_equal().await?;
        cluster.world.regions[EAST].stop_all(TIMEOUT)?;
        let mut moved = TestCluster::start_prepared(copy_of(&cluster.world.regions[EAST])?).await?;
        std::mem::swap(&mut cluster.world.regions[EAST], &mut moved.world.regions[EAST]);
        std::mem::swap(&mut cluster.clients[EAST], &mut moved.clients[EAST]);

        put_rows(&cluster.table(EAST), "held-", 10).await?;
        put_rows(&cluster.table(WEST), "west-", 10).await?;
        wait_blocked(&cluster, EAST, MOVED).await?;
        expect_wait_fails(&cluster, EAST).await?;
        expect_rows(&cluster.table(WEST), "held-", 0).await?;

        cluster.cli(EAST)?.ok(&["cluster", "confirm-move", "--yes"]).await?;
        cluster
            .add_peer(WEST, EAST, cluster.world.regions[EAST].addresses())
            .await?;
        cluster.wait_equal().await?;
        // The confirmation is durable.
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.start_all().await?;
        put_rows(&cluster.table(EAST), "after-", 10).await?;
        cluster.wait_equal().await?;
        expect_rows(&cluster.table(WEST), "", 40).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_of_an_idle_region_blocks_the_link_for_good() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        roll_back_west(&mut cluster, 0).await?;
        cluster.world.start_all().await?;
        put_rows(&cluster.table(WEST), "new-", 1).await?;
        expect_lasting_block(&mut cluster).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_is_detected_after_new_writes_have_passed_the_peers_position() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        roll_back_west(&mut cluster, 20).await?;
        cluster.world.regions[EAST].stop_all(TIMEOUT)?;
        cluster.world.regions[WEST].start_all()?;
        cluster.world.regions[WEST].wait_ready(TIMEOUT).await?;
        put_rows(&cluster.table(WEST), "new-", 300).await?;
        cluster.world.start_all().await?;
        expect_lasting_block(&mut cluster).await
    })
    .await;
}

/// Backs up west, lets it ship `rows` rows and some closed timestamps, and restores the backup. West stays stopped.
async fn roll_back_west(cluster: &mut TestCluster, rows: u64) -> Result<()> {
    cluster.replicate(&[]).await?;
    cluster.wait_equal().await?;
    let backup = cluster.world.root().join("backup");
    cluster.world.regions[WEST].stop_all(TIMEOUT)?;
    cluster.world.regions[WEST].node(1)?.back_up_to(&backup)?;
    cluster.world.start_all().await?;
    put_rows(&cluster.table(WEST), "lost-", rows).await?;
    let later = Timestamp::now().as_micros() + 1_000_000;
    wait_for("east to see west's progress", TIMEOUT, || async {
        Ok((cluster.link(EAST).await?.complete_through_micros > later).then_some(()))
    })
    .await?;
    cluster.world.regions[WEST].stop_all(TIMEOUT)?;
    cluster.world.regions[WEST].node(1)?.restore_from(&backup)
}

/// Checks that both regions name west, also after west's feed has grown and after each region has restarted.
async fn expect_lasting_block(cluster: &mut TestCluster) -> Result<()> {
    const CAUSE: &str = "west was rolled back";
    for region in [EAST, WEST] {
        wait_blocked(cluster, region, CAUSE).await?;
    }
    put_rows(&cluster.table(WEST), "more-", 100).await?;
    for restarted in [WEST, EAST] {
        cluster.world.regions[restarted].kill_all()?;
        cluster.world.start_all().await?;
        tokio::try_join!(expect_wait_fails(cluster, EAST), expect_wait_fails(cluster, WEST))?;
        for region in [EAST, WEST] {
            wait_blocked(cluster, region, CAUSE).await?;
        }
    }
    Ok(())
}
