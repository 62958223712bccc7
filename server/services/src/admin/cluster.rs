//! The `Cluster` service: reports node and tablet status, responds to health probes, and confirms or detaches a cluster
//! that has changed address.
//!
//! A status request pings every node. One that does not respond in time is reported as not alive.

use crate::admin::probe;
use crate::context::ServiceContext;
use crate::convert;
use crate::rpc::call::{ADMIN_TIMEOUT, Call, RpcResult, handle};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::{CatalogView, Command, RequestId};
use tidemark_control::{LeadingGroup, Pong};
use tidemark_proto::v1::{self, cluster_server::Cluster};
use tonic::{Request, Response, Status};

/// Timeout of each ping, unless the request's deadline is shorter.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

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

    async fn status(&self, tablets: bool, timeout: Duration) -> v1::ClusterStatusResponse {
        let view = self.context.catalog.view();
        let pings = view
            .nodes
            .keys()
            .map(|node| async { (*node, self.ping(*node, timeout).await) });
        let pongs: BTreeMap<NodeId, Pong> = join_all(pings)
            .await
            .into_iter()
            .filter_map(|(node, pong)| Some((node, pong?)))
            .collect();
        let identity = &self.context.identity;
        v1::ClusterStatusResponse {
            region: identity.region_name.clone(),
            region_id: u32::from(identity.region.0),
            version: identity.version.clone(),
            nodes: nodes(&view, &pongs),
            tablets: if tablets {
                self.tablets(&view, &pongs)
            } else {
                Vec::new()
            },
            catalog_leader: self.context.catalog.group().leader().map_or(0, |node| node.0),
        }
    }

    async fn ping(&self, node: NodeId, timeout: Duration) -> Option<Pong> {
        if node == self.context.identity.node {
            return Some(self.context.node_info.pong());
        }
        let pong = tokio::time::timeout(timeout, self.context.nodes.ping(node))
            .await
            .ok()?
            .ok()?;
        for leading in &pong.leading {
            self.context.leaders.report(leading.group, leading.term, node);
        }
        Some(pong)
    }

    fn tablets(&self, view: &CatalogView, pongs: &BTreeMap<NodeId, Pong>) -> Vec<v1::TabletStatus> {
        let led = leaders_by_group(pongs);
        let all = view.tablets.values().map(|tablet| {
            let leading = led.get(&tablet.id.group());
            v1::TabletStatus {
                tablet: tablet.id.0,
                table: view
                    .table_by_id(tablet.table)
                    .map(|table| table.name.clone())
                    .unwrap_or_default(),
                range: Some(convert::wire_range(&tablet.range)),
                replicas: tablet.replicas.iter().map(|node| node.0).collect(),
                leader: leading.map_or(0, |(node, _)| node.0),
                disk_bytes: leading.map_or(0, |(_, leading)| leading.disk_bytes),
                error: tablet_error(leading.map(|(_, leading)| &leading.error[..]), &tablet.replicas, pongs),
            }
        });
        all.collect()
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn list_nodes(&self, request: Request<v1::ListNodesRequest>) -> RpcResult<v1::ListNodesResponse> {
        let (metadata, _, _) = request.into_parts();
        let work = |_| async move { Ok(super::nodes::list(&self.context).await) };
        handle(&self.context, "Cluster.ListNodes", &metadata, ADMIN_TIMEOUT, work).await
    }

    async fn set_node_state(&self, request: Request<v1::SetNodeStateRequest>) -> RpcResult<v1::SetNodeStateResponse> {
        let (metadata, _, message) = request.into_parts();
        let work = |_| async move { Ok(super::nodes::set_state(&self.context, message).await?) };
        handle(&self.context, "Cluster.SetNodeState", &metadata, ADMIN_TIMEOUT, work).await
    }

    async fn cluster_status(
        &self,
        request: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
        let (metadata, _, message) = request.into_parts();
        // Pings get at most half of the remaining time: otherwise one powered-off host would fail the whole request.
        let work = |call: Call| async move {
            Ok(self
                .status(message.tablets, PING_TIMEOUT.min(call.remaining() / 2))
                .await)
        };
        handle(&self.context, "Cluster.ClusterStatus", &metadata, ADMIN_TIMEOUT, work).await
    }

    async fn confirm_move(&self, request: Request<v1::ConfirmMoveRequest>) -> RpcResult<v1::ConfirmMoveResponse> {
        let (metadata, _, _) = request.into_parts();
        let work = |_| async move {
            self.context.check_registered()?;
            self.context.catalog.execute(Command::ConfirmMove).await?;
            tracing::info!("an operator confirmed the cluster's addresses");
            Ok(v1::ConfirmMoveResponse {})
        };
        handle(&self.context, "Cluster.ConfirmMove", &metadata, ADMIN_TIMEOUT, work).await
    }

    async fn detach(&self, request: Request<v1::DetachRequest>) -> RpcResult<v1::DetachResponse> {
        let (metadata, _, _) = request.into_parts();
        let work = |_| async move {
            self.context.check_registered()?;
            let cluster_id = RequestId::random(&self.context.rng_source).to_string();
            self.context.catalog.execute(Command::Detach { cluster_id }).await?;
            tracing::warn!("an operator detached the cluster from all its peers");
            Ok(v1::DetachResponse {})
        };
        handle(&self.context, "Cluster.Detach", &metadata, ADMIN_TIMEOUT, work).await
    }

    async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        let (metadata, _, message) = request.into_parts();
        let work = |_| async move { Ok(probe::respond(&self.context, &message.tables)) };
        handle(&self.context, "Cluster.Probe", &metadata, ADMIN_TIMEOUT, work).await
    }
}

