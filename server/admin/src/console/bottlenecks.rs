//! Answers "why is it slow?" from the region's load. docs/operations/monitoring.md lists the thresholds.

use super::loss::Level;
use tidemark_proto::v1;

const SYNC_P50_MS_MAX: f64 = 20.0;
const SYNC_P99_MS_MAX: f64 = 100.0;
const CPU_THROTTLED_MAX: f64 = 0.25;
const CPU_USED_MAX: f64 = 0.85;
const HOST_CPU_MAX: f64 = 0.9;
const FAILED_MAX: f64 = 0.01;
/// The share of the region's load from which a tablet is hot, if its leader is also short of something.
const HOT_SHARE: f64 = 0.5;
/// With fewer rows and reads per second, a split would not help.
const HOT_WEIGHT_MIN: f64 = 1_000.0;

/// The most likely cause first. A node that waits for a core also measures slow syncs and falls behind with storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    NoLeader,
    NodeSilent,
    NodeError,
    CpuThrottled,
    CpuBusy,
    HostBusy,
    DiskSlow,
    StorageBehind,
    HotTablet,
    RequestsFail,
}

impl Kind {
    fn name_and_action(self) -> (&'static str, &'static str) {
        const HEALTH: &str = "tidemark cluster health";
        match self {
            Kind::NoLeader => ("NO_LEADER", HEALTH),
            Kind::NodeSilent => ("NODE_SILENT", HEALTH),
            Kind::NodeError => ("NODE_ERROR", HEALTH),
            Kind::CpuThrottled => (
                "CPU_THROTTLED",
                "raise or remove the CPU limit of its container or service",
            ),
            Kind::CpuBusy => (
                "CPU_BUSY",
                "add cores or nodes; look for large scans: tidemark request list",
            ),
            Kind::HostBusy => (
                "HOST_BUSY",
                "move other work off the host, or reserve cores for the node",
            ),
            Kind::DiskSlow => (
                "DISK_SLOW",
                "compare the disk's operations and throughput with its limits",
            ),
            Kind::StorageBehind => (
                "STORAGE_BEHIND",
                "give the node a faster disk, or more cores and memory",
            ),
            Kind::HotTablet => (
                "HOT_TABLET",
                "look for a flood: tidemark cluster status --load --writers; if there is none: tidemark table split --help",
            ),
            Kind::RequestsFail => ("REQUESTS_FAIL", "read the clients' errors, which name the next step"),
        }
    }
}

/// How busy a tablet is.
pub(super) fn weight(tablet: &v1::TabletLoad) -> f64 {
    tablet.rows_written_per_second + tablet.reads_per_second
}

/// Sets the level, the summary and the bottlenecks. `tablets` are all that have a load, the busiest first.
pub(super) fn diagnose(load: &mut v1::RegionLoad, status: &v1::ClusterStatusResponse, tablets: &[v1::TabletLoad]) {
    let mut found = Vec::new();
    let leaderless = status.tablets.iter().filter(|tablet| tablet.leader == 0).count();
    if leaderless > 0 {
        let all = status.tablets.len();
        found.push((Kind::NoLeader, format!("{leaderless} of {all} tablets have no leader")));
    }
    for node in status.nodes.iter().filter(|node| node.alive && !node.error.is_empty()) {
        found.push((Kind::NodeError, format!("n{}: {:.200}", node.node, node.error)));
    }
    for node in &load.nodes {
        let own = of_node(node);
        if own.iter().any(|(kind, _)| *kind != Kind::NodeSilent) {
            found.extend(hot_tablet(node.node, tablets));
        }
        found.extend(own);
    }
    let latencies = load.latencies.unwrap_or_default();
    found.extend(failures(&latencies));
    found.sort_by_key(|(kind, _)| *kind);

    let is_measured = |node: &v1::NodeLoad| node.usage.is_some_and(|usage| usage.cpu_cores.is_some());
    let (level, cause) = match (found.first(), load.nodes.iter().find(|node| !is_measured(node))) {
        // A missing leader has a cause of its own.
        (Some((Kind::NoLeader, _)), _) => {
            let messages: Vec<&str> = found.iter().take(2).map(|(_, message)| message.as_str()).collect();
            (Level::Danger, messages.join(". "))
        }
        (Some((_, message)), _) => (Level::Warning, message.clone()),
        (None, Some(node)) => (Level::Unknown, format!("The CPU use of n{} is unknown", node.node)),
        (None, None) => (Level::Ok, "No node is short of CPU or has a slow disk".to_owned()),
    };
    load.level = level.name().to_owned();
    load.summary = format!("{cause}. {}.", describe(&latencies));
    let bottleneck = |(kind, message): (Kind, String)| {
        let (name, action) = kind.name_and_action();
        v1::Bottleneck {
            kind: name.to_owned(),
            message,
            action: action.to_owned(),
        }
    };
    load.bottlenecks = found.into_iter().map(bottleneck).collect();
}

