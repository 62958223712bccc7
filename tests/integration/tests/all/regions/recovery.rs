//! A region that has lost two of its three nodes continues from the third, and its link detects the rollback (INV-61).

use super::{EAST, WEST, expect_rows, expect_wait_fails, put_rows, wait_blocked};
use anyhow::ensure;
use tidemark_client::{Family, TableSpec};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_survivor_is_recovered_and_its_peer_returns_what_it_missed() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions[EAST].nodes = 3;
        let mut cluster = TestCluster::start(options).await?;
        cluster.replicate(&["m"]).await?;
        let (east, cli) = (cluster.table(EAST), cluster.cli(EAST)?);
        put_rows(&east, "early-", 10).await?;
        cluster.wait_equal().await?;
        let recover = |lost| ["cluster", "recover", "--lost", lost, "--yes"];
        cli.rejected(&recover("3"), 1, &["n3 is running"]).await?;

        // Node 1 misses writes to both tablets, and a new table. Its catalog must have the link.
        wait_for("node 1 to know the link", TIMEOUT, || async {
            let first = &cluster.world.regions[EAST].addresses()[..1];
            let status = Tidemark::new(first)?;
            let status = status.ok(&["replication", "status"]).await?;
            Ok(status.contains("STREAMING").then_some(()))
        })
        .await?;
        cluster.world.regions[EAST].node(1)?.stop(TIMEOUT)?;
        put_rows(&east, "late-", 10).await?;
        put_rows(&east, "missed-", 10).await?;
        let other = || TableSpec::new("other", [Family::new(FAMILY)]).if_not_exists(true);
        cluster.clients[EAST].admin().create_table(other()).await?;
        cluster.wait_equal().await?;
        cli.rejected(&recover("1"), 1, &["node decommission 1"]).await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].node(1)?.start()?;

        wait_for("node 1 to demand node 3", TIMEOUT, || async {
            let output = cli.run(&recover("2")).await?;
            ensure!(output.code == 1 && output.stderr.contains("n3 does not"), "{output:?}");
            Ok(Some(()))
        })
        .await?;
        let warnings = ["requires confirmation", "2 tablet(s)", "the catalog", "link with west"];
        cli.rejected(&recover("2,3")[..4], 2, &warnings).await?;
        let recovered = cli.ok(&recover("2,3")).await?;
        ensure!(recovered.matches("latest writes").count() == 2, "{recovered}");
        let repeated = cli.ok(&recover("2,3")).await?;
        ensure!(!repeated.contains("latest writes"), "{repeated}");

        let health = cli.run(&["cluster", "health"]).await?;
        ensure!(health.code == 1 && health.stdout.contains("add nodes"), "{health:?}");
        expect_rows(&east, "early-", 10).await?;
        expect_rows(&east, "missed-", 0).await?;
        put_rows(&east, "new-", 10).await?;
        cluster.clients[EAST].admin().create_table(other()).await?;
        for region in [EAST, WEST] {
            wait_blocked(&cluster, region, "east was rolled back").await?;
            expect_wait_fails(&cluster, region).await?;
        }
        let returned = cluster.world.regions[EAST].node(2)?;
        returned.start()?;
        ensure!(!returned.wait_exit(TIMEOUT)?.success(), "a lost node has rejoined");

        let resync = ["replication", "resync", TABLE, "--peer", "east", "--yes"];
        cluster.cli(WEST)?.ok(&resync).await?;
        ensure!(cluster.wait_equal().await?.rows == 40);
        Ok(())
    })
    .await;
}

/// Node 1 has missed that node 4 has joined, and a table of which node 4 has the catalog's record (INV-96).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plan_comes_from_the_newest_catalog_whichever_node_is_asked() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "[cluster]\nrebalance = false\n").await?;
        cluster.world.regions[EAST].node(1)?.stop(TIMEOUT)?;
        cluster.join_node('a').await?;
        let addresses = cluster.world.regions[EAST].addresses();
        let (first, fourth) = (Tidemark::new(&addresses[..1])?, Tidemark::new(&addresses[3..])?);
        cluster.create(&[]).await?;
        fourth.ok(&["table", "describe", TABLE]).await?;
        for lost in [2, 3] {
            cluster.world.regions[EAST].node(lost)?.kill()?;
        }
        cluster.world.regions[EAST].node(1)?.start()?;
        let recover = |last: [&'static str; 1]| [&["cluster", "recover", "--lost", "2,3"][..], &last].concat();
        let plan = wait_for("a plan", TIMEOUT, || async {
            let plan = first.run(&recover(["--dry-run"])).await?;
            ensure!(plan.code == 0, "{plan:?}");
            Ok(Some(plan.stderr))
        })
        .await?;
        ensure!(
            plan.contains("continues from n4") && plan.contains(&format!("table {TABLE}: ")),
            "{plan}"
        );
        first
            .rejected(&recover(["--plan=0"]), 1, &["the plan has changed"])
            .await?;
        let id = plan.split_whitespace().last().unwrap_or_default();
        first.ok(&["cluster", "recover", "--lost", "3,2", "--plan", id]).await?;
        first.ok(&["table", "describe", TABLE]).await?;
        Ok(())
    })
    .await;
}
