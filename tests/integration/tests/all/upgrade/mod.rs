//! Upgrades, rollbacks and finalization on real processes (INV-118, INV-119).
//!
//! The old release is this build, and the new one is this build acting as its successor. With
//! `./x interop upgrade --from BINARY`, that binary is the old release, and this build is the new one.

mod fixtures;
mod refusals;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use tidemark_base::{ClusterVersion, VersionRange};
use tidemark_client::ChangesRequest;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_harness::{NodeProcess, World, WorldOptions};
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};
use tidemark_integration::nodes::ensure_exits;
use tidemark_integration::protected::Protected;

const EAST: usize = 0;
const WEST: usize = 1;
const REFUSED: &str = "VERSION_UNSUPPORTED";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Release {
    Old,
    New,
}

impl Release {
    /// The cluster version that only the new release supports.
    fn newest_version() -> ClusterVersion {
        match previous_release() {
            Some(_) => VersionRange::RELEASE.newest,
            None => VersionRange::RELEASE.newest.next(),
        }
    }

    /// Selects the release of the node's next start.
    fn install(self, node: &mut NodeProcess) -> Result<()> {
        match previous_release() {
            Some(previous) if self == Release::Old => node.set_binary(&previous),
            _ => node.set_binary(&binary("tidemarkd")?),
        }
        let is_next = self == Release::New && previous_release().is_none();
        node.add_environment([("TEST_NEXT_RELEASE".into(), u8::from(is_next).to_string())]);
        Ok(())
    }
}

fn previous_release() -> Option<PathBuf> {
    std::env::var_os("TIDEMARK_TEST_UPGRADE_FROM").map(PathBuf::from)
}

/// Prepares regions whose nodes start with the old release.
fn old_world(options: WorldOptions) -> Result<World> {
    let mut world = World::prepare(options)?;
    for node in world.regions.iter_mut().flat_map(|region| &mut region.nodes) {
        Release::Old.install(node)?;
    }
    Ok(world)
}

/// Runs a CLI command that has no quoted arguments.
async fn run(cluster: &TestCluster, region: usize, command: &str) -> Result<String> {
    cluster.cli(region)?.ok(&Vec::from_iter(command.split(' '))).await
}

async fn ensure_fails(cluster: &TestCluster, region: usize, command: &str, fragment: &str) -> Result<()> {
    let output = cluster.cli(region)?.run(&Vec::from_iter(command.split(' '))).await?;
    ensure!(
        output.code != 0 && output.stderr.contains(fragment),
        "{command}: {output:?}"
    );
    Ok(())
}

/// The contents of all files under a directory.
fn files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            all.append(&mut files(&path)?);
        } else {
            all.insert(path.clone(), fs::read(path)?);
        }
    }
    Ok(all)
}

/// Starts a node that must exit without changing a file, and without calling anything damaged.
fn ensure_refuses(node: &mut NodeProcess) -> Result<()> {
    let before = files(&node.data_dir())?;
    node.start()?;
    ensure_exits(node, REFUSED)?;
    let message = node.log_tail(1);
    ensure!(message.contains(REFUSED) && !message.contains("rejoin"), "{message}");
    ensure!(files(&node.data_dir())? == before, "a file has changed: {message}");
    Ok(())
}

/// Fails if a node has met data that it cannot read, or has given up a replica.
fn check_logs(cluster: &TestCluster) -> Result<()> {
    for node in cluster.world.regions.iter().flat_map(|region| &region.nodes) {
        let log = node.log_tail(usize::MAX);
        let signs = ["does not know", "newer release", "is damaged", "quarantine"];
        let line = log.lines().find(|line| signs.iter().any(|sign| line.contains(sign)));
        ensure!(line.is_none(), "{}: {line:?}", node.spec().grpc);
    }
    Ok(())
}

/// Fails if a node has refused a call of another node because it does not know the call or one of its fields (INV-118).
/// The caller may retry such a call silently, until a change of leader hides the fault.
async fn check_calls_are_known(cluster: &TestCluster) -> Result<()> {
    for node in cluster.world.regions.iter().flat_map(|region| &region.nodes) {
        let (_, metrics) = http_get(&node.spec().admin, "/metrics").await?;
        let refusal = metrics.lines().find(|line| {
            let is_between_nodes = line.contains("method=\"Internode.") || line.contains("method=\"Region.");
            is_between_nodes && line.contains("kind=\"UNSUPPORTED\"") && !line.ends_with(" 0")
        });
        ensure!(refusal.is_none(), "{}: {refusal:?}", node.spec().grpc);
    }
    Ok(())
}

