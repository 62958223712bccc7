//! Runs the demo's phases in order and takes their measurements.
//!
//! ```text
//! steady   load, probers, sensor files ─ bootstrap_ms: replication is enabled on the loaded table, and west filled
//! leader   kill -9 of a tablet leader ── leader_gap_ms: longest probe gap on its tablets
//! quorum   kill -9 of two zones ──────── quorum_rto_ms: first probe acknowledged by west; restart and failback
//! region   the link stalls, east dies ── rto_ms: first probe acknowledged by west; rpo_ms: scan of west alone
//! restart  east restarts ─────────────── converge_ms: until both regions have all writes from before the restart
//! audit    scan both regions and compare them with every acknowledged cell
//! rebuild  east loses its disks ──────── rebuild_ms: resync from west; verify, and audit east again
//! witness  kill -9 of the owner ──────── automatic_rto_ms: first increment after an automatic failover
//! ```

use crate::cluster::{DemoCluster, EAST, REGIONS, TABLE, TABLETS, WEST};
use crate::fleet::{Fleet, METRICS};
use crate::load::{LoadState, drive, load_series, probe, probe_row};
use crate::options::{Options, Plan};
use crate::probes::ProbeLog;
use crate::progress::{Progress, Status};
use crate::report::{RegionReport, Report, SettingsReport};
use crate::sensors::read_directory;
use crate::{audit, witness};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tidemark_client::{Client, Digest, StreamState, Timestamp, Writer, WriterOptions};
use tidemark_harness::oracle::Acknowledged;
use tidemark_harness::ready::wait_for;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Deadline for a region to restart.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// Deadline for the regions to converge.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(180);
/// Deadline for outstanding writes to complete. It exceeds the client's own deadline.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the link stalls before east is killed.
const STALL: Duration = Duration::from_secs(2);

/// A run in progress.
struct Run {
    plan: Plan,
    cluster: DemoCluster,
    shared: Arc<LoadState>,
    progress: Arc<Progress>,
    probe_rows: Vec<String>,
    sensors: Acknowledged,
    /// That of the fleet.
    writer: Writer,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<Result<()>>>,
    report: Report,
}

/// Runs the demo in `dir`. An error means that a phase could not complete. Lost writes and divergence are returned in
/// the report. The regions run until the returned cluster is dropped.
pub async fn run(options: &Options, dir: &Path, progress: Arc<Progress>) -> Result<(Report, DemoCluster)> {
    let work = async {
        let mut run = Run::start(options, dir, progress).await?;
        run.steady(options).await?;
        run.kill_leader().await?;
        run.kill_zones().await?;
        run.kill_region().await?;
        run.restart_region().await?;
        // The audit comes first, because a rebuild would hide a write that east had lost.
        run.audit().await?;
        run.rebuild().await?;
        run.report.automatic_rto_ms = millis(witness::fail_over(&mut run.cluster, &run.progress).await?);
        run.report.evaluate();
        anyhow::Ok((run.report, run.cluster))
    };
    let limit = options.deadline();
    tokio::time::timeout(limit, work)
        .await
        .with_context(|| format!("the demo did not finish within {} s", limit.as_secs()))?
}

impl Run {
    async fn start(options: &Options, dir: &Path, progress: Arc<Progress>) -> Result<Run> {
        progress.phase("starting two regions of three servers, with TLS and access control");
        let mut cluster = DemoCluster::start(dir, options.devices).await?;
        progress.phase("creating the table in east");
        cluster.set_up().await?;
        let mut probe_rows = vec![probe_row(None)];
        probe_rows.extend(cluster.splits.iter().map(|split| probe_row(Some(split))));
        let shared = Arc::new(LoadState::new(REGIONS.map(str::to_owned).to_vec(), probe_rows.len()));
        let report = Report {
            settings: SettingsReport {
                seconds: options.seconds,
                seed: options.seed,
                devices: options.devices,
                rate: options.rate,
                tablets: TABLETS,
            },
            ..Report::default()
        };
        let (stop, _) = watch::channel(false);
        let sensors = Acknowledged::default();
        let plan = options.plan();
        Ok(Run {
            plan,
            writer: cluster.table().writer(WriterOptions::default()),
            cluster,
            shared,
            progress,
            probe_rows,
            sensors,
            stop,
            tasks: Vec::new(),
            report,
        })
    }

