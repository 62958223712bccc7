//! Schema delivery: proposes the catalog's current schema to each tablet that this node leads.
//!
//! This is how an altered family, or an added or removed link, reaches the replicas. The schema goes through the
//! tablet's own Raft log, so all replicas switch at the same entry.

use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TableSchema;
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_runtime::{CancellationToken, SharedClock, next_tick, staggered};
use tidemark_tablet::Tablet;

/// Interval between rounds when the catalog does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long one round waits for its proposals. The next round makes those that have not had their turn.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// Delivers schemas until `shutdown`. `local_tablets` returns the replicas that currently run on this node.
pub async fn run(
    catalog: Catalog,
    local_tablets: impl Fn() -> Vec<Tablet>,
    clock: SharedClock,
    shutdown: CancellationToken,
) {
    let mut changes = catalog.watch();
    loop {
        let view = catalog.view();
        let proposals = local_tablets().into_iter().filter_map(|tablet| {
            let schema = pending_schema(&view, &tablet)?;
            Some(propose(tablet, schema))
        });
        let proposals: Vec<_> = proposals.enumerate().map(|(at, next)| staggered(at, next)).collect();
        tokio::select! {
            _ = shutdown.cancelled() => return,
            // An unresponsive tablet must not delay the others. Its proposal stays in flight.
            _ = tokio::time::timeout(ROUND_TIMEOUT, join_all(proposals)) => {}
        }
        tokio::select! {
            _ = shutdown.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
            _ = next_tick(&clock, POLL_INTERVAL) => {}
        }
    }
}

/// The catalog's schema, if this node leads the tablet and the tablet has applied only an older one.
fn pending_schema(view: &CatalogView, tablet: &Tablet) -> Option<Arc<TableSchema>> {
    let latest = view.schema(tablet.descriptor().table)?;
    let is_newer = tablet.schema().is_none_or(|applied| applied.revision < latest.revision);
    (is_newer && tablet.group().leadership().ready).then_some(latest)
}

async fn propose(tablet: Tablet, schema: Arc<TableSchema>) {
    if let Err(error) = tablet.set_schema(schema.clone()).await {
        let tablet = tablet.descriptor().tablet;
        tracing::debug!(%tablet, revision = schema.revision, %error, "schema not applied yet");
    }
}
