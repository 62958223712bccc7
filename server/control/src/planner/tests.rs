//! Runs the planner against the real catalog and a model of the nodes, in which a move takes one round.

mod space;

use super::*;
use crate::region::{NodeObservation, Pong};
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidemark_base::Reason;
use tidemark_catalog::RequestId;
use tidemark_catalog::testing::CatalogModel;

const MINUTE: Duration = Duration::from_secs(60);
const GB: u64 = 1 << 30;

#[derive(Default)]
struct Region {
    catalog: CatalogModel,
    /// The silent nodes, with the duration of their silence.
    silent: BTreeMap<NodeId, Duration>,
    damaged: BTreeSet<(NodeId, TabletId)>,
    voters: Vec<NodeId>,
    moves: usize,
    /// The sizes of tablets and of disks. A disk that is not listed is large.
    sizes: BTreeMap<TabletId, u64>,
    disks: BTreeMap<NodeId, u64>,
    /// The nodes that are below their reserve while their replicas take at least this many bytes.
    low_from: BTreeMap<NodeId, u64>,
    /// The snapshots that did not fit.
    rejected: BTreeSet<(NodeId, TabletId)>,
}

impl Region {
    /// One node per letter, which names its zone.
    fn of(zones: &str, tablets: u8) -> Region {
        let mut region = Region::default();
        region.join(zones);
        region.voters = region.view().nodes.keys().copied().take(3).collect();
        region.create(tablets);
        region
    }

    fn view(&self) -> &CatalogView {
        self.catalog.view()
    }

    fn join(&mut self, zones: &str) {
        for zone in zones.chars() {
            let id = (self.view().nodes.len() + self.view().removed.len() + 1) as u64;
            self.register(id, zone, id);
        }
    }

    fn register(&mut self, id: u64, zone: char, host: u64) {
        let register = Command::RegisterNode {
            id: NodeId(id),
            address: format!("h{host}:1"),
            zone: zone.to_string(),
            version: String::new(),
            now_ms: 0,
            incarnation: String::new(),
            supported: Default::default(),
        };
        self.catalog.execute(register).unwrap();
    }

    fn create(&mut self, tablets: u8) {
        let create = Command::CreateTable {
            request_id: RequestId([0; 16]),
            name: format!("t{}", self.view().tables.len()),
            families: Vec::new(),
            split_at: (1..tablets).map(|key| vec![key].into()).collect(),
            max_future_micros: None,
            precision: None,
            if_not_exists: false,
            is_restore: false,
            settings: Default::default(),
        };
        self.catalog.execute(create).unwrap();
    }

    fn set_state(&mut self, node: u64, state: NodeState) -> Option<Reason> {
        let (node, change) = (NodeId(node), NodeChange::SetState(state));
        let executed = self.catalog.execute(Command::ChangeNode { node, change });
        executed.err().map(|error| error.reason())
    }

    fn change(&mut self, tablet: &TabletRecord, change: TabletChange) {
        let (tablet, revision) = (tablet.id, tablet.revision);
        self.catalog
            .execute(Command::ChangeTablet {
                tablet,
                revision,
                change,
            })
            .unwrap();
    }

    fn first_tablet(&self) -> TabletRecord {
        self.view().tablets.values().next().unwrap().clone()
    }

    fn set_sizes(&mut self, gigabytes: &[u64]) {
        let tablets = self.view().tablets.keys().copied();
        self.sizes = tablets.zip(gigabytes.iter().map(|size| size * GB)).collect();
    }

    fn bytes_on(&self, node: NodeId) -> u64 {
        let hosted = self
            .view()
            .tablets
            .values()
            .filter(|tablet| tablet.replicas.contains(&node));
        hosted.filter_map(|tablet| self.sizes.get(&tablet.id)).sum()
    }

