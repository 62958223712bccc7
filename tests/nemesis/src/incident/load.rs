//! The clients that write throughout an operator run.
//!
//! Each region has two. One prefers it and fails over. The other is pinned to it, and so keeps writing to a deposed
//! owner or to a table that was created again.

use super::ledger::{
    COUNT, Copies, Correction, HOLDER, Ledger, READING, Reading, Write, corrected, counter_row, lock_row,
};
use super::plan::DEVICES;
use super::{REGIONS, SHORT_TTL, TABLE};
use crate::load::pacer::Pacer;
use crate::load::{LASTING, error_label};
use anyhow::Result;
use parking_lot::Mutex;
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{
    Client, ClientError, ClientOptions, Filter, RetryPolicy, RowMutation, SERVER_TIMESTAMP, Table, Timestamp,
};
use tidemark_harness::ready::wait_for;
use tidemark_harness::schema::{FAMILY, META};
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;

/// The pause between two writes of a client.
const INTERVAL_MS: u64 = 80;
/// How long a client retries a write.
const WRITE_DEADLINE: Duration = Duration::from_millis(500);
/// How long a write waits for the peers. That outlasts most outages, so it is often confirmed after a failover.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);
/// The writes of a client that wait for the peers at the same time. Further ones stay unconfirmed.
const CONFIRMING_MAX: usize = 8;
/// Bounds a wait for the clients.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

/// What the clients share with the operator.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) ledger: Mutex<Ledger>,
    /// A family that takes some of the readings.
    pub(super) extra_family: Mutex<Option<String>>,
    /// A region whose pinned client is stopped.
    pub(super) idle_region: Mutex<Option<usize>>,
    /// The number of writes by outcome: `ok`, or the error.
    pub(super) outcomes: Mutex<BTreeMap<String, u64>>,
    /// Each write holds a read lock, so the write lock pauses the load.
    pub(super) running: RwLock<()>,
}

/// The running clients. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
    _stop: watch::Sender<bool>,
}

impl Load {
    pub(super) async fn start(shared: Arc<Shared>, addresses: &[String], seed: u64) -> Result<Load> {
        let (stop, stopped) = watch::channel(false);
        let mut clients = JoinSet::new();
        for home in 0..addresses.len() {
            let order: Vec<usize> = (0..addresses.len()).map(|n| (home + n) % addresses.len()).collect();
            let table = connect(addresses, &order, WRITE_DEADLINE).await?.table(TABLE);
            for (pinned_to, table) in [(Some(home), table.in_region_at(0)?), (None, table)] {
                let writer = Writer {
                    shared: shared.clone(),
                    pacer: Pacer::new(seed, clients.len() as u64, INTERVAL_MS, stopped.clone()),
                    table,
                    pinned_to,
                    confirming: JoinSet::new(),
                };
                clients.spawn(writer.run());
            }
        }
        Ok(Load {
            shared,
            clients,
            _stop: stop,
        })
    }

    /// Waits until the clients have attempted this many more writes each, on average.
    pub(super) async fn wait_for_writes(&self, writes: u64) -> Result<()> {
        let attempts = || self.shared.outcomes.lock().values().sum::<u64>();
        let target = attempts() + writes * self.clients.len() as u64;
        let is_reached = || async { Ok((attempts() >= target).then_some(())) };
        wait_for("the clients to attempt writes", PROGRESS_TIMEOUT, is_reached).await
    }

    /// Waits until another put, increment and lock have been confirmed.
    pub(super) async fn wait_for_confirmations(&self) -> Result<()> {
        let count = |kind| self.shared.ledger.lock().confirmed.get(kind).copied();
        for (kind, before) in ["puts", "increments", "locks"].map(|kind| (kind, count(kind))) {
            let has_grown = || async { Ok((count(kind) > before).then_some(())) };
            wait_for(&format!("confirmed {kind}"), PROGRESS_TIMEOUT, has_grown).await?;
        }
        Ok(())
    }
}

/// Connects to these regions, the preferred one first.
pub(super) async fn connect(addresses: &[String], regions: &[usize], deadline: Duration) -> Result<Client> {
    // A client of one region inspects that region's copy, in whatever state the incident has left it.
    let mut builder = ClientOptions::builder().allow_stale(regions.len() == 1);
    for region in regions {
        builder = builder.region(REGIONS[*region], [addresses[*region].clone()]);
    }
    let retry = RetryPolicy::default()
        .max(Duration::from_millis(200))
        .deadline(deadline);
    let builder = builder
        .failback_after(Duration::from_secs(2))
        .startup_timeout(Duration::from_secs(30));
    Ok(Client::connect(builder.retry(retry).build()?).await?)
}

struct Writer {
    shared: Arc<Shared>,
    pacer: Pacer,
    table: Table,
    pinned_to: Option<usize>,
    confirming: JoinSet<()>,
}

/// The write to have confirmed, if the request made one.
type Attempt = Result<Option<Write>, ClientError>;

