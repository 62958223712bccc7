//! What a region's nodes have read, written and counted. Unlike times, these do not depend on the machine's load.

use crate::cluster::Cluster;
use anyhow::{Context, Result};
use std::path::Path;
use tidemark_bench::meter::usage;
use tidemark_compare::http_client::Connection;

/// Totals of all nodes since they started, from `/proc`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    /// Bytes read from files, whether or not the page cache had them. Flushes and compactions are left out, because
    /// they are no part of the read that they happen to overlap.
    pub(crate) read: f64,
    /// Bytes written by all threads.
    pub(crate) written: f64,
    /// The same without sockets, and in whole pages. It stays 0 on a file system in memory.
    pub(crate) written_to_disk: f64,
    pub(crate) cpu_seconds: f64,
}

impl Counters {
    pub(crate) fn of(cluster: &Cluster) -> Result<Counters> {
        let mut sum = Counters::default();
        for pid in cluster.pids() {
            let process = Path::new("/proc").join(pid.to_string());
            sum.read += io_counter(&process, "rchar")? - background_read(&process)?;
            sum.written += io_counter(&process, "wchar")?;
            sum.written_to_disk += io_counter(&process, "write_bytes")?;
            sum.cpu_seconds += usage(pid)?.cpu.as_secs_f64();
        }
        Ok(sum)
    }

    /// The increase during `operation`.
    pub(crate) fn during(cluster: &Cluster, operation: impl FnOnce() -> Result<()>) -> Result<Counters> {
        let before = Counters::of(cluster)?;
        operation()?;
        let after = Counters::of(cluster)?;
        Ok(Counters {
            read: (after.read - before.read).max(0.0),
            written: after.written - before.written,
            written_to_disk: after.written_to_disk - before.written_to_disk,
            cpu_seconds: after.cpu_seconds - before.cpu_seconds,
        })
    }
}

fn io_counter(task: &Path, name: &str) -> Result<f64> {
    let text = std::fs::read_to_string(task.join("io"))?;
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok();
    let value = text.lines().find_map(value);
    value.with_context(|| format!("{}/io has no {name}", task.display()))
}

/// The bytes that RocksDB's thread pools have read. Those threads last as long as the process.
fn background_read(process: &Path) -> Result<f64> {
    let mut bytes = 0.0;
    for thread in std::fs::read_dir(process.join("task"))? {
        let thread = thread?.path();
        // Other threads may exit meanwhile.
        if std::fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with("rocksdb:")) {
            bytes += io_counter(&thread, "rchar")?;
        }
    }
    Ok(bytes)
}

/// The text of all nodes' `/metrics`.
pub(crate) struct Metrics(String);

impl Metrics {
    pub(crate) fn of(cluster: &Cluster) -> Result<Metrics> {
        let mut text = String::new();
        for address in cluster.admin_addresses().split(',') {
            text += &String::from_utf8(Connection::open(address)?.request("GET", "/metrics", b"")?)?;
        }
        Ok(Metrics(text))
    }

    /// The sum of a metric over its labels and the nodes. A counter is absent until its first increment.
    pub(crate) fn sum(&self, name: &str) -> f64 {
        let value = |line: &str| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            if labels.is_empty() || labels.starts_with('{') {
                value.parse::<f64>().ok()
            } else {
                None
            }
        };
        self.0.lines().filter_map(value).sum()
    }

    /// The gRPC calls of a method that have ended.
    pub(crate) fn calls(&self, method: &str) -> f64 {
        let prefix = format!("tidemark_grpc_requests_total{{method=\"{method}\",");
        let value = |line: &str| line.strip_prefix(&prefix)?.rsplit_once(' ')?.1.parse::<f64>().ok();
        self.0.lines().filter_map(value).sum()
    }
}

/// How often RocksDB needs a block during `operation`, in the region that needs the most. Unlike bytes read, this
/// counts what the block cache has. That matters for few rows, where opening a tablet already caches most blocks.
pub(crate) fn blocks_read(regions: &[&Cluster], operation: impl FnOnce() -> Result<()>) -> Result<f64> {
    let lookups = |region: &&Cluster| {
        let metrics = Metrics::of(region)?;
        let hits = metrics.sum("tidemark_rocksdb_block_cache_hits_total");
        anyhow::Ok(hits + metrics.sum("tidemark_rocksdb_block_cache_misses_total"))
    };
    let before: Vec<f64> = regions.iter().map(lookups).collect::<Result<_>>()?;
    operation()?;
    let mut most: f64 = 0.0;
    for (region, before) in regions.iter().zip(before) {
        most = most.max(lookups(region)? - before);
    }
    Ok(most)
}

/// The size of the files of all tables.
pub(crate) fn stored_bytes(cluster: &Cluster) -> Result<f64> {
    let bytes = Metrics::of(cluster)?.sum("tidemark_table_disk_bytes");
    anyhow::ensure!(bytes > 0.0, "the nodes report no files");
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels_only() {
        let metrics = Metrics("# HELP a 1\na{table=\"t u\"} 2\na 3\na_limit 100\n".to_owned());
        assert_eq!(metrics.sum("a"), 5.0);
    }
}
