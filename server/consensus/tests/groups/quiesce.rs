//! Tests of quiescence: what quiescent groups send, what wakes them, and that failures cost only time (INV-07).

use crate::support::{Cluster, eventually, numbered};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{ConsensusSettings, Group, ProposeError, ReadError, Role};

const G: GroupId = GroupId(7);
const OTHER: GroupId = GroupId(8);

/// Settings that quiesce quickly. The tests run with paused time, so the machine's speed does not matter.
fn quiescing() -> ConsensusSettings {
    ConsensusSettings {
        housekeeping_ms: 50,
        quiesce_after_ms: 200,
        election_timeout_min_ms: 1_500,
        election_timeout_max_ms: 2_000,
        ..ConsensusSettings::default()
    }
}

async fn quiescent(cluster: &Cluster, groups: usize) {
    eventually("all replicas to quiesce", async || {
        let nodes = cluster.nodes();
        nodes
            .iter()
            .all(|node| cluster.host(*node).quiescent_groups() == groups)
    })
    .await;
}

/// The replica's role, node and term, for checking that leadership has not moved.
fn leadership_of(group: &Group) -> (Role, NodeId, u64) {
    let status = group.status();
    (status.role, status.node, status.term)
}

#[tokio::test(start_paused = true)]
async fn quiescent_groups_share_heartbeats_and_wake_for_requests() {
    let cluster = Cluster::start(3, quiescing()).await;
    for group in 1..=32 {
        cluster.start_group(GroupId(group)).await;
    }
    for group in 1..=32 {
        cluster.propose_anywhere(GroupId(group), numbered(1)).await;
    }
    quiescent(&cluster, 32).await;
    let before = cluster.network.delivered();
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let sent = cluster.network.delivered() - before;
    // 6 node pairs with one heartbeat per 150 ms each. Awake, the groups would send about 640 heartbeats.
    assert!((6..=80).contains(&sent), "{sent} messages in 1.5 s");
    assert_eq!(cluster.host(NodeId(1)).quiescent_groups(), 32);

    let leader = cluster.leader(GroupId(5)).await;
    let term = leader.status().term;
    leader.propose(numbered(2)).await.unwrap();
    leader.read_index().await.unwrap();
    assert_eq!(leader.status().term, term, "waking must not change the term");
    cluster.wait_all_equal(GroupId(5), 2).await;
    // The group quiesces again.
    quiescent(&cluster, 32).await;
    assert_eq!(leader.status().term, term);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_quiescent_leader_that_dies_is_replaced() {
    let mut cluster = Cluster::start(3, quiescing()).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    quiescent(&cluster, 1).await;
    let (_, old, term) = leadership_of(&cluster.leader(G).await);
    cluster.kill(old).await;
    let next = cluster.leader_except(G, old).await;
    assert!(next.status().term > term);
    next.propose(numbered(2)).await.unwrap();
    cluster.restart(old).await;
    cluster.start_group_on(old, G).await;
    cluster.wait_all_equal(G, 2).await;
    quiescent(&cluster, 1).await;
    cluster.stop().await;
}

/// The node restarts before its followers time out, and no longer leads its former groups.
#[tokio::test(start_paused = true)]
async fn heartbeats_of_a_live_node_do_not_mask_a_stopped_leader() {
    let mut cluster = Cluster::start(3, quiescing()).await;
    for group in [G, OTHER] {
        cluster.start_group(group).await;
        cluster.propose_anywhere(group, numbered(1)).await;
    }
    // Put both leaders on one node, so that it keeps sending heartbeats for the other group.
    let node = cluster.leader(G).await.status().node;
    eventually("the other leader to move there", async || {
        let _ = cluster.leader(OTHER).await.transfer_leader(node).await;
        cluster.group(node, OTHER).status().leader_ready
    })
    .await;
    quiescent(&cluster, 2).await;
    let term = cluster.group(node, G).status().term;

    // As after a fault in one group: its replica stops while the node keeps sending heartbeats for the other. The
    // leader has just woken, and its followers may not have noticed.
    cluster.group(node, G).read_index().await.unwrap();
    cluster.host(node).stop_group(G).await;
    let next = cluster.leader_except(G, node).await;
    assert!(next.status().term > term);
    next.propose(numbered(2)).await.unwrap();

    // Then restart the node so quickly that the gap in its heartbeats is short.
    cluster.kill(node).await;
    cluster.restart(node).await;
    for group in [G, OTHER] {
        cluster.start_group_on(node, group).await;
    }
    for (group, count) in [(G, 3), (OTHER, 2)] {
        cluster.propose_anywhere(group, numbered(9)).await;
        cluster.wait_all_equal(group, count).await;
    }
    cluster.stop().await;
}

/// Leader balancing moves a few leaderships at a time. If each woke all groups, none would quiesce until it had ended.
#[tokio::test(start_paused = true)]
async fn a_leader_transfer_wakes_no_other_group() {
    let cluster = Cluster::start(3, quiescing()).await;
    let node = NodeId(1);
    for group in [G, OTHER] {
        cluster.start_group(group).await;
        cluster.propose_anywhere(group, numbered(1)).await;
        eventually("the leader to move", async || {
            let _ = cluster.leader(group).await.transfer_leader(node).await;
            cluster.group(node, group).status().leader_ready
        })
        .await;
    }
    quiescent(&cluster, 2).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.group(node, G).transfer_leader(NodeId(2)).await.unwrap();
    cluster.leader_except(G, node).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    for replica in cluster.running(OTHER) {
        assert!(replica.is_dormant(Duration::from_secs(4)));
    }
    cluster.stop().await;
}

/// A quiescent follower redirects a misrouted request without waking, because its election timeout has long expired.
#[tokio::test(start_paused = true)]
async fn a_quiescent_follower_redirects_without_waking() {
    let cluster = Cluster::start(3, quiescing()).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    quiescent(&cluster, 1).await;
    let leader = cluster.leader(G).await;
    let before = leadership_of(&leader);
    let known_leader = Some(before.1);
    for node in cluster.nodes().into_iter().filter(|node| *node != before.1) {
        let follower = cluster.group(node, G);
        assert_eq!(
            follower.read_index().await,
            Err(ReadError::NotLeader { leader: known_leader })
        );
        let rejected = ProposeError::NotLeader { leader: known_leader };
        assert_eq!(follower.propose(numbered(2)).await.unwrap_err(), rejected);
    }
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|node| cluster.host(*node).quiescent_groups() == 1)
    );
    assert_eq!(leadership_of(&leader), before);
    cluster.stop().await;
}

