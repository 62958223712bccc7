//! The `latest` and `hour` workloads: linearizable reads of random devices, one request per op.

use super::{Load, Target, metered, options_of};
use crate::drive::{OpResult, Worker};
use crate::fleet::{self, Fleet};
use crate::report::Report;
use crate::rng::SplitMix64;
use crate::table::{self, FAMILY};
use anyhow::Result;
use clap::Args;
use serde::Serialize;
use tidemark_client::{ClientError, Filter, Row, Table, TimestampRange};

/// Options of `latest`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Latest {
    #[command(flatten)]
    #[serde(flatten)]
    pub fleet: Fleet,
    #[command(flatten)]
    #[serde(flatten)]
    pub load: Load,
    /// Table name; load it first with `ingest` and the same fleet options
    #[arg(long, default_value = "bench")]
    pub table: String,
    /// Devices per request
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
}

/// Options of `hour`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Hour {
    #[command(flatten)]
    #[serde(flatten)]
    pub fleet: Fleet,
    #[command(flatten)]
    #[serde(flatten)]
    pub load: Load,
    /// Table name; load it first with `ingest` and the same fleet options
    #[arg(long, default_value = "bench")]
    pub table: String,
}

impl Latest {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        let table = table::existing(&target.client, &self.table).await?;
        let workers = (0..self.load.clients.unwrap_or(64)).map(|n| LatestReader {
            table: table.clone(),
            rng: SplitMix64::at(&[self.fleet.seed, 0x1a7e57, n]),
            fleet: self.fleet.clone(),
            batch: self.batch,
        });
        let limits = self.load.limits(200_000 / self.batch.min(200));
        let measured = metered(target, "latest", &["read"], workers.collect(), limits, options_of(self));
        Ok(measured.await?.0)
    }
}

impl Hour {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        self.fleet.check()?;
        let table = table::existing(&target.client, &self.table).await?;
        let workers = (0..self.load.clients.unwrap_or(1)).map(|n| HourReader {
            table: table.clone(),
            rng: SplitMix64::at(&[self.fleet.seed, 0x4002, n]),
            fleet: self.fleet.clone(),
        });
        let limits = self.load.limits(5_000);
        let measured = metered(target, "hour", &["read"], workers.collect(), limits, options_of(self));
        Ok(measured.await?.0)
    }
}

struct LatestReader {
    table: Table,
    rng: SplitMix64,
    fleet: Fleet,
    batch: u64,
}

impl Worker for LatestReader {
    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        let filter = Filter::new().families([FAMILY]).latest(1);
        let mut devices: Vec<u64> = (0..self.batch).map(|_| self.rng.below(self.fleet.devices)).collect();
        devices.sort_unstable();
        devices.dedup();
        let rows = self
            .table
            .read_rows(devices.iter().map(|d| fleet::row(*d)), filter)
            .await?;
        Ok(check_rows(&rows, devices.len() as u64, self.fleet.metrics))
    }
}

struct HourReader {
    table: Table,
    rng: SplitMix64,
    fleet: Fleet,
}

impl Worker for HourReader {
    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        let points = self.fleet.points_per_hour();
        let device = self.rng.below(self.fleet.devices);
        let first = self.rng.below(self.fleet.points - points + 1);
        let from = self.fleet.due(device, first);
        let hour = from..from + points as i64 * self.fleet.interval_micros();
        let filter = Filter::new()
            .families([FAMILY])
            .timestamps(TimestampRange::from_micros(hour));
        let row = self.table.get_filtered(fleet::row(device), filter).await?;
        Ok(check_rows(row.as_slice(), 1, points * self.fleet.metrics))
    }
}

/// Counts the returned rows and checks that no row or cell is missing.
fn check_rows(rows: &[Row], expected: u64, cells_each: u64) -> OpResult {
    let samples = rows.iter().map(|row| row.cells.len() as u64).sum();
    OpResult {
        kind: 0,
        rows: rows.len() as u64,
        samples,
        wrong: rows.len() as u64 != expected || samples != expected * cells_each,
    }
}
