//! The main loop, which measures every store once per run.

use crate::dataset::{CPU_POINTS_PER_HOUR, Shape};
use crate::fleet_run;
use crate::live;
use crate::load::{self, Loaded, Sender};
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
    let (trials, queries) = trials(options)?;
    let spinners = (!options.no_spinners).then(Spinners::start).transpose()?;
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
                    let measured = match options.shape {
                        Shape::Fleet => fleet_run::measure(store.as_mut(), &env, options),
                        _ => measure(store.as_mut(), &env, options, &trials),
                    };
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

/// The trials of `cpu-only`, and the names of the shape's queries.
fn trials(options: &Options) -> Result<(Vec<Trial>, Vec<String>)> {
    match options.shape {
        Shape::CpuOnly => {
            let mut trials = query::trials(&options.dataset());
            trials.retain(|trial| trial.name.contains(&options.query));
            ensure!(!trials.is_empty(), "no query's name contains {:?}", options.query);
            let names = trials.iter().map(|trial| trial.name.to_owned()).collect();
            Ok((trials, names))
        }
        Shape::Fleet => Ok((Vec::new(), fleet_run::QUERIES.map(str::to_owned).to_vec())),
        Shape::Narrow | Shape::Wide => Ok((Vec::new(), Vec::new())),
    }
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
    let meters = Meters::start(store)?;
    let loaded = load::run(&mut source, points, env.batch as usize, senders)?;
    let acknowledged = meters.cost()?;
    store
        .make_visible(points * dataset.metrics)
        .context("waiting for the data to be visible")?;
    let idle = meters.cost_when_idle()?;
    let queries = if is_queried {
        live::query(store, env, &mut source, trials)?
    } else {
        vec![query::Outcome::Unsupported; trials.len()]
    };
    Ok(Run {
        ingest: figures(
            store,
            &loaded,
            [acknowledged, idle],
            points * dataset.metrics,
            dataset.samples(),
        )?,
        queries,
        query_cpu_ms: Vec::new(),
    })
}

/// Flushes the store, checks that it has all `sent` samples, and computes the figures of a load of `ingested` samples.
pub(crate) fn figures(
    store: &mut dyn Store,
    loaded: &Loaded,
    [acknowledged, idle]: [Cost; 2],
    ingested: u64,
    sent: u64,
) -> Result<Figures> {
    store.settle().context("flushing and compacting")?;
    if let Some(found) = store.samples().context("counting its samples")? {
        ensure!(found == sent, "the store reports {found} samples, but {sent} were sent");
    }
    let copies = f64::from(store.info().copies);
    let samples = ingested as f64;
    let log = store.log_bytes()? as f64;
    Ok(Figures {
        samples_per_s: samples / loaded.elapsed.as_secs_f64(),
        cpu_us_per_sample: cpu_seconds(&idle) * 1e6 / samples,
        client_cpu_us_per_sample: idle.client_cpu_s * 1e6 / samples,
        background_cpu_us_per_sample: (cpu_seconds(&idle) - cpu_seconds(&acknowledged)) * 1e6 / samples,
        bytes_per_sample: (store.disk_bytes()? as f64 - log) / copies / sent as f64,
        log_mb: log / copies / 1e6,
        batch_p50_ms: loaded.latency.p50,
        batch_p99_ms: loaded.latency.p99,
        rss_mb: idle.server_rss_bytes_max as f64 / 1e6,
    })
}

/// Meters for the store plus this process, and for the client's child processes.
pub(crate) struct Meters {
    store: Meter,
    clients: Meter,
    is_embedded: bool,
}

impl Meters {
    pub(crate) fn start(store: &dyn Store) -> Result<Meters> {
        Ok(Meters {
            store: Meter::start(&store.pids())?,
            clients: Meter::start(&store.client_pids())?,
            is_embedded: store.pids().is_empty(),
        })
    }

    pub(crate) fn cost(&self) -> std::io::Result<Cost> {
        let mut cost = self.store.cost()?;
        if self.is_embedded {
            cost.server_rss_bytes_max = usage(std::process::id())?.rss_bytes_max;
        }
        // That meter counts the loaders as servers. This process is already counted by the other one.
        cost.client_cpu_s += self.clients.cost()?.server_cpu_s;
        Ok(cost)
    }

    /// Waits for background work to end. Unlike [`Meter::cost_when_idle`], it watches this process too, which may embed
    /// the store, and tolerates the idle load of a JVM.
    pub(crate) fn cost_when_idle(&self) -> Result<Cost> {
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
