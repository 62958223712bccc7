//! The planner: a pure function from the catalog and the latest pings to the next placement decisions.
//!
//! ```text
//! 1. liveness    record which nodes are down or dead; nothing else happens in a round that changes this
//! 2. follow up   redirect stuck moves, finish reseeds, forget split parents, remove decommissioned nodes
//! 3. repair      replace dead and draining replicas, grow to three, reseed damaged ones        (`repair`)
//! 4. shed        move replicas off the nodes whose disks are full                              (`shed`)
//! 5. balance     only while every node responds and neither of those has work                  (`balance`)
//! ```
//! A move never lowers the number of distinct zones of a tablet, and a node receives few replicas at a time, and only
//! those that fit (`space`).

mod balance;
mod loads;
mod repair;
mod shed;
mod space;
#[cfg(test)]
mod tests;

pub(crate) use repair::may_reseed;
pub(crate) use space::Space;

use crate::region::{LeadingGroup, Observations};
use loads::Loads;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{
    CatalogView, Command, NodeChange, NodeLiveness, NodeRecord, NodeState, Operation, TabletChange, TabletRecord,
};

/// Each command rewrites the catalog, so a round is kept short.
const COMMANDS_MAX: usize = 32;

/// Timeouts and limits of the planner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannerSettings {
    /// A node that is silent for this long gets no new replicas.
    pub down_node_timeout: Duration,
    /// A node that is silent for this long is replaced.
    pub dead_node_timeout: Duration,
    /// Balancing waits until every node has responded for this long, so that a flapping node causes no moves.
    pub stable_for: Duration,
    /// Replicas that one node receives at a time.
    pub moves_per_node: usize,
    /// Whether to balance replicas and leaders.
    pub rebalance: bool,
}

impl Default for PlannerSettings {
    fn default() -> PlannerSettings {
        PlannerSettings {
            down_node_timeout: Duration::from_secs(5),
            dead_node_timeout: Duration::from_secs(300),
            stable_for: Duration::from_secs(5),
            moves_per_node: 4,
            rebalance: true,
        }
    }
}

/// The commands to execute next, in order. `catalog_voters` are the current voters of the catalog's Raft group.
pub fn plan(
    view: &CatalogView,
    observed: &Observations,
    catalog_voters: &[NodeId],
    settings: &PlannerSettings,
) -> Vec<Command> {
    let changed = |node: &NodeRecord| {
        let liveness = Some(liveness(view, observed, node, settings)).filter(|now| *now != node.liveness)?;
        Some(change_node(node, NodeChange::SetLiveness(liveness)))
    };
    let changes: Vec<Command> = view.nodes.values().filter_map(changed).collect();
    if !changes.is_empty() {
        return changes;
    }
    let mut round = Round::new(view, observed, settings);
    round.follow_up(catalog_voters);
    let is_repairing = round.repair();
    let is_shedding = round.shed();
    if settings.rebalance && !is_repairing && !is_shedding && round.is_stable() {
        round.balance();
    }
    round.commands.truncate(COMMANDS_MAX);
    round.commands
}

/// The voters that the catalog's Raft group should have next; `voters` if they are fine.
pub fn catalog_voters(view: &CatalogView, observed: &Observations, voters: &[NodeId]) -> Vec<NodeId> {
    // A seed that has not registered yet is still expected.
    let is_known = |node: &NodeId| view.nodes.contains_key(node) || view.removed.contains(node);
    if !voters.iter().all(is_known) {
        return voters.to_vec();
    }
    let places: Vec<NodeId> = view
        .nodes
        .keys()
        .copied()
        .filter(|node| is_place(view, observed, *node))
        .collect();
    let repaired = repair::repaired(view, voters, &places, |node| node);
    let spread = || balance::spread_zones(view, voters, &places, |node| node);
    // Without a replacement, a dead voter stays, because it may return. One that was told to leave does not.
    let mut staying = voters.to_vec();
    staying.retain(|node| view.nodes.get(node).is_some_and(NodeRecord::is_active));
    let shrunk = (staying.len() < voters.len() && !staying.is_empty()).then_some(staying);
    let shed = || shed::catalog_voters(view, observed, voters, &places);
    let next = repaired.or(shrunk).or_else(shed).or_else(spread);
    next.unwrap_or_else(|| voters.to_vec())
}

