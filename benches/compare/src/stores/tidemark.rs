//! Runs Tidemark: one region on loopback.

use super::tidemark_queries::TableReader;
use super::tidemark_sql::GatewayReader;
use super::{Store, StoreEnv, StoreInfo};
use crate::dataset::{Dataset, Shape};
use crate::http_client::responds_ok;
use crate::load::{Batch, Sender};
use crate::process::{Process, disk_bytes, output};
use crate::query::Reader;
use anyhow::{Context, Result};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tidemark_bench::fleet::Point;
use tidemark_bench::table::{self, Layout};
use tidemark_bench::workload::mutation;
use tidemark_client::{Client, ClientOptions, RowMutation, ScanRequest, Table};
use tidemark_harness::{NodeProcess, World, WorldOptions};
use tokio::runtime::Handle;

const TABLETS: u64 = 4;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Disk usage has settled when it is unchanged for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(6);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Tiny memtables and log segments for the restart, which force a flush and a log truncation.
const FORCE_FLUSH_SETTINGS: [(&str, &str); 2] = [
    ("TIDEMARK_STORAGE__MEMTABLES", "4MiB"),
    ("TIDEMARK_STORAGE__LOG_SEGMENT", "1MiB"),
];

pub(super) struct Tidemark {
    world: World,
    binary: PathBuf,
    version: String,
    /// The restarted servers.
    restarted: Vec<Process>,
    /// The program that answers the queries, in place of the Rust client.
    gateway: Option<PathBuf>,
    table: Table,
    dataset: Dataset,
    runtime: Handle,
}

pub(super) fn start(env: &StoreEnv, layout: Layout, nodes: u64) -> Result<Tidemark> {
    let binary = match env.binaries.get("tidemark") {
        Some(path) => path.clone(),
        None => tidemark_harness::world::binary("tidemarkd")?,
    };
    let version = env.version("tidemark", &output(&binary, "--version")?)?;
    env.runtime.block_on(async {
        let options = WorldOptions {
            dir: Some(env.dir.clone()),
            extra_config: match env.dataset.shape {
                Shape::Fleet => String::new(),
                // Runs of any length must have the same tablets.
                _ => "[cluster]\nsplit_load = 0\n".to_owned(),
            },
            ..WorldOptions::one(nodes)
        };
        let mut world = World::prepare(options)?;
        for node in &mut world.regions[0].nodes {
            *node = NodeProcess::new(&binary, node.dir(), node.spec().clone())?;
            node.add_environment([("TIDEMARK_NODE__MEMORY".to_owned(), env.node_memory.clone())]);
        }
        world.start_all().await?;
        let region = &world.regions[0];
        let options = ClientOptions::builder()
            .region(&region.name, region.addresses())
            .build()?;
        let client = Client::connect(options).await?;
        let table = table::create(&client, "bench", layout, env.dataset.splits(TABLETS), false).await?;
        Ok(Tidemark {
            world,
            binary,
            version,
            restarted: Vec::new(),
            gateway: None,
            table,
            dataset: env.dataset.clone(),
            runtime: env.runtime.clone(),
        })
    })
}

impl Tidemark {
    pub(super) fn through_sql(mut self) -> Result<Tidemark> {
        self.gateway = Some(tidemark_harness::world::binary("tidemark-sql").context("name it with --store")?);
        Ok(self)
    }
}

impl Store for Tidemark {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: self.world.regions[0].nodes.len() as u32,
            is_synced: true,
            durability: "fsync on a majority before responding",
            how: "Rust client, one call per batch; a row per device, a column per metric; \
                  4 tablets, which split only in the fleet shape",
        }
    }

    fn pids(&self) -> Vec<u32> {
        self.world.regions[0]
            .nodes
            .iter()
            .filter_map(|node| node.pid())
            .collect()
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        Ok(Box::new(RowSender {
            table: self.table.clone(),
            names: self.dataset.metric_names(),
            runtime: self.runtime.clone(),
        }))
    }

    fn reader(&self) -> Result<Option<Box<dyn Reader>>> {
        if let Some(program) = &self.gateway {
            let region = &self.world.regions[0];
            let log = region.nodes[0].dir().join("sql.log");
            return Ok(Some(Box::new(GatewayReader::start(
                program,
                &region.addresses(),
                &log,
            )?)));
        }
        Ok(Some(Box::new(TableReader {
            table: self.table.clone(),
            runtime: self.runtime.clone(),
        })))
    }

    /// Recent writes stay in memtables and the log, and there is no flush RPC. To measure disk usage, this restarts the
    /// servers with tiny limits, after all other measurements.
    fn settle(&mut self) -> Result<()> {
        let region = &mut self.world.regions[0];
        region.stop_all(Duration::from_secs(30))?;
        let environment = FORCE_FLUSH_SETTINGS.map(|(name, value)| (name, value.to_owned()));
        for node in &region.nodes {
            let arguments = ["--config".to_owned(), node.config_path().display().to_string()];
            let process = Process::start(&self.binary, &arguments, &environment, &node.log_path())?;
            self.restarted.push(process);
        }
        for (process, node) in self.restarted.iter_mut().zip(&region.nodes) {
            process.wait_ready(READY_TIMEOUT, || responds_ok(&node.spec().admin, "/readyz"))?;
        }
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let (mut last, mut since) = (0, Instant::now());
        while since.elapsed() < SETTLED_AFTER && Instant::now() < deadline {
            let bytes = self.disk_bytes()?;
            if bytes != last {
                (last, since) = (bytes, Instant::now());
            }
            std::thread::sleep(Duration::from_millis(250));
        }
        Ok(())
    }

    /// Everything below the data directories: tablets, Raft log, catalog.
    fn disk_bytes(&self) -> Result<u64> {
        let nodes = self.world.regions[0].nodes.iter();
        nodes.map(|node| disk_bytes(&node.data_dir())).sum()
    }

    fn samples(&mut self) -> Result<Option<u64>> {
        let count = self.runtime.block_on(self.table.count(ScanRequest::all()))?;
        Ok(Some(count.cells))
    }

    fn log_bytes(&self) -> Result<u64> {
        let nodes = self.world.regions[0].nodes.iter();
        nodes.map(|node| disk_bytes(&node.data_dir().join("log"))).sum()
    }

    fn stop(mut self: Box<Self>) -> Result<()> {
        for process in std::mem::take(&mut self.restarted) {
            process.stop()?;
        }
        self.world.regions[0]
            .stop_all(Duration::from_secs(30))
            .context("tidemarkd")
    }
}

struct RowSender {
    table: Table,
    names: Vec<String>,
    runtime: Handle,
}

impl Sender for RowSender {
    fn send(&mut self, batch: &Batch) -> Result<()> {
        let rows = batch.iter().map(|(device, timestamp, values)| {
            let point = Point {
                device,
                timestamp,
                values,
            };
            mutation(&point, &self.names)
        });
        let rows: Vec<RowMutation> = rows.collect();
        self.runtime.block_on(self.table.mutate_rows(&rows)).into_result()?;
        Ok(())
    }
}
