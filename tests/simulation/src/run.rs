//! Drives one run through setup, faults, heal, liveness check and audit, checking the invariants between steps.

use crate::changes::{GAP_HEALED, READER_MOVED};
use crate::control::{Control, Stage};
use crate::failover::check::{FAILED_OVER, STAYED_DELETED};
use crate::faults::{EFFECT_TIMEOUT, Faults};
use crate::invariants::{self, Invariants};
use crate::plan::{self, Planned};
use crate::scenario::Scenario;
use crate::series::{self, Crashes};
use crate::site::{NODES, REGIONS, SPARE, Shape, Site};
use crate::sync::Ledger;
use crate::topology::{self, Topology};
use crate::trace::Trace;
use crate::{audit, conflicts, dr, epilogue, failover, lag, logs, protected, retention, rng, sync, verify, workload};
use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::history::{Mark as MarkRecord, Record, Run};
use tidemark_checkers::plan::CONFLICT_SEEN;
use tidemark_checkers::{NodeLog, Recorder};
use tidemark_runtime::CoverageMark;
use turmoil::Sim;

/// Simulated time per step. Messages arrive at multiples of it.
pub(crate) const TICK: Duration = Duration::from_millis(2);
/// Steps between invariant checks.
pub(crate) const CHECK_INTERVAL: u64 = 10;
/// Timeout of the setup.
const SETUP_LIMIT: Duration = Duration::from_secs(60);
/// A scenario's faults are not repeated after this long.
const REPEAT_LIMIT: Duration = Duration::from_secs(120);
/// Each region must serve requests within this time after the heal. It covers detecting broken connections (five
/// seconds), elections and leader discovery.
pub(crate) const SERVE_LIMIT: Duration = Duration::from_secs(30);
/// The minimum time that clients keep running after the heal and after the first watermark that covers their writes.
const CALM: Duration = Duration::from_secs(2);
/// The regions must converge within this time after the clients stop.
pub(crate) const AUDIT_LIMIT: Duration = Duration::from_secs(90);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// A client's longest pause between operations, in milliseconds.
    pub pause_ms_max: u64,
    /// Where the history goes.
    pub history: Option<PathBuf>,
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// How many regions it has.
    pub regions: usize,
    /// The failure message, or empty if the run passed.
    pub failure: String,
    /// The trace's hash.
    pub trace: String,
    /// Events in the trace.
    pub events: u64,
    /// Operations of clients.
    pub asked: u64,
    /// Those that succeeded.
    pub succeeded: u64,
    /// The faults and their observed effects.
    pub faults: Vec<String>,
    /// The number of faults of each kind that had an effect.
    pub kinds: BTreeMap<String, u64>,
    /// The count of each coverage mark that was hit, including conflicts found in the history.
    pub marks: BTreeMap<String, u64>,
    /// The number of comparisons of each invariant.
    pub invariant_counts: BTreeMap<String, u64>,
    /// The checkers' counters.
    pub checker_counts: BTreeMap<String, u64>,
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// From the heal until each region served again, simulated milliseconds.
    pub served_again_ms: u64,
    /// From the stop of the clients until the audit was done, simulated milliseconds.
    pub audited_ms: u64,
    /// CPU milliseconds.
    pub cpu_ms: u64,
}

impl Outcome {
    /// Records a coverage mark, if it was hit.
    pub(crate) fn add_mark(&mut self, name: &str, count: u64) {
        if count > 0 {
            self.marks.insert(name.to_owned(), count);
        }
    }
}

/// The kinds of fault, stories and epilogues that a large batch of random runs must have.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    plan::KIND_NAMES
        .into_iter()
        .chain(epilogue::NAMES)
        .chain(sync::NAMES)
        .chain(dr::NAMES)
        .chain(topology::NAMES)
}

