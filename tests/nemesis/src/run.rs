//! Drives one run from server startup to the verdict.
//!
//! ```text
//! start servers ─> create tables and links ─> start load ─> inject each step ─> wait until all are ready
//! ─> stop load ─> converge (O14) ─> read final states ─> scrub ─> check history and logs ─> report
//! ```

use crate::cluster::Cluster;
use crate::expect::{self, LEADER_CHANGED, PARTITION_DROPPED};
use crate::fault::{FaultContext, inject};
use crate::link_counts;
use crate::load::{Load, Shared};
use crate::monitor::Monitor;
use crate::network::Network;
use crate::operator::Operator;
use crate::options::Options;
use crate::plan::{Fault, Plan, REGIONS};
use crate::progress::Progress;
use crate::report::{FaultReport, Report, millis};
use anyhow::{Context, Result};
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{self, FORMAT, FinalState, Phase, PhaseName, Record};
use tidemark_checkers::{History, Recorder};
use tokio::task::JoinHandle;

/// Fault-free time before the first fault and after the last.
const SETTLE_TIME: Duration = Duration::from_millis(1_200);
/// Allowance per step beyond its planned duration. Each wait in a step has its own timeout. This only keeps the overall
/// timeout from aborting a long run on a busy machine.
const STEP_MAX: Duration = Duration::from_secs(90);
/// How much longer the load may run to reach the checkers' minimums on a slow machine.
const EXTRA_LOAD_MAX: Duration = Duration::from_secs(90);
/// Interval between two checks of those minimums.
const EXTRA_LOAD_POLL: Duration = Duration::from_secs(1);
/// Interval between two polls of a server's status page.
const STATUS_INTERVAL: Duration = Duration::from_millis(150);
/// Interval between two probes of a tablet.
const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// The probe interval with `--kills`, which measures failover time.
const PROBE_INTERVAL_MEASURED: Duration = Duration::from_millis(10);

/// Runs the plan with its files under `dir`. Failures of the run are recorded in the report. An error means that no
/// report could be produced.
pub async fn run(
    options: &Options,
    plan: &Plan,
    network: Option<Network>,
    dir: &Path,
    progress: &Progress,
) -> Result<Report> {
    let began = Instant::now();
    let mut report = Report {
        profile: options.profile.name(),
        seed: options.seed,
        command: options.command(),
        ..Report::default()
    };
    progress.log("preparing disks and configurations");
    let cluster = Arc::new(Cluster::build(options, plan, network, dir)?);
    let steps = u32::try_from(plan.steps.len()).unwrap_or(u32::MAX);
    let limit = plan.length() + STEP_MAX * steps + EXTRA_LOAD_MAX + Duration::from_secs(300);
    let mut run = Run::new(options, plan, cluster, dir, progress)?;
    let result = tokio::time::timeout(limit, run.execute(&mut report)).await;
    let result = result.unwrap_or_else(|_| Err(anyhow::anyhow!("not finished within {} s", limit.as_secs())));
    if let Err(error) = result {
        report.aborted = Some(format!("{error:#}"));
    }
    run.verify(&mut report)?;
    // Await the aborted task: it holds the cluster, and with it the network and the disks.
    run.monitor_task.abort();
    let _ = (&mut run.monitor_task).await;
    report.seconds = began.elapsed().as_secs();
    Ok(report)
}

struct Run<'a> {
    options: &'a Options,
    plan: Plan,
    cluster: Arc<Cluster>,
    monitor: Monitor,
    monitor_task: JoinHandle<()>,
    shared: Arc<Shared>,
    history: PathBuf,
    progress: &'a Progress,
    finals: Vec<FinalState>,
    /// Leader changes before the load started.
    changes_before: u64,
    links_before: Vec<Vec<history::LinkCount>>,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.monitor_task.abort();
    }
}

