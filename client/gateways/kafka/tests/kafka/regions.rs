//! Offsets and rewinds with two regions.

use crate::fixture::{Broker, Ingest, TABLE, TIMEOUT, connect, create_table, rows, wait_devices};
use anyhow::{Result, ensure};
use tidemark_client::{Client, FailoverOptions, LinkOptions, Peer, ReplicationMode};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{RegionHandle, World, WorldOptions};

async fn replicated(mode: ReplicationMode) -> Result<(World, Client, Client)> {
    let world = World::start(WorldOptions::two(1)).await?;
    let (east, west) = (connect(&world.regions[0]).await?, connect(&world.regions[1]).await?);
    for (client, remote) in [(&east, &world.regions[1]), (&west, &world.regions[0])] {
        let peer = Peer::new(&remote.name, remote.id.into(), remote.addresses());
        client.admin().add_peer(peer).await?;
    }
    create_table(&east).await?;
    let options = LinkOptions::default().mode(mode);
    east.admin().enable_replication_with(TABLE, "west", options).await?;
    Ok((world, east, west))
}

/// Repeats a command of `tidemark` until it succeeds.
async fn run(region: &RegionHandle, line: &str) -> Result<()> {
    wait_for(line, TIMEOUT, || async {
        let mut command = tokio::process::Command::new(binary("tidemark")?);
        command
            .env_clear()
            .kill_on_drop(true)
            .args(["--address", &region.addresses().join(",")]);
        let output = command.args(line.split(' ')).output().await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(Some(()))
    })
    .await
}

/// INV-85
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_primary_loses_no_reading() -> Result<()> {
    let (mut world, east, west) = replicated(ReplicationMode::ActivePassive).await?;
    let broker = Broker::start()?;
    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    broker.send_readings(0..10).await?;
    broker.wait_committed(10).await?;
    ensure!(rows(&west, "").await?.len() == 10);

    // Not even the last commit of a process includes what the peer lacks.
    world.regions[1].kill_all()?;
    broker.send_readings(10..20).await?;
    wait_devices(&east, 20).await?;
    ingest.stop().await?;
    ensure!(broker.committed()? == 10);

    // No message follows the failover, so only the rewind can bring the readings to west.
    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    ingest.wait_metric("uncommitted_messages", |count| count == 10).await?;
    world.regions[0].kill_all()?;
    world.regions[1].start_all()?;
    let options = FailoverOptions::default().force(true);
    wait_for("the failover", TIMEOUT, || async {
        Ok(Some(west.admin().failover(TABLE, options).await?))
    })
    .await?;
    wait_devices(&west, 20).await?;

    // Ingest continues without a live link too.
    west.admin().disable_replication(TABLE, "east", true).await?;
    broker.send_readings(20..30).await?;
    wait_devices(&west, 30).await?;
    ingest.stop().await?;
    ensure!(broker.committed()? == 10);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_follow_a_returning_peer_and_an_active_active_table_rewinds_by_itself() -> Result<()> {
    let (mut world, east, west) = replicated(ReplicationMode::ActiveActive).await?;
    let broker = Broker::start()?;
    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    broker.send_readings(0..10).await?;
    broker.wait_committed(10).await?;

    world.regions[1].kill_all()?;
    broker.send_readings(10..20).await?;
    ingest.wait_metric("uncommitted_messages", |count| count == 10).await?;
    wait_devices(&east, 20).await?;
    world.regions[1].start_all()?;
    broker.wait_committed(20).await?;
    ensure!(rows(&west, "").await?.len() == 20);

    world.regions[1].kill_all()?;
    broker.send_readings(20..30).await?;
    wait_devices(&east, 30).await?;
    world.regions[0].kill_all()?;
    world.regions[1].start_all()?;
    wait_devices(&west, 30).await?;
    ensure!(broker.committed()? == 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_are_committed_again_once_the_link_is_back() -> Result<()> {
    let (world, east, west) = replicated(ReplicationMode::ActiveActive).await?;
    let broker = Broker::start()?;
    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    broker.send_readings(0..10).await?;
    broker.wait_committed(10).await?;

    east.admin().disable_replication(TABLE, "west", false).await?;
    broker.send_readings(10..20).await?;
    wait_devices(&east, 20).await?;
    ingest.wait_metric("stalled_seconds", |seconds| seconds > 2).await?;
    ensure!(broker.committed()? == 10);

    let merge = LinkOptions::default().confirmed(true);
    east.admin().enable_replication_with(TABLE, "west", merge).await?;
    broker.wait_committed(20).await?;
    ensure!(rows(&west, "").await?.len() == 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_replays_nothing_from_the_loss_of_its_peer_to_the_failback() -> Result<()> {
    let (mut world, east, west) = replicated(ReplicationMode::ActivePassive).await?;
    let broker = Broker::start()?;
    world.regions[1].kill_all()?;
    world.regions[1].nodes[0].wipe()?;
    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    broker.send_readings(0..10).await?;
    wait_devices(&east, 10).await?;
    ingest.stop().await?;
    // Any replay would bring these rows back.
    run(&world.regions[0], "delete telemetry --prefix device-00 --yes").await?;

    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    broker.send_readings(10..20).await?;
    broker.wait_saved(20).await?;
    run(&world.regions[0], "table alter telemetry --add-family more:type=string").await?;
    ingest.wait_metric("rewinds_total", |count| count > 0).await?;
    drop(ingest);
    world.regions[0].kill_all()?;
    world.regions[0].start_all()?;

    let ingest = Ingest::start(&broker, &world.regions, &["--family", "m"])?;
    broker.send_readings(20..30).await?;
    broker.wait_saved(30).await?;
    ingest.stop().await?;
    ensure!(broker.committed()? == 0 && rows(&east, "").await?.len() == 20);

    drop(west);
    world.regions[1].start_all()?;
    let addresses = world.regions[0].addresses().join(",");
    run(&world.regions[1], &format!("peer add east --addresses {addresses}")).await?;
    run(&world.regions[0], "replication resync telemetry --peer west --yes").await?;
    run(&world.regions[0], "dr switchover telemetry --to west --yes").await?;
    let ingest = Ingest::start(&broker, &world.regions, &["--family", "m"])?;
    broker.wait_committed(30).await?;
    ensure!(rows(&connect(&world.regions[1]).await?, "").await?.len() == 20);
    ingest.stop().await
}

/// INV-123
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_starts_from_old_disks_gets_its_readings_again() -> Result<()> {
    let (mut world, east, _) = replicated(ReplicationMode::ActivePassive).await?;
    let broker = Broker::start()?;
    world.regions[1].kill_all()?;
    let ingest = Ingest::start(&broker, &world.regions, &[])?;
    broker.send_readings(0..10).await?;
    broker.wait_saved(10).await?;
    // The copy has a bookmark of the same server process.
    let copy = world.root().join("copy");
    let node = &mut world.regions[0].nodes[0];
    node.freeze()?;
    node.back_up_to(&copy)?;
    node.thaw()?;
    broker.send_readings(10..20).await?;
    broker.wait_saved(20).await?;

    node.kill()?;
    node.restore_from(&copy)?;
    node.start()?;
    wait_devices(&east, 20).await?;
    ingest.wait_metric("offset_resets_total", |count| count >= 2).await?;
    ensure!(ingest.log().contains("discarding offset 10 of readings/0"));
    ingest.stop().await
}
