//! Checks each node: whether it responds, its disk, clock and network, and whether its replicas can leave it.

use super::finding::{Finding, Kind, list, name_tablets};
use super::{GroupHealth, Groups, Inputs};
use crate::planner::Space;
use crate::region::Pong;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::shell::quote;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{NodeLiveness, NodeRecord, NodeState, TabletRecord};

/// A clock is reported at half of the offset at which its node rejects writes.
const CLOCK_OFFSET_MS_MAX: u64 = MAX_SKEW_MS / 2;

pub(super) fn check(inputs: &Inputs<'_>, groups: &Groups) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in inputs.view.nodes.values() {
        match inputs.observed.pong(node.id) {
            Some(pong) => findings.extend(check_running(inputs, node, pong)),
            None if super::certificates::is_locked_out(inputs, node.id) => {}
            None => findings.push(silent(inputs, groups, node)),
        }
        if inputs.observed.is_slow(node.id) {
            findings.push(slow(inputs, groups, node.id));
        }
        if !node.is_active() {
            findings.extend(leaving(inputs, node));
        }
    }
    findings.extend(upgrade(inputs.view));
    findings
}

fn upgrade(view: &tidemark_catalog::CatalogView) -> Option<Finding> {
    let mut releases = std::collections::BTreeMap::<&str, Vec<NodeId>>::new();
    for node in view.nodes.values() {
        releases.entry(&node.version).or_default().push(node.id);
    }
    let running = releases
        .iter()
        .map(|(release, nodes)| format!("{release} on {}", list(nodes)));
    let (running, behind) = (Vec::from_iter(running).join("; "), list(view.peers_below(view.version)));
    let message = if releases.len() > 1 {
        format!("the nodes run different releases: {running}")
    } else if view.next_version().is_some() {
        format!("{running} can still be rolled back; to end the upgrade: tidemark cluster finalize")
    } else if !behind.is_empty() {
        format!(
            "features of {} that cross regions wait for the finalization of {behind}",
            view.version
        )
    } else {
        return None;
    };
    Some(Finding::new(Kind::Upgrade, "region", message))
}

fn check_running(inputs: &Inputs<'_>, node: &NodeRecord, pong: &Pong) -> Vec<Finding> {
    let (id, health, mut findings) = (node.id, &pong.health, Vec::new());
    let mut report = |kind, message, action: &str| findings.push(Finding::new(kind, id, message).action(action));
    if health.stopping {
        let action = "start it again; then: tidemark cluster health --wait 5m";
        report(Kind::NodeDown, format!("{id} is stopping"), action);
    }
    if !health.disk_error.is_empty() {
        let action = format!(
            "check its disk; it exits by itself unless most disks of the region stall. To replace it now: {}",
            decommission(id)
        );
        report(Kind::NodeFailed, format!("{id}: {}", health.disk_error), &action);
    }
    let is_running =
        |other: &&NodeId| inputs.observed.pong(**other).is_some() && !health.tls_errors.contains_key(*other);
    let unreachable: Vec<&NodeId> = health.unreachable.iter().filter(is_running).collect();
    if !unreachable.is_empty() {
        let message = format!("{id} cannot reach {}", list(unreachable));
        let action = "if this persists, check the network between their addresses: tidemark cluster status";
        report(Kind::NodePartitioned, message, action);
    }
    for peer in &health.lost_peers {
        let message = format!(
            "{id} has failed to reach {peer} while other nodes did; it leaves its leaderships to those until {peer} \
             has responded to it for half a minute"
        );
        let action =
            format!("check the routes and firewall rules from {id} to the addresses of {peer}: tidemark peer list");
        report(Kind::NodePartitioned, message, &action);
    }
    if pong.disk_low {
        let (free, backlog) = (pong.disk_free_bytes, &health.disk_backlog);
        let message = format!("{id} rejects writes: only {free} bytes of its disk are free{backlog}");
        let action = format!("free or add disk space, or add a node: {}", join(inputs, node));
        report(Kind::DiskLow, message, &action);
    }
    if !health.jwt_keys_error.is_empty() {
        let message = format!(
            "{id} keeps its old JWT keys, and could not restart: {}",
            health.jwt_keys_error
        );
        report(
            Kind::JwtKeysUnusable,
            message,
            "correct the file auth.jwt_keys, which needs no restart",
        );
    }
    let replicas = inputs.view.tablets_on(id).count();
    if !node.can_host(replicas + 1) {
        let limit = node.replicas_max.unwrap_or_default();
        let message = format!("{id} has {replicas} replicas, and its memory and its limit on open files allow {limit}");
        let action = format!("restart it with more of both, or add a node: {}", join(inputs, node));
        report(Kind::NodeFull, message, &action);
    }
    let synchronize = "synchronize its clock; on its host: chronyc tracking";
    if !health.clock_error.is_empty() {
        let message = format!("{id} rejects writes: {}", health.clock_error);
        report(Kind::ClockUntrusted, message, synchronize);
    } else if health.clock_offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX {
        let message = format!(
            "the clock of {id} is {} ms from the region's median; at {MAX_SKEW_MS} ms the node rejects writes",
            health.clock_offset_ms
        );
        report(Kind::ClockOffset, message, synchronize);
    }
    findings
}

