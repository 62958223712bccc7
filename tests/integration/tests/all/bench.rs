//! `tidemark bench` writes and reads the expected data and reports correct counts. Speed is not checked.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tidemark_client::ScanRequest;
use tidemark_integration::cluster::{TestCluster, run_test};
use tidemark_integration::command::Tidemark;

const FLEET: [&str; 6] = ["--devices", "20", "--points", "400", "--metrics", "3"];

async fn report(tidemark: &Tidemark, workload: &[&str]) -> Result<Value> {
    let arguments: Vec<&str> = ["--output", "json", "bench"].iter().chain(workload).copied().collect();
    let output = tidemark.ok(&arguments).await?;
    let report: Value = serde_json::from_str(&output).with_context(|| output.clone())?;
    ensure!(report["errors"] == 0 && report["wrong"] == 0, "{report}");
    Ok(report)
}

/// Whether a paced run completed some of its `scheduled` operations and no more. A slow machine may not send them all.
fn ran_schedule(report: &Value, scheduled: u64) -> bool {
    report["ops"].as_u64().is_some_and(|ops| (1..=scheduled).contains(&ops))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingested_data_is_read_back_completely() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let pid = cluster.world.regions[0].nodes[0]
            .pid()
            .context("the node is not running")?
            .to_string();
        let loading = ["--batch", "100", "--clients", "3", "--fresh", "--server-pids", &pid];
        let ingest = [&["ingest"], &FLEET[..], &loading[..]].concat();
        let batched = report(
            &tidemark,
            &[&ingest[..], &["--api", "mutate-rows", "--no-settle"]].concat(),
        )
        .await?;
        ensure!(batched["samples"] == 24_000, "{batched}");
        let both = report(&tidemark, &[&ingest[..], &["--api", "both", "--no-settle"]].concat()).await?;
        ensure!(
            both["samples"] == 24_000 && both["mutate_rows_to_writer_ratio"].is_number(),
            "{both}"
        );
        let loaded = report(&tidemark, &ingest).await?;
        ensure!(
            loaded["samples"] == 24_000 && loaded["rows_per_s"].as_u64() > Some(0),
            "{loaded}"
        );
        ensure!(loaded["server_rss_mb"].as_u64() > Some(0), "{loaded}");
        ensure!(loaded["background_cpu_us_per_sample"].is_number(), "{loaded}");
        let count = cluster.clients[0].table("bench").count(ScanRequest::all()).await?;
        ensure!((count.rows, count.cells) == (20, 24_000), "{count:?}");

        let few = ["--ops", "40", "--clients", "4"];
        let latest = report(&tidemark, &[&["latest", "--batch", "5"], &FLEET[..], &few[..]].concat()).await?;
        ensure!(latest["ops"] == 40, "{latest}");
        let paced = ["--rate", "200", "--seconds", "0.5"];
        let hour = report(&tidemark, &[&["hour"], &FLEET[..], &paced[..]].concat()).await?;
        ensure!(ran_schedule(&hour, 100), "{hour}");
        let samples = hour["ops"].as_u64().map(|ops| ops * 360 * 3);
        ensure!(hour["samples"].as_u64() == samples, "{hour}");
        let scan = report(&tidemark, &[&["scan"], &FLEET[..]].concat()).await?;
        ensure!(scan["samples"] == 24_000, "{scan}");
        let aggregate = report(&tidemark, &[&["aggregate"], &FLEET[..]].concat()).await?;
        ensure!(aggregate["samples"] == 24_000, "{aggregate}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_ycsb_mix_reports_its_operations() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        for mix in ["a", "b", "c", "d", "e", "f"] {
            let options = [
                "ycsb",
                "--mix",
                mix,
                "--records",
                "200",
                "--ops",
                "100",
                "--clients",
                "4",
            ];
            let ran = report(&tidemark, &options).await?;
            ensure!(ran["ops"] == 100, "{mix}: {ran}");
            ensure!((mix == "a") <= ran["update_p50_ms"].is_number(), "{mix}: {ran}");
        }
        let invalid_pid = ["bench", "ingest", "--devices", "1", "--server-pids", "4194305"];
        tidemark.rejected(&invalid_pid, 1, &["--server-pids"]).await?;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_benchmark_changes_only_a_table_of_a_benchmark() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let (tidemark, client) = (cluster.cli(0)?, &cluster.clients[0]);
        let load = [
            "ingest",
            "--devices",
            "2",
            "--points",
            "1",
            "--metrics",
            "1",
            "--no-settle",
        ];
        report(&tidemark, &load).await?;
        let table = client.admin().get_table("bench").await?;
        ensure!(table.is_benchmark && table.history_window.is_none(), "{table:?}");
        // The name is that of the table of `bench idle`, which has no --table.
        tidemark.ok(&["table", "rename", "bench", "bench-idle"]).await?;
        tidemark.ok(&["table", "create", "mine", "--family", "m"]).await?;
        tidemark.ok(&["put", "mine", "row", "m:q=1"]).await?;

        let pid = cluster.world.regions[0].nodes[0]
            .pid()
            .context("the node is not running")?;
        for line in [
            "bench ycsb --mix c --table mine",
            "bench ycsb --mix a --loaded --table mine",
            "bench ingest --table mine",
            "bench ingest --fresh --table mine",
            "bench fleet --shape wide --table mine",
            &format!("bench idle --tablets 1 --server-pids {pid}"),
        ] {
            let arguments = Vec::from_iter(line.split(' '));
            tidemark
                .rejected(&arguments, 1, &["not created by a benchmark"])
                .await?;
        }
        for (table, cells) in [("mine", 1), ("bench-idle", 2)] {
            ensure!(client.table(table).count(ScanRequest::all()).await?.cells == cells);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_is_measured_between_two_regions() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let west = cluster.world.regions[1].addresses().join(",");
        let load = [
            "--rate",
            "2000",
            "--seconds",
            "2",
            "--batch",
            "20",
            "--clients",
            "2",
            "--probes",
            "10",
        ];
        let options = [&["--region-addresses", &west, "lag"], &FLEET[..], &load[..]].concat();
        for (region, name) in [(0, "here"), (1, "there")] {
            let create = ["table", "create", name, "--family", "m:type=float64"];
            cluster.cli(region)?.ok(&create).await?;
            let line = [&["bench"], &options[..], &["--table", name]].concat();
            tidemark.rejected(&line, 1, &["was not created by"]).await?;
            let table = cluster.clients[region].admin().get_table(name).await?;
            ensure!(table.peers.is_empty(), "{table:?}");
        }
        let ran = report(&tidemark, &options).await?;
        ensure!(ran_schedule(&ran, 20) && ran["load_errors"] == 0, "{ran}");
        ensure!(
            ran["p50_ms"].as_f64() > Some(0.0) && ran["link_bytes"].as_u64() > Some(0),
            "{ran}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fleet_with_late_points_is_verified_in_both_regions() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let west = cluster.world.regions[1].addresses().join(",");
        let admin = &cluster.world.regions[0].nodes[0].spec().admin;
        // Blocks take 100 ms. The TTL is a quarter of an hour, so a slow machine does not write expired points.
        let shape = "fleet --shape deep --devices 20 --tablets 2 --block-points 5 --rate 10000 --days 366";
        let load = "--blocks 20 --batch 20 --late-percent 10 --latest-rate 20 --range-rate 20";
        let line = format!("{shape} {load} --peer --region-addresses {west} --admin-addresses {admin}");
        let ran = report(&tidemark, &line.split(' ').collect::<Vec<_>>()).await?;
        ensure!(ran["ops"].as_u64() >= Some(100) && ran["lag"].is_string(), "{ran}");
        ensure!(ran["disk"] == "run too short", "{ran}");
        let count = cluster.clients[1]
            .table("bench-fleet")
            .count(ScanRequest::all())
            .await?;
        ensure!(count.rows == 20 && ran["samples"] == count.cells, "{count:?}: {ran}");
        Ok(())
    })
    .await;
}