/// A follower that is partitioned from the leader campaigns. The other follower still gets heartbeats and rejects it.
#[tokio::test(start_paused = true)]
async fn a_partitioned_follower_does_not_depose_a_quiescent_leader() {
    let cluster = Cluster::start(3, quiescing()).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    quiescent(&cluster, 1).await;
    let leader = cluster.leader(G).await;
    let before = leadership_of(&leader);
    let absent = cluster.other_than(before.1);
    cluster.network.cut(before.1, absent);
    cluster.network.cut(absent, before.1);
    eventually("the follower to wake", async || {
        cluster.host(absent).quiescent_groups() == 0
    })
    .await;
    // Several election timeouts.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(leadership_of(&leader), before, "the leader was not replaced");
    leader.propose(numbered(2)).await.unwrap();
    cluster.network.heal();
    cluster.wait_all_equal(G, 2).await;
    assert_eq!(leadership_of(&leader), before);
    quiescent(&cluster, 1).await;
    cluster.stop().await;
}

/// During a transfer the leader accepts no proposals and sends no heartbeats. If the target does not take over, the
/// followers must time out. Quiesce requests used to act as heartbeats and prevent that (simulation seed 51).
#[tokio::test(start_paused = true)]
async fn a_lost_leader_transfer_ends_in_an_election() {
    let cluster = Cluster::start(3, quiescing()).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    quiescent(&cluster, 1).await;
    let leader = cluster.leader(G).await;
    let (_, node, term) = leadership_of(&leader);
    let others: Vec<NodeId> = cluster.nodes().into_iter().filter(|other| *other != node).collect();
    // Wake the group before the partition, so that only the transfer message is lost.
    leader.propose(numbered(2)).await.unwrap();
    others.iter().for_each(|other| cluster.network.cut(node, *other));
    let (old_leader, to) = (leader.clone(), others[0]);
    let transfers = tokio::spawn(async move { old_leader.transfer_leader(to).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.network.heal();
    cluster.propose_anywhere(G, numbered(3)).await;
    assert!(cluster.leader(G).await.status().term > term);
    transfers.await.unwrap().ok();
    cluster.wait_all_equal(G, 3).await;
    cluster.stop().await;
}

/// A group with an unreachable follower stays awake, so that the leader notices its return.
#[tokio::test(start_paused = true)]
async fn a_group_with_a_follower_down_does_not_quiesce() {
    let mut cluster = Cluster::start(3, quiescing()).await;
    cluster.start_group(G).await;
    cluster.propose_anywhere(G, numbered(1)).await;
    let leader = cluster.leader(G).await;
    let absent = cluster.other_than(leader.status().node);
    cluster.kill(absent).await;
    leader.propose(numbered(2)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(
        leader.status().role == Role::Leader,
        "attempts to quiesce must not cost the leadership"
    );
    assert_eq!(cluster.host(leader.status().node).quiescent_groups(), 0);
    cluster.restart(absent).await;
    cluster.start_group_on(absent, G).await;
    cluster.wait_all_equal(G, 2).await;
    quiescent(&cluster, 1).await;
    cluster.stop().await;
}
