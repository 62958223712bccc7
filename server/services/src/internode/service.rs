//! The server side of the `Internode` service: handles requests from the other nodes of this region.
//!
//! These handlers never forward. A request for a tablet that this node does not lead fails with `NOT_LEADER`.

use crate::context::ServiceContext;
use crate::convert::{erase, quarantine, region_id, scrub};
use crate::internode::coalesce::coalesce;
use crate::internode::raft_stream::{is_one_way, is_snapshot};
use crate::internode::recovery::{order_from, serve_inspect};
use crate::internode::{fencing, join};
use crate::rpc::call::{ADMIN_TIMEOUT, RpcResult, handle};
use crate::rpc::errors::{Failure, deadline_exceeded, to_wire};
use crate::rpc::forward::{hint, not_leader};
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use prost::Message;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, GroupId, Reason, TabletId};
use tidemark_consensus::{HandleError, MessageKind, RaftMessage};
use tidemark_control::recovery;
use tidemark_proto::internal::{self as wire, internode_server::Internode};
use tidemark_replication::call::{known, stores_entries};
use tidemark_replication::{NodeReport, tablet_call};
use tidemark_runtime::CancellationToken;
use tidemark_tablet::Tablet;
use tonic::{Request, Response, Status, Streaming};

/// Number of messages of one Raft stream that are handled concurrently. Flow control holds back the rest.
const RAFT_CONCURRENCY: usize = 1_024;
/// Upper bound on the timeout of a Raft message other than a snapshot message.
const RAFT_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Implements the `Internode` gRPC service.
#[derive(Clone)]
pub struct InternodeService {
    context: ServiceContext,
    shutdown: CancellationToken,
    /// When the service was created, in monotonic time.
    started: Duration,
}

impl InternodeService {
    /// Creates the service. Raft streams end on `shutdown`; otherwise the server's graceful shutdown would wait for
    /// them.
    pub fn new(context: ServiceContext, shutdown: CancellationToken) -> InternodeService {
        let started = context.clock.monotonic();
        InternodeService {
            context,
            shutdown,
            started,
        }
    }

    async fn raft_message(&self, request: wire::RaftRequest) -> Result<Bytes, Failure> {
        // This is the hottest internode path, so it has no span and no histogram. Consensus has its own timeouts and
        // metrics.
        let kind = message_kind(&request);
        let catalog_message = kind.filter(|_| request.group == GroupId::CATALOG.0);
        fencing::check(&self.context, &request.header.unwrap_or_default(), catalog_message)?;
        let kind = kind.ok_or_else(|| {
            let message = format!("unsupported Raft message kind {}", request.kind);
            Failure::from(Error::new(ErrorKind::Unsupported, Reason::Unsupported, message))
        })?;
        let message = RaftMessage {
            group: GroupId(request.group),
            kind,
            body: request.body,
        };
        let handled = self.context.host.handle(message).await;
        handled.map_err(|error| handle_error(error).into())
    }

    /// Handles one message of a Raft stream. An error is returned in the response and does not end the stream.
    async fn raft_response(self: Arc<Self>, request: wire::RaftRequest) -> Option<wire::RaftResponse> {
        let id = request.id;
        let kind = message_kind(&request);
        let timeout = raft_timeout(&request);
        let failure = match tokio::time::timeout(timeout, self.raft_message(request)).await {
            Ok(Ok(_)) if kind.is_some_and(is_one_way) => return None,
            Ok(Ok(body)) => {
                return Some(wire::RaftResponse {
                    id,
                    body,
                    ..wire::RaftResponse::default()
                });
            }
            Ok(Err(failure)) => failure,
            // The sender has stopped waiting. Responding frees this message's concurrency slot.
            Err(_) => deadline_exceeded(timeout).into(),
        };
        Some(wire::RaftResponse {
            id,
            error: to_wire(&failure.error).encode_to_vec().into(),
            ..wire::RaftResponse::default()
        })
    }

    fn check_header(&self, header: Option<wire::RequestHeader>) -> Result<(), Failure> {
        Ok(fencing::check(&self.context, &header.unwrap_or_default(), None)?)
    }

    /// The local replica of a tablet, or `NOT_LEADER` unless it is the leader.
    fn local_leader(&self, tablet: u64) -> Result<Tablet, Failure> {
        let tablet = TabletId(tablet);
        let local = self.context.tablets.get(tablet);
        let led = local.filter(|replica| replica.group().leader() == Some(self.context.identity.node));
        led.ok_or_else(|| Failure {
            error: not_leader(&self.context, tablet),
            hint: hint(&self.context, tablet),
        })
    }
}

