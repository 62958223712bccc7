//! A node that lost its data directory or its Raft log is rejected without affecting the others, and rejoins as a new
//! node. So is one with an old copy of it. A node that lost only the tail of its log is repaired by the leader.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;
use tidemark_client::Timestamp;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::nodes::{ensure_excluded, ensure_exits};
use tidemark_integration::scan;

const GENERATION: &str = "GENERATION";
const OLD_COPY: &str = "is an old copy";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_empty_disk_cannot_reuse_its_id() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&["k1-", "k2-"]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 300);
        load.wait_for_writes(100).await?;
        let node = cluster.world.regions[0].node(2)?;
        node.kill()?;
        std::fs::remove_dir_all(node.data_dir())?;
        node.start()?;
        ensure_excluded(cluster.world.regions[0].node(2)?, "start with --join")?;
        ensure_healthy(&mut cluster, &[1, 3]).await?;
        let result = load.end().await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)?;
        // The node must also be rejected after a full restart, where it could otherwise form a quorum that lacks
        // committed entries.
        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        east.node(2)?.start()?;
        east.node(3)?.start()?;
        ensure_excluded(east.node(2)?, "start with --join")?;
        east.node(1)?.start()?;
        ensure_healthy(&mut cluster, &[1, 3]).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// INV-171
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeds_whose_disks_are_not_mounted_found_no_region() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&[]).await?;
        let table = cluster.table(0);
        table.put("row", FAMILY, "q", Timestamp::now(), "kept").await?;
        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        for node in &mut east.nodes {
            let unmounted = node.dir().join("unmounted");
            std::fs::rename(node.data_dir(), &unmounted)?;
            node.start_with(&[])?;
            ensure_exits(node, "mount its disk")?;
            ensure!(!node.data_dir().exists(), "the node has written to the mount point");
            std::fs::rename(&unmounted, node.data_dir())?;
            node.start_with(&["--init"])?;
            ensure_exits(node, "start without --init")?;
        }
        east.start_all()?;
        east.wait_ready(TIMEOUT).await?;
        ensure!(table.get("row").await?.is_some());
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_log_or_catalog_says_how_to_rejoin() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&[]).await?;
        let node = cluster.world.regions[0].node(2)?;
        node.kill()?;
        let (log, away) = (node.data_dir().join("log"), node.data_dir().join("away"));
        std::fs::rename(&log, &away)?;
        node.start()?;
        ensure_exits(node, &log.display().to_string())?;
        ensure_healthy(&mut cluster, &[1, 3]).await?;
        // With its log restored, the node starts normally.
        let node = cluster.world.regions[0].node(2)?;
        std::fs::rename(&away, &log)?;
        node.start()?;
        cluster.world.regions[0].wait_ready(TIMEOUT).await?;
        ensure_healthy(&mut cluster, &[1, 2, 3]).await?;

        let load = Load::start(&cluster.table(0), "k", 4, 300);
        load.wait_for_writes(100).await?;
        let node = cluster.world.regions[0].node(2)?;
        node.kill()?;
        let segments = std::fs::read_dir(&log)?.filter_map(|entry| Some(entry.ok()?.path()));
        let segment = segments
            .filter(|path| path.extension().is_some_and(|ending| ending == "seg"))
            .min();
        for (file, offset) in [
            (node.data_dir().join("catalog/catalog.json"), 200),
            (segment.context("no segment")?, 200),
            (node.data_dir().join(GENERATION), r#"[{"number":1"#.len()),
        ] {
            let mut bytes = std::fs::read(&file)?;
            bytes[offset] ^= 1;
            std::fs::write(&file, bytes)?;
            node.start()?;
            ensure_exits(node, &file.display().to_string())?;
            let advice = node.log_tail(3);
            ensure!(
                advice.contains("--zone east-b --join") && advice.contains("decommission 2 --yes"),
                "{advice}"
            );
        }
        // Follows the advice. The dead-node timeout is longer than the command may take.
        let new = cluster.world.regions[0].replace_node(2)?;
        cluster.world.regions[0].wait_ready(TIMEOUT).await?;
        cluster.cli(0)?.ok(&["node", "decommission", "2", "--yes"]).await?;
        cluster.wait_settled(&[1, 3, new]).await?;
        let result = load.end().await?;
        cluster.world.regions[0].node(1)?.kill()?;
        ensure_healthy(&mut cluster, &[3, new]).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// INV-122. Node 3 and the old copy of node 2 would be a majority without the acknowledged writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_old_copy_of_its_disk_is_rejected() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&["k1-", "k2-"]).await?;
        let old = take_snapshot(&mut cluster, 2, 3).await?;
        cluster.world.regions[0].node(3)?.kill()?;
        let load = Load::start(&cluster.table(0), "k", 4, 300);
        load.wait_for_writes(100).await?;
        let result = load.end().await?;

        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        east.node(2)?.restore_from(&old)?;
        east.node(2)?.start()?;
        east.node(3)?.start()?;
        ensure_excluded(east.node(2)?, OLD_COPY)?;
        // It remembers that when it is alone, and deleting only its own file does not let it in.
        east.node(3)?.kill()?;
        east.node(2)?.start()?;
        ensure_excluded(east.node(2)?, OLD_COPY)?;
        std::fs::remove_file(east.node(2)?.data_dir().join(GENERATION))?;
        (1..=3).try_for_each(|id| east.node(id)?.start())?;
        ensure_excluded(east.node(2)?, OLD_COPY)?;
        ensure_healthy(&mut cluster, &[1, 3]).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_starts_from_snapshots_of_different_times_once_the_operator_agrees() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&[]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 300);
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        let mut snapshots = Vec::new();
        for id in 1..=3 {
            snapshots.push(take_snapshot(&mut cluster, id, id % 3 + 1).await?);
        }
        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        for (node, snapshot) in east.nodes.iter().zip(&snapshots) {
            node.restore_from(snapshot)?;
        }
        (1..=2).try_for_each(|id| east.node(id)?.start())?;
        ensure_excluded(east.node(1)?, "delete the file GENERATION")?;
        east.kill_all()?;
        for node in &mut east.nodes {
            std::fs::remove_file(node.data_dir().join(GENERATION))?;
            node.start()?;
        }
        ensure_healthy(&mut cluster, &[1, 2, 3]).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// Copies the directory of a running node, and waits until `observer` has saved a later generation of it.