/// True if the node can receive a replica now.
fn is_place(view: &CatalogView, observed: &Observations, node: NodeId) -> bool {
    view.nodes.get(&node).is_some_and(NodeRecord::is_available)
        && observed.is_working(node)
        && observed.pong(node).is_some_and(|pong| !pong.disk_low)
}

fn liveness(
    view: &CatalogView,
    observed: &Observations,
    node: &NodeRecord,
    settings: &PlannerSettings,
) -> NodeLiveness {
    let Some(observation) = observed.nodes.get(&node.id) else {
        return node.liveness;
    };
    let silent_for = observation.unchanged_for;
    let is_down = silent_for >= settings.down_node_timeout;
    let has_its_address = |other: &NodeRecord| other.address == node.address && observed.pong(other.id).is_some();
    match observation.pong {
        Some(_) => NodeLiveness::Live,
        None if silent_for >= settings.dead_node_timeout => NodeLiveness::Dead,
        None if is_down && view.nodes.values().any(has_its_address) => NodeLiveness::Dead,
        None if is_down => node.liveness.max(NodeLiveness::Down),
        // This process may have started after the node fell silent.
        None => node.liveness,
    }
}

fn change_node(node: &NodeRecord, change: NodeChange) -> Command {
    Command::ChangeNode { node: node.id, change }
}

/// The state of one call of [`plan`].
struct Round<'a> {
    view: &'a CatalogView,
    observed: &'a Observations,
    settings: &'a PlannerSettings,
    leaders: BTreeMap<TabletId, (NodeId, &'a LeadingGroup)>,
    /// The nodes that can receive replicas.
    places: Vec<NodeId>,
    /// The nodes' loads as they will be once the running and the planned moves have finished.
    loads: Loads,
    /// The nodes' disk space as it will be once the running and the planned moves have finished.
    space: Space<'a>,
    commands: Vec<Command>,
}

