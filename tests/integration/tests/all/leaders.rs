//! Losing a leader to `kill -9`, and to a graceful stop that transfers leadership first.

use anyhow::{Result, ensure};
use std::time::Duration;
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_serially};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_loses_nothing_acknowledged() {
    run_serially(async {
        let mut scene = TestCluster::one(3, "").await?;
        scene.create(&["k1-"]).await?;
        let load = Load::start(&scene.table(0), "k", 4, 200);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let leader = scene.leader_of(0, b"k0").await?;
        scene.world.regions[0].node(leader)?.kill()?;
        let next = wait_for_another(&scene, leader).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let notes = load.end().await?;
        ensure!(next != leader);
        ensure!(
            notes.gap < Duration::from_secs(10),
            "writes stood still for {:?}",
            notes.gap
        );
        ensure_nothing_lost(&notes.acknowledged, scan::cells(&scene.table(0)).await?)?;
        scene.world.regions[0].node(leader)?.start()?;
        scene.world.regions[0].wait_ready(TIMEOUT).await?;
        ensure_nothing_lost(&notes.acknowledged, scan::cells(&scene.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_hands_leaders_over() {
    run_serially(async {
        // The election timeout is so long that an election cannot be mistaken for a leader transfer.
        let slow = "[consensus]\nelection_timeout_min = \"10s\"\nelection_timeout_max = \"12s\"\n";
        let mut scene = TestCluster::one(3, slow).await?;
        scene.create(&[]).await?;
        // The tablet's first election may take just as long and must not count towards the gap.
        scene.leader_of(0, b"k").await?;
        let load = Load::start(&scene.table(0), "k", 4, 100);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let leader = scene.leader_of(0, b"k").await?;
        // Fails unless the exit code is 0.
        scene.world.regions[0].node(leader)?.stop(Duration::from_secs(30))?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let notes = load.end().await?;
        ensure!(
            notes.failed.is_empty(),
            "writes failed: {:?}",
            &notes.failed[..notes.failed.len().min(3)]
        );
        ensure!(
            notes.gap < Duration::from_secs(5),
            "writes stood still for {:?}",
            notes.gap
        );
        ensure_nothing_lost(&notes.acknowledged, scan::cells(&scene.table(0)).await?)
    })
    .await;
}

/// A killed process resets connections, but a host without power stays silent. With four nodes, clock trust depends on
/// the remaining nodes (R8). Regression test: their offsets once appeared to grow with the silence, so no node assigned
/// commit timestamps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_of_four_stops_nobody_else() {
    run_serially(async {
        let mut scene = TestCluster::one(4, "").await?;
        scene.create(&[]).await?;
        let load = Load::start(&scene.table(0), "k", 4, 100);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let leader = scene.leader_of(0, b"k").await?;
        let silent = scene.world.regions[0].node(leader % 4 + 1)?;
        silent.signal(rustix::process::Signal::STOP)?;
        tokio::time::sleep(Duration::from_secs(8)).await;
        let notes = load.end().await?;
        ensure!(
            notes.gap < Duration::from_secs(4),
            "writes stood still for {:?}",
            notes.gap
        );
        ensure_nothing_lost(&notes.acknowledged, scan::cells(&scene.table(0)).await?)
    })
    .await;
}

/// Waits until another node leads the tablet.
async fn wait_for_another(scene: &TestCluster, leader: u64) -> Result<u64> {
    tidemark_harness::ready::wait_for("another leader", TIMEOUT, || async {
        let next = scene.leader_of(0, b"k0").await?;
        Ok((next != leader).then_some(next))
    })
    .await
}
