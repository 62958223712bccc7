//! The longevity profile: months of a fleet's life, compressed into minutes or hours.
//!
//! ```text
//! schedule ─> faults    injects a fault every few minutes, and waits until health is green
//!             fleet     writes readings ─> ledger: what each time window must hold
//!             hostile   writes nonsense, as a faulty device does
//!             counts    compares both regions with the ledger      changes, rollup, archive: the same for those
//!             present   compares the latest values and the open time block with plain scans
//!             jobs      backup, prune and verify                   caches: keeps each node's caches full
//!             figures   samples memory, disk, files and lag ─> level: have they grown?    chart: draws them
//!             budgets   reports which budgets the run has reached
//! ```
//! To add a feature, write a module with a loop that uses the feature for ever, and list that loop in
//! `Rig::run_workloads`. The loop reports a wrong answer with `Rig::find`, and passes the requests that a fault may
//! fail through `Attempts`.

mod archive;
mod budgets;
mod caches;
mod changes;
mod chart;
mod counts;
mod faults;
mod figures;
mod fleet;
mod hostile;
mod jobs;
mod ledger;
mod level;
mod present;
mod rollup;
mod schedule;

pub use schedule::Schedule;

use crate::cluster::{Cluster, NodeRef};
use crate::incident::shell::Shell;
use crate::load::{Load, Shared};
use crate::monitor::Monitor;
use crate::network::Network;
use crate::operator::Operator;
use crate::options::Options;
use crate::plan::REGIONS;
use crate::progress::Progress;
use crate::report::{FaultReport, Report, millis};
use anyhow::{Context, Result, ensure};
use budgets::Budgets;
use figures::Figures;
use futures::FutureExt;
use futures::future::try_join_all;
use ledger::Ledger;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::writes::Writes;
use tidemark_checkers::{AllowedError, Evidence, History, Recorder};
use tidemark_client::{Table, Timestamp};

/// The region that takes most writes, computes the rollup and runs the jobs.
const EAST: usize = 0;
/// The region in which the changes are read.
const WEST: usize = 1;
/// The fleet's table.
const TABLE: &str = "telemetry";
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_INTERVAL_MS: u64 = 1_000;
const CHART_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the schedule with its files under `dir`. Failures of the run are recorded in the report.
pub async fn run(
    options: &Options,
    schedule: &Schedule,
    network: Option<Network>,
    dir: &Path,
    progress: &Progress,
) -> Result<Report> {
    let began = Instant::now();
    progress.log("starting two regions of three servers");
    let cluster = Cluster::sized(
        options,
        schedule::TIMING,
        schedule.settings(),
        schedule.disk_mib(),
        network,
        dir,
    )?;
    cluster.start().await.context("the servers did not start")?;
    let mut rig = Rig::new(options, schedule, cluster, dir, progress).await?;
    progress.log("creating the tables");
    fleet::create_table(&rig).await?;
    rollup::create(&rig).await?;
    caches::create_tables(&rig).await?;
    rig.restart_second_nodes().await?;

    progress.log("starting the fleet");
    rig.began = Instant::now();
    let outcome = match rig.run_workloads().await {
        Ok(()) => rig.audit().await,
        Err(error) => Err(error),
    };
    rig.judge()?;
    let mut report = rig.report(outcome);
    report.seconds = began.elapsed().as_secs();
    Ok(report)
}

/// The cluster, and what the workloads share.
struct Rig<'a> {
    options: &'a Options,
    schedule: &'a Schedule,
    progress: &'a Progress,
    cluster: Arc<Cluster>,
    operator: Operator,
    shell: Shell<'a>,
    monitor: Monitor,
    /// What the probes and the links have reported, which shows the effect of a fault.
    clients: Arc<Shared>,
    chart: PathBuf,
    /// When the fleet started.
    began: Instant,
    /// The run is *calm* from the recovery from one fault until the next fault begins.
    calm_since: Mutex<Option<Instant>>,
    /// When the archiver made its first commit.
    archive_began: Mutex<Option<Timestamp>>,
    ledger: Mutex<Ledger>,
    figures: Mutex<Figures>,
    budgets: Mutex<Budgets>,
    faults: Mutex<Vec<FaultReport>>,
    /// The outcomes of all [`Attempts`].
    outcomes: Mutex<Outcomes>,
    verdict: Mutex<tidemark_checkers::Report>,
}

