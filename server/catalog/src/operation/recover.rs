//! The `Recover` command: records an unsafe recovery, after nodes were lost together with a majority of some groups.

use crate::command::CommandOutput;
use crate::copy::Gap;
use crate::limits::REPLICAS;
use crate::record::{RolledBack, TableRecord};
use crate::recovery::{Recovery, TabletRecovery};
use crate::state::{CatalogState, Outcome};
use crate::topology::{Operation, Origin};
use crate::view::CatalogView;
use tidemark_base::{NodeId, TabletId};

/// How far a catalog that has lost entries advances its counters, past any value that those entries can have used.
const COUNTER_GAP: u64 = 100_000;

/// Applies the recovery. Tablets that no longer exist are skipped.
pub(crate) fn apply(state: &mut CatalogState, recovery: &Recovery) -> Outcome {
    let view = &mut state.view;
    view.needs_redundancy |= view.nodes.len() >= REPLICAS;
    for node in &recovery.lost {
        view.nodes.remove(node);
        view.removed.insert(*node);
    }
    if recovery.catalog {
        // INV-61: tablets, peers and clients may have seen the lost entries.
        view.revision += COUNTER_GAP;
        view.next_tablet += COUNTER_GAP;
        state.next_table += COUNTER_GAP;
        for table in view.tables.values_mut() {
            table.revision += COUNTER_GAP;
            mark_rolled_back(table);
        }
    }
    for change in &recovery.tablets {
        match change {
            TabletRecovery::Continue { tablet, node } => continue_on(view, *tablet, *node),
            TabletRecovery::RestoreSplit { tablet, split } => {
                if let Some(record) = view.tablets.get_mut(tablet) {
                    record.revision += 1;
                    record.operation = Some(split.clone());
                }
            }
        }
    }
    Outcome::changed(CommandOutput::Done)
}

fn continue_on(view: &mut CatalogView, id: TabletId, node: NodeId) {
    if let Some(descendants) = view.descendants(id) {
        view.tablets.retain(|id, _| !descendants.contains(id));
        view.retired.retain(|id, _| !descendants.contains(id));
        view.tablets.extend(view.retired.remove_entry(&id));
    }
    let Some(record) = view.tablets.get_mut(&id) else {
        return;
    };
    record.revision += 1;
    (record.replicas, record.origin) = (vec![node], Origin::Moved);
    // The tablet may be retired already.
    record
        .operation
        .take_if(|operation| !matches!(operation, Operation::Split { .. }));
    if let Some(table) = view.tables.get_mut(&record.table) {
        mark_rolled_back(table);
    }
}

/// INV-61: the links are blocked before the tablet runs again. A peer could not detect every loss by itself.
fn mark_rolled_back(table: &mut TableRecord) {
    table.timeline.end();
    for (peer, link) in &mut table.links {
        // If the peer was rolled back too, each region lacks data of the other.
        link.rolled_back.get_or_insert(RolledBack::Here);
        table.gaps.insert(peer.clone(), Gap::RolledBack);
        table.revision += 1;
    }
}
