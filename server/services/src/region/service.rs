//! The server side of the `Region` service: validates requests from peer regions and passes them to the replicator.

use crate::access::{Authorization, authorize, authorize_later};
use crate::context::ServiceContext;
use crate::convert::region as convert;
use crate::region::access::{Responses, check_current};
use crate::region::transport::{Incoming, Replies, respond};
use crate::rpc::call::{ADMIN_TIMEOUT, RpcResult, check_cluster, handle};
use crate::rpc::forward::leader_of;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RowRange};
use tidemark_proto::region::{self as wire, region_server::Region};
use tidemark_replication::call::known;
use tidemark_replication::copy::source_rows;
use tidemark_replication::{FamilyQuery, PeerCall, Ship, ShipCopy, Shipped};
use tidemark_runtime::{ClockState, Permit};
use tokio::sync::Mutex;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Streaming};

/// Request header with the ID of the region that the request is addressed to.
pub(crate) const TARGET_REGION: &str = "tidemark-region";

/// Minimum interval between catalog refreshes triggered by `Ship` requests.
const CATALOG_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// What a `Ship` call carries.
enum Received {
    Feed(Ship),
    Copy(ShipCopy),
}

/// Implements the `Region` gRPC service.
#[derive(Clone)]
pub struct RegionService {
    context: ServiceContext,
    /// Monotonic time of the last catalog refresh triggered by a `Ship` request.
    refreshed_at: Arc<Mutex<Option<Duration>>>,
    shared_access: Arc<Responses>,
}

impl RegionService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> RegionService {
        RegionService {
            context,
            refreshed_at: Arc::default(),
            shared_access: Arc::default(),
        }
    }

    /// True if the catalog is newer than `revision`. Refreshes the view at most once a second for all streams together:
    /// each refresh may append to the catalog's log, and streams of a removed link keep retrying.
    async fn is_stale(&self, revision: u64) -> tidemark_base::Result<bool> {
        let mut refreshed_at = self.refreshed_at.lock().await;
        let now = self.context.clock.monotonic();
        if refreshed_at.is_some_and(|at| now.saturating_sub(at) < CATALOG_REFRESH_INTERVAL) {
            return Ok(self.context.catalog.view().revision > revision);
        }
        let is_stale = self.context.refresh_catalog(revision).await?;
        *refreshed_at = Some(self.context.clock.monotonic());
        Ok(is_stale)
    }

    /// Rejects a request that is addressed to another region. Peer addresses are configured by hand and can be reused,
    /// and the sender would count a batch accepted here as delivered to the intended region.
    fn check_target(&self, metadata: &MetadataMap) -> tidemark_base::Result<()> {
        let here = &self.context.identity;
        let target = metadata.get(TARGET_REGION).and_then(|id| id.to_str().ok());
        if target.is_some_and(|id| id == here.region.0.to_string()) {
            return Ok(());
        }
        let text = format!(
            "this address belongs to region {} (ID {})",
            here.region_name, here.region.0
        );
        let error = Error::unavailable(Reason::WrongNode, text, Duration::from_millis(100));
        Err(error.action("correct the peer's addresses: tidemark peer add"))
    }

    async fn serve_ship(
        &self,
        metadata: &MetadataMap,
        authorization: &Authorization,
        incoming: Incoming,
    ) -> RpcResult<wire::ShipResponse> {
        let revision = self.context.catalog.view().revision;
        // The transfer may take any time, so the deadline starts after it.
        let received = self.receive_ship(metadata, authorization, incoming).await;
        handle(&self.context, "Region.Ship", metadata, ADMIN_TIMEOUT, |_| async move {
            let replicator = &self.context.replicator;
            let shipped = match received {
                Ok((Received::Feed(ship), memory)) => replicator.on_admitted_ship(ship, memory).await,
                Ok((Received::Copy(entry_batch), memory)) => {
                    let imported = replicator.on_admitted_copy(entry_batch, memory).await;
                    imported.map(|()| Shipped::default())
                }
                Err(error) => Err(error),
            };
            if shipped.as_ref().is_err_and(is_link_gone) && self.is_stale(revision).await? {
                return Err(stale_view_error().into());
            }
            Ok(convert::wire_shipped(shipped?))
        })
        .await
    }

    /// Admits a batch by its header, then receives its records.
    async fn receive_ship(
        &self,
        metadata: &MetadataMap,
        authorization: &Authorization,
        mut incoming: Incoming,
    ) -> tidemark_base::Result<(Received, Permit)> {
        let header = incoming.header().await?;
        check_cluster(&self.context, metadata)?;
        self.check_target(metadata)?;
        authorization.check(&header).await?;
        let (admission, replicator) = (&self.context.admission, &self.context.replicator);
        if header.copy_scope.is_some() {
            let mut message = convert::ship_copy(header)?;
            let leads = self.leads_any(&message.scope.table, &source_rows(&message.scope));
            if leads {
                // A copy stops with the clients, and leaves the reserve to the feed.
                admission.check_disk()?;
            }
            let memory = replicator.admit_copy(&message)?;
            message.entry_batch = incoming.records().await?;
            if leads {
                admission.pace(&self.context.clock, message.entry_batch.len()).await?;
            }
            return Ok((Received::Copy(message), memory));
        }
        let mut ship = convert::ship(header)?;
        let leads = self.leads_any(&ship.table, &ship.range);
        if leads {
            admission.check_disk_for_peers()?;
        }
        let memory = replicator.admit_ship(&ship)?;
        ship.records = incoming.records().await?;
        if leads {
            admission.pace(&self.context.clock, ship.records.len()).await?;
        }
        Ok((Received::Feed(ship), memory))
    }

    /// True if this node leads an affected tablet. Batches that it forwards do not enter its log, so its full disk must
    /// not block them.
    fn leads_any(&self, table: &str, rows: &RowRange) -> bool {
        let view = self.context.catalog.view();
        // The replicator reports a missing table.
        let tablets = view.table(table).map(|table| view.overlapping(table.id, rows));
        let here = Some(self.context.identity.node);
        tablets.is_some_and(|tablets| tablets.iter().any(|tablet| leader_of(&self.context, tablet.id) == here))
    }
}

