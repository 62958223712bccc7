//! How a replica that was absent catches up: from the retained log, or from a verified snapshot.

use crate::support::{Cluster, eventually, numbered};
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{ConsensusSettings, Group};

const G: GroupId = GroupId(7);

fn settings() -> ConsensusSettings {
    ConsensusSettings {
        housekeeping_ms: 50,
        snapshot_lag_entries: 5,
        ..ConsensusSettings::default()
    }
}

fn without_retention() -> ConsensusSettings {
    ConsensusSettings {
        retention_bytes_max: 0,
        snapshot_chunk_bytes: 4096,
        ..settings()
    }
}

/// The snapshot of [`with_an_absent_replica`] takes ten seconds.
fn throttled() -> ConsensusSettings {
    ConsensusSettings {
        snapshot_rate_bytes: 10_000,
        ..without_retention()
    }
}

/// Three replicas with 20 commands. One of them, which is returned, has missed 100 more, of 1,000 bytes each.
async fn with_an_absent_replica(settings: ConsensusSettings) -> (Cluster, Group, NodeId) {
    let mut cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    for i in 0..20 {
        leader.propose(numbered(i)).await.unwrap();
    }
    cluster.wait_all_equal(G, 20).await;
    let absent = cluster.other_than(leader.status().node);
    cluster.kill(absent).await;
    for _ in 0..100 {
        leader.propose(Bytes::from(vec![7; 1_000])).await.unwrap();
    }
    cluster.wait_all_equal(G, 120).await;
    (cluster, leader, absent)
}

/// Waits until the running replicas have purged as far as they will, and returns their lowest and highest position.
async fn purge(cluster: &Cluster) -> (u64, u64) {
    for group in cluster.running(G) {
        eventually("a purge", async || group.trigger_snapshot().await.is_ok()).await;
    }
    // With paused time, this returns once every task is idle.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let purged = |group: &Group| group.status().purged_index.unwrap_or(0);
    let all: Vec<u64> = cluster.running(G).iter().map(purged).collect();
    (*all.iter().min().unwrap(), *all.iter().max().unwrap())
}

async fn bring_back(cluster: &mut Cluster, node: NodeId) -> Group {
    cluster.restart(node).await;
    cluster.start_group_on(node, G).await
}

