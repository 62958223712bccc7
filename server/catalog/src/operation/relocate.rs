//! The `ConfirmMove` and `Detach` commands: the two ways out for a cluster whose nodes have changed address.

use super::change_ownership::{store, take_over};
use super::create_table::new_history;
use crate::command::CommandOutput;
use crate::record::NodeRecord;
use crate::request_id::RequestId;
use crate::state::{CatalogState, Outcome};

/// Confirms the registered address of every node.
pub(crate) fn confirm(state: &mut CatalogState) -> Outcome {
    let mut changed = false;
    for node in state.view.nodes.values_mut().filter(|node| node.is_moved()) {
        node.confirmed_address = Some(node.address.clone());
        changed = true;
    }
    let output = CommandOutput::Done;
    Outcome { changed, output }
}

/// Turns the cluster into a new one that keeps its tables but has no peers.
pub(crate) fn detach(state: &mut CatalogState, cluster_id: &str, request: RequestId) -> Outcome {
    let view = &mut state.view;
    // In a copy, a node that has not registered yet still has the address of the original's node.
    if view.nodes.values().any(NodeRecord::is_moved) {
        for node in view.nodes.values_mut().filter(|node| !node.is_moved()) {
            (node.address, node.confirmed_address) = (String::new(), None);
        }
    }
    for table in view.tables.values_mut().filter(|table| table.sync.is_some()) {
        table.links.clear();
        table.regions.clear();
        table.gaps.clear();
        table.sync = None;
        table.revision += 1;
    }
    for table in view.tables.values_mut() {
        table.history = new_history(request, cluster_id, table.id);
        let here = (view.region, &view.region_name[..]);
        if let Some(Ok(mut next)) = table.ownership.as_ref().map(|ours| take_over(ours, here)) {
            next.former_owners.clear();
            next.witness = None;
            store(table, next);
            table.protection = Default::default();
        }
    }
    view.peers.clear();
    view.founding_id = view.catalog_id().map(str::to_owned);
    view.cluster_id = Some(cluster_id.to_owned());
    confirm(state);
    Outcome::changed(CommandOutput::Done)
}
