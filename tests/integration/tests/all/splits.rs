//! Splits under load: by command, with crashes and an absent replica, and by size and load (INV-58).

use anyhow::{Result, ensure};
use serde_json::Value;
use std::time::Duration;
use tidemark_client::{RowMutation, Table, Timestamp};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::expiring::fixed_timestamp;
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_and_increments_continue_across_splits_that_a_replica_sleeps_through() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&[]).await?;
        let (table, cli) = (cluster.table(0), cluster.cli(0)?);
        let load = Load::start(&table, "k", 6, 200);
        load.wait_for_writes(100).await?;
        let split = ["table", "split", TABLE, "--at", "k03"];
        increment_during(&table, cli.ok(&split)).await?;
        let described: Value = serde_json::from_str(&cli.ok(&split).await?)?;
        ensure!(
            described["tablets"] == 2 && described["split_at"][0] == "k03",
            "{described}"
        );
        wait_for_replicas(&cluster, 2).await?;

        // The sleeper must clone a child, replay it up to its own retirement, and clone again.
        let sleeper = cluster.leader_of(0, b"k00").await? % 3 + 1;
        cluster.world.regions[0].node(sleeper)?.stop(Duration::from_secs(30))?;
        let admin = cluster.clients[0].admin();
        let splitting = async { Ok(admin.split_table(TABLE, ["k02", "k01"]).await?) };
        ensure!(increment_during(&table, splitting).await?.tablets == 4);
        load.wait_for_writes(100).await?;
        cluster.world.regions[0].node(sleeper)?.start()?;
        wait_for_replicas(&cluster, 4).await?;
        for page in pages(&cluster).await? {
            ensure!(page["marks"]["snapshot installed"] == 0, "a child was copied: {page}");
        }

        let result = load.end().await?;
        ensure!(result.failed.is_empty(), "writes failed: {:?}", result.failed.first());
        ensure_nothing_lost(&result.acknowledged, scan::cells(&table).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_finishes_whenever_its_leader_is_killed() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&[]).await?;
        let load = Load::start(&cluster.table(0), "k", 5, 200);
        // The delays only spread the crash over the steps; any moment must do.
        for (key, delay_ms) in [("k01", 5), ("k02", 20), ("k03", 50), ("k04", 120)] {
            load.wait_for_writes(50).await?;
            let leader = cluster.leader_of(0, key.as_bytes()).await?;
            let admin = cluster.clients[0].admin();
            let splitting = tokio::spawn(async move {
                wait_for("the split", TIMEOUT, || async {
                    Ok(Some(admin.split_table(TABLE, [key]).await?))
                })
                .await
            });
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            cluster.world.regions[0].node(leader)?.kill()?;
            splitting.await??;
            cluster.world.regions[0].node(leader)?.start()?;
            cluster.world.regions[0].wait_ready(TIMEOUT).await?;
        }
        wait_for_replicas(&cluster, 5).await?;
        let result = load.end().await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_splits_by_load_up_to_the_limit_and_then_only_by_size() {
    run_test(async {
        let settings = "[cluster]\nsplit_load = 10\nload_split_tablets_per_node = 2\nsplit_size = \"16MiB\"\n";
        let mut cluster = TestCluster::one(1, settings).await?;
        cluster.create(&[]).await?;
        let (table, admin) = (cluster.table(0), cluster.clients[0].admin());
        let wait_for_tablets = async |count| {
            wait_for("a split", TIMEOUT, || async {
                Ok((admin.get_table(TABLE).await?.tablets >= count).then_some(()))
            })
            .await
        };
        let busy = async {
            for row in (0..16).cycle() {
                let mutation = RowMutation::new(format!("c{row:02}")).put(
                    FAMILY,
                    "q",
                    Timestamp::from_micros(fixed_timestamp()),
                    "v",
                );
                table.mutate_row(mutation).await?;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            split = wait_for_tablets(2) => split?,
            failed = busy => failed?,
        }

        // About 20 MiB: one split, after which neither child may count its sibling's rows.
        for row in 0..200 {
            let value: Vec<u8> = (0..100 << 10).map(|_| rand::random()).collect();
            let mutation = RowMutation::new(format!("k{row:03}")).put(
                FAMILY,
                "q",
                Timestamp::from_micros(fixed_timestamp()),
                &value,
            );
            table.mutate_row(mutation).await?;
        }
        // A graceful stop flushes.
        cluster.world.regions[0].node(1)?.stop(Duration::from_secs(30))?;
        cluster.world.regions[0].node(1)?.start()?;
        wait_for_tablets(3).await?;
        let sizes = wait_for("the sizes", TIMEOUT, || async {
            let tablets = admin.cluster_status(true).await?.tablets.into_iter();
            let sizes: Vec<u64> = tablets.map(|tablet| tablet.disk_bytes >> 20).collect();
            Ok((sizes.iter().sum::<u64>() >= 16).then_some(sizes))
        });
        let sizes = sizes.await?;
        ensure!(sizes.len() == 3 && sizes.iter().all(|mib| *mib < 12), "{sizes:?} MiB");
        ensure!(
            scan::cells(&table)
                .await?
                .iter()
                .filter(|((row, ..), _)| row[0] == b'k')
                .count()
                == 200
        );
        Ok(())
    })
    .await;
}

/// Runs `work` while a counter is incremented, and fails unless each increment counts exactly once.
async fn increment_during<T>(table: &Table, work: impl Future<Output = Result<T>>) -> Result<T> {
    let is_done = std::cell::Cell::new(false);
    let counting = async {
        let mut last = table.increment("k01-counter", FAMILY, "n", 1).await?;
        while !is_done.get() {
            let next = table.increment("k01-counter", FAMILY, "n", 1).await?;
            ensure!(next == last + 1, "the counter went from {last} to {next}");
            last = next;
        }
        Ok(())
    };
    let working = async {
        let done = work.await;
        is_done.set(true);
        done
    };
    Ok(tokio::try_join!(counting, working)?.1)
}

async fn pages(cluster: &TestCluster) -> Result<Vec<Value>> {
    let mut pages = Vec::new();
    for node in &cluster.world.regions[0].nodes {
        pages.push(serde_json::from_str(&http_get(&node.spec().admin, "/status").await?.1)?);
    }
    Ok(pages)
}

/// Waits until each node runs exactly `count` replicas, so no retired parent, and has only their directories.
async fn wait_for_replicas(cluster: &TestCluster, count: usize) -> Result<()> {
    wait_for("the parents to be removed", TIMEOUT, || async {
        for node in &cluster.world.regions[0].nodes {
            let dirs = std::fs::read_dir(node.data_dir().join("tablets"))?.count();
            ensure!(dirs == count, "{dirs} tablet directories");
        }
        for page in pages(cluster).await? {
            let tablets = page["tablets"].as_array().into_iter().flatten();
            ensure!(
                tablets.filter(|tablet| !tablet["leader"].is_null()).count() == count,
                "{page}"
            );
        }
        Ok(Some(()))
    })
    .await
}
