//! Compares the ingest rate of `tidemark-kafka` with that of the Rust client, on the readings of `bench ingest`.
//!
//! It prints the rates and asserts none. `TIDEMARK_TEST_DEVICES` and `TIDEMARK_TEST_POINTS` set the fleet's size.

use crate::kafka::broker::{Broker, Record};
use crate::kafka::ingester::Ingester;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::time::Instant;
use tidemark_bench::fleet::{self, Fleet};
use tidemark_bench::table::{self, Layout};
use tidemark_client::{Count, ScanRequest};
use tidemark_harness::WorldOptions;
use tidemark_integration::cluster::{TABLE, TestCluster};

const DEFAULT_DEVICES: u64 = 1_000_000;
/// The ingester's time includes its start and up to two commit intervals, which would dominate a short run.
const DEFAULT_POINTS: u64 = 5;
const TABLETS: u64 = 4;
const PARTITIONS: i32 = 8;
const FORMATS: [&str; 3] = ["json", "nested-json", "line-protocol"];

/// One message per point.
fn messages(fleet: &Fleet, format: &str) -> impl Iterator<Item = Record> {
    let (names, mut generator) = (fleet.metric_names(), fleet.mixed_parts(1).remove(0));
    let (is_json, is_nested) = (format != "line-protocol", format == "nested-json");
    std::iter::from_fn(move || {
        let point = generator.point()?;
        let (row, micros) = (fleet::row(point.device), point.timestamp);
        let field = |(name, value): (&String, &f64)| {
            if is_json {
                format!("\"{name}\":{value:?}")
            } else {
                format!("{name}={value:?}")
            }
        };
        let fields = names.iter().zip(point.values).map(field).collect::<Vec<_>>().join(",");
        let value = if !is_json {
            format!("{row} {fields} {micros}000")
        } else if is_nested {
            format!(r#"{{"device":{{"id":"{row}"}},"uplink":{{"time":{micros},"port":2,"data":{{{fields}}}}}}}"#)
        } else {
            format!("{{\"row\":\"{row}\",\"time\":{micros},{fields}}}")
        };
        Some(Record::new(row, value))
    })
}

/// Starts new regions of one node with an empty table, so that no run pays for the compactions of another.
async fn start_regions(fleet: &Fleet, is_replicated: bool) -> Result<TestCluster> {
    let options = if is_replicated {
        WorldOptions::two(1)
    } else {
        WorldOptions::one(1)
    };
    let cluster = TestCluster::start(options).await?;
    table::create(&cluster.clients[0], TABLE, Layout::Series, fleet.splits(TABLETS), false).await?;
    if is_replicated {
        cluster.add_peers().await?;
        cluster.cli(0)?.ok(&["replication", "enable", TABLE]).await?;
        cluster.wait_caught_up().await?;
    }
    Ok(cluster)
}

/// Fails unless the last region has every cell.
async fn expect_complete(cluster: &TestCluster, fleet: &Fleet) -> Result<()> {
    let Count { cells, .. } = cluster
        .table(cluster.clients.len() - 1)
        .count(ScanRequest::all())
        .await?;
    ensure!(cells == fleet.samples(), "{cells} cells of {}", fleet.samples());
    Ok(())
}

/// Seconds until the Rust client's `Writer` has written the fleet's readings, and the peer, if any, has them.
async fn client_seconds(fleet: &Fleet, is_replicated: bool) -> Result<f64> {
    let cluster = start_regions(fleet, is_replicated).await?;
    let (cli, devices, points) = (cluster.cli(0)?, fleet.devices, fleet.points);
    let bench = format!(
        "--output json bench ingest --table {TABLE} --devices {devices} --points {points} --layout series --no-settle"
    );
    let report: Value = serde_json::from_str(&cli.ok(&bench.split(' ').collect::<Vec<_>>()).await?)?;
    let mut seconds = report["seconds"]
        .as_f64()
        .with_context(|| format!("no seconds in {report}"))?;
    if is_replicated {
        let written = Instant::now();
        cli.ok(&["replication", "wait", TABLE]).await?;
        seconds += written.elapsed().as_secs_f64();
    }
    expect_complete(&cluster, fleet).await?;
    Ok(seconds)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_ingest_is_compared_with_the_rust_client() -> Result<()> {
    let setting = |name: &str, default: u64| std::env::var(name).map_or(Ok(default), |text| text.parse());
    let devices = setting("TIDEMARK_TEST_DEVICES", DEFAULT_DEVICES)?;
    let points = setting("TIDEMARK_TEST_POINTS", DEFAULT_POINTS)?;
    let (fleet, broker) = (Fleet::of(devices, points), Broker::start().await?);
    let mut topics = Vec::new();
    for format in FORMATS {
        let topic = broker.create_topic(format, PARTITIONS).await?;
        topic
            .produce(&broker.producer("lz4")?, messages(&fleet, format))
            .await?;
        topics.push(topic);
    }
    // Creates the broker's offsets topic before the first run.
    broker.committed("probe", &topics[0])?;

    let millions = fleet.samples() as f64 / 1e6;
    let mut table = format!(
        "\n{millions}M cells of {devices} devices in messages of {}\n",
        fleet.metrics
    );
    table += "commit  source         M cells/s  of the client\n";
    for commit in ["local", "peer"] {
        let baseline = client_seconds(&fleet, commit == "peer").await?;
        let mut runs = vec![("Rust client", baseline)];
        for (format, topic) in FORMATS.into_iter().zip(&topics) {
            let cluster = start_regions(&fleet, commit == "peer").await?;
            let (brokers, address) = (broker.address(), cluster.world.regions[0].addresses().join(","));
            let mapping = match format {
                "json" => "--time-column time --time-unit us",
                "nested-json" => "--row {device.id} --time-column uplink.time --time-unit us --values uplink.data",
                _ => "--format line-protocol",
            };
            let (group, started) = (format!("{commit}-{format}"), Instant::now());
            let mut ingester = Ingester::start(&format!(
                "--brokers {brokers} --topic {format} --group {group} --address {address} --table {TABLE} \
                 --commit {commit} {mapping}"
            ))?;
            broker.wait_committed(&group, topic).await?;
            runs.push((format, started.elapsed().as_secs_f64()));
            ingester.stop().await?;
            expect_complete(&cluster, &fleet).await?;
        }
        for (source, seconds) in runs {
            table += &format!(
                "{commit:<8}{source:<15}{:>9.2}{:>15.2}\n",
                millions / seconds,
                baseline / seconds
            );
        }
    }
    crate::report(&table)
}
