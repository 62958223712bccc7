//! A node rejects another cluster's data directory and a directory that is in use. Damaged replicas heal.

use anyhow::{Context, Result, bail, ensure};
use std::path::{Path, PathBuf};
use tidemark_base::NodeId;
use tidemark_client::Timestamp;
use tidemark_harness::oracle::Acknowledged;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_harness::{NodeProcess, World, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scan;

/// Starts a server with an edited copy of `owner`'s configuration. It must exit with an error that contains every
/// fragment.
fn ensure_rejects(
    owner: &NodeProcess,
    scratch: &Path,
    change: impl Fn(String) -> String,
    fragments: &[&str],
) -> Result<()> {
    let config = change(std::fs::read_to_string(owner.config_path())?);
    std::fs::create_dir_all(scratch)?;
    let path = scratch.join("other.toml");
    std::fs::write(&path, config)?;
    let output = std::process::Command::new("timeout")
        .arg(TIMEOUT.as_secs().to_string())
        .arg(binary("tidemarkd")?)
        .arg("--config")
        .arg(&path)
        .stdin(std::process::Stdio::null())
        .output()?;
    let text = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    let code = output.status.code();
    ensure!(
        code.is_some_and(|c| c != 0 && c != 124),
        "the server started or hung, with exit code {code:?}: {text}"
    );
    for fragment in fragments {
        ensure!(text.contains(fragment), "the output lacks {fragment:?}: {text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_belongs_to_one_process_and_one_cluster() {
    run_test(async {
        let mut world = World::start(WorldOptions::one(1)).await?;
        let scratch = world.root().join("scratch");
        let with_other_ip = |config: String, owner: &NodeProcess| {
            let ip = owner.spec().grpc.split(':').next().unwrap_or_default().to_owned();
            config.replace(&ip, "127.8.0.9")
        };
        let node = world.regions[0].node(1)?;
        let dir = node.data_dir().display().to_string();
        ensure_rejects(node, &scratch, |c| with_other_ip(c, node), &[&dir])?;
        node.stop(TIMEOUT)?;
        let other =
            |c: String| with_other_ip(c, node).replace("name = \"east\"", "name = \"east\"\ncluster = \"other\"");
        ensure_rejects(node, &scratch, other, &["other", "east"])?;
        let other = |c: String| {
            c.replace("id = 1\n\n[region]", "id = 2\n\n[region]")
                .replace("[[seeds]]\nid = 1", "[[seeds]]\nid = 2")
        };
        ensure_rejects(node, &scratch, other, &["belongs to node 1"])?;
        // The directory's owner still starts.
        node.start()?;
        world.regions[0].wait_ready(TIMEOUT).await
    })
    .await;
}

/// INV-60. One region meets three kinds of damage in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_replicas_heal_and_no_scan_fails() {
    run_test(async {
        let mut cluster = TestCluster::one(3, SMALL).await?;
        let written = fill(&cluster).await?;
        cluster.wait_preferred_leaders().await?;
        let leader = cluster.leader_of(0, b"k").await?;
        let (second, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let cli = cluster.cli(0)?;
        let scrub = ["table", "scrub", TABLE];
        let scrubs_clean = || async { Ok((cli.run(&scrub).await?.code == 0).then_some(())) };
        wait_for("a scrub without findings", TIMEOUT, scrubs_clean).await?;

        // A scan meets a flipped bit on the leader.
        restart_with(&mut cluster, leader, |dir| flip_a_bit(dir).map(drop)).await?;
        cluster.wait_preferred_leaders().await?;
        ensure_nothing_lost(&written, scan::cells(&cluster.table(0)).await?)?;
        wait_for_reseed(&mut cluster, leader).await?;

        // No request reads a follower's files.
        scrub_finds_a_flipped_bit(&mut cluster, second).await?;

        // A deleted directory is rebuilt from the log if that is complete, and otherwise reseeded.
        restart_with(&mut cluster, leader, |dir| {
            Ok(std::fs::remove_dir_all(tablet_dir(dir)?)?)
        })
        .await?;
        wait_for("a scrub without findings", TIMEOUT, scrubs_clean).await?;
        cluster.world.regions[0].node(third)?.kill()?;
        ensure_nothing_lost(&written, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_damaged_replica_is_reported_and_recovers_with_its_file() {
    run_test(async {
        let mut cluster = TestCluster::one(1, SMALL).await?;
        let written = fill(&cluster).await?;
        let mut flipped = None;
        restart_with(&mut cluster, 1, |dir| flip_a_bit(dir).map(|file| flipped = Some(file))).await?;
        let (path, original) = flipped.context("no bit was flipped")?;
        let name = path.file_name().context("no file name")?.to_string_lossy().into_owned();
        let advice = [
            "no intact replica",
            &name,
            "docs/runbooks/disk-failed.md#no-replica-is-intact",
        ];
        let output = cluster.cli(0)?.run(&["scan", TABLE]).await?;
        let is_advised = advice.iter().all(|part| output.stderr.contains(part));
        ensure!(
            output.code != 0 && is_advised,
            "exit code {}: {}",
            output.code,
            output.stderr
        );
        // The replica keeps serving what it can.
        cluster.table(0).put("z", FAMILY, "q", Timestamp::now(), "v").await?;
        let marker = tablet_dir(&cluster.world.regions[0].nodes[0].data_dir())?.join("DAMAGED");
        wait_for("the mark", TIMEOUT, || async { Ok(marker.exists().then_some(())) }).await?;

        restart_with(&mut cluster, 1, |_| Ok(std::fs::write(&path, original)?)).await?;
        wait_for("no mark", TIMEOUT, || async { Ok((!marker.exists()).then_some(())) }).await?;
        let found = written.audit(scan::cells(&cluster.table(0)).await?);
        ensure!(found.missing == 0, "cells were lost: {found:?}");
        Ok(())
    })
    .await;
}

/// Damages a follower and waits for its reseed. It tries again if a compaction meets the damage before the scrub.
async fn scrub_finds_a_flipped_bit(cluster: &mut TestCluster, id: u64) -> Result<()> {
    let (cli, admin) = (cluster.cli(0)?, cluster.world.regions[0].node(id)?.spec().admin.clone());
    let finding = format!("the replica on {} is damaged", NodeId(id));
    for _ in 0..3 {
        restart_with(cluster, id, |dir| flip_a_bit(dir).map(drop)).await?;
        // Until the replica has started, the scrub only says that it was not verified.
        let scrub = wait_for("the scrub's finding", TIMEOUT, || async {
            let was_reseeded = http_get(&admin, "/metrics").await?.1.contains(ONE_RESEED);
            let scrub = cli.run(&["table", "scrub", TABLE]).await?;
            ensure!(was_reseeded || scrub.stdout.contains(&finding), "{scrub:?}");
            Ok(Some(scrub))
        })
        .await?;
        wait_for_reseed(cluster, id).await?;
        if scrub.stdout.contains(&finding) {
            ensure!(scrub.code == 1, "{scrub:?}");
            return Ok(());
        }
    }
    bail!("the damage was never left for the scrub to find")
}

/// The metric of a node that has reseeded one replica since it started.
const ONE_RESEED: &str = "tidemark_replica_reseeds_total 1";

/// Small memtables, so that a few seconds of writes are flushed.
const SMALL: &str = "[storage]\nmemtables = \"8MiB\"\n";

/// Creates the table and writes until every node has a large SST file.
async fn fill(cluster: &TestCluster) -> Result<Acknowledged> {
    cluster.create(&[]).await?;
    let load = Load::start(&cluster.table(0), "k", 4, 16 << 10);
    for node in &cluster.world.regions[0].nodes {
        wait_for("a flushed file", TIMEOUT, || async {
            let mut files = Vec::new();
            // Compaction may delete a file during the listing.
            let _ = collect(&node.data_dir(), &mut files);
            Ok(files.iter().any(|(bytes, _)| *bytes > 1 << 20).then_some(()))
        })
        .await?;
    }
    Ok(load.end().await?.acknowledged)
}

/// Stops a node, changes its data directory and starts it again.
async fn restart_with(cluster: &mut TestCluster, id: u64, change: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let node = cluster.world.regions[0].node(id)?;
    node.stop(TIMEOUT)?;
    change(&node.data_dir())?;
    node.start()?;
    let (admin, path) = (node.spec().admin.clone(), "/metrics");
    wait_for("the node", TIMEOUT, || async { Ok(http_get(&admin, path).await.ok()) }).await?;
    Ok(())
}

/// Waits until the node has replaced its replica and deleted the damaged files.
async fn wait_for_reseed(cluster: &mut TestCluster, id: u64) -> Result<()> {
    let node = cluster.world.regions[0].node(id)?;
    let (admin, aside) = (
        &node.spec().admin,
        tablet_dir(&node.data_dir())?.with_extension("damaged"),
    );
    wait_for("the reseed", TIMEOUT, || async {
        let (_, metrics) = http_get(admin, "/metrics").await?;
        ensure!(
            metrics.contains(ONE_RESEED),
            "the node has not discarded its replica once"
        );
        ensure!(!aside.exists(), "the node still has the damaged files");
        Ok(Some(()))
    })
    .await
    .with_context(|| format!("the log of node {id} ends with:\n{}", node.log_tail(40)))
}

/// The directory of the only tablet.
fn tablet_dir(data_dir: &Path) -> Result<PathBuf> {
    let entry = std::fs::read_dir(data_dir.join("tablets"))?.next();
    Ok(entry.context("there is no tablet")??.path().with_extension(""))
}

/// Flips a bit in the middle of the tablet's largest SST file. Returns its path and its former content.
fn flip_a_bit(data_dir: &Path) -> Result<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    collect(&tablet_dir(data_dir)?, &mut files)?;
    let (_, path) = files.into_iter().max().context("nothing was flushed")?;
    let original = std::fs::read(&path)?;
    let mut bytes = original.clone();
    bytes[original.len() / 2] ^= 1;
    std::fs::write(&path, bytes)?;
    Ok((path, original))
}

fn collect(dir: &Path, files: &mut Vec<(u64, PathBuf)>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|e| e == "sst") {
            files.push((path.metadata()?.len(), path));
        }
    }
    Ok(())
}
