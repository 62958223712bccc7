//! `dr drill` measures a switchover and its return, and leaves the table as it found it whatever fails.

use super::{EAST, WEST, active_passive, eventually, expect_rows, put_rows, wait_owner};
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::process::Stdio;
use tidemark_client::Timestamp;
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::{CommandOutput, Tidemark};
use tokio::io::{AsyncBufReadExt, BufReader};

/// On a busy machine, a drill may rightly refuse to start.
async fn run_past_the_check(cli: &Tidemark, drill: &[&str]) -> Result<CommandOutput> {
    wait_for("a drill to start", TIMEOUT, || async {
        let output = cli.run(drill).await?;
        ensure!(output.stderr.contains("switch over: ok"), "{output:?}");
        Ok(Some(output))
    })
    .await
}

/// The names of the table's families in both regions.
async fn families(cluster: &TestCluster) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for client in &cluster.clients {
        let table = client.admin().get_table(TABLE).await?;
        names.extend(table.families.into_iter().map(|family| family.name));
    }
    Ok(names)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_reports_against_its_objectives_and_stops_safely() {
    run_test(async {
        let mut cluster = active_passive(WorldOptions::two(1)).await?;
        let east = cluster.cli(EAST)?;
        east.ok(&["table", "alter", TABLE, "--history", "1h", "--changes", "1h", "--yes"])
            .await?;
        let checkpoint = cluster.world.root().join("checkpoint").display().to_string();
        let changes = ["changes", TABLE, "--no-follow", "--checkpoint", &checkpoint];
        eventually(&east, &changes).await?;
        put_rows(&cluster.table(EAST), "row-", 5).await?;
        cluster.wait_caught_up().await?;
        let found = families(&cluster).await?;
        let before = format!("{}us", Timestamp::now().as_micros() + 2_000);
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
        ensure!(families(&cluster).await? == found);
        eventually(&east, &["get", TABLE, "row-0000", "--as-of", &before]).await?;
        // A reader that was behind gets neither the probes nor a gap.
        let changed = eventually(&east, &changes).await?;
        ensure!(changed.contains("row-0004") && !changed.contains("drill"), "{changed}");

        let missed = run_past_the_check(&cluster.cli(WEST)?, &drill("1ms")).await?;
        ensure!(missed.code == 1 && missed.stderr.contains("RTO: FAILED"), "{missed:?}");
        wait_owner(&cluster, WEST, "east").await?;
        ensure!(families(&cluster).await? == found);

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

/// Starts a drill whose output nobody reads, and ends it with `signal` while west is the owner. Returns its exit code.
async fn signal_a_drill(cluster: &TestCluster, signal: Signal) -> Result<Option<i32>> {
    loop {
        let mut drill = tokio::process::Command::new(tidemark_harness::world::binary("tidemark")?)
            .env_clear()
            .args(["--address", &cluster.world.regions[EAST].addresses().join(",")])
            .args(["dr", "drill", TABLE, "--hold", "1h", "--yes"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(drill.stderr.take().context("no stderr")?).lines();
        let mut has_moved = false;
        while !has_moved && let Some(line) = lines.next_line().await? {
            has_moved = line == "switch over: ok";
        }
        // On a busy machine, a drill may rightly refuse to start. The test's deadline bounds the attempts.
        if has_moved {
            drop((lines, drill.stdout.take()));
            let pid = drill.id().and_then(|id| Pid::from_raw(id as i32));
            kill_process(pid.context("the drill has ended")?, signal)?;
            return Ok(drill.wait().await?.code());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_returns_the_table_after_a_hangup_and_a_failback_does_after_a_kill() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        let east = cluster.cli(EAST)?;
        let found = families(&cluster).await?;
        let is_normal = async || {
            ensure!(families(&cluster).await? == found);
            let ownership = cluster.clients[EAST].admin().get_table(TABLE).await?.ownership;
            anyhow::Ok(ownership.is_some_and(|now| now.owner == "east" && now.failback.is_none()))
        };
        ensure!(signal_a_drill(&cluster, Signal::HUP).await? == Some(1));
        ensure!(is_normal().await?);
        expect_rows(&cluster.table(EAST), "", 0).await?;

        signal_a_drill(&cluster, Signal::KILL).await?;
        east.rejected(&["dr", "drill", TABLE, "--yes"], 1, &["dr failback"])
            .await?;
        east.ok(&["dr", "failback", "--all", "--yes"]).await?;
        ensure!(is_normal().await?);

        // Neither command touches a family of that name that no drill has added.
        east.ok(&["table", "alter", TABLE, "--add-family", "_drill"]).await?;
        let drill = ["dr", "drill", TABLE, "--yes"];
        east.rejected(&drill, 1, &["a family _drill of its own"]).await?;
        eventually(&east, &["dr", "failback", "--all", "--yes"]).await?;
        ensure!(families(&cluster).await?.iter().any(|family| family == "_drill"));
        Ok(())
    })
    .await;
}
