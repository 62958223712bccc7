//! The end of the feed, against which a stream decides that its region was rolled back (INV-46).

use crate::support::*;
use std::time::Duration;

/// A former leader can apply and ship a record before the new one has applied it. That is no rollback.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_apply_stalls_does_not_confirm_a_shorter_feed() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[WEST])).await;
    write_with_retry(&cluster, put("a", 1, "applied")).await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes[&cluster.follower()].tablet.clone();
    let engine = cluster.engine(leader.group().status().node);
    engine.reject_commits(0, u64::MAX);
    let writer = leader.clone();
    let write = tokio::spawn(async move { writer.write(put("b", 1, "stalled"), 0).await });
    until("a follower has both rows", || {
        follower.replication_state().rows_applied == 2
    })
    .await;
    let shipped = follower.replication_state().feed_last_seq;
    assert!(leader.replication_state().feed_last_seq < shipped);

    assert_eq!(leader.confirmed_feed_end(Duration::from_secs(1)).await, None);
    engine.reject_commits(0, 0);
    assert!(leader.confirmed_feed_end(TIMEOUT).await >= Some(shipped));
    assert_eq!(follower.confirmed_feed_end(TIMEOUT).await, None);
    write.abort();
    cluster.stop().await;
}
