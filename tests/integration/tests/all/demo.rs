//! Runs a short `./x demo` and checks its report.

use anyhow::{Context, ensure};
use std::process::Stdio;
use tidemark_harness::world::binary;
use tidemark_integration::cluster::run_test;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_loses_a_leader_a_quorum_and_a_region_and_no_write() {
    // This may build the demo, which must not count towards the test's deadline.
    let demo = binary("tidemark-demo").unwrap();
    run_test(async {
        let dir = tempfile::tempdir()?;
        let json = dir.path().join("report.json");
        let run = tokio::process::Command::new(demo)
            .args([
                "--seconds",
                "12",
                "--rate",
                "300",
                "--devices",
                "500",
                "--seed",
                "9",
                "--json",
            ])
            .arg(&json)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await?;
        let text = String::from_utf8_lossy(&run.stdout).into_owned();
        let output = || format!("{text}\n{}", String::from_utf8_lossy(&run.stderr));
        ensure!(run.status.success(), "{}:\n{}", run.status, output());
        let last = text.lines().last().context("the demo printed nothing")?;
        ensure!(last.starts_with("demo: ok lost=0 equal=true leader_gap_ms="), "{last}");
        for figure in [
            "leader_gap_ms",
            "quorum_rto_ms",
            "rto_ms",
            "rpo_ms",
            "converge_ms",
            "rebuild_ms",
        ] {
            let value = last
                .split(&format!(" {figure}="))
                .nth(1)
                .context("a figure is missing")?;
            let value: u64 = value.split(' ').next().context("a figure is empty")?.parse()?;
            // A gap of zero would mean that nothing was killed.
            ensure!(value > 0 || figure == "rpo_ms", "{last}");
        }
        let report: serde_json::Value = serde_json::from_slice(&std::fs::read(&json)?)?;
        let acknowledged = report["writes"]["points_acknowledged"]
            .as_u64()
            .context("the report has no points_acknowledged")?;
        ensure!(
            acknowledged > 0,
            "vacuous test: no point was acknowledged:\n{}",
            output()
        );
        for cells in ["bootstrap_cells", "verified_cells", "automatic_rto_ms"] {
            ensure!(report[cells].as_u64() > Some(0), "vacuous test: {cells} is 0: {report}");
        }
        ensure!(report["ok"] == true && report["lost"] == 0, "{report}");
        Ok(())
    })
    .await;
}