/// A tablet's problems: the error of its leader (`None` if it has no leader), and replicas whose nodes are down.
fn tablet_error(leader_error: Option<&str>, replicas: &[NodeId], pongs: &BTreeMap<NodeId, Pong>) -> String {
    let error = leader_error.unwrap_or("no node reports itself as the leader of this tablet");
    let reachable = replicas.iter().filter(|node| pongs.contains_key(node)).count();
    if reachable == replicas.len() {
        return error.to_owned();
    }
    let separator = if error.is_empty() { "" } else { "; " };
    format!(
        "{error}{separator}{reachable} of {} replicas are reachable",
        replicas.len()
    )
}

/// The leader of each group. If two nodes claim a group, the higher term wins, then the higher node ID.
fn leaders_by_group(pongs: &BTreeMap<NodeId, Pong>) -> BTreeMap<GroupId, (NodeId, &LeadingGroup)> {
    let mut led: BTreeMap<GroupId, (NodeId, &LeadingGroup)> = BTreeMap::new();
    for (node, pong) in pongs {
        for leading in &pong.leading {
            let entry = led.entry(leading.group).or_insert((*node, leading));
            if (leading.term, *node) > (entry.1.term, entry.0) {
                *entry = (*node, leading);
            }
        }
    }
    led
}

fn nodes(view: &CatalogView, pongs: &BTreeMap<NodeId, Pong>) -> Vec<v1::NodeStatus> {
    let led = leaders_by_group(pongs);
    let all = view.nodes.values().map(|record| {
        let pong = pongs.get(&record.id);
        let leaders = led.values().filter(|(node, _)| *node == record.id).count();
        let empty = Pong::default();
        let known = pong.unwrap_or(&empty);
        v1::NodeStatus {
            node: Some(convert::node(record)),
            alive: pong.is_some(),
            tablets: known.tablets,
            leaders: u32::try_from(leaders).unwrap_or(u32::MAX),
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
    use tidemark_catalog::NodeRecord;

    fn pong(term: u64) -> Pong {
        Pong {
            version: "9".into(),
            tablets: 3,
            leading: vec![LeadingGroup {
                group: GroupId(2),
                term,
                ..LeadingGroup::default()
            }],
            ..Pong::default()
        }
    }

    #[test]
    fn a_tablet_reports_replicas_whose_nodes_are_down() {
        let replicas = [1, 2, 3].map(NodeId);
        let pongs = BTreeMap::from([1, 2].map(|node| (NodeId(node), Pong::default())));
        assert_eq!(tablet_error(Some(""), &replicas[..2], &pongs), "");
        assert_eq!(
            tablet_error(Some(""), &replicas, &pongs),
            "2 of 3 replicas are reachable"
        );
        assert!(tablet_error(None, &replicas, &pongs).ends_with("tablet; 2 of 3 replicas are reachable"));
    }

    #[test]
    fn an_unresponsive_node_is_not_alive_and_the_higher_term_leads() {
        let mut view = CatalogView::default();
        for id in [1, 2, 3] {
            let record = NodeRecord {
                home: None,
                id: NodeId(id),
                address: format!("h:{id}"),
                zone: "z".into(),
                version: "1".into(),
                registered_ms: 0,
                incarnation: String::new(),
                state: Default::default(),
                liveness: Default::default(),
            };
            view.nodes.insert(NodeId(id), record);
        }
        let pongs = BTreeMap::from([(NodeId(1), pong(4)), (NodeId(2), pong(5))]);
        let nodes = nodes(&view, &pongs);
        assert_eq!(
            nodes.iter().map(|n| (n.alive, n.leaders)).collect::<Vec<_>>(),
            [(true, 0), (true, 1), (false, 0)]
        );
        assert_eq!((nodes[0].version.as_str(), nodes[2].version.as_str()), ("9", "1"));
        assert!(nodes[2].error.contains("h:3"));
    }

    #[test]
    fn the_higher_node_id_wins_between_leaders_of_one_term() {
        let pongs = BTreeMap::from([(NodeId(1), pong(4)), (NodeId(2), pong(4)), (NodeId(3), pong(3))]);
        assert_eq!(leaders_by_group(&pongs)[&GroupId(2)].0, NodeId(2));
    }
}
