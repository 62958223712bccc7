//! The client workloads that run during the faults, and their observations.
//!
//! ```text
//! per region         table      purpose
//!   registers        registers  linearizability of single-region rows and counters
//!   devices          telemetry  every acknowledged cell reaches both regions, rows are atomic (O6, O7, O12)
//!   conflicts        telemetry  both regions write the same cells: convergence, causality (O5, O8)
//!   watermarks                  each region's reported lag (O7, O14)
//!   probes           probes     unavailability; neither checked nor replicated
//! across regions
//!   failover         telemetry  clients that fail over to the other region
//!   schema_changes   telemetry  families that one region has first: quarantine (O7)
//! ```
//! Everything except the probes is recorded in the history. The load is light, so that two cores can run six servers.

mod conflicts;
mod devices;
mod failover;
pub(crate) mod pacer;
mod probes;
mod registers;
mod schema_changes;
mod watermarks;

pub use registers::COUNT;
pub use schema_changes::ADDED_FAMILIES;
pub use tidemark_harness::schema::FAMILY;

use crate::plan::REGIONS;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::Recorder;
use tidemark_checkers::history::{Action, Cell, Mutation, Nanos, Operation, Outcome, Seen};
use tidemark_client::{Client, ClientError, ClientOptions, ErrorKind, RetryPolicy, Row, Timestamp};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A replicated table in which each row is written by only one region.
pub const REGISTERS: &str = "registers";
/// A replicated table with the README's schema, for all other checked workloads.
pub const TELEMETRY: &str = "telemetry";
/// An unreplicated table in each region, for the probes.
pub const PROBES: &str = "probes";
/// The TTL of the readings in [`TELEMETRY`].
pub const TTL: Duration = Duration::from_secs(10);
/// Expiry would hide a loss from the final audit, so most cells have timestamps this far in the future.
pub const LASTING: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Part of every written value, so that the checkers can detect user data in logs.
pub const PRIVATE: &str = "private";
/// First row of the second tablet of [`TELEMETRY`].
pub const TELEMETRY_SPLIT: &str = "n";
/// Split points of [`PROBES`].
pub const PROBE_SPLITS: [&str; 2] = ["probe-1", "probe-2"];

/// Timeout for clients to stop. Longer than their own deadlines.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// The clock, history recorder and statistics that all clients share. Faults read the statistics.
#[derive(Debug)]
pub struct Shared {
    started: Instant,
    /// The wall clock at `started`.
    started_micros: i64,
    recorder: Recorder,
    seen: Mutex<ClientStats>,
}

#[derive(Debug, Default)]
struct ClientStats {
    /// Acknowledged writes, by region.
    acknowledged: [u64; 2],
    /// Completed operations, and those that succeeded.
    ended: u64,
    succeeded: u64,
    /// Failures by error kind.
    rejections: BTreeMap<&'static str, u64>,
    /// One example message per error kind and reason.
    examples: BTreeMap<String, String>,
    /// Times of successful probes, by region and tablet.
    probe_times: BTreeMap<(usize, usize), Vec<Nanos>>,
    /// Successful writes of failover clients: time, home region, serving region.
    failover_writes: Vec<(Nanos, usize, usize)>,
    /// Reported lags of [`REGISTERS`], with their times. That table never has quarantined rows.
    lags: Vec<(Nanos, u64)>,
}

/// A client's retry behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// No retries, so each attempt is one operation in the history.
    Never,
    /// Retries idempotent requests.
    Idempotent,
}

impl Shared {
    /// Starts the run's clock.
    pub fn new(recorder: Recorder) -> Shared {
        Shared {
            started: Instant::now(),
            started_micros: Timestamp::now().as_micros(),
            recorder,
            seen: Mutex::default(),
        }
    }

