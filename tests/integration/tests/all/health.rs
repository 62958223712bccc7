//! A region that loses nodes: what health, readiness, metrics and logs report, and what can still be read.

use anyhow::{Result, ensure};
use tidemark_client::Timestamp;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;

const WAIT: [&str; 4] = ["cluster", "health", "--wait", "100s"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_reports_a_lost_quorum_of_idle_groups() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&[]).await?;
        cluster.cli(0)?.ok(&WAIT).await?;
        cluster.wait_preferred_leaders().await?;
        let leader = cluster.leader_of(0, b"a").await?;
        let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
        let survivor = cluster.world.regions[0].node(leader)?;
        let (admin, log) = (survivor.spec().admin.clone(), survivor.log_path());
        let cli = Tidemark::new(&[survivor.spec().grpc.clone()])?;
        wait_for_page(&admin, "/status", 200, "\"quiescent\":true").await?;

        for node in &others {
            cluster.world.regions[0].node(*node)?.kill()?;
        }
        let health = cli.run(&["cluster", "health", "--output", "table"]).await?;
        let recover = format!("tidemark cluster recover --lost {},{}", others[0], others[1]);
        let expected = ["CATALOG_QUORUM_LOST", "TABLET_QUORUM_LOST", "1 of 3 replicas", &recover];
        ensure!(health.code == 1, "{health:?}");
        ensure!(expected.iter().all(|text| health.stdout.contains(text)), "{health:?}");
        let status = cli.run(&["cluster", "status", "--tablets"]).await?;
        ensure!(status.stderr.contains("the catalog has no leader"), "{status:?}");
        ensure!(status.stdout.contains("\"leader\":null"), "{status:?}");
        ensure!(status.stdout.contains("1 of 3 replicas"), "{status:?}");
        wait_for_page(&admin, "/readyz", 503, "no quorum").await?;
        wait_for_page(&admin, "/metrics", 200, "tidemark_cluster_leaderless_tablets 1").await?;
        wait_for_page(&admin, "/metrics", 200, "tidemark_cluster_nodes{state=\"down\"} 2").await?;
        wait_for_line(&log, &["WARN", "TABLET_QUORUM_LOST"]).await?;

        cluster.world.regions[0].node(others[0])?.start()?;
        wait_for_page(&admin, "/readyz", 200, "ready").await?;
        cli.rejected(&["cluster", "health"], 1, &["is not healthy"]).await?;
        cluster.world.regions[0].node(others[1])?.start()?;
        cli.ok(&WAIT).await?;
        wait_for_line(&log, &["INFO", "cleared", "TABLET_QUORUM_LOST"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_three_nodes_exports_its_data_after_a_restart() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create_empty(&["h", "q"]).await?;
        for row in ["a", "b", "i", "r", "z"] {
            cluster.table(0).put(row, FAMILY, "q", Timestamp::now(), "7").await?;
        }
        let cli = Tidemark::new(&cluster.world.regions[0].addresses()[..1])?;
        let reads: [&[&str]; 7] = [
            &["export", TABLE],
            &["scan", TABLE],
            &["get", TABLE, "r"],
            &["count", TABLE],
            &["aggregate", TABLE, "--column", "m:q"],
            &["digest", TABLE, "--now", "2020-01-01T00:00:00Z"],
            &["table", "list"],
        ];
        let mut expected = Vec::new();
        for read in reads {
            expected.push(cli.ok(read).await?);
        }
        ensure!(expected[0].lines().count() == 6, "{}", expected[0]);
        let local = |read: &[&'static str]| [read, &["--consistency", "local"]].concat();
        wait_for("the first node to have applied the writes", TIMEOUT, || async {
            Ok((cli.ok(&local(reads[0])).await? == expected[0]).then_some(()))
        })
        .await?;

        for node in [2, 3] {
            cluster.world.regions[0].node(node)?.kill()?;
        }
        cli.rejected(&["count", TABLE, "--timeout", "2s"], 3, &[]).await?;
        let survivor = cluster.world.regions[0].node(1)?;
        survivor.stop(TIMEOUT)?;
        survivor.start()?;
        wait_for_page(&survivor.spec().admin, "/readyz", 503, "").await?;
        for (read, expected) in reads.into_iter().zip(expected) {
            let output = cli.run(&local(read)).await?;
            ensure!(output.code == 0 && output.stdout == expected, "{read:?}: {output:?}");
            ensure!(output.stderr.contains("may be stale"), "{read:?}: {output:?}");
        }
        cli.ok(&["table", "describe", TABLE]).await?;
        cli.rejected(&["cluster", "health"], 1, &["is not healthy"]).await
    })
    .await;
}

async fn wait_for_page(admin: &str, path: &str, status: u16, text: &str) -> Result<()> {
    wait_for(&format!("{status} and {text:?} at {path}"), TIMEOUT, || async {
        let (code, page) = http_get(admin, path).await?;
        let is_found = page.replace(' ', "").contains(&text.replace(' ', ""));
        ensure!(code == status && is_found, "{code} {page}");
        Ok(Some(()))
    })
    .await
}

async fn wait_for_line(log: &std::path::Path, words: &[&str]) -> Result<()> {
    wait_for(&format!("a log line with {words:?}"), TIMEOUT, || async {
        let log = std::fs::read_to_string(log)?;
        let is_found = log.lines().any(|line| words.iter().all(|word| line.contains(word)));
        Ok(is_found.then_some(()))
    })
    .await
}
