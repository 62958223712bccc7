//! The `fleet` workload: ingest, latest-value reads, range reads and expiry together, in accelerated time.
//!
//! ```text
//! shape ─▶ plan ─▶ timeline ─▶ reporters ── batches, when due ──▶ cluster ◀── monitor: disk, lag, debt ─▶ verdicts
//!                      └─────▶ readers ◀─── every cell is checked ──┘
//! ```
//! Timestamps follow the wall clock, because the servers expire cells by it. The load is therefore open-loop: a cluster
//! that cannot keep up falls behind, and the report says so.

mod monitor;
mod shape;
mod timeline;
mod workers;

use super::ingest::{Api, WritePath};
use super::{Target, lag, options_of, seconds, settled_report};
use crate::drive::{Measured, RunLimits, drive_quietly};
use crate::fleet::Fleet;
use crate::meter::Meter;
use crate::report::{Moment, Report, round};
use crate::rng::SplitMix64;
use crate::schedule::Rate;
use crate::table::{self, FAMILY};
use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use monitor::{Monitor, cpu_per_sample, verdict};
use serde::Serialize;
use shape::{Plan, Shape};
use std::sync::Arc;
use std::time::Duration;
use tidemark_client::{Family, Layout, Table, Timestamp, ValueType, WriterOptions};
use workers::{Progress, Read, Reader, Reporter};

const WRITERS: usize = 8;
const READERS: u64 = 32;
/// Reads of each kind in each region after the load.
const FINAL_READS: u64 = 200;
/// Measurements per run, if they are at least a second apart.
const MOMENTS: u32 = 120;

/// Options of `fleet`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct FleetRun {
    /// The defaults for devices, tablets, points per block and days
    #[arg(long, value_enum)]
    pub shape: Shape,
    /// Number of devices; each is a row of ten metrics
    #[arg(long, value_parser = value_parser!(u64).range(1..=10_000_000))]
    pub devices: Option<u64>,
    /// Number of tablets
    #[arg(long, value_parser = value_parser!(u64).range(1..=1_000))]
    pub tablets: Option<u64>,
    /// Samples per second; a higher rate makes time pass faster [default: 333333]
    #[arg(long, value_parser = value_parser!(u64).range(100..))]
    pub rate: Option<u64>,
    /// Points per device in a time block
    #[arg(long, value_parser = value_parser!(i64).range(1..=3_600))]
    pub block_points: Option<i64>,
    /// The TTL, in accelerated days of 24 blocks
    #[arg(long, value_parser = value_parser!(i64).range(1..=366))]
    pub days: Option<i64>,
    /// Keep all data
    #[arg(long)]
    pub no_ttl: bool,
    /// Stop after this many seconds [default: twice the time in which the table fills]
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<f64>,
    /// Stop after this many time blocks
    #[arg(long, conflicts_with = "seconds", value_parser = value_parser!(i64).range(1..=100_000))]
    pub blocks: Option<i64>,
    /// Percentage of points that arrive up to a day late
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(0..=50))]
    pub late_percent: u64,
    /// Latest-value reads per second
    #[arg(long, default_value_t = 200)]
    pub latest_rate: u32,
    /// Reads of one block of one device per second
    #[arg(long, default_value_t = 20)]
    pub range_rate: u32,
    /// Points per batch
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u64).range(1..=50_000))]
    pub batch: u64,
    /// The client API to write with: writer or mutate-rows
    #[arg(long, value_enum, default_value_t = Api::Writer, hide_possible_values = true)]
    pub api: Api,
    /// Table name; a table that an earlier benchmark has created is dropped
    #[arg(long, default_value = "bench-fleet")]
    pub table: String,
    /// Replicate the table to the region of --region-addresses, and measure the lag
    #[arg(long)]
    pub peer: bool,
    /// The nodes' plaintext admin listeners, to measure compaction debt and seals
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    pub admin_addresses: Vec<String>,
    /// Return without waiting for the servers' background work; its CPU is then not counted
    #[arg(long)]
    pub no_settle: bool,
}

impl FleetRun {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        ensure!(self.api != Api::Both, "fleet needs --api writer or --api mutate-rows");
        for address in &self.admin_addresses {
            monitor::scrape(address).await?;
        }
        let plan = Plan::new(self, Timestamp::now().as_micros())?;
        let table = self.create_table(target, &plan).await?;
        let progress = Arc::new(Progress::new(
            plan.timeline(self, Timestamp::now().as_micros()),
            self.batch,
        ));
        let length = Duration::from_micros(plan.length(self) as u64);
        let (block, day) = (plan.block as f64 / 1e6, plan.day() as f64 / 1e6);
        eprintln!("fleet: a block takes {block} s, a day {day} s and the run {length:.0?}");
        let wait = u64::try_from(progress.timeline.start - Timestamp::now().as_micros()).unwrap_or(0);
        tokio::time::sleep(Duration::from_micros(wait)).await;

