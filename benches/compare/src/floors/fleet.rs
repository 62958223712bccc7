//! The floors of a fleet as its users run it: default settings, a point per minute, late points, continuing writes.
//!
//! ```text
//! minute   0 ── 3 ────── 30 ───── 58 ──────────── 59 ──────────────────── 60 ──────▶ restart
//!               latest   split    last 5 minutes  latest; the open hour   the seal   the sealed hour
//! ```
//! The fleet writes at its real rate during each of these steps, and at full speed between them. It does not pause
//! before the seal, because a node may seal a head whose writes have paused.

use crate::cluster::{Cluster, Setup};
use crate::counters::{Counters, Metrics, stored_bytes};
use crate::fleet_table::FleetTable;
use crate::live::this_hour;
use crate::measurements::{FULL_DEVICES, Run, SCALE_MODEL_MIB};
use crate::table::{Row, required, target};
use anyhow::{Result, ensure};
use std::ops::Range;
use std::time::{Duration, Instant};
use tidemark_bench::fleet::HOUR;
use tidemark_compare::arrivals::METRICS;

pub(crate) const DEFAULT_DEVICES: u64 = 125_000;
const HISTORY_DEVICES: u64 = 20_000;
/// The `node.memory` for [`FULL_DEVICES`].
const FULL_MIB: u64 = 16 << 10;
/// The unit of a tablet's sealed files.
const PARTITION: i64 = 4 * HOUR;
pub(crate) const NONE_FROZEN: Range<i64> = 0..0;
const LATEST_LENGTH: Duration = Duration::from_secs(5);
/// More than two cores can read in that time.
const LATEST_READS_MAX: usize = 500_000;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The wait for background work is short, because the hour goes on meanwhile.
const STEADY_POLLS_MAX: usize = 20;
/// The load is steady if two polls differ by less than this, and the node reads less than `STEADY_READ_BYTES`.
const STEADY_CORES: f64 = 0.05;
const STEADY_CORES_MAX: f64 = 0.8;
const STEADY_READ_BYTES: f64 = 200e3;
const SEAL_TIMEOUT: Duration = Duration::from_secs(1_800);
const HEAD_BYTES: &str = "tidemark_series_head_bytes";
pub(crate) const SEALS: &str = "tidemark_series_seals_total";

impl Run<'_> {
    pub(crate) fn fleet(&self) -> Result<Vec<Row>> {
        let devices = self.options.devices.unwrap_or(DEFAULT_DEVICES);
        let (ours, theirs) = self.on_both_builds(devices, |setup| {
            Node::start(setup, devices, self.options.tablets, 1)?.hour()
        })?;
        let compared = |name: &str, figure: fn(&Hour) -> f64, bounds| {
            let name = format!("{name}, against the baseline");
            Row::new(name, figure(&ours), theirs.as_ref().map(figure), bounds)
        };
        let longest = |during: &str, write: Duration, bounds| {
            let name = format!("longest write in ms {during}, against a second");
            Row::new(name, write.as_secs_f64() * 1e3, 1e3, bounds)
        };
        let [failed, sent] = ours.failed_and_sent;
        let Hour { recent, sealed, .. } = &ours;
        let charts = [recent, &ours.open, sealed].map(|chart| chart.longest_write);
        let pause = required(2.0, 0.5);
        Ok(vec![
            Row::new(
                format!("{devices} devices: bytes read for the last five minutes, against the selected samples"),
                recent.read,
                recent.samples,
                required(80.0, 10.0),
            ),
            compared("server CPU ms of that query", |hour| hour.recent.cpu_ms, target(1.0)),
            compared("the same for the open hour", |hour| hour.open.cpu_ms, target(1.0)),
            compared("the same for the sealed hour", |hour| hour.sealed.cpu_ms, target(1.0)),
            Row::new(
                "bytes read for the sealed hour, against the table",
                sealed.read,
                ours.stored,
                target(0.02),
            ),
            Row::new(
                "latest reads/s, minute 59 against 3",
                ours.latest_late,
                ours.latest_early,
                required(0.7, 0.9),
            ),
            Row::new(
                "bytes written, against the samples",
                ours.written,
                ours.samples,
                required(24.0, 18.0),
            ),
            compared(
                "server CPU µs/sample with the seal",
                |hour| hour.ingest_us,
                required(1.1, 0.8),
            ),
            longest("during a chart", charts.into_iter().max().unwrap_or_default(), pause),
            longest("during a split", ours.longest_in_split, pause),
            longest("during the seal", ours.longest_in_seal, pause),
            longest("at full speed, with load splits", ours.longest_in_load, target(2.0)),
            Row::new("failed writes, against all", failed, sent, required(0.0, 0.0)),
        ])
    }

    pub(crate) fn fleet_history(&self) -> Result<Vec<Row>> {
        let hours = self.scaled(8) as i64;
        let (ours, theirs) = self.on_both_builds(HISTORY_DEVICES, |setup| {
            Node::start(setup, HISTORY_DEVICES, self.options.tablets, hours)?.history(hours)
        })?;
        Ok(vec![
            Row::new(
                format!("bytes read for an hourly mean of one metric, against the data of its {hours} hours"),
                ours.chart.read,
                ours.stored_per_sample * ours.chart.samples * METRICS as f64,
                required(0.02, 0.001),
            ),
            Row::new(
                "server CPU ms of that mean, against the baseline",
                ours.chart.cpu_ms,
                theirs.as_ref().map(|theirs| theirs.chart.cpu_ms),
                target(1.0),
            ),
            Row::new(
                "bytes stored per sample, against the baseline",
                ours.stored_per_sample,
                theirs.map(|theirs| theirs.stored_per_sample),
                required(1.1, 0.8),
            ),
        ])
    }

    /// One node with default settings, whose memory suits the devices.
    pub(crate) fn fleet_setup(&self, devices: u64) -> Setup {
        let mib = (FULL_MIB * devices / FULL_DEVICES).max(SCALE_MODEL_MIB.into());
        self.setup.single().with_defaults().with_memory(&format!("{mib}MiB"))
    }

    /// Measures this build, and then the baseline if there is one.
    fn on_both_builds<T>(&self, devices: u64, measure: impl Fn(&Setup) -> Result<T>) -> Result<(T, Option<T>)> {
        let setup = self.fleet_setup(devices);
        let ours = measure(&setup)?;
        Ok((ours, setup.baseline(self.options).as_ref().map(measure).transpose()?))
    }
}

