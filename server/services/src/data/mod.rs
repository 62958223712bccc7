//! The public `Data` service. Each RPC delegates to a submodule.

pub mod activity;
pub mod aggregate;
pub mod backup_page;
mod changes;
pub mod count;
pub mod digest;
pub(crate) mod history;
pub mod ingest;
pub mod inline_reads;
pub mod load;
mod new_columns;
pub mod partition;
pub mod peer_wait;
pub mod query;
pub mod read;
mod record_backup;
mod resend;
pub mod scan;
pub mod scan_message;
mod scan_position;
mod scan_sink;
pub mod single_row;
mod track_writes;
pub mod type_votes;
pub mod write;
pub mod write_order;
pub mod write_stream;
mod writers;

use crate::access::{Authorization, authorize, authorize_later};
use crate::context::ServiceContext;
use crate::readable::{Extent, admit, handle_read};
use crate::rpc::call::{
    DATA_TIMEOUT, QUERY_TIMEOUT, RpcResult, STALL_TIMEOUT, check_cluster, full_scan_timeout, handle,
};
use crate::rpc::errors::Failure;
use tidemark_proto::v1::{self, data_server::Data};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Implements the `Data` gRPC service.
#[derive(Clone)]
pub struct DataService {
    context: ServiceContext,
}

impl DataService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> DataService {
        DataService { context }
    }
}

