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

/// Measures operations on regions that also take a steady rate of writes.
pub(crate) struct NetMeter {
    /// Each region's processes, and the cores that they use for those writes and for idling.
    regions: Vec<(Vec<u32>, f64)>,
}

impl NetMeter {
    /// Waits for earlier background work, and then samples the steady load. The writes must be running.
    pub(crate) fn calibrate(regions: &[&Cluster]) -> Result<NetMeter> {
        let mut meter = NetMeter {
            regions: regions.iter().map(|region| (region.pids(), 0.0)).collect(),
        };
        for _ in 0..SAMPLES_MAX {
            let (sampled, mut is_steady) = (meter.sample()?, true);
            for ((pids, cores), sampled) in meter.regions.iter_mut().zip(sampled) {
                is_steady &= (sampled - *cores).abs() < STEADY_CORES && sampled < STEADY_CORES_MAX * pids.len() as f64;
                *cores = sampled;
            }
            if is_steady {
                return Ok(meter);
            }
        }
        bail!("the servers' load does not become steady")
    }

    /// The CPU milliseconds of the region that uses the most, less its steady load, plus those of the commands that
    /// `operation` runs.
    pub(crate) fn cpu_ms(&self, operation: impl FnOnce() -> Result<()>) -> Result<f64> {
        let commands = children_cpu()?;
        let (seconds, elapsed) = self.gross(|| operation().and_then(|()| self.wait_until_steady()))?;
        let net = self
            .regions
            .iter()
            .zip(seconds)
            .map(|((_, cores), seconds)| seconds - cores * elapsed);
        Ok((net.fold(0.0, f64::max) + (children_cpu()? - commands).as_secs_f64()) * 1e3)
    }

    /// The CPU seconds of each region during `operation`, and the seconds that it took.
    fn gross(&self, operation: impl FnOnce() -> Result<()>) -> Result<(Vec<f64>, f64)> {
        let meters = self.regions.iter().map(|(pids, _)| Meter::start(pids));
        let (meters, started) = (meters.collect::<Result<Vec<_>, _>>()?, Instant::now());
        operation()?;
        let seconds = meters.iter().map(|meter| Ok(meter.cost()?.server_cpu_s));
        Ok((seconds.collect::<Result<_>>()?, started.elapsed().as_secs_f64()))
    }

    /// The cores that each region uses now.
    fn sample(&self) -> Result<Vec<f64>> {
        let (seconds, elapsed) = self.gross(|| {
            std::thread::sleep(SAMPLE_LENGTH);
            Ok(())
        })?;
        Ok(seconds.into_iter().map(|seconds| seconds / elapsed).collect())
    }

    fn wait_until_steady(&self) -> Result<()> {
        for _ in 0..SAMPLES_MAX {
            let mut regions = self.regions.iter().zip(self.sample()?);
            if regions.all(|((_, steady), cores)| cores < steady + STEADY_CORES) {
                return Ok(());
            }
        }
        bail!("the servers' load does not return to its steady level")
    }
}
