//! Controls one `tidemark-kafka` process.

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::process::{ExitStatus, Stdio};
use tempfile::NamedTempFile;
use tidemark_harness::LoopbackNet;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::TIMEOUT;
use tokio::process::{Child, Command};

/// A process with its log and metrics. Dropping it kills the process and prints the end of the log.
pub struct Ingester {
    process: Child,
    log: NamedTempFile,
    metrics: String,
    _net: LoopbackNet,
}

impl Ingester {
    /// Starts the process. `arguments` are separated by whitespace.
    pub fn start(arguments: &str) -> Result<Ingester> {
        let (log, net) = (NamedTempFile::new()?, LoopbackNet::claim()?);
        let metrics = format!("{}:7313", net.ip(1));
        let process = Command::new(binary("tidemark-kafka")?)
            .env_clear()
            .args(arguments.split_whitespace())
            .args(["--metrics-listen", &metrics])
            // The shortest timeout that the broker accepts, so that the group soon drops a killed member.
            .args(["-X", "session.timeout.ms=6000", "-X", "heartbeat.interval.ms=500"])
            .stdin(Stdio::null())
            .stderr(log.as_file().try_clone()?)
            .kill_on_drop(true)
            .spawn()?;
        Ok(Ingester {
            process,
            log,
            metrics,
            _net: net,
        })
    }

    /// What the process has written to standard error.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log.path()).unwrap_or_default()).into_owned()
    }

    /// The sum of all series of the metric `tidemark_kafka_<name>`.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let (_, page) = http_get(&self.metrics, "/metrics").await?;
        let name = format!("tidemark_kafka_{name}");
        let series = page
            .lines()
            .filter(|line| line.split([' ', '{']).next() == Some(name.as_str()));
        let values: Result<Vec<f64>, _> = series
            .filter_map(|line| line.rsplit(' ').next())
            .map(str::parse)
            .collect();
        let values = values?;
        ensure!(!values.is_empty(), "there is no metric {name}");
        Ok(values.iter().sum())
    }

    /// Waits until a metric is at least `minimum`.
    pub async fn wait_metric(&self, name: &str, minimum: usize) -> Result<()> {
        wait_for(&format!("{name} to reach {minimum}"), TIMEOUT, || async {
            let value = self.metric(name).await?;
            ensure!(value >= minimum as f64, "it is {value}");
            Ok(Some(()))
        })
        .await
    }

    /// Sends SIGTERM, upon which the process must commit what it may and exit successfully.
    pub async fn stop(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        let status = self.exit().await?;
        ensure!(status.success(), "tidemark-kafka exited with {status}");
        Ok(())
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.process.id().context("tidemark-kafka has exited")?;
        Ok(kill_process(
            Pid::from_raw(i32::try_from(pid)?).context("pid 0")?,
            signal,
        )?)
    }

    /// Waits for the process to exit.
    pub async fn exit(&mut self) -> Result<ExitStatus> {
        let exited = tokio::time::timeout(TIMEOUT, self.process.wait()).await;
        Ok(exited.context("tidemark-kafka did not exit")??)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&mut self) -> Result<()> {
        Ok(self.process.kill().await?)
    }
}

impl Drop for Ingester {
    fn drop(&mut self) {
        // Shown only if the test fails.
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        eprintln!(
            "tidemark-kafka:\n{}",
            lines[lines.len().saturating_sub(40)..].join("\n")
        );
    }
}