        let meter = Meter::start(&target.servers).context("--server-pids names a process that does not exist")?;
        let monitor = Monitor {
            client: &target.client,
            table: &self.table,
            progress: &progress,
            meter: &meter,
            admin_addresses: &self.admin_addresses,
            has_peer: self.peer,
        };
        let kinds = [Read::Latest, Read::Range(plan.block_points)];
        let load = async {
            tokio::try_join!(
                self.write(&table, &progress, length),
                read(&table, &progress, kinds[0], paced(self.latest_rate, length)),
                read(&table, &progress, kinds[1], paced(self.range_rate, length)),
            )
        };
        let (load, moments) = watch(&monitor, (length / MOMENTS).max(Duration::from_secs(1)), load).await;
        let (written, latest, range) = load?;
        let mut report = settled_report("fleet", options_of(self), &written, &meter, !self.no_settle).await?;
        add_reads(&mut report, ["latest_reads", "latest_p50_ms", "latest_p99_ms"], &latest);
        add_reads(&mut report, ["range_reads", "range_p50_ms", "range_p99_ms"], &range);
        if self.latest_rate > 0 || self.range_rate > 0 {
            report.note("CPU includes the reads");
        }
        self.add_trends(&mut report, &plan, &moments);
        if let Some(seals) = monitor.measure().await.seals {
            report.figure("seals", round(seals - moments[0].seals.unwrap_or(0.0), 0));
        }
        report.timeline = moments;
        self.check_regions(target, &progress, kinds, &mut report).await?;
        Ok(report)
    }

    async fn create_table(&self, target: &Target, plan: &Plan) -> Result<Table> {
        let client = &target.client;
        ensure!(
            !self.peer || client.options().regions().len() == 2,
            "--peer needs a second region: pass its nodes with --region-addresses"
        );
        let family = Family::typed(FAMILY, ValueType::Float64)
            .ttl((!self.no_ttl).then(|| Duration::from_micros(plan.retention() as u64)))
            .layout(Layout::Series {
                block: Some(Duration::from_micros(plan.block as u64)),
            });
        let splits = Fleet::of(plan.devices, 1).splits(plan.tablets);
        let table = table::create_with(client, &self.table, family, splits, true).await?;
        if self.peer {
            lag::replicate(client, &self.table).await?;
        }
        Ok(table.in_region_at(0)?)
    }

    async fn write(&self, table: &Table, progress: &Arc<Progress>, length: Duration) -> Result<Measured> {
        let timeline = &progress.timeline;
        let per_second = timeline.devices as f64 * 1e6 / timeline.interval as f64 / self.batch as f64;
        let limits = RunLimits {
            rate: Rate::PerSecond(per_second),
            // One more batch begins the next block, which finishes the last one.
            ops_max: Some((per_second * length.as_secs_f64()).ceil() as u64 + 1),
            seconds_max: None,
        };
        let writer = (self.api == Api::Writer).then(|| table.writer(WriterOptions::default()));
        let reporter = |_| Reporter::new(progress.clone(), WritePath::new(table, writer.as_ref()));
        drive_quietly(&["batch"], (0..WRITERS).map(reporter).collect(), limits).await
    }

    /// Adds the figures and verdicts that compare parts of the run.
    fn add_trends(&self, report: &mut Report, plan: &Plan, moments: &[Moment]) {
        let from = |seconds: f64| &moments[moments.partition_point(|moment| moment.seconds < seconds)..];
        let end = moments.last().map_or(0.0, |moment| moment.seconds);
        report.figure("block_ms", plan.block / 1_000);
        report.figure("days", round(end * 1e6 / plan.day() as f64, 1));
        // A single day holds too few flushes and seals to have a stable cost.
        let period = (plan.retention() as f64 / 5e6).min(end / 3.0);
        let first = &moments[..moments.partition_point(|moment| moment.seconds <= period)];
        if let (Some(first), Some(last)) = (cpu_per_sample(first), cpu_per_sample(from(end - period))) {
            report.figure("period_days", round(period * 1e6 / plan.day() as f64, 1));
            report.figure("first_period_cpu_us_per_sample", round(first, 3));
            report.figure("last_period_cpu_us_per_sample", round(last, 3));
        }
        let mut trend = |names: [&'static str; 2], judged: &[Moment], of: fn(&Moment) -> Option<f64>, factor, slack| {
            report.figure(names[0], verdict(judged, of, factor, slack));
            if let Some(most) = moments.iter().filter_map(of).reduce(f64::max) {
                report.figure(names[1], round(most, 2));
            }
        };
        // Steady growth from zero makes the last third of a run 1.67 times the second.
        let warm = from(end / 3.0);
        trend(
            ["behind", "behind_max_seconds"],
            warm,
            |m| Some(m.behind_seconds),
            1.25,
            1.0,
        );
        if self.peer {
            trend(["lag", "lag_max_seconds"], warm, |m| m.lag_seconds, 1.25, 1.0);
        }
        if !self.admin_addresses.is_empty() {
            let debt = ["compaction_debt", "compaction_debt_max_mb"];
            trend(debt, warm, |m| m.compaction_debt_mb, 1.25, 64.0);
            let unsealed = ["unsealed", "unsealed_max_mb"];
            trend(unsealed, warm, |m| m.unsealed_mb, 1.25, 64.0);
        }
        // Without expiry, the last quarter of a default run is 1.4 times the third. A shorter run cannot show that.
        let filling = plan.filling() as f64 / 1e6;
        let full = if end >= 1.9 * filling {
            from(filling)
        } else {
            &moments[..0]
        };
        trend(
            ["disk", "disk_max_mb"],
            full,
            |m| m.disk_mb.filter(|mb| *mb > 0.0),
            1.15,
            0.0,
        );
    }

    /// Checks random devices in each region, once the peer has all writes.
    async fn check_regions(
        &self,
        target: &Target,
        progress: &Arc<Progress>,
        kinds: [Read; 2],
        report: &mut Report,
    ) -> Result<()> {
        if self.peer {
            lag::wait_until_replicated(&target.client, &self.table).await?;
        }
        let limits = RunLimits {
            rate: Rate::Max,
            ops_max: Some(FINAL_READS),
            seconds_max: None,
        };
        for region in 0..=usize::from(self.peer) {
            let table = target.client.table(&self.table).in_region_at(region)?;
            for kind in kinds {
                add_failures(report, &read(&table, progress, kind, Some(limits)).await?);
            }
        }
        Ok(())
    }
}