    fn observe(&self) -> Observations {
        let view = self.view();
        let mut pongs: BTreeMap<NodeId, Pong> = view.nodes.keys().map(|node| (*node, Pong::default())).collect();
        pongs.retain(|node, _| !self.silent.contains_key(node));
        for tablet in view.tablets.values() {
            let running: Vec<NodeId> = tablet
                .replicas
                .iter()
                .copied()
                .filter(|node| pongs.contains_key(node))
                .collect();
            let leader = running.iter().find(|node| !self.damaged.contains(&(**node, tablet.id)));
            if let Some(leader) = leader.filter(|_| running.len() > tablet.replicas.len() / 2) {
                pongs.get_mut(leader).unwrap().leading.push(LeadingGroup {
                    group: tablet.id.group(),
                    voters: tablet.replicas.clone(),
                    caught_up: running.clone(),
                    disk_bytes: self.sizes.get(&tablet.id).copied().unwrap_or(0),
                    ..LeadingGroup::default()
                });
            }
        }
        for (node, tablet) in &self.damaged {
            pongs.get_mut(node).unwrap().damaged.push(*tablet);
        }
        let mut low_for = BTreeMap::new();
        for (node, pong) in &mut pongs {
            let disk = self.disks.get(node).unwrap_or(&(1_000 * GB));
            pong.health.disk_spare_bytes = disk
                .checked_sub(self.bytes_on(*node))
                .expect("INV-103: the replicas fit");
            if let Some(limit) = self.low_from.get(node) {
                pong.disk_low = self.bytes_on(*node) >= *limit;
                // The node resumes above its reserve, and counts only what is beyond that as spare.
                pong.health.disk_spare_bytes = limit.saturating_sub(self.bytes_on(*node) + GB / 16);
                low_for.extend(pong.disk_low.then_some((*node, MINUTE)));
            }
            let rejected = self.rejected.iter().filter(|(by, _)| by == node);
            pong.health.lacks_space_for = rejected.map(|(_, tablet)| tablet.group()).collect();
        }
        let observe = |node: &NodeId| {
            let observation = NodeObservation {
                pong: pongs.remove(node).map(Arc::new),
                unchanged_for: self.silent.get(node).copied().unwrap_or(MINUTE),
            };
            (*node, observation)
        };
        let nodes = view.nodes.keys().map(observe).collect();
        Observations {
            nodes,
            low_for,
            ..Observations::default()
        }
    }

    /// Plans once, executes the commands and checks the limits. Returns false if there was nothing to do.
    fn plan(&mut self) -> bool {
        let (observed, settings) = (self.observe(), PlannerSettings::default());
        let voters = catalog_voters(self.view(), &observed, &self.voters);
        let commands = plan(self.view(), &observed, &self.voters, &settings);
        let has_changed = std::mem::replace(&mut self.voters, voters) != self.voters || !commands.is_empty();
        for command in commands {
            self.catalog.execute(command).unwrap();
        }
        let (view, loads) = (self.view(), Loads::of(self.view()));
        assert!(
            view.nodes
                .keys()
                .all(|node| loads.incoming(*node) <= settings.moves_per_node)
        );
        for tablet in view.tablets.values() {
            assert!(
                view.zones(tablet.target()) >= view.zones(&tablet.replicas),
                "{tablet:?}"
            );
        }
        has_changed
    }

    /// Plans and finishes moves until the planner is content.
    fn settle(&mut self) {
        for _ in 0..1_000 {
            let has_changed = self.plan();
            let mut moving: Vec<TabletRecord> = self.view().tablets.values().cloned().collect();
            moving.retain(|tablet| matches!(tablet.operation, Some(Operation::Move { .. })));
            if !has_changed && moving.is_empty() {
                return;
            }
            self.moves += moving.len();
            moving
                .iter()
                .for_each(|tablet| self.change(tablet, TabletChange::Finish));
        }
        panic!("the planner does not come to rest");
    }

    fn replicas(&self) -> Vec<usize> {
        self.view()
            .nodes
            .keys()
            .map(|node| self.view().tablets_on(*node).count())
            .collect()
    }

