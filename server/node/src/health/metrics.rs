//! [`NodeMetrics`]: the metrics of the build, the disk, the replicas and RocksDB, measured at scrape time.

use crate::health::process::ProcessMetrics;
use crate::health::status::NodeStatus;
use crate::layers::Layers;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_consensus::FileLog;
use tidemark_control::TabletRegistry;
use tidemark_control::budgets::Absentee;
use tidemark_engine::RocksStats;
use tidemark_ops::Readiness;
use tidemark_runtime::{Collector, GaugeFamily, Metrics, TotalFamily};
use tidemark_services::NodeClients;
use tidemark_tablet::EngineFactory;

/// A metric's name, its help text and the function that measures it.
type Declaration<S, V> = (&'static str, &'static str, fn(&S) -> V);

const NODE_GAUGES: [Declaration<NodeMetrics, Option<u64>>; 5] = [
    ("tidemark_node_ready", "1 if `/readyz` succeeds, otherwise 0", |node| {
        Some(node.status.ready().is_ok().into())
    }),
    (
        "tidemark_disk_free_bytes",
        "Free bytes of the data directory's file system",
        |node| {
            node.status
                .disk()
                .is_measured()
                .then(|| node.status.disk().free_bytes())
        },
    ),
    (
        "tidemark_disk_used_bytes",
        "Used bytes of the data directory's file system",
        |node| {
            node.status
                .disk()
                .is_measured()
                .then(|| node.status.disk().used_bytes())
        },
    ),
    (
        "tidemark_disk_reserve_bytes",
        "The free bytes below which this node rejects writes",
        |node| Some(node.status.disk().reserve_bytes()),
    ),
    (
        "tidemark_raft_log_bytes",
        "Bytes of Raft log segments on disk",
        |node| Some(node.log.bytes_on_disk()),
    ),
];

const ROCKS_GAUGES: [Declaration<RocksStats, u64>; 10] = [
    (
        "tidemark_rocksdb_block_cache_bytes",
        "Bytes in the block cache",
        |stats| stats.block_cache_bytes,
    ),
    ("tidemark_row_cache_bytes", "Bytes in the row cache", |stats| {
        stats.row_cache_bytes
    }),
    (
        "tidemark_rocksdb_memtable_bytes",
        "Bytes in the memtables of all replicas",
        |stats| stats.memtable_bytes,
    ),
    (
        "tidemark_rocksdb_memtable_limit_bytes",
        "The memtable budget, above which writes are throttled",
        |stats| stats.memtable_limit_bytes,
    ),
    (
        "tidemark_rocksdb_pending_compaction_bytes",
        "Estimated bytes that compactions have yet to rewrite",
        |stats| stats.pending_compaction_bytes,
    ),
    (
        "tidemark_series_head_bytes",
        "Bytes of series writes that have not been encoded into blocks yet; an estimate",
        |stats| stats.head_bytes,
    ),
    (
        "tidemark_series_sealing_backlog_bytes",
        "Bytes of series writes that are overdue for encoding into blocks",
        |stats| stats.sealing_backlog_bytes,
    ),
    (
        "tidemark_series_summaries_bytes",
        "Memory of the newest points of each row and of the statistics of the open time blocks",
        |stats| stats.summary_bytes,
    ),
    (
        "tidemark_rocksdb_level0_files_max",
        "The most level-0 files of any column family. Writes are throttled above 10",
        |stats| stats.level0_files_max,
    ),
    (
        "tidemark_rocksdb_stalled_replicas",
        "Replicas whose writes are delayed or stopped until flushes or compactions catch up",
        |stats| stats.stalled_tablets,
    ),
];

