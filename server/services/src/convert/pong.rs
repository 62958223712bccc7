//! Converts the parts of a ping response between their wire and their internal form.

use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::rollup::Hole;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::WriteStop;
use tidemark_catalog::access::Validity;
use tidemark_control::budgets::{Absentee, NodeBudgets, OutageBudget};
use tidemark_control::{CpuPressure, ExpiringCredential, LeadingGroup, NodeHealth};
use tidemark_proto::{internal as wire, v1};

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
        expiring_credentials: health.expiring_credentials.into_iter().map(wire_expiring).collect(),
        newest_credentials: wire_newest(health.newest_credentials),
        disk_slow: health.disk_slow,
        reached_peers: health.reached_peers.into_iter().collect(),
        lost_peers: health.lost_peers.into_iter().collect(),
        budgets: health.budgets.outages.iter().map(wire_budget).collect(),
        stopped_writes: health.stopped_writes.into_iter().map(wire_write_stop).collect(),
        rollup_holes: wire_holes(health.rollup_holes),
        round_trips: wire_round_trips(health.round_trips),
        cpu: Some(wire_cpu(health.cpu)),
        changes_age_ms_max: health.budgets.changes_age_max.map(|age| age.as_millis() as u64),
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
        expiring_credentials: health.expiring_credentials.into_iter().map(expiring).collect(),
        newest_credentials: health.newest_credentials.into_iter().map(newest).collect(),
        disk_slow: health.disk_slow,
        reached_peers: health.reached_peers.into_iter().collect(),
        lost_peers: health.lost_peers.into_iter().collect(),
        stopped_writes: health.stopped_writes.into_iter().map(write_stop).collect(),
        rollup_holes: health.rollup_holes.into_iter().map(rollup_hole).collect(),
        round_trips: health.round_trips.into_iter().map(round_trip).collect(),
        cpu: cpu(health.cpu.unwrap_or_default()),
        budgets: NodeBudgets {
            outages: health.budgets.into_iter().filter_map(budget).collect(),
            changes_age_max: health.changes_age_ms_max.map(Duration::from_millis),
        },
        tls_errors: tls_errors.map(|one| (NodeId(one.node), one.error)).collect(),
    }
}

fn wire_round_trips(round_trips: BTreeMap<NodeId, Duration>) -> Vec<wire::RoundTrip> {
    let mut all = Vec::new();
    for (node, time) in round_trips {
        all.push(wire::RoundTrip {
            node: node.0,
            micros: time.as_micros() as u64,
        });
    }
    all
}

fn round_trip(wire: wire::RoundTrip) -> (NodeId, Duration) {
    (NodeId(wire.node), Duration::from_micros(wire.micros))
}

fn wire_cpu(cpu: CpuPressure) -> wire::CpuPressure {
    wire::CpuPressure {
        throttled_percent: cpu.throttled_percent,
        limit_millicores: cpu.limit_millicores,
        used_millicores: cpu.used_millicores,
        run_queue_delay_micros: cpu.run_queue_delay.as_micros() as u64,
        pause_micros: cpu.pause.as_micros() as u64,
    }
}

fn cpu(wire: wire::CpuPressure) -> CpuPressure {
    CpuPressure {
        throttled_percent: wire.throttled_percent,
        limit_millicores: wire.limit_millicores,
        used_millicores: wire.used_millicores,
        run_queue_delay: Duration::from_micros(wire.run_queue_delay_micros),
        pause: Duration::from_micros(wire.pause_micros),
    }
}

fn wire_holes(holes: BTreeMap<String, Hole>) -> Vec<wire::RollupHole> {
    let mut all = Vec::new();
    for (table, hole) in holes {
        all.push(wire::RollupHole {
            table,
            since_micros: hole.times.start,
            until_micros: hole.times.end,
            is_lost: hole.is_lost,
        });
    }
    all
}

fn rollup_hole(wire: wire::RollupHole) -> (String, Hole) {
    let hole = Hole {
        times: wire.since_micros..wire.until_micros,
        is_lost: wire.is_lost,
    };
    (wire.table, hole)
}

fn wire_write_stop(stop: WriteStop) -> wire::WriteStop {
    let WriteStop { table, cause, action } = stop;
    wire::WriteStop { table, cause, action }
}

fn write_stop(stop: wire::WriteStop) -> WriteStop {
    let wire::WriteStop { table, cause, action } = stop;
    WriteStop { table, cause, action }
}

/// Converts a budget. The caller sets the node.
pub fn wire_budget(budget: &OutageBudget) -> v1::OutageBudget {
    v1::OutageBudget {
        absent: budget.absentee.name().to_owned(),
        table: budget.table.clone(),
        seconds: budget.time.as_secs(),
        wanted_seconds: budget.wanted.map(|wanted| wanted.as_secs()),
        short: budget.is_short,
        node: 0,
    }
}

/// Returns `None` for a kind of budget that a later release has added.
fn budget(budget: v1::OutageBudget) -> Option<OutageBudget> {
    Some(OutageBudget {
        absentee: Absentee::named(&budget.absent)?,
        table: budget.table,
        time: Duration::from_secs(budget.seconds),
        wanted: budget.wanted_seconds.map(Duration::from_secs),
        is_short: budget.short,
    })
}

fn wire_expiring(credential: ExpiringCredential) -> wire::ExpiringCredential {
    wire::ExpiringCredential {
        principal: credential.principal,
        expires_ms: credential.expires_ms,
        used_ms: credential.used_ms,
        message: credential.message,
        action: credential.action,
    }
}

fn expiring(credential: wire::ExpiringCredential) -> ExpiringCredential {
    ExpiringCredential {
        principal: credential.principal,
        expires_ms: credential.expires_ms,
        used_ms: credential.used_ms,
        message: credential.message,
        action: credential.action,
    }
}

fn wire_newest(newest: BTreeMap<u64, Validity>) -> Vec<wire::NewestCredential> {
    let credentials = newest.into_iter().map(|(holder, validity)| wire::NewestCredential {
        holder,
        issued_ms: validity.issued_ms,
        expires_ms: validity.expires_ms,
    });
    credentials.collect()
}

fn newest(credential: wire::NewestCredential) -> (u64, Validity) {
    let validity = Validity {
        issued_ms: credential.issued_ms,
        expires_ms: credential.expires_ms,
    };
    (credential.holder, validity)
}

fn wire_nodes(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn nodes(ids: Vec<u64>) -> Vec<NodeId> {
    ids.into_iter().map(NodeId).collect()
}
