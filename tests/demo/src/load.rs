//! The demo's workload: an open-loop fleet writer, and closed-loop probers that measure gaps to about 10 ms.
//!
//! ```text
//! fleet ─ fixed rate ─> ledger.issue ─> writer.write (blocks while its buffer is full)
//!                                         └─ ticket ─> bounded channel ─> collector: ledger.settle
//! prober (one per tablet): write, await, record the acknowledgement; every 10 ms
//! ```

use crate::fleet::{Fleet, KINDS, Point, device_row, reading};
use crate::ledger::{Ledger, Outcome, PointIndex, RegionIndex};
use crate::probes::{ProbeAck, ProbeLog};
use crate::sensors::Series;
use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidemark_client::{ClientError, RowMutation, Timestamp, WriteTicket, Writer};
use tidemark_harness::oracle::Acknowledged;
use tokio::sync::{mpsc, watch};

/// The family that everything is written to.
pub const FAMILY: &str = "m";

/// The qualifier of a prober's cells.
pub const PROBE_QUALIFIER: &str = "probe";

/// The qualifier of a sensor file's readings.
pub const READING: &str = "value";

/// Sensor readings per row mutation.
const READINGS_PER_MUTATION: usize = 250;

/// Maximum number of outstanding writes: more than ten seconds' worth at 1,500 points per second.
const TICKETS_MAX: usize = 16 << 10;

/// When the writer falls further behind schedule than this, it skips points instead of sending them late.
const BEHIND_MAX: Duration = Duration::from_secs(2);

/// State shared by the workload's tasks.
#[derive(Debug)]
pub struct LoadState {
    /// The start of the run.
    pub started: Instant,
    /// Every point written.
    pub ledger: Mutex<Ledger>,
    /// Points acknowledged so far.
    pub acknowledged: AtomicU64,
    /// Points skipped because the writer was behind schedule.
    pub skipped: AtomicU64,
    /// While this is set, the fleet and the probers start no write.
    pub is_paused: AtomicBool,
    /// One probe log per tablet.
    pub probes: Vec<Mutex<ProbeLog>>,
    /// The maximum replication lag so far, in milliseconds.
    pub lag_max_ms: AtomicU64,
    /// The first write error.
    pub first_error: Mutex<String>,
    /// Names of the regions, by [`RegionIndex`].
    pub regions: Vec<String>,
    last_timestamp: Mutex<i64>,
}

impl LoadState {
    /// Creates the state and starts the run's clock.
    pub fn new(regions: Vec<String>, tablets: usize) -> LoadState {
        LoadState {
            started: Instant::now(),
            ledger: Mutex::default(),
            acknowledged: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            is_paused: AtomicBool::new(false),
            probes: (0..tablets).map(|_| Mutex::default()).collect(),
            lag_max_ms: AtomicU64::new(0),
            first_error: Mutex::default(),
            regions,
            last_timestamp: Mutex::new(0),
        }
    }

