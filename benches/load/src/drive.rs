//! Runs a workload's workers on a schedule and collects counts and latencies.
//!
//! ```text
//! pacer ── permit for op n, when due ──▶ first free worker ── run ──▶ latency since n was due
//!            (no pacer with `--rate max`: a worker starts its next op immediately)
//! ```
//! A run ends at its op limit, at its time limit, or when every worker is done. An op that is due but has no free
//! worker waits, and the wait counts as latency. Ops still waiting `GRACE` (10 s) after the time limit are never sent.
//! They are counted, because without them the quantiles flatter the cluster.

use crate::latency::Latencies;
use crate::schedule::{Pacer, Rate, Schedule};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidemark_client::ClientError;
use tokio::task::JoinSet;

/// How long overdue ops may still be sent after the time limit.
const GRACE: Duration = Duration::from_secs(10);
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A run is aborted after this many errors without any success.
const INITIAL_FAILURES_MAX: u64 = 100;

/// The result of one op.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpResult {
    /// The kind of op, as an index into the names passed to [`drive`].
    pub kind: usize,
    /// Rows written or returned.
    pub rows: u64,
    /// Cells written or returned.
    pub samples: u64,
    /// The response was incorrect.
    pub wrong: bool,
}

/// Resolves when the cluster has acknowledged an op.
pub type Acknowledgement = BoxFuture<'static, std::result::Result<(), ClientError>>;

/// One client, which starts its ops sequentially.
pub trait Worker: Send + 'static {
    /// False when it has nothing left to do.
    fn has_more(&self) -> bool {
        true
    }

    /// Runs the next op.
    fn run(&mut self) -> impl Future<Output = std::result::Result<OpResult, ClientError>> + Send;

    /// If the last `run` only queued its op, the op's acknowledgement. The next op does not wait for it, but the op's
    /// latency and the run's duration include it. The worker must bound the number of queued ops.
    fn take_acknowledgement(&mut self) -> Option<Acknowledgement> {
        None
    }
}

/// The rate and the limits of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunLimits {
    /// Ops per second.
    pub rate: Rate,
    /// Maximum number of ops.
    pub ops_max: Option<u64>,
    /// Maximum duration.
    pub seconds_max: Option<f64>,
}

/// The measurements of a run.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    /// From the first op's due time to the last response.
    pub elapsed: Duration,
    /// Latencies of completed ops by kind; kinds that did not occur are omitted.
    pub kinds: Vec<(&'static str, Latencies)>,
    /// Rows written or returned.
    pub rows: u64,
    /// Cells written or returned.
    pub samples: u64,
    /// Ops that ended with an error.
    pub errors: u64,
    /// The first error.
    pub first_error: Option<String>,
    /// Ops with an incorrect response.
    pub wrong: u64,
    /// Ops that were due and never sent.
    pub unsent: u64,
}

impl Measured {
    /// The latencies of all kinds, merged.
    pub fn all(&self) -> Latencies {
        let mut all = Latencies::default();
        self.kinds.iter().for_each(|(_, latencies)| all.merge(latencies));
        all
    }
}

/// State shared by the workers of a run.
struct Run {
    started: Instant,
    schedule: Option<Schedule>,
    next: AtomicU64,
    ops_max: u64,
    end: Option<Instant>,
    done: AtomicU64,
    samples: AtomicU64,
    errors: AtomicU64,
    stopped: AtomicBool,
}

/// One worker's counts.
#[derive(Default)]
struct Tally {
    kinds: Vec<Latencies>,
    rows: u64,
    samples: u64,
    errors: u64,
    first_error: Option<ClientError>,
    wrong: u64,
}

/// An op's result and latency.
struct Outcome {
    result: std::result::Result<OpResult, ClientError>,
    latency: Duration,
}

