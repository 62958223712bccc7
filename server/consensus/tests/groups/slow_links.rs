//! Tests with default settings that a slow link stops nothing (INV-194), that a failed leader is still replaced
//! quickly, and that a follower keeps its promise to a live one (INV-193). They run with paused time.

use crate::support::{Cluster, eventually, numbered};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{ConsensusSettings, Group, Role};
use tokio::time::{Instant, sleep};

const G: GroupId = GroupId(7);
/// [`Cluster::start_group`] gives it the same leader.
const OTHER: GroupId = GroupId(10);
const ROUND_TRIPS_MS: [u64; 4] = [140, 250, 500, 800];

/// Starts a group from cold, and returns its leader once that has committed a command.
async fn start(round_trip_ms: u64, settings: ConsensusSettings) -> (Cluster, Group) {
    let cluster = Cluster::start(3, settings).await;
    cluster.network.set_round_trip(Duration::from_millis(round_trip_ms));
    cluster.start_group(G).await;
    let leader = cluster.leader(G).await;
    leader.propose(numbered(0)).await.unwrap();
    (cluster, leader)
}

fn never_quiescing() -> ConsensusSettings {
    ConsensusSettings {
        quiesce_after_ms: 0,
        ..ConsensusSettings::default()
    }
}

/// Fails at the first error. The pauses vary, so that requests meet every phase of the heartbeats.
async fn write_and_read(cluster: &Cluster, leader: &Group) {
    let before = leader.status();
    let follower = cluster.group(cluster.other_than(before.node), G);
    for number in 0..8 {
        leader.propose(numbered(number)).await.unwrap();
        leader.read_index().await.unwrap();
        follower.catch_up().await.unwrap();
        assert!(leader.confirm_without_waking(before.term).await);
        sleep(Duration::from_millis(170 * number)).await;
        assert_eq!(leader.leader(), Some(before.node));
    }
    assert_eq!(leader.status().term, before.term);
}

