//! A table with the README's schema, its history, and the writes that continue during a measurement.
//!
//! It is driven from this process and not by `tidemark bench`, so that writes can run exactly as long as an operation,
//! and so that both sides of a comparison with `--baseline` have the same client.

use crate::cluster::{Cluster, client_runtime};
use anyhow::{Context, Result, anyhow, ensure};
use futures::TryStreamExt;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tidemark_bench::fleet::{self, Fleet, Generator, HOUR, SECOND, START_MICROS};
use tidemark_bench::latency::Latencies;
use tidemark_bench::workload::mutation;
use tidemark_client::{AggregateRequest, RowMutation, ScanRequest, Table, Timestamp, WriterOptions};
use tokio::runtime::Runtime;

pub(crate) const MINUTE: i64 = 60 * SECOND;
pub(crate) const DAY: i64 = 24 * HOUR;
/// The name of the table, unless a measurement has two.
pub(crate) const TABLE: &str = "telemetry";
/// Keeps every head open, and costs little beside the measured operation.
pub(crate) const MODEST_RATE: Rate = Rate {
    writes_per_second: 10,
    rows_per_write: ROWS_PER_WRITE,
};
/// The layout is named because a baseline may have another default.
pub(crate) const FAMILIES: &str =
    "--family m:type=float64,layout=series,ttl=30d --family meta:type=string,max-versions=1";
const ROWS_PER_WRITE: usize = 10;
/// About this many devices have a cell in `meta`.
const META_ROWS: u64 = 1_000;

/// The rate of the continuing writes.
#[derive(Clone, Copy)]
pub(crate) struct Rate {
    pub(crate) writes_per_second: u32,
    pub(crate) rows_per_write: usize,
}

/// The start of the current time block.
pub(crate) fn this_hour() -> i64 {
    Timestamp::now().as_micros() / HOUR * HOUR
}

/// Runs `operation` while another thread runs `writes`, which must return once its flag is set.
pub(crate) fn beside<T, W: Send>(
    writes: impl FnOnce(&AtomicBool) -> Result<W> + Send,
    operation: impl FnOnce() -> Result<T>,
) -> Result<(T, W)> {
    /// Stops the writes even if the operation panics, since the scope waits for them.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| writes(&is_done));
        let stop = Stop(&is_done);
        let result = operation();
        drop(stop);
        let written = writes.join().map_err(|_| anyhow!("the continuing writes panicked"))?;
        Ok((result?, written.context("a continuing write failed")?))
    })
}

/// The readings that a table is loaded with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History {
    pub(crate) devices: u64,
    pub(crate) tablets: u64,
    /// The first and the last timestamp, and the time between two points of a device, in microseconds.
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) interval: i64,
}

impl History {
    /// A point per minute on four tablets, up to `end`.
    pub(crate) fn until(end: i64, length: i64, devices: u64) -> History {
        History {
            // The rows of one write must differ.
            devices: devices.max(ROWS_PER_WRITE as u64),
            tablets: 4,
            start: end - length,
            end,
            interval: MINUTE,
        }
    }

    /// 30 days, less the two hours that keep the oldest cells from expiring during the measurement.
    pub(crate) fn month(devices: u64) -> History {
        History::until(this_hour(), 30 * DAY - 2 * HOUR, devices)
    }

    pub(crate) fn samples(&self) -> u64 {
        self.fleet((self.end - self.start) as u64 / self.interval as u64)
            .samples()
    }

    fn fleet(&self, points: u64) -> Fleet {
        Fleet {
            interval_ms: self.interval as u64 / 1_000,
            ..Fleet::of(self.devices, points)
        }
    }
}

/// A table and its client.
pub(crate) struct LiveTable {
    table: Table,
    history: History,
    names: Vec<String>,
    /// The history is loaded up to this time.
    loaded: i64,
    readings: Mutex<Generator>,
    /// The next timestamp of the continuing writes. It advances by a millisecond per write, so they stay in one block.
    clock: AtomicI64,
    runtime: Runtime,
}