    /// Microseconds since the start of the run.
    pub fn at_micros(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns a unique, increasing timestamp close to the wall clock.
    pub fn next_timestamp(&self) -> i64 {
        let mut last = self.last_timestamp.lock();
        *last = Timestamp::now().as_micros().max(*last + 1);
        *last
    }

    fn region_index(&self, name: &str) -> RegionIndex {
        let index = self.regions.iter().position(|r| r == name).unwrap_or(usize::MAX);
        RegionIndex::try_from(index).unwrap_or(RegionIndex::MAX)
    }

    fn record_error(&self, error: &ClientError) {
        let mut first = self.first_error.lock();
        if first.is_empty() {
            *first = error.to_string();
        }
    }
}

/// Writes `rate` points per second until `stop` is set, then waits for the outstanding writes.
pub async fn drive(
    shared: Arc<LoadState>,
    writer: Writer,
    mut fleet: Fleet,
    rate: u32,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    let (tickets, receiver) = mpsc::channel(TICKETS_MAX);
    let collector = tokio::spawn(collect(shared.clone(), receiver));
    let started = Instant::now();
    let mut done = 0u64;
    let mut interval = tokio::time::interval(Duration::from_millis(5));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !*stop.borrow() {
        interval.tick().await;
        let due = (started.elapsed().as_secs_f64() * f64::from(rate)) as u64;
        if shared.is_paused.load(Ordering::Relaxed) {
            done = due;
        }
        let behind_max = u64::from(rate) * BEHIND_MAX.as_secs();
        let skip = (due - done.min(due)).saturating_sub(behind_max);
        shared.skipped.fetch_add(skip, Ordering::Relaxed);
        done += skip;
        while done < due && !*stop.borrow() {
            done += 1;
            issue(&shared, &writer, fleet.next_point(), &tickets).await?;
        }
    }
    drop(tickets);
    collector.await?;
    Ok(())
}

async fn issue(
    shared: &LoadState,
    writer: &Writer,
    point: Point,
    tickets: &mpsc::Sender<(PointIndex, WriteTicket)>,
) -> Result<()> {
    let (index, timestamp) = {
        // Take the timestamp under the ledger's lock, so that the ledger stays sorted.
        let mut ledger = shared.ledger.lock();
        let timestamp = shared.next_timestamp();
        (ledger.issue(timestamp, point), timestamp)
    };
    match writer.write(mutation(&point, timestamp)).await {
        Ok(ticket) => tickets
            .send((index, ticket))
            .await
            .map_err(|_| anyhow::anyhow!("the collector task stopped"))?,
        Err(error) => settle(shared, index, Err(error)),
    }
    Ok(())
}

/// Converts a point to a row mutation.
pub fn mutation(point: &Point, timestamp: i64) -> RowMutation {
    KINDS
        .iter()
        .zip(point.values)
        .fold(RowMutation::new(device_row(point.device)), |row, (kind, value)| {
            row.put(FAMILY, kind.name, Timestamp::from_micros(timestamp), reading(value))
        })
}

async fn collect(shared: Arc<LoadState>, mut receiver: mpsc::Receiver<(PointIndex, WriteTicket)>) {
    let mut waiting = FuturesUnordered::new();
    let mut open = true;
    while open || !waiting.is_empty() {
        tokio::select! {
            ticket = receiver.recv(), if open && waiting.len() < TICKETS_MAX => match ticket {
                Some((index, ticket)) => waiting.push(async move { (index, ticket.await) }),
                None => open = false,
            },
            Some((index, result)) = waiting.next(), if !waiting.is_empty() => {
                settle(&shared, index, result.map(|written| written.region));
            }
        }
    }
}

fn settle(shared: &LoadState, index: PointIndex, result: Result<String, ClientError>) {
    let outcome = match result {
        Ok(region) => {
            shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            Outcome::Acknowledged {
                region: shared.region_index(&region),
                at_micros: shared.at_micros(),
            }
        }
        Err(error) => {
            shared.record_error(&error);
            if error.is_unknown_outcome() {
                Outcome::Unknown
            } else {
                Outcome::Rejected
            }
        }
    };
    shared.ledger.lock().settle(index, outcome);
}

/// Writes a tablet's probe row until `stop` is set. Only one write is in flight, so the interval between
/// acknowledgements measures unavailability.
pub async fn probe(shared: Arc<LoadState>, writer: Writer, tablet: usize, row: String, stop: watch::Receiver<bool>) {
    let mut interval = tokio::time::interval(Duration::from_millis(10));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !*stop.borrow() {
        interval.tick().await;
        if shared.is_paused.load(Ordering::Relaxed) {
            continue;
        }
        let timestamp = shared.next_timestamp();
        let mutation =
            RowMutation::new(&row).put(FAMILY, PROBE_QUALIFIER, Timestamp::from_micros(timestamp), timestamp);
        let result = match writer.write(mutation).await {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        match result {
            Ok(written) => {
                let region = shared.region_index(&written.region);
                shared.probes[tablet].lock().record(ProbeAck {
                    at_micros: shared.at_micros(),
                    region,
                    timestamp,
                });
            }
            Err(error) => shared.record_error(&error),
        }
    }
}

/// Writes each sensor file to one row. Returns the acknowledged cells and the number of readings that failed.
pub async fn load_series(shared: &LoadState, writer: &Writer, series: &[Series]) -> (Acknowledged, u64) {
    let mut oracle = Acknowledged::default();
    let mut failed = 0;
    for one in series {
        let row = Bytes::from(one.row.clone());
        let mut tickets = Vec::new();
        for readings in one.readings.chunks(READINGS_PER_MUTATION) {
            let mutation = readings
                .iter()
                .fold(RowMutation::new(&row), |mutation, (timestamp, value)| {
                    mutation.put(FAMILY, READING, Timestamp::from_micros(*timestamp), *value)
                });
            tickets.push((readings, writer.write(mutation).await));
        }
        for (readings, ticket) in tickets {
            let result = match ticket {
                Ok(ticket) => ticket.await.map(|_| ()),
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                shared.record_error(&error);
                failed += readings.len() as u64;
                continue;
            }
            for (timestamp, value) in readings {
                let qualifier = Bytes::from_static(READING.as_bytes());
                oracle.record(
                    row.clone(),
                    FAMILY,
                    qualifier,
                    *timestamp,
                    Bytes::copy_from_slice(&value.to_be_bytes()),
                );
            }
        }
    }
    (oracle, failed)
}

/// The probe row of the tablet that starts at `split`, or of the first tablet. It is never a device's row.
pub fn probe_row(split: Option<&String>) -> String {
    format!("{}~probe", split.cloned().unwrap_or_else(|| device_row(0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::{device_of, split_rows};

    #[test]
    fn a_point_is_one_idempotent_mutation_of_ten_puts() {
        let row = mutation(&Fleet::new(1, 10).next_point(), 7);
        assert_eq!(row.len(), KINDS.len());
        assert!(row.is_idempotent());
    }

    #[test]
    fn each_tablet_has_a_probe_row_of_its_own() {
        let splits = split_rows(10_000, 4);
        let rows: Vec<String> = std::iter::once(probe_row(None))
            .chain(splits.iter().map(|s| probe_row(Some(s))))
            .collect();
        for (n, row) in rows.iter().enumerate() {
            assert_eq!(device_of(row.as_bytes()), None);
            assert_eq!(splits.iter().filter(|s| *s <= row).count(), n, "{row}");
        }
    }

    #[test]
    fn timestamps_strictly_increase() {
        let shared = LoadState::new(vec!["east".into()], 1);
        let timestamps: Vec<i64> = (0..1_000).map(|_| shared.next_timestamp()).collect();
        assert!(timestamps.windows(2).all(|w| w[0] < w[1]));
        assert_eq!(
            (shared.region_index("east"), shared.region_index("south")),
            (0, RegionIndex::MAX)
        );
    }
}