/// The coverage marks that it must hit.
pub fn marks() -> impl Iterator<Item = &'static str> {
    CoverageMark::ALL
        .iter()
        // Only the nemesis arms that failpoint.
        .filter(|mark| **mark != CoverageMark::SealSuspended)
        .map(|mark| mark.name())
        .filter(|name| !series::marks().contains(name))
        .chain([CONFLICT_SEEN, FAILED_OVER, STAYED_DELETED, READER_MOVED, GAP_HEALED])
        .chain(retention::MARKS)
        .chain(sync::MARKS)
        .chain(dr::marks())
        .chain(invariants::MARKS)
        .chain(topology::MARKS)
}

/// The in-memory buffer of the history.
#[derive(Clone, Default)]
pub(crate) struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        self.0.lock().clone()
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs a scenario.
pub fn run(scenario: Scenario, options: &Options) -> Outcome {
    let (scenario, trace) = (Rc::new(scenario), Trace::new());
    let mut outcome = Outcome {
        seed: scenario.shape.seed,
        regions: scenario.shape.regions,
        ..Outcome::default()
    };
    let ran = if let Some(pressure) = scenario.pressure {
        crate::pressure::run(pressure, &scenario.shape, &trace, &mut outcome)
    } else if scenario.protected.is_empty() {
        run_with_history(&scenario, options, &trace, &mut outcome)
    } else {
        protected::run(&scenario, &trace, &mut outcome)
    };
    outcome
        .kinds
        .extend(scenario.stories().into_iter().map(|name| (name.to_owned(), 1)));
    if let Err(error) = ran.and_then(|()| check_required(&scenario, &outcome)) {
        outcome.failure = format!("{error:#}");
    }
    let (hash, events) = trace.sum();
    outcome.trace = format!("{hash:016x}");
    outcome.events = events;
    outcome.simulated_ms = crate::time::elapsed().as_millis() as u64;
    outcome
}

fn check_required(scenario: &Scenario, outcome: &Outcome) -> Result<()> {
    let mut missing = scenario.required.clone();
    missing.retain(|name| !outcome.marks.contains_key(*name) && !outcome.kinds.contains_key(*name));
    ensure!(missing.is_empty(), "the scenario did not force {missing:?}");
    Ok(())
}

fn run_with_history(scenario: &Rc<Scenario>, options: &Options, trace: &Trace, outcome: &mut Outcome) -> Result<()> {
    let history_file = options.history.as_ref().and_then(|path| std::path::absolute(path).ok());
    let buffer = Buffer::default();
    let control = Control::new(Recorder::new(buffer.clone()), trace.clone());
    let ledger = Ledger::of(scenario, verify::clock_margin(&scenario.shape, &scenario.plan()), trace);
    let owned = dr::Ledger::of(scenario, trace);
    let driven = drive(scenario, options, &control, ledger.clone(), owned.clone(), outcome);
    control
        .marks()
        .into_iter()
        .for_each(|(name, count)| outcome.add_mark(name, count));
    if let Some(ledger) = &ledger {
        ledger
            .marks()
            .into_iter()
            .for_each(|(name, count)| outcome.add_mark(name, count));
    }
    (outcome.asked, outcome.succeeded) = control.totals();
    for mark in CoverageMark::ALL {
        let count = tidemark_runtime::coverage::count(*mark);
        if count > 0 {
            outcome.marks.insert(mark.name().to_owned(), count);
            let at = crate::time::nanos();
            let name = mark.name().to_owned();
            control.recorder.write(&Record::Mark(MarkRecord { name, at, count }));
        }
    }
    let driven = driven.and_then(|logs| {
        verify::close(&control)?;
        verify::verify(scenario, &buffer.bytes(), &logs, &control, outcome)
    });
    if let Some(path) = &history_file {
        save(path, &buffer.bytes());
        if let Some(ledger) = &ledger {
            save(Path::new(&format!("{}.synced", path.display())), &ledger.history());
        }
        if let Some(owned) = &owned {
            save(Path::new(&format!("{}.owned", path.display())), &owned.history());
        }
    }
    driven
}

fn save(path: &Path, history: &[u8]) {
    if let Err(error) = std::fs::write(path, history) {
        eprintln!("the history cannot be written to {}: {error}", path.display());
    }
}

