//! [`CatalogForward`], the RPC interface through which the catalog reaches other nodes without depending on gRPC.

use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use tidemark_base::{NodeId, Result};

/// RPCs to the catalog on another node. Implementations must time out on their own.
pub trait CatalogForward: Send + Sync {
    /// Sends an encoded command to [`crate::Catalog::handle_forwarded`] on `leader` and returns the encoded response.
    /// Fails with `UNKNOWN_OUTCOME` if the command may have arrived.
    fn propose_at(&self, leader: NodeId, command: Bytes) -> BoxFuture<'static, Result<Bytes>>;

    /// Fetches [`crate::Catalog::voters`] from a node: empty if that node knows no catalog, an error if it is
    /// unreachable or still loading its catalog (`CATALOG_LOADING`). Never called in a single-node region.
    fn voters_at(&self, _node: NodeId) -> BoxFuture<'static, Result<BTreeSet<NodeId>>> {
        Box::pin(std::future::ready(Ok(BTreeSet::new())))
    }

    /// True once another node has shown that this one's ID belongs to an existing region, but not to this process.
    fn is_rejected(&self) -> bool {
        false
    }
}