impl Tally {
    fn add(&mut self, outcome: Outcome) {
        match outcome.result {
            Ok(done) => {
                self.kinds[done.kind].record(outcome.latency);
                self.rows += done.rows;
                self.samples += done.samples;
                self.wrong += u64::from(done.wrong);
            }
            Err(error) => {
                self.errors += 1;
                self.first_error.get_or_insert(error);
            }
        }
    }
}

/// Runs each worker in its own task. `name` labels the progress lines, and `kinds` names the kinds of ops.
pub async fn drive<W: Worker>(
    name: &'static str,
    kinds: &'static [&'static str],
    workers: Vec<W>,
    limits: RunLimits,
) -> Result<Measured> {
    run_workers(Some(name), kinds, workers, limits).await
}

/// Like [`drive`], without progress lines.
pub async fn drive_quietly<W: Worker>(
    kinds: &'static [&'static str],
    workers: Vec<W>,
    limits: RunLimits,
) -> Result<Measured> {
    run_workers(None, kinds, workers, limits).await
}

async fn run_workers<W: Worker>(
    name: Option<&'static str>,
    kinds: &'static [&'static str],
    workers: Vec<W>,
    limits: RunLimits,
) -> Result<Measured> {
    let started = Instant::now();
    let ops_max = op_limit(limits)?;
    let (mut schedule, mut pacer) = (None, None);
    if let Rate::PerSecond(rate) = limits.rate {
        let even = Schedule::new(started, rate);
        schedule = Some(even);
        pacer = Some(Pacer::start(even, ops_max)?);
    }
    let grace = if schedule.is_some() { GRACE } else { Duration::ZERO };
    let run = Arc::new(Run {
        started,
        schedule,
        next: AtomicU64::new(0),
        ops_max,
        end: limits.seconds_max.map(|s| started + Duration::from_secs_f64(s) + grace),
        done: AtomicU64::new(0),
        samples: AtomicU64::new(0),
        errors: AtomicU64::new(0),
        stopped: AtomicBool::new(false),
    });
    let permits = pacer.as_ref().map(|pacer| pacer.permits.clone());
    let tasks: Vec<_> = workers
        .into_iter()
        .map(|worker| tokio::spawn(work(run.clone(), worker, kinds.len(), permits.clone())))
        .collect();
    let progress = name.map(|name| tokio::spawn(print_progress(run.clone(), name)));
    let mut tallies = Vec::new();
    for task in tasks {
        tallies.push(task.await??);
    }
    if let Some(progress) = progress {
        progress.abort();
    }
    let mut measured = sum(kinds, tallies);
    measured.elapsed = started.elapsed();
    if schedule.is_some() {
        // With a fixed rate, the number of ops that were due is known. If the workers ran out of ops, none is unsent.
        let due = schedule.map_or(0, |s| s.due_by(Instant::now())).min(ops_max);
        let sent = run.next.load(Ordering::Relaxed).min(ops_max);
        measured.unsent = if run.has_ended() { due - sent.min(due) } else { 0 };
    }
    Ok(measured)
}

/// The maximum number of ops. With a fixed rate, the time limit implies one too.
fn op_limit(limits: RunLimits) -> Result<u64> {
    let by_time = match (limits.rate, limits.seconds_max) {
        (Rate::PerSecond(rate), Some(seconds)) => Some(((rate * seconds).ceil() as u64).max(1)),
        _ => None,
    };
    match (limits.ops_max, by_time) {
        (Some(ops), Some(by_time)) => Ok(ops.min(by_time)),
        (Some(ops), None) | (None, Some(ops)) => Ok(ops),
        (None, None) if limits.seconds_max.is_some() => Ok(u64::MAX),
        (None, None) => bail!("a run needs a limit: --ops or --seconds"),
    }
}

impl Run {
    fn has_ended(&self) -> bool {
        self.stopped.load(Ordering::Relaxed) || self.end.is_some_and(|end| Instant::now() >= end)
    }

