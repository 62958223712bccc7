//! Registers this node in the catalog at startup.

use crate::health::status::NodeStatus;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Reason;
use tidemark_catalog::{Catalog, Command};
use tidemark_runtime::{CancellationToken, RngSource};
use tidemark_services::{NodeClients, NodeIdentity};
use tracing::info;

/// Delay between registration attempts.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Bootstraps the catalog if it is new, and registers this node. This happens at every start, because the address, zone
/// or version may have changed. Retries until it succeeds or the node id turns out to belong to another incarnation.
/// The node is not ready until it has registered.
pub(crate) async fn register(
    status: Arc<NodeStatus>,
    catalog: Catalog,
    peers: Arc<NodeClients>,
    identity: NodeIdentity,
    rng_source: RngSource,
    shutdown: CancellationToken,
) {
    let settings = status.settings();
    loop {
        let step = async {
            // Only seeds bootstrap. A node that joins later sees the catalog after it has registered.
            if settings.seeds.contains_key(&settings.node) && catalog.view().cluster_id.is_none() {
                let cluster_id = format!("{:016x}{:016x}", rng_source.next_u64(), rng_source.next_u64());
                catalog.execute(Command::Bootstrap { cluster_id }).await?;
            }
            catalog
                .execute(Command::RegisterNode {
                    id: settings.node,
                    address: settings.advertise.clone(),
                    zone: settings.raw.node.zone.clone(),
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    now_ms: status.now_ms(),
                    incarnation: identity.incarnation.clone(),
                })
                .await
        };
        match step.await {
            Ok(_) => {
                status.set_registered();
                info!(node = settings.node.0, "registered in the catalog");
                return;
            }
            Err(e) if e.reason() == Reason::NodeIdInUse => return peers.note_rejection(&e),
            Err(e) => tracing::debug!(error = %e, "cannot register yet"),
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
    }
}