crate::service!(
    #[async_trait]
    impl Data for DataService {
        type WriteStreamStream = ReceiverStream<Result<v1::WriteStreamResponse, Status>>;
        type AggregateStream = ReceiverStream<Result<v1::AggregateResponse, Status>>;
        type CountStream = ReceiverStream<Result<v1::CountResponse, Status>>;
        type DigestRangesStream = ReceiverStream<Result<v1::DigestResponse, Status>>;
        type ScanStream = ReceiverStream<Result<v1::ScanResponse, Status>>;
        type ReadChangesStream = ReceiverStream<Result<v1::ReadChangesResponse, Status>>;

        async fn write(&self, request: Request<v1::WriteRequest>) -> RpcResult<v1::WriteResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { write::write(&self.context, &call, message).await };
            handle(&self.context, "Data.Write", &metadata, DATA_TIMEOUT, work).await
        }

        async fn write_stream(
            &self,
            request: Request<Streaming<v1::WriteStreamRequest>>,
        ) -> RpcResult<Self::WriteStreamStream> {
            let off_thread = request.extensions().get().cloned().unwrap_or_default();
            let (metadata, authorization, incoming) = authorize_later(request);
            check_cluster(&self.context, &metadata).map_err(Failure::from)?;
            let context = self.context.clone();
            let responses =
                write_stream::serve_on(context, metadata, authorization, incoming, off_thread, STALL_TIMEOUT);
            Ok(Response::new(responses))
        }

        async fn read(&self, request: Request<v1::ReadRequest>) -> RpcResult<v1::ReadResponse> {
            let (metadata, message) = authorize(request).await?;
            let (context, metadata) = (&self.context, &metadata);
            let work = |call| async move {
                let extent = Extent::of_keys(message.rows.len());
                let stale = admit(context, &call, metadata, &message.table, extent).await?;
                Ok((stale, read::read(context, &call, message).await?))
            };
            handle_read(context, "Data.Read", metadata, DATA_TIMEOUT, work).await
        }

        async fn scan(&self, request: Request<v1::ScanRequest>) -> RpcResult<Self::ScanStream> {
            let (metadata, message) = authorize(request).await?;
            let (context, metadata) = (&self.context, &metadata);
            let work = |call| async move {
                let extent = Extent::of_ranges(&message.ranges);
                let stale = admit(context, &call, metadata, &message.table, extent).await?;
                Ok((stale, scan::scan(context, &call, message).await?))
            };
            handle_read(context, "Data.Scan", metadata, DATA_TIMEOUT, work).await
        }

        async fn check_and_mutate(
            &self,
            request: Request<v1::CheckAndMutateRequest>,
        ) -> RpcResult<v1::CheckAndMutateResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { single_row::check_and_mutate(&self.context, &call, message).await };
            handle(&self.context, "Data.CheckAndMutate", &metadata, DATA_TIMEOUT, work).await
        }

        async fn read_modify_write(
            &self,
            request: Request<v1::ReadModifyWriteRequest>,
        ) -> RpcResult<v1::ReadModifyWriteResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { single_row::read_modify_write(&self.context, &call, message).await };
            handle(&self.context, "Data.ReadModifyWrite", &metadata, DATA_TIMEOUT, work).await
        }

        async fn record_backup(
            &self,
            request: Request<v1::RecordBackupRequest>,
        ) -> RpcResult<v1::RecordBackupResponse> {
            let caller = Authorization::of(&request);
            let (metadata, message) = authorize(request).await?;
            let work = |_| record_backup::record_backup(&self.context, &caller, message);
            handle(&self.context, "Data.RecordBackup", &metadata, DATA_TIMEOUT, work).await
        }

        async fn wait_for_peer(&self, request: Request<v1::WaitForPeerRequest>) -> RpcResult<v1::PeerStatus> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { peer_wait::wait_for_peer(&self.context, &call, message).await };
            handle(&self.context, "Data.WaitForPeer", &metadata, DATA_TIMEOUT, work).await
        }

        async fn resend(&self, request: Request<v1::ResendRequest>) -> RpcResult<v1::ResendResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { resend::resend(&self.context, &call, message).await };
            handle(&self.context, "Data.Resend", &metadata, DATA_TIMEOUT, work).await
        }

        async fn track_writes(&self, request: Request<v1::TrackWritesRequest>) -> RpcResult<v1::TrackWritesResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { track_writes::track_writes(&self.context, &call, message).await };
            handle(&self.context, "Data.TrackWrites", &metadata, DATA_TIMEOUT, work).await
        }

        async fn aggregate(&self, request: Request<v1::AggregateRequest>) -> RpcResult<Self::AggregateStream> {
            let (metadata, message) = authorize(request).await?;
            let (context, metadata) = (&self.context, &metadata);
            let work = |call| async move {
                let extent = Extent::of_ranges(&message.ranges);
                let stale = admit(context, &call, metadata, &message.table, extent).await?;
                Ok((stale, aggregate::aggregate(context, &call, message).await?))
            };
            handle_read(context, aggregate::METHOD, metadata, QUERY_TIMEOUT, work).await
        }

        async fn count(&self, request: Request<v1::CountRequest>) -> RpcResult<Self::CountStream> {
            let (metadata, message) = authorize(request).await?;
            let (context, metadata) = (&self.context, &metadata);
            let work = |call| async move {
                let extent = Extent::of_ranges(&message.ranges);
                let stale = admit(context, &call, metadata, &message.table, extent).await?;
                Ok((stale, count::count(context, &call, message).await?))
            };
            handle_read(context, count::METHOD, metadata, QUERY_TIMEOUT, work).await
        }

        async fn read_backup_page(
            &self,
            request: Request<v1::ReadBackupPageRequest>,
        ) -> RpcResult<v1::ReadBackupPageResponse> {
            let (metadata, message) = authorize(request).await?;
            let (context, metadata) = (&self.context, &metadata);
            let work = |call| async move {
                let stale = admit(context, &call, metadata, &message.table, Extent::ManyRows).await?;
                Ok((stale, backup_page::read_backup_page(context, &call, message).await?))
            };
            let timeout = full_scan_timeout(metadata);
            handle_read(context, "Data.ReadBackupPage", metadata, timeout, work).await
        }

        async fn load(&self, request: Request<v1::LoadRequest>) -> RpcResult<v1::LoadResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { load::load(&self.context, &call, message).await };
            handle(&self.context, "Data.Load", &metadata, DATA_TIMEOUT, work).await
        }

        async fn undo(&self, request: Request<v1::UndoRequest>) -> RpcResult<v1::UndoResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { history::undo(&self.context, &call, message).await };
            handle(
                &self.context,
                "Data.Undo",
                &metadata,
                full_scan_timeout(&metadata),
                work,
            )
            .await
        }

        async fn read_changes(&self, request: Request<v1::ReadChangesRequest>) -> RpcResult<Self::ReadChangesStream> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { changes::read_changes(&self.context, &call, message).await };
            handle(&self.context, changes::METHOD, &metadata, QUERY_TIMEOUT, work).await
        }

        async fn read_changes_page(
            &self,
            request: Request<v1::ReadChangesPageRequest>,
        ) -> RpcResult<v1::ReadChangesPageResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move { changes::page::read_changes_page(&self.context, &call, message).await };
            handle(&self.context, "Data.ReadChangesPage", &metadata, DATA_TIMEOUT, work).await
        }

        async fn digest_ranges(&self, request: Request<v1::DigestRequest>) -> RpcResult<Self::DigestRangesStream> {
            let (metadata, message) = authorize(request).await?;
            let (context, metadata) = (&self.context, &metadata);
            let work = |call| async move {
                let extent = Extent::of_ranges(&message.ranges);
                let stale = admit(context, &call, metadata, &message.table, extent).await?;
                Ok((stale, digest::digest(context, &call, message).await?))
            };
            handle_read(context, digest::METHOD, metadata, QUERY_TIMEOUT, work).await
        }
    }
);
