//! Status and errors name what is wrong: a missing link of a mesh, or a peer that is down.

use super::{EAST, WEST, expect_wait_fails, put_rows};
use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt};
use tidemark_base::limits::RANGE_TOMBSTONES_MAX;
use tidemark_client::{Reason, RowRange, TimestampRange};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{RegionSpec, WorldOptions};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};

const NORTH: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_of_three_regions_is_reported_until_the_mesh_is_complete() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions.push(RegionSpec {
            name: "north".into(),
            id: 3,
            nodes: 1,
        });
        let cluster = TestCluster::start(options).await?;
        cluster.replicate(&[]).await?;
        for (local, remote) in [(WEST, NORTH), (NORTH, WEST), (EAST, NORTH), (NORTH, EAST)] {
            cluster
                .add_peer(local, remote, cluster.world.regions[remote].addresses())
                .await?;
        }
        let enable = ["replication", "enable", TABLE, "--peer", "north", "--yes"];
        let names_the_link = |text: &str| text.contains("east") && text.contains("north");
        cluster.cli(WEST)?.ok(&enable).await?;
        let disable = ["replication", "disable", TABLE, "--peer", "north", "--yes"];
        cluster.cli(EAST)?.ok(&disable).await?;
        for region in [EAST, NORTH] {
            wait_for("a warning about the missing link", TIMEOUT, || async {
                let link = cluster.link(region).await?;
                ensure!(names_the_link(&link.warning), "{link:?}");
                Ok(Some(()))
            })
            .await?;
        }

        cluster.cli(EAST)?.ok(&enable).await?;
        for client in &cluster.clients {
            wait_for("the warning to end", TIMEOUT, || async {
                let links = client.admin().replication_status(Some(TABLE), false).await?;
                ensure!(
                    links.len() == 2 && links.iter().all(|link| link.warning.is_empty()),
                    "{links:?}"
                );
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_peer_shows_as_lag_and_is_named_by_the_errors_it_causes() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        cluster.wait_equal().await?;
        cluster.world.regions[WEST].kill_all()?;
        put_rows(&cluster.table(EAST), "unshipped-", 1).await?;
        let link = cluster.link(EAST).await?;
        ensure!(link.lag_ms > 0, "a write is outstanding: {link:?}");
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].start_all()?;
        cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
        let link = cluster.link(EAST).await?;
        ensure!(link.lag_ms > 0, "a write is outstanding after the restart: {link:?}");
        expect_wait_fails(&cluster, EAST).await?;

        // The tombstones are kept for west, so garbage collection cannot make room.
        let table = &cluster.table(EAST);
        let delete = |device: usize| {
            table.delete_range(
                RowRange::prefix(format!("device-{device}/").as_bytes()),
                TimestampRange::ALL,
            )
        };
        let deletes = futures::stream::iter(0..RANGE_TOMBSTONES_MAX).map(delete);
        deletes.buffer_unordered(16).try_collect::<Vec<_>>().await?;
        let error = delete(RANGE_TOMBSTONES_MAX)
            .await
            .err()
            .context("the limit was exceeded")?;
        ensure!(
            error.reason() == Reason::RangeTombstonesFull && error.message().contains("west"),
            "{error:?}"
        );
        Ok(())
    })
    .await;
}
