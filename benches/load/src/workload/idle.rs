//! The `idle` workload: CPU and memory of idle servers, by number of tablets.

use super::{Target, options_of};
use crate::drive::Measured;
use crate::fleet::Fleet;
use crate::meter::{Cost, Meter};
use crate::report::{Report, round};
use crate::table::{self, Layout};
use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::json;
use std::time::{Duration, Instant};

/// Options of `idle`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Idle {
    /// Tablet counts to measure
    #[arg(long, value_delimiter = ',', default_value = "0,10,100")]
    pub tablets: Vec<u64>,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub seconds: u64,
    /// Seconds to wait after creating the tablets, for elections and initial files
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(0..=600))]
    pub settle: u64,
}

const TABLE: &str = "bench-idle";

impl Idle {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        ensure!(
            !target.servers.is_empty(),
            "idle measures local server processes: pass --server-pids"
        );
        let started = Instant::now();
        let mut total = Cost::default();
        let mut steps = Vec::new();
        for tablets in &self.tablets {
            let cost = self.step(target, *tablets).await?;
            let nodes = target.servers.len() as f64;
            steps.push(json!({
                "tablets": tablets,
                "core_percent_a_node": round(100.0 * cost.server_cpu_s / self.seconds as f64 / nodes, 2),
                "rss_mb_a_node": round(cost.server_rss_bytes as f64 / nodes / 1e6, 1),
            }));
            eprintln!("idle: {}", steps[steps.len() - 1]);
            total = cost;
        }
        let measured = Measured {
            elapsed: started.elapsed(),
            ..Measured::default()
        };
        let mut report = Report::new("idle", options_of(self), &measured, Some(total));
        report.figure("steps", steps);
        Ok(report)
    }

    async fn step(&self, target: &Target, tablets: u64) -> Result<Cost> {
        if tablets > 0 {
            // One row per tablet; the fleet only provides the split keys.
            let splits = Fleet::of(tablets, 1).splits(tablets);
            table::create(&target.client, TABLE, Layout::Cells, splits, true).await?;
        }
        tokio::time::sleep(Duration::from_secs(self.settle)).await;
        let meter = Meter::start(&target.servers).context("--server-pids names a process that does not exist")?;
        tokio::time::sleep(Duration::from_secs(self.seconds)).await;
        let cost = meter.cost().context("a server exited during the run")?;
        if tablets > 0 {
            target.client.admin().drop_table(TABLE).await?;
        }
        Ok(cost)
    }
}
