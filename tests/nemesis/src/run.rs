//! One run from its first process to its verdict.
//!
//! ```text
//! build ─> servers ─> tables, links ─> load ─┬─ plan: step, step, …
//!                                            └─ heal: everything runs again
//! end of load ─> equal? (O14) ─> final states ─> history, logs ─> checkers ─> report
//! ```

use crate::arena::Arena;
use crate::crossed;
use crate::expect::{self, LEADER_CHANGED};
use crate::fault::{Ground, inflict};
use crate::load::{Load, Shared};
use crate::network::Network;
use crate::options::Options;
use crate::plan::{Fault, Plan, REGIONS};
use crate::progress::Progress;
use crate::report::{FaultReport, Report, millis};
use crate::stage::Stage;
use crate::watch::Watch;
use anyhow::{Context, Result};
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{self, FORMAT, FinalState, NodeLog, Phase, PhaseName, Record};
use tidemark_checkers::{History, Recorder};
use tokio::task::JoinHandle;

/// Good weather before the first fault and after the last one.
const CALM: Duration = Duration::from_millis(1_200);
/// More than a step may take beyond its plan: each wait in it has a bound of its own. A long run on a busy machine is not to
/// be broken off for being long.
const STEP_MAX: Duration = Duration::from_secs(90);
/// How much longer the load may run to reach the checkers' minimums on a slow machine.
const EXTRA_LOAD_MAX: Duration = Duration::from_secs(90);
/// Interval between two checks of those minimums.
const EXTRA_LOAD_POLL: Duration = Duration::from_secs(1);
/// Between two probes of a tablet.
const PULSE: Duration = Duration::from_millis(25);
/// The same where the gap is what is measured.
const PULSE_MEASURED: Duration = Duration::from_millis(10);

/// Runs everything under `dir`. What the run found is in the report, errors included; an error here means that not even
/// that could be said.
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
    progress.say("preparing disks and configurations");
    let arena = Arc::new(Arena::build(options, plan, network, dir)?);
    let steps = u32::try_from(plan.steps.len()).unwrap_or(u32::MAX);
    let limit = plan.length() + STEP_MAX * steps + EXTRA_LOAD_MAX + Duration::from_secs(300);
    let mut run = Run::new(options, plan, arena, dir, progress)?;
    let told = tokio::time::timeout(limit, run.tell(&mut report)).await;
    let told = told.unwrap_or_else(|_| Err(anyhow::anyhow!("not finished within {} s", limit.as_secs())));
    if let Err(error) = told {
        report.broken = Some(format!("{error:#}"));
    }
    run.judge(&mut report)?;
    // Ended, not only told to: it holds the arena, and with it the network and the disks.
    run.watching.abort();
    let _ = (&mut run.watching).await;
    report.seconds = began.elapsed().as_secs();
    Ok(report)
}

struct Run<'a> {
    options: &'a Options,
    plan: &'a Plan,
    arena: Arc<Arena>,
    watch: Watch,
    watching: JoinHandle<()>,
    shared: Arc<Shared>,
    history: PathBuf,
    progress: &'a Progress,
    finals: Vec<FinalState>,
    /// Changes of leaders before there were clients.
    changes_before: u64,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.watching.abort();
    }
}