    /// Starts the workload, loads the sensor files, enables replication and measures the baseline.
    async fn steady(&mut self, options: &Options) -> Result<()> {
        self.progress.phase("writing to east");
        let end = Instant::now() + self.plan.steady;
        let table = self.cluster.table();
        let fleet = Fleet::new(options.seed, options.devices);
        let writer = self.writer.clone();
        self.tasks.push(tokio::spawn(drive(
            self.shared.clone(),
            writer.clone(),
            fleet,
            options.rate,
            self.stop.subscribe(),
        )));
        for (tablet, row) in self.probe_rows.iter().enumerate() {
            // No linger, so that probes measure availability and not batching delay.
            let no_linger = WriterOptions::default().linger(Duration::ZERO);
            let probing = probe(
                self.shared.clone(),
                table.writer(no_linger),
                tablet,
                row.clone(),
                self.stop.subscribe(),
            );
            self.tasks.push(tokio::spawn(async move {
                probing.await;
                Ok(())
            }));
        }
        self.tasks.push(tokio::spawn(watch_progress(
            self.shared.clone(),
            self.progress.clone(),
            self.cluster.app.clone(),
            self.cluster.region_clients.clone(),
            self.stop.subscribe(),
        )));
        if let Some(dir) = &options.csv {
            let series = read_directory(dir)?;
            let (sensors, failed) = load_series(&self.shared, &writer, &series).await;
            self.progress.log(&format!(
                "{} sensor files, {} readings acknowledged",
                series.len(),
                sensors.len()
            ));
            ensure!(
                failed == 0,
                "{failed} sensor readings were not acknowledged: {}",
                self.shared.first_error.lock()
            );
            self.sensors = sensors;
        }
        tokio::time::sleep_until((end - self.plan.steady / 2).into()).await;
        self.bootstrap().await?;
        tokio::time::sleep_until(end.into()).await;
        // Exclude the first second, in which connections and caches warm up.
        let now = self.shared.at_micros();
        let gaps = self
            .shared
            .probes
            .iter()
            .map(|probes| probes.lock().gap_micros(1_000_000, now));
        self.report.steady_gap_ms = gaps.max().unwrap_or(0).div_ceil(1_000);
        Ok(())
    }

    /// Enables replication under load, and waits until west has the earlier writes.
    async fn bootstrap(&mut self) -> Result<()> {
        let points = self.shared.acknowledged.load(Ordering::Relaxed);
        self.report.bootstrap_cells = points * METRICS as u64 + self.sensors.len() as u64;
        let cells = self.report.bootstrap_cells;
        self.progress
            .phase(&format!("enabling replication of the table, which has {cells} cells"));
        let began = Instant::now();
        self.cluster.replicate().await?;
        self.report.bootstrap_ms = millis(began.elapsed());
        self.progress.phase("writing to east, replicating to west");
        Ok(())
    }

    /// Kills a tablet leader under load, then restarts its node.
    async fn kill_leader(&mut self) -> Result<()> {
        // During a leader transfer, no node reports itself as the leader.
        let first_tablet_leader = || async { self.cluster.first_tablet_leader().await.map(Some) };
        let (leader, led) = wait_for("the first tablet to have a leader", WRITE_TIMEOUT, first_tablet_leader).await?;
        self.progress.phase(&format!(
            "killing node {leader} in east (kill -9), the leader of {} of {TABLETS} tablets",
            led.len()
        ));
        let end = Instant::now() + self.plan.leader_lost;
        let east = self.cluster.world.region(REGIONS[EAST])?;
        let killed_at = self.shared.at_micros();
        east.node(leader)?.kill()?;
        tokio::time::sleep(self.plan.node_pause).await;
        self.progress.log(&format!("restarting node {leader} in east"));
        east.node(leader)?.start()?;
        east.wait_ready(READY_TIMEOUT).await?;
        tokio::time::sleep_until(end.into()).await;
        let now = self.shared.at_micros();
        let gaps = led.iter().map(|tablet| {
            self.shared.probes[*tablet]
                .lock()
                .of_region(EAST as u8)
                .gap_micros(killed_at, now)
        });
        self.report.leader_gap_ms = gaps.max().unwrap_or(0).div_ceil(1_000);
        self.progress.log(&format!(
            "writes to its tablets paused for up to {} ms",
            self.report.leader_gap_ms
        ));
        Ok(())
    }

