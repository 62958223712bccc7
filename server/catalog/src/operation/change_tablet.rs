//! The `ChangeTablet` command: begins and finishes moves, reseeds and splits.

use crate::command::CommandOutput;
use crate::limits::{REPLICAS, TABLETS_MAX};
use crate::state::{CatalogState, Outcome};
use crate::topology::{Operation, Origin, TabletChange, TabletRecord};
use crate::view::CatalogView;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result, TabletId};

/// Changes the record if it still has the `revision` that the change was planned for.
pub(crate) fn apply(state: &mut CatalogState, id: TabletId, revision: u64, change: &TabletChange) -> Result<Outcome> {
    let view = &mut state.view;
    let records = match change {
        TabletChange::Forget => &view.retired,
        _ => &view.tablets,
    };
    let found = records.get(&id).filter(|record| record.revision == revision);
    let mut record = found.ok_or_else(|| outdated(id))?.clone();
    record.revision += 1;
    match (change, record.operation.clone()) {
        (TabletChange::Forget, _) => {
            view.retired.remove(&id);
            return Ok(Outcome::changed(CommandOutput::Done));
        }
        (TabletChange::Finish, Some(Operation::Split { .. })) => {
            let children = record.children().into_iter().flatten();
            view.tablets.extend(children.map(|child| (child.id, child)));
            view.tablets.remove(&id);
            view.retired.insert(id, record);
            return Ok(Outcome::changed(CommandOutput::Done));
        }
        (TabletChange::Finish, Some(Operation::Move { target, .. })) => {
            (record.replicas, record.operation) = (target, None);
            if record.origin == Origin::Founded {
                record.origin = Origin::Moved;
            }
        }
        (TabletChange::Finish, Some(Operation::Reseed { .. })) => record.operation = None,
        (TabletChange::Move(target), None | Some(Operation::Move { .. } | Operation::Reseed { .. })) => {
            record.operation = Some(begin_move(view, &record, target)?);
        }
        (TabletChange::Reseed(node), None) if record.replicas.contains(node) => {
            record.operation = Some(Operation::Reseed { node: *node });
        }
        (TabletChange::Split { at, tablets_max }, None) => {
            record.operation = Some(begin_split(view, &record, at, *tablets_max)?);
        }
        (TabletChange::PreferLeader(node), None) if record.replicas.contains(node) => {
            record.replicas.sort_by_key(|replica| replica != node);
        }
        _ => return Err(outdated(id)),
    }
    view.tablets.insert(id, record);
    Ok(Outcome::changed(CommandOutput::Done))
}

fn begin_move(view: &CatalogView, record: &TabletRecord, target: &[NodeId]) -> Result<Operation> {
    let distinct: BTreeSet<&NodeId> = target.iter().collect();
    // A node may have begun to drain since the move was planned.
    let may_host = |node: &NodeId| record.is_on(*node) || view.nodes.get(node).is_some_and(|node| node.is_active());
    if !(1..=REPLICAS).contains(&target.len()) || distinct.len() < target.len() || !target.iter().all(may_host) {
        return Err(outdated(record.id));
    }
    let is_abandoned = |node: &NodeId| !target.contains(node) && !record.replicas.contains(node);
    Ok(Operation::Move {
        target: target.to_vec(),
        abandoned: record.hosts().into_iter().filter(is_abandoned).collect(),
    })
}

fn begin_split(view: &mut CatalogView, record: &TabletRecord, at: &Bytes, limit: Option<usize>) -> Result<Operation> {
    if at.len() > ROW_BYTES_MAX || *at == record.range.start || !record.range.contains(at) {
        let message = format!(
            "the split key is too long, or is not a row after the first of {}",
            record.id
        );
        return Err(Error::invalid(Reason::RequestInvalid, message).action("use a row of 1 to 4,096 bytes"));
    }
    let count = |tablet: &TabletRecord| 1 + usize::from(matches!(tablet.operation, Some(Operation::Split { .. })));
    let in_table: usize = view.tablets_of(record.table).map(count).sum();
    let in_region: usize = view.tablets.values().map(count).sum();
    if limit.is_some_and(|limit| in_table >= limit) || in_region >= TABLETS_MAX {
        let message = format!("no further split: the table has {in_table} tablets, and the region {in_region}");
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message));
    }
    view.check_room(record.replicas.iter().copied())?;
    let (left, right) = (TabletId(view.next_tablet), TabletId(view.next_tablet + 1));
    view.next_tablet += 2;
    let at = at.clone();
    Ok(Operation::Split { at, left, right })
}

fn outdated(id: TabletId) -> Error {
    let message = format!("{id} has changed meanwhile, or is busy with another operation");
    Error::unavailable(Reason::OperationOutdated, message, Duration::from_millis(200)).object(id.to_string())
}
