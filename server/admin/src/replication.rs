//! The `Replication` service: manages peer regions through the catalog and table links through the replicator.

use tidemark_base::{Error, ErrorKind, Reason, RegionId};
use tidemark_catalog::{Command, PeerRecord};
use tidemark_proto::v1::{self, replication_server::Replication};
use tidemark_replication::{FamilyQuery, LinkOptions, PeerConnector, RegionIdentity};
use tidemark_services::access::{Authorization, authorize};
use tidemark_services::context::ServiceContext;
use tidemark_services::convert;
use tidemark_services::region::client::RegionClients;
use tidemark_services::region::clock::{checked_lag, link_clock_status};
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, RpcResult, handle};
use tonic::Request;

/// Implements the `Replication` gRPC service.
#[derive(Clone)]
pub struct ReplicationService {
    context: ServiceContext,
}

impl ReplicationService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> ReplicationService {
        ReplicationService { context }
    }
}

tidemark_services::service!(
    #[async_trait]
    impl Replication for ReplicationService {
        async fn add_peer(&self, request: Request<v1::AddPeerRequest>) -> RpcResult<v1::Peer> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let mut record = convert::peer_record(message.peer.as_ref())?;
                complete_peer(&self.context, &mut record).await?;
                let peer = convert::peer(&record);
                self.context.catalog.execute(Command::PutPeer(record)).await?;
                Ok(peer)
            };
            handle(&self.context, "Replication.AddPeer", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn list_peers(&self, request: Request<v1::ListPeersRequest>) -> RpcResult<v1::ListPeersResponse> {
            let (metadata, _, _) = request.into_parts();
            let work = |_| async move {
                self.context.refresh_catalog(0).await?;
                let peers = self.context.catalog.view().peers.values().map(convert::peer).collect();
                Ok(v1::ListPeersResponse { peers })
            };
            handle(&self.context, "Replication.ListPeers", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn remove_peer(&self, request: Request<v1::RemovePeerRequest>) -> RpcResult<v1::RemovePeerResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context
                    .catalog
                    .execute(Command::RemovePeer { name: message.name })
                    .await?;
                Ok(v1::RemovePeerResponse {})
            };
            handle(&self.context, "Replication.RemovePeer", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn enable_replication(
            &self,
            request: Request<v1::EnableReplicationRequest>,
        ) -> RpcResult<v1::EnableReplicationResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                // The local clock decides whether a family's previous limits still hide cells (R10, R11), and supplies
                // the creation time of added families.
                self.context.check_clock()?;
                self.context.refresh_catalog(0).await?;
                let (replicator, options) = (&self.context.replicator, link_options(message.options)?);
                if message.dry_run {
                    return Ok(replicator.plan_enable(&message.table, &message.peer, options).await?);
                }
                Ok(replicator.enable_with(&message.table, &message.peer, options).await?)
            };
            handle(
                &self.context,
                "Replication.EnableReplication",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn resync_replication(
            &self,
            request: Request<v1::ResyncReplicationRequest>,
        ) -> RpcResult<v1::ResyncReplicationResponse> {
            let authorization = Authorization::of(&request);
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context.check_clock()?;
                self.context.refresh_catalog(0).await?;
                let (replicator, options) = (&self.context.replicator, link_options(message.options)?);
                let plan = replicator
                    .resync_with(
                        &message.table,
                        &message.peer,
                        message.dry_run,
                        message.request_id,
                        options,
                    )
                    .await?;
                let expiry = expiry_note(&authorization, &message.peer, &plan.expiring_tables);
                Ok(v1::ResyncReplicationResponse {
                    new_cluster: plan.new_cluster,
                    creates_table: plan.creates_table,
                    replaces_link: plan.replaces_link,
                    members: plan.members,
                    notes: plan.notes.into_iter().chain(expiry).collect(),
                })
            };
            handle(
                &self.context,
                "Replication.ResyncReplication",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn set_link_options(
            &self,
            request: Request<v1::SetLinkOptionsRequest>,
        ) -> RpcResult<v1::SetLinkOptionsResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let LinkOptions {
                    backlog_budget,
                    copy_rate,
                    ..
                } = link_options(message.options)?;
                let replicator = &self.context.replicator;
                replicator
                    .set_link_options(&message.table, &message.peer, backlog_budget, copy_rate)
                    .await?;
                Ok(v1::SetLinkOptionsResponse {})
            };
            handle(
                &self.context,
                "Replication.SetLinkOptions",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn disable_replication(
            &self,
            request: Request<v1::DisableReplicationRequest>,
        ) -> RpcResult<v1::DisableReplicationResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let replicator = &self.context.replicator;
                replicator
                    .disable(&message.table, &message.peer, message.local_only)
                    .await?;
                Ok(v1::DisableReplicationResponse {})
            };
            handle(
                &self.context,
                "Replication.DisableReplication",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn pause_replication(
            &self,
            request: Request<v1::PauseReplicationRequest>,
        ) -> RpcResult<v1::PauseReplicationResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context.replicator.pause(&message.table, &message.peer).await?;
                Ok(v1::PauseReplicationResponse {})
            };
            handle(
                &self.context,
                "Replication.PauseReplication",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn resume_replication(
            &self,
            request: Request<v1::ResumeReplicationRequest>,
        ) -> RpcResult<v1::ResumeReplicationResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context.replicator.resume(&message.table, &message.peer).await?;
                Ok(v1::ResumeReplicationResponse {})
            };
            handle(
                &self.context,
                "Replication.ResumeReplication",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn replication_status(
            &self,
            request: Request<v1::ReplicationStatusRequest>,
        ) -> RpcResult<v1::ReplicationStatusResponse> {
            let authorization = Authorization::of(&request);
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                if message.latest_catalog {
                    self.context.refresh_catalog(0).await?;
                }
                let table = (!message.table.is_empty()).then_some(message.table.as_str());
                let replicator = &self.context.replicator;
                let links = if message.confirm {
                    replicator.confirmed_status(table, message.tablets).await?
                } else {
                    replicator.status(table, message.tablets).await?
                };
                if let (Some(table), true) = (table, links.is_empty()) {
                    return Err(not_replicated(table).into());
                }
                let visible = links.into_iter().filter(|link| authorization.may_see(&link.table));
                let links = visible.map(|link| with_clock_status(&self.context, link)).collect();
                Ok(v1::ReplicationStatusResponse { links })
            };
            handle(
                &self.context,
                "Replication.ReplicationStatus",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn verify_replication(
            &self,
            request: Request<v1::VerifyReplicationRequest>,
        ) -> RpcResult<v1::VerifyReplicationResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| super::verify::verify(&self.context, message);
            let method = "Replication.VerifyReplication";
            handle(&self.context, method, &metadata, ADMIN_TIMEOUT, work).await
        }
    }
);

/// The region ID in an `AddPeer` request that leaves it to the server to fetch the ID from the peer.
const REGION_ID_UNSET: RegionId = RegionId(0);

/// Fills in the identity of a peer that is being registered, if the request leaves it open or contradicts a link.
async fn complete_peer(context: &ServiceContext, record: &mut PeerRecord) -> tidemark_base::Result<()> {
    let view = context.catalog.view();
    let is_linked = view.tables.values().any(|table| table.links.contains_key(&record.name));
    let old = view.peers.get(&record.name).filter(|_| is_linked);
    if record.region != REGION_ID_UNSET && old.is_none_or(|old| old.region == record.region) {
        return Ok(());
    }
    let found = fetch_identity(context, record).await?;
    if ![REGION_ID_UNSET, found.region].contains(&record.region) {
        return Ok(());
    }
    if let Some(old) = old.filter(|old| old.check_cluster(&found.cluster_id).is_err()) {
        let at_old_addresses = fetch_identity(context, old).await;
        if !at_old_addresses.is_ok_and(|identity| old.check_cluster(&identity.cluster_id).is_ok()) {
            // The peer may have been rebuilt. Only its addresses change; a resync binds it to the new cluster (INV-45).
            record.region = old.region;
            return Ok(());
        }
    }
    (record.region, record.cluster_id) = (found.region, Some(found.cluster_id));
    Ok(())
}

/// Fetches a peer's identity. Uses temporary connections, because the peer is not registered yet and may never be.
async fn fetch_identity(context: &ServiceContext, record: &PeerRecord) -> tidemark_base::Result<RegionIdentity> {
    let connector = RegionClients::new(
        context.identity.clone(),
        context.nodes.dialer().clone(),
        context.clock.clone(),
    );
    let link = connector.link(record);
    let identity = link
        .identify(RegionIdentity::of(&context.catalog.view()), FamilyQuery::default())
        .await
        .map_err(|error| {
            let message = format!("cannot fetch the ID of region {}: {}", record.name, error.message());
            // Retrying would only delay the report.
            if error.reason() == Reason::TlsFailed {
                return Error::new(ErrorKind::FailedPrecondition, Reason::TlsFailed, message)
                    .object(format!("peer {}", record.name))
                    .action(error.next_action());
            }
            let error = match error.delay() {
                Some(delay) => Error::new(error.kind(), error.reason(), message).retry_after(delay),
                None => Error::new(error.kind(), error.reason(), message),
            };
            error.object(format!("peer {}", record.name)).action(
                "start that region and retry, or specify its ID: \
                 tidemark peer add NAME --region-id ID --addresses HOST:PORT",
            )
        })?;
    if identity.region.name != record.name {
        let message = format!(
            "the region at these addresses is named {}, not {}",
            identity.region.name, record.name
        );
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message)
            .object(format!("peer {}", record.name))
            .action(format!(
                "use the name {}, or correct the addresses",
                identity.region.name
            )));
    }
    Ok(identity.region)
}

/// Names only the tables that the caller may see.
fn expiry_note(authorization: &Authorization, peer: &str, tables: &[String]) -> Option<String> {
    let (mut names, hidden): (Vec<String>, _) = tables.iter().cloned().partition(|table| authorization.may_see(table));
    if !hidden.is_empty() {
        names.push(format!("{} on which the caller has no permission", hidden.len()));
    }
    let names = Some(names.join(", ")).filter(|names| !names.is_empty())?;
    Some(format!(
        "the links of these tables with {peer} expire, and each needs a resync: {names}"
    ))
}

fn link_options(options: Option<v1::LinkOptions>) -> Result<LinkOptions, Error> {
    let options = options.unwrap_or_default();
    Ok(LinkOptions {
        backlog_budget: options.backlog_budget,
        copy_rate: options.copy_rate,
        mode: crate::mode::decode(options.mode)?,
        force: options.force,
        confirmed: options.confirmed,
    })
}

fn not_replicated(table: &str) -> Error {
    let message = format!("table {table} is not replicated");
    Error::new(ErrorKind::FailedPrecondition, Reason::NotReplicated, message)
        .object(format!("table {table}"))
        .action(format!("tidemark replication enable {table} --peer NAME"))
}

/// Completes the replicator's status of a link with what this node knows about the clocks.
pub(crate) fn with_clock_status(context: &ServiceContext, mut link: v1::LinkStatus) -> v1::LinkStatus {
    let verdict = &context.clock_verdict;
    let (clock_offset_ms, mut warnings) = link_clock_status(verdict, &link.peer);
    warnings.extend(Some(link.warning).filter(|warning| !warning.is_empty()));
    (link.clock_offset_ms, link.warning) = (clock_offset_ms, warnings.join("; "));
    (link.lag_ms, link.lag_exact) = checked_lag(verdict, link.lag_ms, link.lag_exact);
    for stream in &mut link.streams {
        (stream.lag_ms, stream.lag_exact) = checked_lag(verdict, stream.lag_ms, stream.lag_exact);
    }
    link
}
