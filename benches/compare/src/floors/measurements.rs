//! The list of floors, and those that `tidemark bench` measures. Each side of their ratios has a new cluster, and
//! ingest counts CPU until the servers are idle.

use crate::Options;
use crate::cluster::{Figures, Setup};
use crate::counters::{Metrics, blocks_read};
use crate::table::{Row, required, target};
use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum;

const INGEST: &str = "ingest --layout series";
const NO_READS: &str = "--latest-rate 0 --range-rate 0";
const HISTORY_READS: u32 = 2_000;
/// The fleet of the sizing guide.
pub(crate) const FULL_DEVICES: u64 = 2_000_000;
/// The scale model has 1/64 of 2 million devices, and 1/64 of 16 GiB.
const SCALE_MODEL_DEVICES: u64 = 31_250;
pub(crate) const SCALE_MODEL_MIB: u32 = 256;

/// A measurement, which gives one or more rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Floor {
    /// An hour of a fleet with default settings: bytes read and written, latest reads, the longest writes
    Fleet,
    /// Bytes read for an hourly mean of 20,000 devices over sealed hours, and bytes stored
    FleetHistory,
    /// The latest values of all devices late in an hour, and scans beside ingest and a seal
    FleetNow,
    /// Latest-value reads just after a bulk load, against their later rate
    AfterLoad,
    /// CPU and memory for one second of a 500 Hz sensor, a full hour against a begun one
    FastDevice,
    /// CPU of a scan and blocks read for the latest values of a device with 2,000 columns
    WideDevice,
    /// Files for ten years of daily readings
    SparseDevice,
    /// Blocks read by an incremental backup after one device's backlog, against a full one
    LateDevice,
    /// CPU per sample of a live fleet, wide against 2,000 devices
    Devices,
    /// The same for old timestamps, at the highest rate
    Backfill,
    /// CPU per sample through a Writer, 256 tablets against 4
    Tablets,
    /// Raft entries per call of mutate_rows to 256 tablets
    TabletsMutateRows,
    /// RPCs that forward an HTTP body, and CPU per sample with the tablets of a full table against 4
    FullTable,
    /// CPU per sample after day 30 against the first days, and the cost of GC and expiry
    Retention,
    /// Blocks read per uncached latest-value read, with 30 days of history
    History,
    /// Latest-value throughput just after ingest, wide against 2,000 devices
    Latest,
    /// The longest batch at 70% of the sustained rate, against the median
    Stalls,
    /// Write p99 during four scans
    Scans,
    /// Peak RSS under overload, against node.memory
    Memory,
    /// CPU per operation of YCSB A, against --baseline
    SmallOperations,
    /// The origin's CPU with and without replication
    Replication,
    /// Bytes per sample that the budget of a paused link counts
    Backlog,
    /// Blocks read by an incremental backup, CPU of a full one, and bytes written by a restore
    Backup,
    /// Raft log bytes, bytes written and CPU of a restore and of a copy to a peer
    Files,
    /// Blocks read by a second verify and by a resync of equal regions, against a full backup
    Verify,
    /// Write p99 during a backup, a verify and a resync of 128 tablets
    Maintenance,
    /// Bytes read for an older hour of all devices, against its day
    OlderHour,
    /// Time to read 30 days of one device, against --baseline
    DeviceMonth,
    /// Server CPU per sample with three copies, 1,000 devices and the wide fleet, against --baseline
    Ingest,
    /// Single-row writes per second from 64 clients, against --baseline
    SingleRows,
    /// The wide fleet, replicated for 20 minutes; fails unless lag and compaction debt are level
    Regions,
}

impl Floor {
    pub(crate) fn measure(self, options: &Options) -> Result<Vec<Row>> {
        let run = Run {
            options,
            setup: Setup::new(options)?,
        };
        match self {
            Floor::Fleet => run.fleet(),
            Floor::FleetHistory => run.fleet_history(),
            Floor::FleetNow => run.fleet_now(),
            Floor::AfterLoad => run.after_load(),
            Floor::FastDevice => run.fast_device(),
            Floor::WideDevice => run.wide_device(),
            Floor::SparseDevice => run.sparse_device(),
            Floor::LateDevice => run.late_device(),
            Floor::Devices => run.devices(),
            Floor::Backfill => run.backfill(),
            Floor::Tablets => run.tablets(),
            Floor::TabletsMutateRows => run.tablets_mutate_rows(),
            Floor::FullTable => run.full_table(),
            Floor::Retention => run.retention(),
            Floor::History => run.history(),
            Floor::Latest => run.latest(),
            Floor::Stalls => run.stalls(),
            Floor::Scans => run.scans(),
            Floor::Memory => run.memory(),
            Floor::SmallOperations => run.small_operations(),
            Floor::Replication => run.replication(),
            Floor::Backlog => run.backlog(),
            Floor::Backup => run.backup(),
            Floor::Files => run.files(),
            Floor::Verify => run.verify(),
            Floor::Maintenance => run.maintenance(),
            Floor::OlderHour => run.older_hour(),
            Floor::DeviceMonth => run.device_month(),
            Floor::Ingest => run.ingest(),
            Floor::SingleRows => run.single_rows(),
            Floor::Regions => run.regions(),
        }
    }
}

