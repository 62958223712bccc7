//! `dr drill` measures a switchover and its return, and leaves the table with its owner whatever fails.

use super::{EAST, WEST, active_passive, eventually, expect_rows, put_rows, wait_owner};
use anyhow::ensure;
use serde_json::Value;
use tidemark_harness::WorldOptions;
use tidemark_integration::cluster::{TABLE, run_concurrently};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_reports_against_its_objectives_and_stops_safely() {
    run_concurrently(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let east = cluster.cli(EAST)?;
        put_rows(&cluster.table(EAST), "row-", 5).await?;
        let file = cluster.world.root().join("drill.json").display().to_string();
        let drill = |rto| {
            [
                "dr", "drill", TABLE, "--rto", rto, "--rpo", "2m", "--hold", "0s", "--report", &file, "--yes",
            ]
        };
        east.rejected(&["dr", "drill", TABLE], 2, &["--yes"]).await?;

        let report: Value = serde_json::from_str(&eventually(&east, &drill("2m")).await?)?;
        ensure!(report == serde_json::from_slice::<Value>(&std::fs::read(&file)?)?);
        ensure!(report["passed"] == true && report["to"] == "west", "{report}");
        ensure!(
            report["rto_ms"].as_u64() > Some(0) && report["rpo_ms"].is_u64(),
            "{report}"
        );
        cluster.wait_equal().await?;
        expect_rows(&cluster.table(WEST), "", 5).await?;

        eventually(&east, &["dr", "status"]).await?;
        let missed = cluster.cli(WEST)?.run(&drill("1ms")).await?;
        ensure!(missed.code == 1 && missed.stderr.contains("RTO: FAILED"), "{missed:?}");
        wait_owner(&cluster, WEST, "east").await?;

        let epoch = cluster.clients[EAST].admin().get_table(TABLE).await?.ownership;
        cluster.world.regions[WEST].kill_all()?;
        east.rejected(&drill("2m"), 1, &["check: FAILED"]).await?;
        ensure!(cluster.clients[EAST].admin().get_table(TABLE).await?.ownership == epoch);
        Ok(())
    })
    .await;
}
