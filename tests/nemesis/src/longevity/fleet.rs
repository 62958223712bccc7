//! The fleet, which writes without pause. New devices keep coming, and each one falls silent after one TTL.

use super::{Attempts, EAST, Rig, TABLE, WEST};
use crate::load::FAMILY;
use crate::plan::REGIONS;
use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::Duration;
use tidemark_client::{RowMutation, Timestamp};
use tidemark_harness::schema::META;

/// The columns that the ledger counts.
pub(super) const METRICS: [&str; 4] = ["humidity", "power", "pressure", "temperature"];
pub(super) const SITES: usize = 6;
/// The devices that report at any time.
const DEVICES: u64 = 1_000;
const TICK: Duration = Duration::from_secs(1);
/// A device reports in one of this many ticks.
const TICKS_PER_REPORT: u64 = 10;
/// Each reading has an incompressible message of this size. Bytes cost much less CPU than samples do, so the messages
/// let a small fleet reach the budgets.
const MESSAGE_BYTES: usize = 900;
/// The approximate size of a reading in the feed.
const READING_BYTES: u64 = 1_000;
pub(super) const BYTES_PER_SECOND: u64 = READING_BYTES * DEVICES * 1_000 / (TICKS_PER_REPORT * TICK.as_millis() as u64);
/// One device in this many writes to west.
const WEST_DIVISOR: u64 = 7;
pub(super) const EAST_BYTES_PER_SECOND: u64 = BYTES_PER_SECOND - BYTES_PER_SECOND / WEST_DIVISOR;
/// One reading in this many arrives a time block late.
const LATE_DIVISOR: u32 = 100;
/// A writer that is behind sends at most this many ticks together.
const BATCH_TICKS_MAX: u64 = 10;
/// The change log fits the disk while no fault is active, and refills well within the time allowed for a recovery.
const CHANGES: &str = "45s";

#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) device: u64,
    pub(super) timestamp: Timestamp,
    pub(super) values: [f64; METRICS.len()],
}

impl Reading {
    pub(super) fn site(&self) -> usize {
        self.device as usize % SITES
    }

    fn mutation(&self, rng: &mut ChaCha8Rng) -> RowMutation {
        let mut message = vec![0; MESSAGE_BYTES];
        rng.fill_bytes(&mut message);
        let row = format!("{}device-{:08}", site_prefix(self.site()), self.device);
        let mut mutation = RowMutation::new(row).put(FAMILY, "message", self.timestamp, message);
        for (metric, value) in METRICS.iter().zip(self.values) {
            mutation = mutation.put(FAMILY, metric, self.timestamp, value);
        }
        // The metadata has the `cells` layout, so GC has to remove its overwritten and expired cells.
        if rng.random_ratio(1, 10) {
            mutation = mutation.put(META, "state", self.timestamp, "running");
            // A new firmware adds a field every minute, although the hostile device has invented many names.
            let field = format!("flag-{}", self.timestamp.as_secs() / 60);
            mutation = mutation.put(FAMILY, field, self.timestamp, true);
        }
        mutation
    }
}

/// What the keys of a site's devices start with.
pub(super) fn site_prefix(site: usize) -> String {
    format!("site-{site}/")
}

/// Creates the table with three tablets, and links the regions.
pub(super) async fn create_table(rig: &Rig<'_>) -> Result<()> {
    let ttl = rig.schedule.ttl().as_secs();
    let block = rig.schedule.block.as_secs();
    // The run compresses time, so the history window shrinks with the TTL and the blocks.
    let create = format!(
        "table create {TABLE} --family {FAMILY}:type=float64,type.message=bytes,auto-types=true,ttl={ttl}s,\
         block={block}s --family {META}:type=string,max-versions=1,ttl={ttl}s --split-at site-2 --split-at site-4 \
         --history {block}s"
    );
    rig.require(EAST, &create).await?;
    rig.require(EAST, &format!("table alter {TABLE} --changes {CHANGES}"))
        .await?;
    let mut enable = format!("replication enable {TABLE} --peer {}", REGIONS[WEST]);
    if !rig.schedule.has_disks {
        enable += &format!(" --backlog-budget {}KiB", rig.schedule.backlog_bytes() >> 10);
    }
    rig.require(EAST, &enable).await
}

