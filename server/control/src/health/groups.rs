//! Judges each Raft group: who leads it, and which of its voters are healthy.
//!
//! A leader's own report is not enough. A quiescent leader does not notice that its followers have stopped, so each
//! follower's node must confirm its part.

use crate::region::{LeadingGroup, Observations};
use std::collections::BTreeMap;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::limits::REPLICAS;
use tidemark_catalog::{CatalogView, TabletRecord, replica_count};

/// Why a replica is not healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Silent,
    Stopping,
    Failed,
    Reseeding,
    Damaged,
    Partitioned,
    Behind,
}

impl Fault {
    fn can_vote(self) -> bool {
        self >= Fault::Damaged
    }

    fn describe(self, node: NodeId) -> String {
        match self {
            Fault::Silent => format!("{node} does not respond"),
            Fault::Stopping => format!("{node} is stopping"),
            Fault::Failed => format!("the replica on {node} has failed"),
            Fault::Reseeding => format!("the replica on {node} is being reseeded"),
            Fault::Damaged => format!("the replica on {node} is damaged"),
            Fault::Partitioned => format!("the leader cannot reach {node}"),
            Fault::Behind => format!("{node} is catching up"),
        }
    }
}

/// The state of one Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupHealth {
    /// The leader, if it responds and reaches a quorum.
    pub leader: Option<NodeId>,
    /// The voters.
    pub voters: Vec<NodeId>,
    /// The number of healthy replicas that it should have.
    pub wanted: usize,
    /// The size of the leader's replica.
    pub disk_bytes: u64,
    /// The voters that are not healthy, ascending.
    pub(super) faults: Vec<(NodeId, Fault)>,
}

impl GroupHealth {
    /// The number of healthy voters.
    pub fn healthy(&self) -> usize {
        self.voters.len() - self.faults.len()
    }

    /// What is wrong with the group, such as `2 of 3 replicas are healthy: n3 does not respond`; empty if nothing is.
    pub fn describe(&self) -> String {
        let state = match self.leader {
            Some(_) if self.healthy() >= self.wanted => return String::new(),
            Some(_) => "",
            None if self.has_quorum() => "no leader; ",
            None => "no quorum; ",
        };
        let counts = format!("{state}{} of {} replicas are healthy", self.healthy(), self.wanted);
        let faults = self.faults.iter().map(|(node, fault)| fault.describe(*node));
        let missing = (self.voters.len() < self.wanted).then(|| "the others have not been added yet".to_owned());
        let causes: Vec<String> = faults.chain(missing).collect();
        if causes.is_empty() {
            counts
        } else {
            format!("{counts}: {}", causes.join(", "))
        }
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.is_majority_without(|_, fault| !fault.can_vote())
    }

    /// True if a voter's disk is slow, and the other voters that acknowledge entries are no majority.
    pub(super) fn waits_for_slow_disk(&self, observed: &Observations) -> bool {
        let is_absent = |node: NodeId| {
            self.fault(node)
                .is_some_and(|fault| !fault.can_vote() || fault == Fault::Partitioned)
        };
        let timely = self
            .voters
            .iter()
            .filter(|node| !observed.is_slow(**node) && !is_absent(**node));
        self.voters.iter().any(|node| observed.is_slow(*node)) && timely.count() <= self.voters.len() / 2
    }

    /// True if it would have a quorum if the replica on `node` were healthy.
    pub(super) fn has_quorum_with(&self, node: NodeId) -> bool {
        self.is_majority_without(|faulty, fault| faulty != node && !fault.can_vote())
    }

    /// True if a majority remains without the faulty voters that `is_excluded` selects.
    fn is_majority_without(&self, is_excluded: impl Fn(NodeId, Fault) -> bool) -> bool {
        let excluded = self.faults.iter().filter(|(node, fault)| is_excluded(*node, *fault));
        self.voters.len() - excluded.count() > self.voters.len() / 2
    }

    /// True if the other voters are a majority that can commit while this one is reset.
    pub(super) fn can_spare(&self, spared: NodeId) -> bool {
        self.is_majority_without(|node, fault| node == spared || fault != Fault::Damaged)
    }

    pub(super) fn fault(&self, node: NodeId) -> Option<Fault> {
        let found = self.faults.iter().find(|(faulty, _)| *faulty == node);
        found.map(|(_, fault)| *fault)
    }
}