const ROCKS_TOTALS: [Declaration<RocksStats, f64>; 6] = [
    (
        "tidemark_rocksdb_flush_written_bytes",
        "Bytes written by flushes",
        |stats| stats.flush_written_bytes as f64,
    ),
    (
        "tidemark_rocksdb_compaction_read_bytes",
        "Bytes read by compactions",
        |stats| stats.compaction_read_bytes as f64,
    ),
    (
        "tidemark_rocksdb_compaction_written_bytes",
        "Bytes written by compactions",
        |stats| stats.compaction_written_bytes as f64,
    ),
    (
        "tidemark_rocksdb_stall_seconds",
        "Time that writes have waited for flushes and compactions, summed over replicas",
        |stats| stats.stall_micros as f64 / 1e6,
    ),
    (
        "tidemark_rocksdb_block_cache_hits",
        "Blocks found in the block cache",
        |stats| stats.block_cache_hits as f64,
    ),
    (
        "tidemark_rocksdb_block_cache_misses",
        "Blocks not found in the block cache",
        |stats| stats.block_cache_misses as f64,
    ),
];

/// Measures the node at each scrape, for as long as it exists.
pub(crate) struct NodeMetrics {
    status: Arc<NodeStatus>,
    registry: Arc<TabletRegistry>,
    log: Arc<FileLog>,
    engines: Arc<dyn EngineFactory>,
    peers: Arc<NodeClients>,
    process: ProcessMetrics,
    round_trips: GaugeFamily,
    throttled: GaugeFamily,
    run_queue_delay: GaugeFamily,
    pause: GaugeFamily,
    replicas: GaugeFamily,
    quiescent: GaugeFamily,
    table_bytes: GaugeFamily,
    node_budget: GaugeFamily,
    peer_budgets: GaugeFamily,
    reader_budgets: GaugeFamily,
    /// The families of the declarations above, in their order.
    node_gauges: Vec<GaugeFamily>,
    rocks_gauges: Vec<GaugeFamily>,
    rocks_totals: Vec<TotalFamily>,
}

impl NodeMetrics {
    /// Declares the metrics and adds their collector to the registry.
    pub(crate) fn register(metrics: &Metrics, status: Arc<NodeStatus>, layers: &Layers) -> Arc<NodeMetrics> {
        let build = metrics.gauge(
            "tidemark_build_info",
            "Always 1; the label is the version",
            &["version"],
        );
        build.with(&[tidemark_runtime::release::name()]).set(1.0);
        let help = "Always 1; the labels identify the node";
        let (node, settings) = (
            metrics.gauge("tidemark_node_info", help, &["node_id", "zone"]),
            status.settings(),
        );
        node.with(&[&settings.node.0.to_string(), &settings.raw.node.zone])
            .set(1.0);
        let collector = Arc::new(NodeMetrics {
            status,
            registry: layers.registry.clone(),
            log: layers.log.clone(),
            engines: layers.engines.clone(),
            peers: layers.peers.clone(),
            process: ProcessMetrics::new(metrics),
            round_trips: metrics.gauge(
                "tidemark_node_round_trip_seconds",
                "The fastest of the last eight pings to another node of the region",
                &["to_node"],
            ),
            throttled: metrics.gauge(
                "tidemark_cpu_throttled_ratio",
                "Share of the scheduling periods of the last 10 s in which the cgroup's CPU limit stopped the node",
                &[],
            ),
            run_queue_delay: metrics.gauge(
                "tidemark_run_queue_delay_seconds",
                "How long a task that is ready waits for a core. From 0.5, the node refuses new writes and scans",
                &[],
            ),
            pause: metrics.gauge(
                "tidemark_process_pause_seconds",
                "For how long the whole process keeps being stopped: the median delay of a timer in the last seconds",
                &[],
            ),
            replicas: metrics.gauge("tidemark_replicas", "Replicas on this node, by role", &["role"]),
            quiescent: metrics.gauge(
                "tidemark_replicas_quiescent",
                "Replicas on this node that are quiescent: idle and sending no Raft messages",
                &[],
            ),
            table_bytes: metrics.gauge(
                "tidemark_table_disk_bytes",
                "Bytes of the files of this node's replicas, by table",
                &["table"],
            ),
            node_budget: metrics.gauge(
                "tidemark_raft_log_outage_budget_seconds",
                "How long another node may be away and still catch up from this node's Raft log; absent while idle",
                &[],
            ),
            peer_budgets: metrics.gauge(
                "tidemark_replication_outage_budget_seconds",
                "How long a peer of the table may be away before this node expires its link; absent while idle",
                &["table"],
            ),
            reader_budgets: metrics.gauge(
                "tidemark_changes_outage_budget_seconds",
                "How long a reader of the table's changes may be away: the table's setting, or what this disk can keep",
                &["table"],
            ),
            node_gauges: NODE_GAUGES.map(|(name, help, _)| metrics.gauge(name, help, &[])).into(),
            rocks_gauges: ROCKS_GAUGES
                .map(|(name, help, _)| metrics.gauge(name, help, &[]))
                .into(),
            rocks_totals: ROCKS_TOTALS
                .map(|(name, help, _)| metrics.total(name, help, &[]))
                .into(),
        });
        metrics.add_collector(&collector);
        collector
    }