fn of_node(load: &v1::NodeLoad) -> Vec<(Kind, String)> {
    let (node, usage) = (format!("n{}", load.node), load.usage.unwrap_or_default());
    let Some(syncs) = load.syncs else {
        return vec![(
            Kind::NodeSilent,
            format!("{node} does not respond, so its load is unknown"),
        )];
    };
    let mut found = Vec::new();
    if let Some((used, limit)) = usage.cpu_cores.zip(usage.cpu_limit_cores) {
        let cores = format!("{used:.2} of {} cores", (limit * 100.0).round() / 100.0);
        if let Some(ratio) = usage.cpu_throttled_ratio.filter(|ratio| *ratio >= CPU_THROTTLED_MAX) {
            let message = format!(
                "{node} hits its CPU limit in {} of periods, using {cores}",
                percent(ratio)
            );
            found.push((Kind::CpuThrottled, message));
        } else if used >= limit * CPU_USED_MAX {
            found.push((Kind::CpuBusy, format!("{node} is short of CPU: it uses {cores}")));
        } else if let Some(ratio) = usage.host_cpu_ratio.filter(|ratio| *ratio >= HOST_CPU_MAX) {
            let message = format!(
                "The host of {node} is {} busy, while {node} uses {cores}",
                percent(ratio)
            );
            found.push((Kind::HostBusy, message));
        }
    }
    if let Some((p50, p99)) = syncs.p50_ms.zip(syncs.p99_ms)
        && (p50 >= SYNC_P50_MS_MAX || p99 >= SYNC_P99_MS_MAX)
    {
        let message = format!("Syncs to the disk of {node} take {} (p99 {})", time(p50), time(p99));
        found.push((Kind::DiskSlow, message));
    }
    if load.throttled_writes_per_second.is_some_and(|rate| rate > 0.0) {
        let message = format!("{node} delays writes until its flushes, compactions or sealing catch up");
        found.push((Kind::StorageBehind, message));
    }
    found
}

fn hot_tablet(node: u64, tablets: &[v1::TabletLoad]) -> Option<(Kind, String)> {
    let busiest = tablets.first().filter(|busiest| busiest.leader == node)?;
    let share = weight(busiest) / tablets.iter().map(weight).sum::<f64>();
    let (tablet, table) = (busiest.tablet, &busiest.table);
    let message = format!(
        "tablet-{tablet} of {table}, on n{node}, takes {} of the load",
        percent(share)
    );
    (share > HOT_SHARE && weight(busiest) >= HOT_WEIGHT_MIN).then_some((Kind::HotTablet, message))
}

fn by_name(latencies: &v1::Latencies) -> impl Iterator<Item = (&'static str, v1::Latency)> {
    let all = [
        ("writes", latencies.writes),
        ("reads", latencies.reads),
        ("scans", latencies.scans),
    ];
    all.into_iter().filter_map(|(name, latency)| Some((name, latency?)))
}

/// Requests that are rejected at once would otherwise pass for fast ones.
fn failures(latencies: &v1::Latencies) -> impl Iterator<Item = (Kind, String)> {
    by_name(latencies).filter_map(|(name, latency)| {
        let share = latency.failed_per_second / latency.per_second;
        (share >= FAILED_MAX).then(|| (Kind::RequestsFail, format!("{} of {name} fail", percent(share))))
    })
}

fn describe(latencies: &v1::Latencies) -> String {
    let parts = by_name(latencies).filter_map(|(name, latency)| Some(format!("{name} {}", time(latency.p99_ms?))));
    match parts.collect::<Vec<_>>().join(", ") {
        parts if parts.is_empty() => "No request is known to have ended in the last minute".to_owned(),
        parts => format!("At p99: {parts}"),
    }
}

fn percent(ratio: f64) -> String {
    format!("{:.0} %", ratio * 100.0)
}

fn time(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1} ms"),
        ..1_000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn latency(p50_ms: f64, p99_ms: f64) -> Option<v1::Latency> {
        Some(v1::Latency {
            per_second: 100.0,
            p50_ms: Some(p50_ms),
            p99_ms: Some(p99_ms),
            failed_per_second: 0.0,
        })
    }

    /// Diagnoses a node at ease after a change. It leads the busier of two tablets.
    fn after(rows: f64, change: impl FnOnce(&mut v1::NodeLoad, &mut v1::ResourceUsage, &mut v1::Latency)) -> String {
        let mut usage = v1::ResourceUsage {
            cpu_cores: Some(1.0),
            cpu_limit_cores: Some(4.0),
            ..Default::default()
        };
        let mut node = v1::NodeLoad {
            node: 1,
            syncs: latency(1.0, 5.0),
            ..Default::default()
        };
        let mut writes = latency(3.0, 12.0).unwrap();
        change(&mut node, &mut usage, &mut writes);
        node.usage = Some(usage);
        let mut load = v1::RegionLoad {
            nodes: vec![node],
            ..Default::default()
        };
        load.latencies.get_or_insert_default().writes = Some(writes);
        let tablets = [rows, 10.0].map(|rows_written_per_second| v1::TabletLoad {
            leader: 1,
            rows_written_per_second,
            ..Default::default()
        });
        diagnose(&mut load, &Default::default(), &tablets);
        assert!(load.summary.ends_with(". At p99: writes 12 ms."), "{}", load.summary);
        let kinds = load.bottlenecks.into_iter().map(|bottleneck| bottleneck.kind);
        [load.level].into_iter().chain(kinds).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_shortage_is_named_and_nothing_unknown_is_green() {
        assert_eq!(after(9e3, |_, _, _| {}), "ok");
        assert_eq!(after(90.0, |_, usage, _| usage.cpu_cores = None), "unknown");
        assert_eq!(after(9e3, |node, _, _| node.syncs = None), "warning NODE_SILENT");
        assert_eq!(
            after(90.0, |_, usage, _| usage.cpu_cores = Some(3.5)),
            "warning CPU_BUSY"
        );
        assert_eq!(
            after(90.0, |_, usage, _| usage.host_cpu_ratio = Some(0.95)),
            "warning HOST_BUSY"
        );
        assert_eq!(
            after(90.0, |_, _, writes| writes.failed_per_second = 2.0),
            "warning REQUESTS_FAIL"
        );
        let all = after(9e3, |node, usage, _| {
            node.syncs = latency(2.0, 150.0);
            node.throttled_writes_per_second = Some(1.0);
            usage.cpu_throttled_ratio = Some(0.3);
        });
        assert_eq!(all, "warning CPU_THROTTLED DISK_SLOW STORAGE_BEHIND HOT_TABLET");
    }
}
