//! `tidemark-simulate`: runs each seed in its own process, and prints how to replay the ones that fail.

mod os;

use clap::Parser;
use clap::builder::PossibleValuesParser;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidemark_simulation::run::{Options, Outcome, kinds, marks, run};
use tidemark_simulation::scenario::{self, RANDOM, RANDOM_WITNESS, Scenario};
use tidemark_simulation::watchdog::Watchdog;
use tidemark_simulation::{logs, panics, protected, rng};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, fmt};

/// A batch of at least this many random runs must hit every coverage mark and every kind of fault.
const ALL_FROM_SEEDS: u64 = 40;
/// Such a batch can miss a rare event by chance. It then continues, up to this many seeds.
const COVERAGE_SEEDS_MAX: u64 = 200;

/// Stands for all named scenarios.
const NAMED: &str = "named";

/// Refers to the running binary even if a build replaces the file during the batch.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// Simulates two or three regions of three nodes under faults, deterministically from a seed.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// What to run. The random ones take their faults from the seed, and `named` stands for all the others.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', default_value = RANDOM)]
    #[arg(value_parser = scenario_names())]
    scenario: Vec<String>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of consecutive seeds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Keep running further seeds for this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// The number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Simulated seconds during which the scenario `random` injects faults.
    #[arg(long, default_value_t = 8)]
    fault_seconds: u64,
    /// A client's longest pause between operations. Longer pauses use less CPU and let Raft groups quiesce.
    #[arg(long, default_value_t = 80)]
    pause_ms_max: u64,
    /// Inject no faults.
    #[arg(long)]
    calm: bool,
    /// Write the history of a single seed to this file, and that of its story's table to FILE.synced or FILE.owned.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Print the nodes' logs at this level or filter; `turmoil=info` adds the node's name to each line.
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Run this seed in this process and print its outcome as JSON.
    #[arg(long, hide = true)]
    here: bool,
}

fn scenario_names() -> PossibleValuesParser {
    PossibleValuesParser::new([RANDOM, RANDOM_WITNESS, NAMED].into_iter().chain(scenario::names()))
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    if args.scenario.iter().any(|name| name == NAMED) {
        args.scenario.retain(|name| name != NAMED);
        args.scenario.extend(scenario::names().map(str::to_owned));
    }
    if args.here {
        return here(&args);
    }
    let runner = Runner::new(args);
    runner.run()
}

