//! The CPU that an operation causes, including the background work after it.

use crate::cluster::Cluster;
use anyhow::{Result, bail};
use std::time::{Duration, Instant};
use tidemark_bench::meter::{Meter, children_cpu};

/// How long the CPU of the continuing writes is sampled.
const SAMPLE_LENGTH: Duration = Duration::from_secs(3);
/// Background work has ended once a region is within this many cores of its steady load.
const STEADY_CORES: f64 = 0.03;
/// No steady load is higher than this, per process.
const STEADY_CORES_MAX: f64 = 0.25;
const SAMPLES_MAX: usize = 200;

/// The servers' CPU milliseconds for a load, until they are idle. The client's are not included.
pub(crate) fn ingest_cpu_ms(cluster: &Cluster, load: impl FnOnce() -> Result<()>) -> Result<f64> {
    let meter = Meter::start(&cluster.pids())?;
    load()?;
    Ok(meter.cost_when_idle()?.0.server_cpu_s * 1e3)
}

/// Measures operations on a region that also takes a steady rate of writes.
pub(crate) struct NetMeter {
    pids: Vec<u32>,
    /// The cores that the region uses for those writes and for idling.
    steady_cores: f64,
}

impl NetMeter {
    /// Waits for earlier background work, and then samples the steady load. The writes must be running.
    pub(crate) fn calibrate(region: &Cluster) -> Result<NetMeter> {
        let mut meter = NetMeter {
            pids: region.pids(),
            steady_cores: 0.0,
        };
        for _ in 0..SAMPLES_MAX {
            let cores = meter.sample()?;
            let previous = std::mem::replace(&mut meter.steady_cores, cores);
            if (cores - previous).abs() < STEADY_CORES && cores < STEADY_CORES_MAX * meter.pids.len() as f64 {
                return Ok(meter);
            }
        }
        bail!("the servers' load does not become steady")
    }

    /// The region's CPU milliseconds less its steady load, plus those of the commands that `operation` runs.
    pub(crate) fn cpu_ms(&self, operation: impl FnOnce() -> Result<()>) -> Result<f64> {
        let commands = children_cpu()?;
        let meter = Meter::start(&self.pids)?;
        let started = Instant::now();
        operation()?;
        self.wait_until_steady()?;
        let net = meter.cost()?.server_cpu_s - self.steady_cores * started.elapsed().as_secs_f64();
        Ok((net.max(0.0) + (children_cpu()? - commands).as_secs_f64()) * 1e3)
    }

    pub(crate) fn wait_until_steady(&self) -> Result<()> {
        for _ in 0..SAMPLES_MAX {
            if self.sample()? < self.steady_cores + STEADY_CORES {
                return Ok(());
            }
        }
        bail!("the servers' load does not return to its steady level")
    }

    /// The cores that the region uses now.
    fn sample(&self) -> Result<f64> {
        let meter = Meter::start(&self.pids)?;
        let started = Instant::now();
        std::thread::sleep(SAMPLE_LENGTH);
        Ok(meter.cost()?.server_cpu_s / started.elapsed().as_secs_f64())
    }
}
