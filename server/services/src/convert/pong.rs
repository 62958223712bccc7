//! Converts the parts of a ping response between their wire and their internal form.

use tidemark_base::{GroupId, NodeId};
use tidemark_control::{LeadingGroup, NodeHealth};
use tidemark_proto::internal as wire;

pub(crate) fn wire_leading(leading: LeadingGroup) -> wire::LeadingGroup {
    wire::LeadingGroup {
        group: leading.group.0,
        term: leading.term,
        applied: leading.applied,
        disk_bytes: leading.disk_bytes,
        voters: wire_nodes(&leading.voters),
        caught_up: wire_nodes(&leading.caught_up),
    }
}

pub(crate) fn leading(leading: wire::LeadingGroup) -> LeadingGroup {
    LeadingGroup {
        group: GroupId(leading.group),
        term: leading.term,
        applied: leading.applied,
        disk_bytes: leading.disk_bytes,
        voters: nodes(leading.voters),
        caught_up: nodes(leading.caught_up),
    }
}

pub(crate) fn wire_health(health: NodeHealth) -> wire::NodeHealth {
    let failed = health.failed.into_iter();
    let failed = failed.map(|(group, error)| wire::FailedReplica { group: group.0, error });
    let tls_errors = health.tls_errors.into_iter();
    wire::NodeHealth {
        stopping: health.stopping,
        disk_error: health.disk_error,
        clock_error: health.clock_error,
        clock_offset_ms: health.clock_offset_ms,
        disk_backlog: health.disk_backlog,
        unreachable: wire_nodes(&health.unreachable),
        failed: failed.collect(),
        leaderless: health.leaderless.iter().map(|group| group.0).collect(),
        catalog_revision: health.catalog_revision,
        catalog_voters: wire_nodes(&health.catalog_voters),
        catalog_leading: health.catalog_leading.map(wire_leading),
        certificate_warning: health.certificate_warning,
        disk_spare_bytes: health.disk_spare_bytes,
        lacks_space_for: health.lacks_space_for.iter().map(|group| group.0).collect(),
        jwt_keys_error: health.jwt_keys_error,
        disk_slow: health.disk_slow,
        reached_peers: health.reached_peers.into_iter().collect(),
        lost_peers: health.lost_peers.into_iter().collect(),
        tls_errors: tls_errors
            .map(|(node, error)| wire::TlsError { node: node.0, error })
            .collect(),
    }
}

pub(crate) fn health(health: wire::NodeHealth) -> NodeHealth {
    let failed = health.failed.into_iter();
    let tls_errors = health.tls_errors.into_iter();
    NodeHealth {
        stopping: health.stopping,
        disk_error: health.disk_error,
        clock_error: health.clock_error,
        clock_offset_ms: health.clock_offset_ms,
        disk_backlog: health.disk_backlog,
        unreachable: nodes(health.unreachable),
        failed: failed.map(|failed| (GroupId(failed.group), failed.error)).collect(),
        leaderless: health.leaderless.into_iter().map(GroupId).collect(),
        catalog_revision: health.catalog_revision,
        catalog_voters: nodes(health.catalog_voters),
        catalog_leading: health.catalog_leading.map(leading),
        certificate_warning: health.certificate_warning,
        disk_spare_bytes: health.disk_spare_bytes,
        lacks_space_for: health.lacks_space_for.into_iter().map(GroupId).collect(),
        jwt_keys_error: health.jwt_keys_error,
        disk_slow: health.disk_slow,
        reached_peers: health.reached_peers.into_iter().collect(),
        lost_peers: health.lost_peers.into_iter().collect(),
        tls_errors: tls_errors.map(|one| (NodeId(one.node), one.error)).collect(),
    }
}

fn wire_nodes(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn nodes(ids: Vec<u64>) -> Vec<NodeId> {
    ids.into_iter().map(NodeId).collect()
}