/// One seed in this process.
fn here(args: &Args) -> ExitCode {
    let (kept, scan_all) = (fmt::layer().with_ansi(false), fmt::layer().with_ansi(false));
    let filter = EnvFilter::new(args.log.as_deref().unwrap_or("off"));
    tracing_subscriber::registry()
        .with(
            kept.with_writer(logs::Capture)
                .with_filter(EnvFilter::new(logs::FILTER)),
        )
        .with(scan_all.with_writer(std::io::stderr).with_filter(filter))
        .init();
    panics::watch();
    tidemark_runtime::blocking::use_single_thread();
    let seed = args.seed;
    let scenario = Scenario::new(&args.scenario[0], seed, Duration::from_secs(args.fault_seconds));
    let scenario = scenario.expect("the parser accepts only known names");
    let scenario = if args.calm { scenario.without_faults() } else { scenario };
    let options = Options {
        pause_ms_max: args.pause_ms_max,
        history: args.history.clone(),
    };
    // Use a new thread, so that the hash keys of all its maps come from the seed.
    let thread = std::thread::Builder::new().stack_size(64 << 20).spawn(move || {
        os::simulate(rng::stream(seed, "operating system"));
        let mut outcome = run(scenario, &options);
        outcome.cpu_ms = os::cpu_ms();
        println!(
            "{}",
            serde_json::to_string(&outcome).expect("an outcome is text and numbers")
        );
        // Skip the teardown, which is slow and tests nothing.
        std::process::exit(i32::from(!outcome.failure.is_empty()));
    });
    match thread.map(std::thread::JoinHandle::join) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

struct Runner {
    args: Args,
    began: Instant,
    next: AtomicU64,
    failed: AtomicBool,
    totals: Mutex<Totals>,
}

/// Totals over all seeds.
#[derive(Default)]
struct Totals {
    seeds: u64,
    of_three_regions: u64,
    failures: Vec<String>,
    marks: BTreeMap<String, u64>,
    kinds: BTreeMap<String, u64>,
    faults: u64,
    asked: u64,
    succeeded: u64,
    simulated_ms: u64,
    cpu_ms: u64,
}

impl Runner {
    fn new(args: Args) -> Runner {
        Runner {
            args,
            began: Instant::now(),
            next: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            totals: Mutex::default(),
        }
    }

    fn run(&self) -> ExitCode {
        std::thread::scope(|scope| {
            for _ in 0..self.args.jobs.max(1) {
                scope.spawn(|| {
                    while let Some((scenario, seed)) = self.take() {
                        self.one(scenario, seed);
                    }
                });
            }
        });
        self.report()
    }

    /// The kinds of fault and the coverage marks of a large batch. Each run of a named scenario checks its own.
    fn to_cover(&self) -> (Vec<&'static str>, Vec<&'static str>) {
        match &self.args.scenario[..] {
            [only] if only == RANDOM => (kinds().collect(), marks().collect()),
            [only] if only == RANDOM_WITNESS => {
                let marks = protected::MARKS.into_iter().chain([protected::LONG_LEASE_AWAITED]);
                (protected::faults(), marks.collect())
            }
            _ => (Vec::new(), Vec::new()),
        }
    }

    /// The next run. Every scenario runs with one seed before any runs with the next.
    fn take(&self) -> Option<(&str, u64)> {
        let (run, count) = (
            self.next.fetch_add(1, Ordering::Relaxed),
            self.args.scenario.len() as u64,
        );
        let (scenario, nth_seed) = (&self.args.scenario[(run % count) as usize], run / count);
        let is_in_time = self.began.elapsed().as_secs() / 60 < self.args.minutes.unwrap_or(0);
        let is_needed = (ALL_FROM_SEEDS..COVERAGE_SEEDS_MAX).contains(&nth_seed) && self.lacks_coverage();
        let seed = self.args.seed.wrapping_add(nth_seed);
        (nth_seed < self.args.seeds || is_in_time || is_needed).then_some((scenario.as_str(), seed))
    }

    /// Whether a large batch has yet to reach a kind of fault or a mark.
    fn lacks_coverage(&self) -> bool {
        let totals = self.totals.lock().expect("no thread panics while holding the lock");
        let (kinds, marks) = self.to_cover();
        let lacks = |names: &[&str], counts: &BTreeMap<String, u64>| {
            names
                .iter()
                .any(|name| counts.get(*name).is_none_or(|count| *count == 0))
        };
        let is_large = self.args.seeds.max(totals.seeds) >= ALL_FROM_SEEDS;
        is_large && !self.args.calm && (lacks(&kinds, &totals.kinds) || lacks(&marks, &totals.marks))
    }

    fn one(&self, scenario: &str, seed: u64) {
        let began = Instant::now();
        let ended = self.child(scenario, seed);
        let mut totals = self.totals.lock().expect("no thread panics while holding the lock");
        totals.seeds += 1;
        let failure = match &ended {
            Ok(outcome) => {
                totals.of_three_regions += u64::from(outcome.regions > 2);
                totals.asked += outcome.asked;
                totals.succeeded += outcome.succeeded;
                totals.simulated_ms += outcome.simulated_ms;
                totals.cpu_ms += outcome.cpu_ms;
                totals.faults += outcome.faults.len() as u64;
                add(&mut totals.marks, &outcome.marks);
                add(&mut totals.kinds, &outcome.kinds);
                println!(
                    "{scenario} seed {seed}: {} trace {} operations {}/{} faults {} \
                     simulated {:.1} s cpu {:.1} s wall {:.1} s",
                    if outcome.failure.is_empty() { "ok" } else { "FAILED" },
                    outcome.trace,
                    outcome.succeeded,
                    outcome.asked,
                    outcome.faults.len(),
                    outcome.simulated_ms as f64 / 1e3,
                    outcome.cpu_ms as f64 / 1e3,
                    began.elapsed().as_secs_f64(),
                );
                if self.args.seeds == 1 && self.args.scenario.len() == 1 && self.args.minutes.is_none() {
                    println!("{}", serde_json::to_string_pretty(outcome).unwrap_or_default());
                }
                outcome.failure.clone()
            }
            Err(why) => why.clone(),
        };
        if !failure.is_empty() {
            self.failed.store(true, Ordering::Relaxed);
            println!(
                "{scenario} seed {seed} FAILED: {failure}\n  again: {}",
                self.replay_command(scenario, seed)
            );
            totals.failures.push(format!("{scenario} seed {seed}: {failure}"));
        }
    }

    /// The command that replays a seed.
    fn replay_command(&self, scenario: &str, seed: u64) -> String {
        let calm = if self.args.calm { " --calm" } else { "" };
        format!(
            "./x simulate --scenario {scenario} --seed {seed} --fault-seconds {} --pause-ms-max {}{calm}",
            self.args.fault_seconds, self.args.pause_ms_max
        )
    }

    fn child(&self, scenario: &str, seed: u64) -> Result<Outcome, String> {
        let mut command = Command::new(THIS_PROGRAM);
        command
            .args(["--here", "--scenario", scenario])
            .arg("--seed")
            .arg(seed.to_string());
        command.arg("--fault-seconds").arg(self.args.fault_seconds.to_string());
        command.arg("--pause-ms-max").arg(self.args.pause_ms_max.to_string());
        if self.args.calm {
            command.arg("--calm");
        }
        if let Some(filter) = &self.args.log {
            command.arg("--log").arg(filter);
        }
        if let Some(path) = &self.args.history {
            command.arg("--history").arg(path);
        }
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|e| e.to_string())?;
        let mut watchdog = Watchdog::new(child.id());
        // The outcome is one line that fits in the pipe buffer, so waiting before reading cannot block the child.
        let status = loop {
            if let Some(status) = child.try_wait().map_err(|e| e.to_string())? {
                break status;
            }
            if let Some(why) = watchdog.expired() {
                let _ = child.kill();
                let _ = child.wait();
                return Err(why);
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        let output = child.wait_with_output().map_err(|e| e.to_string())?;
        let text = String::from_utf8_lossy(&output.stdout);
        let last = text.lines().last().unwrap_or_default();
        serde_json::from_str(last).map_err(|_| format!("the process exited with {status}; last line: {last:?}"))
    }

    fn report(&self) -> ExitCode {
        let totals = self.totals.lock().expect("no thread panics while holding the lock");
        println!(
            "{} runs ({} of three regions), {} failed; {} of {} operations succeeded, {} faults; \
             {:.2} simulated hours; {:.1} s of CPU, {:.2} a run; {:.1} s",
            totals.seeds,
            totals.of_three_regions,
            totals.failures.len(),
            totals.succeeded,
            totals.asked,
            totals.faults,
            totals.simulated_ms as f64 / 3.6e6,
            totals.cpu_ms as f64 / 1e3,
            totals.cpu_ms as f64 / 1e3 / totals.seeds.max(1) as f64,
            self.began.elapsed().as_secs_f64(),
        );
        for failure in &totals.failures {
            println!("FAILED {failure}");
        }
        let (kinds, marks) = self.to_cover();
        let kinds = missing("fault", kinds, &totals.kinds);
        let marks = missing("mark", marks, &totals.marks);
        let must_cover = totals.seeds >= ALL_FROM_SEEDS;
        if must_cover && !self.args.calm && !(kinds.is_empty() && marks.is_empty()) {
            println!("FAILED: marks that never fired: {marks:?}; faults that had no effect anywhere: {kinds:?}");
            return ExitCode::FAILURE;
        }
        if self.failed.load(Ordering::Relaxed) {
            return ExitCode::FAILURE;
        }
        ExitCode::SUCCESS
    }
}

fn add(totals: &mut BTreeMap<String, u64>, more: &BTreeMap<String, u64>) {
    for (what, count) in more {
        *totals.entry(what.clone()).or_default() += count;
    }
}

/// Prints each count, and returns the names whose count is zero.
fn missing(
    what: &str,
    all: impl IntoIterator<Item = &'static str>,
    counts: &BTreeMap<String, u64>,
) -> Vec<&'static str> {
    let count = |name: &str| counts.get(name).copied().unwrap_or(0);
    let all: Vec<&str> = all.into_iter().collect();
    for name in &all {
        println!("{what} {name}: {}", count(name));
    }
    all.into_iter().filter(|name| count(name) == 0).collect()
}
