//! The `lag` workload: measures replication lag with probe writes while the first region is under load.
//!
//! ```text
//! collectors ── readings at --rate ──▶ first region ── feed, link ──▶ second region
//! probe: write one row ──────────────▶                                poll until visible ─▶ latency
//! ```
//! A probe's latency runs from its due time to the first read that sees it, and includes the commit in the first
//! region. It overestimates the lag by about one read. The tool adds no network delay; shape the link externally.

use super::ingest::{Api, Ingest};
use super::{Load, Target, metered, options_of};
use crate::drive::{OpResult, RunLimits, Worker, drive};
use crate::fleet::Fleet;
use crate::report::{Report, round};
use crate::schedule::Rate;
use crate::table::{self, FAMILY, Layout};
use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::Serialize;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Client, ClientError, LinkStatus, Peer, StreamState, Table, Timestamp};

const PROBERS: u64 = 64;
/// How long to wait for the link to start streaming, or to catch up.
const LINK_TIMEOUT: Duration = Duration::from_secs(120);
/// A probe that is not visible within this time counts as wrong.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between a probe's reads.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Options of `lag`. Pass the second region with --region-addresses.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Lag {
    #[command(flatten)]
    #[serde(flatten)]
    pub fleet: Fleet,
    #[command(flatten)]
    #[serde(flatten)]
    pub load: Load,
    /// Table name; created and replicated, unless an earlier benchmark has done so
    #[arg(long, default_value = "lag")]
    pub table: String,
    /// Storage layout of a new table
    #[arg(long, value_enum, default_value_t = Layout::Series)]
    pub layout: Layout,
    /// Number of tablets of a new table
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub tablets: u64,
    /// Points per batch of the background load
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub batch: u64,
    /// Probes per second
    #[arg(long, default_value_t = 20.0)]
    pub probes: f64,
}

impl Lag {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        self.fleet.check()?;
        ensure!(self.probes > 0.0, "--probes must be above 0");
        let seconds = self.load.seconds.context("lag needs --seconds: how long to measure")?;
        ensure!(
            target.client.options().regions().len() == 2,
            "lag needs a second region: pass its nodes with --region-addresses"
        );
        let splits = self.fleet.splits(self.tablets);
        let table = table::create(&target.client, &self.table, self.layout, splits, false).await?;
        let table = table.in_region_at(0)?;
        replicate(&target.client, &self.table).await?;
        let (admin, there) = (target.client.admin().in_region_at(0)?, table.in_region_at(1)?);
        let before = link(&admin, &self.table).await?;
        let probers = (0..PROBERS).map(|n| Prober {
            here: table.clone(),
            there: there.clone(),
            row: format!("~probe-{n:03}"),
        });
        let limits = RunLimits {
            rate: Rate::PerSecond(self.probes),
            ops_max: None,
            seconds_max: Some(seconds),
        };
        let ingest = self.ingest();
        let load = drive(
            "lag load",
            &["batch"],
            ingest.workers(&table, ingest.api),
            ingest.limits(),
        );
        let probes = metered(target, "lag", &["seen"], probers.collect(), limits, options_of(self));
        let (load, probes) = tokio::join!(load, probes);
        let (load, (mut report, _)) = (load?, probes?);
        let after = link(&admin, &self.table).await?;
        let loaded_for = load.elapsed.as_secs_f64().max(1e-9);
        report.figure("load_samples_per_s", round(load.samples as f64 / loaded_for, 0));
        report.figure("load_errors", load.errors);
        // The CPU was spent on the background load, so a per-probe figure would be meaningless.
        (report.cpu_us_per_op, report.client_cpu_us_per_op) = (None, None);
        let micros = report
            .cost
            .map(|cost| (cost.server_cpu_s + cost.client_cpu_s) * 1e6 / load.samples.max(1) as f64);
        report.cpu_us_per_sample = micros;
        // The uncompressed size: timestamp, value and metric name for each sample.
        let raw = load.samples * (8 + 8 + "metric_00".len() as u64);
        let shipped = after.bytes_shipped.saturating_sub(before.bytes_shipped);
        report.figure("link_bytes", shipped);
        report.figure("link_bytes_to_raw", round(shipped as f64 / raw.max(1) as f64, 3));
        report.note("raw is 25 bytes per sample: timestamp, value and metric name");
        report.note("link bytes are from the node that responded; with several nodes, see their metrics");
        Ok(report)
    }

    fn ingest(&self) -> Ingest {
        Ingest {
            fleet: self.fleet.clone(),
            load: self.load.clone(),
            table: self.table.clone(),
            fresh: false,
            layout: self.layout,
            tablets: self.tablets,
            batch: self.batch,
            api: Api::MutateRows,
            no_settle: true,
        }
    }
}