    /// Nanoseconds on the run's clock.
    pub fn now(&self) -> Nanos {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// The wall clock at the start of the run's clock.
    pub fn started_micros(&self) -> i64 {
        self.started_micros
    }

    /// A timestamp that does not expire during the run. Those of consecutive operation IDs are 2 ms apart, so they pass
    /// through time blocks about as fast as the clock.
    fn lasting_timestamp(&self, id: u64) -> i64 {
        self.started_micros + LASTING.as_micros() as i64 + id as i64 * 2_000
    }

    /// The history recorder.
    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Writes that a region acknowledged.
    pub fn acknowledged_by(&self, region: usize) -> u64 {
        self.seen.lock().acknowledged[region]
    }

    /// The numbers of completed and of successful operations.
    pub fn totals(&self) -> (u64, u64) {
        let seen = self.seen.lock();
        (seen.ended, seen.succeeded)
    }

    /// The number of failures of one error kind.
    pub fn rejections(&self, kind: &str) -> u64 {
        self.seen.lock().rejections.get(kind).copied().unwrap_or(0)
    }

    /// All failures by kind.
    pub fn all_rejections(&self) -> BTreeMap<String, u64> {
        let seen = self.seen.lock();
        seen.rejections
            .iter()
            .map(|(kind, n)| ((*kind).to_owned(), *n))
            .collect()
    }

    /// One example of each kind of failure.
    pub fn examples(&self) -> BTreeMap<String, String> {
        self.seen.lock().examples.clone()
    }

    /// The longest interval in `from..to` during which some probe tablet of the region did not respond.
    pub fn longest_gap(&self, region: usize, from: Nanos, to: Nanos) -> Duration {
        let seen = self.seen.lock();
        let of_region = seen.probe_times.iter().filter(|((r, _), _)| *r == region);
        let gaps = of_region.map(|(_, probe_times)| gap(probe_times, from, to));
        Duration::from_nanos(gaps.max().unwrap_or(0))
    }

    /// Whether every probe tablet of the region has responded after `since`.
    pub fn responded_since(&self, region: usize, since: Nanos) -> bool {
        let seen = self.seen.lock();
        let last = |tablet| {
            seen.probe_times
                .get(&(region, tablet))
                .and_then(|probe_times| probe_times.last())
        };
        (0..=PROBE_SPLITS.len()).all(|tablet| last(tablet).is_some_and(|at| *at > since))
    }

    /// How long after `from` the other region's client was first served by `region`, if it has been.
    pub fn failover_time(&self, region: usize, from: Nanos) -> Option<Duration> {
        let seen = self.seen.lock();
        let first = seen
            .failover_writes
            .iter()
            .find(|(at, home, by)| *at > from && *by == region && *home != region)?;
        Some(Duration::from_nanos(first.0 - from))
    }

    /// The highest lag that any region reported since `from`, or 0 if there was no report.
    pub fn lag_max_ms(&self, from: Nanos) -> u64 {
        let seen = self.seen.lock();
        let since = seen.lags.iter().filter(|(at, _)| *at >= from);
        since.map(|(_, lag)| *lag).max().unwrap_or(0)
    }

    /// Records the lag that a link reports now.
    pub(crate) fn record_lag(&self, lag_ms: u64) {
        let now = self.now();
        self.seen.lock().lags.push((now, lag_ms));
    }

    fn record_probe(&self, region: usize, tablet: usize) {
        let now = self.now();
        self.seen
            .lock()
            .probe_times
            .entry((region, tablet))
            .or_default()
            .push(now);
    }

    fn record_error(&self, error: &ClientError) {
        let mut seen = self.seen.lock();
        *seen.rejections.entry(error.kind().name()).or_default() += 1;
        let key = format!("{} {}", error.kind().name(), error.reason());
        seen.examples.entry(key).or_insert_with(|| error.to_string());
    }

    /// Runs `request` and records it as one operation in the history.
    pub(crate) async fn record<T, F>(
        &self,
        caller: &Caller,
        row: &[u8],
        id: u64,
        action: Action,
        request: F,
        seen: impl FnOnce(&T) -> Option<Seen>,
    ) -> Option<T>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let reads = matches!(action, Action::Read { .. } | Action::Scan { .. });
        let region = REGIONS[caller.region];
        self.recorder.begin(Operation::begun(
            id,
            caller.client,
            region,
            caller.table,
            row,
            action,
            self.now(),
        ));
        let response = request.await;
        let returned = self.now();
        match response {
            Ok(response) => {
                self.recorder.end(id, returned, Outcome::Ok, seen(&response), None);
                let mut counts = self.seen.lock();
                counts.ended += 1;
                counts.succeeded += 1;
                counts.acknowledged[caller.region] += u64::from(!reads);
                Some(response)
            }
            Err(error) => {
                self.record_error(&error);
                let outcome = if reads { Outcome::Fail } else { outcome_of(&error) };
                self.recorder
                    .end(id, returned, outcome, None, Some(error_label(&error)));
                self.seen.lock().ended += 1;
                None
            }
        }
    }
}

/// The client, region and table of an operation.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) client: u64,
    pub(crate) region: usize,
    pub(crate) table: &'static str,
}

