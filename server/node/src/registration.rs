//! Registers this node in the catalog at startup, and reacts to the removal of nodes.

use crate::health::status::NodeStatus;
use crate::settings::Settings;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{NodeId, Reason};
use tidemark_catalog::{Catalog, Command, LeaderCache};
use tidemark_runtime::{CancellationToken, RngSource};
use tidemark_services::internode::join::{self, JoinRequest};
use tidemark_services::{NodeClients, NodeIdentity};
use tracing::{debug, info, warn};

/// Delay between registration attempts.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Delay before each round of registering through other nodes.
const CONTACT_DELAY: Duration = Duration::from_secs(2);
/// The node logs a warning once in this many rounds of registering through other nodes.
const WARN_ROUNDS: u64 = 15;

/// Bootstraps the catalog if it is new, and registers this node. This happens at every start, because the address, zone
/// or version may have changed. Retries until it succeeds or the region rejects the node permanently. The node is not
/// ready until it has registered.
pub(crate) async fn register(
    status: Arc<NodeStatus>,
    catalog: Catalog,
    peers: Arc<NodeClients>,
    identity: NodeIdentity,
    rng_source: RngSource,
    shutdown: CancellationToken,
) {
    let settings = status.settings();
    let step = || async {
        // Only seeds bootstrap. A node that joins later sees the catalog after it has registered.
        if settings.is_seed() && catalog.id().is_none() {
            let cluster_id = format!("{:016x}{:016x}", rng_source.next_u64(), rng_source.next_u64());
            catalog.execute(Command::Bootstrap { cluster_id }).await?;
        }
        let command = Command::RegisterNode {
            id: settings.node,
            address: settings.advertise.clone(),
            zone: settings.raw.node.zone.clone(),
            version: identity.version.clone(),
            supported: tidemark_runtime::release::supported(),
            now_ms: status.now_ms(),
            incarnation: identity.incarnation.clone(),
        };
        catalog.execute(command).await?;
        let node = settings.node;
        let replicas = settings.memory.replicas.min(crate::open_files::replicas_max());
        if catalog
            .view()
            .nodes
            .get(&node)
            .is_none_or(|own| own.replicas_max != Some(replicas))
        {
            let change = tidemark_catalog::NodeChange::SetReplicasMax(replicas);
            catalog.execute(Command::ChangeNode { node, change }).await?;
        }
        Ok::<(), tidemark_base::Error>(())
    };
    let directly = async {
        while let Err(error) = step().await {
            if [Reason::NodeIdInUse, Reason::NodeRemoved].contains(&error.reason()) {
                return peers.note_rejection(&error);
            }
            if error.reason() == Reason::VersionUnsupported {
                return peers.version_gate().refuse(&error);
            }
            debug!(%error, "cannot register yet");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let others = settings.raw.node.join.iter().filter(|it| **it != settings.advertise);
        let cluster_id = catalog.view().cluster_id.clone().unwrap_or_default();
        // INV-171: the node stops if the nodes in `node.join` belong to another cluster than its data directory.
        if let Err(error) = join::check_contacts(peers.dialer(), &Vec::from_iter(others), &cluster_id).await {
            return peers.note_rejection(&error);
        }
        status.set_registered();
        info!(node = settings.node.0, "registered in the catalog");
    };
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = directly => {}
        () = register_through_contacts(settings, &catalog, &peers, &identity) => {}
    }
}

/// Asks the nodes in the settings to register this node, and repeats the request until the caller drops the future.
///
/// Direct registration is not enough if this node has a new address, and every catalog voter that it knows was replaced
/// while it was down. Neither side can then reach the other. Once another node has registered the new address, the
/// catalog's leader reaches this node, and direct registration succeeds.
async fn register_through_contacts(
    settings: &Settings,
    catalog: &Catalog,
    peers: &NodeClients,
    identity: &NodeIdentity,
) {
    for round in 1..u64::MAX {
        tokio::time::sleep(CONTACT_DELAY).await;
        if catalog.id().is_none() && catalog.voters().is_empty() {
            continue;
        }
        let request = JoinRequest {
            catalog_id: catalog.id().unwrap_or_default(),
            is_restart: true,
            ..crate::join::request(settings, &identity.incarnation)
        };
        for address in settings.contacts() {
            match join::send(peers.dialer(), &address, request.clone()).await {
                Ok(_) => break,
                // Only a permanent rejection stops the node. `note_rejection` ignores every other error.
                Err(error) => peers.note_rejection(&error),
            }
        }
        if round.is_multiple_of(WARN_ROUNDS) {
            warn!("cannot register in the catalog; if the region is running, restart with --join and one of its nodes");
        }
    }
}

/// Forgets the nodes that the catalog has removed. Stops this node if it is among them (INV-57).
pub(crate) async fn follow_removals(
    node: NodeId,
    catalog: Catalog,
    peers: Arc<NodeClients>,
    leaders: LeaderCache,
    shutdown: CancellationToken,
) {
    let following = async {
        let mut changes = catalog.watch();
        let mut removed_count = 0;
        loop {
            let view = catalog.view();
            if let Err(removed) = view.check_not_removed(node) {
                peers.note_rejection(&removed);
            }
            if view.removed.len() != removed_count {
                removed_count = view.removed.len();
                peers.forget(&view.removed);
                view.removed.iter().for_each(|node| leaders.invalidate(*node));
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    };
    shutdown.run_until_cancelled(following).await;
}
