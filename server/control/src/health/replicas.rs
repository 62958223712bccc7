//! Checks the replicas of the catalog and the tablets: quorums, leaders, counts, zones, damage and failures.

use super::finding::{Finding, Kind, list, name_tablets, tablets_on};
use super::groups::Fault;
use super::nodes::{decommission, places, recover};
use super::{GroupHealth, Groups, Inputs};
use crate::region::Pong;
use std::collections::BTreeMap;
use tidemark_base::{GroupId, NodeId, TabletId};

const WAIT: &str = "tidemark cluster health --wait 10m";

/// The kinds for a lost quorum, a missing leader and missing replicas.
type Kinds = [Kind; 3];
const OF_CATALOG: Kinds = [
    Kind::CatalogQuorumLost,
    Kind::CatalogLeaderless,
    Kind::CatalogUnderReplicated,
];
const OF_TABLET: Kinds = [
    Kind::TabletQuorumLost,
    Kind::TabletLeaderless,
    Kind::TabletUnderReplicated,
];

pub(super) fn check(inputs: &Inputs<'_>, groups: &Groups) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(kind) = classify(&groups.catalog, OF_CATALOG) {
        let message = format!("the catalog: {}", groups.catalog.describe());
        findings.push(Finding::new(kind, "catalog", message).action(action(inputs, &groups.catalog)));
    }
    let mut by_cause: BTreeMap<_, (&GroupHealth, Vec<TabletId>)> = BTreeMap::new();
    for (id, group) in &groups.tablets {
        if let Some(kind) = classify(group, OF_TABLET) {
            let cause = (kind, group.healthy(), group.wanted, &group.faults);
            by_cause.entry(cause).or_insert((group, Vec::new())).1.push(*id);
        }
    }
    for ((kind, ..), (group, tablets)) in by_cause {
        let nodes: Vec<NodeId> = group.faults.iter().map(|(node, _)| *node).collect();
        let message = format!("{}: {}", name_tablets(&tablets), group.describe());
        let finding = Finding::new(kind, tablets_on(&nodes), message);
        findings.push(finding.action(action(inputs, group)).tablets(tablets));
    }
    for (node, seen) in &inputs.observed.nodes {
        if let Some(pong) = &seen.pong {
            findings.extend(damaged(inputs, groups, *node, pong));
            findings.extend(failed(*node, pong));
        }
    }
    findings.extend(shared_zones(inputs, groups));
    findings
}

fn classify(group: &GroupHealth, [quorum_lost, leaderless, under_replicated]: Kinds) -> Option<Kind> {
    match group.leader {
        None if group.has_quorum() => Some(leaderless),
        None => Some(quorum_lost),
        Some(_) => (group.healthy() < group.wanted).then_some(under_replicated),
    }
}

fn action(inputs: &Inputs<'_>, group: &GroupHealth) -> String {
    let with = |wanted: &[Fault]| {
        let faults = group.faults.iter().filter(|(_, fault)| wanted.contains(fault));
        list(faults.map(|(node, _)| node))
    };
    let silent = with(&[Fault::Silent]);
    let broken = with(&[
        Fault::Silent,
        Fault::Stopping,
        Fault::Failed,
        Fault::Damaged,
        Fault::Partitioned,
    ]);
    if group.leader.is_none() && !group.has_quorum() && !silent.is_empty() {
        format!(
            "start {silent} again, or list them in seeds if their addresses have changed; to read what is left: \
             tidemark export TABLE --consistency local; if the nodes are lost for good: {}",
            recover(inputs)
        )
    } else if !group.has_quorum() && group.healthy() > 0 && !with(&[Fault::Failed]).is_empty() {
        format!(
            "resolve the problem of {broken}; if their files are damaged for good: tidemark cluster recover --dry-run"
        )
    } else if !broken.is_empty() {
        format!("stop no other node, and resolve the problem of {broken}; then: {WAIT}")
    } else if inputs.view.nodes.len() < group.wanted && inputs.view.needs_redundancy {
        "add nodes until there are three: tidemarkd --data-dir DIR --zone ZONE --join ADDRESS".to_owned()
    } else if group.leader.is_none() {
        "if this persists, check the network and the logs of the replicas: tidemark cluster status --tablets".to_owned()
    } else {
        format!("stop no node until the replicas have caught up: {WAIT}")
    }
}

/// What will become of a damaged replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outlook {
    NoCopy,
    Waits,
    Heals,
}

