//! Both sides of the `Join` RPC, by which a node registers through any node of a region.

use crate::context::ServiceContext;
use crate::rpc::call::{CLUSTER_ID, OTHER_CLUSTER};
use crate::rpc::channel::{channel, request_with_timeout};
use crate::rpc::errors::{deadline_exceeded, from_status};
use futures::stream::{FuturesUnordered, StreamExt};
use std::net::SocketAddr;
use std::time::Duration;
use tidemark_base::{ClusterVersion, VersionRange};
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_catalog::{CatalogView, Command, CommandOutput};
use tidemark_proto::Dialer;
use tidemark_proto::internal::internode_client::InternodeClient;
pub use tidemark_proto::internal::{JoinRequest, JoinResponse};
use tidemark_proto::v1::{self, cluster_client::ClusterClient};

/// Timeout of one request. Longer than that of a catalog command, so that the catalog's error arrives.
const TIMEOUT: Duration = Duration::from_secs(12);
/// How long a starting node waits to learn which cluster its contacts belong to.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends one request to the node at `address`.
pub async fn send(dialer: &Dialer, address: &str, request: JoinRequest) -> Result<JoinResponse> {
    let mut client = InternodeClient::new(channel(dialer, address)?);
    let response = tokio::time::timeout(TIMEOUT, client.join(request_with_timeout(request, TIMEOUT))).await;
    let response = response.map_err(|_| deadline_exceeded(TIMEOUT))?;
    Ok(response.map_err(|status| from_status(&status).error)?.into_inner())
}

/// Fails with `CATALOG_MISMATCH` if some of `addresses` respond, and all of those belong to another cluster than
/// `cluster_id` (INV-171).
pub async fn check_contacts(dialer: &Dialer, addresses: &[&String], cluster_id: &str) -> Result<()> {
    let probe = |address: &String| {
        let channel = channel(dialer, address);
        async move {
            let mut request = request_with_timeout(v1::ProbeRequest::default(), CONTACT_TIMEOUT);
            request.metadata_mut().insert(CLUSTER_ID, cluster_id.parse().ok()?);
            let mut client = ClusterClient::new(channel.ok()?);
            tokio::time::timeout(CONTACT_TIMEOUT, client.probe(request)).await.ok()
        }
    };
    let mut responses = FuturesUnordered::from_iter(addresses.iter().copied().map(probe));
    let mut is_foreign = false;
    while let Some(response) = responses.next().await {
        match response {
            Some(Ok(_)) => return Ok(()),
            Some(Err(status)) => is_foreign |= from_status(&status).error.object_name() == OTHER_CLUSTER,
            None => {}
        }
    }
    if !is_foreign {
        return Ok(());
    }
    let message = "the nodes at the addresses in node.join belong to another region than this data directory";
    let action = "if this node has founded a region by mistake, export what was written to it, and start it with an \
                  empty data directory; otherwise correct node.join";
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::CatalogMismatch, message).action(action))
}

/// Registers the sender in the catalog.
pub(super) async fn serve(context: &ServiceContext, request: JoinRequest) -> Result<JoinResponse> {
    // INV-45: until a node of a copy has registered, the catalog would take a new node for one of the original's.
    context.check_registered()?;
    let (identity, view) = (&context.identity, context.catalog.view());
    let mut response = JoinResponse {
        cluster: identity.cluster.clone(),
        region_name: identity.region_name.clone(),
        region: identity.region.0.into(),
        catalog_id: view.catalog_id().unwrap_or_default().to_owned(),
        node: request.node,
    };
    check_region(&request, &response)?;
    check_address(context, &view, &request).await?;
    let (id, is_restart) = (NodeId(request.node), request.is_restart);
    let supported = VersionRange {
        oldest: ClusterVersion(request.oldest_cluster_version),
        newest: ClusterVersion(request.newest_cluster_version),
    };
    let JoinRequest {
        address,
        zone,
        version,
        incarnation,
        ..
    } = request;
    let command = if is_restart {
        Command::RegisterNode {
            id,
            address,
            zone,
            version,
            supported,
            now_ms: context.clock.now_ms(),
            incarnation,
        }
    } else {
        Command::JoinNode {
            id,
            address,
            zone,
            version,
            supported,
            incarnation,
        }
    };
    if let CommandOutput::Node(node) = context.catalog.execute(command).await? {
        tracing::info!(%node, "a node has joined");
        response.node = node.0;
    }
    Ok(response)
}

fn check_region(request: &JoinRequest, here: &JoinResponse) -> Result<()> {
    let names = [
        (&request.cluster, &here.cluster),
        (&request.region_name, &here.region_name),
        (&request.catalog_id, &here.catalog_id),
    ];
    let names_match = names.iter().all(|(wanted, own)| wanted.is_empty() || wanted == own);
    if names_match && [0, here.region].contains(&request.region) {
        return Ok(());
    }
    let message = format!(
        "this address belongs to cluster {:?}, region {:?} (ID {}), which is not the one that the node expects",
        here.cluster, here.region_name, here.region
    );
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::WrongCluster, message)
        .action("correct node.join, or the [region] settings"))
}

/// Rejects an address at which the others would not reach the sender, and a copy of a running node (INV-45).
async fn check_address(context: &ServiceContext, view: &CatalogView, request: &JoinRequest) -> Result<()> {
    let (own, address) = (&context.identity, &request.address);
    let reject = |why: String| {
        let error = Error::invalid(Reason::RequestInvalid, format!("the node advertises {address}, {why}"));
        Err(error.action("set --listen or listen.advertise to an address at which the other nodes reach it"))
    };
    if request.is_restart {
        if request.node == own.node.0 && *address != own.address {
            return reject(format!("but {} is running at {}", own.node, own.address));
        }
        return context.nodes.check_sender(NodeId(request.node), address);
    }
    if is_local(address) && !is_local(&own.address) {
        return reject(format!("which {} at {} cannot reach", own.node, own.address));
    }
    for other in view.nodes.values().filter(|other| other.address == *address) {
        let is_other = other.incarnation != request.incarnation;
        if is_other && (other.id == own.node || context.nodes.ping(other.id).await.is_ok()) {
            return reject(format!("where {} is running", other.id));
        }
    }
    Ok(())
}

/// True if the address leads to the machine that dials it.
fn is_local(address: &str) -> bool {
    let is_local = |address: SocketAddr| address.ip().is_loopback() || address.ip().is_unspecified();
    address.starts_with("localhost:") || address.parse().is_ok_and(is_local)
}
