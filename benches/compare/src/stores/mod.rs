//! The [`Store`] trait, and its implementation for each compared store.

mod cassandra;
mod etcd;
mod hbase;
mod influxdb;
mod lines;
mod questdb;
mod rocks;
mod tidemark;
mod victoria_metrics;

use crate::load::Sender;
use crate::package::PackageCache;
use anyhow::{Result, bail};
use serde::Serialize;
use std::path::PathBuf;
use tidemark_bench::fleet::Fleet;

/// The names of all stores, in report order.
pub const NAMES: &[&str] = &[
    "tidemark-cells",
    "tidemark-series",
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

/// The environment in which a store is started.
#[derive(Clone, Debug)]
pub struct StoreEnv {
    /// The package cache.
    pub packages: PackageCache,
    /// An empty directory for this store alone.
    pub dir: PathBuf,
    /// The data to load.
    pub fleet: Fleet,
    /// Points per batch.
    pub batch: u64,
    /// Runs the Tidemark and etcd clients.
    pub runtime: tokio::runtime::Handle,
}

/// The context needed to interpret a store's results.
#[derive(Clone, Debug, Serialize)]
pub struct StoreInfo {
    /// The package version.
    pub version: String,
    /// Replication factor.
    pub copies: u32,
    /// How durable an acknowledged batch is.
    pub durability: &'static str,
    /// Protocol, data model and every setting that is not the default.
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
        "tidemark-cells" => Box::new(tidemark::start(env, Layout::Cells)?),
        "tidemark-series" => Box::new(tidemark::start(env, Layout::Series)?),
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