impl<'a> Run<'a> {
    fn new(
        options: &'a Options,
        plan: &'a Plan,
        arena: Arc<Arena>,
        dir: &Path,
        progress: &'a Progress,
    ) -> Result<Run<'a>> {
        let history = dir.join("history.jsonl");
        let file = File::create(&history).context("the history cannot be written")?;
        let shared = Arc::new(Shared::new(Recorder::new(BufWriter::new(file))));
        let watch = Watch::default();
        Ok(Run {
            watching: tokio::spawn(watch.clone().run(arena.clone())),
            options,
            plan,
            arena,
            watch,
            shared,
            history,
            progress,
            finals: Vec::new(),
            changes_before: 0,
        })
    }

    fn phase(&self, name: PhaseName) {
        let at = self.shared.now();
        self.shared.recorder().write(&Record::Phase(Phase { name, at }));
    }

    /// Everything up to the final states.
    async fn tell(&mut self, report: &mut Report) -> Result<()> {
        self.shared.recorder().write(&Record::Run(history::Run {
            format: FORMAT,
            name: format!("nemesis {}", self.options.profile.name()),
            seed: self.options.seed,
            regions: REGIONS.map(str::to_owned).to_vec(),
            tables: Stage::tables(),
            command: self.options.command(),
        }));
        self.progress.say("starting two regions of three servers");
        self.arena.start().await.context("the servers did not start")?;
        let addresses: Vec<Vec<String>> = (0..REGIONS.len()).map(|r| self.arena.addresses(r)).collect();
        self.progress.say("creating tables, switching replication on");
        let stage = Stage::set_up(&addresses).await?;
        self.progress.say("clients begin");
        self.phase(PhaseName::Begin);
        self.changes_before = self.watch.leader_changes();
        let pulse = if self.options.kills.is_some() {
            PULSE_MEASURED
        } else {
            PULSE
        };
        let load = Load::start(&self.shared, &addresses, self.options.seed, pulse).await?;
        tokio::time::sleep(CALM).await;
        self.phase(PhaseName::Faults);
        let inflicted = self.inflict(report).await;
        self.phase(PhaseName::Healed);
        let healed = match inflicted {
            Ok(()) => self.wait_all_ready().await.context("after the last fault"),
            broken => broken,
        };
        // A node that does not come back fails the run, and then one wants to know most of all whether writes were lost.
        let audited = self.audit(&stage, load, report).await;
        healed.and(audited)
    }

    async fn wait_all_ready(&self) -> Result<()> {
        for at in self.arena.all() {
            let mut server = self.arena.lock(at).await;
            self.arena.wait_ready(at, &mut server).await?;
        }
        Ok(())
    }

    /// Keeps the load running until the history has enough work for the checkers, at most [`EXTRA_LOAD_MAX`]. If it is still
    /// too little then, the vacuity check fails the run.
    async fn wait_for_enough_work(&self, faults: &[FaultReport]) -> Result<()> {
        let deadline = Instant::now() + EXTRA_LOAD_MAX;
        loop {
            // Off the runtime, which the clients need: a long history takes seconds. Buffered records count next time.
            let file = std::io::BufReader::new(File::open(&self.history)?);
            let history = tokio::task::spawn_blocking(move || History::read(file)).await?;
            let expected = expect::of(self.plan, faults, &history, self.options.equal_within());
            let missing = tokio::task::spawn_blocking(move || expect::missing_work(&history, &expected)).await?;
            if missing.is_empty() || Instant::now() >= deadline {
                return Ok(());
            }
            let missing = missing.join(", ");
            self.progress.say(&format!("the load continues: only {missing}"));
            tokio::time::sleep(EXTRA_LOAD_POLL).await;
        }
    }

    /// Ends the load and reads what the regions show, also if they do not become equal.
    async fn audit(&mut self, stage: &Stage, mut load: Load, report: &mut Report) -> Result<()> {
        tokio::time::sleep(CALM).await;
        self.wait_for_enough_work(&report.faults).await?;
        self.progress.say("the load ends");
        load.quiet().await?;
        self.phase(PhaseName::Quiet);
        let quiet = Instant::now();
        self.progress.say("waiting until both regions are equal");
        let equal = stage.converge(self.options.equal_within()).await;
        if equal.is_ok() {
            report.converged_ms = Some(millis(quiet.elapsed()));
            self.phase(PhaseName::Converged);
        }
        self.progress.say("reading what both regions show");
        self.finals = stage.final_states().await?;
        crossed::count(&self.arena, &self.watch, &mut self.finals).await?;
        // Until here it was listened to what the regions say of their lag.
        drop(load);
        self.phase(PhaseName::End);
        equal
    }

    /// The plan, step by step.
    async fn inflict(&self, report: &mut Report) -> Result<()> {
        let steps = self.plan.steps.len();
        for (number, step) in self.plan.steps.iter().enumerate() {
            tokio::time::sleep(step.pause).await;
            let faults = step.faults.iter().enumerate().map(|(which, fault)| {
                let id = Plan::id(number, which);
                self.progress.say(&format!("{:>3}/{steps} {fault}", number + 1));
                self.one(id, fault)
            });
            for (done, fault) in futures::future::join_all(faults).await.into_iter().zip(&step.faults) {
                let done = done.with_context(|| format!("step {}: {fault}", number + 1))?;
                report.faults.push(done);
            }
        }
        Ok(())
    }

    async fn one(&self, id: String, fault: &Fault) -> Result<FaultReport> {
        let ground = Ground {
            arena: &self.arena,
            watch: &self.watch,
            seen: &self.shared,
        };
        let began = self.shared.now();
        let done = inflict(&ground, fault).await?;
        let effect = done.effect.as_deref().unwrap_or("NO EFFECT SEEN");
        let gap_ms = done.gap.map(millis);
        let gap = gap_ms.map(|ms| format!("; gap {ms} ms")).unwrap_or_default();
        self.progress.say(&format!("        {}: {effect}{gap}", done.whom));
        self.shared.recorder().write(&Record::Fault(history::Fault {
            id: id.clone(),
            kind: fault.kind().to_owned(),
            target: done.whom.clone(),
            began,
            ended: Some(self.shared.now()),
            effect: done.effect.clone(),
        }));
        Ok(FaultReport {
            id,
            kind: fault.kind(),
            planned: fault.to_string(),
            whom: done.whom,
            effect: done.effect,
            gap_ms,
            measured_as: fault.measured_as(),
        })
    }

    /// Reads back what was written down and lets the checkers judge it.
    fn judge(&mut self, report: &mut Report) -> Result<()> {
        self.progress.say("judging");
        let changes = self.watch.leader_changes() - self.changes_before;
        let mut marks = self.watch.marks();
        marks.insert(LEADER_CHANGED.to_owned(), changes);
        for (name, count) in marks.iter().filter(|(_, count)| **count > 0) {
            self.shared.recorder().write(&Record::Mark(history::Mark {
                name: name.clone(),
                at: self.shared.now(),
                count: *count,
            }));
        }
        let closed = self.shared.recorder().close();
        closed.map_err(|why| anyhow::anyhow!("the history is not whole: {why}"))?;
        let history = History::read(std::io::BufReader::new(File::open(&self.history)?));
        let expected = expect::of(self.plan, &report.faults, &history, self.options.equal_within());
        // Of a run that was broken off the first reason counts, and a server that never started has no log.
        let logs = self.logs().unwrap_or_else(|error| {
            report.broken.get_or_insert(format!("{error:#}"));
            Vec::new()
        });
        let verdict = tidemark_checkers::check(&history, &self.finals, &logs, &expected);
        report.summarise();
        (report.operations, report.succeeded) = self.shared.totals();
        report.rejections = self.shared.all_rejections();
        report.examples = self.shared.examples();
        report.leader_changes = changes;
        report.marks = marks;
        report.ok = report.broken.is_none() && verdict.passed();
        report.verdict = Some(verdict);
        Ok(())
    }

    fn logs(&self) -> Result<Vec<NodeLog>> {
        let log = |at| {
            let bytes = std::fs::read(self.arena.log_path(at)).with_context(|| format!("no log of {at}"))?;
            Ok(NodeLog {
                node: format!("{at}"),
                text: String::from_utf8_lossy(&bytes).into_owned(),
            })
        };
        self.arena.all().into_iter().map(log).collect()
    }
}
