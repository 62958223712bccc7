//! A restart on a replica that lacks the newest messages.

use crate::fixture::{Broker, Ingest, connect, create_table, rows};
use anyhow::{Result, ensure};
use std::ops::Range;
use tidemark_harness::{World, WorldOptions};

const LOCAL: [&str; 2] = ["--commit", "local"];

async fn send(broker: &Broker, partition: i32, prefix: &str, devices: Range<i32>) -> Result<()> {
    for device in devices {
        let key = format!("{prefix}-{partition}-{device}");
        broker.send(partition, &key, Some(r#"{"v": 1}"#)).await?;
    }
    Ok(())
}

/// INV-186
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_replica_is_read_from_shortly_before_it_diverged() -> Result<()> {
    let world = World::start(WorldOptions::one(1)).await?;
    let client = connect(&world.regions[0]).await?;
    create_table(&client).await?;
    let lost = Broker::start()?;
    send(&lost, 0, "old", 0..200).await?;
    send(&lost, 1, "old", 0..200).await?;
    let ingest = Ingest::start(&lost, &world.regions, &LOCAL)?;
    lost.wait_committed(400).await?;
    ingest.stop().await?;

    // One partition grows past the committed offset, and the other ends before it.
    let replica = Broker::start()?;
    send(&replica, 0, "old", 0..100).await?;
    send(&replica, 0, "new", 100..250).await?;
    send(&replica, 1, "old", 0..130).await?;
    send(&replica, 1, "new", 130..135).await?;
    replica.replicate_commits(&lost)?;
    let ingest = Ingest::start(&replica, &world.regions, &LOCAL)?;
    replica.wait_committed(250 + 135).await?;
    ensure!(rows(&client, "new-").await?.len() == 150 + 5);
    // The newest marks that have survived are at the offsets 64 and 128.
    let replayed = (250 - 65) + (135 - 129);
    ingest.wait_metric("messages_total", |count| count == replayed).await?;
    ingest.wait_metric("offset_resets_total", |count| count == 2).await?;
    ingest.stop().await
}
