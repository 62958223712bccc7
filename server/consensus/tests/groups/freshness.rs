//! Tests of reads with bounded staleness (INV-130). They run with paused time.

use crate::support::{Cluster, eventually, numbered};
use futures::FutureExt;
use futures::future::join_all;
use std::time::Duration;
use tidemark_base::GroupId;
use tidemark_base::limits::READ_STALENESS_MAX;
use tidemark_consensus::{ConsensusSettings, Group};
use tokio::time::sleep;

const G: GroupId = GroupId(7);

/// A cluster with one command applied everywhere, its leader and a follower.
async fn start() -> (Cluster, Group, Group) {
    let settings = ConsensusSettings {
        housekeeping_ms: 50,
        election_timeout_min_ms: 1_500,
        election_timeout_max_ms: 2_000,
        ..ConsensusSettings::default()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(0)).await;
    cluster.wait_all_equal(G, 1).await;
    let leader = cluster.leader(G).await;
    let follower = cluster.group(cluster.other_than(leader.status().node), G);
    (cluster, leader, follower)
}

/// Cuts `replica` off while the others take a write, and checks that it refuses after the bound and not before.
async fn refuses_when_isolated(cluster: Cluster, replica: Group) {
    let node = replica.status().node;
    replica.confirm_fresh().await.unwrap();
    cluster.network.isolate(node, cluster.nodes());
    sleep(READ_STALENESS_MAX * 3 / 4).await;
    replica.confirm_fresh().await.unwrap();
    sleep(READ_STALENESS_MAX / 4 + Duration::from_millis(1)).await;
    assert!(replica.confirm_fresh().await.is_err(), "an isolated replica served");
    cluster.leader_except(G, node).await.propose(numbered(1)).await.unwrap();
    assert!(replica.confirm_fresh().await.is_err(), "an isolated replica served");
    cluster.network.heal();
    eventually("the replica to serve", async || replica.confirm_fresh().await.is_ok()).await;
    assert_eq!(cluster.disk(node, G).commands().len(), 2);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_isolated_follower_refuses_after_the_bound() {
    let (cluster, _, follower) = start().await;
    refuses_when_isolated(cluster, follower).await;
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_refuses_after_the_bound() {
    let (cluster, leader, _) = start().await;
    refuses_when_isolated(cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_reaches_the_leader_but_cannot_apply_refuses() {
    let (cluster, leader, follower) = start().await;
    let disk = cluster.disk(follower.status().node, G);
    disk.set_full(true);
    leader.propose(numbered(1)).await.unwrap();
    assert!(follower.confirm_fresh().await.is_err());
    disk.set_full(false);
    eventually("the follower to serve", async || follower.confirm_fresh().await.is_ok()).await;
    assert_eq!(disk.commands().len(), 2);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn readers_share_a_refresh_and_then_send_nothing_and_wake_nothing() {
    let (cluster, leader, follower) = start().await;
    let is_quiescent = || cluster.running(G).iter().all(Group::is_quiescent);
    eventually("all replicas to quiesce", async || is_quiescent()).await;
    // Paused time stands still while tasks run, so no heartbeat is counted.
    sleep(Duration::from_millis(7)).await;
    for (replica, messages) in [(&follower, 2), (&leader, 1)] {
        let before = cluster.network.delivered();
        for _ in 0..2 {
            let reads = join_all((0..100).map(|_| replica.confirm_fresh())).await;
            assert!(reads.iter().all(Result::is_ok));
            assert_eq!(cluster.network.delivered() - before, messages);
        }
    }
    // Refreshes in the background keep a steady reader from ever waiting.
    for _ in 0..20 {
        sleep(READ_STALENESS_MAX / 5).await;
        assert!(is_quiescent());
        assert_eq!(follower.confirm_fresh().now_or_never(), Some(Ok(())));
    }
    cluster.stop().await;
}