impl<'a> Rig<'a> {
    async fn new(
        options: &'a Options,
        schedule: &'a Schedule,
        cluster: Cluster,
        dir: &Path,
        progress: &'a Progress,
    ) -> Result<Rig<'a>> {
        let addresses = [cluster.addresses(EAST), cluster.addresses(WEST)];
        let shell = Shell {
            program: options.program("tidemark")?,
            dir: dir.to_owned(),
            addresses: addresses.iter().map(|of_region| of_region.join(",")).collect(),
            progress,
            transcript: String::new(),
        };
        let verdict = tidemark_checkers::Report {
            run: format!("nemesis longevity, seed {}", options.seed),
            ..tidemark_checkers::Report::default()
        };
        Ok(Rig {
            options,
            schedule,
            progress,
            cluster: Arc::new(cluster),
            operator: Operator::connect(&addresses).await?,
            shell,
            monitor: Monitor::default(),
            clients: Arc::new(Shared::new(Recorder::new(std::io::sink()))),
            chart: options.chart.clone().unwrap_or_else(|| dir.join("longevity.svg")),
            began: Instant::now(),
            calm_since: Mutex::default(),
            archive_began: Mutex::default(),
            ledger: Mutex::new(Ledger::new(schedule.block)),
            figures: Mutex::default(),
            budgets: Mutex::default(),
            faults: Mutex::default(),
            outcomes: Mutex::default(),
            verdict: Mutex::new(verdict),
        })
    }

    /// After a restart, RocksDB keeps the previous log and options of each tablet. The reference must include those.
    async fn restart_second_nodes(&self) -> Result<()> {
        for region in [EAST, WEST] {
            let at = NodeRef { region, node: 2 };
            let mut server = self.cluster.lock(at).await;
            server.process.kill()?;
            server.process.start()?;
            self.cluster.wait_ready(at, &mut server).await?;
        }
        Ok(())
    }

    /// Runs all workloads until the schedule has ended. A workload returns only if the run cannot continue.
    async fn run_workloads(&self) -> Result<()> {
        let addresses = [self.cluster.addresses(EAST), self.cluster.addresses(WEST)];
        let _probes = Load::probes(&self.clients, &addresses, self.options.seed, PROBE_INTERVAL_MS).await?;
        let monitor = self.monitor.clone().run(self.cluster.clone(), STATUS_INTERVAL);
        let workloads = [
            fleet::write(self).boxed_local(),
            hostile::write(self).boxed_local(),
            counts::settle(self).boxed_local(),
            counts::compare(self).boxed_local(),
            present::compare(self).boxed_local(),
            changes::follow(self).boxed_local(),
            archive::keep(self).boxed_local(),
            jobs::back_up(self).boxed_local(),
            jobs::verify(self).boxed_local(),
            caches::read(self).boxed_local(),
            figures::sample(self).boxed_local(),
            budgets::watch(self).boxed_local(),
            self.keep_drawing().boxed_local(),
            monitor.map(Ok).boxed_local(),
        ];
        tokio::select! {
            ended = faults::inject_all(self) => ended,
            failed = try_join_all(workloads) => failed.map(drop),
        }
    }

    async fn keep_drawing(&self) -> Result<()> {
        loop {
            tokio::time::sleep(CHART_INTERVAL).await;
            self.draw()?;
            self.progress.log(&self.figures.lock().latest());
        }
    }

    fn draw(&self) -> Result<()> {
        let svg = chart::draw(&self.figures.lock(), self.schedule);
        std::fs::write(&self.chart, svg).with_context(|| format!("cannot write {}", self.chart.display()))
    }

    /// Makes the checks that need a fleet that has stopped. Returns how long the regions took to converge.
    async fn audit(&self) -> Result<Duration> {
        self.progress
            .log("the fleet has stopped; comparing the regions and their replicas");
        let stopped = Instant::now();
        self.require(EAST, "replication wait --all --timeout 90s").await?;
        self.require(WEST, "replication wait --all --timeout 90s").await?;
        let converged_after = stopped.elapsed();
        archive::compare(self).await?;
        rollup::compare(self).await?;
        self.require(EAST, "replication verify --all").await?;
        for (region, name) in REGIONS.iter().enumerate() {
            let admin = self.operator.client(region).admin();
            for finding in admin.scrub_table(TABLE, |_| {}).await?.findings {
                self.find("equal replicas", format!("in {name}: {finding:?}"));
            }
        }
        counts::require_coverage(self);
        present::require_coverage(self);
        changes::require_coverage(self);
        hostile::require_coverage(self);
        jobs::require_coverage(self);
        budgets::require_reached(self);
        Ok(converged_after)
    }

    /// Checks the figures and the logs. They often explain why a run was aborted, so this follows every run.
    fn judge(&self) -> Result<()> {
        self.draw()?;
        self.progress.log(&format!("the chart is in {}", self.chart.display()));
        std::fs::write(self.shell.dir.join("figures.csv"), self.figures.lock().to_csv())?;
        figures::judge(self);
        let history = History::default();
        let plan = tidemark_checkers::Plan {
            errors_allowed: faults::EXPECTED_ERRORS.map(AllowedError::anywhere).into(),
            ..tidemark_checkers::Plan::default()
        };
        let evidence = Evidence {
            history: &history,
            finals: &[],
            logs: &self.cluster.logs()?,
            plan: &plan,
            writes: Writes::of(&history, &plan),
        };
        tidemark_checkers::checks::logs::check(&evidence, &mut self.verdict.lock());
        Ok(())
    }

    fn report(self, audited: Result<Duration>) -> Report {
        let verdict = self.verdict.into_inner();
        let outcomes = self.outcomes.into_inner();
        let mut report = Report {
            profile: self.options.profile.name(),
            seed: self.options.seed,
            command: self.options.command(),
            ok: audited.is_ok() && verdict.passed(),
            aborted: audited.as_ref().err().map(|error| format!("{error:#}")),
            faults: self.faults.into_inner(),
            operations: outcomes.successes + outcomes.failures.values().sum::<u64>(),
            succeeded: outcomes.successes,
            rejections: outcomes.failures,
            examples: outcomes.last_errors,
            leader_changes: self.monitor.leader_changes(),
            marks: self.monitor.marks(),
            converged_ms: audited.ok().map(millis),
            verdict: Some(verdict),
            ..Report::default()
        };
        report.summarise();
        report
    }

    /// The fleet's table in one region.
    fn table(&self, region: usize) -> Table {
        self.operator.client(region).table(TABLE)
    }

    /// Runs a `tidemark` command that must succeed.
    async fn require(&self, region: usize, line: &str) -> Result<()> {
        let output = self.shell.query(region, line).await?;
        ensure!(output.is_ok(), "in {}, {line}: {}", REGIONS[region], output.stderr);
        Ok(())
    }

    /// Whether the run has been calm from `since` until now.
    fn is_calm_since(&self, since: Instant) -> bool {
        self.calm_since.lock().is_some_and(|calm| calm <= since)
    }

    /// Records a violation. The run continues, and fails at its end.
    fn find(&self, property: &'static str, what: String) {
        self.progress.log(&format!("FAILED {property}: {what}"));
        self.verdict.lock().add_finding(property, what, []);
    }

    /// Adds to a counter of the report.
    fn count(&self, counter: &'static str, amount: u64) {
        self.verdict.lock().count(counter, amount);
    }

    /// Fails the run if a check has examined too little to mean anything.
    fn require_count(&self, counter: &'static str, least: u64) {
        let counted = self.verdict.lock().counted(counter);
        if counted < least {
            self.find("vacuity", format!("only {counted} {counter}; {least} are needed"));
        }
    }
}

