//! `dr drill` measures a switchover and its return, and leaves the table with its owner whatever fails.

use super::{EAST, WEST, active_passive, eventually, expect_rows, put_rows, wait_owner};
use anyhow::{Result, ensure};
use serde_json::Value;
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TABLE, TIMEOUT, run_test};
use tidemark_integration::command::{CommandOutput, Tidemark};

/// On a busy machine, a drill may rightly refuse to start.
async fn run_past_the_check(cli: &Tidemark, drill: &[&str]) -> Result<CommandOutput> {
    wait_for("a drill to start", TIMEOUT, || async {
        let output = cli.run(drill).await?;
        ensure!(output.stderr.contains("switch over: ok"), "{output:?}");
        Ok(Some(output))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_reports_against_its_objectives_and_stops_safely() {
    run_test(async {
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

        let missed = run_past_the_check(&cluster.cli(WEST)?, &drill("1ms")).await?;
        ensure!(missed.code == 1 && missed.stderr.contains("RTO: FAILED"), "{missed:?}");
        wait_owner(&cluster, WEST, "east").await?;

        // The drill does not pass on the strength of a switchover that another operator has undone.
        let held = drill("2m").map(|word| if word == "0s" { "10s" } else { word });
        let undo = async {
            wait_owner(&cluster, WEST, "west").await?;
            eventually(&east, &["dr", "switchover", TABLE, "--to", "east", "--yes"]).await
        };
        let (undone, _) = tokio::try_join!(run_past_the_check(&east, &held), undo)?;
        ensure!(undone.stderr.contains("another command changed"), "{undone:?}");

        let epoch = cluster.clients[EAST].admin().get_table(TABLE).await?.ownership;
        cluster.world.regions[WEST].kill_all()?;
        east.rejected(&drill("2m"), 1, &["check: FAILED"]).await?;
        ensure!(cluster.clients[EAST].admin().get_table(TABLE).await?.ownership == epoch);
        Ok(())
    })
    .await;
}
