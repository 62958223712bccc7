//! Who votes on the region's catalog, and that there is only one.
//!
//! ```text
//! a seed whose log is empty asks the other seeds, all at once: who votes on the catalog?
//!     somebody knows              -> join that one, as a node does that is no seed
//!     somebody answers and does not say, because its release does not know the question
//!                                 -> found none: it may have the catalog, and then takes this node in when it registers
//!     most seeds know of none     -> found one; every seed may, with the same voters, and the first wins
//!     fewer answer                -> ask again
//! ```
//! Without the question a region that grows by new entries in `seeds` would get a second catalog: to found one takes most of the
//! seeds, and most of them may be new. A seed that does not answer may be the one that knows. A new region must start without it,
//! so it is not waited for; instead every node that knows the catalog rejects whoever speaks for another, and that one ends.
//!
//! Fewer than most could elect nobody. But a new node that is cut off for a moment would have it in its log that it is a founder, and
//! would be rejected for good by the region that it was to join.

use crate::catalog::CatalogForward;
use crate::machine::Published;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_consensus::{Group, MessageKind};

/// Between two rounds of questions. Whoever starts last finds the others there, so that a new region waits for none.
const ASK_PAUSE: Duration = Duration::from_millis(200);

/// What this node knows of the catalog's voters.
pub(crate) struct Founders {
    group: Group,
    published: Arc<Published>,
    /// As another node named them; counts until this node follows the catalog itself.
    told: OnceLock<BTreeSet<NodeId>>,
    /// Somebody did not say, which is logged once.
    unsaid: Once,
}

impl Founders {
    pub(crate) fn new(group: Group, published: Arc<Published>) -> Founders {
        Founders {
            group,
            published,
            told: OnceLock::new(),
            unsaid: Once::new(),
        }
    }

    /// The voters; none while this node has not heard of a catalog that is founded. They are never changed, so an old
    /// answer is as good as a new one.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        if self.published.view().cluster_id.is_some() {
            return self.group.status().voters.into_iter().collect();
        }
        self.told.get().cloned().unwrap_or_default()
    }

    /// Rejects (`CATALOG_MISMATCH`) a message that only a voter sends and that comes from another node.
    pub(crate) fn check_sender(&self, from: NodeId, kind: MessageKind) -> Result<()> {
        // What a follower says that need not vote.
        if kind == MessageKind::Wake {
            return Ok(());
        }
        let voters = self.voters();
        if voters.is_empty() || voters.contains(&from) {
            return Ok(());
        }
        let names: Vec<String> = voters.iter().map(NodeId::to_string).collect();
        let say = format!(
            "{from} has founded a second catalog; this region has one already, on {}",
            names.join(", ")
        );
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::CatalogMismatch, say)
            .object(from.to_string())
            .action(
                "start it with an empty data directory while those nodes are up, under a new node.id if its own is \
                 rejected then",
            ))
    }

    /// Asks the other seeds once. True if that was enough: there is a catalog to join, or it is founded.
    async fn ask(&self, node: NodeId, seeds: &BTreeSet<NodeId>, forward: &dyn CatalogForward) -> bool {
        let others = seeds.iter().filter(|seed| **seed != node);
        let mut answers: FuturesUnordered<_> = others.map(|seed| forward.voters_at(*seed)).collect();
        // This one knows of none.
        let mut without = 1;
        let mut unsaid = None;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(voters) if voters.is_empty() => without += 1,
                Ok(voters) => {
                    tracing::info!(?voters, "the region has a catalog; joining it");
                    // Nobody else sets it.
                    let _ = self.told.set(voters);
                    return true;
                }
                Err(error) if error.reason() == Reason::VotersUnsaid => unsaid = Some(error),
                Err(error) => tracing::debug!(%error, "a seed cannot be asked who votes on the catalog"),
            }
        }
        if let Some(error) = unsaid {
            self.unsaid.call_once(|| {
                tracing::warn!(
                    %error,
                    "not founding a catalog, because a seed of another release may have it; this node registers there. \
                     If the region is new, run one release of tidemarkd on all seeds"
                );
            });
            return false;
        }
        if without <= seeds.len() / 2 {
            return false;
        }
        if let Err(error) = self.group.initialize(seeds.clone()).await {
            tracing::warn!(%error, "the catalog is not founded from here");
        }
        true
    }
}

/// What a seed does whose log is empty, see the module; until it is done or the catalog is gone.
pub(crate) async fn found_or_join(
    founders: Weak<Founders>,
    node: NodeId,
    seeds: BTreeSet<NodeId>,
    forward: Arc<dyn CatalogForward>,
) {
    while let Some(founders) = founders.upgrade() {
        // It may have registered with a node that did not say, and follow the catalog by now.
        if !founders.voters().is_empty() || founders.ask(node, &seeds, &*forward).await {
            return;
        }
        drop(founders);
        tokio::time::sleep(ASK_PAUSE).await;
    }
}
