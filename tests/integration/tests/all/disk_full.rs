//! On a full disk, reads continue and writes fail with `StorageFull`. Writes resume without a restart when space is
//! freed.

use anyhow::{Context, Result, ensure};
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, ErrorKind, RetryPolicy, ScanRequest, Table, Timestamp};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::mount::SmallDisk;
use tidemark_integration::scan;

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const SETTINGS: &str = "[storage]\ndisk_reserve = \"48MiB\"\nlog_segment = \"2MiB\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_reserve_blocks_only_writes() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        let Some(disk) = mount_or_skip("disk_full::the_disk_reserve_blocks_only_writes", dir.path(), 192)? else {
            return Ok(());
        };
        let options = WorldOptions {
            dir: Some(disk.path().join("world")),
            extra_config: SETTINGS.to_owned(),
            ..WorldOptions::one(1)
        };
        let cluster = TestCluster::start(options).await?;
        cluster.create(&[]).await?;
        let table = short_deadline_client(&cluster).await?.table(TABLE);
        cluster
            .table(0)
            .put("before", FAMILY, "q", Timestamp::now(), "v")
            .await?;

        let ballast = disk.path().join("ballast");
        fill(&ballast, disk.free()?.saturating_sub(16 * MIB))?;
        wait_storage_full(&table).await?;
        let row = cluster.table(0).get("before").await?.context("the row is missing")?;
        ensure!(row.value(FAMILY, "q").is_some_and(|v| v == "v"), "{row:?}");

        std::fs::remove_file(&ballast)?;
        wait_for("writes to resume", TIMEOUT, || async {
            table.put("after", FAMILY, "q", Timestamp::now(), "v").await?;
            Ok(Some(()))
        })
        .await?;
        for row in ["before", "after"] {
            ensure!(cluster.table(0).get(row).await?.is_some(), "row {row} is missing");
        }
        ensure!(cluster.world.regions[0].nodes[0].pid().is_some());
        Ok(())
    })
    .await;
}

/// A negligible reserve and small memtables, so that both the Raft log and flushes hit ENOSPC.
const NO_RESERVE: &str = "[storage]\ndisk_reserve = \"1MiB\"\nlog_segment = \"1MiB\"\nmemtables = \"8MiB\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enospc_under_load_loses_nothing() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        let Some(disk) = mount_or_skip("disk_full::enospc_under_load_loses_nothing", dir.path(), 256)? else {
            return Ok(());
        };
        let options = WorldOptions {
            dir: Some(disk.path().join("world")),
            extra_config: NO_RESERVE.to_owned(),
            ..WorldOptions::one(1)
        };
        let cluster = TestCluster::start(options).await?;
        cluster.create(&[]).await?;
        let table = short_deadline_client(&cluster).await?.table(TABLE);
        let load = Load::start(&table, "k", 4, 4 << 10);
        wait_for_load(&cluster.table(0)).await?;
        let ballast = disk.path().join("ballast");
        // Refill the disk on every attempt, because flushes let the node purge log segments and free space.
        wait_for("writes to be rejected", TIMEOUT, || async {
            ensure!(fill(&ballast, u64::MAX).is_err());
            Ok(table.put("during", FAMILY, "q", Timestamp::now(), "v").await.err())
        })
        .await?;
        wait_for("the background load to hit the full disk", TIMEOUT, || async {
            ensure!(fill(&ballast, u64::MAX).is_err());
            Ok((load.failures() > 0).then_some(()))
        })
        .await?;
        ensure!(
            cluster.table(0).count(ScanRequest::prefix("k00-")).await?.rows > 0,
            "a read on the full disk returned no rows"
        );
        std::fs::remove_file(&ballast)?;
        wait_for("writes to resume", TIMEOUT, || async {
            table.put("after", FAMILY, "q", Timestamp::now(), "v").await?;
            Ok(Some(()))
        })
        .await?;
        let result = load.end().await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// Only the tablets' file system is full, not the Raft log's, so RocksDB hits ENOSPC on entries that are already
