//! Losing a leader to `kill -9`, to a blocked port, and to a graceful stop that transfers leadership first.

use anyhow::{Context, Result, ensure};
use std::time::Duration;
use tidemark_base::GroupId;
use tidemark_client::Timestamp;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::{World, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::proxy::Proxy;
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_loses_nothing_acknowledged() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&["k1-"]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 200);
        load.wait_for_writes(100).await?;
        let leader = cluster.leader_of(0, b"k0").await?;
        cluster.world.regions[0].node(leader)?.kill()?;
        let next = wait_for_another(&cluster, leader).await?;
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        ensure!(next != leader);
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)?;
        cluster.world.regions[0].node(leader)?.start()?;
        cluster.world.regions[0].wait_ready(TIMEOUT).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_transfers_leadership() {
    run_test(async {
        // Long timeouts keep a busy machine from causing elections of its own.
        let slow = "[consensus]\nelection_timeout_min = \"10s\"\nelection_timeout_max = \"12s\"\n";
        let mut cluster = TestCluster::one(3, slow).await?;
        cluster.create(&[]).await?;
        // Once the preferred replica leads, the stop is the only reason for a leader transfer.
        cluster.wait_preferred_leaders().await?;
        let load = Load::start(&cluster.table(0), "k", 4, 100);
        load.wait_for_writes(100).await?;
        let leader = cluster.leader_of(0, b"k").await?;
        let (group, term) = group_and_term(&cluster, leader).await?;
        // Fails unless the exit code is 0.
        cluster.world.regions[0].node(leader)?.stop(Duration::from_secs(30))?;
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        ensure!(
            result.failed.is_empty(),
            "writes failed: {:?}",
            &result.failed[..result.failed.len().min(3)]
        );
        // The new leader is the target of the transfer, and it won the election that the transfer started. An election
        // after a timeout would have another winner or a later term.
        let next = wait_for_another(&cluster, leader).await?;
        let log = std::fs::read_to_string(cluster.world.regions[0].node(next)?.log_path())?;
        let accepted = format!("leader transfer accepted group={group} from_term={term}");
        ensure!(
            log.lines().any(|line| line.ends_with(&accepted)),
            "node {next} leads without a leader transfer:\n{log}"
        );
        let (_, next_term) = group_and_term(&cluster, next).await?;
        ensure!(next_term == term + 1, "the term went from {term} to {next_term}");
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// A killed process resets connections, but a host without power stays silent. With four nodes, clock trust depends on
/// the remaining nodes (R8). Regression test: their offsets once appeared to grow with the silence, so no node assigned
/// commit timestamps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_node_of_four_does_not_stop_writes() {
    run_test(async {
        let mut cluster = TestCluster::one(4, "").await?;
        cluster.create(&[]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 100);
        load.wait_for_writes(100).await?;
        let leader = cluster.leader_of(0, b"k").await?;
        let silent = cluster.world.regions[0].node(leader % 4 + 1)?;
        silent.signal(rustix::process::Signal::STOP)?;
        // The fault's duration: long enough for the last clock measurement of that node to become stale.
        tokio::time::sleep(Duration::from_secs(8)).await;
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        let log = std::fs::read_to_string(cluster.world.regions[0].node(leader)?.log_path())?;
        ensure!(
            !log.contains("clock not trusted, rejecting writes"),
            "the leader distrusted its clock:\n{log}"
        );
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// Its heartbeats still arrive, so the followers hold no election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_accepts_no_connections_hands_over() {
    run_test(async {
        let mut world = World::prepare(WorldOptions::one(3))?;
        let mut proxies = Vec::new();
        for address in world.regions[0].addresses() {
            proxies.push(Proxy::start(&address, u32::MAX).await?);
        }
        let seeds: Vec<(u64, String)> = (1..).zip(proxies.iter().map(Proxy::address)).collect();
        for (node, proxy) in world.regions[0].nodes.iter_mut().zip(&proxies) {
            let mut spec = node.spec().clone();
            spec.seeds.clone_from(&seeds);
            node.reconfigure(spec)?;
            node.add_environment([("TIDEMARK_LISTEN__ADVERTISE".to_owned(), proxy.address())]);
        }
        let cluster = TestCluster::start_prepared(world).await?;
        cluster.create(&[]).await?;
        cluster.wait_preferred_leaders().await?;
        let leader = cluster.leader_of(0, b"k").await?;
        let blocked = usize::try_from(leader)? - 1;
        proxies[blocked].set_cut(true);

        let other = &cluster.world.regions[0].nodes[(blocked + 1) % 3].spec().admin;
        wait_for("another node to lead", TIMEOUT, || async {
            let page: serde_json::Value = serde_json::from_str(&http_get(other, "/status").await?.1)?;
            Ok(page["tablets"][0]["leader"].as_u64().filter(|next| *next != leader))
        })
        .await?;
        wait_for("a write", TIMEOUT, || async {
            cluster.table(0).put("k", FAMILY, "q", Timestamp::now(), "7").await?;
            Ok(Some(()))
        })
        .await
    })
    .await;
}

/// The Raft group and current term of the only tablet, from a node's status page.
async fn group_and_term(cluster: &TestCluster, node: u64) -> Result<(GroupId, u64)> {
    let spec = cluster.world.regions[0].nodes[usize::try_from(node)? - 1].spec();
    let page: serde_json::Value = serde_json::from_str(&http_get(&spec.admin, "/status").await?.1)?;
    let field = |name: &str| page["tablets"][0][name].as_u64().context("the node has no tablet");
    Ok((GroupId(field("tablet")?), field("term")?))
}

/// Waits until another node leads the tablet.
async fn wait_for_another(cluster: &TestCluster, leader: u64) -> Result<u64> {
    wait_for("another leader", TIMEOUT, || async {
        let next = cluster.leader_of(0, b"k0").await?;
        Ok((next != leader).then_some(next))
    })
    .await
}
