//! Bootstrap of the catalog's Raft group: chooses its initial voters and ensures that a region has only one catalog.
//!
//! ```text
//! a seed with an empty log requests the catalog's voters from all other seeds, concurrently:
//!     a seed reports voters           -> join that catalog, as a non-seed node does
//!     a seed is loading its catalog   -> retry
//!     a majority of seeds report none -> initialize the group; all seeds may, with the same voters, and the first wins
//!     fewer respond                   -> retry
//! ```
//! Without this check, adding entries to `seeds` could create a second catalog: bootstrapping needs a majority of the
//! seeds, and that majority may be new. An unreachable seed may be the one that has the catalog. A new region must be
//! able to start without it, so bootstrap does not wait for it. Instead, every node that knows the catalog rejects Raft
//! messages from another catalog's voters, and the rejected node exits.
//!
//! A minority could not elect a leader anyway, but it must not initialize the group either. A new node that was briefly
//! partitioned would record itself as a voter in its log, and the region it should join would reject it permanently.

use crate::forward::CatalogForward;
use crate::machine::Published;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_consensus::{Group, MessageKind};

/// Delay between two polls of the seeds. The last seed to start reaches the others on its first poll, so this does not
/// delay a new region.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// This node's knowledge of the catalog's voters.
pub(crate) struct Voters {
    group: Group,
    published: Arc<Published>,
    /// The voters reported by another node; used until this node follows the catalog itself.
    reported: OnceLock<BTreeSet<NodeId>>,
}

impl Voters {
    pub(crate) fn new(group: Group, published: Arc<Published>) -> Voters {
        Voters {
            group,
            published,
            reported: OnceLock::new(),
        }
    }

    /// The voters; empty until this node learns of a bootstrapped catalog. The set never changes, so it cannot be
    /// stale.
    pub(crate) fn current(&self) -> BTreeSet<NodeId> {
        if self.published.view().cluster_id.is_some() {
            return self.group.status().voters.into_iter().collect();
        }
        self.reported.get().cloned().unwrap_or_default()
    }

    /// Rejects (`CATALOG_MISMATCH`) a voter-only message from a node that is not a voter.
    pub(crate) fn check_sender(&self, from: NodeId, kind: MessageKind) -> Result<()> {
        // Learners send this message too.
        if kind == MessageKind::Wake {
            return Ok(());
        }
        let voters = self.current();
        if voters.is_empty() || voters.contains(&from) {
            return Ok(());
        }
        let names: Vec<String> = voters.iter().map(NodeId::to_string).collect();
        let message = format!(
            "{from} has bootstrapped a second catalog; this region already has one, on {}",
            names.join(", ")
        );
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::CatalogMismatch, message)
            .object(from.to_string())
            .action(
                "start it with an empty data directory while those nodes are up, and use a new node.id if its own is \
                 then rejected",
            ))
    }

    /// Polls the other seeds once. Returns true if there is a catalog to join or this node has initialized the group.
    async fn poll_seeds(&self, node: NodeId, seeds: &BTreeSet<NodeId>, forward: &dyn CatalogForward) -> bool {
        let others = seeds.iter().filter(|seed| **seed != node);
        let mut responses: FuturesUnordered<_> = others.map(|seed| forward.voters_at(*seed)).collect();
        // Counts this node.
        let mut without_catalog = 1;
        let mut loading = false;
        while let Some(response) = responses.next().await {
            match response {
                Ok(voters) if voters.is_empty() => without_catalog += 1,
                Ok(voters) => {
                    tracing::info!(?voters, "the region has a catalog; joining it");
                    // This is the only writer.
                    let _ = self.reported.set(voters);
                    return true;
                }
                Err(error) if error.reason() == Reason::CatalogLoading => loading = true,
                Err(error) => tracing::debug!(%error, "cannot fetch the catalog's voters from a seed"),
            }
        }
        if loading || without_catalog <= seeds.len() / 2 {
            return false;
        }
        if let Err(error) = self.group.initialize(seeds.clone()).await {
            tracing::warn!(%error, "cannot initialize the catalog's group from this node");
        }
        true
    }
}

/// Runs on a seed with an empty log: polls the other seeds until it can join or bootstrap, or the catalog is dropped.
pub(crate) async fn bootstrap_or_join(
    voters: Weak<Voters>,
    node: NodeId,
    seeds: BTreeSet<NodeId>,
    forward: Arc<dyn CatalogForward>,
) {
    while let Some(voters) = voters.upgrade() {
        // This node may have registered in the meantime and already follow the catalog.
        if !voters.current().is_empty() || voters.poll_seeds(node, &seeds, &*forward).await {
            return;
        }
        drop(voters);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
