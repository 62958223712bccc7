//! Loads and queries the `fleet` shape.
//!
//! ```text
//! minute   0 ── at full speed ── 58 ─────────────────────── 63 ── until idle ──▶
//!                                the present                                     the first hour
//! ```
//! The fleet writes at its real rate during the queries. A query's CPU is the servers', less that of those writes.

use crate::arrivals::{Arrivals, Latest, MINUTE};
use crate::dataset::{CPU_METRICS, Source};
use crate::load::{self, Batch, Loaded, Sender};
use crate::options::Options;
use crate::package::log_progress;
use crate::query::{Answer, Kind, Outcome, Query, Reader, Reading};
use crate::report::Run;
use crate::run::{Meters, figures};
use crate::statistics::median;
use crate::stores::{Store, StoreEnv};
use anyhow::{Context, Result, anyhow, bail, ensure};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use tidemark_bench::meter::Meter;
use tidemark_bench::rng::SplitMix64;

/// The names of the queries. A sum stands for a mean, which MetricsQL cannot take over all samples in one pass.
pub const QUERIES: [&str; 6] = [
    "sum by minute: 1 metric, all devices, last 5 min",
    "sum by minute: 1 metric, all devices, open hour",
    "latest value: 1 metric, all devices",
    "latest value above a threshold: all devices",
    "latest values of one device",
    "sum by hour: 1 metric, all devices, 1 h",
];
/// The last minute, unless the queries last beyond it. Enough of the second hour for a store to finish the first.
pub const MINUTES: u64 = 63;
const RECENT: Range<i64> = 53..58;
const OPEN_HOUR: Range<i64> = 0..58;
const FIRST_HOUR: Range<i64> = 0..60;
/// How often a query of all devices is asked.
const REPEATS: usize = 3;
/// One device in forty is above this.
const THRESHOLD: f64 = 59.0;
/// The answer for all devices is compared with what about this many of them have written.
const CHECKED_DEVICES: u64 = 2_000;
const SHOWN_READINGS_MAX: usize = 60;
const LATEST_READS: usize = 1_000;
const WRITES_PER_MINUTE: u64 = 600;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The wait for background work is short, because the hour goes on meanwhile.
const STEADY_POLLS_MAX: usize = 20;
/// The load is steady if two polls differ by less than this, and are below `STEADY_CORES_MAX`.
const STEADY_CORES: f64 = 0.05;
const STEADY_CORES_MAX: f64 = 0.6;

/// Measures one store.
pub fn measure(store: &mut dyn Store, env: &StoreEnv, options: &Options) -> Result<Run> {
    let mut source = env.dataset.source();
    let meters = Meters::start(store)?;
    let loaded = load_until(store, &mut source, options, RECENT.end)?;
    let fleet = arrivals(&mut source)?;
    let timed_samples = fleet.samples();
    let trials = [
        chart(fleet, RECENT, 1),
        chart(fleet, OPEN_HOUR, 1),
        latest_of_all(fleet, None),
        latest_of_all(fleet, Some(THRESHOLD)),
        latest(fleet),
    ];
    let mut results = ask_during_writes(store, fleet, OPEN_HOUR, &trials)?;
    load_until(store, &mut source, options, MINUTES as i64)?;
    let fleet = arrivals(&mut source)?;
    let mut acknowledged = meters.cost()?;
    store.make_visible(fleet.samples())?;
    let mut idle = meters.cost_when_idle()?;
    // The queries so far are no part of ingest.
    for cost in [&mut acknowledged, &mut idle] {
        cost.server_cpu_s -= results.iter().map(|result| result.server_cpu_s).sum::<f64>();
        cost.client_cpu_s -= results.iter().map(|result| result.client_cpu_s).sum::<f64>();
    }
    let ingested = fleet.samples();
    let trials = [chart(fleet, FIRST_HOUR, 60)];
    results.extend(ask_during_writes(store, fleet, FIRST_HOUR, &trials)?);
    store.make_visible(fleet.samples())?;
    let mut ingest = figures(store, &loaded, [acknowledged, idle], ingested, fleet.samples())?;
    ingest.samples_per_s = timed_samples as f64 / loaded.elapsed.as_secs_f64();
    Ok(Run {
        ingest,
        query_cpu_ms: results.iter().map(|result| result.cpu_ms).collect(),
        queries: results.into_iter().map(|result| result.outcome).collect(),
    })
}