    /// Counts an op that has just completed.
    fn complete(&self, result: std::result::Result<OpResult, ClientError>, due: Instant) -> Outcome {
        if let Ok(done) = &result {
            self.done.fetch_add(1, Ordering::Relaxed);
            self.samples.fetch_add(done.samples, Ordering::Relaxed);
        } else {
            let failed = self.errors.fetch_add(1, Ordering::Relaxed) + 1;
            if failed >= INITIAL_FAILURES_MAX && self.done.load(Ordering::Relaxed) == 0 {
                self.stopped.store(true, Ordering::Relaxed);
            }
        }
        Outcome {
            result,
            latency: due.elapsed(),
        }
    }

    /// Waits until the next op is due and returns its due time; `None` if the run is over.
    async fn next_due(&self, permits: Option<&tokio::sync::Semaphore>) -> Option<Instant> {
        if let Some(permits) = permits {
            // The pacer may have issued its last permit, so wait no longer than the end of the run.
            let left = self.next.load(Ordering::Relaxed) < self.ops_max;
            let waiting = permits.acquire();
            let permit = match self.end {
                _ if !left => return None,
                Some(end) => tokio::time::timeout_at(end.into(), waiting).await.ok()?,
                None => waiting.await,
            };
            permit.ok()?.forget();
        }
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        if n + 1 >= self.ops_max {
            // This is the last op: wake the workers that are waiting for a permit.
            if let Some(permits) = permits {
                permits.close();
            }
        }
        if n >= self.ops_max || self.has_ended() {
            return None;
        }
        Some(self.schedule.map_or_else(Instant::now, |schedule| schedule.due_at(n)))
    }
}

async fn work<W: Worker>(
    run: Arc<Run>,
    mut worker: W,
    kinds: usize,
    permits: Option<Arc<tokio::sync::Semaphore>>,
) -> Result<Tally> {
    let mut tally = Tally {
        kinds: vec![Latencies::default(); kinds],
        ..Tally::default()
    };
    let mut queued = JoinSet::new();
    while worker.has_more() && !run.has_ended() {
        let Some(due) = run.next_due(permits.as_deref()).await else {
            break;
        };
        let result = worker.run().await;
        match (result, worker.take_acknowledgement()) {
            (Ok(done), Some(acknowledged)) => {
                let run = run.clone();
                queued.spawn(async move { run.complete(acknowledged.await.map(|()| done), due) });
            }
            (result, _) => tally.add(run.complete(result, due)),
        }
        while let Some(outcome) = queued.try_join_next() {
            tally.add(outcome?);
        }
    }
    while let Some(outcome) = queued.join_next().await {
        tally.add(outcome?);
    }
    Ok(tally)
}

