//! Decides from its header whether an internode request may be handled (INV-57).
//!
//! A node of another cluster that took over an address must not vote. Neither must a node that was removed, or one that
//! lost its data directory and with it the votes and acknowledgements that it gave under its ID, or one that
//! started from an old copy of it (INV-122).

use crate::context::ServiceContext;
use tidemark_base::ClusterVersion;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_catalog::{CatalogView, REJOIN_ACTION};
use tidemark_consensus::MessageKind;
use tidemark_proto::internal::RequestHeader;

/// Verifies that the sender and this node are the nodes that the other side expects. `catalog_message` is the kind of
/// a Raft message for the catalog's group.
pub(super) fn check(
    context: &ServiceContext,
    header: &RequestHeader,
    catalog_message: Option<MessageKind>,
) -> Result<()> {
    let (identity, view, from) = (&context.identity, context.catalog.view(), NodeId(header.from));
    if header.region != u32::from(identity.region.0) || header.cluster != identity.cluster {
        return Err(wrong_node(context, header));
    }
    // This comes before the check of the receiver: every node that the sender knows may have been replaced.
    if header.catalog_id.is_empty() || view.catalog_id() == Some(&header.catalog_id) {
        view.check_not_removed(from)?;
        let known = view.nodes.get(&from);
        known.map_or(Ok(()), |record| record.check_incarnation(&header.from_incarnation))?;
    }
    if header.to != identity.node.0 {
        return Err(wrong_node(context, header));
    }
    if !header.to_incarnation.is_empty() && header.to_incarnation != identity.incarnation {
        note_lost_directory(context, &view, header);
        let message = format!("this {} is not the incarnation that {from} expects", identity.node);
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::WrongNode, message).action(REJOIN_ACTION));
    }
    context
        .catalog
        .check_sender(from, &header.catalog_id, catalog_message)?;
    context.nodes.check_sender(from, &header.from_address)?;
    check_generations(context, &view, header)?;
    // INV-119. The error has another reason, because it is this node that must exit, not the sender.
    let admitted = context
        .nodes
        .version_gate()
        .admit(ClusterVersion(header.cluster_version));
    admitted.map_err(|error| Error::new(ErrorKind::Unavailable, Reason::ReplicaStopped, error.message()))?;
    // INV-96: the sender may have a newer catalog, and be the only other survivor.
    if !view.nodes.contains_key(&from) && view.catalog_id() == Some(&header.catalog_id) {
        context.nodes.note_unlisted(from, &header.from_address);
    }
    Ok(())
}

/// INV-122. The sender comes first, so that a node of a copied cluster cannot stop an original.
fn check_generations(context: &ServiceContext, view: &CatalogView, header: &RequestHeader) -> Result<()> {
    let (generations, sender) = (context.nodes.generations(), view.nodes.get(&NodeId(header.from)));
    if let Some(record) = sender {
        generations.check_sender(header, &record.incarnation)?;
    }
    generations.check_receiver(header).map_err(|error| {
        context.nodes.note_rejection(&error);
        // The sender gets another reason, because it is this node that must exit.
        Error::new(ErrorKind::Unavailable, Reason::ReplicaStopped, error.message())
    })
}

/// Stops this node if it is a seed that lost its directory, and is about to found a region next to its old one. Once it
/// has tables or other nodes, the sender is more likely left over from a region that was rebuilt.
fn note_lost_directory(context: &ServiceContext, view: &CatalogView, header: &RequestHeader) {
    let (node, from, address) = (context.identity.node, header.from, &header.from_address);
    let is_joining = view.cluster_id.is_none() && context.catalog.id().is_some();
    if is_joining || !view.tables.is_empty() || view.nodes.keys().any(|other| *other != node) {
        return;
    }
    let message = format!(
        "{node} is registered with another data directory in the region of n{from}, which runs at {address}, so this \
         node must not start a new region"
    );
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::NodeIdInUse, message);
    let action = format!("mount the original directory if it is intact; otherwise, {REJOIN_ACTION}");
    context.nodes.note_rejection(&error.action(action));
}

fn wrong_node(context: &ServiceContext, header: &RequestHeader) -> Error {
    let identity = &context.identity;
    let message = format!(
        "this is {} of cluster {:?}, region {}; the message is from n{} to n{} of cluster {:?}, region {}",
        identity.node, identity.cluster, identity.region.0, header.from, header.to, header.cluster, header.region
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::WrongNode, message)
        .action("check region.id and the seed addresses: two nodes share an address, or the settings mix two clusters")
}