/// The cost of an aggregate of one metric of all devices.
#[derive(Debug)]
struct Chart {
    /// The selected samples.
    samples: f64,
    /// Bytes read.
    read: f64,
    /// The server's CPU, less that of the continuing writes.
    cpu_ms: f64,
    longest_write: Duration,
}

/// The figures of `fleet`.
#[derive(Debug)]
struct Hour {
    recent: Chart,
    open: Chart,
    sealed: Chart,
    latest_early: f64,
    latest_late: f64,
    samples: f64,
    written: f64,
    stored: f64,
    ingest_us: f64,
    longest_in_load: Duration,
    longest_in_split: Duration,
    longest_in_seal: Duration,
    failed_and_sent: [f64; 2],
}

/// The figures of `fleet-history`.
#[derive(Debug)]
struct History {
    chart: Chart,
    stored_per_sample: f64,
}

/// A node with a fleet's table.
pub(crate) struct Node {
    pub(crate) table: FleetTable,
    pub(crate) cluster: Cluster,
    /// The server's CPU for reads so far, which is no part of ingest.
    read_cpu_seconds: f64,
}

impl Node {
    /// The fleet starts with a partition, early enough for `hours` and one more to be in the past.
    pub(crate) fn start(setup: &Setup, devices: u64, tablets: u64, hours: i64) -> Result<Node> {
        let start = (this_hour() - (hours + 1) * HOUR) / PARTITION * PARTITION;
        let cluster = setup.start()?;
        Ok(Node {
            table: FleetTable::create(&cluster, devices, tablets, start)?,
            cluster,
            read_cpu_seconds: 0.0,
        })
    }

    fn hour(mut self) -> Result<Hour> {
        let mut loads = vec![self.table.load_until(3)?];
        let latest_early = self.latest()?;
        loads.push(self.table.load_until(30)?);
        let ((), longest_in_split) = self.table.with_writes(NONE_FROZEN, || {
            self.table.split_largest()?;
            // The new tablets may have work left.
            self.steady_cores().map(drop)
        })?;
        eprintln!("the longest write during the split took {longest_in_split:?}");
        loads.push(self.table.load_until(58)?);
        let before_seal = Metrics::of(&self.cluster)?;
        let recent = self.chart(53..58, 1)?;
        loads.push(self.table.load_until(59)?);
        let latest_late = self.latest()?;
        let open = self.chart(0..59, 5)?;
        loads.push(self.table.load_until(60)?);
        let ((), longest_in_seal) = self
            .table
            .with_writes(NONE_FROZEN, || self.wait_for_seal(&before_seal))?;
        self.cluster.wait_until_idle()?;
        let total = Counters::of(&self.cluster)?;
        let samples = self.table.arrivals().samples() as f64;
        eprintln!(
            "{samples} samples, {total:?}, peak RSS {} MiB",
            self.cluster.rss_bytes_max()? >> 20
        );
        let ingest_us = (total.cpu_seconds - self.read_cpu_seconds) * 1e6 / samples;
        let stored = self.restart()?;
        let hour = Hour {
            recent,
            open,
            sealed: self.chart(0..60, 60)?,
            latest_early,
            latest_late,
            samples,
            written: total.written,
            stored,
            ingest_us,
            longest_in_load: loads.into_iter().max().unwrap_or_default(),
            longest_in_split,
            longest_in_seal,
            failed_and_sent: self.table.failed_and_sent(),
        };
        eprintln!("{hour:?}");
        Ok(hour)
    }

