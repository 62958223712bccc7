//! Repairs: restores the replicas that dead nodes, drains and damaged files take from a tablet.

use super::Round;
use crate::region::{LeadingGroup, Observations};
use std::cmp::Reverse;
use tidemark_base::NodeId;
use tidemark_catalog::limits::REPLICAS;
use tidemark_catalog::{CatalogView, NodeLiveness, NodeRecord, TabletChange, TabletRecord};

/// True if the node's replicas must be replaced.
pub(super) fn must_leave(view: &CatalogView, node: NodeId) -> bool {
    let stays = |node: &NodeRecord| node.is_active() && node.liveness != NodeLiveness::Dead;
    !view.nodes.get(&node).is_some_and(stays)
}

/// `replicas` with `to` in the place of `from`.
pub(super) fn replaced(replicas: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    replicas
        .iter()
        .map(|node| if *node == from { to } else { *node })
        .collect()
}

/// The replicas after one repair, if one is needed and `places` allow it. Among equally good zones, the place with the
/// least `load` wins.
pub(super) fn repaired<K: Ord>(
    view: &CatalogView,
    replicas: &[NodeId],
    places: &[NodeId],
    load: impl Fn(NodeId) -> K,
) -> Option<Vec<NodeId>> {
    let best = |with: &dyn Fn(NodeId) -> Vec<NodeId>| {
        let options = places.iter().map(|node| (*node, with(*node)));
        let options = options.filter(|(node, nodes)| nodes.iter().filter(|other| *other == node).count() == 1);
        let options = options.filter(|(node, _)| !replicas.contains(node));
        options
            .min_by_key(|(node, nodes)| (Reverse(view.zones(nodes)), load(*node)))
            .map(|(_, nodes)| nodes)
    };
    let mut leaving: Vec<NodeId> = replicas
        .iter()
        .copied()
        .filter(|node| must_leave(view, *node))
        .collect();
    // A silent replica goes first, so that the quorum never depends on it.
    leaving.sort_by_key(|node| view.nodes.get(node).map(|node| Reverse(node.liveness)));
    let keeps_zones = |nodes: &Vec<NodeId>| view.zones(nodes) >= view.zones(replicas);
    let replace = |from: &NodeId| best(&|to| replaced(replicas, *from, to)).filter(keeps_zones);
    // Two replicas would be less available than one, so a tablet grows to three in one move.
    let grow = || {
        let add = |nodes: Vec<NodeId>, _| best(&|node| [&nodes[..], &[node]].concat());
        let is_wanted = replicas.len() < REPLICAS && leaving.is_empty();
        is_wanted.then(|| (replicas.len()..REPLICAS).try_fold(replicas.to_vec(), add))?
    };
    leaving.iter().find_map(replace).or_else(grow)
}

/// INV-60: the replica on `node` may be discarded only if an intact replica leads, and a majority runs without `node`.
/// Another damaged replica may complete that majority.
pub(crate) fn may_reseed(
    observed: &Observations,
    tablet: &TabletRecord,
    leader: NodeId,
    led: &LeadingGroup,
    node: NodeId,
) -> bool {
    let votes = |other: &&NodeId| {
        let is_running = observed
            .pong(**other)
            .is_some_and(|pong| !pong.catching_up.contains(&tablet.id));
        **other != node && is_running && led.caught_up.contains(other)
    };
    let has_quorum = tablet.replicas.iter().filter(votes).count() > tablet.replicas.len() / 2;
    has_quorum && leader != node && observed.is_intact(leader, tablet.id)
}

impl Round<'_> {
    /// Plans the repairs that can start. Returns true if any is planned, running, or waiting for a busy node.
    pub(super) fn repair(&mut self) -> bool {
        let view = self.view;
        let live = |tablet: &TabletRecord| {
            let is_live = |node: &&NodeId| self.liveness(**node) == NodeLiveness::Live;
            tablet.replicas.iter().filter(is_live).count()
        };
        let mut tablets: Vec<&TabletRecord> = view.tablets.values().collect();
        tablets.sort_by_cached_key(|tablet| live(tablet));
        let mut is_repairing = false;
        for tablet in tablets {
            // Without a leader, nothing would carry the repair out.
            if !self.leaders.contains_key(&tablet.id) {
                continue;
            }
            let load = |node| (self.loads.replicas.rank(tablet.table, node), node);
            let target = repaired(view, &tablet.replicas, &self.places_for(tablet), load);
            is_repairing |= target.is_some();
            if self.loads.is_busy(tablet) {
                continue;
            }
            // A busy node is waited for. Another one would have to pass the replica on later.
            let is_free = |node: &NodeId| {
                tablet.replicas.contains(node) || self.loads.incoming(*node) < self.settings.moves_per_node
            };
            let moved = target.filter(|target| target.iter().all(is_free) && self.keeps_quorum(tablet, target));
            let change = moved.map(TabletChange::Move).or_else(|| self.reseed(tablet));
            if let Some(change) = change.or_else(|| self.replace_leader(tablet)) {
                self.push(tablet, change);
            }
        }
        is_repairing
    }

    /// True if a majority of `target` responds.
    pub(super) fn keeps_quorum(&self, tablet: &TabletRecord, target: &[NodeId]) -> bool {
        let responds = |node: &&NodeId| self.observed.pong(**node).is_some();
        let has_majority = |nodes: &[NodeId]| nodes.iter().filter(responds).count() > nodes.len() / 2;
        has_majority(target) && has_majority(&tablet.replicas)
    }

    /// The first damaged replica that may be discarded.
    fn reseed(&self, tablet: &TabletRecord) -> Option<TabletChange> {
        let (leader, led) = *self.leaders.get(&tablet.id)?;
        let may_go = |node: &NodeId| {
            self.observed.is_damaged(*node, tablet.id) && may_reseed(self.observed, tablet, leader, led, *node)
        };
        tablet.replicas.iter().copied().find(may_go).map(TabletChange::Reseed)
    }

    /// True if the node cannot use its grant, which would then block the repair that it waits for.
    pub(super) fn is_reseed_stuck(&self, tablet: &TabletRecord, node: NodeId) -> bool {
        let is_denied =
            |&(leader, led): &(NodeId, &LeadingGroup)| !may_reseed(self.observed, tablet, leader, led, node);
        self.observed.is_damaged(node, tablet.id) && self.leaders.get(&tablet.id).is_some_and(is_denied)
    }

    /// Takes the preference from a node that is leaving, so that its leaderships go before its replicas.
    fn replace_leader(&self, tablet: &TabletRecord) -> Option<TabletChange> {
        tablet.replicas.first().filter(|node| must_leave(self.view, **node))?;
        let candidates = tablet
            .replicas
            .iter()
            .copied()
            .filter(|node| self.places.contains(node));
        let best = candidates.min_by_key(|node| self.loads.leaders.rank(tablet.table, *node));
        best.map(TabletChange::PreferLeader)
    }
}