impl<'a> Run<'a> {
    fn new(
        options: &'a Options,
        plan: &Plan,
        cluster: Arc<Cluster>,
        dir: &Path,
        progress: &'a Progress,
    ) -> Result<Run<'a>> {
        let history = dir.join("history.jsonl");
        let file = File::create(&history).context("cannot create the history file")?;
        let shared = Arc::new(Shared::new(Recorder::new(BufWriter::new(file))));
        let monitor = Monitor::default();
        Ok(Run {
            monitor_task: tokio::spawn(monitor.clone().run(cluster.clone(), STATUS_INTERVAL)),
            options,
            plan: plan.clone(),
            cluster,
            monitor,
            shared,
            history,
            progress,
            finals: Vec::new(),
            changes_before: 0,
            links_before: Vec::new(),
        })
    }

    fn phase(&self, name: PhaseName) {
        let at = self.shared.now();
        self.shared.recorder().write(&Record::Phase(Phase { name, at }));
    }

    /// Runs everything up to reading the final states.
    async fn execute(&mut self, report: &mut Report) -> Result<()> {
        self.shared.recorder().write(&Record::Run(history::Run {
            format: FORMAT,
            name: format!("nemesis {}", self.options.profile.name()),
            seed: self.options.seed,
            regions: REGIONS.map(str::to_owned).to_vec(),
            tables: Operator::tables(),
            command: self.options.command(),
        }));
        self.progress.log("starting two regions of three servers");
        self.cluster.start().await.context("the servers did not start")?;
        let addresses: Vec<Vec<String>> = (0..REGIONS.len()).map(|r| self.cluster.addresses(r)).collect();
        self.progress.log("creating tables, enabling replication");
        let operator = Operator::set_up(&addresses).await?;
        self.links_before = link_counts::baseline(&self.cluster, &self.monitor).await?;
        self.progress.log("starting the load");
        self.phase(PhaseName::Begin);
        self.changes_before = self.monitor.leader_changes();
        let probe_interval = if self.options.kills.is_some() {
            PROBE_INTERVAL_MEASURED
        } else {
            PROBE_INTERVAL
        };
        let load = Load::start(&self.shared, &addresses, self.options.seed, probe_interval).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        self.phase(PhaseName::Faults);
        let injected = self.inject(report).await;
        self.phase(PhaseName::Healed);
        let healed = match injected {
            Ok(()) => self.wait_all_ready().await.context("after the last fault"),
            failed => failed,
        };
        tokio::time::sleep(SETTLE_TIME).await;
        let healed = match healed {
            Ok(()) => self.wait_for_enough_work(&report.faults).await,
            failed => failed,
        };
        // Audit even if a node failed to recover: whether writes were lost matters most in that case.
        let audited = self.audit(&operator, load, report).await;
        healed.and(audited)
    }

    fn expected(&self, faults: &[FaultReport], history: &History) -> tidemark_checkers::Plan {
        tidemark_checkers::Plan {
            wall_clock_micros: Some(expect::wall_clock(&self.plan, self.shared.started_micros())),
            ..expect::of(&self.plan, faults, history, self.options)
        }
    }

    async fn wait_all_ready(&self) -> Result<()> {
        for at in self.cluster.all() {
            let mut server = self.cluster.lock(at).await;
            self.cluster.wait_ready(at, &mut server).await?;
        }
        Ok(())
    }

    /// Keeps the load running until the history has enough work for the checkers, for at most [`EXTRA_LOAD_MAX`]. If
    /// work is still missing then, the vacuity or liveness check fails the run.
    async fn wait_for_enough_work(&self, faults: &[FaultReport]) -> Result<()> {
        let deadline = Instant::now() + EXTRA_LOAD_MAX;
        loop {
            // A long history takes seconds to parse, so keep it off the clients' threads. Records that are still
            // buffered count in the next round.
            let file = std::io::BufReader::new(File::open(&self.history)?);
            let history = tokio::task::spawn_blocking(move || History::read(file)).await?;
            let expected = self.expected(faults, &history);
            let mut missing = tokio::task::spawn_blocking(move || expect::missing_work(&history, &expected)).await?;
            if self
                .monitor
                .marks()
                .get(PARTITION_DROPPED)
                .is_none_or(|count| *count == 0)
            {
                missing.push("0 partitions dropped".to_owned());
            }
            if missing.is_empty() || Instant::now() >= deadline {
                return Ok(());
            }
            let missing = missing.join(", ");
            self.progress.log(&format!("the load continues: only {missing}"));
            tokio::time::sleep(EXTRA_LOAD_POLL).await;
        }
    }

    /// Stops the load and reads the final states, even if the regions do not converge.
    async fn audit(&mut self, operator: &Operator, mut load: Load, report: &mut Report) -> Result<()> {
        self.progress.log("stopping the load");
        load.quiet().await?;
        self.phase(PhaseName::Quiet);
        let quiet = Instant::now();
        self.progress.log("waiting for the regions to converge");
        let equal = operator.converge(self.options.equal_within()).await;
        if equal.is_ok() {
            report.converged_ms = Some(millis(quiet.elapsed()));
            self.phase(PhaseName::Converged);
        }
        self.progress.log("reading the final states");
        self.finals = operator.final_states().await?;
        link_counts::count(
            &self.cluster,
            &self.monitor,
            &self.links_before,
            &mut self.finals,
            self.options.equal_within(),
        )
        .await?;
        // This ends the watermark polling.
        drop(load);
        self.phase(PhaseName::End);
        equal?;
        self.progress.log("comparing the replicas");
        operator.scrub().await
    }

    /// Injects the plan's faults step by step.
    async fn inject(&mut self, report: &mut Report) -> Result<()> {
        let (steps, began) = (self.plan.steps.len(), Instant::now());
        for (number, step) in self.plan.steps.iter().enumerate() {
            // The plan's length leaves out the recoveries, which can take several times as long as the faults.
            if self.options.minutes.is_some_and(|minutes| began.elapsed() >= minutes) {
                self.plan.steps.truncate(number);
                break;
            }
            tokio::time::sleep(step.pause).await;
            let faults = step.faults.iter().enumerate().map(|(which, fault)| {
                let id = Plan::id(number, which);
                self.progress.log(&format!("{:>3}/{steps} {fault}", number + 1));
                self.inject_one(id, fault)
            });
            for (done, fault) in futures::future::join_all(faults).await.into_iter().zip(&step.faults) {
                let done = done.with_context(|| format!("step {}: {fault}", number + 1))?;
                report.faults.push(done);
            }
        }
        Ok(())
    }

    async fn inject_one(&self, id: String, fault: &Fault) -> Result<FaultReport> {
        let ctx = FaultContext {
            cluster: &self.cluster,
            monitor: &self.monitor,
            clients: &self.shared,
        };
        let began = self.shared.now();
        let done = inject(&ctx, fault).await?;
        let effect = done.effect.as_deref().unwrap_or("NO EFFECT SEEN");
        let gap_ms = done.gap.map(millis);
        let gap = gap_ms.map(|ms| format!("; gap {ms} ms")).unwrap_or_default();
        self.progress.log(&format!("        {}: {effect}{gap}", done.victim));
        self.shared.recorder().write(&Record::Fault(history::Fault {
            id: id.clone(),
            kind: fault.kind().to_owned(),
            target: done.victim.clone(),
            began,
            ended: Some(self.shared.now()),
            effect: done.effect.clone(),
        }));
        Ok(FaultReport {
            id,
            kind: fault.kind(),
            planned: fault.to_string(),
            victim: done.victim,
            effect: done.effect,
            gap_ms,
            measured_as: fault.measured_as(),
        })
    }

    /// Reads the history back and runs the checkers.
    fn verify(&mut self, report: &mut Report) -> Result<()> {
        self.progress.log("checking the history");
        let changes = self.monitor.leader_changes() - self.changes_before;
        let mut marks = self.monitor.marks();
        marks.insert(LEADER_CHANGED.to_owned(), changes);
        for (name, count) in marks.iter().filter(|(_, count)| **count > 0) {
            self.shared.recorder().write(&Record::Mark(history::Mark {
                name: name.clone(),
                at: self.shared.now(),
                count: *count,
            }));
        }
        let closed = self.shared.recorder().close();
        closed.map_err(|why| anyhow::anyhow!("the history is incomplete: {why}"))?;
        let history = History::read(std::io::BufReader::new(File::open(&self.history)?));
        let expected = self.expected(&report.faults, &history);
        // Keep the first error of an aborted run: a server that never started has no log.
        let logs = self.cluster.logs().unwrap_or_else(|error| {
            report.aborted.get_or_insert(format!("{error:#}"));
            Vec::new()
        });
        let verdict = tidemark_checkers::check(&history, &self.finals, &logs, &expected);
        report.summarise();
        (report.operations, report.succeeded) = self.shared.totals();
        report.rejections = self.shared.all_rejections();
        report.examples = self.shared.examples();
        report.leader_changes = changes;
        report.marks = marks;
        report.ok = report.aborted.is_none() && verdict.passed();
        report.verdict = Some(verdict);
        Ok(())
    }
}
