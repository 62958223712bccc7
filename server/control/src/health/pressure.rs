//! Finds what slows a region down without stopping it: a node that lacks CPU, and a slow link between two nodes.

use super::Inputs;
use super::finding::{Finding, Kind};
use crate::region::CpuPressure;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_runtime::run_queue::OVERLOAD_DELAY;

/// Zones are a few milliseconds apart. Above this, a write takes many times as long as it should.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(100);
/// The share of scheduling periods in which a cgroup may stop a node.
const THROTTLED_PERCENT_MAX: u32 = 25;
/// A busy kernel delays a thread by far less.
const PAUSE_MAX: Duration = Duration::from_millis(150);
/// A ping waits in a node's run queue about this often.
const TASKS_PER_PING: u32 = 10;

pub(super) fn check(inputs: &Inputs<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    // A node without CPU responds late over any link, so its links are not judged.
    let mut reports = BTreeMap::new();
    for node in inputs.view.nodes.keys() {
        let Some(pong) = inputs.observed.pong(*node) else {
            continue;
        };
        match overloaded(*node, &pong.health.cpu) {
            Some(finding) => findings.push(finding),
            None => _ = reports.insert(*node, &pong.health),
        }
    }
    let mut links: BTreeMap<[NodeId; 2], Duration> = BTreeMap::new();
    for (from, ours) in &reports {
        for (to, round_trip) in &ours.round_trips {
            let Some(theirs) = reports.get(to) else { continue };
            let queued = (ours.cpu.run_queue_delay + theirs.cpu.run_queue_delay) * TASKS_PER_PING;
            if *round_trip >= ROUND_TRIP_MAX + queued {
                let slowest = links.entry([*from.min(to), *from.max(to)]).or_default();
                *slowest = (*slowest).max(*round_trip);
            }
        }
    }
    for ([one, other], round_trip) in links {
        findings.push(slow_link(inputs, one, other, round_trip));
    }
    findings
}

fn overloaded(node: NodeId, cpu: &CpuPressure) -> Option<Finding> {
    let refusal = format!(
        "its tasks wait {} ms for a core, so it refuses new requests",
        cpu.run_queue_delay.as_millis()
    );
    let is_refusing = cpu.run_queue_delay >= OVERLOAD_DELAY;
    // A node that uses little of the limit shares its cgroup with whatever exhausts it.
    if cpu.throttled_percent > THROTTLED_PERCENT_MAX && cpu.used_millicores >= cpu.limit_millicores / 2 {
        let mut message = format!(
            "{node} is throttled: its cgroup's CPU limit of {} cores stopped it in {} % of the recent periods",
            f64::from(cpu.limit_millicores) / 1_000.0,
            cpu.throttled_percent
        );
        if is_refusing {
            message = format!("{message}; {refusal}");
        }
        let action = "raise or remove its CPU limit (Kubernetes: resources.limits.cpu; systemd: CPUQuota), or reduce the \
                      load: tidemark cluster status --load";
        return Some(Finding::new(Kind::NodeOverloaded, node, message).action(action));
    }
    if cpu.pause >= PAUSE_MAX {
        let pause_ms = cpu.pause.as_millis();
        let message = format!("{node} is starved: its process keeps being stopped for at least {pause_ms} ms");
        let action = "check its machine for CPU steal, exhausted CPU credits and swapping (vmstat 1), or move it; \
                      see also: tidemark cluster status --load";
        return Some(Finding::new(Kind::NodeOverloaded, node, message).action(action));
    }
    if !is_refusing {
        return None;
    }
    let action = "find the load, or add cores or nodes: tidemark cluster status --load";
    Some(Finding::new(Kind::NodeOverloaded, node, format!("{node} lacks CPU: {refusal}")).action(action))
}

fn slow_link(inputs: &Inputs<'_>, one: NodeId, other: NodeId, round_trip: Duration) -> Finding {
    let message = format!(
        "the link between {one} and {other} is slow: a round trip takes at least {} ms, and so does every write that \
         needs it",
        round_trip.as_millis()
    );
    let nodes = &inputs.view.nodes;
    let action = format!(
        "check the network between {} and {} for congestion, and the nodes' load: tidemark cluster status --load",
        nodes[&one].address, nodes[&other].address
    );
    Finding::new(Kind::NodeLinkSlow, format!("{one} and {other}"), message).action(action)
}
