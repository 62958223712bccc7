//! Names the responsible peer region in errors that replication causes. A tablet knows its peers only by ID.

use crate::context::ServiceContext;
use tidemark_base::{Error, Reason};
use tidemark_tablet::Tablet;

/// Adds the peers that caused an error of the local replica, and the matching next step. Other errors are unchanged.
pub(crate) fn name_peers(context: &ServiceContext, tablet: &Tablet, error: Error) -> Error {
    if error.reason() == Reason::BackfillPending {
        return name_regions(context, tablet, &error);
    }
    let relevant = error.reason() == Reason::RangeTombstonesFull;
    let Some(schema) = tablet.schema().filter(|_| relevant) else {
        return error;
    };
    let (state, descriptor) = (tablet.replication_state(), tablet.descriptor());
    let peers = state.peers_holding_gc(&schema, &descriptor.range);
    let effect = "garbage collection keeps them until replication catches up with";
    let view = context.catalog.view();
    let names: Vec<String> = peers.iter().map(|peer| view.peer_name(*peer)).collect();
    let Some(first) = names.first() else { return error };
    let table = &descriptor.table_name;
    let message = format!("{}; {effect} peer {}", error.message(), names.join(" and peer "));
    let action = format!(
        "restore replication (tidemark replication status {table}); if {first} is lost for good: tidemark replication \
         disable {table} --peer {first} --local-only"
    );
    reworded(&error, message, action)
}

/// Replaces the region ID in a `BACKFILL_PENDING` error by the peer's name.
fn name_regions(context: &ServiceContext, tablet: &Tablet, error: &Error) -> Error {
    let view = context.catalog.view();
    let (mut message, mut action) = (error.message().to_owned(), error.next_action().to_owned());
    for peer in tablet.schema().iter().flat_map(|schema| &schema.peers) {
        let name = view.peer_name(*peer);
        message = message.replace(&format!(" in {peer} "), &format!(" in region {name} "));
        action = action.replace(&format!(" in {peer}:"), &format!(" in region {name}:"));
    }
    reworded(error, message, action)
}

fn reworded(error: &Error, message: String, action: String) -> Error {
    let named = Error::new(error.kind(), error.reason(), message)
        .object(error.object_name())
        .action(action);
    match error.delay() {
        Some(delay) => named.retry_after(delay),
        None => named,
    }
}
