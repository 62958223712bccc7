//! The `ingest` workload: writes a fleet's readings in batches of points.
//!
//! Like a real collector, each client owns a range of adjacent devices and writes their points in time order. An op is
//! one batch, and its latency is that of the slowest row.

use super::{Load, Target, metered, options_of};
use crate::drive::{OpResult, RunLimits, Worker};
use crate::fleet::{self, Fleet, Generator, Point};
use crate::report::{Report, round};
use crate::schedule::Rate;
use crate::table::{self, FAMILY, Layout};
use anyhow::Result;
use clap::Args;
use serde::Serialize;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{ClientError, RowMutation, Table, Writer, WriterOptions};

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
    /// Table name; created if it does not exist
    #[arg(long, default_value = "bench")]
    pub table: String,
    /// Drop the table first
    #[arg(long)]
    pub fresh: bool,
    /// Storage layout of a new table
    #[arg(long, value_enum, default_value_t = Layout::Cells)]
    pub layout: Layout,
    /// Number of tablets of a new table
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub tablets: u64,
    /// Points per batch
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub batch: u64,
    /// Let the client's buffered writer form the batches from single points
    #[arg(long)]
    pub writer: bool,
}

impl Ingest {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        self.fleet.check()?;
        let table = table::create(
            &target.client,
            &self.table,
            self.layout,
            self.fleet.splits(self.tablets),
            self.fresh,
        )
        .await?;
        let generator = generation_cost(&self.fleet);
        let (mut report, measured) = metered(
            target,
            "ingest",
            &["batch"],
            self.workers(&table),
            self.limits(),
            options_of(self),
        )
        .await?;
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
    pub(super) fn workers(&self, table: &Table) -> Vec<Collector> {
        let clients = self.load.clients.unwrap_or(CLIENTS).min(self.fleet.devices);
        let parts = self.fleet.parts(clients).into_iter();
        parts.map(|part| Collector::new(table, part, self)).collect()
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

/// Writes the readings of a range of devices.
pub(super) struct Collector {
    path: WritePath,
    part: Generator,
    names: Arc<[String]>,
    batch: usize,
}

/// The client API that sends the rows.
enum WritePath {
    Batches(Table, Vec<RowMutation>),
    Writer(Writer),
}

impl Collector {
    fn new(table: &Table, part: Generator, ingest: &Ingest) -> Collector {
        let batch = ingest.batch as usize;
        let options = WriterOptions {
            // End a batch by row count only.
            batch_bytes: usize::MAX,
            batch_rows: batch,
            linger: Duration::from_secs(1),
            ..WriterOptions::default()
        };
        let path = match ingest.writer {
            true => WritePath::Writer(table.writer(options)),
            false => WritePath::Batches(table.clone(), Vec::with_capacity(batch)),
        };
        Collector {
            path,
            part,
            names: ingest.fleet.metric_names().into(),
            batch,
        }
    }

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
        row.put(FAMILY, name, point.timestamp, value.to_be_bytes())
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
            match &mut self.path {
                WritePath::Batches(_, rows) => rows.push(mutation),
                // Drop the per-row result: `flush` returns the batch's first error, which is enough to count it as
                // failed.
                WritePath::Writer(writer) => drop(writer.write(mutation).await?),
            }
        }
        match &mut self.path {
            WritePath::Batches(table, rows) => {
                let written = table.mutate_rows(rows).await;
                rows.clear();
                written?;
            }
            WritePath::Writer(writer) => writer.flush().await?,
        }
        Ok(done)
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
