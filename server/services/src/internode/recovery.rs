//! The internode calls of an unsafe recovery: their client, the report that a node serves, and the conversions
//! of their messages.

use super::client::{NodeClients, call_with_timeout, with_size_limits};
use super::fencing;
use crate::context::ServiceContext;
use crate::rpc::channel::channel;
use crate::rpc::errors::deadline_exceeded;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::Duration;
use tidemark_base::{Error, GroupId, NodeId, Reason, Result, TabletId};
use tidemark_catalog::Operation;
use tidemark_consensus::LogPosition;
use tidemark_control::recovery::{self, ForceOrder, NodeReport, RecoveryRpc, ReplicaReport};
use tidemark_proto::internal::{self as wire, internode_client::InternodeClient};
use tonic::transport::Channel;

/// Timeout of a report, which waits for one round of vote checks.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an order, which waits for the replica to apply its log.
const FORCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a report from an address that the client has named. A frozen node there must not use up the request.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// This long after its start, a node has been pinged by every node that knows it, and is starting its replicas.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The receiver of a request to an address.
const ANY_NODE: NodeId = NodeId(0);

impl NodeClients {
    async fn inspect_with(&self, mut client: InternodeClient<Channel>, node: NodeId) -> Result<NodeReport> {
        let header = self.header(node);
        let rpc = client.inspect_replicas(wire::InspectReplicasRequest { header });
        let response = call_with_timeout(node, INSPECT_TIMEOUT, rpc).await?;
        for known in &response.nodes {
            self.note_unlisted(NodeId(known.node), &known.address);
        }
        Ok(NodeReport {
            node: NodeId(response.node),
            replicas: response.replicas.into_iter().map(report_from).collect::<Result<_>>()?,
            nodes: response.nodes.iter().map(|known| NodeId(known.node)).collect(),
            removed: response.removed.into_iter().map(NodeId).collect(),
        })
    }
}

impl RecoveryRpc for NodeClients {
    fn inspect(&self, node: NodeId) -> BoxFuture<'_, Result<NodeReport>> {
        Box::pin(async move { self.inspect_with(self.bulk_client(node)?, node).await })
    }

    fn inspect_at<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeReport>> {
        Box::pin(async move {
            let client = with_size_limits(InternodeClient::new(channel(self.dialer(), address)?));
            let report = tokio::time::timeout(ADDRESS_TIMEOUT, self.inspect_with(client, ANY_NODE)).await;
            report.unwrap_or_else(|_| Err(deadline_exceeded(ADDRESS_TIMEOUT)))
        })
    }

    fn force(&self, node: NodeId, order: ForceOrder) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let request = wire::ForceLeaderRequest {
                header: self.header(node),
                group: order.group.0,
                term: order.term,
                lost: order.lost.iter().map(|node| node.0).collect(),
                revision: order.revision,
            };
            let mut client = self.bulk_client(node)?;
            let response = call_with_timeout(node, FORCE_TIMEOUT, client.force_leader(request)).await;
            response.map(drop)
        })
    }

    fn responds(&self, node: NodeId) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.ping(node).await.is_ok() })
    }
}

/// Reports this node's replicas and the nodes that it knows. `uptime` is the time for which it has been listening.
pub(super) async fn serve_inspect(
    context: &ServiceContext,
    mut header: wire::RequestHeader,
    uptime: Duration,
) -> Result<wire::InspectReplicasResponse> {
    let node = context.identity.node;
    // A node without a catalog may be about to found another region.
    if header.to == ANY_NODE.0 && context.catalog.id().is_some() {
        header.to = node.0;
    }
    fencing::check(context, &header, None)?;
    if uptime < SETTLE_TIME {
        let message = format!("{node} has just started, and may not have heard from all nodes yet");
        return Err(Error::unavailable(
            Reason::RecoveryIncomplete,
            message,
            SETTLE_TIME - uptime,
        ));
    }
    let damaged = context.node_info.pong().damaged;
    let reports = recovery::inspect(&context.host, &context.tablets.all(), &damaged).await;
    let known = context.nodes.known_nodes().into_iter();
    Ok(wire::InspectReplicasResponse {
        replicas: reports
            .into_iter()
            .map(|(group, report)| wire_report(group, report))
            .collect(),
        node: node.0,
        nodes: known
            .map(|(node, address)| wire::KnownNode { node: node.0, address })
            .collect(),
        removed: context.catalog.view().removed.iter().map(|node| node.0).collect(),
    })
}

pub(super) fn order_from(request: &wire::ForceLeaderRequest) -> ForceOrder {
    ForceOrder {
        group: GroupId(request.group),
        term: request.term,
        lost: request.lost.iter().copied().map(NodeId).collect(),
        revision: request.revision,
    }
}

fn wire_report(group: GroupId, report: ReplicaReport) -> wire::ReplicaReport {
    let position = |position: Option<LogPosition>| position.map(|at| at.encode().into()).unwrap_or_default();
    let configurations = report.configurations.iter().map(|voters| wire::VoterSet {
        nodes: voters.iter().map(|node| node.0).collect(),
    });
    wire::ReplicaReport {
        group: group.0,
        term: report.term,
        last: position(report.last),
        floor: position(report.floor),
        running: report.is_running,
        unusable: report.is_unusable,
        configurations: configurations.collect(),
        leads: report.leads,
        retirement: match report.retirement {
            Some(Operation::Split { at, left, right }) => Some(wire::Retirement {
                at,
                left: left.0,
                right: right.0,
            }),
            _ => None,
        },
    }
}

fn report_from(report: wire::ReplicaReport) -> Result<(GroupId, ReplicaReport)> {
    let position = |bytes: &Bytes| {
        let decoded = (!bytes.is_empty()).then(|| LogPosition::decode(bytes)).transpose();
        decoded.map_err(|error| Error::invalid(Reason::MessageMalformed, error.to_string()))
    };
    let voters = |voters: &wire::VoterSet| voters.nodes.iter().copied().map(NodeId).collect();
    let converted = ReplicaReport {
        term: report.term,
        last: position(&report.last)?,
        floor: position(&report.floor)?,
        is_running: report.running,
        is_unusable: report.unusable,
        configurations: report.configurations.iter().map(voters).collect(),
        leads: report.leads,
        retirement: report.retirement.map(|retirement| Operation::Split {
            at: retirement.at,
            left: TabletId(retirement.left),
            right: TabletId(retirement.right),
        }),
    };
    Ok((GroupId(report.group), converted))
}