crate::service!(
    #[async_trait]
    impl Region for RegionService {
        type ShipStream = Replies;

        async fn identify(&self, request: Request<wire::IdentifyRequest>) -> RpcResult<wire::IdentifyResponse> {
            let (metadata, message) = authorize(request).await?;
            handle(
                &self.context,
                "Region.Identify",
                &metadata,
                ADMIN_TIMEOUT,
                |_| async move {
                    let caller = convert::region(message.from)?;
                    let query = FamilyQuery {
                        fingerprints: message.fingerprints,
                        linearizable: message.linearizable,
                    };
                    let identity = self.context.replicator.on_identify(caller, query).await?;
                    Ok(convert::wire_identity(identity))
                },
            )
            .await
        }

        async fn clock(&self, request: Request<wire::ClockRequest>) -> RpcResult<wire::ClockResponse> {
            let (metadata, verdict) = (request.metadata(), &self.context.clock_verdict);
            let target = self.check_target(metadata);
            handle(&self.context, "Region.Clock", metadata, ADMIN_TIMEOUT, |_| async move {
                target?;
                self.context.replicator.check_address()?;
                let (now_ms, state) = verdict.report();
                let confirmed = state == ClockState::CONFIRMED && self.context.check_clock().is_ok();
                Ok(wire::ClockResponse {
                    now_ms,
                    confirmed,
                    address: self.context.identity.address.clone(),
                    nodes: super::addresses::of_region(&self.context.catalog.view()),
                })
            })
            .await
        }

        async fn release_table(
            &self,
            request: Request<wire::ReleaseTableRequest>,
        ) -> RpcResult<wire::ReleaseTableResponse> {
            let (metadata, message) = authorize(request).await?;
            let target = self.check_target(&metadata);
            handle(
                &self.context,
                "Region.ReleaseTable",
                &metadata,
                ADMIN_TIMEOUT,
                |_| async move {
                    target?;
                    let request = convert::release(message)?;
                    self.context.refresh_catalog(0).await?;
                    self.context.replicator.on_release_table(request).await?;
                    Ok(wire::ReleaseTableResponse {})
                },
            )
            .await
        }

        async fn call(&self, request: Request<wire::CallRequest>) -> RpcResult<wire::CallResponse> {
            let (metadata, message) = authorize(request).await?;
            let target = self.check_target(&metadata);
            handle(&self.context, "Region.Call", &metadata, ADMIN_TIMEOUT, |_| async move {
                target?;
                let (from, call) = (convert::region(message.from)?, known(message.peer_call)?);
                if matches!(
                    call,
                    PeerCall::RoundStatus(_) | PeerCall::JoinRound(_) | PeerCall::SyncRetention(_)
                ) {
                    // A freeze or a change of retention needs the time. Failing the first call keeps it from starting.
                    self.context.check_clock()?;
                }
                if matches!(call, PeerCall::CheckTarget(_)) {
                    self.context.check_clock()?;
                    self.context.admission.check_disk()?;
                }
                // These change the catalog themselves, and a switchover that was rolled back must not start again.
                let is_command = matches!(
                    call,
                    PeerCall::Switchover(_) | PeerCall::SetMode(_) | PeerCall::SetWitness(_)
                );
                let revision = self.context.catalog.view().revision;
                let attempt = || self.context.replicator.on_call(from.clone(), call.clone());
                let reply = match attempt().await {
                    // A rejection counts only if it is based on an up-to-date view.
                    Err(error) if !is_command && is_link_gone(&error) && self.is_stale(revision).await? => {
                        attempt().await?
                    }
                    response => response?,
                };
                Ok(wire::CallResponse {
                    peer_reply: Some(reply),
                })
            })
            .await
        }

        async fn pull_access(&self, request: Request<wire::PullAccessRequest>) -> RpcResult<wire::PullAccessResponse> {
            let (metadata, message) = authorize(request).await?;
            let (context, target) = (&self.context, self.check_target(&metadata));
            handle(context, "Region.PullAccess", &metadata, ADMIN_TIMEOUT, |_| async move {
                target?;
                context.replicator.check_address()?;
                let (view, from) = (context.catalog.view(), convert::region(message.from)?);
                check_current(view.revision, &context.catalog.voters(), &context.region.get())?;
                Ok(self.shared_access.respond(&view, &from, &message.digest)?)
            })
            .await
        }

        async fn ship(&self, request: Request<Streaming<wire::ShipChunk>>) -> RpcResult<Replies> {
            let (metadata, authorization, chunks) = authorize_later(request);
            let service = self.clone();
            let work = |incoming| async move { service.serve_ship(&metadata, &authorization, incoming).await };
            Ok(Response::new(respond(chunks, work)))
        }
    }
);

/// True for a catalog-based rejection that means the link is gone. A node with a stale view must not return it: the
/// origin keeps using that node, and its operator is advised to remove the link. `LINK_NOT_READY` is excluded because
/// it is temporary and is retried five times a second.
fn is_link_gone(error: &Error) -> bool {
    error.kind() == ErrorKind::FailedPrecondition && error.reason() != Reason::LinkNotReady
}

fn stale_view_error() -> Error {
    let message = "this node's catalog view was stale and has been refreshed";
    Error::unavailable(Reason::OperationOutdated, message, Duration::from_millis(10))
}
