//! The `Cluster` service: reports node and tablet status, responds to health probes, and confirms or detaches a cluster
//! that has changed address.
//!
//! A status request pings every node. One that does not respond in time is reported as not alive.

use crate::console::activity::Reports;
use crate::console::{backups, load};
use crate::{health, probe};
use futures::future::OptionFuture;
use std::time::Duration;
use tidemark_catalog::{CatalogView, Command, NodeLiveness, NodeRecord, NodeState, RequestId};
use tidemark_control::budgets::{self, RegionBudget};
use tidemark_control::health::{Groups, describe_operation};
use tidemark_control::{Observations, Pong};
use tidemark_proto::v1::{self, cluster_server::Cluster};
use tidemark_services::access::{Authorization, authorize};
use tidemark_services::context::ServiceContext;
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, Call, RpcResult, handle};
use tidemark_services::rpc::requests;
use tonic::{Request, Response, Status};

/// Implements the `Cluster` gRPC service.
#[derive(Clone)]
pub struct ClusterService {
    context: ServiceContext,
}

impl ClusterService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> ClusterService {
        ClusterService { context }
    }

    async fn status(
        &self,
        caller: &Authorization,
        request: v1::ClusterStatusRequest,
        time_max: Duration,
    ) -> v1::ClusterStatusResponse {
        let context = &self.context;
        let (observed, reports, backups) = tokio::join!(
            health::observe(context, time_max),
            OptionFuture::from(request.load.then(|| Reports::collect(context))),
            OptionFuture::from(request.backups.then(|| backups::survey(context))),
        );
        let mut status = status(context, &observed, request.tablets || request.load);
        let view = context.catalog.view();
        status.load = reports.map(|reports| v1::RegionLoad {
            busiest_rows: load::busiest_rows(&view, &reports, |table| caller.may_read(table)),
            ..load::of_region(&view, &status, &reports)
        });
        status.backups = backups;
        if !request.tablets {
            status.tablets.clear();
        }
        status
    }
}

pub(crate) fn status(
    context: &ServiceContext,
    observed: &Observations,
    with_tablets: bool,
) -> v1::ClusterStatusResponse {
    let (view, identity) = (context.catalog.view(), &context.identity);
    let groups = Groups::of(&view, observed);
    v1::ClusterStatusResponse {
        region: identity.region_name.clone(),
        region_id: u32::from(identity.region.0),
        version: identity.version.clone(),
        cluster_version: view.version.0,
        nodes: nodes(&view, observed, &groups),
        tablets: if with_tablets {
            tablets(&view, &groups)
        } else {
            Vec::new()
        },
        catalog_leader: groups.catalog.leader.map_or(0, |node| node.0),
        load: None,
        backups: None,
        budgets: budgets::of_region(observed).into_iter().map(budget).collect(),
    }
}

fn budget(found: RegionBudget<'_>) -> v1::OutageBudget {
    v1::OutageBudget {
        node: found.node.0,
        ..tidemark_services::convert::wire_budget(found.budget)
    }
}