impl LiveTable {
    /// Creates the table, with no readings yet.
    pub(crate) fn create(cluster: &Cluster, name: &str, history: History) -> Result<LiveTable> {
        // The readings go on after the history.
        let fleet = history.fleet(u64::from(u32::MAX));
        let mut flags = FAMILIES.to_owned();
        for key in fleet.splits(history.tablets) {
            flags += &format!(" --split-at {}", String::from_utf8(key)?);
        }
        cluster.create_table(name, &flags)?;
        let runtime = client_runtime()?;
        let table = cluster.connect(&runtime, |options| options)?.table(name);
        // This also waits for the tablets' leaders.
        let devices = (0..history.devices).step_by(history.devices.div_ceil(META_ROWS) as usize);
        let meta = |device| {
            RowMutation::new(fleet::row(device)).put("meta", "firmware", Timestamp::from_micros(history.start), "1.4.2")
        };
        runtime
            .block_on(table.mutate_rows(&devices.map(meta).collect::<Vec<_>>()))
            .into_result()?;
        Ok(LiveTable {
            table,
            history,
            names: fleet.metric_names(),
            loaded: history.start,
            readings: Mutex::new(fleet.mixed_parts(1).remove(0)),
            clock: AtomicI64::new(history.start),
            runtime,
        })
    }

    /// Creates the table and loads its whole history.
    pub(crate) fn loaded(cluster: &Cluster, name: &str, history: History) -> Result<LiveTable> {
        let mut table = LiveTable::create(cluster, name, history)?;
        table.load_until(history.end)?;
        Ok(table)
    }

    /// Loads the history up to `end`, in time order and as fast as a `Writer` takes it.
    pub(crate) fn load_until(&mut self, end: i64) -> Result<()> {
        let History {
            devices,
            start,
            interval,
            ..
        } = self.history;
        let points = ((end - self.loaded) / interval) as u64;
        eprintln!("==> load {devices} devices x {points} points");
        // The generator that the continuing writes use has moved on, so skip to the right point in another.
        let mut source = self
            .history
            .fleet(((end - start) / interval) as u64)
            .mixed_parts(1)
            .remove(0);
        while source.left() > devices * points {
            source.point();
        }
        self.runtime.block_on(async {
            let writer = self.table.writer(WriterOptions::default());
            while let Some(mut point) = source.point() {
                point.timestamp += start - START_MICROS;
                // Closing reports a failure, so the ticket is not needed.
                drop(writer.write(mutation(&point, &self.names)).await?);
            }
            writer.close().await
        })?;
        self.loaded = end;
        self.clock = AtomicI64::new(end);
        Ok(())
    }

    /// New readings of the next `count` devices.
    fn next_rows(&self, count: usize) -> Vec<RowMutation> {
        let timestamp = self.clock.fetch_add(1_000, Ordering::Relaxed);
        let mut readings = self.readings.lock().unwrap_or_else(PoisonError::into_inner);
        let row = |_| {
            Some(mutation(
                &fleet::Point {
                    timestamp,
                    ..readings.point()?
                },
                &self.names,
            ))
        };
        (0..count).map_while(row).collect()
    }

    /// Runs `operation` while writes arrive. Fails if one of them does.
    pub(crate) fn with_writes<T>(&self, rate: Rate, operation: impl FnOnce() -> Result<T>) -> Result<(T, Latencies)> {
        beside(|is_done| self.write_until(is_done, rate), operation)
    }

    /// Open loop: latency counts from the time at which a write was due. A thread sleeps more exactly than a task.
    fn write_until(&self, is_done: &AtomicBool, rate: Rate) -> Result<Latencies> {
        let (mut due, mut writes) = (Instant::now(), Vec::new());
        while !is_done.load(Ordering::Relaxed) {
            let (table, rows) = (self.table.clone(), self.next_rows(rate.rows_per_write));
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let write = async move { table.mutate_rows(&rows).await.into_result().map(|()| due.elapsed()) };
            writes.push(self.runtime.spawn(write));
            due += Duration::from_secs(1) / rate.writes_per_second;
        }
        let mut latencies = Latencies::default();
        for write in writes {
            latencies.record(self.runtime.block_on(write)??);
        }
        Ok(latencies)
    }

    /// Aggregates by hour, and fails unless that covers `cells` cells.
    pub(crate) fn aggregate(&self, scan: ScanRequest, cells: u64) -> Result<()> {
        let request = AggregateRequest::of(scan).every(Duration::from_micros(HOUR as u64));
        let count = async {
            let groups = self.table.aggregate(request);
            groups
                .try_fold(0, |sum, group| async move { Ok(sum + group.stats.count) })
                .await
        };
        let found = self.runtime.block_on(count)?;
        ensure!(found == cells, "an aggregate covered {found} cells instead of {cells}");
        Ok(())
    }
}