/// The limits for `rate` reads per second; `None` for no reads.
fn paced(rate: u32, length: Duration) -> Option<RunLimits> {
    (rate > 0).then(|| RunLimits {
        rate: Rate::PerSecond(f64::from(rate)),
        ops_max: None,
        seconds_max: Some(length.as_secs_f64()),
    })
}

async fn read(table: &Table, progress: &Arc<Progress>, read: Read, limits: Option<RunLimits>) -> Result<Measured> {
    let Some(limits) = limits else {
        return Ok(Measured::default());
    };
    let kind = u64::from(matches!(read, Read::Latest));
    let reader = |n| Reader {
        table: table.clone(),
        progress: progress.clone(),
        read,
        rng: SplitMix64::at(&[kind, n, progress.acknowledged()]),
    };
    drive_quietly(&["read"], (0..READERS).map(reader).collect(), limits).await
}

/// Runs `load`, and measures the cluster before it and at every `interval`.
async fn watch<T>(monitor: &Monitor<'_>, interval: Duration, load: impl Future<Output = T>) -> (T, Vec<Moment>) {
    let mut moments = vec![monitor.measure().await];
    let mut load = std::pin::pin!(load);
    loop {
        let next = async {
            tokio::time::sleep(interval).await;
            monitor.measure().await
        };
        tokio::select! {
            done = &mut load => return (done, moments),
            moment = next => {
                eprintln!("{}", moment.line());
                moments.push(moment);
            }
        }
    }
}

fn add_reads(report: &mut Report, [count, p50, p99]: [&'static str; 3], reads: &Measured) {
    let latencies = reads.all();
    if latencies.count() > 0 {
        report.figure(count, latencies.count());
        report.figure(p50, round(latencies.summary().p50, 3));
        report.figure(p99, round(latencies.summary().p99, 3));
    }
    add_failures(report, reads);
}

fn add_failures(report: &mut Report, reads: &Measured) {
    report.errors += reads.errors;
    report.wrong += reads.wrong;
    report.unsent += reads.unsent;
    report.first_error = report.first_error.take().or_else(|| reads.first_error.clone());
}