tidemark_services::service!(
    #[async_trait]
    impl Cluster for ClusterService {
        async fn list_nodes(&self, request: Request<v1::ListNodesRequest>) -> RpcResult<v1::ListNodesResponse> {
            let (metadata, _, _) = request.into_parts();
            let work = |call: Call| async move { Ok(super::nodes::list(&self.context, call.remaining()).await) };
            handle(&self.context, "Cluster.ListNodes", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn list_requests(
            &self,
            request: Request<v1::ListRequestsRequest>,
        ) -> RpcResult<v1::ListRequestsResponse> {
            let (metadata, _, _) = request.into_parts();
            let work = |call: Call| async move { Ok(requests::list(&self.context, &call).await) };
            handle(&self.context, "Cluster.ListRequests", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn cancel_request(
            &self,
            request: Request<v1::CancelRequestRequest>,
        ) -> RpcResult<v1::CancelRequestResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call: Call| async move { Ok(requests::cancel(&self.context, &call, message).await?) };
            handle(&self.context, "Cluster.CancelRequest", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn set_node_state(
            &self,
            request: Request<v1::SetNodeStateRequest>,
        ) -> RpcResult<v1::SetNodeStateResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(super::nodes::set_state(&self.context, message).await?) };
            handle(&self.context, "Cluster.SetNodeState", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn cluster_status(
            &self,
            request: Request<v1::ClusterStatusRequest>,
        ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
            let caller = Authorization::of(&request);
            let (metadata, _, message) = request.into_parts();
            // Pings get at most half of the remaining time: otherwise one powered-off host would fail the whole
            // request.
            let work = |call: Call| async move { Ok(self.status(&caller, message, call.remaining() / 2).await) };
            handle(&self.context, "Cluster.ClusterStatus", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn cluster_health(
            &self,
            request: Request<v1::ClusterHealthRequest>,
        ) -> RpcResult<v1::ClusterHealthResponse> {
            let (metadata, _, _) = request.into_parts();
            let work = |call: Call| async move { Ok(health::check(&self.context, call.remaining()).await) };
            handle(&self.context, "Cluster.ClusterHealth", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn finalize(&self, request: Request<v1::FinalizeRequest>) -> RpcResult<v1::FinalizeResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(super::nodes::finalize(&self.context, message.dry_run).await?) };
            handle(&self.context, "Cluster.Finalize", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn confirm_move(&self, request: Request<v1::ConfirmMoveRequest>) -> RpcResult<v1::ConfirmMoveResponse> {
            let (metadata, _) = authorize(request).await?;
            let work = |_| async move {
                self.context.check_registered()?;
                self.context.catalog.execute(Command::ConfirmMove).await?;
                tracing::info!("an operator confirmed the cluster's addresses");
                Ok(v1::ConfirmMoveResponse {})
            };
            handle(&self.context, "Cluster.ConfirmMove", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn detach(&self, request: Request<v1::DetachRequest>) -> RpcResult<v1::DetachResponse> {
            let (metadata, _) = authorize(request).await?;
            let work = |_| async move {
                self.context.check_registered()?;
                let cluster_id = RequestId::random(&self.context.rng_source).to_string();
                self.context.catalog.execute(Command::Detach { cluster_id }).await?;
                tracing::warn!("an operator detached the cluster from all its peers");
                Ok(v1::DetachResponse {})
            };
            handle(&self.context, "Cluster.Detach", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn recover(&self, request: Request<v1::RecoverRequest>) -> RpcResult<v1::RecoverResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |call: Call| async move { Ok(super::recover::recover(&self.context, &call, message).await?) };
            handle(&self.context, "Cluster.Recover", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
            let authorization = Authorization::of(&request);
            let (metadata, _, message) = request.into_parts();
            let may_see = move |table: &str| authorization.may_see(table);
            let work = |_| async move { Ok(probe::respond(&self.context, message, may_see).await) };
            handle(&self.context, "Cluster.Probe", &metadata, ADMIN_TIMEOUT, work).await
        }
    }
);

fn tablets(view: &CatalogView, groups: &Groups) -> Vec<v1::TabletStatus> {
    let all = view.tablets.values().zip(groups.tablets.values());
    let all = all.map(|(tablet, group)| v1::TabletStatus {
        tablet: tablet.id.0,
        table: view
            .table_by_id(tablet.table)
            .map(|table| table.name.clone())
            .unwrap_or_default(),
        start: tablet.range.start.clone(),
        end: tablet.range.end.clone(),
        replicas: tablet.replicas.iter().map(|node| node.0).collect(),
        leader: group.leader.map_or(0, |node| node.0),
        disk_bytes: group.disk_bytes,
        error: group.describe(),
        operation: describe_operation(tablet),
    });
    all.collect()
}

/// Silence comes first, since the catalog cannot record it without a quorum.
fn node_state(record: &NodeRecord, responds: bool) -> String {
    let liveness = match record.liveness {
        _ if responds => "live",
        NodeLiveness::Dead => "dead",
        NodeLiveness::Live | NodeLiveness::Down => "down",
    };
    match record.state {
        NodeState::Active => liveness.to_owned(),
        NodeState::Draining => format!("{liveness}, draining"),
        NodeState::Decommissioning => format!("{liveness}, decommissioning"),
    }
}

fn nodes(view: &CatalogView, observed: &Observations, groups: &Groups) -> Vec<v1::NodeStatus> {
    let all = view.nodes.values().map(|record| {
        let pong = observed.pong(record.id);
        let led = groups.tablets.values().filter(|group| group.leader == Some(record.id));
        let empty = Pong::default();
        let known = pong.unwrap_or(&empty);
        v1::NodeStatus {
            node: record.id.0,
            address: record.address.clone(),
            zone: record.zone.clone(),
            alive: pong.is_some(),
            state: node_state(record, pong.is_some()),
            tablets: known.tablets,
            leaders: u32::try_from(led.count()).unwrap_or(u32::MAX),
            disk_used_bytes: known.disk_used_bytes,
            disk_free_bytes: known.disk_free_bytes,
            version: pong.map_or_else(|| record.version.clone(), |pong| pong.version.clone()),
            error: match pong {
                Some(pong) => pong.error.clone(),
                None => format!("no response from {}", record.address),
            },
        }
    });
    all.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tidemark_base::{NodeId, RowRange, TableId, TabletId};
    use tidemark_catalog::TabletRecord;
    use tidemark_control::{LeadingGroup, NodeObservation};

    /// Three nodes and one tablet. Node `i + 1` responds, and claims to lead in `terms[i]`.
    fn status(terms: &[u64]) -> (Vec<v1::NodeStatus>, v1::TabletStatus) {
        let (mut view, mut observed) = (CatalogView::default(), Observations::default());
        let (id, all) = (TabletId(2), [1, 2, 3].map(NodeId));
        let tablet = TabletRecord::new(id, TableId(1), RowRange::all(), all.to_vec());
        view.tablets.insert(id, tablet);
        for id in all {
            let record = NodeRecord {
                confirmed_address: None,
                replicas_max: None,
                id,
                address: format!("h:{}", id.0),
                zone: "z".into(),
                version: "1".into(),
                registered_ms: 0,
                incarnation: String::new(),
                state: Default::default(),
                liveness: Default::default(),
                supported: Default::default(),
            };
            view.nodes.insert(id, record);
        }
        for (node, term) in all.into_iter().zip(terms) {
            let pong = Pong {
                version: "9".into(),
                leading: vec![LeadingGroup {
                    group: id.group(),
                    term: *term,
                    voters: all.to_vec(),
                    caught_up: all.to_vec(),
                    ..LeadingGroup::default()
                }],
                ..Pong::default()
            };
            let seen = NodeObservation {
                pong: Some(Arc::new(pong)),
                ..NodeObservation::default()
            };
            observed.nodes.insert(node, seen);
        }
        let groups = Groups::of(&view, &observed);
        (nodes(&view, &observed, &groups), tablets(&view, &groups).remove(0))
    }

    #[test]
    fn a_tablet_reports_replicas_whose_nodes_are_down() {
        assert_eq!(status(&[1, 1, 1]).1.error, "");
        assert_eq!(
            status(&[1, 1]).1.error,
            "2 of 3 replicas are healthy: n3 does not respond"
        );
        let (nodes, alone) = status(&[1]);
        assert_eq!((alone.leader, nodes[0].leaders), (0, 0));
        assert!(alone.error.starts_with("no quorum; 1 of 3 replicas"), "{}", alone.error);
    }

    #[test]
    fn an_unresponsive_node_is_not_alive_and_the_higher_term_leads() {
        let (nodes, _) = status(&[4, 5]);
        let states: Vec<_> = nodes.iter().map(|n| (n.alive, &n.state[..], n.leaders)).collect();
        assert_eq!(states, [(true, "live", 0), (true, "live", 1), (false, "down", 0)]);
        assert_eq!((nodes[0].version.as_str(), nodes[2].version.as_str()), ("9", "1"));
        assert!(nodes[2].error.contains("h:3"));
    }

    #[test]
    fn the_higher_node_id_wins_between_leaders_of_one_term() {
        assert_eq!(status(&[4, 4, 3]).1.leader, 2);
    }
}
