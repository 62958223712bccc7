//! Runs single-node VictoriaMetrics and writes with the line protocol, as its own benchmarks do.

use super::lines::LineSender;
use super::victoria_metrics_queries::MetricsQlReader;
use super::{Store, StoreEnv, StoreInfo};
use crate::dataset::Dataset;
use crate::http_client::{Connection, responds_ok};
use crate::load::Sender;
use crate::process::{Process, disk_bytes, free_port};
use crate::query::Reader;
use anyhow::{Context, Result};
use std::path::PathBuf;
use std::time::Duration;

/// How long to wait for obsolete files to be deleted after the forced merge.
const CLEANUP_DELAY: Duration = Duration::from_secs(3);

pub(super) struct VictoriaMetrics {
    process: Process,
    host: String,
    data: PathBuf,
    version: String,
    dataset: Dataset,
}

pub(super) fn start(env: &StoreEnv) -> Result<VictoriaMetrics> {
    let name = "victoria-metrics";
    let program = env.program(name, name, "usr/bin/victoria-metrics", "--version")?;
    let data = env.dir.join("data");
    let host = format!("127.0.0.1:{}", free_port()?);
    let arguments = [
        format!("-storageDataPath={}", data.display()),
        format!("-httpListenAddr={host}"),
        // The readings have fixed timestamps in the past, beyond the default retention.
        "-retentionPeriod=100y".to_owned(),
        // A query of a large fleet exceeds the default.
        "-search.maxUniqueTimeseries=100000000".to_owned(),
    ];
    let mut process = Process::start(&program.path, &arguments, &[], &env.dir.join("log"))?;
    process.wait_ready(Duration::from_secs(60), || responds_ok(&host, "/health"))?;
    Ok(VictoriaMetrics {
        process,
        host,
        data,
        version: program.version,
        dataset: env.dataset.clone(),
    })
}

impl Store for VictoriaMetrics {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: 1,
            is_synced: false,
            durability: "none: acknowledged from memory, on disk within seconds",
            how: "line protocol over HTTP; a series per device and metric; -retentionPeriod=100y; \
                  no limit on the series of a query; \
                  its latest-value queries read five minutes and what has arrived since",
        }
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.process.pid()]
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        let sender = LineSender::open(&self.host, "/write?precision=ms", self.dataset.metric_names())?;
        Ok(Box::new(sender))
    }

    fn make_visible(&mut self, _samples: u64) -> Result<()> {
        Connection::open(&self.host)?.request("GET", "/internal/force_flush", b"")?;
        Ok(())
    }

    fn reader(&self) -> Result<Option<Box<dyn Reader>>> {
        Ok(Some(Box::new(MetricsQlReader(Connection::open(&self.host)?))))
    }

    fn settle(&mut self) -> Result<()> {
        Connection::open(&self.host)?.request("GET", "/internal/force_merge", b"")?;
        std::thread::sleep(CLEANUP_DELAY);
        Ok(())
    }

    fn disk_bytes(&self) -> Result<u64> {
        disk_bytes(&self.data)
    }

    /// Rows of its storage, by its own metrics.
    fn samples(&mut self) -> Result<Option<u64>> {
        let metrics = Connection::open(&self.host)?.request("GET", "/metrics", b"")?;
        let metrics = String::from_utf8_lossy(&metrics).into_owned();
        let rows = metrics
            .lines()
            .filter(|line| line.starts_with("vm_rows{type=\"storage/"));
        let counts = rows.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        Ok(Some(counts.sum::<f64>() as u64))
    }

    fn stop(self: Box<Self>) -> Result<()> {
        self.process.stop().context("VictoriaMetrics")
    }
}