/// The founding nodes of all regions, and the spare host if the topology needs one.
fn sites(shape: &Shape, topology: &Topology, trace: &Trace) -> Vec<Arc<Site>> {
    let founders = (0..shape.regions).flat_map(|region| (1..=NODES).map(move |host| (region, host)));
    let places = founders.chain(topology.spare.map(|region| (region, SPARE)));
    places
        .map(|(region, host)| Site::new(shape, region, host, trace))
        .collect()
}

/// Creates the turmoil simulation with its node hosts and links.
pub(crate) fn build_simulation<'a>(shape: &Shape, sites: &[Arc<Site>]) -> Sim<'a> {
    let mut rng = rng::stream(shape.seed, "world");
    let mut sim = turmoil::Builder::new()
        .rng_seed(rng.random())
        .epoch(std::time::UNIX_EPOCH + Duration::from_secs(crate::time::EPOCH_SECONDS))
        .tick_duration(TICK)
        .simulation_duration(Duration::from_secs(24 * 3_600))
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(Duration::from_millis(rng.random_range(3..15)))
        .tcp_capacity(4_096)
        .enable_random_order()
        .build();
    for site in sites {
        let own = site.clone();
        sim.host(site.name.as_str(), move || own.clone().live());
    }
    for here in sites {
        for there in sites.iter().filter(|there| here.region < there.region) {
            let wan = shape.wan_latency(here.region, there.region);
            sim.set_link_latency(here.name.as_str(), there.name.as_str(), wan);
        }
    }
    sim
}

/// A task of a host.
type Task = Pin<Box<dyn Future<Output = turmoil::Result>>>;

/// Runs several tasks on one host, because turmoil's cost per step grows with the number of hosts and links. The first
/// error fails the run.
async fn join_tasks(tasks: Vec<Task>) -> turmoil::Result {
    let tasks = tasks.into_iter().map(tokio::task::spawn_local);
    futures::future::try_join_all(tasks.map(async |task| task.await?)).await?;
    Ok(())
}

/// The client tasks of a region.
fn clients(options: &Options, shape: &Shape, region: usize, control: &Control) -> Vec<Task> {
    let (seed, regions, pause_ms_max) = (shape.seed, shape.regions, options.pause_ms_max);
    let workers =
        (0..workload::CLIENTS).map(|number| workload::run(seed, region, number, pause_ms_max, control.clone()));
    let mut tasks: Vec<Task> = workers.map(|worker| Box::pin(worker) as Task).collect();
    tasks.push(Box::pin(conflicts::run(seed, region, regions, control.clone())));
    tasks.push(Box::pin(lag::listen(region, control.clone())));
    tasks
}

/// The tasks that use all regions: setup, the schema changes, the failover client, the stories and the audit.
async fn admin_tasks(
    scenario: Rc<Scenario>,
    control: Control,
    sites: Vec<Arc<Site>>,
    ledger: Option<Ledger>,
    owned: Option<dr::Ledger>,
    crashes: Crashes,
) -> turmoil::Result {
    let seed = scenario.shape.seed;
    let regions = scenario.shape.regions;
    audit::setup(&scenario).await?;
    control.enter(Stage::Begin);
    let mut tasks: Vec<Task> = Vec::new();
    if scenario.shape.uses_rocksdb {
        tasks.push(Box::pin(series::run(seed, control.clone(), sites.clone(), crashes)));
    }
    let client = failover::run(scenario.preferred_region(), regions, control.clone());
    let changes = topology::run(scenario.topology.clone(), regions, control.clone(), sites.clone());
    let owners = owned.map(|owned| Box::pin(dr::run(owned, control.clone(), sites.clone())) as Task);
    let end = control.clone();
    let audit = async move { audit::audit(&scenario, end, sites).await };
    let retention = retention::run(seed, regions, control.clone());
    let schema = audit::change_schema(seed, regions, control.clone());
    tasks.extend([
        Box::pin(schema) as Task,
        Box::pin(retention),
        Box::pin(client),
        Box::pin(audit),
    ]);
    tasks.push(Box::pin(changes));
    tasks.extend(owners);
    tasks.extend(ledger.map(|ledger| Box::pin(sync::run(ledger, control)) as Task));
    join_tasks(tasks).await
}

