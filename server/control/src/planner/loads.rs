//! Counts of replicas and preferred leaders per node, as they will be when all moves have finished.

use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{NodeId, TableId, TabletId};
use tidemark_catalog::{CatalogView, TabletChange, TabletRecord};

/// A count per node, for each table and over all tables.
#[derive(Default)]
pub(super) struct Counts {
    by_table: BTreeMap<(TableId, NodeId), i64>,
    total: BTreeMap<NodeId, i64>,
}

impl Counts {
    /// The node's count for the table, then over all tables. Each table is a separate workload, so it ranks first.
    pub(super) fn rank(&self, table: TableId, node: NodeId) -> (i64, i64) {
        let of_table = self.by_table.get(&(table, node)).copied().unwrap_or(0);
        (of_table, self.total.get(&node).copied().unwrap_or(0))
    }

    /// How much moving one unit evens out the counts; `None` if it does not.
    ///
    /// Such a move lowers the sum of the squared counts of the table, or keeps it and lowers that of the totals. These
    /// sums cannot fall for ever, so balancing ends and never moves back and forth.
    pub(super) fn gain(&self, table: TableId, from: NodeId, to: NodeId) -> Option<(i64, i64)> {
        let (from, to) = (self.rank(table, from), self.rank(table, to));
        Some((from.0 - to.0, from.1 - to.1)).filter(|difference| *difference > (1, 1))
    }

    fn add(&mut self, table: TableId, nodes: &[NodeId], count: i64) {
        for node in nodes {
            *self.by_table.entry((table, *node)).or_default() += count;
            *self.total.entry(*node).or_default() += count;
        }
    }
}

/// The projected loads of all nodes.
#[derive(Default)]
pub(super) struct Loads {
    pub(super) replicas: Counts,
    pub(super) leaders: Counts,
    incoming: BTreeMap<NodeId, usize>,
    /// The tablets with an operation, or with a command in this round.
    busy: BTreeSet<TabletId>,
}

impl Loads {
    pub(super) fn of(view: &CatalogView) -> Loads {
        let mut loads = Loads::default();
        for tablet in view.tablets.values() {
            loads.add(tablet.table, tablet.target(), 1);
            loads.add_incoming(tablet, tablet.target());
            loads.busy.extend(tablet.operation.as_ref().map(|_| tablet.id));
        }
        loads
    }

    /// The replicas that the node is receiving.
    pub(super) fn incoming(&self, node: NodeId) -> usize {
        self.incoming.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn is_busy(&self, tablet: &TabletRecord) -> bool {
        self.busy.contains(&tablet.id)
    }

    /// Accounts for a planned change.
    pub(super) fn apply(&mut self, tablet: &TabletRecord, change: &TabletChange) {
        self.busy.insert(tablet.id);
        match change {
            TabletChange::Move(target) => {
                self.add(tablet.table, tablet.target(), -1);
                self.add(tablet.table, target, 1);
                self.add_incoming(tablet, target);
            }
            TabletChange::PreferLeader(node) => {
                self.leaders.add(tablet.table, &tablet.replicas[..1], -1);
                self.leaders.add(tablet.table, &[*node], 1);
            }
            _ => {}
        }
    }

    fn add(&mut self, table: TableId, replicas: &[NodeId], count: i64) {
        self.replicas.add(table, replicas, count);
        self.leaders.add(table, replicas.get(..1).unwrap_or_default(), count);
    }

    fn add_incoming(&mut self, tablet: &TabletRecord, target: &[NodeId]) {
        for node in target.iter().filter(|node| !tablet.replicas.contains(node)) {
            *self.incoming.entry(*node).or_default() += 1;
        }
    }
}
