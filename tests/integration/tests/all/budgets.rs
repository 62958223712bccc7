//! Outage budgets: what the operator sees of them, and the disk's limit on the change log.

use crate::disk_full::{MIB, SETTINGS, mount_or_skip};
use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_client::Timestamp;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::{World, WorldOptions};
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;

/// An incompressible value, because budgets count disk space. Repeats of one value would compress.
fn noise(bytes: u64) -> Vec<u8> {
    static SEED: AtomicU64 = AtomicU64::new(0);
    let mut value = vec![0; bytes as usize];
    ChaCha8Rng::seed_from_u64(SEED.fetch_add(1, Ordering::Relaxed)).fill_bytes(&mut value);
    value
}

/// The budget of that kind in `tidemark cluster status --budgets`.
async fn budget(cli: &Tidemark, absent: &str) -> Result<Value> {
    let output = cli.ok(&["cluster", "status", "--budgets"]).await?;
    let budgets: Vec<Value> = output.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let found = budgets.into_iter().find(|budget| budget["absent"] == absent);
    found.with_context(|| format!("no budget for a {absent}: {output}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_and_metrics_show_how_long_a_node_a_peer_and_a_reader_may_be_away() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions[0].nodes = 3;
        let cluster = TestCluster::start(options).await?;
        cluster.add_peers().await?;
        let cli = cluster.cli(0)?;
        cli.ok(&["table", "create", "t", "--family", "m"]).await?;
        cli.ok(&["replication", "enable", "t", "--peer", "west"]).await?;
        cli.ok(&["table", "alter", "t", "--changes", "1h"]).await?;
        let table = cluster.clients[0].table("t");
        let admin = &cluster.world.regions[0].nodes[0].spec().admin;
        wait_for("all three budgets", TIMEOUT, || async {
            table.put("row", "m", "q", Timestamp::now(), noise(64 << 10)).await?;
            let (_, metrics) = http_get(admin, "/metrics").await?;
            for (absent, log) in [("node", "raft_log"), ("peer", "replication"), ("reader", "changes")] {
                ensure!(budget(&cli, absent).await?["seconds"].as_u64() > Some(0));
                let name = format!("tidemark_{log}_outage_budget_seconds");
                ensure!(metrics.lines().any(|line| line.starts_with(&name)), "no {name}");
            }
            Ok(Some(()))
        })
        .await?;
        // The status lacks the budgets of a node that is slow to respond.
        let reader = wait_for("the reader's budget", TIMEOUT, || async {
            budget(&cli, "reader").await.map(Some)
        })
        .await?;
        ensure!(reader["wanted"] == "1h" && reader["short"] == false, "{reader}");
        Ok(())
    })
    .await;
}

/// INV-157. Only a follower's disk is small, so the leader must trim for that follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_disk_is_reported_before_it_shortens_the_change_log() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        let options = WorldOptions {
            dir: Some(dir.path().join("world")),
            extra_config: SETTINGS.to_owned(),
            ..WorldOptions::one(3)
        };
        let world = World::prepare(options)?;
        let small = world.regions[0].nodes[2].data_dir();
        std::fs::create_dir_all(&small)?;
        let test = "budgets::a_small_disk_is_reported_before_it_shortens_the_change_log";
        let Some(_disk) = mount_or_skip(test, &small, 320)? else {
            return Ok(());
        };
        let checkpoint = world.root().join("checkpoint").display().to_string();
        let cluster = TestCluster::start_prepared(world).await?;
        let cli = cluster.cli(0)?;
        cli.ok(&["table", "create", "t", "--family", "m:max-versions=1"])
            .await?;
        cli.ok(&["table", "alter", "t", "--changes", "6h"]).await?;
        let table = cluster.clients[0].table("t");
        let read = ["changes", "t", "--prefix", "pump", "--no-follow", "--checkpoint"];
        let read_from = async |name: &str| cli.run(&[&read[..], &[&format!("{checkpoint}-{name}")]].concat()).await;
        for name in ["early", "late"] {
            ensure!(read_from(name).await?.code == 0);
        }
        table.put("pump-1", "m", "q", Timestamp::now(), "v").await?;
        let write = async |mebibytes: u64| {
            for _ in 0..mebibytes {
                table.put("filler", "m", "q", Timestamp::now(), noise(MIB)).await?;
            }
            anyhow::Ok(())
        };

        write(24).await?;
        wait_for("the warning", TIMEOUT, || async {
            // A rate needs growth between two measurements, and the writes above can end before the first.
            let value = noise(16 << 10);
            table.put("filler", "m", "q", Timestamp::now(), value).await?;
            let health = cli.run(&["cluster", "health"]).await?;
            ensure!(health.code != 0 && health.stdout.contains("BUDGET_SHORT"), "{health:?}");
            Ok(Some(()))
        })
        .await?;
        let early = read_from("early").await?;
        ensure!(early.stdout.contains("pump-1"), "{early:?}");

        // The table and the Raft log take as much again each, so the limit is reached at about 70 MiB.
        write(32).await?;
        wait_for("the trim", TIMEOUT, || async {
            write(1).await?;
            std::fs::copy(format!("{checkpoint}-late"), format!("{checkpoint}-copy"))?;
            let late = read_from("copy").await?;
            ensure!(late.code != 0 && late.stderr.contains("CHANGES_GAP"), "{late:?}");
            Ok(Some(()))
        })
        .await
    })
    .await;
}
