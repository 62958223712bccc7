//! Tests of groups that stay awake: the messages that they send, and when their followers campaign (INV-07).

use crate::support::{Cluster, eventually, numbered};
use std::time::Duration;
use tidemark_base::GroupId;
use tidemark_consensus::{ConsensusSettings, Group};
use tokio::time::{Instant, sleep};

const G: GroupId = GroupId(7);
const ENTRIES: u64 = 100;

/// A group that never quiesces, and its leader. The tests run with paused time.
async fn start() -> (Cluster, Group) {
    let settings = ConsensusSettings {
        quiesce_after_ms: 0,
        ..ConsensusSettings::default()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster.start_group(G).await;
    cluster.leader(G).await;
    sleep(Duration::from_secs(3)).await;
    let leader = cluster.leader(G).await;
    (cluster, leader)
}

async fn submit(leader: &Group, number: u64) {
    let pending = leader.submit_in_term(leader.status().term, numbered(number)).await;
    pending.unwrap().outcome().await.unwrap();
    sleep(Duration::from_millis(20)).await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_group_sends_one_message_per_entry_and_follower() {
    let (cluster, leader) = start().await;
    let before = cluster.network.delivered();
    for number in 0..ENTRIES {
        submit(&leader, number).await;
    }
    let sent = cluster.network.delivered() - before;
    // The node's heartbeats are 28 messages. Commit notices would add 200, and the group's heartbeats 26.
    assert!(sent <= 2 * ENTRIES + 28 + 10, "{sent} messages");
    let stopped = Instant::now();
    cluster.wait_all_equal(G, ENTRIES as usize).await;
    assert!(stopped.elapsed() < Duration::from_millis(200), "by the next heartbeat");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rare_and_announced_commits_are_applied_without_a_heartbeat() {
    let (cluster, leader) = start().await;
    for number in 0..10 {
        if number < 5 {
            sleep(Duration::from_secs(2)).await
        } else {
            leader.announce_commits()
        }
        submit(&leader, number).await;
        for node in cluster.nodes() {
            assert_eq!(cluster.disk(node, G).commands().len() as u64, number + 1);
        }
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn followers_campaign_at_the_election_timeout() {
    let (cluster, leader) = start().await;
    submit(&leader, 0).await;
    let status = leader.status();
    cluster.network.isolate(status.node, cluster.nodes());
    let isolated = Instant::now();
    eventually("an election", async || {
        cluster.running(G).iter().any(|group| group.status().term > status.term)
    })
    .await;
    let elapsed_ms = isolated.elapsed().as_millis();
    assert!((550..=800).contains(&elapsed_ms), "{elapsed_ms} ms");
    cluster.stop().await;
}