    /// Kills two of east's three zones under load and measures the failover, then restarts them.
    async fn kill_zones(&mut self) -> Result<()> {
        self.report.lag_max_ms = self.shared.lag_max_ms.load(Ordering::Relaxed);
        self.wait_for_writes_to_east().await?;
        self.progress.phase("killing two of the three zones in east (kill -9)");
        let end = Instant::now() + self.plan.quorum_lost;
        let killed_at = self.shared.at_micros();
        // The surviving node keeps responding, but no tablet has a quorum.
        for node in &mut self.cluster.world.region(REGIONS[EAST])?.nodes[1..] {
            node.kill()?;
        }
        self.report.quorum_rto_ms = (self.wait_for_failover(killed_at).await? - killed_at).div_ceil(1_000);
        self.progress
            .log(&format!("failed over to west in {} ms", self.report.quorum_rto_ms));
        tokio::time::sleep_until(end.into()).await;

        self.progress.phase("restarting the two zones");
        let returned_micros = Timestamp::now().as_micros();
        self.cluster.world.start_all().await?;
        // A remaining backlog would count towards the next phase's RPO.
        self.wait_caught_up(returned_micros).await?;
        self.wait_for_writes_to_east().await?;
        self.progress.log("east has caught up, and the client has failed back");
        Ok(())
    }

    /// Stalls the link, kills all of east under load, and measures RPO and RTO.
    async fn kill_region(&mut self) -> Result<()> {
        self.wait_for_writes_to_east().await?;
        self.progress.phase("stalling the link from east to west");
        let east = self.cluster.region_clients[EAST].admin();
        east.pause_replication(TABLE, REGIONS[WEST]).await?;
        tokio::time::sleep(STALL).await;
        let resent_before = self.writer.stats().rows_resent;
        self.progress.phase("killing all nodes in east (kill -9)");
        let end = Instant::now() + self.plan.region_lost;
        let killed_at = self.shared.at_micros();
        self.cluster.world.region(REGIONS[EAST])?.kill_all()?;
        // All processes have exited, so east acknowledges nothing after this time.
        let dead_at = self.shared.at_micros();
        self.report.rto_ms = (self.wait_for_failover(killed_at).await? - killed_at).div_ceil(1_000);
        self.progress
            .log(&format!("failed over to west in {} ms", self.report.rto_ms));
        tokio::time::sleep_until(end.into()).await;

        // Writes take precedence over scans, and this load leaves two cores little time for a scan. Each second of the
        // scan would also add a second of writes for every later phase to copy and to audit.
        self.progress
            .phase("pausing the load, and scanning west for the writes that east acknowledged");
        self.shared.is_paused.store(true, Ordering::Relaxed);
        let west = &self.cluster.region_clients[WEST];
        let (count, oldest) = audit::await_resends(west, &self.shared, &self.probe_rows, WRITE_TIMEOUT).await?;
        self.shared.is_paused.store(false, Ordering::Relaxed);
        self.report.resent_points = self.writer.stats().rows_resent - resent_before;
        self.report.rpo_writes = count;
        // The ledger may record an acknowledgement just after `dead_at`, so report at least 1 ms for a missing write.
        self.report.rpo_ms = oldest.map_or(0, |at| dead_at.saturating_sub(at).div_ceil(1_000).max(1));
        self.progress.log(&format!("west lacks {count} acknowledged writes"));
        Ok(())
    }

    /// Waits until east acknowledged the latest probe of every tablet. Only then can a failover be measured.
    async fn wait_for_writes_to_east(&self) -> Result<()> {
        let in_east = || async {
            let last =
                |probes: &parking_lot::Mutex<ProbeLog>| probes.lock().all().last().map(|b| usize::from(b.region));
            let all = self.shared.probes.iter().all(|probes| last(probes) == Some(EAST));
            Ok(all.then_some(()))
        };
        wait_for("the load to write to east again", WRITE_TIMEOUT, in_east).await
    }

