//! The [`Store`] trait, and its implementation for each compared store.

mod cassandra;
mod etcd;
mod hbase;
mod influxdb;
mod lines;
mod questdb;
mod questdb_queries;
mod rocks;
mod tidemark;
mod tidemark_queries;
mod tidemark_sql;
mod victoria_metrics;
mod victoria_metrics_queries;

pub use lines::LineSender;

use crate::dataset::Dataset;
use crate::load::Sender;
use crate::package::PackageCache;
use crate::process::output;
use crate::query::Reader;
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The names of all stores, in report order.
pub const NAMES: &[&str] = &[
    "tidemark",
    "tidemark-single",
    "tidemark-sql",
    "tidemark-cells",
    "rocksdb-cells",
    "rocksdb-points",
    "victoria-metrics",
    "influxdb",
    "etcd",
    "questdb",
    "hbase",
    "hbase-hsync",
    "cassandra",
    "cassandra-batch",
];

/// The stores that the queries are compared on by default.
pub const QUERIED: &[&str] = &["tidemark", "tidemark-single", "victoria-metrics", "questdb"];

/// The stores whose program `--binary` can replace. `tidemark` applies to all its variants.
pub const REPLACEABLE: &[&str] = &["tidemark", "victoria-metrics", "questdb", "influxdb", "etcd"];

/// The environment in which a store is started.
#[derive(Clone, Debug)]
pub struct StoreEnv {
    /// The package cache.
    pub packages: PackageCache,
    /// Programs that replace the packaged ones, by store.
    pub binaries: BTreeMap<String, PathBuf>,
    /// The versions of those that do not report one, by store.
    pub binary_versions: BTreeMap<String, String>,
    /// An empty directory for this store alone.
    pub dir: PathBuf,
    /// The data to load.
    pub dataset: Dataset,
    /// Points per batch.
    pub batch: u64,
    /// The `node.memory` setting of each Tidemark node.
    pub node_memory: String,
    /// Runs the Tidemark and etcd clients.
    pub runtime: tokio::runtime::Handle,
}

/// A store's server.
struct Program {
    path: PathBuf,
    version: String,
}

impl StoreEnv {
    /// The store's `--binary`, or else the file at `path` in a Debian package.
    fn program(&self, store: &str, package: &str, path: &str, version_argument: &str) -> Result<Program> {
        let (path, version) = match self.binaries.get(store) {
            Some(path) => (path.clone(), self.version(store, &output(path, version_argument)?)?),
            None => {
                let package = self.packages.debian(package)?;
                (package.dir.join(path), package.version)
            }
        };
        Ok(Program { path, version })
    }

    /// The version in a store's description of itself, or else its `--binary-version`.
    fn version(&self, store: &str, description: &str) -> Result<String> {
        let given = || self.binary_versions.get(store).cloned();
        let version = version_in(description).map(str::to_owned).or_else(given);
        version.with_context(|| format!("it reports no version; pass --binary-version {store}=VERSION"))
    }
}

/// The first three numbers that are joined by dots.
fn version_in(text: &str) -> Option<&str> {
    let mut words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    words.find(|word| word.split('.').filter(|part| !part.is_empty()).count() == 3)
}

/// The context needed to interpret a store's results.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoreInfo {
    /// Its version.
    pub version: String,
    /// Replication factor.
    pub copies: u32,
    /// Whether it syncs a batch to disk before it responds.
    pub is_synced: bool,
    /// How durable an acknowledged batch is.
    #[serde(skip_deserializing)]
    pub durability: &'static str,
    /// Protocol, data model and every setting that is not the default.
    #[serde(skip_deserializing)]
    pub how: &'static str,
}

/// A running store, initially empty.
pub trait Store {
    /// Describes the store's version and configuration.
    fn info(&self) -> StoreInfo;
    /// Its process IDs; empty if it is embedded in this process.
    fn pids(&self) -> Vec<u32>;
    /// Child processes that act as its client, whose CPU counts as client CPU.
    fn client_pids(&self) -> Vec<u32> {
        Vec::new()
    }
    /// Opens a connection. Called once per client.
    fn sender(&self) -> Result<Box<dyn Sender>>;
    /// Returns once queries see the batches that were acknowledged before the call, which hold `samples` values.
    fn make_visible(&mut self, _samples: u64) -> Result<()> {
        Ok(())
    }
    /// Opens a connection for queries; `None` if they are not implemented for this store.
    fn reader(&self) -> Result<Option<Box<dyn Reader>>> {
        Ok(None)
    }
    /// Flushes and compacts the loaded data into its final on-disk form, as far as the store allows.
    fn settle(&mut self) -> Result<()>;
    /// Bytes on disk, all copies together, log included.
    fn disk_bytes(&self) -> Result<u64>;
    /// The write-ahead log's share of those bytes, if separable. It does not grow with the data.
    fn log_bytes(&self) -> Result<u64> {
        Ok(0)
    }
    /// The number of samples that the store reports; `None` if it cannot count them.
    fn samples(&mut self) -> Result<Option<u64>>;
    /// Stops the store.
    fn stop(self: Box<Self>) -> Result<()>;
}

/// Starts a store by name. On an error, the store is skipped.
pub fn start(name: &str, env: &StoreEnv) -> Result<Box<dyn Store>> {
    use tidemark_bench::table::Layout;
    Ok(match name {
        "tidemark" => Box::new(tidemark::start(env, Layout::Series, 3)?),
        "tidemark-single" => Box::new(tidemark::start(env, Layout::Series, 1)?),
        "tidemark-sql" => Box::new(tidemark::start(env, Layout::Series, 1)?.through_sql()?),
        "tidemark-cells" => Box::new(tidemark::start(env, Layout::Cells, 3)?),
        "rocksdb-cells" => Box::new(rocks::start(env, rocks::Record::Cell)?),
        "rocksdb-points" => Box::new(rocks::start(env, rocks::Record::Point)?),
        "victoria-metrics" => Box::new(victoria_metrics::start(env)?),
        "influxdb" => Box::new(influxdb::start(env)?),
        "etcd" => Box::new(etcd::start(env)?),
        "questdb" => Box::new(questdb::start(env)?),
        "hbase" => Box::new(hbase::start(env, hbase::Sync::Flush)?),
        "hbase-hsync" => Box::new(hbase::start(env, hbase::Sync::Fsync)?),
        "cassandra" => Box::new(cassandra::start(env, cassandra::Sync::Periodic)?),
        "cassandra-batch" => Box::new(cassandra::start(env, cassandra::Sync::Batch)?),
        other => bail!("unknown store {other:?}; choose from {}", NAMES.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_found_in_a_description() {
        let victoria = "victoria-metrics-20260821-101500-tags-v1.150.0-0-g1a2b3c";
        assert_eq!(version_in(victoria), Some("1.150.0"));
        assert_eq!(
            version_in("Build Information: QuestDB 9.3.4, JDK 17.0.15"),
            Some("9.3.4")
        );
        assert_eq!(version_in("built 2026.\n"), None);
    }
}
