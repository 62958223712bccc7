//! INV-60 on one tablet: slices cover every cell once, and a replica that has lost its files does not start.

use crate::support::{Cluster, EAST, TABLET, put, schema, until};
use tidemark_base::{NodeId, Reason};
use tidemark_tablet::EngineFactory;

#[tokio::test(start_paused = true)]
async fn slices_are_snapshots_that_add_up_to_the_tablet() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    for n in 0..12 {
        leader.write(put(["b", "c"][n % 2], n as i64, "v"), 0).await.unwrap();
    }
    let index = leader.begin_comparison(None, u64::MAX).await.unwrap();
    let whole = leader.slice_digest(index).await.unwrap().unwrap();
    let (mut after, mut hash, mut slices) = (None, 0u64, 0);
    loop {
        let index = leader.begin_comparison(after, 45).await.unwrap();
        // Before the rows of later slices, and after the snapshot of the first.
        leader.write(put("a", slices, "later"), 0).await.unwrap();
        let slice = leader.slice_digest(index).await.unwrap().unwrap();
        cluster.wait_all_equal().await;
        let follower = &cluster.nodes[&cluster.follower()].tablet;
        assert_eq!(follower.slice_digest(index).await.unwrap().as_ref(), Some(&slice));
        (after, hash, slices) = (slice.next, hash.wrapping_add(slice.hash), slices + 1);
        if after.is_none() {
            break;
        }
    }
    // A cell counts for more than 45 bytes, so each is a slice, and so is the end of each row.
    assert_eq!((slices, hash), (14, whole.hash));
    assert_eq!(whole.cells, 12);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_whose_files_are_gone_is_damaged() {
    let mut cluster = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    for n in 0..20 {
        leader.write(put("a", n, "v"), 0).await.unwrap();
    }
    leader.flush().await.unwrap();
    until("a purge", || leader.group().status().purged_index > Some(0)).await;
    cluster.stop().await;
    cluster.factories[&NodeId(1)].destroy(TABLET).unwrap();
    let error = cluster.try_start_node(NodeId(1)).await.unwrap_err();
    assert_eq!(error.reason(), Reason::ReplicaDamaged, "{error}");
}
