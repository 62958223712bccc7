//! Lists and cancels the requests that run in a region.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use std::time::Duration;
use tidemark_proto::v1;

/// A read, scan, aggregate or write stream that a client has open.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunningRequest {
    /// For [`Admin::cancel_request`].
    pub id: String,
    /// Such as `Data.Scan`.
    pub method: String,
    /// Empty until the request has named one.
    pub table: String,
    /// As in grants. Without TLS it is `anonymous@` and the caller's IP address.
    pub principal: String,
    /// The caller's address and port.
    pub address: String,
    /// How long it has run.
    pub elapsed: Duration,
}

/// The result of [`Admin::list_requests`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestList {
    /// The oldest first, and at most 1,000 of each node.
    pub requests: Vec<RunningRequest>,
    /// How many newer requests are not listed.
    pub omitted: u64,
    /// The nodes that did not respond. Their requests are not listed.
    pub silent_nodes: Vec<u64>,
}

impl Admin {
    /// Lists the running requests of all nodes. An unpinned handle uses the first region.
    pub async fn list_requests(&self) -> Result<RequestList> {
        let list = |t: Target, r| async move { Ok(t.cluster().list_requests(t.request(r)).await?.into_inner()) };
        let request = v1::ListRequestsRequest {};
        let response = self.pinned().execute(Idempotency::ReadOnly, request, list).await?;
        let requests = response.requests.into_iter().map(|wire| RunningRequest {
            id: wire.id,
            method: wire.method,
            table: wire.table,
            principal: wire.principal,
            address: wire.address,
            elapsed: Duration::from_millis(wire.elapsed_ms),
        });
        Ok(RequestList {
            requests: requests.collect(),
            omitted: response.omitted,
            silent_nodes: response.silent_nodes,
        })
    }

    /// Ends a request, whose caller gets `REQUEST_CANCELLED`. Fails with `OBJECT_NOT_FOUND` if it has ended.
    pub async fn cancel_request(&self, id: &str) -> Result<()> {
        let request = v1::CancelRequestRequest { id: id.to_owned() };
        let cancel = |t: Target, r| async move { Ok(t.cluster().cancel_request(t.request(r)).await?.into_inner()) };
        self.pinned().execute(Idempotency::Idempotent, request, cancel).await?;
        Ok(())
    }
}
