//! INV-58: splits over real consensus, with stalls and crashes.

use crate::support::*;
use std::time::Duration;
use tidemark_base::{ErrorKind, NodeId, Reason, RowRange, TabletId};
use tidemark_tablet::{Split, Tablet};

const RIGHT: TabletId = TabletId(9);

fn split() -> Split {
    Split {
        at: "m".into(),
        left: TabletId(8),
        right: RIGHT,
    }
}

async fn start_right(cluster: &Cluster, node: u64) -> Tablet {
    let rows = RowRange {
        start: "m".into(),
        end: None,
    };
    let host = &cluster.nodes[&NodeId(node)].host;
    cluster.start_tablet(host, RIGHT, rows).await.unwrap()
}

async fn clone_right(cluster: &Cluster, node: u64) {
    let parent = &cluster.nodes[&NodeId(node)].tablet;
    until("the replica is retired", || parent.is_retired()).await;
    parent.clone_child(RIGHT).await.unwrap();
}

async fn elect(child: &Tablet) {
    let campaigning = async {
        while !child.group().status().leader_ready {
            child.group().campaign().await.unwrap();
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, campaigning).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_apply_stalls_serves_no_stale_read() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes[&cluster.follower()].tablet.clone();
    let engine = cluster.engine(leader.group().status().node);
    engine.reject_commits(0, u64::MAX);
    let retiring = tokio::spawn({
        let leader = leader.clone();
        async move { leader.retire(&split()).await }
    });
    until("a follower is retired", || follower.is_retired()).await;

    // The leader still serves reads, so nothing may report that the children can take writes.
    leader.read_index().await.unwrap();
    let error = follower.retire(&split()).await;
    let error = error.expect_err("the children may serve while the parent still does");
    assert_eq!(error.kind(), ErrorKind::NotLeader);
    assert!(leader.clone_child(RIGHT).await.is_err());

    engine.reject_commits(0, 0);
    // It may have timed out meanwhile.
    let _ = retiring.await.unwrap();
    until("the leader is retired", || leader.is_retired()).await;
    leader.retire(&split()).await.unwrap();
    assert_eq!(leader.read_index().await.unwrap_err().reason(), Reason::TabletSplit);
    assert_eq!(leader.quiet_feed_end(), None);
    for replica in [leader, follower] {
        let error = replica.write(put("a", 1, "late"), 0).await.unwrap_err();
        assert_eq!(error.reason(), Reason::TabletSplit);
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_child_survives_a_crash_at_each_step_and_any_replica_can_lead_it() {
    let mut cluster = Cluster::start(3, schema(1, EAST, &[]), Default::default()).await;
    write_with_retry(&cluster, put("a", 1, "left")).await;
    let before = write_with_retry(&cluster, put("z", 1, "old")).await;
    while cluster.leader().await.retire(&split()).await.is_err() {}
    // Node 1 crashes before its clone, node 2 before starting the child, and node 3 after that.
    clone_right(&cluster, 2).await;
    clone_right(&cluster, 3).await;
    start_right(&cluster, 3).await.stop().await;
    cluster.stop().await;
    for node in 1..=3 {
        cluster.start_node(NodeId(node)).await;
    }
    clone_right(&cluster, 1).await;
    let mut children = Vec::new();
    for node in [2, 3, 1] {
        children.push(start_right(&cluster, node).await);
    }
    let purged = || children[0].group().status().purged_index;
    until("the child has published its status", || purged().is_some()).await;
    let retired_at = purged();
    assert!(retired_at.is_some_and(|index| index > 2), "{retired_at:?}");

    // The wall clock stands still, so only the inherited clock can order the writes.
    let writing = async {
        loop {
            for child in &children {
                if let Ok(outcome) = child.write(put("z", 1, "new"), 0).await {
                    return outcome;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let after = tokio::time::timeout(TIMEOUT, writing).await.unwrap();
    assert!(after.first_commit_ts > before.first_commit_ts);
    for child in &children {
        until("the write is applied", || {
            values(child) == [("z".into(), "new".into())].into()
        })
        .await;
        child.stop().await;
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_a_clone_votes_and_gets_a_snapshot() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    let parent = cluster.leader().await;
    parent.write(put("z", 1, "old"), 0).await.unwrap();
    parent.retire(&split()).await.unwrap();
    clone_right(&cluster, 2).await;
    let (cloned, empty) = (start_right(&cluster, 2).await, start_right(&cluster, 3).await);
    elect(&cloned).await;
    assert!(cloned.group().status().term > parent.group().status().term);
    until("the snapshot is installed", || values(&empty).len() == 1).await;
    assert!(!empty.is_retired());
    cloned.stop().await;
    empty.stop().await;
    cluster.stop().await;
}
