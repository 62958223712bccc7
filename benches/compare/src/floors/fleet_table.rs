//! The table of a fleet that reports once a minute: its writes, at full speed or at the real rate, and its checked
//! reads.

use crate::cluster::{Cluster, client_runtime};
use crate::live::{FAMILIES, TABLE, beside};
use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tidemark_bench::fleet::{self, Fleet, Point};
use tidemark_bench::rng::SplitMix64;
use tidemark_bench::table::FAMILY;
use tidemark_bench::workload::mutation;
use tidemark_client::{
    AggregateRequest, Client, Filter, RetryPolicy, RowMutation, RowRange, ScanRequest, Table, TimestampRange, Value,
};
use tidemark_compare::arrivals::{Arrivals, Latest, MINUTE, Total};
use tidemark_compare::load::Batch;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// Writes in flight at full speed.
const LOAD_CLIENTS: usize = 4;
/// Larger batches cost no less per sample.
const LOAD_ROWS_MAX: u64 = 16_000;
const WRITES_PER_SECOND: u64 = 20;
/// A write that fails is counted and sent again, so that the reads can still be checked.
const ATTEMPTS_MAX: u32 = 10;
const LATEST_CLIENTS: usize = 8;
/// A slow chart must be measured, not cancelled.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

/// Sends batches with a client that has the default options.
struct Writes {
    table: Table,
    names: Vec<String>,
    sent: AtomicU64,
    failed: AtomicU64,
}

impl Writes {
    /// Returns the time from `due` to the acknowledgement.
    async fn send(self: Arc<Self>, batch: Batch, due: Instant) -> Result<Duration> {
        let row = |(device, timestamp, values)| {
            let point = Point {
                device,
                timestamp,
                values,
            };
            mutation(&point, &self.names)
        };
        let rows: Vec<RowMutation> = batch.iter().map(row).collect();
        for _ in 0..ATTEMPTS_MAX {
            self.sent.fetch_add(1, Ordering::Relaxed);
            let Err(error) = self.table.mutate_rows(&rows).await.into_result() else {
                return Ok(due.elapsed());
            };
            self.failed.fetch_add(1, Ordering::Relaxed);
            eprintln!("a write failed: {error}");
        }
        anyhow::bail!("a write failed {ATTEMPTS_MAX} times")
    }
}

/// The table, its clients, and the fleet's progress.
pub(crate) struct FleetTable {
    arrivals: Mutex<Arrivals>,
    writes: Arc<Writes>,
    reader: Client,
    runtime: Runtime,
}

impl FleetTable {
    /// Creates the table for a fleet whose minute 0 is at `start`.
    pub(crate) fn create(cluster: &Cluster, devices: u64, tablets: u64, start: i64) -> Result<FleetTable> {
        let fleet = Fleet::of(devices, 1);
        let mut flags = FAMILIES.to_owned();
        for key in fleet.splits(tablets) {
            flags += &format!(" --split-at {}", String::from_utf8(key)?);
        }
        cluster.create_table(TABLE, &flags)?;
        let runtime = client_runtime()?;
        let writes = Writes {
            table: cluster.connect(&runtime, |options| options)?.table(TABLE),
            names: fleet.metric_names(),
            sent: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        };
        let retry = RetryPolicy::default().deadline(READ_TIMEOUT);
        Ok(FleetTable {
            arrivals: Mutex::new(Arrivals::new(devices, start)),
            writes: Arc::new(writes),
            reader: cluster.connect(&runtime, |options| options.request_timeout(READ_TIMEOUT).retry(retry))?,
            runtime,
        })
    }

    pub(crate) fn arrivals(&self) -> MutexGuard<'_, Arrivals> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many writes have failed, and how many were sent.
    pub(crate) fn failed_and_sent(&self) -> [f64; 2] {
        [&self.writes.failed, &self.writes.sent].map(|count| count.load(Ordering::Relaxed) as f64)
    }

