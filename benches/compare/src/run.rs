//! The main loop, which measures every store once per run.

use crate::dataset::{CPU_POINTS_PER_HOUR, Shape};
use crate::live;
use crate::load::{self, Sender};
use crate::options::Options;
use crate::package::{PackageCache, log_progress};
use crate::query::{self, Trial};
use crate::report::{Figures, Report, Run};
use crate::spin::Spinners;
use crate::stores::{self, Store, StoreEnv};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tidemark_bench::meter::{Cost, Meter, usage};

/// A store is idle once it has used less than this share of a core in each of `IDLE_SECONDS` consecutive seconds.
/// An idle QuestDB uses up to 0.07.
const IDLE_CORES: f64 = 0.15;
/// Longer than the five seconds for which VictoriaMetrics keeps new data in memory.
const IDLE_SECONDS: u32 = 6;
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// Runs the comparison.
pub fn run(options: &Options) -> Result<Report> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let place = match &options.dir {
        Some(dir) => tempfile::Builder::new().prefix("compare-").tempdir_in(dir)?,
        None => tempfile::Builder::new().prefix("compare-").tempdir()?,
    };
    std::fs::create_dir_all(&options.packages)?;
    let env = StoreEnv {
        packages: PackageCache::new(options.packages.canonicalize()?),
        binaries: binaries(options)?,
        binary_versions: options.binary_version.iter().cloned().collect(),
        dir: place.path().join("store"),
        dataset: options.dataset(),
        batch: options.batch,
        node_memory: options.node_memory.clone(),
        runtime: runtime.handle().clone(),
    };
    let trials = match options.shape {
        Shape::CpuOnly => query::trials(&env.dataset),
        Shape::Narrow | Shape::Wide => Vec::new(),
    };
    let spinners = (!options.no_spinners).then(Spinners::start).transpose()?;
    let queries = trials.iter().map(|trial| trial.name.to_owned()).collect();
    let mut report = Report::new(options, queries, spinners.as_ref().map_or(0, Spinners::count));
    for run in 1..=options.runs {
        for row in &mut report.stores {
            if row.skipped.is_some() || row.failed.is_some() {
                continue;
            }
            std::fs::create_dir_all(&env.dir)?;
            match stores::start(&row.store, &env) {
                Ok(mut store) => {
                    row.about = Some(store.info());
                    let measured = measure(store.as_mut(), &env, options, &trials);
                    let stopped = store.stop().context("stopping");
                    match measured.and_then(|measured| stopped.map(|()| measured)) {
                        Ok(measured) => row.runs.push(measured),
                        Err(error) => row.failed = Some(format!("{error:#}")),
                    }
                }
                Err(error) => row.skipped = Some(format!("{error:#}")),
            }
            log_progress(&format!("run {run}, {}: {}", row.store, row.progress()));
            std::fs::remove_dir_all(&env.dir)?;
        }
    }
    Ok(report)
}

fn binaries(options: &Options) -> Result<BTreeMap<String, PathBuf>> {
    let mut binaries = BTreeMap::new();
    for (store, path) in &options.binary {
        let path = Path::new(path).canonicalize();
        binaries.insert(store.clone(), path.with_context(|| format!("--binary of {store}"))?);
    }
    Ok(binaries)
}

fn measure(store: &mut dyn Store, env: &StoreEnv, options: &Options, trials: &[Trial]) -> Result<Run> {
    let senders: Vec<Box<dyn Sender>> = (0..options.clients).map(|_| store.sender()).collect::<Result<_>>()?;
    let (dataset, mut source) = (&env.dataset, env.dataset.source());
    // The last hour is kept for the queries.
    let is_queried = !trials.is_empty() && store.reader()?.is_some();
    let points = dataset.devices * (dataset.points - if is_queried { CPU_POINTS_PER_HOUR } else { 0 });
    let pids = store.pids();
    let meters = Meters {
        store: Meter::start(&pids)?,
        clients: Meter::start(&store.client_pids())?,
    };
    let loaded = load::run(&mut source, points, env.batch as usize, senders)?;
    let acknowledged = meters.cost()?;
    store
        .make_visible(points * dataset.metrics)
        .context("waiting for the data to be visible")?;
    let idle = meters.cost_when_idle()?;
    let rss = if pids.is_empty() {
        usage(std::process::id())?.rss_bytes_max
    } else {
        idle.server_rss_bytes_max
    };
    let queries = if is_queried {
        live::query(store, env, &mut source, trials)?
    } else {
        vec![query::Outcome::Unsupported; trials.len()]
    };
    store.settle().context("flushing and compacting")?;
    if let Some(found) = store.samples().context("counting its samples")? {
        ensure!(
            found == dataset.samples(),
            "the store reports {found} samples, but {} were sent",
            dataset.samples()
        );
    }
    let (copies, samples) = (f64::from(store.info().copies), (points * dataset.metrics) as f64);
    let log = store.log_bytes()? as f64;
    let ingest = Figures {
        samples_per_s: samples / loaded.elapsed.as_secs_f64(),
        cpu_us_per_sample: cpu_seconds(&idle) * 1e6 / samples,
        client_cpu_us_per_sample: idle.client_cpu_s * 1e6 / samples,
        background_cpu_us_per_sample: (cpu_seconds(&idle) - cpu_seconds(&acknowledged)) * 1e6 / samples,
        bytes_per_sample: (store.disk_bytes()? as f64 - log) / copies / dataset.samples() as f64,
        log_mb: log / copies / 1e6,
        batch_p50_ms: loaded.latency.p50,
        batch_p99_ms: loaded.latency.p99,
        rss_mb: rss as f64 / 1e6,
    };
    Ok(Run { ingest, queries })
}

/// Meters for the store plus this process, and for the client's child processes.
struct Meters {
    store: Meter,
    clients: Meter,
}

impl Meters {
    fn cost(&self) -> std::io::Result<Cost> {
        let mut cost = self.store.cost()?;
        // That meter counts the loaders as servers. This process is already counted by the other one.
        cost.client_cpu_s += self.clients.cost()?.server_cpu_s;
        Ok(cost)
    }

    /// Waits for background work to end. Unlike [`Meter::cost_when_idle`], it watches this process too, which may embed
    /// the store, and tolerates the idle load of a JVM.
    fn cost_when_idle(&self) -> Result<Cost> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let (mut cost, mut idle_seconds) = (self.cost()?, 0);
        while idle_seconds < IDLE_SECONDS {
            ensure!(Instant::now() < deadline, "still busy {IDLE_TIMEOUT:?} after the load");
            std::thread::sleep(Duration::from_secs(1));
            let before = std::mem::replace(&mut cost, self.cost()?);
            let is_idle = cpu_seconds(&cost) - cpu_seconds(&before) < IDLE_CORES;
            idle_seconds = if is_idle { idle_seconds + 1 } else { 0 };
        }
        Ok(cost)
    }
}

fn cpu_seconds(cost: &Cost) -> f64 {
    cost.server_cpu_s + cost.client_cpu_s
}
