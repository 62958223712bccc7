//! `tidemark-kafka publish` loses no change when it is killed, or when its region is lost.

use super::broker::{Broker, Topic};
use super::ingester::Ingester;
use anyhow::{Context, Result, ensure};
use rdkafka::Message;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::Range;
use tidemark_client::{Table, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster};

const PARTITIONS: i32 = 3;

async fn run(cluster: &TestCluster, line: &str) -> Result<String> {
    cluster.cli(0)?.ok(&line.split(' ').collect::<Vec<_>>()).await
}

async fn put(table: &Table, numbers: Range<i64>) -> Result<()> {
    for n in numbers {
        table.put(format!("d{n}"), "m", "n", Timestamp::now(), n).await?;
    }
    Ok(())
}

/// Waits until the topic has the first `count` puts, and a range delete in every partition.
async fn wait_published(broker: &Broker, topic: &Topic, count: i64) -> Result<()> {
    wait_for("the records", TIMEOUT, || async {
        let (mut puts, mut deletes) = (BTreeSet::new(), BTreeSet::new());
        for message in broker.read(topic)? {
            let record: Value = serde_json::from_slice(message.payload().context("no value")?)?;
            if record["operation"] == "delete_range" {
                deletes.insert(message.partition());
            } else if message.key() == record["row"].as_str().map(str::as_bytes) {
                puts.extend(record["value"].as_i64());
            }
        }
        ensure!(puts == (0..count).collect(), "{} puts of {count}", puts.len());
        ensure!(deletes.len() == PARTITIONS as usize, "deletes in {deletes:?}");
        Ok(Some(()))
    })
    .await
}

async fn expect_exit(mut publisher: Ingester, advice: &str) -> Result<()> {
    ensure!(!publisher.exit().await?.success() && publisher.log().contains(advice));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishing_resumes_after_a_kill_and_in_the_other_region() -> Result<()> {
    let broker = Broker::start().await?;
    let topic = broker.create_topic("changes", PARTITIONS).await?;
    let mut cluster = TestCluster::two(1).await?;
    cluster.add_peers().await?;
    run(
        &cluster,
        "table create t --family m:type=int64 --family raw --split-at d2",
    )
    .await?;
    // A table that was empty when its log was turned on has no gap.
    run(&cluster, "put t old raw:q=x").await?;
    run(&cluster, "replication enable t --peer west").await?;
    run(&cluster, "table alter t --changes 1h").await?;
    run(&cluster, "table create publishers --family checkpoint").await?;
    let addresses = [0, 1].map(|region| cluster.world.regions[region].addresses().join(","));
    let start = |region: usize, flags: &str| {
        Ingester::start(&format!(
            "publish --table t --checkpoint-table publishers --topic changes --brokers {} --address {} {flags}",
            broker.address(),
            addresses[region]
        ))
    };
    expect_exit(start(0, "")?, "replication enable publishers --peer west").await?;
    run(&cluster, "replication enable publishers --peer west").await?;
    expect_exit(start(0, "--from 2026-01-01 --checkpoint-row early")?, "--heal-gaps").await?;

    let mut publisher = start(0, "")?;
    wait_for("the first token", TIMEOUT, || async {
        Ok(cluster.clients[1].table("publishers").get("t/changes").await?)
    })
    .await?;
    let east = cluster.clients[0].table("t");
    put(&east, 0..100).await?;
    run(&cluster, "delete t --prefix x --yes").await?;
    publisher.wait_metric("publish_records_total", 100).await?;
    put(&east, 100..200).await?;
    publisher.kill().await?;
    put(&east, 200..300).await?;
    let mut publisher = start(0, "")?;
    wait_published(&broker, &topic, 300).await?;
    publisher.stop().await?;

    put(&east, 300..400).await?;
    run(&cluster, "replication wait t --max-lag 0ms").await?;
    cluster.world.regions[0].kill_all()?;
    let west = cluster.clients[1].table("t");
    put(&west, 400..500).await?;
    let publisher = start(1, "-X message.max.bytes=10000")?;
    wait_published(&broker, &topic, 500).await?;

    west.put("big", "raw", "q", Timestamp::now(), "x".repeat(20_000))
        .await?;
    expect_exit(publisher, "max.message.bytes").await?;
    put(&west, 500..501).await?;
    let _publisher = start(1, "")?;
    wait_published(&broker, &topic, 501).await
}