/// Registers the client's two regions as peers, and replicates a table of the first.
pub(super) async fn replicate(client: &Client, table: &str) -> Result<()> {
    let (here, there) = (client.admin().in_region_at(0)?, client.admin().in_region_at(1)?);
    let (this, other) = (as_peer(&here).await?, as_peer(&there).await?);
    let name = other.name.clone();
    // The link would merge the invented rows into the peer's table. The copy from an earlier run has our history.
    if let Some(theirs) = table::find(&there, table).await? {
        ensure!(
            theirs.is_benchmark || theirs.history == here.get_table(table).await?.history,
            "table {table} in {name} was not created by this benchmark; choose another --table, or drop it there"
        );
    }
    here.add_peer(other).await?;
    there.add_peer(this).await?;
    here.enable_replication(table, &name).await?;
    wait_for_link(&here, table, |link, _| link.state() == StreamState::Streaming).await
}

/// Waits until the peer has applied all earlier writes.
pub(super) async fn wait_until_replicated(client: &Client, table: &str) -> Result<()> {
    let admin = client.admin().in_region_at(0)?;
    wait_for_link(&admin, table, LinkStatus::has_caught_up).await
}

/// Polls a link. `is_ready` also gets the time that had passed before the status was requested.
async fn wait_for_link(admin: &Admin, table: &str, is_ready: impl Fn(&LinkStatus, Duration) -> bool) -> Result<()> {
    let started = Instant::now();
    loop {
        let waited = started.elapsed();
        let link = link(admin, table).await?;
        if is_ready(&link, waited) {
            return Ok(());
        }
        ensure!(
            waited < LINK_TIMEOUT,
            "{table} is not replicated after {LINK_TIMEOUT:?}: {} {}",
            link.state(),
            link.cause
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Describes a region for registration as a peer.
async fn as_peer(admin: &Admin) -> Result<Peer> {
    let status = admin.cluster_status(false).await?;
    Ok(Peer::new(
        status.region,
        status.region_id,
        status.nodes.into_iter().map(|node| node.address),
    ))
}

/// The status of a table's link.
pub(super) async fn link(admin: &Admin, table: &str) -> Result<LinkStatus> {
    let links = admin.replication_status(Some(table), false).await?;
    links.into_iter().next().with_context(|| format!("{table} has no link"))
}

struct Prober {
    here: Table,
    there: Table,
    row: String,
}

impl Worker for Prober {
    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        let timestamp = Timestamp::now().as_micros();
        self.here
            .put(&self.row, FAMILY, "probe", Timestamp::from_micros(timestamp), 1.0)
            .await?;
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let mut done = OpResult {
            rows: 1,
            samples: 1,
            ..OpResult::default()
        };
        loop {
            let row = self.there.get(&self.row).await?;
            if row.is_some_and(|row| row.cells.iter().any(|cell| cell.timestamp.as_micros() == timestamp)) {
                return Ok(done);
            }
            if Instant::now() >= deadline {
                done.wrong = true;
                return Ok(done);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