/// Returns the logs up to the end of the audit.
fn drive(
    scenario: &Rc<Scenario>,
    options: &Options,
    control: &Control,
    ledger: Option<Ledger>,
    owned: Option<dr::Ledger>,
    outcome: &mut Outcome,
) -> Result<Vec<NodeLog>> {
    let shape = &scenario.shape;
    let plan = &scenario.plan();
    let seed = shape.seed;
    let regions = shape.regions;
    let _directory = enter_new_directory()?;
    let sites = sites(shape, &scenario.topology, &control.trace);
    control.recorder.write(&Record::Run(Run {
        format: tidemark_checkers::history::FORMAT,
        name: "simulation".into(),
        seed,
        regions: REGIONS[..regions].iter().map(|name| (*name).to_owned()).collect(),
        tables: audit::tables(seed, regions),
        command: format!("./x simulate --scenario {} --seed {seed}", scenario.name),
    }));
    control.recorder.write(&Record::Retention(retention::first_limit()));
    let mut sim = build_simulation(shape, &sites);
    let crashes = Crashes::default();
    let admin = admin_tasks(
        scenario.clone(),
        control.clone(),
        sites.clone(),
        ledger.clone(),
        owned.clone(),
        crashes.clone(),
    );
    sim.client(workload::ADMIN_HOST, admin);
    for region in 0..regions {
        let tasks = clients(options, shape, region, control);
        sim.client(workload::clients(region), join_tasks(tasks));
    }
    let mut driver = Driver {
        sim,
        control,
        faults: Faults::new(sites.clone(), shape, plan.to_vec(), control.trace.clone()),
        invariants: Invariants::new(sites.clone(), control.clone(), owned),
        sites,
        regions,
        crashes,
        steps: 0,
    };
    let driven = driver.all(scenario, outcome);
    outcome.invariant_counts = driver.invariants.counts();
    outcome.faults = driver.faults.report(&control.recorder);
    outcome.kinds = driver.faults.kinds();
    let outages = [driver.faults.outages(), control.losses()].concat();
    let preferred = scenario.preferred_region();
    let live = failover::check::liveness(&control.puts(), &outages, regions, preferred, driver.sim.elapsed());
    if let (Err(first), Err(second)) = (&driven, &live) {
        return Err(anyhow!("{first:#}; also {second:#}"));
    }
    driven?;
    outcome.add_mark(FAILED_OVER, live?);
    check_effects(plan, &driver.faults)?;
    let logs = logs::captured();
    epilogue::play(scenario, &mut driver.sim, &driver.sites, control, ledger)?;
    verify::no_false_alarm(&logs::captured())?;
    Ok(logs)
}

/// Runs all hosts for one tick.
pub(crate) fn step_hosts(sim: &mut Sim<'_>) -> Result<()> {
    let now = sim.elapsed();
    let sim = std::cell::RefCell::new(sim);
    crate::time::step(|| sim.borrow_mut().step(), || sim.borrow().elapsed())
        .map_err(|error| anyhow!("{error}"))
        .with_context(|| format!("at {now:?}"))?;
    ensure!(
        !crate::panics::any(),
        "something panicked at {now:?}; see standard error"
    );
    Ok(())
}

/// The random part of the directory's name is the same in every process. The PID prevents collisions, which would draw
/// another name and change the run. Nodes use relative paths so that they never see the PID.
pub(crate) fn enter_new_directory() -> Result<tempfile::TempDir> {
    let root = tempfile::Builder::new()
        .prefix(&format!("tidemark-simulation-{}-", std::process::id()))
        .tempdir_in(files())?;
    std::env::set_current_dir(root.path())?;
    Ok(root)
}

/// The directory for the few real files (catalog and identity). It is in memory if possible, because crashes do not
/// affect these files and real syncs would only cost time.
fn files() -> PathBuf {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        memory.to_owned()
    } else {
        std::env::temp_dir()
    }
}