fn slow(inputs: &Inputs<'_>, groups: &Groups, id: NodeId) -> Finding {
    let is_delayed = |group: &GroupHealth| group.voters.contains(&id) && group.waits_for_slow_disk(inputs.observed);
    let tablets = groups.tablets.iter().filter(|(_, group)| is_delayed(group));
    let delayed: Vec<TabletId> = tablets.map(|(tablet, _)| *tablet).collect();
    let check = "check the latency and the throughput limits of its disk";
    let (outlook, action) = if delayed.is_empty() {
        let action = format!(
            "{check}. To replace it, add a node in its zone; then: {}",
            decommission(id)
        );
        (
            "it leaves its leaderships to healthy nodes until it has recovered".to_owned(),
            action,
        )
    } else {
        // A replacement would have to copy from slow disks, and may get the same storage.
        let action = format!("{check}, or reduce the load. For a table with a standby, see: tidemark dr status");
        (
            format!("writes to {} wait for a slow disk", name_tablets(&delayed)),
            action,
        )
    };
    let message = format!("{id} cannot commit in time, because its disk's syncs take over a second; {outlook}");
    Finding::new(Kind::NodeSlow, id, message)
        .action(action)
        .tablets(delayed)
}

fn silent(inputs: &Inputs<'_>, groups: &Groups, node: &NodeRecord) -> Finding {
    let id = node.id;
    let (kind, state) = match node.liveness {
        NodeLiveness::Dead => (Kind::NodeDead, "is dead"),
        _ => (Kind::NodeDown, "does not respond"),
    };
    let seen = inputs.observed.nodes.get(&id).filter(|seen| seen.pong.is_none());
    let silence = match seen.map_or(0, |seen| seen.unchanged_for.as_secs()) {
        0 => String::new(),
        seconds => format!(" (silent for at least {seconds} s)"),
    };
    let hosted: Vec<&TabletRecord> = inputs.view.tablets_on(id).collect();
    let has_quorum = |tablet: &&TabletRecord| groups.tablets.get(&tablet.id).is_some_and(|group| group.has_quorum());
    let (restart, remove) = (format!("start {id} again"), decommission(id));
    let (outlook, action) = if !groups.catalog.has_quorum() || !hosted.iter().all(has_quorum) {
        let action = format!("{restart}; if it is lost for good: {}", recover(inputs));
        ("without a quorum, its replicas cannot be replaced".to_owned(), action)
    } else if hosted.is_empty() {
        let action = format!("{restart}, or remove it: {remove}");
        ("it holds no replica of a tablet".to_owned(), action)
    } else if !without_place(inputs, id).is_empty() {
        let action = format!("{restart}, or add a node: {}; then: {remove}", join(inputs, node));
        let outlook = format!("replacing its replicas needs a new node in zone {}", node.zone);
        (outlook, action)
    } else if kind == Kind::NodeDead || !node.is_active() {
        let outlook = format!("other nodes are taking over its replicas, {} to go", hosted.len());
        (outlook, format!("{restart}, or remove it: {remove}"))
    } else {
        let outlook = "other nodes take over its replicas after cluster.dead_node_timeout";
        (outlook.to_owned(), format!("{restart}, or replace it now: {remove}"))
    };
    let message = format!("{id} at {} {state}{silence}; {outlook}", node.address);
    Finding::new(kind, id, message).action(action)
}