/// The outcome of a failed write. It is `Fail` only if the write certainly had no effect.
pub(crate) fn outcome_of(error: &ClientError) -> Outcome {
    match error.kind() {
        ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded | ErrorKind::Internal | ErrorKind::Corruption => {
            Outcome::Unknown
        }
        _ => Outcome::Fail,
    }
}

pub(crate) fn error_label(error: &ClientError) -> String {
    format!("{} {}", error.kind().name(), error.reason())
}

/// Converts a row's cells to their history form.
pub(crate) fn cells(row: &Row) -> Vec<Cell> {
    let cell = |c: &tidemark_client::Cell| Cell {
        family: c.family.to_string(),
        qualifier: (&c.qualifier).into(),
        timestamp: c.timestamp.as_micros(),
        value: (&c.value).into(),
        commit_ts: None,
    };
    row.cells.iter().map(cell).collect()
}

/// Converts the result of a row read to its history form.
pub(crate) fn seen_row(row: &Option<Row>) -> Option<Seen> {
    Some(Seen::Cells(row.as_ref().map(cells).unwrap_or_default()))
}

/// A unique value that identifies its write. `kind` identifies the workload.
pub(crate) fn value(kind: char, id: u64) -> String {
    format!("{PRIVATE}-{kind}{id}")
}

/// A put to [`FAMILY`] in its history form.
pub(crate) fn put(qualifier: &str, timestamp: i64, value: &str) -> Mutation {
    Mutation::put(FAMILY, qualifier, timestamp, value)
}

/// Connects a client to one region.
pub(crate) async fn connect(region: usize, addresses: &[String], retry_mode: RetryMode) -> Result<Client> {
    let builder = ClientOptions::builder()
        .region(REGIONS[region], addresses.to_vec())
        // The checkers judge what each region has at any moment.
        .allow_stale(true)
        .connect_timeout(Duration::from_millis(500))
        .request_timeout(Duration::from_millis(1_500));
    let retry = match retry_mode {
        // The first backoff exceeds the deadline, so there is no second attempt.
        RetryMode::Never => RetryPolicy::default()
            .initial(Duration::from_secs(60))
            .max(Duration::from_secs(60))
            .multiplier(1.0)
            .deadline(Duration::from_secs(2)),
        RetryMode::Idempotent => RetryPolicy::default()
            .max(Duration::from_millis(100))
            .deadline(Duration::from_secs(25)),
    };
    let options = builder.startup_timeout(Duration::from_secs(30)).retry(retry).build()?;
    Client::connect(options)
        .await
        .with_context(|| format!("cannot connect to {}", REGIONS[region]))
}

/// The running load.
#[derive(Debug)]
pub struct Load {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    pollers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Connects and starts all clients. `probe_interval` is the time between two probes of a tablet.
    pub async fn start(
        shared: &Arc<Shared>,
        addresses: &[Vec<String>],
        seed: u64,
        probe_interval: Duration,
    ) -> Result<Load> {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = Vec::new();
        let mut pollers = Vec::new();
        let mut clients = 1..;
        let mut number = || clients.next().expect("the range is unbounded");
        for (region, of_region) in addresses.iter().enumerate() {
            let once = connect(region, of_region, RetryMode::Never).await?;
            let retrying = connect(region, of_region, RetryMode::Idempotent).await?;
            let pacer = |client: u64, interval_ms| pacer::Pacer::new(seed, client, interval_ms, stopped.clone());
            for _ in 0..2 {
                tasks.push(tokio::spawn(registers::registers(
                    shared.clone(),
                    once.clone(),
                    region,
                    pacer(number(), 40),
                )));
            }
            if region == registers::HOME {
                tasks.push(tokio::spawn(registers::counters(
                    shared.clone(),
                    retrying.clone(),
                    region,
                    pacer(number(), 80),
                )));
            }
            let writer = retrying
                .table(TELEMETRY)
                .writer(tidemark_client::WriterOptions::default());
            for _ in 0..2 {
                tasks.push(tokio::spawn(devices::write(
                    shared.clone(),
                    writer.clone(),
                    region,
                    pacer(number(), 60),
                )));
            }
            tasks.push(tokio::spawn(devices::read(
                shared.clone(),
                retrying.clone(),
                region,
                pacer(number(), 100),
            )));
            for _ in 0..2 {
                tasks.push(tokio::spawn(conflicts::write(
                    shared.clone(),
                    once.clone(),
                    region,
                    pacer(number(), 70),
                )));
            }
            tasks.push(tokio::spawn(conflicts::scan(
                shared.clone(),
                retrying.clone(),
                region,
                pacer(number(), 400),
            )));
            for tablet in 0..=PROBE_SPLITS.len() {
                let probe_pacer = pacer::Pacer::new(seed, 0, probe_interval.as_millis() as u64, stopped.clone());
                tasks.push(tokio::spawn(probes::probe(
                    shared.clone(),
                    retrying.clone(),
                    region,
                    tablet,
                    probe_pacer,
                )));
            }
            let failover_client = failover::connect(region, addresses).await?;
            tasks.push(tokio::spawn(failover::write(
                shared.clone(),
                failover_client,
                region,
                pacer(number(), 40),
            )));
            pollers.push(tokio::spawn(watermarks::poll(shared.clone(), once.clone(), region)));
            let reader = connect(region, of_region, RetryMode::Never).await?;
            tasks.push(tokio::spawn(registers::read_only(
                shared.clone(),
                reader,
                region,
                pacer(number(), 50),
            )));
        }
        let admins = [
            connect(0, &addresses[0], RetryMode::Idempotent).await?,
            connect(1, &addresses[1], RetryMode::Idempotent).await?,
        ];
        let pacer = pacer::Pacer::new(seed, number(), 1_500, stopped.clone());
        tasks.push(tokio::spawn(schema_changes::change(shared.clone(), admins, pacer)));
        Ok(Load { stop, tasks, pollers })
    }