#[tokio::test(start_paused = true)]
async fn a_group_serves_quiesces_and_changes_its_leader_at_any_round_trip() {
    for round_trip_ms in ROUND_TRIPS_MS {
        let (mut cluster, leader) = start(round_trip_ms, ConsensusSettings::default()).await;
        write_and_read(&cluster, &leader).await;
        eventually("all replicas to quiesce", async || {
            cluster.running(G).iter().all(Group::is_quiescent)
        })
        .await;
        sleep(Duration::from_secs(10)).await;
        write_and_read(&cluster, &leader).await;

        let from = leader.status().node;
        let to = cluster.other_than(from);
        leader.transfer_leader(to).await.unwrap();
        assert_eq!(cluster.leader_except(G, from).await.status().node, to);

        cluster.kill(to).await;
        let successor = cluster.leader_except(G, to).await;
        successor.propose(numbered(0)).await.unwrap();
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_becomes_slow_costs_no_request_and_no_election() {
    for round_trip_ms in ROUND_TRIPS_MS {
        let (cluster, leader) = start(0, ConsensusSettings::default()).await;
        cluster.network.set_round_trip(Duration::from_millis(round_trip_ms));
        write_and_read(&cluster, &leader).await;
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_crosses_a_slow_link() {
    let settings = ConsensusSettings {
        snapshot_lag_entries: 2,
        retention_bytes_max: 0,
        ..ConsensusSettings::default()
    };
    let (mut cluster, leader) = start(800, settings).await;
    let absent = cluster.other_than(leader.status().node);
    cluster.kill(absent).await;
    for number in 1..10 {
        leader.propose(numbered(number)).await.unwrap();
    }
    eventually("the log to be purged", async || {
        leader.trigger_snapshot().await.unwrap();
        leader.status().purged_index > Some(5)
    })
    .await;
    cluster.restart(absent).await;
    cluster.start_group_on(absent, G).await;
    cluster.wait_all_equal(G, 10).await;
    cluster.stop().await;
}

/// INV-195: the node's heartbeats for another group do not vouch for a leader that has stopped.
#[tokio::test(start_paused = true)]
async fn a_stopped_leader_on_a_live_node_is_replaced_within_a_second() {
    let (cluster, leader) = start(0, never_quiescing()).await;
    cluster.start_group(OTHER).await;
    let node = leader.status().node;
    assert_eq!(cluster.leader(OTHER).await.status().node, node);
    cluster.host(node).stop_group(G).await;
    let stopped = Instant::now();
    cluster.leader_except(G, node).await;
    assert!(stopped.elapsed() < Duration::from_secs(1), "{:?}", stopped.elapsed());
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_quiescent_leader_that_was_late_and_is_killed_is_replaced_within_a_second() {
    let (mut cluster, leader) = start(0, ConsensusSettings::default()).await;
    let node = leader.status().node;
    eventually("all replicas to quiesce", async || {
        cluster.running(G).iter().all(Group::is_quiescent)
    })
    .await;
    // Each gap is tolerated because of the one before, and the last earns the largest margin.
    for gap_ms in [280, 430, 730] {
        cluster.network.isolate(node, cluster.nodes());
        sleep(Duration::from_millis(gap_ms)).await;
        cluster.network.heal();
        sleep(Duration::from_millis(300)).await;
    }
    assert!(cluster.running(G).iter().all(Group::is_quiescent));
    // Unlike a stop of the group, this announces nothing.
    cluster.network.isolate(node, cluster.nodes());
    cluster.kill(node).await;
    drop(leader);
    sleep(Duration::from_millis(200)).await;
    cluster.network.heal();
    let healed = Instant::now();
    cluster.leader_except(G, node).await;
    assert!(healed.elapsed() < Duration::from_millis(800), "{:?}", healed.elapsed());
    cluster.stop().await;
}

/// A busy executor runs the host's tick only once in each of its rounds.
#[tokio::test(start_paused = true)]
async fn busy_followers_notice_a_killed_leader_before_their_ticks_add_up() {
    let (mut cluster, leader) = start(0, never_quiescing()).await;
    sleep(Duration::from_secs(1)).await;
    let before = leader.status();
    cluster.kill(before.node).await;
    // An election timeout has 12 ticks.
    for _ in 0..7 {
        tokio::time::advance(Duration::from_millis(400)).await;
        sleep(Duration::from_millis(1)).await;
    }
    assert!(cluster.running(G).iter().any(|one| one.status().term > before.term));
    cluster.stop().await;
}

/// INV-193. A follower that has once lost its leader has ended openraft's lease for the rest of the term.
#[tokio::test(start_paused = true)]
async fn a_follower_that_hears_its_leader_again_refuses_candidates_again() {
    let (cluster, leader) = start(0, never_quiescing()).await;
    let before = leader.status();
    let followers: Vec<NodeId> = before.matched.keys().copied().collect();
    assert_eq!(followers.len(), 2);
    for follower in followers.iter().cycle().take(4) {
        cluster.network.isolate(*follower, [before.node]);
        sleep(Duration::from_secs(3)).await;
        assert!(leader.leadership().unconfirmed.is_zero());
        assert!(cluster.running(G).iter().all(|one| one.status().term == before.term));
        cluster.network.heal();
        sleep(Duration::from_secs(1)).await;
    }
    cluster.stop().await;
}

/// INV-193: whenever the partition begins, the leader doubts itself before a follower has voted for another.
#[tokio::test(start_paused = true)]
async fn no_election_begins_while_a_leader_counts_as_confirmed() {
    let (cluster, _) = start(20, never_quiescing()).await;
    for round in 0..8 {
        sleep(Duration::from_millis(2_000 + 19 * round)).await;
        let leader = cluster.leader(G).await;
        let before = leader.status();
        assert!(leader.leadership().unconfirmed.is_zero());
        cluster.network.isolate(before.node, cluster.nodes());
        while leader.leadership().unconfirmed.is_zero() {
            for replica in cluster.running(G) {
                replica.campaign().await.unwrap();
                assert_eq!(replica.status().term, before.term);
            }
            sleep(Duration::from_millis(5)).await;
        }
        cluster.leader_except(G, before.node).await;
        cluster.network.heal();
        eventually("the old leader to step down", async || {
            leader.status().role != Role::Leader
        })
        .await;
    }
    cluster.stop().await;
}