impl Writer {
    async fn run(mut self) {
        let shared = self.shared.clone();
        while self.pacer.tick().await {
            if self.pinned_to.is_some() && self.pinned_to == *shared.idle_region.lock() {
                continue;
            }
            let _running = shared.running.read().await;
            let table = self.table.collecting_receipts();
            let attempt = match self.pacer.rng.random_range(0..100) {
                0..30 => self.put(&self.table.clone()).await.map(|_| None),
                30..50 => self.put(&table).await,
                50..60 => self.correct(&table).await,
                60..80 => self.increment(&table).await,
                _ => self.lock(&table).await,
            };
            let outcome = attempt.as_ref().map_or_else(error_label, |_| "ok".to_owned());
            *shared.outcomes.lock().entry(outcome).or_default() += 1;
            while self.confirming.try_join_next().is_some() {}
            if let Ok(Some(write)) = attempt
                && self.confirming.len() < CONFIRMING_MAX
            {
                let shared = shared.clone();
                self.confirming.spawn(async move {
                    if table.confirm(table.take_receipts(), CONFIRM_TIMEOUT).await.is_ok() {
                        shared.ledger.lock().confirm(write);
                    }
                });
            }
        }
    }

    fn random(&mut self) -> usize {
        self.pacer.rng.random::<u32>() as usize
    }

    /// Writes a reading that lasts, or one that the short TTL expires within seconds.
    async fn put(&mut self, table: &Table) -> Attempt {
        let rng = &mut self.pacer.rng;
        let extra = self.shared.extra_family.lock().clone();
        let family = extra.filter(|_| rng.random_ratio(1, 5));
        let is_lasting = family.is_some() || rng.random_ratio(1, 2);
        let offset = if is_lasting {
            LASTING.as_micros() as i64
        } else {
            -rng.random_range(0..SHORT_TTL.as_micros() as i64 * 3 / 4)
        };
        let row = format!("device-{:02}", rng.random_range(0..DEVICES));
        let (id, reading) = {
            let mut ledger = self.shared.ledger.lock();
            let id = ledger.readings.len();
            let reading = Reading {
                row,
                family: family.unwrap_or_else(|| FAMILY.to_owned()),
                // The last digits keep the timestamps of concurrent readings apart.
                timestamp: (Timestamp::now().as_micros() + offset) / 10_000 * 10_000 + id as i64 % 10_000,
                is_lasting,
                began: Instant::now(),
                acknowledged_in: None,
                copies: Copies::Unconfirmed,
                correction: None,
            };
            ledger.readings.push(reading.clone());
            (id, reading)
        };
        let put = table.put(
            &reading.row,
            &reading.family,
            READING,
            Timestamp::from_micros(reading.timestamp),
            id as f64,
        );
        let region = put.await?.region;
        self.shared.ledger.lock().readings[id].acknowledged_in = REGIONS.iter().position(|name| *name == region);
        Ok(Some(Write::Put(id)))
    }

    /// Overwrites or deletes a confirmed reading.
    async fn correct(&mut self, table: &Table) -> Attempt {
        let (random, is_delete) = (self.random(), self.pacer.rng.random_ratio(1, 2));
        let (id, mutation) = {
            let mut ledger = self.shared.ledger.lock();
            let start = random % ledger.readings.len().max(1);
            let is_fit = |reading: &Reading| {
                reading.is_lasting
                    && reading.family == FAMILY
                    && reading.copies >= Copies::Confirmed
                    && reading.correction.is_none()
            };
            let mut later = ledger.readings.iter_mut().enumerate().skip(start);
            let Some((id, reading)) = later.find(|(_, reading)| is_fit(reading)) else {
                return Ok(None);
            };
            reading.correction = Some(Correction {
                is_delete,
                is_confirmed: false,
            });
            let mutation = RowMutation::new(&reading.row);
            if is_delete {
                (
                    id,
                    mutation.delete_cell(FAMILY, READING, Timestamp::from_micros(reading.timestamp)),
                )
            } else {
                (
                    id,
                    mutation.put(
                        FAMILY,
                        READING,
                        Timestamp::from_micros(reading.timestamp),
                        corrected(id),
                    ),
                )
            }
        };
        table.mutate_row(mutation).await?;
        Ok(Some(Write::Correction(id)))
    }

    async fn increment(&mut self, table: &Table) -> Attempt {
        let random = self.random();
        let (counter, by) = self.shared.ledger.lock().next_increment(random);
        table.increment(counter_row(counter), META, COUNT, by).await?;
        Ok(Some(Write::Increment { counter, by }))
    }

    /// Takes a lock if nobody holds it. No lock is ever released.
    async fn lock(&mut self, table: &Table) -> Attempt {
        let (random, holder) = (self.random(), self.pacer.rng.random::<u64>());
        let lock = self.shared.ledger.lock().next_lock(random);
        let row = lock_row(lock);
        let take = RowMutation::new(&row).put(META, HOLDER, SERVER_TIMESTAMP, holder.to_string().as_str());
        let held = Filter::new().families([META]).qualifiers([HOLDER]);
        let is_held = table
            .check_and_mutate(&row, Some(held), RowMutation::new(&row), take)
            .await?;
        Ok((!is_held).then_some(Write::Lock { lock, holder }))
    }
}