    /// Waits until both links report that the peer has acknowledged all writes up to `through_micros`.
    async fn wait_caught_up(&self, through_micros: i64) -> Result<()> {
        let done = || async {
            let links = self.cluster.links().await?;
            Ok(links
                .iter()
                .all(|l| l.acknowledged_through_micros >= through_micros)
                .then_some(()))
        };
        wait_for("both regions to catch up", CONVERGE_TIMEOUT, done).await
    }

    /// Waits until west has acknowledged a probe on every tablet, and returns the time of the slowest.
    async fn wait_for_failover(&self, killed_at: u64) -> Result<u64> {
        let first = || async {
            let west = WEST as u8;
            let firsts = self.shared.probes.iter().map(|b| b.lock().first_by(west, killed_at));
            Ok(firsts
                .collect::<Option<Vec<u64>>>()
                .and_then(|all| all.into_iter().max()))
        };
        wait_for("west to acknowledge a write of every tablet", WRITE_TIMEOUT, first).await
    }

    /// Restarts east, stops the load after the last phase and waits for the regions to converge.
    async fn restart_region(&mut self) -> Result<()> {
        self.progress.phase("restarting east");
        let began = Instant::now();
        let returned_micros = Timestamp::now().as_micros();
        let east = self.cluster.world.region(REGIONS[EAST])?;
        east.start_all()?;
        east.wait_ready(READY_TIMEOUT).await?;
        self.report.region_ready_ms = millis(began.elapsed());
        let east = self.cluster.region_clients[EAST].admin();
        east.resume_replication(TABLE, REGIONS[WEST]).await?;
        self.progress
            .log(&format!("east is ready after {} ms", self.report.region_ready_ms));
        self.wait_caught_up(returned_micros).await?;
        self.report.converge_ms = millis(began.elapsed());
        self.progress.log(&format!(
            "both regions caught up {} ms after the restart",
            self.report.converge_ms
        ));
        tokio::time::sleep_until((began + self.plan.region_back).into()).await;
        self.end_load().await?;
        let ended = Instant::now();
        self.progress.phase("waiting until both regions are equal");
        let equal = wait_for("both regions to be equal", CONVERGE_TIMEOUT, || self.compare()).await;
        self.report.settle_ms = millis(ended.elapsed());
        match equal {
            Ok(()) => self
                .progress
                .log(&format!("equal {} ms after the load ended", self.report.settle_ms)),
            // Continue, so that the audit reports what is missing.
            Err(e) => self.report.errors.push(format!("{e:#}")),
        }
        Ok(())
    }

    async fn end_load(&mut self) -> Result<()> {
        self.progress.phase("stopping the load");
        self.stop.send_replace(true);
        for task in self.tasks.drain(..) {
            tokio::time::timeout(WRITE_TIMEOUT, task)
                .await
                .context("a load task did not stop")???;
        }
        Ok(())
    }

    /// Succeeds if both links have no lag and the digests are equal.
    async fn compare(&self) -> Result<Option<()>> {
        for (link, name) in self.cluster.links().await?.iter().zip(REGIONS) {
            // Check the lag, not the backlog: idle tablets keep appending closed timestamps to the feed.
            ensure!(
                link.lag_ms == 0 && link.state() == StreamState::Streaming,
                "{name} is {} {}: lag {} ms",
                link.state(),
                link.cause,
                link.lag_ms
            );
        }
        let [east, west] = self.digests().await?;
        ensure!(
            east == west,
            "digests differ: east {}, west {}",
            describe(&east),
            describe(&west)
        );
        Ok(Some(()))
    }

    async fn digests(&self) -> Result<[Digest; 2]> {
        let now = Timestamp::now();
        // The caller compares the digests to learn whether a region has caught up.
        let [east, west] = [EAST, WEST].map(|region| self.cluster.region_clients[region].table(TABLE).allow_stale());
        let (east, west) = tokio::join!(east.digest(Vec::new(), Some(now)), west.digest(Vec::new(), Some(now)));
        Ok([east?, west?])
    }

    /// Compares both regions with the acknowledged cells and with each other.
    async fn audit(&mut self) -> Result<()> {
        self.progress.phase("auditing both regions cell by cell");
        for (index, digest) in self.digests().await?.iter().enumerate() {
            let region = self.audit_region(index, REGIONS[index], digest).await?;
            self.report.regions.push(region);
        }
        self.count_writes();
        Ok(())
    }