    fn leaders(&self) -> Vec<usize> {
        let led = |node: &NodeId| {
            self.view()
                .tablets
                .values()
                .filter(|tablet| tablet.replicas[0] == *node)
                .count()
        };
        self.view().nodes.keys().map(led).collect()
    }
}

#[test]
fn a_region_grows_to_five_nodes_and_shrinks_to_three_new_ones() {
    let mut region = Region::of("a", 30);
    region.join("b");
    region.settle();
    assert_eq!((region.replicas(), region.voters.len()), (vec![15, 15], 1));
    region.join("c");
    region.settle();
    assert_eq!((region.replicas(), region.leaders()), (vec![30; 3], vec![10; 3]));
    region.moves = 0;
    region.join("ab");
    region.settle();
    assert_eq!((region.replicas(), region.moves), (vec![15, 15, 30, 15, 15], 30));
    assert!(
        region.leaders().iter().all(|led| (5..=7).contains(led)),
        "{:?}",
        region.leaders()
    );
    assert_eq!(
        region.set_state(3, NodeState::Decommissioning),
        Some(Reason::LimitReached)
    );
    region.join("c");
    for node in 1..=3 {
        assert_eq!(region.set_state(node, NodeState::Decommissioning), None);
    }
    assert_eq!(region.set_state(4, NodeState::Draining), Some(Reason::LimitReached));
    region.settle();
    assert_eq!((region.replicas(), region.view().removed.len()), (vec![30; 3], 3));
    assert_eq!(region.voters, [4, 5, 6].map(NodeId));
    assert_eq!(region.set_state(1, NodeState::Active), Some(Reason::NodeRemoved));
}

#[test]
fn only_a_dead_node_is_replaced_and_only_in_its_zone() {
    let mut region = Region::of("abca", 8);
    region.silent.insert(NodeId(3), 10 * MINUTE);
    region.settle();
    assert_eq!((region.replicas(), region.moves), (vec![4, 8, 8, 4], 0));
    region.silent = [(NodeId(1), MINUTE)].into();
    region.settle();
    assert_eq!(region.moves, 0);
    region.create(4);
    assert_eq!(region.replicas(), [4, 12, 12, 8], "a new table avoids the silent node");
    region.silent.insert(NodeId(1), 10 * MINUTE);
    region.settle();
    assert_eq!((region.replicas(), region.moves), (vec![0, 12, 12, 12], 4));
    assert_eq!(region.voters, [4, 2, 3].map(NodeId));
}

#[test]
fn a_node_whose_address_was_taken_over_is_replaced_without_the_timeout() {
    let mut region = Region::of("abc", 3);
    region.silent.insert(NodeId(2), MINUTE);
    region.register(4, 'b', 2);
    region.settle();
    assert_eq!(region.replicas(), [3, 0, 3, 3]);
}

#[test]
fn a_drain_is_rejected_without_a_quorum() {
    let mut region = Region::of("abc", 1);
    region.silent = [(NodeId(1), MINUTE), (NodeId(2), MINUTE)].into();
    region.join("abc");
    region.settle();
    assert_eq!(region.set_state(1, NodeState::Draining), Some(Reason::NoQuorum));
}

#[test]
fn a_move_waits_for_a_node_that_is_down_and_is_undone_when_the_node_is_dead() {
    let mut region = Region::of("abc", 2);
    region.join("a");
    region.plan();
    assert_eq!(region.replicas()[3], 1);
    region.silent.insert(NodeId(4), MINUTE);
    region.plan();
    let moves = region.view().tablets.clone();
    region.plan();
    assert_eq!(region.view().tablets, moves);
    region.silent.insert(NodeId(4), 10 * MINUTE);
    region.plan();
    region.plan();
    assert_eq!(
        region.replicas()[3],
        1,
        "it may be a member until the move has finished"
    );
    region.settle();
    assert_eq!(region.replicas(), [2, 2, 2, 0]);
}