/// Writes to both regions.
pub(super) async fn write(rig: &Rig<'_>) -> Result<()> {
    let fleet = Fleet {
        rig,
        // A whole second, so that no late reading has the timestamp of another reading.
        start: Timestamp::from_secs(Timestamp::now().as_secs()),
        ticks_written: Mutex::default(),
    };
    tokio::try_join!(fleet.write_to(EAST), fleet.write_to(WEST))?;
    Ok(())
}

struct Fleet<'a> {
    rig: &'a Rig<'a>,
    start: Timestamp,
    /// The number of ticks that each region has acknowledged.
    ticks_written: Mutex<[u64; REGIONS.len()]>,
}

impl Fleet<'_> {
    async fn write_to(&self, region: usize) -> Result<()> {
        let table = self.rig.table(region);
        let mut rng = ChaCha8Rng::seed_from_u64(self.rig.options.seed.wrapping_add(region as u64));
        let mut attempts = Attempts::of("writes of the fleet");
        let mut next = 0;
        loop {
            let due = (next..next + BATCH_TICKS_MAX).take_while(|tick| self.time_of(*tick) <= Timestamp::now());
            let ticks: Vec<u64> = due.collect();
            if ticks.is_empty() {
                tokio::time::sleep(TICK / 10).await;
                continue;
            }
            let of_tick = |tick: &u64| self.readings(*tick, region, &mut rng);
            let readings: Vec<Reading> = ticks.iter().flat_map(of_tick).collect();
            let rows: Vec<RowMutation> = readings.iter().map(|reading| reading.mutation(&mut rng)).collect();
            let write = || async { table.mutate_rows(&rows).await.into_result() };
            while attempts.make(self.rig, write()).await.is_none() {
                // A little later, the batch's late readings would be rejected as expired.
                let deadline = self.time_of(next) + self.rig.schedule.ttl() * 3 / 4;
                ensure!(Timestamp::now() < deadline, "{} takes no writes", REGIONS[region]);
                tokio::time::sleep(TICK).await;
            }
            next += ticks.len() as u64;
            self.record(region, next, &readings);
        }
    }

    fn time_of(&self, tick: u64) -> Timestamp {
        self.start + TICK * tick as u32
    }

    fn readings(&self, tick: u64, region: usize, rng: &mut ChaCha8Rng) -> Vec<Reading> {
        let block = self.rig.schedule.block;
        let ticks_per_ttl = (self.rig.schedule.ttl().as_millis() / TICK.as_millis()) as u64;
        let oldest = tick * DEVICES / ticks_per_ttl;
        let reporting =
            (oldest..oldest + DEVICES).filter(|device| device % TICKS_PER_REPORT == tick % TICKS_PER_REPORT);
        let of_region = reporting.filter(|device| device.is_multiple_of(WEST_DIVISOR) == (region == WEST));
        let reading = |device| {
            let mut timestamp = self.time_of(tick);
            if timestamp - block > self.start && rng.random_ratio(1, LATE_DIVISOR) {
                timestamp = timestamp - block + Duration::from_millis(1);
            }
            Reading {
                device,
                timestamp,
                values: METRICS.map(|_| f64::from(rng.random_range(0..1_000))),
            }
        };
        of_region.map(reading).collect()
    }

    fn record(&self, region: usize, ticks: u64, readings: &[Reading]) {
        self.rig.count("readings written", readings.len() as u64);
        let mut ledger = self.rig.ledger.lock();
        for reading in readings {
            ledger.add(reading);
        }
        let mut written = self.ticks_written.lock();
        written[region] = ticks;
        let next_tick = written[EAST].min(written[WEST]);
        ledger.mark_written(self.time_of(next_tick) - self.rig.schedule.block, Timestamp::now());
    }
}