/// Waits for a condition, and fails at once if [`check_logs`] does.
async fn wait<F: Future<Output = Result<()>>>(cluster: &TestCluster, what: &str, check: impl Fn() -> F) -> Result<()> {
    wait_for(what, TIMEOUT, || async {
        match check_logs(cluster) {
            Ok(()) => check().await.map(|()| Some(Ok(()))),
            failed => Ok(Some(failed)),
        }
    })
    .await?
}

/// Waits until both regions are healthy, and the clients' writes have reached the standby.
async fn settle(regions: &Protected) -> Result<()> {
    for client in &regions.cluster.clients {
        wait(&regions.cluster, "a healthy region", || async {
            let problems = client.admin().health().await?.problems;
            ensure!(problems.is_empty(), "{problems:?}");
            Ok(())
        })
        .await?;
    }
    println!("the slowest write took {:.1?}", regions.wait_writes().await?);
    let protected = regions.wait_protected().await;
    check_logs(&regions.cluster).and(protected)?;
    check_calls_are_known(&regions.cluster).await
}

/// Restarts nodes one at a time, and waits for each as the Helm chart does. The second node of a region is killed.
async fn roll(regions: &mut Protected, region: usize, nodes: &[usize], release: Release) -> Result<()> {
    println!("region {region}, nodes {nodes:?}: {release:?}");
    for &index in nodes {
        let node = &mut regions.cluster.world.regions[region].nodes[index];
        if index == 1 { node.kill() } else { node.stop(TIMEOUT) }?;
        release.install(node)?;
        node.start()?;
        let admin = node.spec().admin.clone();
        wait(&regions.cluster, "the node to catch up", || async {
            let (code, body) = http_get(&admin, "/readyz?caught-up").await?;
            ensure!(code == 200, "{body}");
            Ok(())
        })
        .await?;
    }
    settle(regions).await
}

/// Replaces east's third node by an empty one, which gets snapshots from the two others.
async fn replace(regions: &mut Protected, release: Release) -> Result<()> {
    let east = &mut regions.cluster.world.regions[EAST];
    let (contact, node) = (east.nodes[0].spec().grpc.clone(), &mut east.nodes[2]);
    let (id, admin) = (node.spec().id, node.spec().admin.clone());
    node.replace(id + 1, vec![contact])?;
    release.install(node)?;
    node.start()?;
    east.wait_ready(TIMEOUT).await?;
    run(&regions.cluster, EAST, &format!("node decommission {id} --yes")).await?;
    settle(regions).await?;
    let (_, metrics) = http_get(&admin, "/metrics").await?;
    let received =
        |line: &str| line.starts_with("tidemark_snapshots_total{direction=\"received\"}") && !line.ends_with(" 0");
    ensure!(
        metrics.lines().any(received),
        "the {release:?} release has received no snapshot"
    );
    Ok(())
}

/// Makes the region the primary, and then alters, splits, creates, links and scrubs tables.
async fn change_tables(regions: &Protected, region: usize, name: &str) -> Result<()> {
    let here = &regions.cluster.world.regions[region].name;
    for command in [
        format!("dr switchover telemetry --to {here} --yes"),
        format!("table alter telemetry --add-family {name}:ttl=7d"),
        format!("table split telemetry --at {name}"),
        // Three tablets give each node a leader.
        format!("table create {name} --family m:type=float64 --split-at h --split-at p"),
        format!("replication enable {name}"),
        format!("put {name} row m:q=1 --wait-for-peer"),
    ] {
        let outcome = run(&regions.cluster, region, &command).await;
        check_logs(&regions.cluster).and(outcome)?;
    }
    settle(regions).await?;
    scrub(&regions.cluster, region).await
}