    /// Replaces east with an empty cluster, refills it from west, and checks the result.
    async fn rebuild(&mut self) -> Result<()> {
        self.progress.phase("destroying east's disks");
        self.cluster.replace_east().await?;
        self.progress.phase("rebuilding east from west");
        let began = Instant::now();
        self.cluster.resync_east().await?;
        self.report.rebuild_ms = millis(began.elapsed());
        self.wait_caught_up(Timestamp::now().as_micros()).await?;
        self.progress.phase("verifying, and auditing the new east cell by cell");
        let verified = self.cluster.verify().await?;
        (self.report.verified, self.report.verified_cells) = (verified.equal, verified.totals.cells);
        let table = self.cluster.region_clients[EAST].table(TABLE);
        let digest = table.digest(Vec::new(), Some(Timestamp::now())).await?;
        let region = self.audit_region(EAST, "rebuilt east", &digest).await?;
        self.report.regions.push(region);
        Ok(())
    }

    async fn audit_region(&mut self, index: usize, name: &str, digest: &Digest) -> Result<RegionReport> {
        let scanned = audit::scan(&self.cluster.region_clients[index], &self.shared).await?;
        let (counts, examples) = audit::compare(&self.shared, &self.probe_rows, &self.sensors, scanned);
        let errors = examples
            .iter()
            .take(6)
            .map(|example| format!("missing or wrong in {name}: {example}"));
        self.report.errors.extend(errors);
        Ok(RegionReport {
            name: name.to_owned(),
            rows: digest.rows,
            cells: digest.cells,
            content_hash: hex::encode(digest.content_hash),
            commit_ts_hash: hex::encode(digest.commit_ts_hash),
            ..counts
        })
    }

    fn count_writes(&mut self) {
        let totals = self.shared.ledger.lock().totals();
        let probes: u64 = self.shared.probes.iter().map(|b| b.lock().all().len() as u64).sum();
        let writes = &mut self.report.writes;
        writes.points_issued = totals.issued;
        writes.points_acknowledged = totals.acknowledged;
        writes.points_rejected = totals.rejected;
        writes.points_unknown = totals.unknown;
        writes.points_skipped = self.shared.skipped.load(Ordering::Relaxed);
        writes.probes_acknowledged = probes;
        writes.sensor_cells_acknowledged = self.sensors.len() as u64;
        writes.cells_acknowledged = totals.acknowledged * METRICS as u64 + probes + self.sensors.len() as u64;
        writes.first_error = self.shared.first_error.lock().clone();
    }
}

/// Updates the progress display twice per second until the load stops.
async fn watch_progress(
    shared: Arc<LoadState>,
    progress: Arc<Progress>,
    app: Client,
    region_clients: Vec<Client>,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    const EVERY: Duration = Duration::from_millis(500);
    let mut before = 0;
    while !*stop.borrow() {
        tokio::time::sleep(EVERY).await;
        let acknowledged = shared.acknowledged.load(Ordering::Relaxed);
        let active = app.active_region();
        let index = REGIONS.iter().position(|r| *r == active).unwrap_or(EAST);
        let admin = region_clients[index].admin();
        // Without a timeout, a region that was just killed would freeze the display.
        let status = tokio::time::timeout(EVERY, admin.replication_status(Some(TABLE), false)).await;
        let links = status.ok().and_then(Result::ok).unwrap_or_default();
        // During the copy, the lag measures the copy.
        let lag_ms = links.first().filter(|l| l.sync.is_none()).map(|l| l.lag_ms);
        shared.lag_max_ms.fetch_max(lag_ms.unwrap_or(0), Ordering::Relaxed);
        let rate = (acknowledged - before) * 1_000 / u64::try_from(EVERY.as_millis()).unwrap_or(1);
        progress.show(&Status {
            acknowledged,
            rate,
            lag_ms,
            active,
        });
        before = acknowledged;
    }
    Ok(())
}

fn describe(digest: &Digest) -> String {
    format!(
        "{} rows {} cells {}",
        digest.rows,
        digest.cells,
        hex::encode(digest.content_hash)
    )
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
