//! Placement by bytes and by the nodes' limits on replicas (INV-103).

use super::*;

#[test]
fn a_repair_passes_over_a_node_that_lacks_space_or_has_rejected_the_snapshot() {
    let mut region = Region::of("abc", 1);
    region.set_sizes(&[10]);
    region.join("ccc");
    region.disks.insert(NodeId(4), 9 * GB);
    region.silent.insert(NodeId(3), 10 * MINUTE);
    // The first round declares the node dead.
    region.plan();
    region.plan();
    assert!(region.first_tablet().target().contains(&NodeId(5)));
    region.rejected.insert((NodeId(5), region.first_tablet().id));
    region.settle();
    assert_eq!(region.replicas(), [1, 1, 0, 0, 0, 1]);
}

#[test]
fn disks_even_out_although_the_counts_are_even() {
    let mut region = Region::of("abca", 8);
    let on_first = |tablet: &TabletRecord| if tablet.replicas.contains(&NodeId(1)) { 10 } else { 1 };
    region.set_sizes(&region.view().tablets.values().map(on_first).collect::<Vec<_>>());
    region.settle();
    let bytes = [1, 4].map(|node| region.bytes_on(NodeId(node)) / GB);
    assert!(bytes.iter().all(|bytes| (20..=24).contains(bytes)), "{bytes:?}");
}

#[test]
fn a_node_gets_no_more_replicas_than_it_can_run() {
    let mut region = Region::of("abc", 8);
    region.join("a");
    let (node, change) = (NodeId(4), NodeChange::SetReplicasMax(2));
    region.catalog.execute(Command::ChangeNode { node, change }).unwrap();
    region.settle();
    assert_eq!(region.replicas(), [6, 8, 8, 2]);
    region.create(4);
    assert_eq!(region.replicas(), [10, 12, 12, 2]);
}

#[test]
fn full_nodes_pass_their_replicas_and_the_catalog_to_new_ones() {
    let mut region = Region::of("abc", 1);
    region.low_from = [1, 2, 3].map(|node| (NodeId(node), 0)).into();
    assert!(!region.plan(), "there is no place");
    region.join("abc");
    region.settle();
    assert_eq!((region.replicas(), region.moves), (vec![0, 0, 0, 1, 1, 1], 3));
    assert_eq!(region.voters, [4, 5, 6].map(NodeId));
}

#[test]
fn one_new_node_relieves_all_full_nodes_of_its_zone() {
    let mut region = Region::of("aaa", 12);
    region.set_sizes(&[1; 12]);
    region.low_from = [1, 2, 3].map(|node| (NodeId(node), 12 * GB)).into();
    region.join("a");
    region.plan();
    let loads = Loads::of(region.view());
    let table = region.first_tablet().table;
    assert!(
        [1, 2, 3]
            .iter()
            .all(|node| loads.replicas.rank(table, NodeId(*node)).0 < 12)
    );
    region.settle();
    assert!(region.observe().low_for.is_empty());
}

proptest! {
    /// `settle` checks that the moves end.
    #[test]
    fn shedding_ends_with_no_replica_on_a_full_node(
        sizes in prop::collection::vec(0..40_u64, 1..16),
        limits in prop::collection::vec(0..200_u64, 3),
    ) {
        let mut region = Region::of("abc", sizes.len() as u8);
        region.set_sizes(&sizes);
        region.low_from = (1..).map(NodeId).zip(limits.iter().map(|size| size * GB)).collect();
        region.join("abc");
        region.settle();
        for node in region.observe().low_for.keys() {
            prop_assert_eq!(region.view().tablets_on(*node).count(), 0);
        }
    }

    /// `observe` checks that the replicas fit, and `settle` that the moves end.
    #[test]
    fn moves_fit_and_end(
        sizes in prop::collection::vec(0..40_u64, 1..16),
        disks in prop::collection::vec(0..400_u64, 3),
        zones in "[a-d]{3}",
    ) {
        let mut region = Region::of("abc", sizes.len() as u8);
        region.set_sizes(&sizes);
        region.join(&zones);
        region.disks = (4..).map(NodeId).zip(disks.iter().map(|size| size * GB)).collect();
        region.settle();
    }
}