crate::service!(
    #[async_trait]
    impl Internode for InternodeService {
        type RaftStreamStream = BoxStream<'static, Result<wire::RaftResponse, Status>>;

        async fn raft_stream(
            &self,
            request: Request<Streaming<wire::RaftRequest>>,
        ) -> RpcResult<Self::RaftStreamStream> {
            let service = Arc::new(self.clone());
            let shutdown = self.shutdown.clone().cancelled_owned();
            // The request stream ends after a message that cannot be decoded.
            let requests = request
                .into_inner()
                .take_until(shutdown)
                .filter_map(|message| ready(message.ok()));
            let responses = requests.map(move |request| service.clone().raft_response(request));
            let responses = responses.buffer_unordered(RAFT_CONCURRENCY).filter_map(ready);
            Ok(Response::new(coalesce(responses.boxed()).map(Ok).boxed()))
        }

        async fn join(&self, request: Request<wire::JoinRequest>) -> RpcResult<wire::JoinResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move { Ok(join::serve(&self.context, message).await?) };
            handle(&self.context, "Internode.Join", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn ping(&self, request: Request<wire::PingRequest>) -> RpcResult<wire::PingResponse> {
            self.check_header(request.into_inner().header)?;
            let pong = self.context.node_info.pong();
            let voters = self.context.catalog.voters();
            let leading = pong.leading.into_iter().map(crate::convert::pong::wire_leading);
            Ok(Response::new(wire::PingResponse {
                version: pong.version,
                now_ms: pong.now_ms,
                clock_state: crate::convert::clock::wire_state(pong.clock_state),
                tablets: pong.tablets,
                disk_used_bytes: pong.disk_used_bytes,
                disk_free_bytes: pong.disk_free_bytes,
                error: pong.error,
                leading: leading.collect(),
                disk_low: pong.disk_low,
                health: Some(crate::convert::pong::wire_health(pong.health)),
                damaged: pong.damaged.iter().map(|tablet| tablet.0).collect(),
                catching_up: pong.catching_up.iter().map(|tablet| tablet.0).collect(),
                address: self.context.identity.address.clone(),
                catalog_loading: voters.is_empty() && self.context.catalog.id().is_some(),
                catalog_voters: voters.into_iter().map(|node| node.0).collect(),
            }))
        }

        async fn activity(&self, request: Request<wire::ActivityRequest>) -> RpcResult<wire::ActivityResponse> {
            self.check_header(request.into_inner().header)?;
            Ok(Response::new(crate::data::activity::report(&self.context)))
        }

        async fn replication_report(&self, request: Request<wire::ReplicationReportRequest>) -> RpcResult<NodeReport> {
            let (metadata, _, message) = request.into_parts();
            handle(
                &self.context,
                "Internode.ReplicationReport",
                &metadata,
                ADMIN_TIMEOUT,
                |_| async move {
                    self.check_header(message.header)?;
                    Ok(self.context.replicator.confirmed_node_report().await)
                },
            )
            .await
        }

        async fn propose_catalog(
            &self,
            request: Request<wire::ProposeCatalogRequest>,
        ) -> RpcResult<wire::ProposeCatalogResponse> {
            let (metadata, _, message) = request.into_parts();
            handle(
                &self.context,
                "Internode.ProposeCatalog",
                &metadata,
                ADMIN_TIMEOUT,
                |_| async move {
                    self.check_header(message.header)?;
                    let response = self.context.catalog.handle_forwarded(message.command).await?;
                    Ok(wire::ProposeCatalogResponse { response })
                },
            )
            .await
        }

        async fn call_tablet(&self, request: Request<wire::CallTabletRequest>) -> RpcResult<wire::CallTabletResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                self.check_header(message.header)?;
                let call = known(message.tablet_call)?;
                let tablet = self.local_leader(message.tablet)?;
                if stores_entries(&call) {
                    self.context.admission.check_disk()?;
                }
                let tablet_reply = Some(tablet_call::serve(&tablet, call).await?);
                Ok(wire::CallTabletResponse { tablet_reply })
            };
            handle(&self.context, "Internode.CallTablet", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn scrub(&self, request: Request<wire::ScrubRequest>) -> RpcResult<wire::ScrubResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                self.check_header(message.header)?;
                let call = scrub::call_from_wire(message.step)?;
                let reply = self.context.scrubber()?.serve(TabletId(message.tablet), call).await?;
                Ok(scrub::reply_to_wire(reply))
            };
            handle(&self.context, "Internode.Scrub", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn erase(&self, request: Request<wire::EraseRequest>) -> RpcResult<wire::EraseResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                self.check_header(message.header)?;
                let table = tidemark_base::TableId(message.table);
                let (erasure, stage) = erase::erasure(table, &message.erasure.unwrap_or_default())?;
                Ok(erase::progress_to_wire(
                    self.context.eraser()?.poll(erasure, stage).await,
                ))
            };
            handle(&self.context, "Internode.Erase", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn apply_remote(
            &self,
            request: Request<wire::ApplyRemoteRequest>,
        ) -> RpcResult<wire::ApplyRemoteResponse> {
            let (metadata, _, message) = request.into_parts();
            handle(
                &self.context,
                "Internode.ApplyRemote",
                &metadata,
                ADMIN_TIMEOUT,
                |_| async move {
                    self.check_header(message.header)?;
                    let tablet = self.local_leader(message.tablet)?;
                    // The forwarding node has checked at most its own disk.
                    self.context.admission.check_disk_for_peers()?;
                    self.context
                        .admission
                        .pace(&self.context.clock, message.command.len())
                        .await?;
                    let response = tablet.apply_remote(message.command).await?;
                    Ok(wire::ApplyRemoteResponse { response })
                },
            )
            .await
        }

        async fn set_schema(&self, request: Request<wire::SetSchemaRequest>) -> RpcResult<wire::SetSchemaResponse> {
            let (metadata, _, message) = request.into_parts();
            handle(
                &self.context,
                "Internode.SetSchema",
                &metadata,
                ADMIN_TIMEOUT,
                |_| async move {
                    self.check_header(message.header)?;
                    let schema = tidemark_records::schema::decode(&message.schema)
                        .map_err(|error| Error::invalid(Reason::MessageMalformed, error.to_string()))?;
                    let tablet = self.local_leader(message.tablet)?;
                    tablet.set_schema(schema.into()).await?;
                    Ok(wire::SetSchemaResponse {})
                },
            )
            .await
        }

        async fn quarantine(&self, request: Request<wire::QuarantineRequest>) -> RpcResult<wire::QuarantineResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                self.check_header(message.header)?;
                let tablet = TabletId(message.tablet);
                let replica = self
                    .context
                    .tablets
                    .get(tablet)
                    .filter(|replica| replica.group().is_voter())
                    .ok_or_else(|| not_leader(&self.context, tablet))?;
                let region = match message.region {
                    0 => None,
                    region => Some(region_id(region)?),
                };
                let page = replica.quarantine(region, message.limit as usize).await?;
                Ok(quarantine::wire_page(page))
            };
            handle(&self.context, "Internode.Quarantine", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn discard_quarantine(
            &self,
            request: Request<wire::DiscardQuarantineRequest>,
        ) -> RpcResult<wire::DiscardQuarantineResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                self.check_header(message.header)?;
                let tablet = self.local_leader(message.tablet)?;
                let record_ids = message.record_ids.into_iter().map(quarantine::record_id_from);
                let record_ids = record_ids.collect::<tidemark_base::Result<Vec<_>>>()?;
                let done = tablet
                    .discard_quarantine(region_id(message.region)?, &record_ids)
                    .await?;
                Ok(wire::DiscardQuarantineResponse {
                    entries: done.entries,
                    rows: done.rows,
                    bytes: done.bytes,
                })
            };
            handle(
                &self.context,
                "Internode.DiscardQuarantine",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn inspect_replicas(
            &self,
            request: Request<wire::InspectReplicasRequest>,
        ) -> RpcResult<wire::InspectReplicasResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                let uptime = self.context.clock.monotonic().saturating_sub(self.started);
                Ok(serve_inspect(&self.context, message.header.unwrap_or_default(), uptime).await?)
            };
            handle(
                &self.context,
                "Internode.InspectReplicas",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn force_leader(
            &self,
            request: Request<wire::ForceLeaderRequest>,
        ) -> RpcResult<wire::ForceLeaderResponse> {
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                let order = order_from(&message);
                self.check_header(message.header)?;
                recovery::force(&self.context.host, &self.context.catalog, order).await?;
                Ok(wire::ForceLeaderResponse {})
            };
            handle(&self.context, "Internode.ForceLeader", &metadata, ADMIN_TIMEOUT, work).await
        }
    }
);