async fn take_snapshot(cluster: &mut TestCluster, id: u64, observer: u64) -> Result<PathBuf> {
    let read = |dir: &Path| -> Result<serde_json::Value> {
        Ok(serde_json::from_slice(&std::fs::read(dir.join(GENERATION))?)?)
    };
    let observer = cluster.world.regions[0].node(observer)?.data_dir();
    let node = cluster.world.regions[0].node(id)?;
    let snapshot = node.data_dir().with_extension("old");
    node.freeze()?;
    node.back_up_to(&snapshot)?;
    node.thaw()?;
    let copied = read(&snapshot)?[0]["number"].as_u64().context("no number")?;
    wait_for("a later generation to be seen", TIMEOUT, || async {
        let seen = read(&observer)?[0]["seen"][id.to_string()][1].as_u64();
        Ok(seen.filter(|seen| *seen > copied))
    })
    .await?;
    Ok(snapshot)
}

/// Simulates a power loss on a disk that ignores fsync, and has written only some files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_log_tail_is_reported_and_repaired() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&["k1-", "k2-"]).await?;
        let node = cluster.world.regions[0].node(2)?;
        let old = node.data_dir().with_extension("old");
        node.kill()?;
        ensure!(
            Command::new("cp")
                .arg("-a")
                .arg(node.data_dir())
                .arg(&old)
                .status()?
                .success()
        );
        node.start()?;
        ensure_healthy(&mut cluster, &[1, 2, 3]).await?;

        // With node 3 down, every acknowledged write is on node 2.
        cluster.world.regions[0].node(3)?.kill()?;
        ensure_healthy(&mut cluster, &[1, 2]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 300);
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        // Only a leader that received node 2's acknowledgements can detect the loss, and node 2 may have won every
        // election.
        wait_preferred_leader(&cluster, 1).await?;
        ensure_healthy(&mut cluster, &[1, 2]).await?;
        let node = cluster.world.regions[0].node(2)?;
        node.kill()?;
        std::fs::copy(node.data_dir().join(GENERATION), old.join(GENERATION))?;
        std::fs::remove_dir_all(node.data_dir())?;
        std::fs::rename(&old, node.data_dir())?;
        node.start()?;
        ensure_healthy(&mut cluster, &[1, 2]).await?;
        let log = cluster.world.regions[0].node(1)?.log_tail(10_000);
        ensure!(!log.contains("panicked"), "{log}");
        ensure!(log.contains("a follower has lost entries"), "{log}");

        // Now only node 2 has those writes.
        cluster.world.regions[0].node(1)?.kill()?;
        cluster.world.regions[0].node(3)?.start()?;
        ensure_healthy(&mut cluster, &[2, 3]).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// Waits until the node leads a tablet as its preferred replica, so that it will not transfer the leadership.
async fn wait_preferred_leader(cluster: &TestCluster, node: u64) -> Result<()> {
    wait_for("the preferred replica to lead", TIMEOUT, || async {
        let tablets = cluster.clients[0].admin().cluster_status(true).await?.tablets;
        let mut led = tablets.iter().filter(|t| t.table == TABLE && t.leader == node);
        Ok(led.any(|t| t.replicas.first() == Some(&node)).then_some(()))
    })
    .await
}

/// Checks that the given nodes are ready and that every tablet accepts writes.
async fn ensure_healthy(cluster: &mut TestCluster, nodes: &[u64]) -> Result<()> {
    for id in nodes {
        let node = cluster.world.regions[0].node(*id)?;
        node.check_alive()?;
        let admin = node.spec().admin.clone();
        wait_for("a node to be ready", TIMEOUT, || async {
            let (code, page) = http_get(&admin, "/readyz").await?;
            ensure!(code == 200, "n{id}: {code} {page}");
            Ok(Some(()))
        })
        .await?;
    }
    for row in ["a", "k1-x", "k2-x"] {
        cluster.table(0).put(row, FAMILY, "q", Timestamp::now(), "v").await?;
    }
    Ok(())
}
