//! Runs single-node VictoriaMetrics and writes with the line protocol, as its own benchmarks do.

use super::lines::LineSender;
use super::{Store, StoreEnv, StoreInfo};
use crate::http_client::{Connection, responds_ok};
use crate::load::Sender;
use crate::process::{Process, disk_bytes, free_port};
use anyhow::{Context, Result};
use std::path::PathBuf;
use std::time::Duration;
use tidemark_bench::fleet::Fleet;

/// How long to wait for obsolete files to be deleted after the forced flush and merge.
const CLEANUP_DELAY: Duration = Duration::from_secs(3);

pub(super) struct VictoriaMetrics {
    process: Process,
    host: String,
    data: PathBuf,
    version: String,
    fleet: Fleet,
}

pub(super) fn start(env: &StoreEnv) -> Result<VictoriaMetrics> {
    let package = env.packages.debian("victoria-metrics")?;
    let data = env.dir.join("data");
    let host = format!("127.0.0.1:{}", free_port()?);
    let arguments = [
        format!("-storageDataPath={}", data.display()),
        format!("-httpListenAddr={host}"),
        // The readings have fixed timestamps in the past, beyond the default retention.
        "-retentionPeriod=100y".to_owned(),
    ];
    let binary = package.dir.join("usr/bin/victoria-metrics");
    let mut process = Process::start(&binary, &arguments, &[], &env.dir.join("log"))?;
    process.wait_ready(Duration::from_secs(60), || responds_ok(&host, "/health"))?;
    Ok(VictoriaMetrics {
        process,
        host,
        data,
        version: package.version,
        fleet: env.fleet.clone(),
    })
}

impl Store for VictoriaMetrics {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: 1,
            durability: "none: acknowledged from memory, on disk within seconds",
            how: "line protocol over HTTP; a series per device and metric; -retentionPeriod=100y",
        }
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.process.pid()]
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        let sender = LineSender::open(&self.host, "/write?precision=ms", self.fleet.metric_names())?;
        Ok(Box::new(sender))
    }

    fn settle(&mut self) -> Result<()> {
        let mut connection = Connection::open(&self.host)?;
        connection.request("GET", "/internal/force_flush", b"")?;
        connection.request("GET", "/internal/force_merge", b"")?;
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
