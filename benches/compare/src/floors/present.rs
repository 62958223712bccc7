//! The floors of a control room: the latest values of a fleet with history, and reads on a busy node.
//!
//! ```text
//! minute   0 ── 63 ─────────────── 70 ──────────── 118 ──────── 120 ─────────▶
//!               latest; idle scan  busy scan       latest       scans during the seal
//! ```

use crate::counters::{Counters, Metrics};
use crate::fleet::{DEFAULT_DEVICES, NONE_FROZEN, Node, SEALS};
use crate::measurements::Run;
use crate::table::{Row, required, target};
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

/// A scan reads the first hour of this many devices, which is about six million cells.
const SCANNED_DEVICES: u64 = 10_000;
const SCANS: u32 = 3;
const SEAL_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The background work of a bulk load lasts about a minute, and the reads are measured in slices of that minute.
const READ_SLICES: u32 = 6;

impl Run<'_> {
    pub(crate) fn fleet_now(&self) -> Result<Vec<Row>> {
        let devices = self.options.devices.unwrap_or(DEFAULT_DEVICES);
        let mut node = Node::start(&self.fleet_setup(devices), devices, self.options.tablets, 2)?;
        let started = Instant::now();
        node.table.load_until(63)?;
        // At half of the full speed, the node and its writer together use half of the machine.
        let busy_speed = 63.0 * 60.0 / started.elapsed().as_secs_f64() / 2.0;
        let early = node.latest_of_all()?;
        node.cluster.wait_until_idle()?;
        let idle = node.scans()?;
        node.table.load_until(70)?;
        let busy = node.table.with_fast_writes(busy_speed, || node.scans())?;
        node.table.load_until(118)?;
        let late = node.latest_of_all()?;
        let sealing = node
            .table
            .with_fast_writes(busy_speed, || node.longest_scan_of_seal())?;
        Ok(vec![
            Row::new(
                "bytes read for the latest values of all devices at minute 58, against the devices",
                late.read,
                devices as f64,
                required(300.0, 100.0),
            ),
            Row::new(
                "server CPU ms of that read, minute 58 against 3",
                late.cpu_seconds * 1e3,
                early.cpu_seconds * 1e3,
                required(1.5, 1.1),
            ),
            Row::new(
                "server CPU µs of a scan, against its cells",
                idle.cpu_seconds * 1e6,
                idle.cells,
                target(0.1),
            ),
            Row::new(
                "seconds of a scan beside ingest at half speed, against an idle node",
                busy.seconds,
                idle.seconds,
                required(3.0, 1.5),
            ),
            Row::new(
                "the same for the longest scan during a seal",
                sealing,
                idle.seconds,
                required(3.0, 2.0),
            ),
        ])
    }

    /// Reads of one device's latest values, while the nodes still work off a load at the highest rate.
    pub(crate) fn after_load(&self) -> Result<Vec<Row>> {
        let cluster = self.setup.start()?;
        let fleet = format!("--devices {} --points 4", self.wide_devices());
        cluster.bench(&format!("ingest --layout series {fleet} --no-settle"))?;
        // Each run has its own seed. Otherwise it would find the devices of the earlier runs in the row cache.
        let mut seed = 0;
        let mut reads_per_second = || {
            seed += 1;
            let reads = cluster.bench(&format!("latest {fleet} --seconds 10 --seed {seed}"))?;
            reads.number("ops_per_s")
        };
        let mut slowest = f64::INFINITY;
        for _ in 0..READ_SLICES {
            slowest = slowest.min(reads_per_second()?);
        }
        cluster.wait_until_idle()?;
        let name = "latest reads/s in the slowest 10 s after a bulk load, against an idle region";
        Ok(vec![Row::new(name, slowest, reads_per_second()?, required(0.5, 0.8))])
    }
}

/// The mean cost of one scan.
#[derive(Debug)]
struct Scan {
    cells: f64,
    seconds: f64,
    /// It includes the CPU of any continuing writes.
    cpu_seconds: f64,
}

impl Node {
    /// Measures only one read, because the block cache would hide the bytes of a second.
    fn latest_of_all(&mut self) -> Result<Counters> {
        let read = || self.net_cost(self.steady_cores()?, || self.table.scan_latest());
        let (cost, _) = self.table.with_writes(NONE_FROZEN, read)?;
        eprintln!(
            "the latest values in minute {}: {cost:?}",
            self.table.arrivals().minute()
        );
        Ok(cost)
    }

    fn scans(&self) -> Result<Scan> {
        let mut cells = 0;
        let started = Instant::now();
        let cost = Counters::during(&self.cluster, || {
            for _ in 0..SCANS {
                cells = self.table.scan_first_hour(SCANNED_DEVICES)?;
            }
            Ok(())
        })?;
        let scan = Scan {
            cells: cells as f64,
            seconds: started.elapsed().as_secs_f64() / f64::from(SCANS),
            cpu_seconds: cost.cpu_seconds / f64::from(SCANS),
        };
        eprintln!("{scan:?}");
        Ok(scan)
    }

    /// Scans until every tablet has sealed. Returns the seconds of the longest scan.
    fn longest_scan_of_seal(&self) -> Result<f64> {
        let seals = || anyhow::Ok(Metrics::of(&self.cluster)?.sum(SEALS));
        let sealed = seals()? + self.table.tablet_starts()?.len() as f64;
        let started = Instant::now();
        let mut longest = Duration::ZERO;
        while seals()? < sealed {
            ensure!(started.elapsed() < SEAL_TIMEOUT, "the hour is not sealed");
            let scan_started = Instant::now();
            self.table.scan_first_hour(SCANNED_DEVICES)?;
            eprintln!("a scan took {:.2?}", scan_started.elapsed());
            longest = longest.max(scan_started.elapsed());
        }
        Ok(longest.as_secs_f64())
    }
}