fn check_effects(plan: &[Planned], faults: &Faults) -> Result<()> {
    let without: Vec<&str> = plan
        .iter()
        .filter(|planned| faults.effect(&planned.id).is_none())
        .map(|planned| planned.id.as_str())
        .collect();
    ensure!(
        without.is_empty(),
        "planned faults without an observable effect: {without:?}"
    );
    Ok(())
}

struct Driver<'a> {
    sim: Sim<'static>,
    control: &'a Control,
    faults: Faults,
    invariants: Invariants,
    sites: Vec<Arc<Site>>,
    regions: usize,
    crashes: Crashes,
    steps: u64,
}

impl Driver<'_> {
    fn all(&mut self, scenario: &Scenario, outcome: &mut Outcome) -> Result<()> {
        let control = self.control;
        self.until(SETUP_LIMIT, "the regions to begin", |_| control.stage() >= Stage::Begin)?;
        self.faults.begin(self.sim.elapsed());
        self.inject_faults(scenario)?;
        self.faults.heal(&mut self.sim);
        control.enter(Stage::Healed);
        let healed = self.sim.elapsed();
        self.until(
            SERVE_LIMIT,
            "each region to serve reads and writes of each table without errors after the heal",
            |driver| {
                (0..driver.regions)
                    .all(|region| control.serves(region, &[workload::SHARED, &workload::own_table(region)]))
            },
        )?;
        outcome.served_again_ms = (self.sim.elapsed() - healed).as_millis() as u64;
        // If the regions were partitioned from the start, no watermark has covered a client write yet (O7).
        self.run_for(SERVE_LIMIT, |driver| {
            let since = control.promised_at().map(|promised| promised.max(healed));
            since.is_some_and(|since| driver.sim.elapsed() >= since + CALM)
        })?;
        control.enter(Stage::Quiet);
        let quiet = self.sim.elapsed();
        self.until(AUDIT_LIMIT, "the audit", |_| control.stage() == Stage::End)?;
        outcome.audited_ms = (self.sim.elapsed() - quiet).as_millis() as u64;
        self.invariants.final_check()
    }

    /// Plays the faults, and repeats them until the scenario has the marks that it awaits.
    fn inject_faults(&mut self, scenario: &Scenario) -> Result<()> {
        let limit = self.sim.elapsed() + REPEAT_LIMIT;
        loop {
            self.run_for(scenario.fault_time, |_| false)?;
            // Wait for faults whose effect has not been observed yet; `check_effects` fails the run if it never is.
            self.run_for(2 * EFFECT_TIMEOUT, |driver| driver.faults.all_done())?;
            if scenario.awaited.iter().all(|mark| self.control.has_mark(mark)) || self.sim.elapsed() > limit {
                return Ok(());
            }
            self.faults.repeat(&scenario.faults, self.sim.elapsed());
        }
    }

    fn run_for(&mut self, at_most: Duration, enough: impl Fn(&Self) -> bool) -> Result<()> {
        let until = self.sim.elapsed() + at_most;
        while self.sim.elapsed() < until && !enough(self) {
            self.step()?;
        }
        Ok(())
    }

    fn until(&mut self, limit: Duration, what: &str, reached: impl Fn(&Self) -> bool) -> Result<()> {
        let until = self.sim.elapsed() + limit;
        while !reached(self) {
            let awaited = self.control.awaited();
            let clients = self.control.clients();
            ensure!(
                self.sim.elapsed() < until,
                "waited {limit:?} for {what}, with {clients} clients running; {awaited}"
            );
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        self.steps += 1;
        let now = self.sim.elapsed();
        step_hosts(&mut self.sim)?;
        self.faults.step(&mut self.sim);
        self.crashes.execute(&mut self.sim, self.control)?;
        if self.steps.is_multiple_of(CHECK_INTERVAL) {
            for site in &self.sites {
                if let Some(why) = site.rejected() {
                    ensure!(
                        self.faults.may_fail_to_start(&site.name) || site.is_fenced(),
                        "{} does not start: {why}",
                        site.name
                    );
                }
            }
            self.invariants
                .check(self.steps / CHECK_INTERVAL)
                .with_context(|| format!("at {now:?}"))?;
        }
        Ok(())
    }
}