    fn collect_budgets(&self) {
        let budgets = self.status.budgets();
        let seconds_by_table = |absentee: Absentee| {
            let found = budgets.outages.iter().filter(move |budget| budget.absentee == absentee);
            found.map(|budget| ([budget.table.as_str()], budget.time.as_secs_f64()))
        };
        let of_node = seconds_by_table(Absentee::Node).next();
        self.node_budget.set_known(of_node.map(|(_, seconds)| seconds));
        self.peer_budgets.replace(seconds_by_table(Absentee::Peer));
        self.reader_budgets.replace(seconds_by_table(Absentee::Reader));
    }

    fn collect_pressure(&self) {
        let cpu = self.status.cpu_pressure();
        self.throttled
            .unlabelled()
            .set(f64::from(cpu.throttled_percent) / 100.0);
        self.run_queue_delay.unlabelled().set(cpu.run_queue_delay.as_secs_f64());
        self.pause.unlabelled().set(cpu.pause.as_secs_f64());
        let mut seconds = BTreeMap::new();
        for (node, round_trip) in self.peers.round_trips() {
            seconds.insert(node.0.to_string(), round_trip.as_secs_f64());
        }
        self.round_trips
            .replace(seconds.iter().map(|(node, seconds)| ([node.as_str()], *seconds)));
    }

    fn collect_replicas(&self) {
        let all = self.registry.all();
        let leaders = all.iter().filter(|tablet| tablet.is_leader()).count();
        let followers = all.len() - leaders;
        self.replicas
            .replace([(["leader"], leaders as f64), (["follower"], followers as f64)]);
        let quiescent = all.iter().filter(|tablet| tablet.group().is_quiescent()).count();
        self.quiescent.unlabelled().set(quiescent as f64);
        let mut bytes: BTreeMap<&str, u64> = BTreeMap::new();
        for tablet in &all {
            *bytes.entry(&tablet.descriptor().table_name).or_default() += tablet.disk_bytes();
        }
        self.table_bytes
            .replace(bytes.into_iter().map(|(table, bytes)| ([table], bytes as f64)));
    }
}

impl Collector for NodeMetrics {
    fn collect(&self) {
        self.process.collect();
        self.collect_pressure();
        self.collect_replicas();
        self.collect_budgets();
        for (gauge, (_, _, measure)) in self.node_gauges.iter().zip(NODE_GAUGES) {
            gauge.set_known(measure(self).map(|value| value as f64));
        }
        let Some(stats) = self.engines.stats() else { return };
        for (gauge, (_, _, measure)) in self.rocks_gauges.iter().zip(ROCKS_GAUGES) {
            gauge.unlabelled().set(measure(&stats) as f64);
        }
        for (total, (_, _, measure)) in self.rocks_totals.iter().zip(ROCKS_TOTALS) {
            total.set(&[], measure(&stats));
        }
    }
}

#[cfg(test)]
#[path = "metrics_tests.rs"]
mod tests;
