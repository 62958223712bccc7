//! The `ChangeNode` command: drains, reactivates and removes nodes, and records their liveness.

use crate::command::CommandOutput;
use crate::record::NodeRecord;
use crate::state::{CatalogState, Outcome};
use crate::topology::{NodeChange, NodeLiveness, NodeState, TabletRecord};
use crate::view::CatalogView;
use std::collections::BTreeSet;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};

/// Changes or removes the node's record. Decommissioning or removing a removed node has no effect.
pub(crate) fn apply(state: &mut CatalogState, id: NodeId, change: NodeChange) -> Result<Outcome> {
    let view = &mut state.view;
    let is_leaving = matches!(
        change,
        NodeChange::Remove | NodeChange::SetState(NodeState::Decommissioning)
    );
    if is_leaving && view.removed.contains(&id) {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    // A seed that never started has no record, but tables cannot be created without it.
    if is_leaving && state.seeds.contains(&id) && !view.nodes.contains_key(&id) {
        view.removed.insert(id);
        return Ok(Outcome::changed(CommandOutput::Done));
    }
    let old = view.node_or_error(id)?;
    let mut record = old.clone();
    match change {
        NodeChange::SetLiveness(liveness) => record.liveness = liveness,
        NodeChange::SetReplicasMax(replicas) => record.replicas_max = Some(replicas),
        NodeChange::SetState(wanted) => {
            if old.is_active() && wanted != NodeState::Active {
                check_may_leave(view, id)?;
            }
            record.state = wanted;
        }
        NodeChange::Remove => {
            if old.state != NodeState::Decommissioning || view.tablets_on(id).next().is_some() {
                let message = format!("{id} is not being decommissioned, or still has replicas");
                return Err(Error::new(
                    ErrorKind::FailedPrecondition,
                    Reason::OperationOutdated,
                    message,
                ));
            }
            view.nodes.remove(&id);
            view.removed.insert(id);
            return Ok(Outcome::changed(CommandOutput::Done));
        }
    }
    let changed = *old != record;
    view.nodes.insert(id, record);
    let output = CommandOutput::Done;
    Ok(Outcome { changed, output })
}

/// Fails unless every replica of the node can move elsewhere without losing a quorum or a zone.
pub fn check_may_leave(view: &CatalogView, id: NodeId) -> Result<()> {
    let stays = |node: &&NodeRecord| node.id != id && node.is_active() && node.liveness != NodeLiveness::Dead;
    let staying: Vec<&NodeRecord> = view.nodes.values().filter(stays).collect();
    let zones: BTreeSet<&str> = staying.iter().map(|node| &node.zone[..]).collect();
    let reject = |reason, message: String, action: String| {
        let error = Error::new(ErrorKind::FailedPrecondition, reason, message);
        Err(error.object(id.to_string()).action(action))
    };
    let no_place = |message: String| {
        let zone = view.nodes.get(&id).map_or("", |node| &node.zone);
        let action = format!("first add a node: tidemarkd --data-dir DIR --zone {zone} --join ADDRESS");
        reject(Reason::LimitReached, message, action)
    };
    if staying.is_empty() {
        return no_place(format!("{id} is the last active node"));
    }
    for tablet in view.tablets_on(id) {
        let (count, live) = (tablet.target().len(), live_replicas(view, tablet));
        if live <= tablet.replicas.len() / 2 {
            let message = format!(
                "{} has only {live} of {} replicas running",
                tablet.id,
                tablet.replicas.len()
            );
            let action = "start the missing nodes; if they are lost for good, see: tidemark cluster recover --help";
            return reject(Reason::NoQuorum, message, action.to_owned());
        }
        if staying.len() < count {
            let left = staying.len();
            return no_place(format!(
                "{} needs {count} nodes, but only {left} would remain",
                tablet.id
            ));
        }
        if zones.len() < view.zones(tablet.target()) {
            return no_place(format!("{} would have two replicas in one zone", tablet.id));
        }
    }
    Ok(())
}

fn live_replicas(view: &CatalogView, tablet: &TabletRecord) -> usize {
    let nodes = tablet.replicas.iter().filter_map(|node| view.nodes.get(node));
    nodes.filter(|node| node.liveness == NodeLiveness::Live).count()
}