fn arrivals(source: &mut Source) -> Result<&mut Arrivals> {
    match source {
        Source::Fleet(arrivals) => Ok(arrivals),
        _ => bail!("the shape is not a fleet"),
    }
}

fn load_until(store: &dyn Store, source: &mut Source, options: &Options, minute: i64) -> Result<Loaded> {
    arrivals(source)?.run_until(minute);
    let senders = (0..options.clients).map(|_| store.sender()).collect::<Result<_>>()?;
    load::run(source, u64::MAX, options.batch as usize, senders)
}

/// Whether an answer is correct.
type Check = Box<dyn Fn(&Answer) -> bool>;
/// The variants of one query.
type Trial = Vec<(Query, Check)>;

/// The sum of the first metric of all devices, by bucket.
fn chart(fleet: &Arrivals, minutes: Range<i64>, bucket_minutes: i64) -> Trial {
    let query = Query {
        kind: Kind::Sum(bucket_minutes * MINUTE),
        metrics: 1,
        hosts: None,
        window: fleet.timestamps(&minutes),
    };
    let bucket = |first: i64| {
        let bucket = first..first + bucket_minutes;
        (Some(fleet.timestamps(&bucket).start), fleet.total(bucket).hundredths)
    };
    let written: BTreeMap<_, _> = minutes.step_by(bucket_minutes as usize).map(bucket).collect();
    let check = move |answer: &Answer| {
        let sums = answer
            .readings
            .iter()
            .map(|sum| (sum.time, (sum.value * 100.0).round() as i64));
        answer.readings.len() == written.len() && sums.collect::<BTreeMap<_, _>>() == written
    };
    let variant = |_| (query.clone(), Box::new(check.clone()) as Check);
    (0..REPEATS).map(variant).collect()
}

/// The latest value of the first metric of all devices, or of those above a threshold.
fn latest_of_all(fleet: &Arrivals, threshold: Option<f64>) -> Trial {
    let query = Query {
        kind: threshold.map_or(Kind::Latest, Kind::LatestAbove),
        metrics: 1,
        hosts: None,
        window: fleet.timestamps(&(RECENT.start..MINUTES as i64)),
    };
    let devices = fleet.devices();
    let positions = (0..devices).step_by(devices.div_ceil(CHECKED_DEVICES) as usize);
    let checked = Vec::from_iter(positions.map(|position| fleet.latest_at(position)));
    let least = threshold.unwrap_or(f64::NEG_INFINITY);
    let check = move |answer: &Answer| {
        let values = BTreeMap::from_iter(answer.readings.iter().map(|reading| (reading.host, reading.value)));
        let is_right = |latest: &Latest| match values.get(&Some(latest.device)) {
            Some(value) => *value > least && latest.accepts_one(0, *value),
            None => !latest.stays_above(least),
        };
        let has_all = threshold.is_some() || values.len() as u64 == devices;
        values.len() == answer.readings.len() && has_all && checked.iter().all(is_right)
    };
    let variant = |_| (query.clone(), Box::new(check.clone()) as Check);
    (0..REPEATS).map(variant).collect()
}

fn latest(fleet: &Arrivals) -> Trial {
    let mut rng = SplitMix64::at(&[5]);
    let variant = |_| {
        let latest = fleet.draw_device(&mut rng);
        let query = Query {
            kind: Kind::Latest,
            metrics: CPU_METRICS.len(),
            hosts: Some(vec![latest.device]),
            window: fleet.timestamps(&(RECENT.start..MINUTES as i64)),
        };
        let check = move |answer: &Answer| {
            let mut readings = answer.readings.clone();
            readings.sort_by_key(|reading| reading.metric);
            // A store may show the metrics of an arriving point one by one.
            let accepts = |(metric, reading): (usize, &Reading)| latest.accepts_one(metric, reading.value);
            readings.len() == CPU_METRICS.len() && readings.iter().enumerate().all(accepts)
        };
        (query, Box::new(check) as Check)
    };
    (0..LATEST_READS).map(variant).collect()
}

