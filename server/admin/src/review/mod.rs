//! The `Review` service: lists and clears a table's quarantined records, late writes and salvaged cells.
//!
//! Each tablet stores its own part of each kind. `pager` walks over these parts, `quarantine` reads and discards
//! quarantined records, and `entries` converts the entries of the other two kinds.

mod entries;
mod pager;
mod quarantine;

use tidemark_base::{Error, Reason};
use tidemark_proto::v1::{self, ReviewKind, review_server::Review};
use tidemark_services::access::authorize;
use tidemark_services::context::ServiceContext;
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, Call, RpcResult, handle};
use tidemark_services::rpc::errors::Failure;
use tonic::Request;

/// Implements the `Review` gRPC service.
#[derive(Clone)]
pub struct ReviewService {
    context: ServiceContext,
}

impl ReviewService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> ReviewService {
        ReviewService { context }
    }
}

tidemark_services::service!(
    #[async_trait]
    impl Review for ReviewService {
        async fn list_review(&self, request: Request<v1::ListReviewRequest>) -> RpcResult<v1::ListReviewResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { pager::list(&self.context, &message).await };
            handle(&self.context, "Review.ListReview", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn clear_review(&self, request: Request<v1::ClearReviewRequest>) -> RpcResult<v1::ClearReviewResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { clear(&self.context, &call, message).await };
            handle(&self.context, "Review.ClearReview", &metadata, ADMIN_TIMEOUT, work).await
        }
    }
);

async fn clear(
    context: &ServiceContext,
    call: &Call,
    request: v1::ClearReviewRequest,
) -> Result<v1::ClearReviewResponse, Failure> {
    let invalid = |why: &str| Failure::from(Error::invalid(Reason::RequestInvalid, why.to_owned()));
    let replicator = &context.replicator;
    match request.kind() {
        ReviewKind::Unspecified => return Err(invalid("the request does not specify a known kind")),
        ReviewKind::Quarantine => return quarantine::discard(context, call, request).await,
        // Ignoring a selection would clear more than the caller has asked for.
        _ if !request.peer.is_empty() || !request.ids.is_empty() => {
            return Err(invalid("only quarantined records can be cleared by peer or by ID"));
        }
        ReviewKind::Late => {
            context.refresh_catalog(0).await?;
            replicator.clear_late_writes(&request.table, request.expected).await?;
        }
        ReviewKind::Salvage => {
            context.refresh_catalog(0).await?;
            replicator.clear_salvage(&request.table, request.expected).await?;
        }
    }
    Ok(v1::ClearReviewResponse {
        entries: request.expected,
        ..v1::ClearReviewResponse::default()
    })
}