/// The progress of a node that is draining or being decommissioned.
fn leaving(inputs: &Inputs<'_>, node: &NodeRecord) -> Option<Finding> {
    let (id, stuck) = (node.id, without_place(inputs, node.id));
    if !stuck.is_empty() {
        let message = format!(
            "no node can take the replicas of {} from {id}: it must respond, have room for them, and be in a zone that \
             the other replicas do not use",
            name_tablets(&stuck)
        );
        let action = format!("add a node: {}", join(inputs, node));
        return Some(
            Finding::new(Kind::DrainStuck, id, message)
                .action(action)
                .tablets(stuck),
        );
    }
    let left = inputs.view.tablets_on(id).count();
    let message = match node.state {
        NodeState::Decommissioning => format!("{id} is being decommissioned; replicas left: {left}"),
        _ if left > 0 => format!("{id} is draining; replicas left: {left}"),
        _ => return None,
    };
    Some(Finding::new(Kind::Drain, id, message))
}

/// The tablets whose replica on `from` no node can take without lowering the number of their zones.
fn without_place(inputs: &Inputs<'_>, from: NodeId) -> Vec<TabletId> {
    let (view, places) = (inputs.view, places(inputs));
    let space = Space::of(view, inputs.observed);
    let is_stuck = |tablet: &&TabletRecord| {
        let replicas = tablet.target();
        let fits = |to: &&NodeId| {
            let replace = |node: &NodeId| if *node == from { **to } else { *node };
            let after: Vec<NodeId> = replicas.iter().map(replace).collect();
            !replicas.contains(to) && space.fits(tablet, **to) && view.zones(&after) >= view.zones(replicas)
        };
        replicas.contains(&from) && !places.iter().any(|to| fits(&to))
    };
    view.tablets.values().filter(is_stuck).map(|tablet| tablet.id).collect()
}

/// The nodes that can receive replicas.
pub(super) fn places(inputs: &Inputs<'_>) -> Vec<NodeId> {
    let has_space = |node: NodeId| {
        inputs.observed.is_working(node) && inputs.observed.pong(node).is_some_and(|pong| !pong.disk_low)
    };
    let nodes = inputs.view.nodes.values();
    let places = nodes.filter(|node| node.is_active() && has_space(node.id));
    places.map(|node| node.id).collect()
}

/// The command that starts a new node in the zone of `like`.
fn join(inputs: &Inputs<'_>, like: &NodeRecord) -> String {
    let own = inputs.view.nodes.get(&inputs.node);
    let address = quote(own.map_or("HOST:PORT", |own| &own.address));
    format!("tidemarkd --data-dir EMPTY_DIR --zone {} --join {address}", like.zone)
}

pub(super) fn decommission(node: NodeId) -> String {
    format!("tidemark node decommission {} --yes", node.0)
}

/// The command that gives up all silent nodes. It lacks `--yes`, so that it first shows what would be lost.
pub(super) fn recover(inputs: &Inputs<'_>) -> String {
    let nodes = inputs.view.nodes.keys();
    let silent = nodes.filter(|node| inputs.observed.pong(**node).is_none());
    let ids: Vec<String> = silent.map(|node| node.0.to_string()).collect();
    format!("tidemark cluster recover --lost {}", ids.join(","))
}
