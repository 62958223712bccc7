//! Runs InfluxDB 1.x from its Debian package and writes with the line protocol.

use super::lines::LineSender;
use super::{Store, StoreEnv, StoreInfo};
use crate::dataset::Dataset;
use crate::http_client::{Connection, responds_ok};
use crate::load::Sender;
use crate::process::{Process, disk_bytes, free_port};
use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long to wait for the full compaction.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct InfluxDb {
    process: Option<Process>,
    binary: PathBuf,
    dir: PathBuf,
    host: String,
    version: String,
    dataset: Dataset,
}

pub(super) fn start(env: &StoreEnv) -> Result<InfluxDb> {
    let program = env.program("influxdb", "influxdb", "usr/bin/influxd", "version")?;
    let mut influx = InfluxDb {
        process: None,
        binary: program.path,
        dir: env.dir.clone(),
        host: String::new(),
        version: program.version,
        dataset: env.dataset.clone(),
    };
    influx.launch("")?;
    let mut connection = Connection::open(&influx.host)?;
    connection.request("POST", "/query?q=CREATE%20DATABASE%20bench", b"")?;
    Ok(influx)
}

impl InfluxDb {
    /// Starts InfluxDB with its defaults plus `data_settings` in the `[data]` section.
    fn launch(&mut self, data_settings: &str) -> Result<()> {
        let place = |name: &str| self.dir.join(name).display().to_string();
        let host = format!("127.0.0.1:{}", free_port()?);
        let config = format!(
            "reporting-disabled = true\nbind-address = \"127.0.0.1:{}\"\n[meta]\ndir = {:?}\n[data]\ndir = {:?}\n\
             wal-dir = {:?}\n{data_settings}\n[http]\nbind-address = {host:?}\nlog-enabled = false\n\
             [monitor]\nstore-enabled = false\n",
            free_port()?,
            place("meta"),
            place("data"),
            place("wal"),
        );
        let path = self.dir.join("influxdb.conf");
        std::fs::write(&path, config)?;
        let arguments = ["-config".to_owned(), path.display().to_string()];
        let mut process = Process::start(&self.binary, &arguments, &[], &self.dir.join("log"))?;
        process.wait_ready(Duration::from_secs(120), || responds_ok(&host, "/ping"))?;
        (self.process, self.host) = (Some(process), host);
        Ok(())
    }

    fn files(&self, suffix: &str) -> Result<usize> {
        count(&self.dir.join("data"), suffix)
    }
}

fn count(dir: &Path, suffix: &str) -> Result<usize> {
    let mut files = 0;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        files += if path.is_dir() {
            count(&path, suffix).unwrap_or(0)
        } else {
            usize::from(path.to_string_lossy().ends_with(suffix))
        };
    }
    Ok(files)
}

impl Store for InfluxDb {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: 1,
            is_synced: true,
            durability: "one fsync per request (its default)",
            how: "line protocol over HTTP; a series per device, a field per metric; request log and \
                  self-monitoring off",
        }
    }

    fn pids(&self) -> Vec<u32> {
        self.process.iter().map(Process::pid).collect()
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        let path = "/write?db=bench&precision=ms";
        Ok(Box::new(LineSender::open(
            &self.host,
            path,
            self.dataset.metric_names(),
        )?))
    }

    /// InfluxDB fully compacts only shards that have been cold for hours. To measure disk usage, this restarts it with
    /// a threshold of one second, after all other measurements.
    fn settle(&mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            process.stop()?;
        }
        self.launch("cache-snapshot-write-cold-duration = \"1s\"\ncompact-full-write-cold-duration = \"1s\"")?;
        let deadline = Instant::now() + COMPACTION_TIMEOUT;
        let (mut last, mut since) = (0, Instant::now());
        while Instant::now() < deadline {
            let bytes = self.disk_bytes()?;
            if bytes != last || self.files(".tmp")? > 0 {
                (last, since) = (bytes, Instant::now());
            }
            if since.elapsed() > Duration::from_secs(12) {
                break;
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(())
    }

    fn disk_bytes(&self) -> Result<u64> {
        Ok(disk_bytes(&self.dir.join("data"))? + disk_bytes(&self.dir.join("wal"))?)
    }

    fn log_bytes(&self) -> Result<u64> {
        disk_bytes(&self.dir.join("wal"))
    }

    fn samples(&mut self) -> Result<Option<u64>> {
        let path = "/query?db=bench&q=SELECT%20count(metric_00)%20FROM%20m";
        let response = Connection::open(&self.host)?.request("GET", path, b"")?;
        let response: serde_json::Value = serde_json::from_slice(&response)?;
        let points = response["results"][0]["series"][0]["values"][0][1].as_u64();
        Ok(Some(points.context("no count in the response")? * self.dataset.metrics))
    }

    fn stop(mut self: Box<Self>) -> Result<()> {
        self.process.take().map_or(Ok(()), Process::stop)
    }
}
