//! A tablet with as many files and partitions as one of 256 GiB is restarted, read, moved and split.
//!
//! Each file has one SST block instead of 32 MiB. The test prints its counts and times, and checks no time.

use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::path::Path;
use std::time::{Duration, Instant};
use tidemark_client::{Family, Layout, RowMutation, TableSpec, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{NodeProcess, NodeSpec, World, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;

const FILES: usize = 8_000;
/// The newest data is not cut into files yet, so this is enough for half as many files again.
const DEVICES: usize = 150;
const HOURS: i64 = 30 * 24;
const HOUR_MICROS: i64 = 3_600_000_000;
const VALUE_BYTES: usize = 2_100;
/// Small memtables cause the flushes and compactions that cut the files.
const SETTINGS: &str = "[storage]\nmemtables = \"16MiB\"\n[cluster]\nsplit_load = 0\n\
    [consensus]\nelection_timeout_min = \"1500ms\"\nelection_timeout_max = \"2s\"\nlog_retention = \"0B\"\n";

fn device(number: usize) -> String {
    format!("device-{number:03}")
}

fn is_sst(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "sst")
}

fn count_files(dir: &Path) -> usize {
    let paths = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    paths
        .map(|path| if is_sst(&path) { 1 } else { count_files(&path) })
        .sum()
}

fn count_open_files(node: &NodeProcess) -> Result<usize> {
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", node.pid().context("the node is not running")?))?;
    let targets = descriptors.flatten().filter_map(|entry| entry.path().read_link().ok());
    Ok(targets.filter(|path| is_sst(path)).count())
}

async fn timed<T>(step: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    let started = Instant::now();
    let result = work.await.with_context(|| step.to_owned())?;
    println!("{step}: {:.2?}", started.elapsed());
    Ok(result)
}

/// Writes a month of incompressible readings, one per device and hour.
async fn fill(cluster: &TestCluster) -> Result<()> {
    let family = Family::new(FAMILY)
        .ttl(Duration::from_secs(31 * 86_400))
        .layout(Layout::Series { block: None });
    cluster.clients[0]
        .admin()
        .create_table(TableSpec::new(TABLE, [family]).if_not_exists(true))
        .await?;
    let first_micros = Timestamp::now().as_micros() - HOURS * HOUR_MICROS;
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for hour in 0..HOURS {
        let timestamp = Timestamp::from_micros(first_micros + hour * HOUR_MICROS);
        let rows = Vec::from_iter((0..DEVICES).map(|number| {
            let mut value = vec![0; VALUE_BYTES];
            random.fill_bytes(&mut value);
            RowMutation::new(device(number)).put(FAMILY, "q", timestamp, value)
        }));
        wait_for("an hour to be written", TIMEOUT, || async {
            Ok(Some(cluster.table(0).mutate_rows(&rows).await.into_result()?))
        })
        .await?;
    }
    wait_for_files(cluster).await
}

async fn wait_for_files(cluster: &TestCluster) -> Result<()> {
    let dir = cluster.world.regions[0].nodes[0].data_dir();
    wait_for("compaction to cut the files", TIMEOUT, || async {
        let files = count_files(&dir);
        ensure!(files >= FILES, "{files} files");
        Ok(Some(()))
    })
    .await
}

/// Reads all cells. The result has their number and their hashes.
async fn digest(cli: &Tidemark) -> Result<String> {
    let output = cli.ok(&["digest", TABLE, "--timeout", "2m"]).await?;
    let digest: serde_json::Value = serde_json::from_str(&output)?;
    ensure!(digest["cells"] == HOURS * DEVICES as i64, "{digest}");
    Ok(format!("{} {}", digest["content_hash"], digest["commit_ts_hash"]))
}

/// Without this, a node would merge the files.
fn use_small_files(node: &mut NodeProcess) {
    node.add_environment([("TEST_SMALL_FILES".into(), "1".into())]);
}

async fn join_node(cluster: &mut TestCluster, zone: &str) -> Result<()> {
    let root = cluster.world.root().to_owned();
    let region = &mut cluster.world.regions[0];
    let join = region.running_addresses();
    let id = region.add_node(&root)?;
    let node = region.node(id)?;
    node.reconfigure(NodeSpec {
        zone: zone.to_owned(),
        seeds: Vec::new(),
        join,
        ..node.spec().clone()
    })?;
    use_small_files(node);
    node.start()?;
    region.wait_ready(TIMEOUT).await
}

async fn split(cli: &Tidemark) -> Result<()> {
    cli.ok(&["table", "split", TABLE, "--at", &device(DEVICES / 2), "--timeout", "2m"])
        .await?;
    for absent_row in ["a", "z"] {
        cli.ok(&["delete", TABLE, absent_row, "--timeout", "2m"]).await?;
    }
    Ok(())
}

async fn restart(cluster: &mut TestCluster) -> Result<()> {
    let region = &mut cluster.world.regions[0];
    region.kill_all()?;
    region.start_all()?;
    region.wait_ready(TIMEOUT).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tablet_with_8000_files_is_restarted_read_moved_and_split() {
    run_test(async {
        let mut world = World::prepare(WorldOptions {
            extra_config: SETTINGS.to_owned(),
            ..WorldOptions::one(1)
        })?;
        use_small_files(&mut world.regions[0].nodes[0]);
        let mut cluster = TestCluster::start_prepared(world).await?;
        timed("fill", fill(&cluster)).await?;
        let cli = cluster.cli(0)?;
        let expected = digest(&cli).await?;

        timed("restart after a kill", restart(&mut cluster)).await?;
        // If the kill has interrupted a compaction, the node has deleted its files and writes them again.
        wait_for_files(&cluster).await?;
        for step in ["first read of a device's month", "second read"] {
            let row = device(17);
            let get = ["get", TABLE, row.as_str(), "--since", "-31d", "--timeout", "2m"];
            let output = timed(step, cli.ok(&get)).await?;
            ensure!(
                output.lines().count() == HOURS as usize,
                "{} cells",
                output.lines().count()
            );
        }
        ensure!(timed("read of all cells", digest(&cli)).await? == expected);
        let node = cluster.world.regions[0].node(1)?;
        let files = count_files(&node.data_dir());
        let open_files = count_open_files(node)?;
        println!("{files} files, of which {open_files} are open");
        ensure!(files >= FILES);
        timed("scrub", cli.ok(&["table", "scrub", TABLE, "--timeout", "2m"])).await?;

        timed("copy to two new nodes", async {
            join_node(&mut cluster, "east-b").await?;
            join_node(&mut cluster, "east-c").await?;
            cluster.wait_settled(&[1, 2, 3]).await
        })
        .await?;
        join_node(&mut cluster, "east-a").await?;
        timed("move", cluster.decommission(1)).await?;
        cluster.wait_settled(&[2, 3, 4]).await?;
        let moved_files = count_files(&cluster.world.regions[0].node(4)?.data_dir());
        println!("{moved_files} files on the new node");
        ensure!(moved_files >= FILES);

        let cli = Tidemark::new(&cluster.world.regions[0].running_addresses())?;
        timed("split, until both halves take writes", split(&cli)).await?;
        ensure!(digest(&cli).await? == expected);
        cli.ok(&["table", "scrub", TABLE, "--timeout", "2m"]).await?;
        Ok(())
    })
    .await;
}
