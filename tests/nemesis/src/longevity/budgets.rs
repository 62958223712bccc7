//! Reads from the nodes' metrics which budgets a run has reached. A run that has not reached them proves little.

use super::Rig;
use super::schedule::{MIB, ROW_CACHE_MIB};
use crate::cluster::NodeRef;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_harness::ready::http_get;

const INTERVAL: Duration = Duration::from_secs(10);
/// A cache counts as full from this share of its limit on.
const FULL_PERCENT: f64 = 85.0;

/// The most that the run has seen of each budget.
#[derive(Debug, Default)]
pub(super) struct Budgets {
    pub(super) expired_links: u64,
    pub(super) cut_change_logs: u64,
    nodes: BTreeMap<NodeRef, Peaks>,
    /// The kinds of problem that health has reported. Some budgets show only there.
    problems: BTreeSet<String>,
}

/// The peaks of one node. Its counters start again at a restart, so their peaks are lower bounds.
#[derive(Debug, Default)]
struct Peaks {
    block_cache_percent: f64,
    row_cache_percent: f64,
    memtables_percent: f64,
    log_evictions: f64,
    snapshots: f64,
}

/// Polls the metrics of every node.
pub(super) async fn watch(rig: &Rig<'_>) -> Result<()> {
    let watch_node = async |at| {
        loop {
            // A node that is down has no metrics.
            if let Ok((200, metrics)) = http_get(rig.cluster.admin(at), "/metrics").await {
                rig.budgets.lock().record(at, &metrics);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    futures::future::join_all(rig.cluster.all().into_iter().map(watch_node)).await;
    Ok(())
}

impl Budgets {
    fn record(&mut self, at: NodeRef, metrics: &str) {
        let value = |name| series(metrics, name).map(|series| series.value).sum::<f64>();
        let raise = |peak: &mut f64, now: f64| {
            if now.is_finite() {
                *peak = peak.max(now);
            }
        };
        let peaks = self.nodes.entry(at).or_default();
        let block_cache =
            value("tidemark_rocksdb_block_cache_bytes") / value("tidemark_rocksdb_block_cache_limit_bytes");
        let memtables = value("tidemark_rocksdb_memtable_bytes") / value("tidemark_rocksdb_memtable_limit_bytes");
        let row_cache = value("tidemark_row_cache_bytes") / (ROW_CACHE_MIB * MIB) as f64;
        raise(&mut peaks.block_cache_percent, 100.0 * block_cache);
        raise(&mut peaks.memtables_percent, 100.0 * memtables);
        raise(&mut peaks.row_cache_percent, 100.0 * row_cache);
        raise(
            &mut peaks.log_evictions,
            value("tidemark_raft_log_retention_evictions_total"),
        );
        let received = series(metrics, "tidemark_snapshots_total").filter(|series| series.labels.contains("received"));
        raise(&mut peaks.snapshots, received.map(|series| series.value).sum());
        for problem in series(metrics, "tidemark_cluster_problems").filter(|series| series.value > 0.0) {
            self.problems
                .extend(problem.labels.split('"').nth(1).map(str::to_owned));
        }
    }
}

/// Reports the budgets, and fails the run if it has missed one.
pub(super) fn require_reached(rig: &Rig<'_>) {
    let budgets = rig.budgets.lock();
    for (at, peaks) in &budgets.nodes {
        let usage = format!(
            "{at} filled its block cache to {:.0} %, its row cache to {:.0} % and its memtables to {:.0} %",
            peaks.block_cache_percent, peaks.row_cache_percent, peaks.memtables_percent
        );
        if peaks.block_cache_percent.min(peaks.row_cache_percent) < FULL_PERCENT {
            rig.find("vacuity", usage);
        } else {
            rig.verdict.lock().note(usage);
        }
    }
    let total = |peak: fn(&Peaks) -> f64| budgets.nodes.values().map(peak).sum::<f64>() as u64;
    for (counter, amount) in [
        ("links that exceeded their backlog budget", budgets.expired_links),
        (
            "retained logs that exceeded their budget",
            total(|peaks| peaks.log_evictions),
        ),
        ("snapshots received", total(|peaks| peaks.snapshots)),
    ] {
        rig.count(counter, amount);
        rig.require_count(counter, 1);
    }
    rig.count("change logs that exceeded their budget", budgets.cut_change_logs);
    rig.require_count(
        "change logs that exceeded their budget",
        u64::from(rig.schedule.has_disks),
    );
    let problems: Vec<&str> = budgets.problems.iter().map(String::as_str).collect();
    rig.verdict
        .lock()
        .note(format!("health has reported: {}", problems.join(", ")));
}

/// One line of Prometheus's text format.
struct Series<'a> {
    labels: &'a str,
    value: f64,
}

fn series<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = Series<'a>> {
    metrics.lines().filter_map(move |line| {
        let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        let value = value.parse().ok()?;
        (labels.is_empty() || labels.starts_with('{')).then_some(Series { labels, value })
    })
}
