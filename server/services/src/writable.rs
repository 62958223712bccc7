//! Decides whether a load balancer should send a table's writes to this node. It uses only this node's memory.

use crate::context::ServiceContext;
use tidemark_base::{CopyState, CopyUse, Error, ErrorKind, Reason, ReplicationMode, Result, WriteKind};
use tidemark_catalog::{CatalogView, TableRecord};

/// Succeeds if this region takes the table's writes of this kind now. A region that takes conditional writes takes all.
///
/// The caller is not authenticated, so the error for an unknown table (`NOT_FOUND`) suggests no other names.
pub fn check(context: &ServiceContext, table: &str, kind: WriteKind) -> Result<()> {
    let view = context.catalog.view();
    let unknown = || Error::new(ErrorKind::NotFound, Reason::TableNotFound, "there is no such table");
    let record = view.table(table).ok_or_else(unknown)?;
    check_role(record, &view, kind)?;
    context.replicator.check_writer(record, kind)?;
    context.admission.check_disk()?;
    context.check_clock()?;
    // The tablets learn of a promotion after the catalog.
    let replicas = view
        .tablets_of(record.id)
        .filter_map(|tablet| context.tablets.get(tablet.id));
    for tablet in replicas.filter(|tablet| tablet.is_leader()) {
        if !tablet.schema().is_some_and(|schema| schema.allows(kind)) {
            return refuse(Reason::WritesFenced, "the tablets do not take these writes yet");
        }
        // A tablet also stops at the `max-rpo` of a protected table.
        let _admitted = context.replicator.check_tablet_writer(&tablet, kind)?;
    }
    Ok(())
}

fn check_role(table: &TableRecord, view: &CatalogView, kind: WriteKind) -> Result<()> {
    let state = table.state(view.region);
    if state == CopyState::RolledBack {
        return refuse(Reason::LinkBroken, "this region was rolled back and needs a resync");
    }
    let Some(ownership) = table.owner() else { return Ok(()) };
    let (owner, is_owner) = (&ownership.owner_name, ownership.owner == view.region);
    // A load balancer's clients read where they write, so it avoids a copy that would only tolerate their puts.
    let is_suitable = if is_owner {
        state.allows(CopyUse::Write(ownership.mode, WriteKind::Conditional))
    } else {
        state.allows(CopyUse::Read) || ownership.mode.restricts(kind)
    };
    if !is_suitable {
        return refuse(Reason::SyncPending, "this region's copy is incomplete");
    }
    match (is_owner, ownership.mode, &ownership.switchover) {
        _ if !ownership.mode.restricts(kind) => Ok(()),
        (false, ReplicationMode::ActivePassive, _) => refuse(Reason::NotPrimary, &format!("the owner is {owner}")),
        (false, ReplicationMode::ActiveActive, _) => refuse(Reason::NotHome, &format!("the owner is {owner}")),
        (true, _, Some(switchover)) => refuse(Reason::WritesFenced, &format!("switching over to {}", switchover.to)),
        (true, _, None) => Ok(()),
    }
}

fn refuse(reason: Reason, message: &str) -> Result<()> {
    Err(Error::new(ErrorKind::Unavailable, reason, message.to_owned()))
}
