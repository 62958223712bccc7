//! The `ingest` workload: writes a fleet's readings in batches of points.
//!
//! Like a consumer of a message broker, each client owns devices from all over the key range and writes their points in
//! time order. An op is one batch, and its latency lasts until its slowest row is acknowledged.

use super::{Load, Target, options_of, settled_report};
use crate::drive::{Acknowledgement, OpResult, RunLimits, Worker, drive};
use crate::fleet::{self, Fleet, Generator, Point};
use crate::meter::Meter;
use crate::report::{Report, round};
use crate::schedule::Rate;
use crate::table::{self, FAMILY, Layout};
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::sync::Arc;
use std::time::Instant;
use tidemark_client::{ClientError, RowMutation, Table, Timestamp, WriteTicket, Writer, WriterOptions};

const CLIENTS: u64 = 8;
/// Samples generated before a run to measure the generator's own cost.
const GENERATED: u64 = 100_000;

/// Options of `ingest`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Ingest {
    #[command(flatten)]
    #[serde(flatten)]
    pub fleet: Fleet,
    #[command(flatten)]
    #[serde(flatten)]
    pub load: Load,
    /// Table name; an existing table must have been created by a benchmark
    #[arg(long, default_value = "bench")]
    pub table: String,
    /// Drop the table first
    #[arg(long)]
    pub fresh: bool,
    /// Storage layout of a new table
    #[arg(long, value_enum, default_value_t = Layout::Series)]
    pub layout: Layout,
    /// Number of tablets of a new table
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub tablets: u64,
    /// Points per batch
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub batch: u64,
    /// The client API to write with
    #[arg(long, value_enum, default_value_t = Api::Writer)]
    pub api: Api,
    /// Return without waiting for the servers' background work; its CPU is then not counted
    #[arg(long)]
    pub no_settle: bool,
}

/// The client API that sends the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Api {
    /// One Writer with default options, shared by all clients and never flushed
    Writer,
    /// One mutate_rows call per batch
    MutateRows,
    /// mutate-rows, then writer, each on a new table; reports the ratio of their rates. Requires --fresh
    Both,
}

impl Ingest {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        self.fleet.check()?;
        if self.api != Api::Both {
            return self.measure(target, self.api).await;
        }
        ensure!(self.fresh, "--api both drops the table before each run: pass --fresh");
        let baseline = self.measure(target, Api::MutateRows).await?;
        let mut report = self.measure(target, Api::Writer).await?;
        report.figure("mutate_rows_samples_per_s", round(baseline.samples_per_s, 0));
        if let Some(micros) = baseline.cpu_us_per_sample {
            report.figure("mutate_rows_cpu_us_per_sample", round(micros, 3));
        }
        if report.samples > 0 {
            let ratio = baseline.samples_per_s / report.samples_per_s;
            report.figure("mutate_rows_to_writer_ratio", round(ratio, 2));
        }
        report.errors += baseline.errors;
        report.unsent += baseline.unsent;
        report.first_error = baseline.first_error.or(report.first_error);
        report.note("errors and unsent cover both runs; other figures without the prefix mutate_rows are the Writer's");
        Ok(report)
    }

    async fn measure(&self, target: &Target, api: Api) -> Result<Report> {
        let table = table::create(
            &target.client,
            &self.table,
            self.layout,
            self.fleet.splits(self.tablets),
            self.fresh,
        )
        .await?;
        let generator = generation_cost(&self.fleet);
        let meter = Meter::start(&target.servers).context("--server-pids names a process that does not exist")?;
        let measured = drive("ingest", &["batch"], self.workers(&table, api), self.limits()).await?;
        let mut report = settled_report("ingest", options_of(self), &measured, &meter, !self.no_settle).await?;
        report.figure("generator_cpu_us_per_sample", round(generator, 4));
        let bytes = table::disk_bytes(&target.client, &self.table).await?;
        if measured.samples > 0 {
            let each = bytes as f64 / measured.samples as f64;
            report.figure("table_bytes_per_sample_one_copy", round(each, 2));
            report.note("bytes are the leaders' file sizes right after the run, without a flush or compaction");
        }
        Ok(report)
    }

    /// One worker per client, each with its own devices.
    pub(super) fn workers(&self, table: &Table, api: Api) -> Vec<Collector> {
        let clients = self.load.clients.unwrap_or(CLIENTS).min(self.fleet.devices);
        let writer = (api == Api::Writer).then(|| table.writer(WriterOptions::default()));
        let collector = |part| Collector {
            path: WritePath::new(table, writer.as_ref()),
            part,
            names: self.fleet.metric_names().into(),
            batch: self.batch as usize,
        };
        self.fleet.mixed_parts(clients).into_iter().map(collector).collect()
    }

    /// Converts the rate from samples to batches.
    pub(super) fn limits(&self) -> RunLimits {
        let mut limits = self.load.limits(u64::MAX);
        if let Rate::PerSecond(samples) = limits.rate {
            limits.rate = Rate::PerSecond(samples / (self.batch * self.fleet.metrics) as f64);
        }
        limits
    }
}

