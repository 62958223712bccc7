//! The `aggregate` workload: server-side count, sum, min, max and mean of each metric per time bucket, over the whole
//! table. Each client queries its own row range.

use super::scan::{add_read_figures, ranges, unlimited};
use super::{Load, Target, metered, options_of};
use crate::drive::{OpResult, Worker};
use crate::fleet::Fleet;
use crate::report::Report;
use crate::table::{self, FAMILY};
use anyhow::Result;
use clap::Args;
use futures::TryStreamExt;
use serde::Serialize;
use std::time::Duration;
use tidemark_client::{AggregateRequest, ClientError, Filter, NumberForm, ScanRequest, Table};

/// Options of `aggregate`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Aggregate {
    #[command(flatten)]
    #[serde(flatten)]
    pub fleet: Fleet,
    #[command(flatten)]
    #[serde(flatten)]
    pub load: Load,
    /// Table name; load it first with `ingest` and the same fleet options
    #[arg(long, default_value = "bench")]
    pub table: String,
    /// Bucket width in seconds; 0 = a single bucket
    #[arg(long, default_value_t = 3_600, value_parser = clap::value_parser!(u64).range(0..=31_536_000))]
    pub bucket_seconds: u64,
    /// Number of passes over the table
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub rounds: u64,
}

impl Aggregate {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        let table = table::existing(&target.client, &self.table).await?;
        let workers = ranges(&self.fleet, self.load.clients).map(|(range, cells)| {
            let cells_of = ScanRequest::range(range).filter(Filter::new().families([FAMILY]));
            let mut request = AggregateRequest::of(cells_of).numbers(NumberForm::Float);
            if self.bucket_seconds > 0 {
                request = request.every(Duration::from_secs(self.bucket_seconds));
            }
            Aggregator {
                table: table.clone(),
                request,
                cells,
                rounds: self.rounds,
            }
        });
        let (mut report, _) = metered(
            target,
            "aggregate",
            &["part"],
            workers.collect(),
            unlimited(&self.load),
            options_of(self),
        )
        .await?;
        add_read_figures(&mut report, &self.fleet, self.load.clients);
        report.note("computed by the servers; samples are the cells aggregated, and rows are the groups returned");
        Ok(report)
    }
}

struct Aggregator {
    table: Table,
    request: AggregateRequest,
    cells: u64,
    rounds: u64,
}

impl Worker for Aggregator {
    fn has_more(&self) -> bool {
        self.rounds > 0
    }

    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        self.rounds -= 1;
        let mut groups = self.table.aggregate(self.request.clone());
        let (mut rows, mut samples) = (0, 0);
        while let Some(group) = groups.try_next().await? {
            rows += 1;
            samples += group.stats.count;
        }
        Ok(OpResult {
            kind: 0,
            rows,
            samples,
            wrong: samples != self.cells,
        })
    }
}