/// INV-60.
#[test]
fn damaged_replicas_are_reseeded_one_at_a_time_and_never_without_a_quorum() {
    let mut region = Region::of("abc", 1);
    let id = region.first_tablet().id;
    region.damaged = [1, 2, 3].map(|node| (NodeId(node), id)).into();
    assert!(!region.plan(), "there is no good copy");
    region.damaged.pop_last();
    region.silent.insert(NodeId(3), Duration::ZERO);
    assert!(!region.plan(), "the good copy is silent");
    region.silent.clear();
    for node in [1, 2].map(NodeId) {
        region.settle();
        assert_eq!(region.first_tablet().operation, Some(Operation::Reseed { node }));
        region.damaged.remove(&(node, id));
    }
    region.settle();
    assert_eq!(region.first_tablet().operation, None);
}

#[test]
fn a_reseed_that_has_lost_its_quorum_makes_way_for_the_repair() {
    let mut region = Region::of("abcc", 1);
    let tablet = region.first_tablet();
    let (node, lost) = (NodeId(1), *tablet.replicas.iter().max().unwrap());
    region.damaged.insert((node, tablet.id));
    region.plan();
    assert_eq!(region.first_tablet().operation, Some(Operation::Reseed { node }));
    region.silent.insert(lost, 10 * MINUTE);
    region.settle();
    assert!(!region.first_tablet().replicas.contains(&lost));
    assert_eq!(region.first_tablet().operation, Some(Operation::Reseed { node }));
}

#[test]
fn a_split_parent_is_kept_for_a_replica_that_is_down() {
    let mut region = Region::of("abc", 1);
    let (parent, at, tablets_max) = (region.first_tablet(), "m".into(), None);
    region.change(&parent, TabletChange::Split { at, tablets_max });
    let children = region.first_tablet().children().unwrap();
    assert!(children.iter().all(|child| !region.view().is_dropped(child.id)));
    region.change(&region.first_tablet(), TabletChange::Finish);
    assert_eq!(region.view().route(parent.table, b"m"), Some(&children[1]));
    region.silent.insert(NodeId(3), MINUTE);
    region.settle();
    assert!(!region.view().is_dropped(parent.id));
    region.silent.clear();
    region.settle();
    assert!(region.view().is_dropped(parent.id));
}

#[test]
fn a_split_parent_is_kept_for_a_dead_replica_until_that_is_replaced() {
    let mut region = Region::of("abc", 1);
    let (parent, at, tablets_max) = (region.first_tablet(), "m".into(), None);
    region.silent.insert(NodeId(3), 10 * MINUTE);
    region.change(&parent, TabletChange::Split { at, tablets_max });
    region.change(&region.first_tablet(), TabletChange::Finish);
    region.settle();
    assert!(!region.view().is_dropped(parent.id));
    region.join("c");
    region.settle();
    assert!(region.view().is_dropped(parent.id));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn balancing_comes_to_rest_with_even_zones(
        first in "[abc]{1,4}",
        later in "[abc]{0,5}",
        tables in prop::collection::vec(1u8..12, 1..6),
    ) {
        let mut region = Region::of(&first, tables[0]);
        tables[1..].iter().for_each(|tablets| region.create(*tablets));
        region.join(&format!("abc{later}"));
        region.settle();
        let view = region.view();
        prop_assert!(view.tablets.values().all(|tablet| view.zones(&tablet.replicas) == 3));
        prop_assert_eq!(view.zones(&region.voters), 3);
        for zone in ["a", "b", "c"] {
            let nodes = view.nodes.values().filter(|node| node.zone == zone);
            let counts: BTreeSet<usize> = nodes.map(|node| view.tablets_on(node.id).count()).collect();
            prop_assert!(counts.last().unwrap() - counts.first().unwrap() <= 1, "{:?}", counts);
        }
    }
}