fn sum(kinds: &[&'static str], tallies: Vec<Tally>) -> Measured {
    let mut measured = Measured::default();
    let mut latencies = vec![Latencies::default(); kinds.len()];
    for tally in tallies {
        for (all, one) in latencies.iter_mut().zip(&tally.kinds) {
            all.merge(one);
        }
        measured.rows += tally.rows;
        measured.samples += tally.samples;
        measured.errors += tally.errors;
        measured.wrong += tally.wrong;
        if measured.first_error.is_none() {
            measured.first_error = tally.first_error.map(|error| error.to_string());
        }
    }
    let named = kinds.iter().copied().zip(latencies);
    measured.kinds = named.filter(|(_, latencies)| latencies.count() > 0).collect();
    measured
}

/// Prints progress lines until the task is aborted.
async fn print_progress(run: Arc<Run>, name: &'static str) {
    let mut before = (Instant::now(), 0, 0);
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let now = Instant::now();
        let (done, samples) = (run.done.load(Ordering::Relaxed), run.samples.load(Ordering::Relaxed));
        let seconds = (now - before.0).as_secs_f64();
        eprintln!(
            "{name}: {:>5.0} s  {:>9.0} ops/s  {:>11.0} samples/s  {} errors",
            run.started.elapsed().as_secs_f64(),
            (done - before.1) as f64 / seconds,
            (samples - before.2) as f64 / seconds,
            run.errors.load(Ordering::Relaxed)
        );
        before = (now, done, samples);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker whose ops are instant, except for one that stalls.
    struct Stalls {
        op: u64,
        stall_at: u64,
        stall: Duration,
        left: u64,
    }

    impl Worker for Stalls {
        fn has_more(&self) -> bool {
            self.left > 0
        }

        async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
            self.op += 1;
            self.left -= 1;
            if self.op == self.stall_at {
                tokio::time::sleep(self.stall).await;
            }
            Ok(OpResult {
                rows: 1,
                samples: 10,
                ..OpResult::default()
            })
        }
    }

    fn stalls(left: u64) -> Stalls {
        Stalls {
            op: 0,
            stall_at: 50,
            stall: Duration::from_millis(400),
            left,
        }
    }

    fn limits(rate: Rate, ops: u64) -> RunLimits {
        RunLimits {
            rate,
            ops_max: Some(ops),
            seconds_max: None,
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn latency_includes_time_queued_behind_a_stall() {
        // At 500 per second, 200 ops fall due during the stall. With coordinated omission only one would be slow.
        let open = drive(
            "open",
            &["op"],
            vec![stalls(u64::MAX)],
            limits(Rate::PerSecond(500.0), 500),
        );
        let open = open.await.unwrap();
        let closed = drive("closed", &["op"], vec![stalls(u64::MAX)], limits(Rate::Max, 500));
        let closed = closed.await.unwrap();
        assert_eq!((open.all().count(), closed.all().count()), (500, 500));
        assert!(open.all().summary().p90 > 200.0, "{:?}", open.all().summary());
        assert!(closed.all().summary().p90 < 200.0, "{:?}", closed.all().summary());
        assert!(closed.all().summary().max >= 400.0);
        assert_eq!((open.samples, open.rows, open.unsent), (5_000, 500, 0));
    }

    #[tokio::test]
    async fn workers_that_run_out_of_ops_leave_none_unsent() {
        // Hundreds of further ops fall due while the last one stalls.
        let limits = limits(Rate::PerSecond(1_000.0), u64::MAX);
        let done = drive("few", &["op"], vec![stalls(50)], limits).await.unwrap();
        assert_eq!((done.all().count(), done.unsent), (50, 0));
    }

    /// A worker whose ops are acknowledged only once all of them are queued.
    struct Queues(Arc<tokio::sync::Barrier>);

    impl Worker for Queues {
        async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
            Ok(OpResult::default())
        }

        fn take_acknowledgement(&mut self) -> Option<Acknowledgement> {
            let barrier = self.0.clone();
            Some(Box::pin(async move {
                barrier.wait().await;
                tokio::time::sleep(Duration::from_millis(50)).await;
                Ok(())
            }))
        }
    }

    #[tokio::test]
    async fn queued_ops_overlap_and_count_until_acknowledged() {
        let worker = Queues(Arc::new(tokio::sync::Barrier::new(5)));
        let done = drive("queued", &["op"], vec![worker], limits(Rate::Max, 5));
        let done = done.await.unwrap();
        assert_eq!(done.all().count(), 5);
        assert!(done.all().summary().p50 >= 49.0 && done.elapsed >= Duration::from_millis(50));
    }

    #[tokio::test]
    async fn a_run_ends_when_its_workers_finish_or_its_time_is_up() {
        let done = drive(
            "few",
            &["op"],
            vec![stalls(20), stalls(10)],
            limits(Rate::Max, u64::MAX),
        );
        assert_eq!(done.await.unwrap().all().count(), 30);
        let timed = RunLimits {
            rate: Rate::PerSecond(200.0),
            ops_max: None,
            seconds_max: Some(0.3),
        };
        let done = drive("timed", &["op"], vec![stalls(u64::MAX)], timed).await.unwrap();
        assert_eq!(done.all().count(), 60);
        let endless = RunLimits {
            seconds_max: None,
            ..timed
        };
        assert!(drive("endless", &["op"], vec![stalls(1)], endless).await.is_err());
    }
}