/// The result of one trial.
struct Asked {
    outcome: Outcome,
    /// The servers' CPU per query, if all answers were correct.
    cpu_ms: Option<f64>,
    /// The CPU of the whole trial.
    server_cpu_s: f64,
    client_cpu_s: f64,
}

/// Runs the trials while the fleet writes at its real rate. No late points arrive for the `frozen` minutes.
fn ask_during_writes(
    store: &mut dyn Store,
    fleet: &mut Arrivals,
    frozen: Range<i64>,
    trials: &[Trial],
) -> Result<Vec<Asked>> {
    store.make_visible(fleet.samples())?;
    fleet.run_until(i64::MAX);
    fleet.freeze(frozen);
    let mut sender = store.sender()?;
    let results = std::thread::scope(|scope| {
        // Dropping this end stops the writes, on every way out of the scope.
        let (running, stopped) = sync_channel::<()>(0);
        let writes = scope.spawn(|| write_in_real_time(fleet, sender.as_mut(), stopped));
        let results: Result<Vec<Asked>> = trials.iter().map(|trial| ask(store, trial)).collect();
        drop(running);
        let written = writes.join().map_err(|_| anyhow!("the live writes panicked"))?;
        written.context("writing during the queries").and(results)
    });
    fleet.freeze(0..0);
    results
}

fn write_in_real_time(fleet: &mut Arrivals, sender: &mut dyn Sender, stopped: Receiver<()>) -> Result<()> {
    let rows = fleet.devices().div_ceil(WRITES_PER_MINUTE);
    let mut batch = Batch::default();
    let mut due = Instant::now();
    while stopped.recv_timeout(due.saturating_duration_since(Instant::now())) == Err(RecvTimeoutError::Timeout) {
        fleet.fill(&mut batch, rows as usize);
        sender.send(&batch)?;
        due += Duration::from_secs_f64(60.0 * rows as f64 / fleet.devices() as f64);
    }
    Ok(())
}

fn ask(store: &dyn Store, trial: &Trial) -> Result<Asked> {
    let steady_cores = steady_cores(&store.pids())?;
    let reader = store.reader()?;
    let meter = Meter::start(&store.pids())?;
    let started = Instant::now();
    let outcome = match reader.map(|mut reader| median_ms(reader.as_mut(), trial)) {
        Some(Ok(Some(ms))) => Outcome::MedianMs(ms),
        Some(Err(error)) => Outcome::Failed(format!("{error:#}")),
        Some(Ok(None)) | None => Outcome::Unsupported,
    };
    let cost = meter.cost()?;
    let server_cpu_s = (cost.server_cpu_s - steady_cores * started.elapsed().as_secs_f64()).max(0.0);
    Ok(Asked {
        cpu_ms: matches!(outcome, Outcome::MedianMs(_)).then_some(server_cpu_s * 1e3 / trial.len() as f64),
        outcome,
        server_cpu_s,
        client_cpu_s: cost.client_cpu_s,
    })
}

fn median_ms(reader: &mut dyn Reader, trial: &Trial) -> Result<Option<f64>> {
    let mut times = Vec::new();
    for (query, is_correct) in trial {
        let Some(answer) = reader.ask(query).with_context(|| format!("{query:?}"))? else {
            return Ok(None);
        };
        ensure!(
            is_correct(&answer),
            "wrong answer to {query:?}: {:?}",
            &answer.readings[..answer.readings.len().min(SHOWN_READINGS_MAX)]
        );
        times.push(answer.elapsed.as_secs_f64() * 1e3);
    }
    Ok(median(times))
}

/// Waits for the background work of a load to end, and returns the cores that the continuing writes take.
fn steady_cores(pids: &[u32]) -> Result<f64> {
    let mut previous = f64::INFINITY;
    let mut least = f64::INFINITY;
    for _ in 0..STEADY_POLLS_MAX {
        let meter = Meter::start(pids)?;
        std::thread::sleep(POLL_INTERVAL);
        let cores = meter.cost()?.server_cpu_s / POLL_INTERVAL.as_secs_f64();
        if (cores - previous).abs() < STEADY_CORES && cores < STEADY_CORES_MAX {
            return Ok(cores.midpoint(previous));
        }
        previous = cores;
        least = least.min(cores);
    }
    log_progress("the load is not steady, so the next query's CPU includes background work");
    Ok(least)
}