/// committed. Apply stalls and new writes are rejected at admission. Both resume when space is freed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_resumes_after_enospc() {
    run_test(async {
        let cluster = TestCluster::one(1, NO_RESERVE).await?;
        let node = &cluster.world.regions[0].nodes[0];
        let (pid, tablets) = (node.pid(), node.data_dir().join("tablets"));
        // Mount before the first tablet is created, while the directory is empty.
        let Some(disk) = mount_or_skip("disk_full::apply_resumes_after_enospc", &tablets, 96)? else {
            return Ok(());
        };
        cluster.create(&[]).await?;
        let table = short_deadline_client(&cluster).await?.table(TABLE);
        cluster
            .table(0)
            .put("before", FAMILY, "q", Timestamp::now(), "v")
            .await?;
        let load = Load::start(&table, "k", 4, 4 << 10);
        let ballast = disk.path().join("ballast");
        let rejected = "the tablet's disk is full";
        wait_for("the engine to report a full disk", TIMEOUT, || async {
            ensure!(fill(&ballast, u64::MAX).is_err(), "the file system did not fill up");
            let error = table.put("during", FAMILY, "q", Timestamp::now(), "v").await.err();
            Ok(error.filter(|error| error.kind() == ErrorKind::StorageFull && error.to_string().contains(rejected)))
        })
        .await?;
        // Writes stay rejected and reads stay available for as long as the disk is full.
        for _ in 0..10 {
            let _ = fill(&ballast, u64::MAX);
            let write = table.put("during", FAMILY, "q", Timestamp::now(), "v").await;
            ensure!(write.is_err(), "a write was accepted on a full disk");
            wait_storage_full(&table).await?;
            let row = cluster.table(0).get("before").await?.context("the row is missing")?;
            ensure!(row.value(FAMILY, "q").is_some_and(|v| v == "v"), "{row:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        std::fs::remove_file(&ballast)?;
        wait_for("writes to resume", TIMEOUT, || async {
            table.put("after", FAMILY, "q", Timestamp::now(), "v").await?;
            Ok(Some(()))
        })
        .await?;
        let result = load.end().await?;
        let node = &cluster.world.regions[0].nodes[0];
        ensure!(node.pid() == pid, "the process restarted");
        let log = std::fs::read_to_string(node.log_path())?;
        ensure!(
            !log.contains("accepts no more writes"),
            "a full disk poisoned the store: {}",
            node.log_tail(20)
        );
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// Mounts a tmpfs of `mib` MiB, or reports `test` as skipped if the user is not allowed to mount.
pub(crate) fn mount_or_skip(test: &str, path: &Path, mib: u32) -> Result<Option<SmallDisk>> {
    let disk = SmallDisk::mount(path, mib)?;
    if disk.is_none() {
        tidemark_harness::skip(&format!("{test}: mounting a tmpfs needs root"))?;
    }
    Ok(disk)
}

/// Waits until a write fails with `StorageFull`. On a slow machine, an attempt may time out instead.
async fn wait_storage_full(table: &Table) -> Result<()> {
    wait_for("a write to fail with StorageFull", TIMEOUT, || async {
        match table.put("during", FAMILY, "q", Timestamp::now(), "v").await {
            Ok(_) => Ok(None),
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(Some(())),
            Err(error) => Err(error.into()),
        }
    })
    .await
}

/// Waits until the first writer of the load has stored some rows.
async fn wait_for_load(table: &Table) -> Result<()> {
    wait_for("the load to write rows", TIMEOUT, || async {
        Ok((table.count(ScanRequest::prefix("k00-")).await?.rows >= 10).then_some(()))
    })
    .await
}

/// Connects with a short deadline. The client retries `StorageFull` until its deadline, because space may be freed.
async fn short_deadline_client(cluster: &TestCluster) -> Result<Client> {
    let retry = RetryPolicy::default().deadline(Duration::from_secs(1));
    let addresses = cluster.world.regions[0].addresses();
    Ok(Client::connect(
        ClientOptions::builder()
            .region("east", addresses)
            .retry(retry)
            .build()?,
    )
    .await?)
}

/// Appends `bytes` bytes to a file. Fails if the disk fills up first.
pub(crate) fn fill(path: &Path, bytes: u64) -> Result<()> {
    let mut file = std::fs::File::options().create(true).append(true).open(path)?;
    let block = vec![0xa5; 64 << 10];
    for _ in 0..bytes / block.len() as u64 {
        file.write_all(&block)?;
    }
    Ok(())
}