/// The state of all Raft groups of a region.
#[derive(Clone, Debug)]
pub struct Groups {
    /// The catalog's group.
    pub catalog: GroupHealth,
    /// The tablets, retired ones excepted.
    pub tablets: BTreeMap<TabletId, GroupHealth>,
    pub(super) replication_factor: usize,
}

impl Groups {
    /// Judges the catalog and every tablet of `view`.
    pub fn of(view: &CatalogView, observed: &Observations) -> Groups {
        let active = view.nodes.values().filter(|node| node.is_active()).count();
        let replication_factor = if view.needs_redundancy {
            REPLICAS
        } else {
            replica_count(active)
        };
        let leaders = observed.leaders();
        let tablet = |record: &TabletRecord| {
            let claim = leaders.get(&record.id).copied();
            let voters = tablet_voters(record, claim.map(|(_, led)| led));
            let wanted = replication_factor.max(record.replicas.len());
            (record.id, judge(observed, record.id.group(), claim, voters, wanted))
        };
        let pongs = || {
            let nodes = observed.nodes.iter();
            nodes.filter_map(|(node, seen)| Some((*node, &seen.pong.as_ref()?.health)))
        };
        let claims = pongs().filter_map(|(node, health)| Some((node, health.catalog_leading.as_ref()?)));
        let claim = claims.max_by_key(|(_, led)| led.term);
        let latest = pongs().max_by_key(|(_, health)| health.catalog_revision);
        let known = latest.map(|(_, health)| &health.catalog_voters[..]).unwrap_or_default();
        let voters = claim.map_or(known, |(_, led)| &led.voters);
        Groups {
            catalog: judge(observed, GroupId::CATALOG, claim, voters, replication_factor),
            tablets: view.tablets.values().map(tablet).collect(),
            replication_factor,
        }
    }
}

/// The leader's voters, because the record lags behind a move. A joint configuration still needs the old ones.
fn tablet_voters<'a>(record: &'a TabletRecord, led: Option<&'a LeadingGroup>) -> &'a [NodeId] {
    let settled = 1..=record.replicas.len().max(record.target().len());
    let voters = led.map(|led| &led.voters[..]);
    voters
        .filter(|voters| settled.contains(&voters.len()))
        .unwrap_or(&record.replicas)
}

fn judge(
    observed: &Observations,
    group: GroupId,
    claim: Option<(NodeId, &LeadingGroup)>,
    voters: &[NodeId],
    wanted: usize,
) -> GroupHealth {
    let is_leaderless = |node| {
        observed
            .pong(node)
            .is_none_or(|pong| pong.health.leaderless.contains(&group))
    };
    let claim = claim.filter(|(leader, led)| !led.caught_up.is_empty() && !is_leaderless(*leader));
    let as_follower = |node: NodeId| {
        let (leader, led) = claim?;
        if observed.pong(leader)?.health.unreachable.contains(&node) {
            Some(Fault::Partitioned)
        } else {
            (is_leaderless(node) || !led.caught_up.contains(&node)).then_some(Fault::Behind)
        }
    };
    let fault = |node: &NodeId| Some((*node, own_fault(observed, group, *node).or_else(|| as_follower(*node))?));
    let mut health = GroupHealth {
        leader: None,
        voters: voters.to_vec(),
        wanted: wanted.max(voters.len()),
        disk_bytes: claim.map_or(0, |(_, led)| led.disk_bytes),
        faults: voters.iter().filter_map(fault).collect(),
    };
    health.faults.sort_unstable();
    // A replica that is being reseeded may not vote, but it acknowledges entries.
    let is_absent = |_, fault| matches!(fault, Fault::Silent | Fault::Failed | Fault::Partitioned);
    let leader = claim.filter(|_| health.is_majority_without(is_absent));
    health.leader = leader.map(|(leader, _)| leader);
    health
}

/// The fault that a replica's own node reports, or reveals by its silence.
fn own_fault(observed: &Observations, group: GroupId, node: NodeId) -> Option<Fault> {
    let (Some(pong), tablet) = (observed.pong(node), TabletId(group.0)) else {
        return Some(Fault::Silent);
    };
    let faults = [
        (pong.health.stopping, Fault::Stopping),
        (!pong.health.disk_error.is_empty(), Fault::Failed),
        (pong.health.failed.contains_key(&group), Fault::Failed),
        (pong.catching_up.contains(&tablet), Fault::Reseeding),
        (pong.damaged.contains(&tablet), Fault::Damaged),
    ];
    faults.into_iter().find(|(has, _)| *has).map(|(_, fault)| fault)
}
