//! The disk space of a backlog returns on every replica (INV-54), and idle replicated tablets quiesce.

use super::{EAST, WEST, put_rows};
use anyhow::{Result, ensure};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use tidemark_client::{RowMutation, StreamState, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{RegionSpec, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::expiring::fixed_timestamp;

const MIB: u64 = 1 << 20;
const NODES: u64 = 3;

fn directory_bytes(dir: &Path) -> u64 {
    // Files come and go meanwhile.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    entries.map(size).sum()
}

/// Overwrites one cell with `mib` MiB of incompressible values, so that nearly all of it is kept only for the peer.
async fn overwrite(cluster: &TestCluster, mib: u64) -> Result<()> {
    for n in 0..mib * 4 {
        let word = |at: u64| {
            let mut hasher = DefaultHasher::new();
            (n, at).hash(&mut hasher);
            hasher.finish().to_le_bytes()
        };
        let value: Vec<u8> = (0..MIB / 32).flat_map(word).collect();
        let row = RowMutation::new("meter").put(FAMILY, "q", Timestamp::from_micros(fixed_timestamp()), value);
        cluster.table(EAST).mutate_row(row).await?;
    }
    Ok(())
}

/// Waits until the tablets and checkpoints of each node of east have a size that `holds` accepts.
async fn wait_size(cluster: &mut TestCluster, what: &str, holds: fn(u64) -> bool) -> Result<()> {
    for id in 1..=NODES {
        let dir = cluster.world.regions[EAST].node(id)?.data_dir();
        wait_for(&format!("{what} on node {id}"), TIMEOUT, || async {
            let bytes = directory_bytes(&dir.join("tablets")) + directory_bytes(&dir.join("snapshots"));
            ensure!(holds(bytes), "{bytes} bytes");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_space_returns_after_catching_up_and_after_expiry() {
    run_test(async {
        let mut options = WorldOptions::two(NODES);
        options.regions[WEST] = RegionSpec {
            nodes: 1,
            ..options.regions[WEST].clone()
        };
        // Small memtables, so that the backlog reaches the disk.
        options.extra_config = "[storage]\nmemtables = \"4 MiB\"\n".to_owned();
        let mut cluster = TestCluster::start(options).await?;
        cluster.replicate(&[]).await?;
        let east = cluster.cli(EAST)?;
        // A history window would keep the overwritten values too.
        east.ok(&["table", "alter", TABLE, "--history", "none", "--yes"])
            .await?;
        east.ok(&["replication", "set", TABLE, "--backlog-budget", "20MiB"])
            .await?;

        east.ok(&["replication", "pause", TABLE]).await?;
        overwrite(&cluster, 12).await?;
        wait_size(&mut cluster, "the backlog to be on disk", |bytes| bytes > 8 * MIB).await?;
        wait_for("a warning", TIMEOUT, || async {
            let link = cluster.link(EAST).await?;
            let is_shown = link.backlog_budget_bytes == Some(20 * MIB) && link.backlog_node_bytes > 10 * MIB;
            ensure!(is_shown && link.warning.contains("expires"), "{link:?}");
            Ok(Some(()))
        })
        .await?;
        let lower = ["replication", "set", TABLE, "--backlog-budget", "1MiB"];
        east.rejected(&lower, 2, &["expires at once", "--yes"]).await?;
        let split = ["table", "split", TABLE, "--at", "m"];
        east.rejected(&split, 1, &["LIMIT_REACHED", "west"]).await?;
        east.ok(&["replication", "resume", TABLE]).await?;
        cluster.wait_equal().await?;
        wait_size(&mut cluster, "space to return after catching up", |bytes| {
            bytes < 4 * MIB
        })
        .await?;

        cluster.world.regions[WEST].kill_all()?;
        overwrite(&cluster, 21).await?;
        wait_for("the link to expire", TIMEOUT, || async {
            let link = cluster.link(EAST).await?;
            ensure!(
                link.state() == StreamState::Expired && link.action.contains("resync"),
                "{link:?}"
            );
            Ok(Some(()))
        })
        .await?;
        let waited = east.run(&["replication", "wait", TABLE, "--timeout", "1h"]).await?;
        ensure!(waited.code == 1 && waited.stderr.contains("resync"), "{waited:?}");
        wait_size(&mut cluster, "space to return after expiry", |bytes| bytes < 4 * MIB).await?;
        put_rows(&cluster.table(EAST), "later-", 3).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiescent_link_reports_exact_values_and_notices_a_dead_peer() {
    run_test(async {
        let mut cluster = TestCluster::two(NODES).await?;
        cluster.replicate(&["g", "n", "t"]).await?;
        put_rows(&cluster.table(EAST), "meter-", 3).await?;
        // Longer than a group takes to quiesce, but much shorter than the interval of idle closed timestamps.
        let idle_micros = Timestamp::now().as_micros() + 10_000_000;
        for region in [EAST, WEST] {
            wait_for("the times of an idle link to advance", TIMEOUT, || async {
                let link = cluster.link(region).await?;
                let is_exact =
                    link.state() == StreamState::Streaming && link.lag_ms == 0 && link.lag_exact && link.rpo_exact;
                let through = link.complete_through_micros.min(link.acknowledged_through_micros);
                ensure!(is_exact && through > idle_micros && link.rpo_ms < 5_000, "{link:?}");
                Ok(Some(()))
            })
            .await?;
        }
        let wait = ["replication", "wait", TABLE, "--max-lag", "0ms"];
        cluster.cli(EAST)?.ok(&wait).await?;
        cluster.world.regions[WEST].kill_all()?;
        super::wait_blocked(&cluster, EAST, "unreachable").await
    })
    .await;
}
