//! Balancing: spreads each tablet over zones, then evens out the nodes' disks and replicas, then their preferred
//! leaders.

use super::Round;
use super::repair::replaced;
use std::cmp::Reverse;
use tidemark_base::NodeId;
use tidemark_catalog::{CatalogView, Operation, TabletChange, TabletRecord};

/// The replicas after a move into a zone that they lack, if two share one.
pub(super) fn spread_zones<K: Ord>(
    view: &CatalogView,
    replicas: &[NodeId],
    places: &[NodeId],
    load: impl Fn(NodeId) -> K,
) -> Option<Vec<NodeId>> {
    let zones = Some(view.zones(replicas)).filter(|zones| *zones < replicas.len())?;
    let better = swaps(replicas, places).filter(|(from, to)| view.zones(&replaced(replicas, *from, *to)) > zones);
    let (from, to) = better.min_by_key(|(from, to)| (load(*to), Reverse(load(*from))))?;
    Some(replaced(replicas, from, to))
}

/// Each pair of a replica and a place that has none.
pub(super) fn swaps<'a>(replicas: &'a [NodeId], places: &'a [NodeId]) -> impl Iterator<Item = (NodeId, NodeId)> + 'a {
    let others = places.iter().filter(|node| !replicas.contains(node));
    others.flat_map(|to| replicas.iter().map(|from| (*from, *to)))
}

impl Round<'_> {
    pub(super) fn balance(&mut self) {
        let (view, mut places) = (self.view, self.free_places());
        let mut is_moving = view
            .tablets
            .values()
            .any(|tablet| matches!(tablet.operation, Some(Operation::Move { .. })));
        for tablet in view.tablets.values() {
            if !self.may_balance(tablet) {
                continue;
            }
            let load = |node| (self.loads.replicas.rank(tablet.table, node), node);
            let fitting = self.places_for(tablet);
            let target =
                spread_zones(view, &tablet.replicas, &fitting, load).or_else(|| self.even_out(tablet, &fitting));
            is_moving |= target.is_some();
            let is_free = |node: &NodeId| tablet.replicas.contains(node) || places.contains(node);
            if let Some(target) = target.filter(|target| target.iter().all(is_free)) {
                self.push(tablet, TabletChange::Move(target));
                places = self.free_places();
            }
        }
        // Moves take leaderships along, so balancing these earlier would be wasted.
        for tablet in view.tablets.values().filter(|_| !is_moving) {
            if self.may_balance(tablet)
                && let Some(node) = self.better_leader(tablet)
            {
                self.push(tablet, TabletChange::PreferLeader(node));
            }
        }
    }

    /// Returns true if the tablet may be changed for the sake of balance. Only a fully healthy tablet takes the risk of
    /// a change that it does not need.
    fn may_balance(&self, tablet: &TabletRecord) -> bool {
        !self.loads.is_busy(tablet) && tablet.replicas.iter().all(|node| self.is_healthy(tablet.id, *node))
    }

    /// A move that relieves a disk comes first. One that only evens out the counts must not call for such a move.
    fn even_out(&self, tablet: &TabletRecord, places: &[NodeId]) -> Option<Vec<NodeId>> {
        let replicas = &tablet.replicas;
        let gain = |(from, to)| {
            let by_count = self.loads.replicas.gain(tablet.table, from, to);
            let by_count = by_count.filter(|_| self.space.stays_even(tablet, from, to));
            let gain = (self.space.relief(tablet, from, to), by_count);
            (gain != (None, None)).then_some((gain, from, to))
        };
        let gains = swaps(replicas, places).filter_map(gain);
        let targets = gains.map(|(gain, from, to)| (gain, replaced(replicas, from, to)));
        let allowed = targets.filter(|(_, target)| self.view.zones(target) >= self.view.zones(replicas));
        allowed.max().map(|(_, target)| target)
    }

    fn better_leader(&self, tablet: &TabletRecord) -> Option<NodeId> {
        let (from, others) = tablet.replicas.split_first()?;
        let others = others.iter().filter(|node| self.places.contains(node));
        let gains = others.filter_map(|to| Some((self.loads.leaders.gain(tablet.table, *from, *to)?, *to)));
        gains.max().map(|(_, to)| to)
    }
}
