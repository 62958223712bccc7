//! Tests of slow disks and lost routes, on the model of a region.

use super::{FIRST, Region};
use crate::health::protection::impairment;
use crate::health::{Groups, Kind, LinkCondition};
use crate::watchdog::{Reach, reach_of_peers};
use std::collections::BTreeSet;
use tidemark_base::NodeId;
use tidemark_catalog::Impairment;

fn verdict(region: &Region) -> Option<Impairment> {
    let (view, observed) = (&region.view, region.observed());
    impairment(
        view,
        &observed,
        &Groups::of(view, &observed),
        view.tablets[&FIRST].table,
    )
}

#[test]
fn a_table_is_slow_once_a_quorum_needs_a_slow_disk() {
    let mut region = Region::of("abc", 2);
    region.pong(1).health.disk_slow = true;
    assert_eq!((region.kinds(), verdict(&region)), (vec![Kind::NodeSlow], None));
    region.assert_says(Kind::NodeSlow, &["leaves its leaderships", "decommission 1"]);
    region.pong(2).health.disk_slow = true;
    assert!(matches!(verdict(&region), Some(Impairment::Slow(_))));
    region.assert_says(Kind::NodeSlow, &["writes to 2 tablets", "tidemark dr status"]);
    region.kill(2);
    assert!(matches!(verdict(&region), Some(Impairment::Slow(_))));
    region.kill(3);
    assert!(matches!(verdict(&region), Some(Impairment::Down(_))));
}

#[test]
fn only_the_disks_of_its_own_replicas_make_a_table_slow() {
    let mut single = Region::of("a", 1);
    assert_eq!(verdict(&single), None);
    single.pong(1).health.disk_slow = true;
    assert!(verdict(&single).is_some_and(|slow| slow.cause().contains("too slow")));

    let mut region = Region::of("abcab", 1);
    for node in [3, 4, 5] {
        region.pong(node).health.disk_slow = true;
    }
    assert_eq!(verdict(&region), None);
}

#[test]
fn a_node_without_a_route_is_a_problem_although_the_link_ships() {
    let mut region = Region::of("abc", 1);
    region.link(Some(LinkCondition::Healthy));
    region.pong(2).health.lost_peers.insert("west".into());
    assert_eq!((region.kinds(), verdict(&region)), (vec![Kind::NodePartitioned], None));
    region.assert_says(Kind::NodePartitioned, &["from n2 to the addresses of west"]);
}

#[test]
fn the_reach_of_a_linked_peer_is_compared_with_the_other_nodes() {
    let reach = |region: &Region, reached: &BTreeSet<String>| {
        let peers = reach_of_peers(&region.view, &region.observed(), NodeId(1), reached);
        peers.get("west").copied()
    };
    let (none, west) = (BTreeSet::new(), BTreeSet::from(["west".to_owned()]));
    let mut region = Region::of("abc", 1);
    assert_eq!(reach(&region, &west), None);
    region.link(None);
    assert_eq!(reach(&region, &west), Some(Reach::Here));
    region.pong(1).health.reached_peers.insert("west".into());
    assert_eq!(reach(&region, &none), Some(Reach::Nowhere));
    region.pong(3).health.reached_peers.insert("west".into());
    assert_eq!(reach(&region, &none), Some(Reach::Elsewhere));
}