#[tokio::test(start_paused = true)]
async fn an_absent_replica_catches_up_from_the_log_of_a_later_leader() {
    let (mut cluster, leader, absent) = with_an_absent_replica(settings()).await;
    let (lowest, highest) = purge(&cluster).await;
    assert!(lowest >= 15 && highest <= 25, "purged up to {lowest} and {highest}");
    let first = leader.status().node;
    cluster.kill(first).await;
    bring_back(&mut cluster, absent).await;
    cluster.wait_all_equal(G, 120).await;
    assert_eq!(cluster.disk(absent, G).snapshots(), (0, 0));
    bring_back(&mut cluster, first).await;
    cluster.wait_all_equal(G, 120).await;
    assert!(purge(&cluster).await.0 > 100, "the log is released everywhere");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_log_gives_way_to_a_low_disk_and_no_checkpoint_is_written_until_the_replica_returns() {
    let (mut cluster, leader, absent) = with_an_absent_replica(settings()).await;
    assert!(purge(&cluster).await.1 <= 25);
    let node = leader.status().node;
    cluster.host(node).set_spare_disk_bytes(0);
    assert!(purge(&cluster).await.0 > 100, "the follower stops retaining too");
    assert_eq!(cluster.disk(node, G).snapshots(), (0, 0));
    bring_back(&mut cluster, absent).await;
    cluster.wait_all_equal(G, 120).await;
    assert_eq!(cluster.disk(node, G).snapshots(), (1, 0));
    assert_eq!(cluster.disk(absent, G).snapshots(), (0, 1));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_snapshot_is_discarded_and_its_sender_learns_of_the_damage() {
    let (mut cluster, leader, absent) = with_an_absent_replica(without_retention()).await;
    assert!(purge(&cluster).await.0 > 100);
    let (sender, receiver) = (cluster.disk(leader.status().node, G), cluster.disk(absent, G));
    sender.set_corrupt(true);
    let group = bring_back(&mut cluster, absent).await;
    eventually("two attempts", async || sender.snapshots().0 > 2).await;
    assert!(sender.damage().is_some() && receiver.damage().is_none());
    assert_eq!((receiver.snapshots(), group.fault()), ((0, 0), None));
    assert_eq!(
        cluster.metric(absent, "tidemark_snapshots_corrupt_total"),
        1,
        "it is sent only once"
    );
    sender.set_corrupt(false);
    cluster.wait_all_equal(G, 120).await;
    cluster.wait_no_incoming(absent).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_throttled_transfer_resumes_after_a_partition_while_writes_continue() {
    let (mut cluster, leader, absent) = with_an_absent_replica(throttled()).await;
    assert!(purge(&cluster).await.0 > 100);
    let node = leader.status().node;
    bring_back(&mut cluster, absent).await;
    let began = tokio::time::Instant::now();
    let received = |cluster: &Cluster| cluster.metric(absent, "tidemark_snapshot_bytes_total{direction=\"received\"}");
    eventually("half of the snapshot", async || received(&cluster) > 50_000).await;
    assert!(began.elapsed() > Duration::from_secs(4));
    cluster.network.isolate(absent, cluster.nodes());
    let failed = async || cluster.metric(node, "tidemark_snapshots_failed_total") > 0;
    eventually("the transfer to fail", failed).await;
    for i in 0..50 {
        leader.propose(numbered(i)).await.unwrap();
    }
    purge(&cluster).await;
    cluster.network.heal();
    cluster.wait_all_equal(G, 170).await;
    assert_eq!(cluster.disk(node, G).snapshots(), (1, 0));
    assert!(received(&cluster) < 110_000, "{} bytes", received(&cluster));
    cluster.stop().await;
}

fn sent_bytes(cluster: &Cluster) -> u64 {
    let sent = |node| cluster.metric(node, "tidemark_snapshot_bytes_total{direction=\"sent\"}");
    cluster.nodes().into_iter().map(sent).sum()
}

fn third_node(cluster: &Cluster, known: [NodeId; 2]) -> NodeId {
    cluster.nodes().into_iter().find(|node| !known.contains(node)).unwrap()
}

/// INV-155. The writes make every replica purge its log, unless it knows of the snapshot.
#[tokio::test(start_paused = true)]
async fn a_transfer_continues_through_three_elections_three_pauses_and_three_restarts() {
    let settings = ConsensusSettings {
        snapshot_rate_bytes: 100_000,
        ..without_retention()
    };
    let (mut cluster, leader, absent) = with_an_absent_replica(settings).await;
    for _ in 0..40 {
        leader.propose(Bytes::from(vec![7; 200_000])).await.unwrap();
    }
    let snapshot_bytes = 8_100_000;
    assert!(purge(&cluster).await.0 > 140);
    let sender = leader.status().node;
    let other = third_node(&cluster, [sender, absent]);
    bring_back(&mut cluster, absent).await;
    for step in 0..9 {
        let has_advanced = async || sent_bytes(&cluster) > (step + 1) * snapshot_bytes / 11;
        eventually("the next part", has_advanced).await;
        match step % 3 {
            0 => {
                let leader = cluster.leader(G).await;
                let successor = if leader.status().node == sender { other } else { sender };
                leader.transfer_leader(successor).await.unwrap();
            }
            1 => {
                cluster.network.isolate(sender, cluster.nodes());
                tokio::time::sleep(Duration::from_secs(7)).await;
                cluster.network.heal();
            }
            _ => {
                cluster.kill(absent).await;
                bring_back(&mut cluster, absent).await;
            }
        }
        for i in 0..10 {
            cluster.propose_anywhere(G, numbered(i)).await;
        }
        purge(&cluster).await;
    }
    assert_eq!(cluster.disk(absent, G).snapshots(), (0, 0), "still being sent");
    cluster.propose_anywhere(G, "last".into()).await;
    cluster.wait_equal(G).await;
    assert_eq!(cluster.disk(sender, G).snapshots(), (1, 0));
    assert_eq!(cluster.disk(other, G).snapshots(), (0, 0));
    let sent = sent_bytes(&cluster);
    assert!(sent < snapshot_bytes * 12 / 10, "{sent} bytes");
    cluster.wait_no_incoming(absent).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_sends_its_own_snapshot_if_the_sender_does_not_return() {
    let (mut cluster, leader, absent) = with_an_absent_replica(throttled()).await;
    assert!(purge(&cluster).await.0 > 100);
    bring_back(&mut cluster, absent).await;
    eventually("half of the snapshot", async || sent_bytes(&cluster) > 50_000).await;
    cluster.kill(leader.status().node).await;
    cluster.wait_all_equal(G, 120).await;
    cluster.wait_no_incoming(absent).await;
    cluster.stop().await;
}
