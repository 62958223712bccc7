//! The workloads, one per file, and the options and metering that they share.

mod aggregate;
mod fleet;
mod idle;
mod ingest;
mod lag;
mod read;
mod scan;
mod ycsb;

pub use ingest::mutation;

use crate::drive::{Measured, RunLimits, Worker, drive};
use crate::meter::Meter;
use crate::report::{Report, round};
use crate::schedule::Rate;
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;
use tidemark_client::Client;

/// The cluster that a workload runs against.
#[derive(Clone, Debug)]
pub struct Target {
    /// A connected client. Only `lag` and `fleet --peer` need a second region.
    pub client: Client,
    /// Process IDs of the servers, if they run on this machine.
    pub servers: Vec<u32>,
}

/// The workload to run.
#[derive(Clone, Debug, Subcommand, Serialize)]
#[serde(untagged)]
pub enum Workload {
    /// Run ingest, reads and expiry together in accelerated time, until disk use is level
    Fleet(fleet::FleetRun),
    /// Write the readings of a fleet of devices
    Ingest(ingest::Ingest),
    /// Read the latest reading of random devices
    Latest(read::Latest),
    /// Read one hour of readings of random devices
    Hour(read::Hour),
    /// Scan the whole table with a filter
    Scan(scan::Scan),
    /// Compute count, sum, min, max and mean of each metric per time bucket
    Aggregate(aggregate::Aggregate),
    /// Run a workload of the Yahoo! Cloud Serving Benchmark
    Ycsb(ycsb::Ycsb),
    /// Measure how long writes take to become visible in another region
    Lag(lag::Lag),
    /// Measure the CPU and memory of idle tablets
    Idle(idle::Idle),
}

/// Rate, concurrency and duration. Each workload has its own defaults for clients and ops.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Load {
    /// Ops per second (samples per second for ingest and lag), or `max` to send as fast as responses arrive
    #[arg(long, default_value = "max")]
    pub rate: Rate,
    /// Number of concurrent clients
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=4_096))]
    pub clients: Option<u64>,
    /// Stop after this many ops
    #[arg(long)]
    pub ops: Option<u64>,
    /// Stop after this many seconds
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<f64>,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds > 0.0 && seconds <= 86_400.0 => Ok(seconds),
        _ => Err(format!("{text:?} is not a number of seconds up to a day")),
    }
}

impl Load {
    /// The limits of the run; `ops` is the default if neither --ops nor --seconds is given.
    fn limits(&self, ops: u64) -> RunLimits {
        RunLimits {
            rate: self.rate,
            ops_max: self.ops.or(self.seconds.is_none().then_some(ops)),
            seconds_max: self.seconds,
        }
    }
}

impl Workload {
    /// Runs the workload to completion.
    pub async fn run(&self, target: &Target) -> Result<Report> {
        match self {
            Workload::Fleet(fleet) => fleet.run(target).await,
            Workload::Ingest(ingest) => ingest.run(target).await,
            Workload::Latest(latest) => latest.run(target).await,
            Workload::Hour(hour) => hour.run(target).await,
            Workload::Scan(scan) => scan.run(target).await,
            Workload::Aggregate(aggregate) => aggregate.run(target).await,
            Workload::Ycsb(ycsb) => ycsb.run(target).await,
            Workload::Lag(lag) => lag.run(target).await,
            Workload::Idle(idle) => idle.run(target).await,
        }
    }
}

/// Runs the workers while measuring CPU and memory.
async fn metered<W: Worker>(
    target: &Target,
    name: &'static str,
    kinds: &'static [&'static str],
    workers: Vec<W>,
    limits: RunLimits,
    options: Value,
) -> Result<(Report, Measured)> {
    let meter = Meter::start(&target.servers).context("--server-pids names a process that does not exist")?;
    let measured = drive(name, kinds, workers, limits).await?;
    let cost = meter.cost().context("a server exited during the run")?;
    Ok((Report::new(name, options, &measured, Some(cost)), measured))
}

/// The report of a load that has just ended. If `settle`, its CPU figures include the flushes, seals and compactions
/// that follow, until the servers are idle.
async fn settled_report(
    name: &'static str,
    options: Value,
    load: &Measured,
    meter: &Meter,
    settle: bool,
) -> Result<Report> {
    let loaded = meter.cost().context("a server exited during the run")?;
    if !settle {
        let mut report = Report::new(name, options, load, Some(loaded));
        report.note("CPU excludes background work after the load");
        return Ok(report);
    }
    let meter = meter.clone();
    let settled = tokio::task::spawn_blocking(move || meter.cost_when_idle()).await?;
    let (mut cost, background) = settled.context("cannot measure the background work; --no-settle skips it")?;
    cost.cores = loaded.cores;
    let mut report = Report::new(name, options, load, Some(cost));
    if cost.server_rss_bytes > 0 {
        let micros = (cost.server_cpu_s - loaded.server_cpu_s) * 1e6 / load.samples.max(1) as f64;
        report.figure("background_seconds", round(background.as_secs_f64(), 1));
        report.figure("background_cpu_us_per_sample", round(micros, 3));
    }
    Ok(report)
}

fn options_of<T: Serialize>(options: &T) -> Value {
    // The options are plain data. If they still fail to serialize, omit them instead of losing the run.
    serde_json::to_value(options).unwrap_or(Value::Null)
}
