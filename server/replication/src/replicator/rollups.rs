//! Links each rollup with the peers of its source (INV-180).
//!
//! This is background work instead of a step of `enable`, because the source can get its link from a command in any
//! of its regions, and the rollup can be defined before or after that.

use super::{Inner, Replicator};
use crate::link::admin::LinkOptions;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};
use tidemark_catalog::CatalogView;
use tidemark_runtime::{Tasks, next_tick};

const INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed attempt, which usually needs an operator or the return of a region.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A link that a rollup lacks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MissingLink {
    rollup: String,
    peer: String,
}

pub(super) fn spawn(inner: &Arc<Inner>, tasks: &Tasks) {
    let work = link_rollups(Arc::downgrade(inner));
    let stop = inner.stop.clone();
    tasks.spawn("rollup-links", async move {
        stop.run_until_cancelled(work).await;
    });
}

async fn link_rollups(inner: Weak<Inner>) {
    let mut retry_at = BTreeMap::new();
    while let Some(inner) = inner.upgrade() {
        let clock = inner.clock.clone();
        if inner.catalog.group().leadership().is_leader() {
            Replicator { inner }.add_missing_links(&mut retry_at).await;
        } else {
            drop(inner);
        }
        next_tick(&clock, INTERVAL).await;
    }
}

impl Replicator {
    /// Attempts each missing link that is not in `retry_at`, which has the monotonic times of the next attempts.
    async fn add_missing_links(&self, retry_at: &mut BTreeMap<MissingLink, Duration>) {
        let clock = &self.inner.clock;
        retry_at.retain(|_, at| *at > clock.monotonic());
        let missing = missing_links(&self.inner.catalog.view());
        for link in missing {
            if retry_at.contains_key(&link) {
                continue;
            }
            let MissingLink { rollup, peer } = &link;
            match Box::pin(self.link_rollup(rollup, peer)).await {
                Ok(()) => tracing::info!(rollup, peer, "the rollup is replicated like its source"),
                Err(error) => {
                    tracing::warn!(rollup, peer, %error, "cannot replicate the rollup like its source");
                    retry_at.insert(link, clock.monotonic() + RETRY_DELAY);
                }
            }
        }
    }

    /// Creates the rollup in the peer. A table that has its name there is left alone, because no operator has asked
    /// for a link with that table (INV-179).
    async fn link_rollup(&self, rollup: &str, peer: &str) -> Result<()> {
        let options = LinkOptions::default();
        if !self.plan_enable(rollup, peer, options).await?.created_at_peer {
            let message = format!("{peer} already has a table {rollup}");
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::TableExists, message);
            return Err(error.action(format!(
                "to link both: tidemark replication enable {rollup} --peer {peer}"
            )));
        }
        self.enable_with(rollup, peer, options).await.map(drop)
    }
}

/// The links that the rollups which this region computes lack.
fn missing_links(view: &CatalogView) -> Vec<MissingLink> {
    let mut missing = Vec::new();
    // Until then, a rollup cannot have the mark that keeps it local.
    if view.version < ClusterVersion::SAFE_DEFAULTS {
        return missing;
    }
    for table in view.tables.values().filter(|table| !table.is_local) {
        let Ok(Some(tables)) = view.rollup_here(table) else {
            continue;
        };
        for (peer, link) in &tables.source.links {
            // A link that an operator has removed stays removed, or the rollup could never be dropped.
            let was_linked = table.links.contains_key(peer) || table.regions.contains_key(peer);
            if link.carries_schema() && !was_linked {
                missing.push(MissingLink {
                    rollup: table.name.clone(),
                    peer: peer.clone(),
                });
            }
        }
    }
    missing
}