    /// Starts only the probes, which the faults need to see when a region serves again.
    pub async fn probes(shared: &Arc<Shared>, addresses: &[Vec<String>], seed: u64, interval_ms: u64) -> Result<Load> {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = Vec::new();
        for (region, of_region) in addresses.iter().enumerate() {
            let client = connect(region, of_region, RetryMode::Idempotent).await?;
            for tablet in 0..=PROBE_SPLITS.len() {
                let pacer = pacer::Pacer::new(seed, 0, interval_ms, stopped.clone());
                let probe = probes::probe(shared.clone(), client.clone(), region, tablet, pacer);
                tasks.push(tokio::spawn(probe));
            }
        }
        Ok(Load {
            stop,
            tasks,
            pollers: Vec::new(),
        })
    }

    /// Stops the clients and waits for their last responses. Watermark polling continues.
    pub async fn quiet(&mut self) -> Result<()> {
        self.stop.send_replace(true);
        for task in self.tasks.drain(..) {
            tokio::time::timeout(STOP_TIMEOUT, task)
                .await
                .context("a client did not stop")??;
        }
        Ok(())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.tasks.iter().chain(&self.pollers).for_each(JoinHandle::abort);
    }
}

/// The longest interval between two responses that overlaps `from..to`, including an interval still open at `to`.
fn gap(probe_times: &[Nanos], from: Nanos, to: Nanos) -> Nanos {
    let first = probe_times.partition_point(|at| *at < from).saturating_sub(1);
    let mut longest = 0;
    let mut last = probe_times.get(first).map_or(from, |at| (*at).min(to));
    for at in probe_times.iter().skip(first).take_while(|at| **at <= to) {
        longest = longest.max(at.saturating_sub(last));
        last = *at;
    }
    longest.max(to.saturating_sub(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_spans_the_fault_and_silence_counts() {
        let probe_times = [10, 20, 95, 100];
        assert_eq!(gap(&probe_times, 25, 99), 75);
        assert_eq!(gap(&probe_times, 15, 18), 8);
        assert_eq!(gap(&probe_times, 96, 500), 400);
        assert_eq!(gap(&[], 5, 50), 45);
    }

    #[test]
    fn a_region_has_responded_when_all_its_tablets_have() {
        let shared = Shared::new(Recorder::new(Vec::new()));
        let tablets = 0..=PROBE_SPLITS.len();
        let response = |region, tablet, at| {
            let mut seen = shared.seen.lock();
            seen.probe_times.entry((region, tablet)).or_default().push(at);
        };
        assert!(!shared.responded_since(0, 5));
        tablets
            .clone()
            .for_each(|tablet| response(0, tablet, 5 + tablet as u64));
        assert!(!shared.responded_since(0, 5), "the first tablet has not responded");
        response(0, 0, 9);
        assert!(shared.responded_since(0, 5) && !shared.responded_since(1, 5));
    }

    #[test]
    fn an_earlier_lag_does_not_count() {
        let shared = Shared::new(Recorder::new(Vec::new()));
        shared.seen.lock().lags.extend([(1, 900), (5, 3), (9, 7)]);
        assert_eq!(shared.lag_max_ms(2), 7);
        assert_eq!(shared.lag_max_ms(10), 0);
    }
}
