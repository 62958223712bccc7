//! Controls one `tidemark-hbase` process.

use super::jvm::Log;
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::process::Stdio;
use tidemark_harness::LoopbackNet;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{TIMEOUT, TestCluster};
use tokio::process::{Child, Command};

/// A gateway on HBase's usual ports, at its own loopback address. Dropping it kills the process.
pub struct Gateway {
    command: Command,
    process: Child,
    log: Log,
    net: LoopbackNet,
}

impl Gateway {
    /// Starts a gateway for the cluster's first region, which fails over to the others, and waits until it serves.
    pub async fn start(cluster: &TestCluster, arguments: &[&str]) -> Result<Gateway> {
        Gateway::start_in(LoopbackNet::claim()?, cluster, arguments).await
    }

    /// Like [`Gateway::start`], at the first address of `net`.
    pub async fn start_in(net: LoopbackNet, cluster: &TestCluster, arguments: &[&str]) -> Result<Gateway> {
        let (log, ip) = (Log::new("tidemark-hbase")?, net.ip(1));
        let mut command = command(cluster, arguments)?;
        for (flag, port) in [
            ("--listen", 16020),
            ("--zookeeper-listen", 2181),
            ("--metrics-listen", 7313),
        ] {
            command.arg(flag).arg(format!("{ip}:{port}"));
        }
        for region in &cluster.world.regions[1..] {
            command.arg("--region-addresses").arg(region.addresses().join(","));
        }
        let process = command.stderr(log.sink()?).spawn()?;
        let gateway = Gateway {
            command,
            process,
            log,
            net,
        };
        gateway.wait_ready().await?;
        Ok(gateway)
    }

    /// The address of its ZooKeeper listener.
    pub fn quorum(&self) -> String {
        format!("{}:2181", self.net.ip(1))
    }

    /// The address of its RPC listener.
    pub fn rpc(&self) -> String {
        format!("{}:16020", self.net.ip(1))
    }

    /// What the process has written to standard error.
    pub fn log(&self) -> String {
        self.log.text()
    }

    /// The sum of all series of the metric `tidemark_hbase_<name>`.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let (page, name) = (self.get("/metrics").await?, format!("tidemark_hbase_{name}"));
        let mut sum = None;
        for line in page.lines() {
            if line.split([' ', '{']).next() == Some(name.as_str()) {
                *sum.get_or_insert(0.0) += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
            }
        }
        sum.with_context(|| format!("there is no metric {name}"))
    }

    /// The largest resident set that the process has had.
    pub fn peak_memory_mib(&self) -> Result<u64> {
        let pid = self.process.id().context("tidemark-hbase has exited")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        Ok(peak.context("no VmHWM")?.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
    }

    /// Sends a signal without waiting for its effect.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(kill_process(pid.context("tidemark-hbase has exited")?, signal)?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&mut self) -> Result<()> {
        Ok(self.process.kill().await?)
    }

    /// Starts a killed gateway again at the same addresses, and waits until it serves.
    pub async fn restart(&mut self) -> Result<()> {
        self.process = self.command.spawn()?;
        self.wait_ready().await
    }

    async fn wait_ready(&self) -> Result<()> {
        let ready = || async { self.get("/readyz").await.map(|_| Some(())) };
        let waited = wait_for("the gateway to be ready", TIMEOUT, ready).await;
        waited.with_context(|| self.log())
    }

    async fn get(&self, path: &str) -> Result<String> {
        let (code, body) = http_get(&format!("{}:7313", self.net.ip(1)), path).await?;
        ensure!(code == 200, "{path}: {code} {body}");
        Ok(body)
    }
}

/// `tidemark-hbase` with these arguments, for the cluster's first region.
pub fn command(cluster: &TestCluster, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(binary("tidemark-hbase")?);
    let addresses = cluster.world.regions[0].addresses().join(",");
    command.env_clear().env("TIDEMARK_ADDRESS", addresses);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}