impl<'a> Round<'a> {
    fn new(view: &'a CatalogView, observed: &'a Observations, settings: &'a PlannerSettings) -> Round<'a> {
        let nodes = view.nodes.keys().copied();
        Round {
            view,
            observed,
            settings,
            leaders: observed.leaders(),
            places: nodes.filter(|node| is_place(view, observed, *node)).collect(),
            loads: Loads::of(view),
            space: Space::of(view, observed),
            commands: Vec::new(),
        }
    }

    fn push(&mut self, tablet: &TabletRecord, change: TabletChange) {
        self.loads.apply(tablet, &change);
        if let TabletChange::Move(target) = &change {
            self.space.begin_move(tablet, target);
        }
        self.commands.push(Command::ChangeTablet {
            tablet: tablet.id,
            revision: tablet.revision,
            change,
        });
    }

    fn liveness(&self, node: NodeId) -> NodeLiveness {
        self.view
            .nodes
            .get(&node)
            .map_or(NodeLiveness::Dead, |node| node.liveness)
    }

    /// True if the tablet's leader has this replica in step, and its node agrees.
    fn is_healthy(&self, tablet: TabletId, node: NodeId) -> bool {
        let is_caught_up = |(_, led): &(NodeId, &LeadingGroup)| led.caught_up.contains(&node);
        self.leaders.get(&tablet).is_some_and(is_caught_up) && self.observed.is_intact(node, tablet)
    }

    /// The places on which the tablet fits.
    fn places_for(&self, tablet: &TabletRecord) -> Vec<NodeId> {
        let fits = |node: &NodeId| self.space.fits(tablet, *node);
        self.places.iter().copied().filter(fits).collect()
    }

    /// The places that can take another replica in this round.
    fn free_places(&self) -> Vec<NodeId> {
        let is_free = |node: &NodeId| self.loads.incoming(*node) < self.settings.moves_per_node;
        self.places.iter().copied().filter(is_free).collect()
    }

    fn is_stable(&self) -> bool {
        let is_stable = |node: &NodeRecord| {
            let observation = self.observed.nodes.get(&node.id);
            !node.is_active()
                || node.liveness == NodeLiveness::Dead
                || observation.is_some_and(|seen| seen.pong.is_some() && seen.unchanged_for >= self.settings.stable_for)
        };
        self.view.nodes.values().all(is_stable)
    }

    fn follow_up(&mut self, catalog_voters: &[NodeId]) {
        let view = self.view;
        for tablet in view.tablets.values() {
            let change = match &tablet.operation {
                Some(Operation::Move { target, .. }) => self.redirect(tablet, target).map(TabletChange::Move),
                // A reseed on a node that is gone would block the repair.
                Some(Operation::Reseed { node }) => {
                    let is_over = self.is_healthy(tablet.id, *node) || repair::must_leave(view, *node);
                    (is_over || self.is_reseed_stuck(tablet, *node)).then_some(TabletChange::Finish)
                }
                _ => None,
            };
            if let Some(change) = change {
                self.push(tablet, change);
            }
        }
        for parent in view.retired.values() {
            if self.is_cloned(parent) {
                self.push(parent, TabletChange::Forget);
            }
        }
        for node in view
            .nodes
            .values()
            .filter(|node| node.state == NodeState::Decommissioning)
        {
            let is_needed =
                view.retired.values().any(|parent| parent.is_on(node.id)) && self.observed.pong(node.id).is_some();
            if view.tablets_on(node.id).next().is_none() && !catalog_voters.contains(&node.id) && !is_needed {
                self.commands.push(change_node(node, NodeChange::Remove));
            }
        }
    }

    /// If a move waits for a node that cannot take the replica, returns the current voters as its new target.
    fn redirect(&self, tablet: &TabletRecord, target: &[NodeId]) -> Option<Vec<NodeId>> {
        let (_, led) = self.leaders.get(&tablet.id)?;
        let is_unable = |node: &NodeId| {
            let is_full = self.observed.pong(*node).is_some_and(|pong| pong.disk_low);
            // A node that is merely down may be restarting, and then continues with the snapshot where it has stopped.
            let is_gone = self.liveness(*node) == NodeLiveness::Dead
                || !self.view.nodes.get(node).is_some_and(NodeRecord::is_active);
            is_full || is_gone || self.space.has_rejected(tablet, *node)
        };
        let is_stuck = target.iter().any(|node| !led.voters.contains(node) && is_unable(node));
        // More voters mean a joint configuration, which the leader finishes first.
        let is_settled = led.voters.len() <= tablet.replicas.len().max(target.len());
        let mut voters = led.voters.clone();
        voters.sort_by_key(|node| Some(node) != tablet.replicas.first());
        (is_stuck && is_settled && voters.iter().all(|node| tablet.is_on(*node))).then_some(voters)
    }

    /// True once no replica needs the parent to clone its children. That includes a dead node until it is replaced,
    /// because the parent is its only copy of the rows. But a node that is leaving does not wait for a dead one.
    fn is_cloned(&self, parent: &TabletRecord) -> bool {
        let is_leaving = |node: &NodeId| self.view.nodes.get(node).is_some_and(|node| !node.is_active());
        let is_abandoned = |node| self.liveness(node) == NodeLiveness::Dead && parent.replicas.iter().any(is_leaving);
        parent.children().into_iter().flatten().all(|child| {
            let Some(child) = self.view.tablets.get(&child.id).or(self.view.retired.get(&child.id)) else {
                return true;
            };
            let is_done = |node: &NodeId, led: &LeadingGroup| {
                !child.is_on(*node) || is_abandoned(*node) || led.caught_up.contains(node)
            };
            // A leader that has committed an entry proves that a majority has the child.
            let leader = self.leaders.get(&child.id).filter(|(_, led)| !led.caught_up.is_empty());
            leader.is_some_and(|(_, led)| parent.replicas.iter().all(|node| is_done(node, led)))
        })
    }
}