    /// Writes at full speed until the start of `minute`, and returns the longest write.
    pub(crate) fn load_until(&self, minute: i64) -> Result<Duration> {
        eprintln!("==> load until minute {minute}");
        self.arrivals().run_until(minute);
        // The batches in flight may overtake each other, so together they stay within half a minute.
        let rows = (self.arrivals().devices() / (2 * LOAD_CLIENTS as u64)).min(LOAD_ROWS_MAX);
        let mut in_flight = VecDeque::new();
        let mut longest = Duration::ZERO;
        loop {
            in_flight.extend(self.start_write(rows, None));
            if in_flight.len() < LOAD_CLIENTS && self.arrivals().minute() < minute {
                continue;
            }
            let Some(write) = in_flight.pop_front() else {
                return Ok(longest);
            };
            longest = longest.max(self.runtime.block_on(write)??);
        }
    }

    /// Runs `operation` while the fleet writes at its real rate, and returns the longest write too. No late points
    /// arrive for the `frozen` minutes.
    pub(crate) fn with_writes<T>(
        &self,
        frozen: Range<i64>,
        operation: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Duration)> {
        self.arrivals().run_until(i64::MAX);
        self.arrivals().freeze(frozen);
        let result = beside(|is_done| self.write_until(1.0, is_done), operation);
        self.arrivals().freeze(0..0);
        result
    }

    /// Runs `operation` while the fleet writes at `speed` times its real rate.
    pub(crate) fn with_fast_writes<T>(&self, speed: f64, operation: impl FnOnce() -> Result<T>) -> Result<T> {
        self.arrivals().run_until(i64::MAX);
        let (result, longest) = beside(|is_done| self.write_until(speed, is_done), operation)?;
        eprintln!("at {speed:.1} times the real rate, the longest write took {longest:.2?}");
        Ok(result)
    }

    /// Open loop: latency counts from the time at which a write was due.
    fn write_until(&self, speed: f64, is_done: &AtomicBool) -> Result<Duration> {
        let devices = self.arrivals().devices();
        let rows_per_second = devices as f64 * speed / 60.0;
        let rows = (rows_per_second as u64).div_ceil(WRITES_PER_SECOND);
        let mut due = Instant::now();
        let mut writes = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            writes.extend(self.start_write(rows, Some(due)));
            due += Duration::from_secs_f64(rows as f64 / rows_per_second);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        let mut longest = Duration::ZERO;
        for write in writes {
            longest = longest.max(self.runtime.block_on(write)??);
        }
        Ok(longest)
    }

    fn start_write(&self, rows: u64, due: Option<Instant>) -> Option<JoinHandle<Result<Duration>>> {
        let mut batch = Batch::default();
        self.arrivals().fill(&mut batch, rows as usize);
        if batch.points.is_empty() {
            return None;
        }
        let write = self.writes.clone().send(batch, due.unwrap_or_else(Instant::now));
        Some(self.runtime.spawn(write))
    }

    /// Aggregates the first metric of all devices over frozen minutes. Fails unless the count and the sum of every
    /// bucket are those of the written points.
    pub(crate) fn chart(&self, minutes: Range<i64>, bucket_minutes: i64) -> Result<()> {
        let timestamps = self.arrivals().timestamps(&minutes);
        let filter = Filter::new()
            .families([FAMILY])
            .qualifiers([&self.writes.names[0]])
            .timestamps(TimestampRange::from_micros(timestamps.clone()));
        let bucket = Duration::from_micros((bucket_minutes * MINUTE) as u64);
        let request = AggregateRequest::of(ScanRequest::all().filter(filter)).every(bucket);
        let table = self.reader.table(TABLE);
        let groups: Vec<_> = self
            .runtime
            .block_on(async { table.aggregate(request).try_collect().await })?;
        let mut found = BTreeMap::new();
        for group in groups {
            let sum = group.stats.sum.context("a group has no sum")?.value().to_f64();
            let total = Total {
                count: group.stats.count,
                hundredths: (sum * 100.0).round() as i64,
            };
            let minute = minutes.start + (group.bucket.as_micros() - timestamps.start) / MINUTE;
            ensure!(found.insert(minute, total).is_none(), "minute {minute} has two groups");
        }
        let total = |first: i64| {
            (
                first,
                self.arrivals().total(first..minutes.end.min(first + bucket_minutes)),
            )
        };
        let written: BTreeMap<_, _> = minutes.clone().step_by(bucket_minutes as usize).map(total).collect();
        ensure!(
            found == written,
            "an aggregate returned {found:?} instead of {written:?}"
        );
        Ok(())
    }

