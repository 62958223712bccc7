//! Runs QuestDB from Maven Central and writes with the line protocol over HTTP.

use super::lines::LineSender;
use super::questdb_queries::SqlReader;
use super::{Store, StoreEnv, StoreInfo};
use crate::dataset::Dataset;
use crate::http_client::{Connection, responds_ok};
use crate::load::Sender;
use crate::package::find_file;
use crate::process::{Process, disk_bytes, free_port};
use crate::query::Reader;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const VERSION: &str = "9.3.4";
/// QuestDB applies its log to the tables asynchronously. This is how long to wait for that.
const APPLY_TIMEOUT: Duration = Duration::from_secs(900);

pub(super) struct QuestDb {
    /// `None` once it has settled.
    process: Option<Process>,
    /// The samples that it last reported.
    counted: u64,
    host: String,
    root: PathBuf,
    version: String,
    dataset: Dataset,
}

pub(super) fn start(env: &StoreEnv) -> Result<QuestDb> {
    let jar = match env.binaries.get("questdb") {
        Some(jar) => jar.clone(),
        None => find_file(&env.packages.maven("org.questdb", "questdb", VERSION)?.dir, ".jar")?,
    };
    let root = env.dir.join("root");
    std::fs::create_dir_all(root.join("conf"))?;
    let host = format!("127.0.0.1:{}", free_port()?);
    let arguments = [
        "-p",
        &jar.display().to_string(),
        "-m",
        "io.questdb/io.questdb.ServerMain",
        "-d",
    ];
    let mut arguments: Vec<String> = arguments.map(str::to_owned).to_vec();
    arguments.push(root.display().to_string());
    let environment = [
        ("QDB_HTTP_BIND_TO", host.clone()),
        ("QDB_HTTP_MIN_ENABLED", "false".to_owned()),
        ("QDB_PG_ENABLED", "false".to_owned()),
        ("QDB_LINE_TCP_ENABLED", "false".to_owned()),
        ("QDB_TELEMETRY_ENABLED", "false".to_owned()),
    ];
    let mut process = Process::start(Path::new("java"), &arguments, &environment, &env.dir.join("log"))?;
    process.wait_ready(Duration::from_secs(60), || responds_ok(&host, "/exec?query=select%201"))?;
    let build = first_value(&host, "select build()")?;
    let version = env.version("questdb", build.as_str().unwrap_or_default())?;
    Ok(QuestDb {
        process: Some(process),
        counted: 0,
        host,
        root,
        version,
        dataset: env.dataset.clone(),
    })
}

/// The first column of the first row of a statement's result.
fn first_value(host: &str, sql: &str) -> Result<serde_json::Value> {
    let (body, _) = Connection::open(host)?.timed_get("/exec", &[("query", sql.to_owned())])?;
    Ok(serde_json::from_slice::<serde_json::Value>(&body)?["dataset"][0][0].clone())
}

impl Store for QuestDb {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: 1,
            is_synced: false,
            durability: "none: written to its log without fsync (its default)",
            how: "line protocol over HTTP; one table, a symbol column for the device, a column per metric; \
                  other listeners off",
        }
    }

    fn pids(&self) -> Vec<u32> {
        self.process.iter().map(Process::pid).collect()
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        let sender = LineSender::open(&self.host, "/write?precision=ms", self.dataset.metric_names())?;
        Ok(Box::new(sender))
    }

    fn make_visible(&mut self, samples: u64) -> Result<()> {
        let deadline = Instant::now() + APPLY_TIMEOUT;
        while self.samples()? < Some(samples) {
            ensure!(
                Instant::now() < deadline,
                "its log is not applied after {APPLY_TIMEOUT:?}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(())
    }

    fn reader(&self) -> Result<Option<Box<dyn Reader>>> {
        Ok(Some(Box::new(SqlReader(Connection::open(&self.host)?))))
    }

    /// Stops QuestDB, which then truncates the hundreds of megabytes that it has preallocated.
    fn settle(&mut self) -> Result<()> {
        self.process.take().map_or(Ok(()), Process::stop)
    }

    /// The directories `wal1`, `wal2` and so on of each table, whose segments have all been applied.
    fn log_bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for table in std::fs::read_dir(self.root.join("db"))? {
            let table = table?.path();
            if !table.is_dir() {
                continue;
            }
            for entry in std::fs::read_dir(table)? {
                let entry = entry?;
                if entry.file_name().to_string_lossy().starts_with("wal") && entry.path().is_dir() {
                    bytes += disk_bytes(&entry.path())?;
                }
            }
        }
        Ok(bytes)
    }

    fn disk_bytes(&self) -> Result<u64> {
        disk_bytes(&self.root.join("db"))
    }

    fn samples(&mut self) -> Result<Option<u64>> {
        if self.process.is_some() {
            let count = first_value(&self.host, "select count() from m")?;
            self.counted = count.as_u64().context("no count in the response")? * self.dataset.metrics;
        }
        Ok(Some(self.counted))
    }

    fn stop(mut self: Box<Self>) -> Result<()> {
        self.settle().context("QuestDB")
    }
}