/// What every measurement starts from.
pub(crate) struct Run<'a> {
    pub(crate) options: &'a Options,
    pub(crate) setup: Setup,
}

impl Run<'_> {
    pub(crate) fn scaled(&self, amount: u32) -> u64 {
        (f64::from(amount) * self.options.scale).ceil() as u64
    }

    pub(crate) fn wide_devices(&self) -> u64 {
        self.options.devices.unwrap_or(FULL_DEVICES)
    }

    fn bench(&self, line: &str) -> Result<Figures> {
        self.setup.start()?.bench(line)
    }

    /// Nodes with so little memory that a short run flushes and compacts.
    pub(crate) fn scale_model(&self) -> Setup {
        self.setup.with_memory(&format!("{SCALE_MODEL_MIB}MiB"))
    }

    /// The wide fleet seals blocks of three points, where a real one has 60. That overstates its cost per sample.
    fn devices(&self) -> Result<Vec<Row>> {
        let (devices, blocks) = (self.wide_devices(), self.scaled(15));
        let fleet = format!("fleet --shape wide --rate 1000000 {NO_READS}");
        let narrow = self.bench(&format!("{fleet} --devices 2000 --block-points 60 --blocks {blocks}"))?;
        let wide = self.bench(&format!("{fleet} --devices {devices} --block-points 3 --blocks 1"))?;
        let name = format!("CPU µs/sample, {devices} devices against 2000");
        Ok(vec![Row::new(name, wide.cpu()?, narrow.cpu()?, required(2.0, 1.3))])
    }

    fn backfill(&self) -> Result<Vec<Row>> {
        let (devices, points) = (self.wide_devices(), self.scaled(1_000));
        let narrow = self.bench(&format!("{INGEST} --devices 2000 --points {points}"))?;
        let wide = self.bench(&format!("{INGEST} --devices {devices} --points 3"))?;
        let name = format!("CPU µs/sample of a backfill, {devices} devices against 2000");
        Ok(vec![Row::new(name, wide.cpu()?, narrow.cpu()?, required(2.0, 1.3))])
    }

    fn tablets(&self) -> Result<Vec<Row>> {
        let ingest = format!("{INGEST} --api writer --devices 2000 --points {}", self.scaled(500));
        let few = self.bench(&format!("{ingest} --tablets 4"))?;
        let many = self.bench(&format!("{ingest} --tablets 256"))?;
        let name = "CPU µs/sample through a Writer, 256 tablets against 4";
        Ok(vec![Row::new(name, many.cpu()?, few.cpu()?, required(2.0, 1.3))])
    }

    /// There is one client, because concurrent calls share entries by chance. There is one node, because 768 replicas
    /// time out on a busy machine, and retries would be counted.
    fn tablets_mutate_rows(&self) -> Result<Vec<Row>> {
        let cluster = self.setup.single().start()?;
        let ingest = format!("{INGEST} --api mutate-rows --clients 1 --devices 2000 --tablets 256 --no-settle");
        let entries = || anyhow::Ok(Metrics::of(&cluster)?.sum("tidemark_tablet_entries_proposed_total"));
        // Creating the table may take entries too.
        cluster.bench(&format!("{ingest} --points 1"))?;
        let before = entries()?;
        let written = cluster.bench(&format!("{ingest} --points {}", self.scaled(100)))?;
        let calls = written.number("ops")?;
        let name = "Raft entries, against the calls of mutate_rows to 256 tablets";
        Ok(vec![Row::new(name, entries()? - before, calls, required(200.0, 66.0))])
    }

    /// The cost of GC and expiry is spread over many threads, so it is measured against a cluster that has neither. The
    /// two run at the same time, because a machine's speed varies by more than the difference.
    fn retention(&self) -> Result<Vec<Row>> {
        // A block of 100 ms stands for an hour, which is also the default interval of GC. The run takes 37 days.
        let fleet = format!("fleet --shape deep --devices 40 --rate 240000 --blocks 888 {NO_READS}");
        let expiring = self.scale_model().with("storage.gc_interval = \"100ms\"").start()?;
        let keeping = self.scale_model().with("storage.gc_interval = \"24h\"").start()?;
        let (with, without) = together(
            || expiring.bench(&fleet),
            || keeping.bench(&format!("{fleet} --no-ttl")),
        )?;
        // A cluster that is behind writes larger batches, which cost less per sample.
        let behind = with
            .number("behind_max_seconds")?
            .max(without.number("behind_max_seconds")?);
        ensure!(
            behind < 5.0,
            "the load was up to {behind} s behind; keep other work off this machine"
        );
        let (first, last) = ("first_period_cpu_us_per_sample", "last_period_cpu_us_per_sample");
        let (early, late) = (with.number(first)?, with.number(last)?);
        let gc = "CPU µs/sample on days 32 to 37, with GC and expiry against without";
        Ok(vec![
            Row::new(
                "CPU µs/sample, days 32 to 37 against 1 to 6",
                late,
                early,
                required(1.3, 1.1),
            ),
            Row::new(gc, late, without.number(last)?, required(1.1, 1.01)),
        ])
    }

    fn history(&self) -> Result<Vec<Row>> {
        let mut cluster = self.scale_model().single().with("storage.row_cache = 0").start()?;
        let fleet = format!("--devices 40 --interval-ms 60000 --points {}", 30 * 24 * 60);
        cluster.bench(&format!("{INGEST} {fleet}"))?;
        // Reads of memtables are not counted.
        cluster.restart()?;
        cluster.wait_until_idle()?;
        let reads = format!("latest {fleet} --clients 8 --ops {HISTORY_READS}");
        let blocks = blocks_read(&[&cluster], || cluster.bench(&reads).map(drop))?;
        let name = "blocks read with 30 days of history, against the uncached latest reads";
        Ok(vec![Row::new(
            name,
            blocks,
            f64::from(HISTORY_READS),
            required(4.6, 3.0),
        )])
    }

    /// Both fleets take the same number of samples, which is two points per device of the wide one.
    fn latest(&self) -> Result<Vec<Row>> {
        let wide = self.wide_devices();
        // Two cores sustain this rate. A load that falls behind by the table's TTL fails.
        let load = format!("--rate 400000 --block-points 60 --seconds {}", wide as f64 / 20_000.0);
        let read = |devices: u64| {
            let (cluster, seconds) = (self.setup.start()?, self.scaled(10));
            cluster.bench(&format!(
                "fleet --shape wide --devices {devices} {load} --no-settle {NO_READS}"
            ))?;
            let reads = cluster.bench(&format!(
                "latest --table bench-fleet --devices {devices} --seconds {seconds}"
            ))?;
            reads.number("ops_per_s")
        };
        let name = format!("latest reads/s just after ingest, {wide} devices against 2000");
        Ok(vec![Row::new(name, read(wide)?, read(2_000)?, required(0.5, 0.8))])
    }

    fn stalls(&self) -> Result<Vec<Row>> {
        let ingest = format!("{INGEST} --api mutate-rows --devices {SCALE_MODEL_DEVICES} --points 1000000");
        let full = self
            .scale_model()
            .start()?
            .bench(&format!("{ingest} --seconds {}", self.scaled(20)))?;
        // A rate is sustained only if it leaves CPU for the background work that it causes.
        let deferred = full.number("background_cpu_us_per_sample")? / full.cpu()?;
        let rate = (0.7 * full.number("samples_per_s")? * (1.0 - deferred)).round();
        let line = format!("{ingest} --rate {rate} --seconds {} --no-settle", self.scaled(40));
        let paced = self.scale_model().start()?.bench(&line)?;
        let (longest, median) = (paced.number("max_ms")?, paced.number("p50_ms")?);
        let name = "longest batch in ms at 70% load, against the median";
        Ok(vec![Row::new(name, longest, median, required(20.0, 5.0))])
    }

    fn scans(&self) -> Result<Vec<Row>> {
        let (cluster, seconds) = (self.setup.start()?, self.scaled(15));
        let fleet = "--devices 2000 --points 500";
        cluster.bench(&format!("{INGEST} {fleet}"))?;
        let write = |table: &str| {
            let load = format!("--api mutate-rows --batch 100 --rate 100000 --seconds {seconds} --no-settle");
            cluster
                .bench(&format!("{INGEST} --table {table} --points 100000 {load}"))?
                .number("p99_ms")
        };
        let alone = write("alone")?;
        let scan = format!("scan {fleet} --clients 4 --rounds 10000 --seconds {}", seconds + 2);
        let (during, _) = together(|| write("during"), || cluster.bench(&scan))?;
        let name = "write p99 in ms during four scans, against none";
        Ok(vec![Row::new(name, during, alone, required(3.0, 1.5))])
    }

    fn memory(&self) -> Result<Vec<Row>> {
        let (cluster, seconds) = (self.scale_model().start()?, self.scaled(30));
        let fleet = format!("--devices {SCALE_MODEL_DEVICES} --points 1000000");
        cluster.bench(&format!(
            "{INGEST} --devices {SCALE_MODEL_DEVICES} --points 10 --table read --no-settle"
        ))?;
        let load = format!("--api mutate-rows --clients 256 --batch 4000 --seconds {seconds} --no-settle");
        let scan = format!("--columns 10 --clients 8 --rounds 10000 --seconds {seconds}");
        let (written, _) = together(
            || cluster.bench_despite_errors(&format!("{INGEST} {fleet} {load}")),
            || cluster.bench_despite_errors(&format!("scan --table read {fleet} {scan}")),
        )?;
        ensure!(written.number("samples")? > 0.0, "the cluster accepted no writes");
        let peak = cluster.rss_bytes_max()? as f64 / f64::from(1 << 20);
        let name = "peak RSS of a node in MiB under overload, against node.memory";
        Ok(vec![Row::new(
            name,
            peak,
            f64::from(SCALE_MODEL_MIB),
            required(1.25, 1.25),
        )])
    }

    fn small_operations(&self) -> Result<Vec<Row>> {
        let line = format!("ycsb --mix a --seconds {}", self.scaled(10));
        let cpu = |setup: &Setup| setup.start()?.bench(&line)?.number("cpu_us_per_op");
        let baseline = self
            .setup
            .with_memory("auto")
            .baseline(self.options)
            .map(|setup| cpu(&setup));
        let name = "CPU µs/operation of YCSB A, against the baseline";
        Ok(vec![Row::new(
            name,
            cpu(&self.setup)?,
            baseline.transpose()?,
            target(0.33),
        )])
    }

    fn replication(&self) -> Result<Vec<Row>> {
        let load = format!(
            "--devices 2000 --rate 400000 --api mutate-rows --blocks {}",
            self.scaled(6)
        );
        let fleet = format!("fleet --shape scale-model {load} {NO_READS}");
        let alone = self.bench(&fleet)?.server_cpu()?;
        let peer = self.setup.peer().start()?;
        let replicated = self.bench(&format!("{fleet} --peer --region-addresses {}", peer.addresses()))?;
        let name = "origin's CPU µs/sample with replication, against without";
        Ok(vec![Row::new(name, replicated.server_cpu()?, alone, target(1.15))])
    }

    fn backlog(&self) -> Result<Vec<Row>> {
        let setup = self.setup.single();
        let mut origin = setup.start()?;
        let peer = setup.peer().start()?;
        origin.bench(&format!("{INGEST} --points 1"))?;
        origin.replicate("bench", &peer)?;
        origin.run("replication pause bench")?;
        let run = origin.bench(&format!("{INGEST} --points {}", self.scaled(500)))?;
        // The stop flushes, so that the whole backlog is measured and none of it predicted.
        origin.restart()?;
        origin.wait_until_idle()?;
        let bytes = Metrics::of(&origin)?.sum("tidemark_replication_backlog_bytes");
        ensure!(bytes > 0.0, "the node reports no backlog");
        let name = "bytes of backlog on disk, against samples";
        Ok(vec![Row::new(name, bytes, run.number("samples")?, required(5.5, 5.5))])
    }

    /// Each region has one node, so that two cores can carry both. Sealing costs mostly per row and block, so these
    /// blocks of four points seal 15 times as often as a real fleet's.
    fn regions(&self) -> Result<Vec<Row>> {
        let setup = self.setup.single();
        let (origin, peer, devices) = (setup.start()?, setup.peer().start()?, self.wide_devices());
        let (addresses, admin) = (
            peer.addresses(),
            [&origin, &peer].map(|region| region.admin_addresses()).join(","),
        );
        let fleet = format!("fleet --shape wide --devices {devices} --block-points 4 --blocks 5");
        let run = origin.bench(&format!(
            "{fleet} --peer --region-addresses {addresses} --admin-addresses {admin}"
        ))?;
        for name in ["behind", "lag", "compaction_debt", "unsealed"] {
            ensure!(run.text(name) == "level", "{name}: {}", run.text(name));
        }
        // Each region has four replicas, and each must seal several times.
        ensure!(run.number("seals")? >= 24.0, "the replicas sealed too rarely");
        let interval = run.number("block_ms")? / 4e3;
        let name = format!("{devices} devices, level lag and debt: longest lag in s, against the reporting interval");
        Ok(vec![Row::new(
            name,
            run.number("lag_max_seconds")?,
            interval,
            target(1.0),
        )])
    }
}

/// Runs two commands at the same time.
fn together<A, B: Send>(
    first: impl FnOnce() -> Result<A>,
    second: impl FnOnce() -> Result<B> + Send,
) -> Result<(A, B)> {
    std::thread::scope(|scope| {
        let second = scope.spawn(second);
        let first = first();
        let second = second.join().map_err(|_| anyhow!("a measurement panicked"))?;
        Ok((first?, second?))
    })
}
