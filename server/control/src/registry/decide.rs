//! The registry's decision for one tablet, as a pure function of the catalog and of what the node has.

use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{CatalogView, Origin, TabletRecord};

/// What a node has of a tablet.
#[derive(Clone, Debug, Default)]
pub(super) struct Local {
    pub(super) node: NodeId,
    pub(super) is_running: bool,
    /// The node has a log, a vote or a tombstone of the tablet.
    pub(super) has_state: bool,
    /// The replica runs, but has stopped with an error.
    pub(super) has_failed: bool,
    /// The replica is damaged, and its reseed has begun.
    pub(super) is_discarding: bool,
    /// Only a tombstone is left of the replica.
    pub(super) is_vacated: bool,
}

/// What the registry does with a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Opens or creates it.
    Start,
    /// Stops and starts it.
    Reopen,
    /// Replaces it by a tombstone, so that it next starts empty.
    Discard,
    /// Deletes it except for a tombstone.
    Vacate,
    /// Deletes it and its tombstone.
    Destroy,
    /// Waits for a catalog barrier. The view may predate the move that brought the replica here, or its removal.
    ConfirmView,
}

impl Action {
    pub(super) fn frees_space(self) -> bool {
        matches!(self, Action::Vacate | Action::Destroy)
    }
}

/// The record of a tablet that should run somewhere.
pub(super) fn record(view: &CatalogView, id: TabletId) -> Option<&TabletRecord> {
    view.tablets.get(&id).or_else(|| view.retired.get(&id))
}

/// The next action, if any. `is_current` means that this process has completed a catalog barrier.
pub(super) fn decide(view: &CatalogView, is_current: bool, id: TabletId, local: &Local) -> Option<Action> {
    let Some(record) = record(view, id) else {
        // A tablet that is merely absent from a stale view may be newer than the view.
        return view.is_dropped(id).then_some(Action::Destroy);
    };
    if !record.is_on(local.node) {
        // INV-96: an unsafe recovery is under way, and may have planned to continue from this former replica.
        if has_lost_majority(view, record) {
            return None;
        }
        let action = if is_current {
            Action::Vacate
        } else {
            Action::ConfirmView
        };
        return (!local.is_vacated).then_some(action);
    }
    if local.is_discarding {
        return Some(Action::Discard);
    }
    if !local.is_running {
        // INV-94: a replica that was deleted looks like one that is new. A child has its parent's rows, which local
        // reads need without a quorum.
        let is_certain = is_current || local.has_state || matches!(record.origin, Origin::Split(_));
        return Some(if is_certain { Action::Start } else { Action::ConfirmView });
    }
    local.has_failed.then_some(Action::Reopen)
}

fn has_lost_majority(view: &CatalogView, record: &TabletRecord) -> bool {
    let remaining = record.replicas.iter().filter(|node| !view.removed.contains(node));
    remaining.count() <= record.replicas.len() / 2
}

/// INV-56: only a tablet's original replicas initialize its group, and only once. Two empty replacements would
/// otherwise be a majority of a second, empty group.
pub(super) fn is_founder(record: &TabletRecord, node: NodeId, has_state: bool) -> bool {
    record.origin == Origin::Founded && record.replicas.contains(&node) && !has_state
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{RegionId, RowRange, TableId};
    use tidemark_catalog::Operation;

    const ID: TabletId = TabletId(2);

    /// A tablet on nodes 1, 2 and 3 whose last two replicas are moving to 4 and 5, after an attempt at 6.
    fn moving() -> TabletRecord {
        let operation = Operation::Move {
            target: [1, 4, 5].map(NodeId).into(),
            abandoned: vec![NodeId(6)],
        };
        TabletRecord {
            operation: Some(operation),
            ..TabletRecord::new(ID, TableId(1), RowRange::all(), [1, 2, 3].map(NodeId).into())
        }
    }

    #[test]
    fn a_replica_runs_on_every_host_and_leaves_only_on_a_current_view() {
        let mut view = CatalogView::empty("east", RegionId(1));
        let on = |node| Local {
            node: NodeId(node),
            has_state: true,
            ..Local::default()
        };
        assert_eq!(decide(&view, true, ID, &on(1)), None, "it is newer than the view");
        view.tablets.insert(ID, moving());
        for node in 1..=6 {
            assert_eq!(decide(&view, false, ID, &on(node)), Some(Action::Start));
        }
        assert_eq!(decide(&view, false, ID, &on(7)), Some(Action::ConfirmView));
        assert_eq!(decide(&view, true, ID, &on(7)), Some(Action::Vacate));
        let vacated = |node| Local {
            is_vacated: true,
            ..on(node)
        };
        assert_eq!(decide(&view, true, ID, &vacated(7)), None);
        assert_eq!(decide(&view, true, ID, &vacated(4)), Some(Action::Start));
    }

    /// INV-94.
    #[test]
    fn a_replica_is_created_only_on_a_current_view() {
        let mut view = CatalogView::empty("east", RegionId(1));
        view.tablets.insert(ID, moving());
        for node in [1, 4].map(NodeId) {
            let nothing = Local {
                node,
                ..Local::default()
            };
            assert_eq!(decide(&view, false, ID, &nothing), Some(Action::ConfirmView));
            assert_eq!(decide(&view, true, ID, &nothing), Some(Action::Start));
        }
    }

    /// INV-96.
    #[test]
    fn a_former_replica_is_kept_while_its_tablet_awaits_a_recovery() {
        let mut view = CatalogView::empty("east", RegionId(1));
        view.tablets.insert(ID, moving());
        let former = Local {
            node: NodeId(7),
            ..Local::default()
        };
        view.removed.insert(NodeId(1));
        assert_eq!(decide(&view, true, ID, &former), Some(Action::Vacate));
        view.removed.insert(NodeId(2));
        assert_eq!(decide(&view, true, ID, &former), None);
    }

    /// INV-56.
    #[test]
    fn replacements_and_wiped_replicas_found_no_group() {
        let founders = |record: &TabletRecord, has_state| -> Vec<u64> {
            (1..=6)
                .filter(|node| is_founder(record, NodeId(*node), has_state))
                .collect()
        };
        assert_eq!(founders(&moving(), false), [1, 2, 3]);
        assert!(founders(&moving(), true).is_empty());
        for origin in [Origin::Moved, Origin::Split(TabletId(9))] {
            assert!(founders(&TabletRecord { origin, ..moving() }, false).is_empty());
        }
    }
}
