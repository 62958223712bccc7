//! Decides from the survivors' reports which groups have lost their majority, and from which replica each continues.

use super::ReplicaReport;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::{CatalogView, Operation, Origin, TabletRecord, TabletRecovery};
use tidemark_consensus::FORCED_TERM_GAP;

/// Each surviving node's replicas.
pub(super) type Reports = BTreeMap<NodeId, BTreeMap<GroupId, ReplicaReport>>;

/// A group that continues from one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forced {
    /// The group.
    pub group: GroupId,
    /// The node that becomes its only voter.
    pub node: NodeId,
    /// The term in which that happens.
    pub term: u64,
    /// No replica has survived, so the tablet restarts without rows.
    pub is_empty: bool,
}

/// What is left to do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The catalog comes first, if it is among them.
    pub(super) forced: Vec<Forced>,
    /// Splits that the catalog has lost.
    pub(super) splits: Vec<TabletRecovery>,
    /// The other groups that have no leader or are splitting. They may need a later round.
    pub(super) unsettled: Vec<GroupId>,
    /// The tablets of which no replica can start.
    pub(super) unusable: Vec<TabletId>,
}

/// The survivors' replicas of one group.
struct Survivors<'a> {
    group: GroupId,
    reports: &'a Reports,
}

impl<'a> Survivors<'a> {
    fn replicas(&self) -> impl Iterator<Item = (NodeId, &'a ReplicaReport)> {
        let (group, nodes) = (self.group, self.reports.iter());
        nodes.filter_map(move |(node, replicas)| Some((*node, replicas.get(&group)?)))
    }

    /// INV-61: the greatest log has every entry that any usable survivor knows to be committed. An unusable one
    /// is returned only if there is no other.
    fn best(&self) -> Option<(NodeId, &'a ReplicaReport)> {
        let with_log = self.replicas().filter(|(_, replica)| replica.last.is_some());
        with_log.max_by_key(|(node, replica)| (!replica.is_unusable, replica.last, replica.is_running, Reverse(*node)))
    }

    fn has_leader(&self) -> bool {
        self.replicas().any(|(_, replica)| replica.leads)
    }

    /// True if the survivors can elect a leader by themselves. `recorded` stands in for an unknown membership.
    fn has_majority(&self, recorded: &[NodeId]) -> bool {
        let best = self.best().map(|(_, replica)| replica);
        let would_vote = |node: &&NodeId| {
            let is_able =
                |replica: &ReplicaReport| !replica.is_unusable && replica.floor <= best.and_then(|best| best.last);
            let replicas = self.reports.get(node);
            replicas.is_some_and(|replicas| replicas.get(&self.group).is_none_or(is_able))
        };
        let is_majority = |voters: &BTreeSet<NodeId>| voters.iter().filter(would_vote).count() > voters.len() / 2;
        self.has_leader()
            || match best.filter(|best| !best.configurations.is_empty()) {
                Some(best) => best.configurations.iter().all(is_majority),
                None => is_majority(&recorded.iter().copied().collect()),
            }
    }

    fn forced_on(&self, node: NodeId) -> Forced {
        let term = self.replicas().map(|(_, replica)| replica.term).max().unwrap_or(0);
        Forced {
            group: self.group,
            node,
            term: term + FORCED_TERM_GAP,
            // A founder that was down starts its log by itself, with the membership alone.
            is_empty: self
                .best()
                .and_then(|(_, best)| best.last)
                .is_none_or(|last| last.index == 0),
        }
    }

    fn retirement(&self) -> Option<&'a Operation> {
        self.replicas().find_map(|(_, replica)| replica.retirement.as_ref())
    }
}

pub(super) fn plan(view: &CatalogView, reports: &Reports) -> Plan {
    let of = |group: GroupId| Survivors { group, reports };
    let mut plan = Plan::default();
    let catalog = of(GroupId::CATALOG);
    match catalog.best() {
        Some((node, _)) if !catalog.has_majority(&[]) => plan.forced.push(catalog.forced_on(node)),
        _ if !catalog.has_leader() => plan.unsettled.push(GroupId::CATALOG),
        _ => {}
    }
    // A parent whose survivor has missed the retirement is the only copy of its descendants' rows.
    let mut replaced: BTreeSet<TabletId> = BTreeSet::new();
    for parent in view.retired.values() {
        let survivors = of(parent.id.group());
        if let Some((node, _)) = survivors.best().filter(|(_, best)| !best.is_unusable)
            && let Some(descendants) = view.descendants(parent.id)
            && descendants.iter().all(|tablet| of(tablet.group()).best().is_none())
            && survivors.retirement().is_none()
            && !survivors.has_majority(&parent.replicas)
        {
            plan.forced.push(survivors.forced_on(node));
            replaced.extend(descendants);
        }
    }
    for record in view.tablets.values().filter(|record| !replaced.contains(&record.id)) {
        let survivors = of(record.id.group());
        let is_splitting = matches!(record.operation, Some(Operation::Split { .. }));
        let lost_split = survivors.retirement().filter(|_| !is_splitting).cloned();
        let tablet = record.id;
        plan.splits
            .extend(lost_split.map(|split| TabletRecovery::RestoreSplit { tablet, split }));
        match forced_node(view, record, &survivors) {
            Some(node) => plan.forced.push(survivors.forced_on(node)),
            None if survivors.best().is_some_and(|(_, best)| best.is_unusable) => plan.unusable.push(tablet),
            None if is_splitting || !survivors.has_leader() => plan.unsettled.push(tablet.group()),
            None => {}
        }
    }
    plan
}

/// The node from which the tablet must continue, if it cannot elect a leader.
fn forced_node(view: &CatalogView, record: &TabletRecord, survivors: &Survivors<'_>) -> Option<NodeId> {
    let has_majority = survivors.has_majority(&record.replicas);
    if let Some((node, best)) = survivors.best() {
        // Without a usable replica, the files of all must be kept for a repair by hand.
        return (!has_majority && !best.is_unusable).then_some(node);
    }
    let reports = survivors.reports;
    let is_coming = match record.origin {
        Origin::Founded => has_majority,
        Origin::Split(parent) => view.retired.get(&parent).is_some_and(|parent| {
            let group = parent.id.group();
            let source = Survivors { group, reports };
            let can_retire = source.retirement().is_some() || source.has_majority(&parent.replicas);
            // A child that runs without a log has given up on its parent.
            let will_clone = |(node, replica): (NodeId, &ReplicaReport)| {
                let has_started = survivors.replicas().any(|(at, child)| at == node && child.is_running);
                replica.last.is_some() && record.is_on(node) && !has_started
            };
            can_retire && source.replicas().any(will_clone)
        }),
        Origin::Moved => false,
    };
    // A repeated run finds the node of the first one in the record.
    let spread = reports.keys().cycle().nth(record.id.0 as usize % reports.len().max(1));
    let node = record
        .replicas
        .iter()
        .find(|node| reports.contains_key(node))
        .or(spread);
    node.copied().filter(|_| !is_coming)
}