fn message_kind(request: &wire::RaftRequest) -> Option<MessageKind> {
    u8::try_from(request.kind).ok().and_then(MessageKind::from_code)
}

/// The sender's timeout, capped unless the message belongs to a snapshot, which may take minutes to install.
fn raft_timeout(request: &wire::RaftRequest) -> Duration {
    let timeout = Duration::from_millis(u64::from(request.timeout_ms));
    if message_kind(request).is_some_and(is_snapshot) {
        timeout
    } else {
        timeout.min(RAFT_TIMEOUT_MAX)
    }
}

fn handle_error(error: HandleError) -> Error {
    let message = error.to_string();
    match error {
        HandleError::UnknownGroup(group) => {
            Error::new(ErrorKind::NotFound, Reason::ObjectNotFound, message).object(group.to_string())
        }
        HandleError::Malformed(_) => Error::invalid(Reason::MessageMalformed, message),
        HandleError::Failed(_) => Error::new(ErrorKind::Unavailable, Reason::ReplicaFailed, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_snapshot_messages_may_exceed_the_timeout_cap() {
        let timeout = |kind: MessageKind| {
            raft_timeout(&wire::RaftRequest {
                kind: u32::from(kind.code()),
                timeout_ms: 120_000,
                ..wire::RaftRequest::default()
            })
        };
        assert_eq!(timeout(MessageKind::SnapshotEnd), Duration::from_secs(120));
        assert_eq!(timeout(MessageKind::Append), RAFT_TIMEOUT_MAX);
    }
}
