//! Routes requests around damaged replicas (ADR 37). A damaged leader transfers its leadership within a moment, so a
//! request that fails there waits for the successor.

use crate::context::ServiceContext;
use crate::rpc::call::Call;
use crate::rpc::forward::leader_of;
use std::time::Duration;
use tidemark_base::{Error, NodeId, Reason};
use tidemark_catalog::{NodeLiveness, TabletRecord};

/// How long a request waits for the successor before the client has to retry.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// True if the node reports its replica as damaged, or as discarded and not yet reseeded. A stalled disk is no damage.
fn is_reported(context: &ServiceContext, tablet: &TabletRecord, node: NodeId) -> bool {
    let observed = context.region.get();
    observed.is_working(node) && !observed.is_intact(node, tablet.id)
}

/// True if a live replica other than `except` is not known to be damaged.
fn has_intact_replica(context: &ServiceContext, tablet: &TabletRecord, except: NodeId) -> bool {
    let view = context.catalog.view();
    let is_live = |node| {
        view.nodes
            .get(node)
            .is_some_and(|node| node.liveness == NodeLiveness::Live)
    };
    let mut others = tablet.replicas.iter().filter(|node| **node != except);
    others.any(|node| is_live(node) && !is_reported(context, tablet, *node))
}

/// True if a read that any replica may serve should not use this node's. A diverged replica fails no read.
pub(crate) fn avoids_local(context: &ServiceContext, tablet: &TabletRecord) -> bool {
    // By pings, because a catalog without a quorum keeps listing lost nodes as live.
    let observed = context.region.get();
    let is_intact = |node: &NodeId| observed.is_intact(*node, tablet.id);
    let own = context.identity.node;
    let hangs = observed.pong(own).is_some() && !observed.is_working(own);
    (hangs || observed.is_damaged(own, tablet.id)) && tablet.replicas.iter().any(is_intact)
}

/// Handles `REPLICA_DAMAGED` from `node`. Returns once it no longer leads, and fails if that cannot or does not happen.
pub(crate) async fn await_successor(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    node: NodeId,
    error: Error,
) -> Result<(), Error> {
    if !has_intact_replica(context, tablet, node) {
        return Err(corrupt(tablet, error.message()));
    }
    let deadline = context.clock.monotonic() + TRANSFER_TIMEOUT.min(call.remaining() / 2);
    while leader_of(context, tablet.id) == Some(node) {
        if context.clock.monotonic() >= deadline {
            return Err(error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The error for a tablet that has no leader because none of its replicas can run.
pub(crate) fn all_damaged(context: &ServiceContext, tablet: &TabletRecord) -> Option<Error> {
    let all = tablet.replicas.iter().all(|node| is_reported(context, tablet, *node));
    all.then(|| corrupt(tablet, "its files are damaged or missing; the node's log names them"))
}

fn corrupt(tablet: &TabletRecord, cause: &str) -> Error {
    let action = match tablet.replicas.len() {
        1 => "restore the tablet's files, or rebuild the table from a peer region or an export",
        _ => "start the nodes that are down, if any: tidemark cluster health",
    };
    Error::corruption(Reason::DataCorrupt, format!("no intact replica is available: {cause}"))
        .object(tablet.id.to_string())
        .action(format!(
            "{action}; see docs/runbooks/disk-failed.md#no-replica-is-intact"
        ))
}
