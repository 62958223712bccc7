//! Keeps a copy of the region's disks off the links (INV-45).
//!
//! A copy has the original's cluster ID, but not its addresses. A node therefore uses links only at its *confirmed
//! address*. The test needs no other node, so it holds from a copy's first instant. A node at its confirmed address
//! confirms the moves of the others, so a rolling change of addresses needs no operator. In a copy, no node is at its
//! confirmed address.

use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_catalog::{Catalog, CatalogView, Command, NodeRecord};

/// Delay after a failed confirmation.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The operator's choices when no node is at its confirmed address.
pub(crate) const MOVE_ACTION: &str = "if the cluster has moved and no longer runs at its old addresses: tidemark \
    cluster confirm-move; if this is a copy: tidemark cluster detach";

/// This node and the address that it advertises.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) node: NodeId,
    pub(crate) address: String,
}

impl Location {
    /// Fails with `MOVE_UNCONFIRMED` unless this node is at its confirmed address.
    pub(crate) fn check(&self, view: &CatalogView) -> Result<()> {
        let (node, region, address) = (self.node, &view.region_name, &self.address);
        let error = |message| Error::new(ErrorKind::FailedPrecondition, Reason::MoveUnconfirmed, message);
        match view.nodes.get(&node) {
            Some(record) if record.is_confirmed_at(address) => Ok(()),
            Some(_) => Err(error(format!(
                "{node} of region {region} has changed address to {address} and may belong to a copy of the cluster"
            ))
            .action(MOVE_ACTION)),
            None => Err(error(format!("{node} of region {region} has not registered yet")).action("retry")),
        }
    }

    /// Confirms the moves of other nodes whenever this one is at its confirmed address. Returns when the catalog stops.
    pub(crate) async fn confirm_moves(&self, catalog: &Catalog) {
        let mut changes = catalog.watch();
        loop {
            let view = catalog.view();
            if view.nodes.values().any(NodeRecord::is_moved) && self.check(&view).is_ok() {
                match catalog.execute(Command::ConfirmMove).await {
                    Ok(_) => tracing::info!("confirmed the new address of another node"),
                    Err(error) => tracing::debug!(%error, "cannot confirm a node's new address yet"),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