fn damaged(inputs: &Inputs<'_>, groups: &Groups, node: NodeId, pong: &Pong) -> Vec<Finding> {
    let mut by_outlook: BTreeMap<Outlook, Vec<TabletId>> = BTreeMap::new();
    for id in &pong.damaged {
        // A split parent or a dropped tablet serves nothing.
        let Some(group) = groups.tablets.get(id) else { continue };
        let may_be_intact = |other: &NodeId| {
            let lacks_data = |pong: &Pong| pong.damaged.contains(id) || pong.catching_up.contains(id);
            *other != node
                && !inputs.view.removed.contains(other)
                && !inputs.observed.pong(*other).is_some_and(lacks_data)
        };
        let has_source = group.leader.is_some_and(|leader| group.fault(leader).is_none());
        let outlook = if !group.voters.iter().any(may_be_intact) {
            Outlook::NoCopy
        } else if has_source && group.can_spare(node) {
            Outlook::Heals
        } else {
            Outlook::Waits
        };
        by_outlook.entry(outlook).or_default().push(*id);
    }
    let describe = |(outlook, mut tablets): (Outlook, Vec<TabletId>)| {
        let (outlook, action) = match outlook {
            Outlook::Heals => (
                "it is reseeded from the leader automatically",
                format!("check the disk of {node}; then: {WAIT}"),
            ),
            Outlook::Waits => (
                "it can be reseeded only when the other replicas are healthy",
                format!("resolve the problems of the other replicas; then: {WAIT}"),
            ),
            Outlook::NoCopy => (
                "it cannot heal, because the region has no intact replica",
                "restore the table from a peer region or an export; to find it: tidemark cluster status --tablets"
                    .to_owned(),
            ),
        };
        tablets.sort_unstable();
        let message = format!(
            "{}: the replica on {node} is damaged; {outlook}",
            name_tablets(&tablets)
        );
        let finding = Finding::new(Kind::ReplicaDamaged, tablets_on(&[node]), message);
        finding.action(action).tablets(tablets)
    };
    by_outlook.into_iter().map(describe).collect()
}

fn failed(node: NodeId, pong: &Pong) -> Vec<Finding> {
    let action = if pong
        .health
        .failed
        .values()
        .any(|why| tidemark_base::version::is_about_newer_data(why))
    {
        format!("restart {node} with the newer release")
    } else {
        format!(
            "check the log of {node} and restart it, or replace it: {}",
            decommission(node)
        )
    };
    let (failed, mut findings) = (&pong.health.failed, Vec::new());
    if let Some(error) = failed.get(&GroupId::CATALOG) {
        let message = format!("the catalog: the replica on {node} has failed: {error}");
        findings.push(Finding::new(Kind::ReplicaFailed, format!("catalog on {node}"), message).action(&action));
    }
    let tablets = failed.keys().filter(|group| **group != GroupId::CATALOG);
    let tablets = tablets.map(|group| TabletId(group.0));
    let tablets: Vec<TabletId> = tablets.filter(|id| !pong.damaged.contains(id)).collect();
    if let Some(error) = tablets.first().and_then(|first| failed.get(&first.group())) {
        let message = format!("{}: the replica on {node} has failed: {error}", name_tablets(&tablets));
        let finding = Finding::new(Kind::ReplicaFailed, tablets_on(&[node]), message);
        findings.push(finding.action(action).tablets(tablets));
    }
    findings
}

fn shared_zones(inputs: &Inputs<'_>, groups: &Groups) -> Vec<Finding> {
    let (view, places, mut findings) = (inputs.view, places(inputs), Vec::new());
    let could_spread = |nodes: &[NodeId]| {
        let zones = view.zones(nodes);
        zones < nodes.len() && view.zones(&[nodes, &places].concat()) > zones
    };
    let problem = "replicas share a zone, although the region has another";
    let action = format!("they move automatically unless cluster.rebalance is off: {WAIT}");
    // More voters may be a joint configuration, and an unregistered seed has no known zone.
    let voters = &groups.catalog.voters;
    let is_settled = voters.len() == groups.replication_factor;
    if is_settled && voters.iter().all(|node| view.nodes.contains_key(node)) && could_spread(voters) {
        findings.push(Finding::new(Kind::ZoneShared, "catalog", format!("the catalog: {problem}")).action(&action));
    }
    let tablets = view.tablets.values().filter(|tablet| could_spread(tablet.target()));
    let tablets: Vec<TabletId> = tablets.map(|tablet| tablet.id).collect();
    if !tablets.is_empty() {
        let message = format!("{}: {problem}", name_tablets(&tablets));
        let finding = Finding::new(Kind::ZoneShared, tablets_on(&[]), message);
        findings.push(finding.action(action).tablets(tablets));
    }
    findings
}