/// Writes the readings of a set of devices.
pub(super) struct Collector {
    path: WritePath,
    part: Generator,
    names: Arc<[String]>,
    batch: usize,
}

/// A client API, with the rows or the tickets of the current op.
pub(super) enum WritePath {
    Batches(Table, Vec<RowMutation>),
    Writer(Writer, Vec<WriteTicket>),
}

impl WritePath {
    /// Writes through `writer` if there is one.
    pub(super) fn new(table: &Table, writer: Option<&Writer>) -> WritePath {
        match writer {
            Some(writer) => WritePath::Writer(writer.clone(), Vec::new()),
            None => WritePath::Batches(table.clone(), Vec::new()),
        }
    }

    /// Adds a row to the current op.
    pub(super) async fn push(&mut self, mutation: RowMutation) -> std::result::Result<(), ClientError> {
        match self {
            WritePath::Batches(_, rows) => rows.push(mutation),
            WritePath::Writer(writer, tickets) => tickets.push(writer.write(mutation).await?),
        }
        Ok(())
    }

    /// Writes the rows of the current op, unless a `Writer` has them.
    pub(super) async fn send(&mut self) -> std::result::Result<(), ClientError> {
        let WritePath::Batches(table, rows) = self else {
            return Ok(());
        };
        let written = table.mutate_rows(rows).await.into_result();
        rows.clear();
        written
    }

    /// The acknowledgement of the current op, if a `Writer` has its rows.
    pub(super) fn acknowledgement(&mut self) -> Option<Acknowledgement> {
        let WritePath::Writer(_, tickets) = self else {
            return None;
        };
        let next = Vec::with_capacity(tickets.len());
        let tickets = std::mem::replace(tickets, next);
        Some(Box::pin(async move {
            let mut result = Ok(());
            // Later writes tend to complete last, so this order needs the fewest wakeups.
            for ticket in tickets.into_iter().rev() {
                result = ticket.await.and(result);
            }
            result
        }))
    }
}

impl Collector {
    /// The next point as a mutation.
    fn point(&mut self) -> Option<RowMutation> {
        self.part.point().map(|point| mutation(&point, &self.names))
    }
}

/// Converts a point to a row mutation: one column per metric, holding an 8-byte big-endian float.
pub fn mutation(point: &Point<'_>, names: &[String]) -> RowMutation {
    let bytes = names.iter().map(|name| name.len() + 8).sum();
    let row = RowMutation::with_capacity(fleet::row(point.device), names.len(), bytes);
    let columns = names.iter().zip(point.values);
    columns.fold(row, |row, (name, value)| {
        row.put(FAMILY, name, Timestamp::from_micros(point.timestamp), *value)
    })
}

impl Worker for Collector {
    fn has_more(&self) -> bool {
        self.part.left() > 0
    }

    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        let mut done = OpResult::default();
        while done.rows < self.batch as u64 {
            let Some(mutation) = self.point() else { break };
            done.rows += 1;
            done.samples += mutation.len() as u64;
            self.path.push(mutation).await?;
        }
        self.path.send().await?;
        Ok(done)
    }

    fn take_acknowledgement(&mut self) -> Option<Acknowledgement> {
        self.path.acknowledgement()
    }
}

/// Microseconds to generate one sample: client cost that is unrelated to the cluster.
fn generation_cost(fleet: &Fleet) -> f64 {
    let mut part = fleet.part(0, fleet.devices.min(1_000));
    let (started, mut sum) = (Instant::now(), 0.0);
    let mut samples = 0;
    while let Some(point) = part.point().filter(|_| samples < GENERATED) {
        sum += std::hint::black_box(point.values).iter().sum::<f64>();
        samples += fleet.metrics;
    }
    std::hint::black_box(sum);
    started.elapsed().as_secs_f64() * 1e6 / samples.max(1) as f64
}
