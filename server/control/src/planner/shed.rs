//! Shedding: moves replicas off a node whose disk is below its reserve, until it has space again or has none left.
//!
//! Balancing would not do: it ignores small tablets, and the disk may be full of other data. Replicas do not oscillate,
//! because a node counts as spare only what is beyond the level at which it takes writes again. So no replica that fits
//! makes it full.

use super::Round;
use super::balance::swaps;
use super::repair::replaced;
use crate::region::Observations;
use std::cmp::Reverse;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_catalog::limits::REPLICAS;
use tidemark_catalog::{CatalogView, TabletChange, TabletRecord};

/// A disk that is low for a shorter time, as during a compaction, causes no moves.
const LOW_FOR_MIN: Duration = Duration::from_secs(5);

fn is_full(observed: &Observations, node: NodeId) -> bool {
    observed.low_for.get(&node).is_some_and(|time| *time >= LOW_FOR_MIN)
}

/// The replicas after one has moved from a full node to one of `places`. The pair with the least `rank` wins.
fn relieved<K: Ord>(
    view: &CatalogView,
    observed: &Observations,
    replicas: &[NodeId],
    places: &[NodeId],
    rank: impl Fn(NodeId, NodeId) -> K,
) -> Option<Vec<NodeId>> {
    let zones = |from, to| view.zones(&replaced(replicas, from, to));
    let (from, to) = swaps(replicas, places)
        .filter(|&(from, to)| is_full(observed, from) && zones(from, to) >= view.zones(replicas))
        .min_by_key(|&(from, to)| (Reverse(zones(from, to)), rank(from, to)))?;
    Some(replaced(replicas, from, to))
}

/// The catalog's voters without one that is full. If a majority of them ran out of space, no replica could move.
pub(super) fn catalog_voters(
    view: &CatalogView,
    observed: &Observations,
    voters: &[NodeId],
    places: &[NodeId],
) -> Option<Vec<NodeId>> {
    // A sole voter would have to promote its successor first, and nothing would then remove it.
    if voters.len() < REPLICAS {
        return None;
    }
    relieved(view, observed, voters, places, |from, to| (from, to))
}

impl Round<'_> {
    /// Plans the moves that can start, the largest tablets first. Returns true if any can start now or later.
    pub(super) fn shed(&mut self) -> bool {
        let (view, observed) = (self.view, self.observed);
        let mut tablets: Vec<&TabletRecord> = view.tablets.values().collect();
        tablets.retain(|tablet| tablet.replicas.iter().any(|node| is_full(observed, *node)));
        tablets.sort_by_key(|tablet| Reverse(self.space.size(tablet)));
        let mut is_shedding = false;
        for tablet in tablets {
            // The leader sends the snapshot.
            let leader = self.leaders.get(&tablet.id);
            if !leader.is_some_and(|(node, _)| observed.is_intact(*node, tablet.id)) {
                continue;
            }
            // Full nodes take turns, so that one new node can relieve all of them.
            let rank = |from, to| {
                let load = |node| self.loads.replicas.rank(tablet.table, node);
                (Reverse((self.space.bytes(from), load(from))), load(to), to)
            };
            let Some(target) = relieved(view, observed, &tablet.replicas, &self.places_for(tablet), rank) else {
                continue;
            };
            is_shedding = true;
            let free = self.free_places();
            let is_free = |node: &NodeId| tablet.replicas.contains(node) || free.contains(node);
            if !self.loads.is_busy(tablet) && target.iter().all(is_free) && self.keeps_quorum(tablet, &target) {
                self.push(tablet, TabletChange::Move(target));
            }
        }
        is_shedding
    }
}
