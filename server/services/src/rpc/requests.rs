//! `ListRequests` and `CancelRequest`. Each node knows the requests that it has received from clients.

use crate::context::ServiceContext;
use crate::rpc::call::Call;
use crate::rpc::errors::from_status;
use crate::rpc::forward::forwarded_request;
use futures::future::join_all;
use std::cmp::Reverse;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_proto::v1;

/// The requests that one node lists.
const LISTED_MAX: usize = 1_000;
/// How long the other nodes are waited for.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The requests of all nodes that respond, oldest first.
pub async fn list(context: &ServiceContext, call: &Call) -> v1::ListRequestsResponse {
    let mut all = list_own(context);
    let view = context.catalog.view();
    let others = view
        .nodes
        .keys()
        .filter(|node| **node != context.identity.node && !call.forwarded);
    let timeout = NODE_TIMEOUT.min(call.remaining() / 2);
    let ask = |node: &NodeId| {
        let node = *node;
        let asking = async move {
            let request = forwarded_request(context, v1::ListRequestsRequest {}, timeout);
            context.nodes.cluster(node).ok()?.list_requests(request).await.ok()
        };
        async move { (node, tokio::time::timeout(timeout, asking).await.ok().flatten()) }
    };
    for (node, response) in join_all(others.map(ask).collect::<Vec<_>>()).await {
        match response.map(tonic::Response::into_inner) {
            Some(listed) => {
                all.requests.extend(listed.requests);
                all.omitted += listed.omitted;
            }
            None => all.silent_nodes.push(node.0),
        }
    }
    all.requests.sort_by_key(|request| Reverse(request.elapsed_ms));
    all
}

fn list_own(context: &ServiceContext) -> v1::ListRequestsResponse {
    let (oldest, count) = context.admission.running.oldest(LISTED_MAX);
    let now = context.clock.monotonic();
    let requests = oldest.iter().map(|(number, running)| v1::RunningRequest {
        id: format!("{}-{number:x}", context.identity.node.0),
        method: running.method.to_owned(),
        table: running.table.get().cloned().unwrap_or_default(),
        principal: running.principal.clone(),
        address: running.address.map(|address| address.to_string()).unwrap_or_default(),
        elapsed_ms: now.saturating_sub(running.started_at).as_millis() as u64,
    });
    v1::ListRequestsResponse {
        requests: requests.collect(),
        omitted: (count - oldest.len()) as u64,
        silent_nodes: Vec::new(),
    }
}

/// Cancels a listed request on its node. Fails with `OBJECT_NOT_FOUND` if it has ended.
pub async fn cancel(
    context: &ServiceContext,
    call: &Call,
    request: v1::CancelRequestRequest,
) -> Result<v1::CancelRequestResponse> {
    let parts = request.id.split_once('-');
    let id = parts.and_then(|(node, number)| Some((NodeId(node.parse().ok()?), u64::from_str_radix(number, 16).ok()?)));
    match id.filter(|(node, _)| context.catalog.view().nodes.contains_key(node)) {
        Some((node, _)) if node != context.identity.node && !call.forwarded => {
            let request = forwarded_request(context, request, call.remaining());
            let response = context.nodes.cluster(node)?.cancel_request(request).await;
            Ok(response.map_err(|status| from_status(&status).error)?.into_inner())
        }
        Some((node, number)) if node == context.identity.node && context.admission.running.cancel(number) => {
            Ok(v1::CancelRequestResponse {})
        }
        _ => {
            let message = format!("no request {:.40?} is running in this region", request.id);
            Err(Error::new(ErrorKind::NotFound, Reason::ObjectNotFound, message)
                .action("it may have ended; list the others: tidemark request list"))
        }
    }
}