    fn history(mut self, hours: i64) -> Result<History> {
        // Enough of the next hour for the last one to be sealed, and too little to matter for the size.
        self.table.load_until(hours * 60 + 2)?;
        self.cluster.wait_until_idle()?;
        let stored_per_sample = self.restart()? / self.table.arrivals().samples() as f64;
        Ok(History {
            chart: self.chart(0..hours * 60, 60)?,
            stored_per_sample,
        })
    }

    /// Flushes the memtables and empties the caches. Returns the table's size.
    fn restart(&mut self) -> Result<f64> {
        self.cluster.restart()?;
        self.cluster.wait_until_idle()?;
        let stored = stored_bytes(&self.cluster)?;
        eprintln!("{stored} bytes in {} tablets", self.table.tablet_starts()?.len());
        // The client connects again, which would otherwise count as a slow write.
        let next = self.table.arrivals().minute() + 1;
        self.table.load_until(next)?;
        Ok(stored)
    }

    /// Measures only one query, because the block cache would hide the reads of a second.
    fn chart(&mut self, minutes: Range<i64>, bucket_minutes: i64) -> Result<Chart> {
        let samples = self.table.arrivals().total(minutes.clone()).count as f64;
        let (steady, _) = self.table.with_writes(minutes.clone(), || self.steady_cores())?;
        let query = || self.net_cost(steady, || self.table.chart(minutes.clone(), bucket_minutes));
        let (cost, longest_write) = self.table.with_writes(minutes.clone(), query)?;
        self.read_cpu_seconds += cost.cpu_seconds;
        let chart = Chart {
            samples,
            read: cost.read,
            cpu_ms: cost.cpu_seconds * 1e3,
            longest_write,
        };
        eprintln!(
            "minutes {minutes:?}, done in minute {}: {chart:?}",
            self.table.arrivals().minute()
        );
        Ok(chart)
    }

    /// Latest-value reads of random devices per second.
    fn latest(&mut self) -> Result<f64> {
        let devices = self.table.draw_devices(LATEST_READS_MAX);
        let mut rate = 0.0;
        let (cost, _) = self.table.with_writes(NONE_FROZEN, || {
            self.net_cost(self.steady_cores()?, || {
                rate = self.table.read_latest(devices, LATEST_LENGTH)?;
                Ok(())
            })
        })?;
        self.read_cpu_seconds += cost.cpu_seconds;
        eprintln!(
            "{rate:.0} latest reads/s, done in minute {}",
            self.table.arrivals().minute()
        );
        Ok(rate)
    }

    /// The cost of `operation`, less the CPU of a steady load.
    pub(crate) fn net_cost(&self, steady_cores: f64, operation: impl FnOnce() -> Result<()>) -> Result<Counters> {
        let started = Instant::now();
        let mut cost = Counters::during(&self.cluster, operation)?;
        cost.cpu_seconds = (cost.cpu_seconds - steady_cores * started.elapsed().as_secs_f64()).max(0.0);
        Ok(cost)
    }

    /// Waits for the background work of a load to end, and returns the cores that the continuing writes take.
    pub(crate) fn steady_cores(&self) -> Result<f64> {
        let mut previous = f64::INFINITY;
        let mut least = f64::INFINITY;
        for _ in 0..STEADY_POLLS_MAX {
            let poll = Counters::during(&self.cluster, || {
                std::thread::sleep(POLL_INTERVAL);
                Ok(())
            })?;
            let cores = poll.cpu_seconds / POLL_INTERVAL.as_secs_f64();
            if (cores - previous).abs() < STEADY_CORES && cores < STEADY_CORES_MAX && poll.read < STEADY_READ_BYTES {
                return Ok(cores.midpoint(previous));
            }
            previous = cores;
            least = least.min(cores);
        }
        eprintln!("the load is not steady, so the next figures include background work");
        Ok(least)
    }

    /// Waits until every tablet has sealed. A tablet that has little to seal waits for more, so it also suffices that
    /// the head has shrunk to a tenth.
    fn wait_for_seal(&self, before: &Metrics) -> Result<()> {
        let started = Instant::now();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let now = Metrics::of(&self.cluster)?;
            let seals = now.sum(SEALS) - before.sum(SEALS);
            let has_shrunk = now.sum(HEAD_BYTES) < before.sum(HEAD_BYTES) / 10.0;
            if has_shrunk || seals >= self.table.tablet_starts()?.len() as f64 {
                eprintln!("{seals} seals in {:.0?}", started.elapsed());
                return self.steady_cores().map(drop);
            }
            ensure!(
                started.elapsed() < SEAL_TIMEOUT,
                "the hour is not sealed after {SEAL_TIMEOUT:?}"
            );
        }
    }
}
