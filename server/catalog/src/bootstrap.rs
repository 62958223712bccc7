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
//! able to start without it, so bootstrap does not wait for it. Instead, every request names the sender's catalog,
//! nodes reject those of another catalog, and the rejected node exits.
//!
//! A seed that lost its disk may know no other node. It therefore waits a moment before it bootstraps: the nodes of its
//! region still ping it, which reveals that its ID is in use.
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

/// This node's knowledge of the catalog's identity and voters.
pub(crate) struct Voters {
    group: Group,
    published: Arc<Published>,
    /// The voters reported by another node; used until this node follows the catalog itself.
    reported: OnceLock<BTreeSet<NodeId>>,
    /// The ID of the catalog that this node has joined, which it may not have received yet.
    joined: Option<String>,
}

impl Voters {
    pub(crate) fn new(group: Group, published: Arc<Published>, joined: Option<String>) -> Voters {
        Voters {
            group,
            published,
            reported: OnceLock::new(),
            joined,
        }
    }

    /// The voters; empty until this node learns of a bootstrapped catalog. They may be out of date.
    pub(crate) fn current(&self) -> BTreeSet<NodeId> {
        if self.published.view().cluster_id.is_some() {
            return self.group.status().voters.into_iter().collect();
        }
        self.reported.get().cloned().unwrap_or_default()
    }

    /// The ID of this node's catalog, if it knows one.
    pub(crate) fn catalog_id(&self) -> Option<String> {
        let view = self.published.view();
        self.joined.as_deref().or(view.catalog_id()).map(str::to_owned)
    }

    /// Rejects (`CATALOG_MISMATCH`) a sender that belongs to another catalog. The local voters prove nothing about a
    /// sender that names its catalog, because this node may have missed their replacement. One that does not is still
    /// bootstrapping, so it may send a voter's messages only if it is known here.
    pub(crate) fn check_sender(&self, from: NodeId, catalog_id: &str, kind: Option<MessageKind>) -> Result<()> {
        let view = self.published.view();
        let Some(own) = self.joined.as_deref().or(view.catalog_id()) else {
            return Ok(());
        };
        // Learners send `Wake` too.
        let is_harmless = kind.is_none_or(|kind| kind == MessageKind::Wake);
        let is_known = || {
            let voters = self.current();
            view.nodes.contains_key(&from) || voters.is_empty() || voters.contains(&from)
        };
        if catalog_id == own || (catalog_id.is_empty() && (is_harmless || is_known())) {
            return Ok(());
        }
        let message = format!("{from} has bootstrapped a second catalog; this region already has one");
        Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::CatalogMismatch, message)
                .object(from.to_string())
                .action(crate::REJOIN_ACTION),
        )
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
        if loading || forward.is_rejected() || without_catalog <= seeds.len() / 2 {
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
    delay: Duration,
) {
    tokio::time::sleep(delay).await;
    while let Some(voters) = voters.upgrade() {
        // This node may have registered in the meantime and already follow the catalog.
        if !voters.current().is_empty() || voters.poll_seeds(node, &seeds, &*forward).await {
            return;
        }
        drop(voters);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
