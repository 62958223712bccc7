//! `table alter` in one region changes all of them (INV-53), and asks before it deletes cells.

use super::{EAST, WEST, expect_wait_fails};
use anyhow::ensure;
use std::time::Duration;
use tidemark_client::Timestamp;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schema_change_follows_and_is_reported_until_it_has_arrived() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        let (east, west) = (cluster.cli(EAST)?, cluster.cli(WEST)?);
        let alter = |option, family| ["table", "alter", TABLE, option, family];
        let confirmed = |option, family| ["table", "alter", TABLE, option, family, "--yes"];
        let wait = ["replication", "wait", TABLE];
        let family_in = async |region: usize| {
            let table = cluster.clients[region].admin().get_table(TABLE).await?;
            anyhow::Ok(table.families.into_iter().find(|family| family.name == "n"))
        };

        let output = east.run(&alter("--add-family", "n:ttl=30d,max-versions=3")).await?;
        ensure!(
            output.code == 0 && output.stderr.contains("also goes to west"),
            "{output:?}"
        );
        cluster.table(EAST).put("r", "n", "q", Timestamp::now(), "v").await?;
        east.ok(&wait).await?;
        ensure!(cluster.table(WEST).get("r").await?.is_some());

        let asks = [
            "older than 7 days",
            "in this region and in east",
            "--set-family n:ttl=7d --yes",
        ];
        west.rejected(&alter("--set-family", "n:ttl=7d"), 2, &asks).await?;
        west.ok(&confirmed("--set-family", "n:ttl=7d")).await?;
        east.ok(&alter("--set-family", "n:max-versions=none")).await?;
        east.ok(&wait).await?;
        for region in [EAST, WEST] {
            let limits = family_in(region).await?.map(|family| (family.ttl, family.max_versions));
            ensure!(
                limits == Some((Some(Duration::from_secs(7 * 86_400)), None)),
                "{limits:?}"
            );
        }

        west.ok(&["replication", "pause", TABLE]).await?;
        west.rejected(&alter("--drop-family", "n"), 2, &["all cells of family n"])
            .await?;
        west.rejected(&confirmed("--drop-family", "n"), 1, &["replication resume"])
            .await?;
        west.ok(&alter("--add-family", "held")).await?;
        expect_wait_fails(&cluster, EAST).await?;
        wait_for("the drop to be reported", TIMEOUT, || async {
            let link = cluster.link(EAST).await?;
            ensure!(link.schema_pending == ["add-family held in east"], "{link:?}");
            Ok(Some(()))
        })
        .await?;
        west.ok(&["replication", "resume", TABLE]).await?;
        west.ok(&wait).await?;
        west.ok(&confirmed("--drop-family", "n")).await?;
        ensure!(family_in(EAST).await?.is_none());
        Ok(())
    })
    .await;
}
