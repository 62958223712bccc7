//! `tidemark-simulate`: runs each seed in its own process, and prints how to replay the ones that fail.

mod os;

use clap::Parser;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tidemark_simulation::run::{Options, Outcome, marks, run};
use tidemark_simulation::watchdog::Watchdog;
use tidemark_simulation::{dr, epilogue, logs, panics, plan, protected, rng, sync, topology};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, fmt};

/// A batch of at least this many seeds must hit every coverage mark and every kind of fault.
const ALL_FROM_SEEDS: u64 = 40;

/// Refers to the running binary even if a build replaces the file during the batch.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// Simulates two or three regions of three nodes under faults, deterministically from a seed.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// The first seed. Those from 1000000 to 1999999 test automatic failover and history.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of consecutive seeds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Keep running further seeds for this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// Run these seeds first, and the others only until every kind of fault and every coverage mark has occurred.
    #[arg(long, value_name = "SEED,...", value_delimiter = ',')]
    cover: Vec<u64>,
    /// The number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Simulated seconds during which faults are injected.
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

fn main() -> ExitCode {
    let args = Args::parse();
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
    let options = Options {
        seed: args.seed,
        faults: Duration::from_secs(args.fault_seconds),
        pause_ms_max: args.pause_ms_max,
        calm: args.calm,
        history: args.history.clone(),
    };
    // Use a new thread, so that the hash keys of all its maps come from the seed.
    let thread = std::thread::Builder::new().stack_size(64 << 20).spawn(move || {
        os::simulate(rng::stream(options.seed, "operating system"));
        let mut outcome = run(&options);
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
        let (cover, next) = (&self.args.cover, AtomicUsize::new(0));
        self.run_each(|| cover.get(next.fetch_add(1, Ordering::Relaxed)).copied());
        self.run_each(|| {
            let seed = std::iter::from_fn(|| self.take()).find(|seed| !cover.contains(seed));
            seed.filter(|_| cover.is_empty() || !self.has_covered_all())
        });
        self.report()
    }

    fn run_each(&self, take: impl Fn() -> Option<u64> + Sync) {
        std::thread::scope(|scope| {
            for _ in 0..self.args.jobs.max(1) {
                scope.spawn(|| std::iter::from_fn(&take).for_each(|seed| self.one(seed)));
            }
        });
    }

    /// The kinds of fault and the coverage marks of the batch's seeds.
    fn to_cover(&self) -> (Vec<&'static str>, Vec<&'static str>) {
        if protected::SEEDS.contains(&self.args.seed) {
            return (protected::NAMES.to_vec(), protected::MARKS.to_vec());
        }
        (kinds().collect(), marks().collect())
    }

    fn has_covered_all(&self) -> bool {
        let totals = self.totals.lock().expect("no thread panics while holding the lock");
        let has = |counts: &BTreeMap<String, u64>, name: &str| counts.get(name).is_some_and(|count| *count > 0);
        let (kinds, marks) = self.to_cover();
        kinds.iter().all(|kind| has(&totals.kinds, kind)) && marks.iter().all(|mark| has(&totals.marks, mark))
    }

    fn take(&self) -> Option<u64> {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let in_time = self
            .args
            .minutes
            .map(|minutes| self.began.elapsed() < Duration::from_secs(60 * minutes));
        let more = n < self.args.seeds || in_time.unwrap_or(false);
        more.then(|| self.args.seed.wrapping_add(n))
    }

    fn one(&self, seed: u64) {
        let began = Instant::now();
        let ended = self.child(seed);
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
                    "seed {seed}: {} trace {} operations {}/{} faults {} simulated {:.1} s cpu {:.1} s wall {:.1} s",
                    if outcome.failure.is_empty() { "ok" } else { "FAILED" },
                    outcome.trace,
                    outcome.succeeded,
                    outcome.asked,
                    outcome.faults.len(),
                    outcome.simulated_ms as f64 / 1e3,
                    outcome.cpu_ms as f64 / 1e3,
                    began.elapsed().as_secs_f64(),
                );
                if self.args.seeds == 1 && self.args.minutes.is_none() {
                    println!("{}", serde_json::to_string_pretty(outcome).unwrap_or_default());
                }
                outcome.failure.clone()
            }
            Err(why) => why.clone(),
        };
        if !failure.is_empty() {
            self.failed.store(true, Ordering::Relaxed);
            println!("seed {seed} FAILED: {failure}\n  again: {}", self.replay_command(seed));
            totals.failures.push(format!("{seed}: {failure}"));
        }
    }

    /// The command that replays a seed.
    fn replay_command(&self, seed: u64) -> String {
        let calm = if self.args.calm { " --calm" } else { "" };
        format!(
            "./x simulate --seed {seed} --fault-seconds {} --pause-ms-max {}{calm}",
            self.args.fault_seconds, self.args.pause_ms_max
        )
    }

    fn child(&self, seed: u64) -> Result<Outcome, String> {
        let mut command = Command::new(THIS_PROGRAM);
        command.arg("--here").arg("--seed").arg(seed.to_string());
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
            "{} seeds ({} of three regions), {} failed; {} of {} operations succeeded, {} faults; \
             {:.2} simulated hours; {:.1} s of CPU, {:.2} a seed; {:.1} s",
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
        let must_cover = totals.seeds >= ALL_FROM_SEEDS || !self.args.cover.is_empty();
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

/// The kinds of fault, and the stories and epilogues.
fn kinds() -> impl Iterator<Item = &'static str> {
    plan::KIND_NAMES
        .into_iter()
        .chain(epilogue::NAMES)
        .chain(sync::NAMES)
        .chain(dr::NAMES)
        .chain(topology::NAMES)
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