/// Waits for a scrub that finds all replicas intact. A replica may start a moment after its tablet has split, so the
/// function repeats a scrub that has only missed replicas. Any other finding fails at once.
async fn scrub(cluster: &TestCluster, region: usize) -> Result<()> {
    let cli = cluster.cli(region)?;
    let is_missed = |finding: &str| finding.contains("runs no replica of") || finding.contains("was not compared");
    let output = wait_for("a scrub of every replica", TIMEOUT, || async {
        let output = cli.run(&["table", "scrub", "telemetry"]).await?;
        let has_only_missed_replicas = !output.stdout.is_empty() && output.stdout.lines().all(is_missed);
        ensure!(!has_only_missed_replicas, "{}", output.stdout);
        Ok(Some(output))
    })
    .await?;
    ensure!(output.code == 0, "table scrub: {output:?}");
    Ok(())
}

/// Waits until the region's health shows no upgrade any more.
async fn wait_upgraded(cluster: &TestCluster, region: usize) -> Result<()> {
    wait_for("the end of the upgrade", TIMEOUT, || async {
        let operations = cluster.clients[region].admin().health().await?.operations;
        Ok(operations.iter().all(|finding| finding.kind != "UPGRADE").then_some(()))
    })
    .await
}

/// Turns the log on, and reads in each region until it has the rows from before and a write from after.
async fn follow_changes(cluster: &TestCluster) -> Result<()> {
    run(cluster, EAST, "table alter telemetry --changes 1h").await?;
    for client in &cluster.clients {
        wait(cluster, "a snapshot and a change", || async {
            let mut pages = client.table("telemetry").changes(ChangesRequest::snapshot());
            let mut kinds = BTreeSet::new();
            while kinds.len() < 2 {
                let page = pages.try_next().await?.context("the stream has ended")?;
                kinds.extend(page.changes.iter().map(|change| change.snapshot == 0));
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_upgrade_roll_back_and_finalize_under_load() {
    use Release::{New, Old};
    run_test(async {
        let (world, witness) = (old_world(WorldOptions::two(3))?, tempfile::tempdir()?);
        let mut regions = Protected::start(world, &format!("file://{}", witness.path().display())).await?;
        settle(&regions).await?;
        // The children of a split have no log from their start, so a new replica needs a snapshot.
        run(&regions.cluster, EAST, "table split telemetry --at written/5").await?;

        replace(&mut regions, New).await?;
        roll(&mut regions, WEST, &[0, 1], New).await?;
        // After this restart a new node leads the catalog, and has to call the tablets that the old node leads.
        roll(&mut regions, WEST, &[2], Old).await?;
        ensure_fails(&regions.cluster, WEST, "cluster finalize --yes", "not supported by n3").await?;
        change_tables(&regions, WEST, "mixed").await?;
        roll(&mut regions, WEST, &[2], New).await?;
        roll(&mut regions, EAST, &[0, 1], New).await?;
        change_tables(&regions, EAST, "new").await?;
        ensure_fails(&regions.cluster, EAST, "cluster finalize", "cannot be undone").await?;

        replace(&mut regions, Old).await?;
        roll(&mut regions, EAST, &[0, 1], Old).await?;
        roll(&mut regions, WEST, &[0, 1, 2], Old).await?;

        // Blue-green: a finalized primary, with a standby that still runs the old release.
        roll(&mut regions, WEST, &[0, 1, 2], New).await?;
        run(&regions.cluster, WEST, "cluster finalize --yes").await?;
        change_tables(&regions, WEST, "green").await?;
        roll(&mut regions, EAST, &[0, 1, 2], New).await?;
        run(&regions.cluster, EAST, "cluster finalize --yes").await?;
        wait_upgraded(&regions.cluster, EAST).await?;
        wait_upgraded(&regions.cluster, WEST).await?;
        change_tables(&regions, EAST, "finalized").await?;
        follow_changes(&regions.cluster).await?;

        let node = &mut regions.cluster.world.regions[WEST].nodes[0];
        node.kill()?;
        let identity: serde_json::Value = serde_json::from_slice(&fs::read(node.data_dir().join("identity.json"))?)?;
        let version = identity["cluster_version"].as_u64().context("no version")?;
        let first = u64::from(VersionRange::RELEASE.oldest.0);
        ensure!(version > first, "identity.json has cluster version {version}");
        Old.install(node)?;
        ensure_refuses(node)?;
        fs::remove_file(node.log_path())?;
        roll(&mut regions, WEST, &[0], New).await?;
        println!(
            "{} confirmed increments and every row have survived",
            regions.finish().await?
        );
        Ok(())
    })
    .await;
}
