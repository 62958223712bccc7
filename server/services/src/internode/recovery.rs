//! The internode calls of an unsafe recovery: their client, and the conversions of their messages.

use super::client::{NodeClients, call_with_timeout};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{Error, GroupId, NodeId, Reason, Result, TabletId};
use tidemark_catalog::Operation;
use tidemark_consensus::LogPosition;
use tidemark_control::recovery::{ForceOrder, RecoveryRpc, ReplicaReport};
use tidemark_proto::internal as wire;

/// Timeout of a report, which waits for one round of vote checks.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an order, which waits for the replica to apply its log.
const FORCE_TIMEOUT: Duration = Duration::from_secs(15);

impl RecoveryRpc for NodeClients {
    fn inspect(&self, node: NodeId) -> BoxFuture<'_, Result<BTreeMap<GroupId, ReplicaReport>>> {
        Box::pin(async move {
            let header = self.header(node);
            let mut client = self.bulk_client(node)?;
            let rpc = client.inspect_replicas(wire::InspectReplicasRequest { header });
            let response = call_with_timeout(node, INSPECT_TIMEOUT, rpc).await?;
            response.replicas.into_iter().map(report_from).collect()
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

pub(super) fn order_from(request: &wire::ForceLeaderRequest) -> ForceOrder {
    ForceOrder {
        group: GroupId(request.group),
        term: request.term,
        lost: request.lost.iter().copied().map(NodeId).collect(),
        revision: request.revision,
    }
}

pub(super) fn wire_report((group, report): (GroupId, ReplicaReport)) -> wire::ReplicaReport {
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
        seal: match report.seal {
            Some(Operation::Split { at, left, right }) => Some(wire::SealedSplit {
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
        seal: report.seal.map(|seal| Operation::Split {
            at: seal.at,
            left: TabletId(seal.left),
            right: TabletId(seal.right),
        }),
    };
    Ok((GroupId(report.group), converted))
}
