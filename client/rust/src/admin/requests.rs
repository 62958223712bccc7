//! Lists and cancels the requests that run in a region.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_proto::v1;

impl Admin {
    /// Lists the running requests of all nodes. An unpinned handle uses the first region.
    pub async fn list_requests(&self) -> Result<v1::ListRequestsResponse> {
        let list = |t: Target, r| async move { Ok(t.cluster().list_requests(t.request(r)).await?.into_inner()) };
        let request = v1::ListRequestsRequest {};
        self.pinned().execute(Idempotency::ReadOnly, request, list).await
    }

    /// Ends a request, whose caller gets `REQUEST_CANCELLED`. Fails with `OBJECT_NOT_FOUND` if it has ended.
    pub async fn cancel_request(&self, id: &str) -> Result<()> {
        let request = v1::CancelRequestRequest { id: id.to_owned() };
        let cancel = |t: Target, r| async move { Ok(t.cluster().cancel_request(t.request(r)).await?.into_inner()) };
        self.pinned().execute(Idempotency::Idempotent, request, cancel).await?;
        Ok(())
    }
}
