//! Losing a leader: by `kill -9`, and by a graceful stop that hands leadership over first.

use anyhow::{Result, ensure};
use std::time::Duration;
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scene::{SOON, Scene, alone};
use tidemark_integration::shown;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_loses_nothing_acknowledged() {
    alone(Duration::from_secs(180), async {
        let mut scene = Scene::one(3, "").await?;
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
        ensure_nothing_lost(&notes.acknowledged, shown::cells(&scene.table(0)).await?)?;
        scene.world.regions[0].node(leader)?.start()?;
        scene.world.regions[0].wait_ready(SOON).await?;
        ensure_nothing_lost(&notes.acknowledged, shown::cells(&scene.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_hands_leaders_over() {
    alone(Duration::from_secs(180), async {
        // An election would take so long that it cannot pass for a hand-over.
        let slow = "[consensus]\nelection_min_ms = 10000\nelection_max_ms = 12000\n";
        let mut scene = Scene::one(3, slow).await?;
        scene.create(&[]).await?;
        // The tablet's first election may take as long, and is no part of the gap.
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
        ensure_nothing_lost(&notes.acknowledged, shown::cells(&scene.table(0)).await?)
    })
    .await;
}

/// Rejected connections say at once that a node is gone; a host without power says nothing. Four nodes, because from then on whose clock is
/// right is asked of those that are left (R8): their clocks once seemed as wrong as the silence was long, and nobody gave stamps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_of_four_stops_nobody_else() {
    alone(Duration::from_secs(180), async {
        let mut scene = Scene::one(4, "").await?;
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
        ensure_nothing_lost(&notes.acknowledged, shown::cells(&scene.table(0)).await?)
    })
    .await;
}

/// Waits until another node leads the tablet.
async fn wait_for_another(scene: &Scene, leader: u64) -> Result<u64> {
    tidemark_harness::ready::wait_for("another leader", SOON, || async {
        let next = scene.leader_of(0, b"k0").await?;
        Ok((next != leader).then_some(next))
    })
    .await
}