    /// Reads the latest value of the first metric of all devices. Fails unless each device has one.
    pub(crate) fn scan_latest(&self) -> Result<()> {
        let filter = Filter::new().columns([(FAMILY, self.writes.names[0].as_str())]);
        let cells = self.count_cells(ScanRequest::all().filter(filter.latest(1)))?;
        ensure!(
            cells == self.arrivals().devices(),
            "{cells} devices have a latest value"
        );
        Ok(())
    }

    /// Reads all cells of the first hour of this many devices, and returns their number.
    pub(crate) fn scan_first_hour(&self, devices: u64) -> Result<u64> {
        let rows = RowRange {
            start: fleet::row(0).into(),
            end: Some(fleet::row(devices).into()),
        };
        let hour = TimestampRange::from_micros(self.arrivals().timestamps(&(0..60)));
        self.count_cells(ScanRequest::range(rows).filter(Filter::new().timestamps(hour)))
    }

    fn count_cells(&self, request: ScanRequest) -> Result<u64> {
        let table = self.reader.table(TABLE);
        self.runtime.block_on(async {
            let mut rows = table.scan(request);
            let mut cells = 0;
            while let Some(row) = rows.try_next().await? {
                cells += row.cells.len() as u64;
            }
            Ok(cells)
        })
    }

    /// Draws devices for [`FleetTable::read_latest`]. Call it while no write is in flight.
    pub(crate) fn draw_devices(&self, count: usize) -> Vec<Latest> {
        let arrivals = self.arrivals();
        let mut rng = SplitMix64::at(&[arrivals.minute() as u64]);
        (0..count).map(|_| arrivals.draw_device(&mut rng)).collect()
    }

    /// Reads and checks the latest values of these devices for at most `length`. Returns the reads per second.
    pub(crate) fn read_latest(&self, devices: Vec<Latest>, length: Duration) -> Result<f64> {
        let table = self.reader.table(TABLE);
        let started = Instant::now();
        let devices = devices.into_iter().take_while(move |_| started.elapsed() < length);
        let reads = stream::iter(devices).map(move |latest| read_latest(table.clone(), latest));
        let answers = self.runtime.spawn(reads.buffer_unordered(LATEST_CLIENTS).try_collect());
        let answers: Vec<(Latest, Vec<f64>)> = self.runtime.block_on(answers)??;
        let rate = answers.len() as f64 / started.elapsed().as_secs_f64();
        // Only now, because the check of a later minute takes longer.
        for (latest, values) in answers {
            ensure!(latest.accepts(&values), "{values:?} are not the values of {latest:?}");
        }
        Ok(rate)
    }

    /// The devices at which the tablets start.
    pub(crate) fn tablet_starts(&self) -> Result<Vec<u64>> {
        let table = self.runtime.block_on(self.reader.admin().get_table(TABLE))?;
        // A split key may be a mere prefix of a row key.
        let devices: Vec<u64> = (0..self.arrivals().devices()).collect();
        let first = |key: &Vec<u8>| devices.partition_point(|device| fleet::row(*device).as_bytes() < &key[..]) as u64;
        Ok([0].into_iter().chain(table.split_at.iter().map(first)).collect())
    }

    /// Splits the tablet with the most devices in half.
    pub(crate) fn split_largest(&self) -> Result<()> {
        let mut bounds = self.tablet_starts()?;
        bounds.push(self.arrivals().devices());
        let largest = bounds.windows(2).max_by_key(|pair| pair[1] - pair[0]);
        let largest = largest.context("the table has no tablets")?;
        let key = fleet::row(largest[0].midpoint(largest[1]));
        self.runtime.block_on(self.reader.admin().split_table(TABLE, [key]))?;
        Ok(())
    }
}

async fn read_latest(table: Table, latest: Latest) -> Result<(Latest, Vec<f64>)> {
    let filter = Filter::new().families([FAMILY]).latest(1);
    let row = table.get_filtered(fleet::row(latest.device), filter).await?;
    let cells = row.iter().flat_map(|row| &row.cells);
    let values = cells.map(|cell| match cell.typed() {
        Value::Float64(value) => value,
        _ => f64::NAN,
    });
    Ok((latest, values.collect()))
}