#[derive(Debug, Default)]
struct Outcomes {
    successes: u64,
    /// The number of failures and the last error of each kind of request.
    failures: BTreeMap<String, u64>,
    last_errors: BTreeMap<String, String>,
}

/// A request that a workload repeats. It may fail during a fault, but not twice in a row while the run is calm. A
/// single failure is tolerated, because a busy machine can cause an election at any time.
#[derive(Debug)]
struct Attempts {
    name: &'static str,
    has_failed_while_calm: bool,
}

impl Attempts {
    fn of(name: &'static str) -> Attempts {
        Attempts {
            name,
            has_failed_while_calm: false,
        }
    }

    /// Makes one attempt, and returns its result if it succeeds.
    async fn make<T, E>(&mut self, rig: &Rig<'_>, request: impl Future<Output = Result<T, E>>) -> Option<T>
    where
        anyhow::Error: From<E>,
    {
        let began = Instant::now();
        let error = match request.await {
            Ok(response) => {
                rig.outcomes.lock().successes += 1;
                self.has_failed_while_calm = false;
                return Some(response);
            }
            Err(error) => format!("{:#}", anyhow::Error::from(error)),
        };
        let is_calm = rig.is_calm_since(began);
        if is_calm && self.has_failed_while_calm {
            rig.find("service without a fault", format!("{}: {error}", self.name));
        }
        self.has_failed_while_calm = is_calm;
        let mut outcomes = rig.outcomes.lock();
        let name = format!("failed {}", self.name);
        *outcomes.failures.entry(name.clone()).or_default() += 1;
        outcomes.last_errors.insert(name, error);
        None
    }
}
