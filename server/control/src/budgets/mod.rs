//! Outage budgets: how long a node, a peer or a reader of changes may be away at the current rate of writes.
//!
//! Three logs keep the writes for whoever is absent, and all three draw on the node's spare disk space:
//!
//! | Absent | Log | Its limit | Beyond the limit |
//! |---|---|---|---|
//! | Node | Raft log | a quarter of the spare space; enforced by consensus | snapshots |
//! | Peer | Feed | the link's backlog budget; enforced by replication | a resync |
//! | Reader | Change log | half of the spare space; decided here (INV-157) | a gap |
//!
//! `measure` reads the tablets, `estimate` is the pure arithmetic, and `rate` averages a counter.

mod estimate;
mod measure;
mod rate;
#[cfg(test)]
mod tests;

pub use measure::{BudgetMonitor, NodeLimits, limit_change_logs};

use crate::region::Observations;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::NodeId;

/// Who may be away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Absentee {
    /// Another node of the region, which afterwards catches up from the Raft log.
    Node,
    /// A peer region of a table, before its link expires.
    Peer,
    /// A reader of a table's changes, before it gets a gap.
    Reader,
}

impl Absentee {
    /// The stable name.
    pub fn name(self) -> &'static str {
        match self {
            Absentee::Node => "node",
            Absentee::Peer => "peer",
            Absentee::Reader => "reader",
        }
    }

    /// The inverse of [`Absentee::name`].
    pub fn named(name: &str) -> Option<Absentee> {
        let all = [Absentee::Node, Absentee::Peer, Absentee::Reader];
        all.into_iter().find(|absentee| absentee.name() == name)
    }
}

/// The length of an outage that one node's disk and memory cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutageBudget {
    /// Who may be away.
    pub absentee: Absentee,
    /// The table of a peer or a reader; empty for a node.
    pub table: String,
    /// For how long, in whole seconds.
    pub time: Duration,
    /// The time that a setting asks for, if one does.
    pub wanted: Option<Duration>,
    /// `time` is less than `wanted`, and not merely during a brief burst of writes.
    pub is_short: bool,
}

/// The outage budgets of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeBudgets {
    /// The short budgets come first, and then the others by their time. A budget is missing if nothing is written.
    pub outages: Vec<OutageBudget>,
    /// The age to which the node's change logs must be trimmed. It is set while the logs exceed their share of the
    /// node's disk.
    pub changes_age_max: Option<Duration>,
}

/// A budget of the region, which is that of the node with the least.
#[derive(Clone, Copy, Debug)]
pub struct RegionBudget<'a> {
    /// The node with the least budget.
    pub node: NodeId,
    /// The budget of `node`.
    pub budget: &'a OutageBudget,
}

/// The budgets of the region, ordered by absentee and table. Only nodes that respond count.
pub fn of_region(observed: &Observations) -> Vec<RegionBudget<'_>> {
    let mut least: BTreeMap<(Absentee, &str), RegionBudget<'_>> = BTreeMap::new();
    for node in observed.nodes.keys().copied() {
        let Some(pong) = observed.pong(node) else { continue };
        for budget in &pong.health.budgets.outages {
            let found = RegionBudget { node, budget };
            let known = least.entry((budget.absentee, &budget.table)).or_insert(found);
            if budget.urgency() < known.budget.urgency() {
                *known = found;
            }
        }
    }
    least.into_values().collect()
}

impl OutageBudget {
    /// The most urgent budget has the smallest key.
    fn urgency(&self) -> impl Ord + use<> {
        (!self.is_short, self.time)
    }
}
